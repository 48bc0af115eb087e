"""The coverage mean, variance-corrected averaging, and averaging of adapters."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.errors import ConditionError, SpaceError
from aggregation.mixers import registry
from aggregation.mixers.variance_correction import VarianceCorrected
from aggregation.neighbourhood import Ctx, Meta, Neighbourhood
from aggregation.param_space import ParamSpace, Segment
from aggregation.weights import registry as weights_registry
from aggregation.weights.base import weigh
from tests.conformance.cases import case, space
from topology.errors import BadParameterError, ComponentError

# The mean over who sent a coordinate: a plain twin, and how it differs from leaving the weight with oneself.

MEAN = registry.build("coverage-mean")


def coverage(c, fraction, seed=1):
    return torch.rand(c.v.shape, generator=torch.Generator().manual_seed(seed)) < fraction


def coverage_mean_plain(c, cov):
    out = c.own.double().clone()
    for b in range(len(c.own)):
        for i in range(c.own.shape[1]):
            self_share = 1.0 - sum(c.meta.w[b, k].item() for k in range(c.v.shape[1]) if c.meta.ok[b, k])
            total, mass = self_share * c.own[b, i].item(), self_share
            for k in range(c.v.shape[1]):
                if c.meta.ok[b, k] and cov[b, k, i]:
                    total += c.meta.w[b, k].item() * c.v[b, k, i].item()
                    mass += c.meta.w[b, k].item()
            out[b, i] = total / mass
    return out


@settings(max_examples=10, deadline=None, derandomize=True)
@given(seed=st.integers(0, 99), fraction=st.sampled_from([0.0, 0.2, 0.7, 1.0]))
def test_coverage_mean_the_plain_twin_gives_the_same(seed, fraction):
    c = case(seed=seed, nodes=3, slots=3, width=9)
    cov = coverage(c, fraction, seed)
    expected = coverage_mean_plain(c, cov)
    c.v[~cov] = torch.nan
    mixed = MEAN(Neighbourhood.dense(c.own, c.v, c.meta, cov), c.ctx)
    torch.testing.assert_close(mixed.double(), expected, rtol=0, atol=1e-6)


def test_complete_messages_are_averaged_as_by_linear():
    c = case()
    expected = registry.build("linear")(c.neighbourhood(), c.ctx)
    torch.testing.assert_close(MEAN(c.neighbourhood(), c.ctx), expected, rtol=0, atol=1e-6)
    everything = torch.ones(c.v.shape, dtype=torch.bool)
    assert torch.equal(MEAN(Neighbourhood.dense(c.own, c.v, c.meta, everything), c.ctx), MEAN(c.neighbourhood(), c.ctx))


def test_what_nobody_sent_stays_as_it_is_to_the_bit():
    c = case()
    cov = coverage(c, 0.5)
    cov[:, :, :50] = False
    mixed = MEAN(Neighbourhood.dense(c.own, c.v, c.meta, cov), c.ctx)
    assert torch.equal(mixed[:, :50], c.own[:, :50])
    assert not torch.equal(mixed[:, 50:], c.own[:, 50:])


def test_agreement_is_kept_to_the_bit_whatever_arrived():
    c = case()
    c.v[:] = c.own[:, None]
    assert torch.equal(MEAN(Neighbourhood.dense(c.own, c.v, c.meta, coverage(c, 0.3)), c.ctx), c.own)


def test_who_sends_alone_is_averaged_one_to_one():
    """Of two peers with uniform weights over ten slots, one entry arrives from one: half of the way, not a tenth."""
    own = torch.zeros(1, 10)
    v = torch.ones(1, 10, 10)
    cov = torch.eye(10, dtype=torch.bool)[None]
    meta = Meta.of(torch.ones(1, 10, dtype=torch.bool))
    meta = weigh(weights_registry.build("uniform"), meta, None, case().ctx)
    h = Neighbourhood.dense(own, v, meta, cov)
    torch.testing.assert_close(MEAN(h, case().ctx), torch.full((1, 10), 0.5))
    torch.testing.assert_close(registry.build("linear")(h, case().ctx), torch.full((1, 10), 1 / 11))


@pytest.mark.parametrize("partitions", [1, 4])
def test_partitioned_gossip_agrees_faster_than_with_the_weight_left_to_oneself(partitions):
    """Every peer sends one of S parts per round: this rule mixes each part as if the others had sent nothing else."""
    nodes, width, rounds = 8, 16, 24
    g = torch.Generator().manual_seed(0)
    start = torch.randn(nodes, width, generator=g)
    others = torch.tensor([[j for j in range(nodes) if j != i] for i in range(nodes)])
    ctx = case().ctx
    meta = Meta.of(torch.ones(nodes, nodes - 1, dtype=torch.bool), ids=others)
    meta = weigh(weights_registry.build("uniform"), meta, None, ctx)
    left = {}
    for name in ("linear", "coverage-mean"):
        x = start.clone()
        for round in range(rounds):
            part = torch.randint(partitions, (nodes,), generator=torch.Generator().manual_seed(round))
            sent = torch.arange(width)[None] % partitions == part[:, None]
            x = registry.build(name)(Neighbourhood.dense(x, x[others], meta, sent[others]), ctx)
        left[name] = (x - x.mean(0)).norm().item()
    assert left["coverage-mean"] < (0.1 if partitions > 1 else 1.1) * left["linear"] + 1e-5


# Variance-corrected averaging against frozen vectors, a plain twin, and what the paper promises.

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "variance_correction.json").read_text())
CASES = GOLDEN["cases"]


def context(segments, nodes=1):
    blank = torch.zeros(nodes, dtype=torch.float64)
    t = torch.zeros(nodes, dtype=torch.int64)
    return Ctx(t=t, now=blank, lr=blank, neighbours=t + 1, space=ParamSpace(segments), rng=None)


def kernel(width):
    return context([Segment("w", 0, (1, width), "weight")])


def heard(own, received, w=None):
    v = torch.stack([*received]).unsqueeze(0)
    ok = torch.ones(1, len(received), dtype=torch.bool)
    w = torch.full((1, len(received)), 1 / (1 + len(received)), dtype=torch.float64) if w is None else w
    return Neighbourhood.dense(own.unsqueeze(0), v, Meta.of(ok, w=w))


def mix(own, received, ctx, w=None, **params):
    return registry.build("variance-corrected", params)(heard(own, received, w), ctx)[0]


def variance_corrected_plain(own, received, shares, *, own_share=0.5, strength=1.0, headroom=1.0):
    """The formula for one tensor, in float64."""
    b = own_share * own + (1 - own_share) * sum(p * v for p, v in zip(shares, received, strict=True))
    target = sum(p * v.var() for p, v in zip(shares, received, strict=True))
    if b.var() == 0:
        return b
    limit = headroom / ((1 - own_share) * math.sqrt(sum(p * p for p in shares)))
    corrected = b.mean() + min(math.sqrt(target / b.var()), limit) * (b - b.mean())
    return b + strength * (corrected - b)


def real(values):
    return torch.tensor(values, dtype=torch.float64)


@pytest.mark.parametrize("golden", [c for c in CASES if "corrected_exact" in c], ids=lambda c: c["note"])
def test_the_golden_vectors(golden):
    received = [real(v) for v in golden["received"]]
    own = real(golden.get("self", received[0].tolist()))
    params = {"own_share": 0.5 if "self" in golden else 0.0, "headroom": 1.1}
    exact = mix(own, received, kernel(len(own)), **params)
    torch.testing.assert_close(exact, real(golden["corrected_exact"]), rtol=1e-12, atol=1e-15)
    of_the_tensor = 1e-6 * exact.abs().max().item()  # the authors' scale is a float32
    authors = real(golden["corrected_cpp_float32_factor"])
    torch.testing.assert_close(exact, authors, rtol=0, atol=of_the_tensor)
    for strength in (0.5, 0.99):
        partial = mix(own, received, kernel(len(own)), strength=strength, **params)
        expected = real(golden[f"corrected_ratio_{strength}_cpp"])
        torch.testing.assert_close(partial, expected, rtol=0, atol=of_the_tensor)


def test_a_constant_average_is_left_as_it_is():
    golden = next(c for c in CASES if c.get("expected") == "leave layer unchanged")
    received = [real(v) for v in golden["received"]]
    mixed = mix(received[0], received, kernel(2), own_share=0.0)
    torch.testing.assert_close(mixed, real(golden["average"]), rtol=0, atol=1e-15)


@pytest.mark.parametrize(("policy", "own_share"), [("standard", 0.0), ("conservative0.5", 0.5)])
def test_biases_and_scalars_get_the_plain_average(policy, own_share):
    golden = GOLDEN["state_dict"]
    names = ("fc.weight", "fc.bias", "scalar")
    shapes = {"fc.weight": (3, 4), "fc.bias": (3,), "scalar": (1,)}
    kinds = {"fc.weight": "weight", "fc.bias": "bias", "scalar": "bias"}

    def flat(state):
        return torch.cat([torch.tensor(state[name]).double().reshape(-1) for name in names])

    offsets = (0, 12, 15)
    ctx = context([Segment(n, o, shapes[n], kinds[n]) for n, o in zip(names, offsets, strict=True)])
    mixed = mix(flat(golden["self"]), [flat(s) for s in golden["received"]], ctx, own_share=own_share, headroom=2.0)
    average = flat(golden["outputs"][f"{policy}_noVC"])
    torch.testing.assert_close(mixed[12:], average[12:], rtol=0, atol=1e-6)
    assert mixed[:12].mean().item() == pytest.approx(average[:12].mean().item(), abs=1e-6)
    target = sum(flat(s)[:12].var(correction=0) for s in golden["received"]) / len(golden["received"])
    assert mixed[:12].var(correction=0).item() == pytest.approx(target.item(), rel=1e-9)


def test_biases_and_norms_get_their_variance_back_too_where_asked_for():
    """Against the plain formula, and against what the authors' code for PyTorch gives, which adds 1e-4 to variances."""
    golden = GOLDEN["state_dict"]
    names, spans = ("fc.weight", "fc.bias", "scalar"), (slice(0, 12), slice(12, 15), slice(15, 16))
    own, *received = (
        torch.cat([torch.tensor(state[name]).double().reshape(-1) for name in names])
        for state in (golden["self"], *golden["received"], golden["outputs"]["conservative0.5_VC"])
    )
    authors = received.pop()
    segments = [Segment("w", 0, (3, 4), "weight"), Segment("b", 12, (3,), "norm"), Segment("s", 15, (1,), "bias")]
    mixed = mix(own, received, context(segments), headroom=10.0, corrects="parameters")
    for span in spans[:2]:
        parts = [v[span].numpy() for v in received]
        expected = variance_corrected_plain(own[span].numpy(), parts, [1 / 3] * 3, headroom=10.0)
        np.testing.assert_allclose(mixed[span].numpy(), expected, rtol=1e-11)
    torch.testing.assert_close(mixed, authors, rtol=1e-3, atol=1e-4)


