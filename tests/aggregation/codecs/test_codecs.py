"""Each codec against a plain implementation of its formula, on a GPU, and with damaged packets."""

import itertools
import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.fft import dctn, idctn

from aggregation.codecs import registry
from aggregation.errors import NeedsError, PacketError
from aggregation.param_space import ParamSpace, Segment
from tests.conformance.codec_checks import SPACE, VARIANTS, context, vectors

# Each codec against a slow plain twin written from its formula, and what its paper says of it.


def coded(name, v, params=None, space=None, rounds=None):
    codec = registry.build(name, params)
    codec = codec if space is None else codec.for_space(space)
    packet = codec.encode(v, context(len(v), rounds))
    return packet, *codec.decode(packet)


def matrix_space(m, n):
    return ParamSpace([Segment("m", 0, (m, n), "weight")])


def test_half_rounds_to_eleven_bits_and_never_to_infinity():
    v = torch.cat([vectors(2, 439), torch.tensor([[1e30, -7e4, 1e-9], [0.0, 65_504.0, 6e-8]])], dim=1)
    found = coded("half", v)[1]
    normal = (v.abs() >= 6.2e-5) & (v.abs() <= 65_504)
    assert ((found - v).abs() <= 2.0**-11 * v.abs())[normal].all()
    assert found[:, -3:].tolist() == [[65_504.0, -65_504.0, 0.0], [0.0, 65_504.0, pytest.approx(6e-8, rel=0.01)]]


def test_identity_is_exact_and_bfloat16_near():
    v = vectors(2, 50)
    assert torch.equal(coded("identity", v)[1], v)
    short = coded("identity", v, {"dtype": "bfloat16"})[1]
    assert ((short - v).abs() <= 2**-8 * v.abs()).all()
    assert torch.equal(short, v.bfloat16().float())
    huge = torch.tensor([[3.4e38, -3.4e38, 1e-42]])
    assert coded("identity", huge, {"dtype": "bfloat16"})[1].abs().max() < 3.4e38


@pytest.mark.parametrize("ratio", [0.02, 0.1, 0.5])
def test_top_k_keeps_the_largest(ratio):
    v = vectors(3, 101)
    _, values, sent = coded("top-k", v, {"ratio": ratio})
    k = math.floor(ratio * 101 + 0.5)
    for row in range(3):
        keep = sorted(range(101), key=lambda i: -abs(float(v[row, i])))[:k]
        expected = torch.zeros(101)
        expected[keep] = v[row, keep]
        assert torch.equal(values[row], expected)
        assert sent[row].nonzero()[:, 0].tolist() == sorted(keep)


def test_top_k_meets_its_bound_where_all_are_equal():
    v = torch.ones(1, 100)
    _, values, _ = coded("top-k", v)
    assert (values - v).square().sum() / v.square().sum() == pytest.approx(0.9)
    assert values[0, :10].all()


def test_random_k_draws_one_entry_from_each_stratum():
    v = vectors(1, 25) + 10
    edges = [math.floor(j * 25 / 6) for j in range(7)]
    _, values, sent = coded("random-k", v.expand(500, -1), {"ratio": 0.24}, rounds=torch.arange(500))
    for a, b in itertools.pairwise(edges):
        assert (sent[:, a:b].sum(1) == 1).all()
        assert (sent[:, a:b].double().mean(0) - 1 / (b - a)).abs().max() < 0.1
    assert torch.equal(values, torch.where(sent, v, 0.0))


def test_random_k_is_scaled_by_the_size_of_the_stratum_if_unbiased():
    v = torch.ones(1, 25)
    packet, values, sent = coded("random-k", v, {"ratio": 0.24, "unbiased": True})
    assert sent is None
    assert values[values != 0].tolist() == [4.0, 4.0, 4.0, 4.0, 4.0, 5.0]
    assert packet.num_bytes == 8 + 4 * 6


