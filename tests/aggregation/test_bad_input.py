"""What does not fit is refused by an error of ours that says what, before anything is changed."""

import math
from dataclasses import replace

import pytest
import torch

from aggregation.attacks import registry as attacks
from aggregation.audits import Exposure
from aggregation.catalogue import KINDS
from aggregation.codecs import registry as codecs
from aggregation.codecs.base import Packet
from aggregation.contribution import registry as contribution
from aggregation.errors import ConditionError, NotFiniteError, PacketError, ShapeError
from aggregation.mixers import registry as mixers
from aggregation.mixers.aggregate import aggregate
from aggregation.neighbourhood import Neighbourhood
from aggregation.store import Store
from aggregation.wrappers import registry as wrappers
from tests.aggregation.attacks.views import craft, view
from tests.conformance.cases import EXAMPLES, case, case_of, example
from tests.conformance.test_audits import exposure
from topology.errors import BadParameterError

NUMBERS = [
    pytest.param(registry, name, field, id=f"{registry.kind} {name} {field}")
    for registry in KINDS
    for name in registry.names()
    for field, kind in registry.config(name).__annotations__.items()
    if "float" in str(kind) or "int" in str(kind)
]


@pytest.mark.parametrize(("registry", "name", "field"), NUMBERS)
def test_no_parameter_is_beyond_what_machines_calculate_with(registry, name, field):
    for number in (math.nan, math.inf, -math.inf, 2**63, -(2**64)):
        with pytest.raises(BadParameterError, match=field):
            registry.check(name, {**EXAMPLES.get((registry.kind, name), {}), field: number})


def test_numbers_in_tables_are_looked_at_too():
    rule = {"name": "self-centred-clipping", "tau": math.inf}
    with pytest.raises(BadParameterError, match="finite"):
        mixers.check("premixed", {"pre": [{"name": "nnm"}], "rule": rule})


EXTREMES = [
    ("balance", {"gamma": 1e6, "kappa": 1000}),
    ("balance", {"gamma": 5e-324}),
    ("flag", {"pairwise": 1000.0}),
    ("flag", {"r": 2**62}),
    ("geometric-median", {"nu": 1e-30}),
    ("geometric-median", {"nu": 1e30}),
    ("krum", {"f": 2**62}),
    ("loss-weighted", {"beta": 1e9}),
    ("mda", {"f": 2**62}),
    ("multi-krum", {"f": 2**62, "keep": 2**62}),
    ("nna", {"f": 2**62}),
    ("self-centred-clipping", {"tau": 1e308}),
    ("self-centred-clipping", {"f": 2**62}),
    ("trimmed-mean", {"f": 2**62}),
    ("update-clustering", {"pace": 5e-324}),
]


@pytest.mark.parametrize(("name", "params"), EXTREMES)
def test_the_ends_of_what_parameters_may_be_give_numbers(name, params):
    rule = mixers.build(name, params)
    c = case_of(rule)
    assert rule(c.neighbourhood(), c.ctx).isfinite().all()


@pytest.mark.parametrize("name", mixers.names())
@pytest.mark.parametrize("shape", [{"nodes": 0}, {"slots": 0}], ids=["no node", "no slot"])
def test_an_empty_batch_is_an_empty_batch(name, shape):
    rule = example(mixers, name)
    c = case_of(rule)
    rows, slots = (torch.arange(shape.get(k, n)) for k, n in (("nodes", 5), ("slots", 4)))
    h = Neighbourhood.dense(c.own[rows], c.v[rows][:, slots], c.meta.rows(rows).slots(slots))
    mixed = rule(h, c.ctx.rows(rows))
    torch.testing.assert_close(mixed, c.own[rows])


def test_weights_are_numbers_of_full_precision():
    meta = case().meta
    with pytest.raises(ShapeError, match="w must be float64"):
        meta.weighed(meta.w.float())
    with pytest.raises(NotFiniteError, match="w holds"):
        meta.weighed(meta.w.index_fill(0, torch.tensor([4]), math.nan))
    assert meta.weighed(meta.w.index_fill(0, torch.tensor([0]), math.nan)).shape == meta.shape  # nobody is there