@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    seed=st.integers(0, 999),
    slots=st.integers(1, 5),
    own_share=st.sampled_from([0.0, 0.3, 0.9]),
    strength=st.sampled_from([0.25, 1.0]),
    spread=st.sampled_from([1e-3, 1.0, 30.0]),
)
def test_variance_corrected_the_plain_twin_gives_the_same(seed, slots, own_share, strength, spread):
    g = np.random.default_rng(seed)
    own, received = g.normal(2.0, 1.0, 37), g.normal(-1.0, spread, (slots, 37))
    w = g.uniform(0.01, 1 / slots, slots)
    params = {"own_share": own_share, "strength": strength}
    mixed = mix(real(own), [real(v) for v in received], kernel(37), w=real([w.tolist()]), **params)
    expected = variance_corrected_plain(own, received, w / w.sum(), **params)
    np.testing.assert_allclose(mixed.numpy(), expected, rtol=1e-11, atol=1e-13)


def test_averaging_loses_variance_and_the_rule_restores_it():
    g = torch.Generator().manual_seed(0)
    own, *received = torch.randn(9, 10_000, generator=g, dtype=torch.float64) * 0.1
    for own_share, left in ((0.0, 1 / 8), (0.5, 0.25 + 0.25 / 8)):
        h = heard(own, received)
        w = (1 - own_share) / 8 * torch.ones(1, 8, dtype=torch.float64)
        average = registry.build("linear")(Neighbourhood(h.own, h.v, h.meta.weighed(w)), kernel(10_000))
        assert average.var().item() == pytest.approx(0.01 * left, rel=0.05)
        mixed = mix(own, received, kernel(10_000), own_share=own_share, headroom=1.1)
        target = sum(v.var(correction=0) for v in received) / 8
        assert mixed.var(correction=0).item() == pytest.approx(target.item(), rel=1e-12)
        assert mixed.mean().item() == pytest.approx(average.mean().item(), abs=1e-15)