@pytest.mark.parametrize("name", ["random-k", "sketch"])
def test_nodes_share_a_seed_in_the_same_round_only_if_asked_to(name):
    rounds = torch.tensor([4, 4, 5])
    v = torch.ones(3, 200)
    common = registry.build(name, {"common_seed": 1})
    packet = common.encode(v, context(3, rounds))
    seeds = packet.fields["seed"]
    assert seeds[0] == seeds[1] != seeds[2]
    row = [packet.rows(torch.tensor([i])) for i in range(3)]
    torch.testing.assert_close(common.decode(common.add(row[0], row[1]))[0], 2 * common.decode(row[0])[0])
    with pytest.raises(NeedsError, match="one seed"):
        common.add(row[1], row[2])
    own = registry.build(name).encode(v, context(3, rounds)).fields["seed"]
    assert len(set(own.tolist())) == 3


@pytest.mark.parametrize(("bits", "levels"), [(8, 127), (4, 7)])
def test_block_quant_rounds_to_the_nearest_level(bits, levels):
    v = vectors(2, 45)
    packet, values, _ = coded("block-quant", v, {"bits": bits, "block": 16})
    for row, ours in zip(v.double().numpy(), values.numpy(), strict=True):
        for start in range(0, 45, 16):
            block = row[start : start + 16]
            m = np.abs(block).max()
            expected = m * np.round(levels * block / m) / levels
            np.testing.assert_allclose(ours[start : start + 16], expected, rtol=1e-5, atol=1e-6)
    assert packet.num_bytes == 4 * 3 + (45 if bits == 8 else 23)
    assert torch.equal(values.abs().amax(1), v.abs().amax(1))


def test_block_quant_meets_its_bound():
    """One entry L steps long, all others half a step: each is rounded to zero or to a whole step."""
    v = torch.full((1, 16), 0.4999)
    v[0, 3] = 7.0
    _, values, _ = coded("block-quant", v, {"bits": 4, "block": 16})
    share = float((values - v).square().sum() / v.square().sum())
    assert share == pytest.approx(1 - registry.build("block-quant", {"bits": 4, "block": 16}).delta(16), rel=1e-3)


def test_stochastic_rounding_meets_its_bound():
    codec = registry.build("block-quant", {"bits": 4, "block": 64, "rounding": "stochastic"})
    c = 63 / 49
    t = (math.sqrt(1 + c) - 1) / c
    v = torch.full((1, 64), t)
    v[0, 0] = 7.0
    values, _ = codec.decode(codec.encode(v.expand(2000, -1), context(2000, torch.arange(2000))))
    share = float((values - v).square().sum(1).mean() / v.square().sum())
    assert share == pytest.approx(1 - codec.delta(64), rel=0.02)
    assert registry.build("block-quant", {"bits": 4, "block": 4096, "rounding": "stochastic"}).delta(4096) is None


def test_sign_sends_the_mean_magnitude_of_each_block():
    v = vectors(2, 45)
    _, values, _ = coded("sign", v, {"block": 16})
    for start in range(0, 45, 16):
        block = v[:, start : start + 16]
        scale = block.abs().double().mean(1, keepdim=True)
        torch.testing.assert_close(values[:, start : start + 16].double(), scale * block.sign(), rtol=1e-5, atol=1e-6)


def test_the_error_of_signs_is_what_the_paper_says():
    """‖v − C(v)‖² = (1 − ‖v‖₁²/(n‖v‖²))‖v‖²; 2/π of the energy is kept of Gaussian entries."""
    v = vectors(1, 1024).double()
    _, values, _ = coded("sign", v)
    kept = 1 - float((values - v).square().sum() / v.square().sum())
    assert kept == pytest.approx(float(v.abs().sum() ** 2 / (1024 * v.square().sum())), rel=1e-5)
    assert kept == pytest.approx(2 / math.pi, abs=0.03)


def test_all_entries_unscaled_are_a_contraction_even_if_unbiased():
    assert registry.build("random-k", {"ratio": 1.0, "unbiased": True}).delta(10) == 1.0
    assert registry.build("random-k", {"ratio": 0.5, "unbiased": True}).delta(10) is None