class TestPlainVectors:
    def test_gradients_do_not_flow(self):
        vectors = torch.randn(7, 3, requires_grad=True)
        for name in ("linear", "krum", "median", "flag"):
            mixed = aggregate(example(mixers, name), vectors)
            assert not mixed.requires_grad
            assert torch.equal(mixed, aggregate(example(mixers, name), vectors.detach()))

    @pytest.mark.parametrize("vectors", [[[1.0, 2.0]], None, torch.ones(3), torch.ones(3, 2).int()])
    def test_only_a_floating_matrix_will_do(self, vectors):
        with pytest.raises(ShapeError, match="vectors must be a"):
            aggregate(mixers.build("linear"), vectors)

    @pytest.mark.parametrize("own", [-1, 3, 1.0])
    def test_own_is_the_number_of_a_vector(self, own):
        with pytest.raises(ShapeError, match="own must be"):
            aggregate(mixers.build("linear"), torch.ones(3, 2), own)


class TestCodecs:
    @pytest.mark.parametrize("name", codecs.names())
    def test_what_is_finite_arrives_finite(self, name):
        """A transform may make an entry larger than all that went in: it must not make a packet that is refused."""
        codec, ctx = example(codecs, name), case(nodes=2, width=101).ctx
        largest = torch.finfo(torch.float32).max
        signs = torch.tensor([[1.0] * 101, [1.0, -1.0] * 50 + [1.0]])
        values, _ = codec.decode(codec.encode(largest * signs, ctx))
        assert values.isfinite().all()

    @pytest.mark.parametrize("name", codecs.names())
    @pytest.mark.parametrize("width", [1, 2, 101])
    def test_no_rows_are_a_packet_of_no_bytes(self, name, width):
        codec, ctx = example(codecs, name), case(nodes=1, width=width).ctx
        packet = codec.encode(torch.zeros(0, width), ctx)
        assert packet.to_bytes() == b""
        assert codec.decode(codec.packet_from(b"", width, rows=0))[0].shape == (0, width)

    @pytest.mark.parametrize("name", codecs.names())
    def test_strides_do_not_matter(self, name):
        codec, ctx = example(codecs, name), case(nodes=1, width=1).ctx
        wide = torch.tensor([[0.5], [2.0]]).T
        expected = codec.encode(torch.tensor([[0.5]]), ctx).to_bytes()
        assert codec.encode(wide[:, ::2], ctx).to_bytes() == expected

    @pytest.mark.parametrize("name", codecs.names())
    def test_a_packet_has_a_width(self, name):
        codec = example(codecs, name)
        with pytest.raises(PacketError, match="width"):
            codec.decode(Packet(0, {}))
        with pytest.raises(PacketError, match="rows"):
            codec.packet_from(b"", 0)


class TestWrappers:
    @pytest.mark.parametrize("name", wrappers.names())
    @pytest.mark.parametrize("poison", [math.nan, math.inf])
    def test_memory_stays_as_it_was_when_nothing_can_be_sent(self, name, poison):
        wrapper, codec, ctx = example(wrappers, name), codecs.build("top-k"), case(nodes=2, width=8).ctx
        v = torch.arange(16.0).view(2, 8)
        st = Store(x=torch.zeros(2, 8))
        wrapper.send(st, v, codec, ctx)
        before = {key: entry.clone() for key, entry in st.items()}
        with pytest.raises(NotFiniteError):
            wrapper.send(st, torch.full_like(v, poison), codec, ctx)
        assert all(torch.equal(st[key], entry) for key, entry in before.items())
        with pytest.raises(ShapeError, match="does not fit"):
            wrapper.send(st, torch.ones(2, 9), codec, ctx)

    @pytest.mark.parametrize("name", wrappers.names())
    @pytest.mark.parametrize("v", [torch.ones(8), torch.ones(2, 0), torch.ones(2, 8).int()])
    def test_only_a_batch_of_vectors_is_sent(self, name, v):
        with pytest.raises(ShapeError, match="expected floating-point"):
            example(wrappers, name).send(Store(x=torch.zeros(2, 8)), v, codecs.build("top-k"), case(nodes=2).ctx)