def test_the_target_is_the_variance_of_the_others_not_ones_own():
    g = torch.Generator().manual_seed(1)
    own, *received = torch.randn(5, 1000, generator=g, dtype=torch.float64)
    mixed = mix(own * 7, received, kernel(1000))
    target = sum(v.var(correction=0) for v in received) / 4
    assert mixed.var(correction=0).item() == pytest.approx(target.item(), rel=1e-12)


def test_each_tensor_has_its_own_target():
    ctx = context([Segment("a", 0, (10, 10), "weight"), Segment("b", 100, (5, 20), "embedding")])
    g = torch.Generator().manual_seed(2)
    own, *received = torch.randn(4, 200, generator=g, dtype=torch.float64)
    for v in received:
        v[100:] *= 5
    mixed = mix(own, received, ctx, headroom=2)
    for span in (slice(0, 100), slice(100, 200)):
        target = sum(v[span].var(correction=0) for v in received) / 3
        assert mixed[span].var(correction=0).item() == pytest.approx(target.item(), rel=1e-12)


def test_an_attacker_with_huge_weights_cannot_scale_beyond_the_bound():
    """The direction of the average is the attacker's, as in plain averaging; its size is not multiplied further."""
    g = torch.Generator().manual_seed(3)
    own, *received = torch.randn(5, 500, generator=g, dtype=torch.float64)
    honest = mix(own, received, kernel(500))
    anti = [*received, *(-v for v in received)]  # the average of the received is 0: an unbounded scale is infinite
    mixed = mix(own, anti, kernel(500), own_share=0.01)
    b = 0.01 * own
    scale = ((mixed - mixed.mean()).norm() / (b - b.mean()).norm()).item()
    assert scale == pytest.approx(math.sqrt(8) / 0.99, rel=1e-6)
    assert honest.var() < 2
    # what is far more than the bound without it
    free = variance_corrected_plain(own.numpy(), [v.numpy() for v in anti], [1 / 8] * 8, own_share=0.01, headroom=10)
    assert np.linalg.norm(free) > 3 * mixed.norm().item()