@pytest.mark.parametrize("width", [1, 2, 10])
def test_the_damping_of_a_sketch_is_the_best_there_is(width):
    """β = 1 / (1 + (W − 1)/S) makes (1 − β)² + β² (W − 1)/S least, and that is 1 − β = 1 − δ."""
    codec = registry.build("sketch", {"ratio": 0.3, "contractive": True})
    variance = (width - 1) / max(1, round(0.3 * width))
    damping = 1 / (1 + variance)
    assert codec.delta(width) == pytest.approx(1 - ((1 - damping) ** 2 + damping**2 * variance))


def test_a_sketch_adds_up_buckets():
    v = vectors(1, 30)
    packet, values, _ = coded("sketch", v, {"ratio": 0.2})
    ones = torch.eye(30)
    codec = registry.build("sketch", {"ratio": 0.2})
    same_seed = context(30)
    same_seed = type(same_seed)(**{**vars(same_seed), "rng": lambda row, purpose: same_seed_rng(purpose)})

    def same_seed_rng(purpose):
        return context(1).rng(0, purpose)

    columns = codec.encode(ones, same_seed).fields["sums"].T  # S x W: one ±1 per column
    assert ((columns != 0).sum(0) == 1).all()
    torch.testing.assert_close(packet.fields["sums"][0], columns @ v[0])
    torch.testing.assert_close(values[0], columns.T @ packet.fields["sums"][0])


@pytest.mark.parametrize(("ratio", "reported"), [(0.02, 50.0), (0.1, 10.0), (0.4, 2.5)])
def test_the_variance_of_a_sketch_is_entries_per_bucket(ratio, reported):
    v = vectors(1, 500)
    _, values, _ = coded("sketch", v.expand(400, -1), {"ratio": ratio}, rounds=torch.arange(400))
    relative = float((values - v).square().sum(1).mean() / v.square().sum())
    assert relative == pytest.approx(reported, rel=0.06)


@pytest.mark.parametrize("shape", [(24, 32), (6, 5), (1, 40), (7, 64)])
def test_dct_top_k_keeps_the_largest_coefficients_of_each_patch(shape):
    m, n = shape
    v = vectors(2, m * n)
    space = matrix_space(m, n)
    _, values, _ = coded("dct-top-k", v, {"ratio": 0.2, "chunk": 8}, space)
    h = max(d for d in range(1, 9) if m % d == 0)
    w = max(d for d in range(1, 9) if n % d == 0)
    k = max(1, math.floor(0.2 * h * w + 0.5))
    for row in range(2):
        matrix = v[row].view(m, n).double().numpy()
        expected = np.zeros((m, n))
        for y in range(0, m, h):
            for x in range(0, n, w):
                z = dctn(matrix[y : y + h, x : x + w], norm="ortho")
                drop = np.argsort(-np.abs(z), axis=None)[k:]
                z.ravel()[drop] = 0
                expected[y : y + h, x : x + w] = idctn(z, norm="ortho")
        np.testing.assert_allclose(values[row].view(m, n).numpy(), expected, atol=1e-5)


def test_a_smooth_matrix_needs_few_coefficients():
    y, x = torch.meshgrid(torch.linspace(0, 1, 32), torch.linspace(0, 1, 32), indexing="ij")
    v = (torch.cos(2 * y) * x + y).reshape(1, -1)
    error = {
        name: float((coded(name, v, {"ratio": 0.02}, matrix_space(32, 32))[1] - v).square().sum() / v.square().sum())
        for name in ("dct-top-k", "top-k")
    }
    assert error["dct-top-k"] < 0.001
    assert error["top-k"] > 0.9


