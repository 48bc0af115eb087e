"""What every codec must do: each check raises AssertionError for a codec that does not."""

import math

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from aggregation.codecs.composite import with_exact_buffers
from aggregation.errors import AggregationError, NotFiniteError, PacketError, ShapeError
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng

WIDTHS = (1, 2, 7, 255, 2410)
SPACE = ParamSpace(
    [
        Segment("kernel", 0, (24, 32), "weight"),
        Segment("bias", 768, (24,), "bias"),
        Segment("conv", 792, (16, 3, 3, 3), "weight"),
        Segment("scale", 1224, (), "norm"),
        Segment("head", 1225, (5, 17), "head"),
    ]
)


def context(nodes, rounds=None):
    blank = torch.zeros(nodes, dtype=torch.float64)
    rounds = torch.full((nodes,), 3) if rounds is None else rounds
    rng = rows_rng(1, "test", list(range(nodes)), rounds.tolist())
    return Ctx(t=rounds, now=blank, lr=blank, neighbours=rounds * 0, space=SPACE, rng=rng)


def vectors(nodes, width, seed=0, scale=1.0):
    g = torch.Generator().manual_seed(seed)
    return scale * torch.randn(nodes, width, generator=g)


def fitted(codec):
    """Yield the codec for bare vectors of several widths, and for a model's layout."""
    for width in WIDTHS:
        yield codec, width
    yield codec.for_space(SPACE), SPACE.width


def same(a, b):
    assert a.width == b.width
    assert list(a.fields) == list(b.fields)
    for name in a.fields:
        assert torch.equal(a.fields[name], b.fields[name]), name


def check_shape_and_purity(codec):
    """A packet decodes to new float32 of the same shape; v is not changed; float64 is taken, too."""
    for c, width in fitted(codec):
        v = vectors(3, width)
        before = v.clone()
        values, sent = c.decode(c.encode(v, context(3)))
        assert values.shape == v.shape
        assert values.dtype == torch.float32
        assert sent is None or (sent.dtype == torch.bool and sent.shape == v.shape)
        assert sent is None or not values[~sent].any()
        values += 1
        assert torch.equal(v, before)
        same(c.encode(v.double(), context(3)), c.encode(v, context(3)))


def check_batch_is_many_singles(codec):
    """A batch encodes and decodes each row as it would alone, to the bit."""
    for c, width in fitted(codec):
        v, ctx = vectors(4, width), context(4)
        whole = c.encode(v, ctx)
        values, _ = c.decode(whole)
        for b in range(4):
            row = torch.tensor([b])
            alone = c.encode(v[b : b + 1], ctx.rows(row))
            same(alone, whole.rows(row))
            assert torch.equal(c.decode(alone)[0], values[b : b + 1])


def check_pieces(codec):
    """Small pieces give what large ones give."""
    for c, width in fitted(codec):
        v, ctx = vectors(3, width), context(3)
        whole = c.encode(v, ctx)
        small = c.for_space(SPACE) if width == SPACE.width else c.for_space(_row(width))
        small.chunk_entries = 64
        pieced = small.encode(v, ctx)
        for name in whole.fields:
            _assert_near(pieced.fields[name], whole.fields[name])
        torch.testing.assert_close(small.decode(whole)[0], c.decode(whole)[0], rtol=1e-6, atol=1e-6)


def _row(width):
    return ParamSpace([Segment("all", 0, (width,), "bias")])


def _assert_near(a, b):
    if a.is_floating_point():  # sums in pieces may differ in the last bit
        torch.testing.assert_close(a, b, rtol=1e-5, atol=1e-6)
    else:
        assert torch.equal(a, b)