def test_behind_a_selecting_rule_average_and_target_are_of_the_selected():
    g = torch.Generator().manual_seed(8)
    own, *received = torch.randn(7, 500, generator=g, dtype=torch.float64)
    bad = [100 * torch.randn(500, generator=g, dtype=torch.float64) for _ in range(2)]
    robust = mix(own, received + bad, kernel(500), rule={"name": "nna", "f": 2})
    torch.testing.assert_close(robust, mix(own, received, kernel(500)), rtol=1e-12, atol=1e-12)
    assert mix(own, received + bad, kernel(500)).var() > 100 * robust.var()
    mixer = registry.build("variance-corrected", {"rule": {"name": "nna", "f": 2}})
    with pytest.raises(ConditionError):
        mixer.require(3)


@pytest.mark.parametrize("rule", [{}, {"name": "median"}, {"name": "nna", "g": 2}, {"name": "typo"}])
def test_a_rule_that_cannot_be_used_is_refused_when_settings_are_read(rule):
    with pytest.raises(ComponentError):
        registry.check("variance-corrected", {"rule": rule})


def test_the_bound_never_touches_models_of_non_negative_correlation():
    """Var(b) >= (1 - c)² σ*² / n when no two models are anticorrelated, and then s <= √n / (1 - c)."""
    g = np.random.default_rng(4)
    basis = np.linalg.qr(g.normal(size=(600, 9)) - g.normal(size=(600, 9)).mean(0))[0]
    basis = np.linalg.qr(basis - basis.mean(0))[0].T  # exactly uncorrelated, zero mean
    own, *received = [real(v) for v in basis]
    for own_share in (0.0, 0.5):
        mixed = mix(own, received, kernel(600), own_share=own_share)
        assert mixed.var(correction=0).item() == pytest.approx(1 / 600, rel=1e-9)


def test_identical_models_are_unchanged_to_the_bit_in_a_long_run():
    g = torch.Generator().manual_seed(5)
    x = torch.randn(333, generator=g) * 0.01 + 5
    mixed = x
    for _ in range(20):
        mixed = mix(mixed, [mixed.clone() for _ in range(7)], kernel(333))
    assert torch.equal(mixed, x)


def test_weights_that_do_not_count_do_not_count():
    """A slot of weight 0 changes neither the average nor the target."""
    g = torch.Generator().manual_seed(6)
    own, a, b = torch.randn(3, 50, generator=g, dtype=torch.float64)
    with_it = mix(own, [a, b * 100], kernel(50), w=real([[0.5, 0.0]]))
    torch.testing.assert_close(with_it, mix(own, [a], kernel(50), w=real([[0.5]])), rtol=0, atol=0)