def test_powersgd_is_a_projection_onto_few_directions():
    m, n, r = 40, 30, 2
    v = vectors(1, m * n)
    packet, values, _ = coded("powersgd", v, {"rank": r, "iterations": 20}, matrix_space(m, n))
    matrix, ours = v.view(m, n).double(), values.view(m, n).double()
    u, s, wt = torch.linalg.svd(matrix)
    best = (u[:, :r] * s[:r]) @ wt[:r]
    assert (matrix - ours).norm() == pytest.approx((matrix - best).norm().item(), rel=0.01)
    assert torch.linalg.matrix_rank(ours, tol=1e-4) == r
    p = packet.fields["0.p"][0].double()
    torch.testing.assert_close(p.T @ p, torch.eye(r).double(), atol=1e-5, rtol=0)
    torch.testing.assert_close(ours, p @ p.T @ matrix, atol=1e-4, rtol=0)
    assert packet.num_bytes == 4 * r * (m + n)


def test_powersgd_finds_a_matrix_of_low_rank_exactly():
    a, b = vectors(1, 120, 1).view(40, 3), vectors(1, 90, 2).view(3, 30)
    v = (a @ b).reshape(1, -1)
    for rank in (3, 4):  # a fourth column would be rounding errors only
        _, values, _ = coded("powersgd", v, {"rank": rank}, matrix_space(40, 30))
        torch.testing.assert_close(values, v, atol=1e-4, rtol=1e-4)


def test_more_power_iterations_are_never_worse():
    v = vectors(1, 1200)
    results = [coded("powersgd", v, {"rank": 2, "iterations": i}, matrix_space(40, 30))[1] for i in (1, 2, 8)]
    errors = [float((values - v).norm()) for values in results]
    assert errors == sorted(errors, reverse=True)


def test_powersgd_sends_small_tensors_and_vectors_whole():
    space = ParamSpace(
        [Segment("b", 0, (30,), "bias"), Segment("m", 30, (20, 20), "weight"), Segment("s", 430, (3, 3), "weight")]
    )
    v = vectors(2, 439)
    packet, values, _ = coded("powersgd", v, {"rank": 1}, space)
    assert list(packet.fields) == ["1.p", "1.q", "dense"]
    assert torch.equal(values[:, :30], v[:, :30])
    assert torch.equal(values[:, 430:], v[:, 430:])


@pytest.mark.parametrize(
    ("name", "params", "bytes_per_parameter"),
    [
        ("identity", {}, 4.0),
        ("half", {}, 2.0),
        ("top-k", {"ratio": 0.1}, 0.466),
        ("top-k", {"ratio": 0.01}, 0.0507),
        ("random-k", {"ratio": 0.1}, 0.40008),
        ("block-quant", {}, 1.0157),
        ("block-quant", {"bits": 4}, 0.5157),
        ("sign", {}, 0.12895),
        ("sketch", {"ratio": 0.02}, 0.08008),
    ],
)
def test_bytes_per_parameter_at_a_hundred_thousand(name, params, bytes_per_parameter):
    assert registry.build(name, params).bytes_per_parameter(100_000) == pytest.approx(bytes_per_parameter, rel=2e-3)


def _broken(name, params, width, change, space=None):
    codec = registry.build(name, params)
    codec = codec if space is None else codec.for_space(space)
    packet = codec.encode(vectors(1, width), context(1))
    change(packet.fields)
    with pytest.raises(PacketError) as caught:
        codec.decode(packet)
    return str(caught.value)


def _set(name, place, value):
    def change(fields):
        fields[name].view(-1)[place] = value

    return change


@pytest.mark.parametrize(
    ("name", "params", "change", "says"),
    [
        ("top-k", {}, _set("values", 0, torch.nan), "NaN"),
        ("random-k", {}, _set("values", 0, torch.inf), "NaN or infinity"),
        ("sign", {}, _set("scale", 0, -1.0), "negative"),
        ("block-quant", {}, _set("levels", 0, -128), "largest level"),
        ("block-quant", {}, _set("scale", 0, 0.0), "largest level"),
        ("block-quant", {"bits": 4}, _set("levels", 16, 0x70), "half byte"),
        ("top-k", {}, lambda fields: fields.update(values=fields["values"].double()), "expected float32"),
        ("top-k", {}, lambda fields: fields.update(values=fields["values"][:, :-1]), "expected float32"),
        ("top-k", {}, lambda fields: fields.pop("index"), "has fields"),
        ("top-k", {}, lambda fields: fields.update(index=fields["index"].expand(2, -1)), "rows"),
    ],
)
def test_malformed_packets_are_refused_with_a_reason(name, params, change, says):
    assert says in _broken(name, params, 33, change)