def check_bytes(codec):
    """Bytes are as many as promised, and come back as the same packet; other lengths are refused."""
    for c, width in fitted(codec):
        packet = c.encode(vectors(2, width), context(2))
        data = packet.to_bytes()
        assert packet.num_bytes == c.num_bytes(width) == len(data) / 2
        assert math.isclose(c.bytes_per_parameter(width), packet.num_bytes / width)
        same(c.packet_from(data, width, rows=2), packet)
        same(c.packet_from(memoryview(data)[: len(data) // 2], width), packet.rows(torch.tensor([0])))
        for wrong in (data[:-1], data + b"\0", b"", data[: len(data) // 2]):
            try:
                c.packet_from(wrong, width, rows=2)
            except PacketError:
                continue
            raise AssertionError(f"{len(wrong)} bytes taken for {len(data)}")


def check_by_piece(codec):
    """Who says so encodes and decodes entries without the others, also beside running statistics, which are sent as
    they are."""
    if not codec.by_piece:
        return
    running = ParamSpace([*SPACE.segments, Segment("running", SPACE.width, (9,), "buffer")])
    for c, width in (*fitted(codec), (with_exact_buffers(codec, running), running.width)):
        packet = c.encode(vectors(2, width), context(2))
        values, sent = c.decode(packet)
        assert sent is None
        for begin, end in ((0, width), (width // 3, width // 2 + 1), (width - 1, width), (max(0, width - 12), width)):
            assert torch.equal(c.piece(packet, slice(begin, end)), values[:, begin:end])
        c.chunk_entries = 7
        for name, field in packet.fields.items():
            assert torch.equal(torch.cat(list(c.field_pieces(name, vectors(2, width), context(2))), dim=1), field)


def check_contraction(codec):
    """‖v − C(v)‖² ≤ (1 − δ)‖v‖²: for each vector if nothing is drawn, on average over draws otherwise."""
    for c, width in fitted(codec):
        delta = c.delta(width)
        if delta is None:
            continue
        assert 0 < delta <= 1
        n = 60 if _is_random(c, width) else 2
        for v in _hard(width):
            draws = v.expand(n, -1)
            values, _ = c.decode(c.encode(draws, context(n, torch.arange(n))))
            error_B = (values.double() - draws).square().sum(1) / v.double().square().sum()
            slack = 4 * error_B.std() / n**0.5
            assert error_B.mean() <= 1 - delta + slack + 1e-6, (width, delta)


def _is_random(codec, width):
    """Return whether the packet of one vector differs between nodes or rounds."""
    packet = codec.encode(vectors(1, width).expand(4, -1), context(4, torch.arange(4)))
    return any(bool((field != field[:1]).any()) for field in packet.fields.values())


def _hard(width):
    """Return vectors that are hard for one codec or another, each [1, W]."""
    one, flat = torch.zeros(1, width), torch.ones(1, width)
    one[0, width // 2] = -3.0
    alternating = flat.clone()
    alternating[0, ::2] = -1.0
    spike = torch.full((1, width), 0.5 / 127)
    spike[0, 0] = 1.0
    return one, flat, alternating, spike, vectors(1, width, 1), vectors(1, width, 2) ** 5


def check_unbiased(codec):
    """The mean over n draws is as far from v as variance alone explains: E‖mean − v‖² = Σ var/n."""
    draws = 3000
    for width, factor in ((7, 4.0), (255, 1.6)):
        if not codec.unbiased:
            continue
        v = vectors(1, width)
        values, _ = codec.decode(codec.encode(v.expand(draws, -1), context(draws, torch.arange(draws))))
        error = (values.double().mean(0) - v[0]).square().sum()
        assert error <= factor * values.double().var(0).sum() / draws + 1e-9


def check_linear(codec):
    """Packets of one seed add up: the sum of packets is the packet of the sum."""
    for c, width in fitted(codec):
        a, b = vectors(2, width, 1), vectors(2, width, 2)
        packets = [c.encode(v, context(2)) for v in (a, b)]
        if not c.linear:
            try:
                c.add(*packets)
            except AggregationError:
                continue
            raise AssertionError("added what is not linear")
        together, _ = c.decode(c.encode(a + b, context(2)))
        torch.testing.assert_close(c.decode(c.add(*packets))[0], together, rtol=1e-5, atol=1e-5)


def check_edges(codec):
    """Zero stays zero; constant, huge and tiny vectors stay finite and are no worse than usual."""
    for c, width in fitted(codec):
        zero = torch.zeros(2, width)
        assert torch.equal(c.decode(c.encode(zero, context(2)))[0].abs(), zero)
        for v in (torch.full((1, width), 2.5), vectors(1, width, 0, 1e30), vectors(1, width, 0, 1e-30)):
            values, _ = c.decode(c.encode(v, context(1)))
            assert torch.isfinite(values).all()
            if c.delta(width) is not None:
                scale = v.abs().max()
                error = ((values - v) / scale).square().sum() / (v / scale).square().sum()
                assert error <= 1 + 1e-6


def check_stable(codec):
    """What came out once comes out again, of codecs that draw nothing and say so by `projection`."""
    for c, width in fitted(codec):
        if not c.projection:
            continue
        once, _ = c.decode(c.encode(vectors(2, width), context(2)))
        twice, _ = c.decode(c.encode(once, context(2)))
        torch.testing.assert_close(twice, once, rtol=1e-5, atol=1e-5)


def check_refusals(codec):
    """NaN and infinity are refused, and so are wrong shapes."""
    for c, width in fitted(codec):
        for bad in (torch.nan, torch.inf, -torch.inf):
            v = vectors(2, width)
            v[1, -1] = bad
            assert _raised(c, v) is NotFiniteError
        assert _raised(c, vectors(1, width).double() * 1e300) is NotFiniteError
        assert _raised(c, vectors(1, width)[0]) is ShapeError
        assert _raised(c, torch.ones(1, width, dtype=torch.int64)) is ShapeError
    assert _raised(codec.for_space(SPACE), vectors(1, 7)) is ShapeError


def _raised(c, v):
    try:
        c.encode(v, context(len(v)))
    except AggregationError as error:
        return type(error)
    return None


def check_hostile_bytes(codec):
    """Bytes of others decode or raise `PacketError`, never anything else; what decodes is finite."""
    g = torch.Generator().manual_seed(0)
    for c, width in fitted(codec):
        size = c.num_bytes(width)
        honest = torch.frombuffer(bytearray(c.encode(vectors(1, width), context(1)).to_bytes()), dtype=torch.uint8)
        for trial in range(40):
            data = torch.randint(0, 256, (size,), dtype=torch.uint8, generator=g)
            if trial % 2 and size:
                data = honest.clone()
                data[torch.randint(0, size, (), generator=g)] ^= 1 << int(torch.randint(0, 8, (), generator=g))
            try:
                values, _ = c.decode(c.packet_from(data.numpy().tobytes(), width))
            except PacketError:
                continue
            assert torch.isfinite(values).all()


class Largest(TorchDispatchMode):
    """Watch for the largest tensor that is made; views of `known` do not count."""

    def __init__(self, known):
        super().__init__()
        self.known = known.untyped_storage().data_ptr()
        self.num_bytes = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        for tensor in result if isinstance(result, (tuple, list)) else (result,):
            if isinstance(tensor, torch.Tensor) and tensor.untyped_storage().data_ptr() != self.known:
                self.num_bytes = max(self.num_bytes, tensor.untyped_storage().nbytes())
        return result


def check_memory(codec):
    """Encoding makes no tensor beyond 64 bytes per entry of a piece and twice the packet; decoding, and the result."""
    width, piece = 3 << 16, 1 << 12
    for c in (codec.for_space(_row(width)), codec.for_space(_square(width))):
        c.chunk_entries = piece
        v = vectors(1, width)
        with Largest(v) as largest:
            packet = c.encode(v, context(1))
        assert largest.num_bytes <= 2 * packet.num_bytes + 64 * piece
        with Largest(v) as largest:
            c.decode(packet)
        assert largest.num_bytes <= 4 * width + 2 * packet.num_bytes


def _square(width):
    return ParamSpace([Segment("all", 0, (384, width // 384), "weight")])


ALL = (
    check_shape_and_purity,
    check_batch_is_many_singles,
    check_pieces,
    check_bytes,
    check_by_piece,
    check_contraction,
    check_unbiased,
    check_linear,
    check_edges,
    check_stable,
    check_refusals,
    check_hostile_bytes,
    check_memory,
)


VARIANTS = {
    "block-quant": [
        {},
        {"bits": 4, "block": 64},
        {"bits": 4, "block": 16, "rounding": "stochastic"},
        {"rounding": "stochastic"},
    ],
    "dct-top-k": [{}, {"ratio": 0.5, "chunk": 8}],
    "identity": [{}, {"dtype": "bfloat16"}],
    "fedzip": [{}, {"ratio": 0.05, "bits": 4}],
    "l-greco": [{}, {"codec": {"name": "random-k", "ratio": 0.4}}],
    "lattice": [{}, {"bits": 4, "block": 16}, {"common_seed": 3}],
    "powersgd": [{"rank": 1}, {"rank": 4, "iterations": 1}],
    "random-k": [{}, {"unbiased": True}, {"ratio": 0.4, "common_seed": 7}],
    "sign": [{}, {"block": 64}],
    "sketch": [{}, {"contractive": True}, {"ratio": 0.5, "common_seed": 3}],
    "terngrad": [{}, {"contractive": True}, {"block": 64}],
    "top-k": [{}, {"ratio": 0.01}, {"ratio": 1.0}],
}