def test_pieces_of_the_width_change_no_more_than_rounding():
    c = case(width=101)
    whole = registry.build("variance-corrected")(c.neighbourhood(), c.ctx)
    for entries in (1, 13, 64):
        mixer = VarianceCorrected(VarianceCorrected.Config())
        mixer.chunk_entries = entries
        torch.testing.assert_close(mixer(c.neighbourhood(), c.ctx), whole, rtol=1e-6, atol=1e-7)


def test_what_did_not_arrive_counts_as_ones_own():
    c = case(width=101)
    cov = torch.rand(c.v.shape, generator=torch.Generator().manual_seed(1)) < 0.6
    mixer = registry.build("variance-corrected")
    filled = torch.where(cov, c.v, c.own[:, None])
    expected = mixer(Neighbourhood.dense(c.own, filled, c.meta), c.ctx)
    c.v[~cov] = torch.nan
    torch.testing.assert_close(mixer(Neighbourhood.dense(c.own, c.v, c.meta, cov), c.ctx), expected, rtol=0, atol=1e-6)


def test_it_repairs_a_network_of_random_models():
    """On a ring of peers with initialisations of their own, plain gossip shrinks every weight; this rule does not."""
    nodes, width = 16, 400
    g = torch.Generator().manual_seed(7)
    start = torch.randn(nodes, width, generator=g)
    ids = torch.tensor([[(i - 1) % nodes, (i + 1) % nodes] for i in range(nodes)])
    ctx = context([Segment("w", 0, (20, 20), "weight")], nodes)
    meta = weigh(weights_registry.build("uniform"), Meta.of(torch.ones(nodes, 2, dtype=torch.bool), ids=ids), None, ctx)
    spread = {}
    for name in ("linear", "variance-corrected"):
        x = start.clone()
        mixer = registry.build(name)
        for _ in range(60):
            x = mixer(Neighbourhood.dense(x, x[ids], meta), ctx)
        spread[name] = x.var(dim=1).mean().item()
    assert spread["linear"] == pytest.approx(1 / nodes, rel=0.3)
    assert spread["variance-corrected"] == pytest.approx(1, abs=0.1)


def test_only_tensors_of_two_axes_are_kernels():
    assert [s.name for s in space(101).kernels] == ["body.weight", "adapter.lora_a", "adapter.lora_b", "head.weight"]


@pytest.mark.parametrize("params", [{"own_share": 1.0}, {"strength": -0.1}, {"strength": 1.01}, {"headroom": 0.5}])
def test_parameters_out_of_range_are_refused(params):
    with pytest.raises(BadParameterError):
        registry.build("variance-corrected", params)


# Averaging of low-rank adapters: against a dense SVD, the best rank-r matrix, and the promises on factors.

MIXER = registry.build("lora-svd")


class Adapters:
    """Vectors of adapters A [rank, inputs], B [outputs, rank] and a bias, float64."""

    def __init__(self, rank=3, inputs=11, outputs=8):
        self.rank, self.inputs, self.outputs = rank, inputs, outputs
        self.size_a, self.size_b = rank * inputs, outputs * rank
        self.ctx = context(
            [
                Segment("q.lora_A", 0, (rank, inputs), "lora_a"),
                Segment("q.lora_B", self.size_a, (outputs, rank), "lora_b"),
                Segment("bias", self.size_a + self.size_b, (4,), "bias"),
            ]
        )
        self.width = self.ctx.space.width

    def factors(self, x):
        a = x[: self.size_a].reshape(self.rank, self.inputs)
        return a, x[self.size_a : self.size_a + self.size_b].reshape(self.outputs, self.rank)

    def product(self, x):
        a, b = self.factors(x)
        return b @ a

    def random(self, num, seed=0):
        return torch.randn(num, self.width, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)

    def mix(self, vectors, w=None, mixer=MIXER):
        own, received = vectors[:1], vectors[None, 1:]
        n = len(vectors)
        w = [1 / n] * (n - 1) if w is None else w
        meta = Meta.of(torch.ones(1, n - 1, dtype=torch.bool), w=torch.tensor([w], dtype=torch.float64))
        return mixer(Neighbourhood.dense(own, received, meta), self.ctx)[0]