def test_a_left_factor_that_is_not_orthonormal_is_refused():
    change = _set("0.p", 0, 2.0)
    assert "orthonormal" in _broken("powersgd", {"rank": 1}, 400, change, matrix_space(20, 20))


# Fragments in turn: everything once in P exchanges.


@pytest.mark.parametrize(("width", "count"), [(12, 4), (13, 4), (3, 8), (7, 1)])
def test_all_entries_are_sent_once_in_as_many_exchanges_as_there_are_fragments(width, count):
    codec, v = registry.build("fragments", {"count": count}), vectors(count, width)
    values, sent = codec.decode(codec.encode(v, context(count, torch.arange(count) + 5 * count)))
    assert sent.any(dim=0).all()
    assert (sent.sum(dim=1) == -(-width // count)).all()
    assert torch.equal(values, v.masked_fill(~sent, 0.0))
    if width % count == 0:
        assert (sent.sum(dim=0) == 1).all()


def test_peers_in_the_same_round_send_the_same_fragment():
    codec = registry.build("fragments", {"count": 3})
    _, sent = codec.decode(codec.encode(vectors(5, 9), context(5, torch.full((5,), 7))))
    assert sent.tolist() == [[False] * 3 + [True] * 3 + [False] * 3] * 5


@pytest.mark.parametrize("number", [-1, 3, 2**62])
def test_a_fragment_that_there_is_not_is_refused(number):
    codec = registry.build("fragments", {"count": 3})
    packet = codec.encode(vectors(1, 9), context(1))
    packet.fields["fragment"].fill_(number)
    with pytest.raises(PacketError, match="fragments 0 to 2"):
        codec.decode(packet)


# Whatever bytes a peer sends: a finite vector of the right width, or `PacketError`, and nothing else.

# The conformance suite sends random and damaged bytes to all further variants.
CODECS = [(name, VARIANTS.get(name, [{}])[0]) for name in registry.names()]


def decodes_or_is_refused(codec, data, width):
    try:
        values, sent = codec.decode(codec.packet_from(data, width))
    except PacketError:
        return
    assert values.shape == (1, width)
    assert values.isfinite().all()
    assert sent is None or sent.shape == (1, width)


@pytest.mark.parametrize(("name", "params"), CODECS, ids=str)
@settings(max_examples=25, deadline=None, derandomize=True)
@given(data=st.data())
def test_any_bytes(name, params, data):
    codec = registry.build(name, params)
    width = data.draw(st.integers(1, 70))
    size = codec.num_bytes(width)
    raw = data.draw(st.binary(min_size=size, max_size=size) | st.binary(max_size=2 * size))
    decodes_or_is_refused(codec, raw, width)


@pytest.mark.parametrize(("name", "params"), CODECS, ids=str)
@settings(max_examples=25, deadline=None, derandomize=True)
@given(cut=st.integers(0, 3), flips=st.lists(st.integers(0, 10**6), max_size=3))
def test_damaged_packets(name, params, cut, flips):
    codec = registry.build(name, params).for_space(SPACE)
    data = bytearray(codec.encode(vectors(1, SPACE.width), context(1)).to_bytes())
    for flip in flips:
        data[flip // 8 % len(data)] ^= 1 << flip % 8
    decodes_or_is_refused(codec, bytes(data[: len(data) - cut]), SPACE.width)


def test_a_wrong_length_is_refused_before_anything_is_made():
    codec = registry.build("top-k")
    with pytest.raises(PacketError, match="1 rows of 1000000000 entries take"):
        codec.packet_from(b"x" * 100, 10**9)