class TestAttackers:
    @pytest.mark.parametrize(
        ("changes", "said"),
        [
            ({"x": torch.ones(7)}, "x must be"),
            ({"byzantine": torch.tensor([5, 2])}, "ascending"),
            ({"byzantine": torch.tensor([2, 7])}, "rows of 7 nodes"),
            ({"dst": torch.zeros(1, 4).long()}, "dst and ok"),
            ({"ok": torch.ones(2, 3, dtype=torch.bool)}, "dst and ok"),
            ({"dst": torch.full((2, 4), 7)}, "dst must be"),
        ],
    )
    def test_what_they_see_fits_together(self, changes, said):
        with pytest.raises(ShapeError, match=said):
            replace(view(), **changes)

    @pytest.mark.parametrize("name", ["alie", "gaussian", "ipm", "opt-alie", "opt-ipm", "sign-flip"])
    def test_without_an_honest_node_there_is_no_mean(self, name):
        with pytest.raises(ConditionError, match="f < n"):
            craft(attacks.build(name), view(bad=range(7), outputs=lambda sent: sent[:, 0]))

    def test_a_channel_of_masks_has_no_mean_but_can_be_copied(self):
        seen = replace(view(), x=torch.ones(7, 11, dtype=torch.bool))
        assert craft(attacks.build("mimic"), seen).dtype == torch.bool
        for name in ("alie", "bit-flip"):
            with pytest.raises(ShapeError, match=r"'x'.*floating dtype"):
                craft(attacks.build(name), seen)

    @pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
    def test_one_bit_of_any_dtype_is_turned(self, dtype):
        seen = view(dtype=dtype)
        sent = craft(attacks.build("bit-flip", {"share": 1.0}), seen)[:, 0]
        integer = {2: torch.int16, 4: torch.int32, 8: torch.int64}[dtype.itemsize]
        turned = sent.contiguous().view(integer) ^ seen.x[seen.byzantine].view(integer)
        bits = sum((turned >> place & 1) for place in range(8 * dtype.itemsize))
        assert (bits == 1).all()


@pytest.mark.parametrize("name", contribution.names())
def test_a_score_is_of_models_that_are_numbers(name):
    scores, c = example(contribution, name), case()
    with pytest.raises(ShapeError, match="origin"):
        scores.score(c.neighbourhood(), c.own[0], c.ctx)
    c.v[-1, 0, 3] = math.nan
    with pytest.raises(NotFiniteError, match="slot 0"):
        scores.score(c.neighbourhood(), torch.zeros_like(c.own), c.ctx)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"before": torch.ones(21, 1)}, ShapeError),
        ({"sent": torch.ones(20)}, ShapeError),
        ({"labels": torch.zeros(3).long()}, ShapeError),
        ({"inputs": torch.ones(0, 2, 3), "labels": torch.zeros(0).long()}, ShapeError),
        ({"others": torch.ones(1, 2, 3)}, ShapeError),
        ({"others": torch.ones(5, 2, 2)}, ShapeError),
        ({"lr": 0.0}, ConditionError),
        ({"box": (1.0, 1.0)}, ConditionError),
        ({"sent": torch.full((21,), math.nan)}, NotFiniteError),
    ],
)
def test_an_exposure_fits_together(changes, error):
    told = exposure(samples=2)
    with pytest.raises(error):
        Exposure(**{**vars(told), **changes})


@pytest.mark.parametrize("name", ["linear", "nna", "median"])
def test_a_vector_that_is_part_of_a_graph_is_refused(name):
    c = case()
    with pytest.raises(ShapeError, match="must not require gradients"):
        mixers.build(name)(Neighbourhood.dense(c.own.requires_grad_(), c.v, c.meta), c.ctx)