def truncated(p, rank):
    u, s, vt = np.linalg.svd(p, full_matrices=False)
    return (u[:, :rank] * s[:rank]) @ vt[:rank]


@settings(max_examples=25, deadline=None, derandomize=True)
@given(
    seed=st.integers(0, 999),
    num=st.integers(1, 6),
    shape=st.sampled_from([(3, 11, 8), (1, 5, 4), (4, 4, 9), (3, 9, 2)]),
)
def test_it_is_the_truncated_svd_of_the_mean_product(seed, num, shape):
    space = Adapters(*shape)
    vectors = space.random(num, seed)
    w = np.random.default_rng(seed).uniform(0.01, 1 / num, num)[1:].tolist()
    mixed = space.mix(vectors, w)
    mean = sum(share * space.product(v) for share, v in zip([1 - sum(w), *w], vectors, strict=True))
    expected = truncated(mean.numpy(), space.rank)
    np.testing.assert_allclose(space.product(mixed).numpy(), expected, rtol=0, atol=1e-10)
    bias = sum(share * v[-4:] for share, v in zip([1 - sum(w), *w], vectors, strict=True))
    torch.testing.assert_close(mixed[-4:], bias, rtol=0, atol=1e-12)


def errors(vectors, space):
    """Relative distance from the mean product: of averaged factors, of this rule, of the best of that rank."""
    mean = torch.stack([space.product(v) for v in vectors]).mean(0)
    results = space.product(vectors.mean(0)), space.product(space.mix(vectors))
    tail = torch.linalg.svdvals(mean)[space.rank :].norm() / mean.norm()
    return *((result - mean).norm().item() / mean.norm().item() for result in results), tail.item()


def test_no_matrix_of_that_rank_is_nearer_and_averaged_factors_are_farther():
    """Unrelated adapters: .74 for averaged factors, .54 for the SVD; nearly shared ones .020 and .018."""
    space = Adapters(rank=4, inputs=40, outputs=30)
    unrelated = errors(space.random(2, 1), space)
    common = space.random(1, 2)
    shared = errors(common + 0.2 * space.random(5, 3), space)
    for factors, ours, best in (unrelated, shared):
        assert ours == pytest.approx(best, rel=1e-6)
        assert ours < 0.95 * factors
    assert unrelated == pytest.approx((0.739, 0.541, 0.541), abs=0.005)
    assert shared == pytest.approx((0.0201, 0.0176, 0.0176), abs=0.0005)


def test_with_a_common_a_the_average_is_exact_and_that_of_the_factors():
    space = Adapters()
    vectors = space.random(4)
    vectors[:, : space.size_a] = vectors[0, : space.size_a]
    mixed = space.mix(vectors)
    torch.testing.assert_close(mixed, vectors.mean(0), rtol=0, atol=1e-6)
    mean = torch.stack([space.product(v) for v in vectors]).mean(0)
    torch.testing.assert_close(space.product(mixed), mean, rtol=0, atol=1e-10)


def test_close_adapters_get_the_product_of_their_mean_factors():
    """To first order in their spread; and factors that are no farther from the mean ones than the spread."""
    space = Adapters()
    common, noise = space.random(1), space.random(5, 1)
    distances = []
    for spread in (1e-2, 1e-3):
        vectors = common + spread * noise
        mixed, mean = space.mix(vectors), vectors.mean(0)
        distances.append((space.product(mixed) - space.product(mean)).norm().item())
        assert (mixed - mean).norm() < 2 * spread * noise.norm(dim=1).mean()
    assert distances[1] == pytest.approx(distances[0] / 100, rel=0.3)


def test_adapters_that_were_never_trained_average_their_a():
    """B = 0: there is no product yet that could tell directions, and a common A stays what it is."""
    space = Adapters()
    vectors = space.random(4)
    vectors[:, space.size_a : space.size_a + space.size_b] = 0
    mixed = space.mix(vectors)
    own_lengths, lengths = (torch.linalg.svdvals(space.factors(x)[0]) for x in (vectors[0], mixed))
    assert (lengths > 0.4 * own_lengths).all()
    assert (lengths < 1.1 * own_lengths.max()).all()
    assert (space.product(mixed) == 0).all()
    vectors[:, : space.size_a] = vectors[0, : space.size_a]
    torch.testing.assert_close(space.mix(vectors), vectors.mean(0), rtol=0, atol=1e-12)


def test_unrelated_a_leave_at_least_half_of_ones_own_singular_values():
    """The mean of thirty unrelated A is a fifth as long: mixed in every round, A would wither away."""
    space = Adapters()
    vectors = space.random(30)
    vectors[:, space.size_a : -4] = 0  # nothing to balance A with
    own, kept = (torch.linalg.svdvals(space.factors(x)[0]) for x in (vectors[0], space.mix(vectors)))
    assert (kept > 0.5 * own - 1e-9).all()
    assert kept[0] < 0.6 * own[0]


def test_factors_have_the_balance_of_the_mean_factors():
    """t: ‖A‖ to ‖B‖ as ‖Ā‖ to ‖B̄‖, the mean of those turned towards one's own."""
    space = Adapters()
    for seed in range(5):
        vectors = space.random(4, seed)
        vectors[:, : space.size_a] *= 10.0
        a, b = space.factors(space.mix(vectors))
        turned = []
        for x in vectors:
            other_a, other_b = space.factors(x)
            u, _, vt = torch.linalg.svd(space.factors(vectors[0])[0] @ other_a.T)
            turned.append((u @ vt @ other_a, other_b @ (u @ vt).T))
        mean_a, mean_b = (torch.stack(parts).mean(0) for parts in zip(*turned, strict=True))
        assert (a.norm() / b.norm()).item() == pytest.approx((mean_a.norm() / mean_b.norm()).item(), rel=1e-9)


def test_factors_stay_bounded_in_a_long_run():
    """Steps in random directions, then a mix: B A drifts, and neither factor runs away from the other."""
    space = Adapters()
    vectors = space.random(1).repeat(3, 1)
    g = torch.Generator().manual_seed(0)
    for _ in range(150):
        moved = vectors + 0.1 * torch.randn(vectors.shape, generator=g, dtype=torch.float64)
        vectors = torch.stack([space.mix(moved.roll(-i, 0)) for i in range(3)])
    for x in vectors:
        a, b = space.factors(x)
        sizes = [torch.linalg.svdvals(half) for half in (a, b)]
        assert all((size[0] < 25) and (size[-1] > 0.05) for size in sizes)


def test_an_a_of_zeros_gives_finite_factors_of_the_right_product():
    space = Adapters()
    vectors = space.random(3)
    vectors[0, : space.size_a] = 0
    mixed = space.mix(vectors)
    assert torch.isfinite(mixed).all()
    mean = torch.stack([space.product(v) for v in vectors]).mean(0)
    np.testing.assert_allclose(space.product(mixed).numpy(), truncated(mean.numpy(), 3), rtol=0, atol=1e-6)


def test_gossip_of_factors_in_different_bases_agrees_on_the_product():
    """(B G, G⁻¹ A) is the same adapter: this rule sees no disagreement, averaged factors destroy it."""
    space = Adapters()
    x = space.random(1)[0]
    a, b = space.factors(x)
    vectors = [x]
    for seed in range(3):
        g = torch.linalg.qr(torch.randn(3, 3, generator=torch.Generator().manual_seed(seed), dtype=torch.float64))[0]
        vectors.append(torch.cat([(g.T @ a).reshape(-1), (b @ g).reshape(-1), x[-4:]]))
    vectors = torch.stack(vectors)
    torch.testing.assert_close(space.mix(vectors), x, rtol=0, atol=1e-9)
    assert (space.product(vectors.mean(0)) - b @ a).norm() > 0.3 * (b @ a).norm()


def test_a_message_of_which_a_part_is_missing_counts_as_not_heard():
    c = case()
    cov = torch.ones(c.v.shape, dtype=torch.bool)
    cov[-1, 2, 50] = False
    mixed = MIXER(Neighbourhood.dense(c.own, c.v, c.meta, cov), c.ctx)
    c.meta.ok[-1, 2] = False
    c.meta.w[-1, 2] = 0
    assert torch.equal(mixed, MIXER(c.neighbourhood(), c.ctx))


def test_a_space_without_adapters_is_refused():
    c = case(width=9)
    with pytest.raises(SpaceError, match="lora"):
        MIXER(c.neighbourhood(), c.ctx)
    wide = [Segment("lora_a", 0, (4, 3), "lora_a"), Segment("lora_b", 12, (5, 4), "lora_b")]
    with pytest.raises(SpaceError, match="with r <= in"):
        _ = ParamSpace(wide).adapters
