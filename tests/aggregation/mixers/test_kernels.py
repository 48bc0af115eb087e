"""The C code of mixing gives the bits of the torch code."""

from dataclasses import replace

import pytest
import torch

from aggregation.errors import NotFiniteError
from aggregation.mixers import kernels, registry
from aggregation.mixers.aggregate import aggregate
from aggregation.mixers.base import combine
from aggregation.mixers.coordinates import Median
from aggregation.mixers.stats import BLOCK, stats_of
from aggregation.neighbourhood import Dense, Gathered, Meta, Neighbourhood, VectorValues
from peer.system.native import MIXING
from tests.aggregation.mixers.one_node import NO_CONTEXT

pytestmark = pytest.mark.skipif(bool(MIXING.why_none()), reason=MIXING.why_none())


class InPieces(Dense):
    """Stands for values in files: the C code must read a subclass through `slot`."""


class Mapped(VectorValues):
    """Stands for snapshots, which release their pages in `slot`."""

    reads = 0

    def slot(self, k, columns, device):
        self.reads += 1
        return super().slot(k, columns, device)


@pytest.fixture(autouse=True)
def compiled(monkeypatch):
    monkeypatch.setattr(kernels, "_library", None)  # restored after the test
    monkeypatch.setattr(kernels, "SLOT_ENTRIES", 2 * BLOCK)
    kernels.use(MIXING.loaded())


def by_torch(call):
    kernels.use(None)
    try:
        return call()
    finally:
        kernels.use(MIXING.loaded())


def hood(kind, b, k, w, *, gaps=False):
    generator = torch.Generator().manual_seed(w)
    x_NW = torch.randn(b + b * k, w + 3, generator=generator)[:, 3:]  # neither aligned nor contiguous
    x_NW[:, ::7] = x_NW[:, ::7].round()  # ties and zeros of both signs
    ids_BK = b + torch.randperm(b * k, generator=generator).view(b, k)
    ok_BK = torch.rand(b, k, generator=generator) > (0.3 if gaps else -1)
    x_NW[ids_BK[~ok_BK]] = torch.nan
    w_BK = torch.rand(b, k, generator=generator, dtype=torch.float64) ** 4
    meta = Meta.of(ok_BK, ids=ids_BK, w=w_BK / w_BK.sum(dim=1, keepdim=True).clamp_min(0.9))
    values = {
        "gathered": Gathered(x_NW, ids_BK),
        "dense": Dense(x_NW[ids_BK]),
        "pieces": InPieces(x_NW[ids_BK]),
        "rows": VectorValues(list(x_NW[ids_BK[0]]), w),
        "mapped": Mapped(list(x_NW[ids_BK[0]]), w),
    }
    return Neighbourhood(x_NW[:b], values[kind], meta)


def same_bits(a, b):
    return a.shape == b.shape and a.numpy().tobytes() == b.numpy().tobytes()


KINDS = pytest.mark.parametrize(
    ("kind", "b"), [("gathered", 3), ("dense", 3), ("pieces", 3), ("rows", 1), ("mapped", 1)]
)
WIDTHS = (1, 63, 700, BLOCK, 17 * BLOCK + 77)


@KINDS
@pytest.mark.parametrize("gaps", [False, True])
def test_mean_and_statistics(kind, b, gaps):
    for w in WIDTHS:
        h = hood(kind, b, 5, w, gaps=gaps)
        assert same_bits(kernels.mean(h, h.meta.w), by_torch(lambda h=h: combine(h, h.meta.w, 1 << 18)))
        for entries in (1, 1 << 18):
            slow = by_torch(lambda h=h, entries=entries: stats_of(h, frozenset({"norm"}), chunk_entries=entries))
            assert same_bits(kernels.lengths(h, BLOCK), slow.norm2)
        needs = frozenset({"gram"})
        assert same_bits(stats_of(h, needs).gram, by_torch(lambda h=h, needs=needs: stats_of(h, needs)).gram)


@KINDS
@pytest.mark.parametrize("k", [1, 4, 19])
def test_median_and_trimmed_mean(kind, b, k, monkeypatch):
    for rule in (registry.build("median"), registry.build("trimmed-mean", {"f": 1})):
        for w in (63, 3 * BLOCK + 77):
            h = hood(kind, b, k, w)
            slow = by_torch(lambda h=h, rule=rule: rule(h, NO_CONTEXT))
            with monkeypatch.context() as patch:
                patch.setattr(rule, "coord", None)  # only torch calls it
                assert same_bits(rule(h, NO_CONTEXT), slow)


@pytest.mark.parametrize(("width", "reads"), [(2 * BLOCK, 0), (2 * BLOCK + 1, 6)])
def test_mapped_files_are_read_in_place_if_they_fit_into_one_piece(width, reads):
    h = hood("mapped", 1, 3, width)
    assert kernels.mean(h, h.meta.w) is not None
    assert h.v.reads == reads


@pytest.mark.parametrize("kind", ["gathered", "dense", "pieces"])
def test_pieces_of_several_nodes(kind):
    h, needs = hood(kind, 7, 3, 700, gaps=True), frozenset({"gram"})  # two nodes in a piece
    assert same_bits(kernels.mean(h, h.meta.w), by_torch(lambda: combine(h, h.meta.w, 1 << 18)))
    slow = by_torch(lambda: stats_of(h, needs, chunk_entries=1))
    assert same_bits(stats_of(h, needs, chunk_entries=1).gram, slow.gram)


@pytest.mark.parametrize("pre", [{"name": "clipping", "tau": 9.0}, {"name": "arc", "f": 2}])
def test_clipping_without_a_matrix_gives_the_same_bits(pre):
    h = hood("gathered", 9, 6, 63, gaps=True)
    nothing = {"name": "arc", "f": 0}
    short, long = (
        registry.build("premixed", {"pre": chain, "rule": {"name": "linear"}}) for chain in ([pre], [pre, nothing])
    )
    assert same_bits(short(h, NO_CONTEXT), long(h, NO_CONTEXT))


def test_the_mean_of_a_row_whose_pages_are_mapped_at_once():
    h = hood("rows", 1, 1, 300_001)
    assert same_bits(kernels.mean(h, h.meta.w), by_torch(lambda: combine(h, h.meta.w, 1 << 18)))


def test_threads_change_no_bit():
    h, median = hood("gathered", 2, 7, 200_001), registry.build("median")
    found = []
    for threads in (3, 1):
        torch.set_num_threads(threads)
        found.append((kernels.mean(h, h.meta.w), kernels.lengths(h, BLOCK), median(h, NO_CONTEXT)))
    assert all(map(same_bits, *found, strict=False))


@pytest.mark.parametrize("name", ["linear", "nna", "krum", "median"])
@pytest.mark.parametrize("column", [0, 69])
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_a_value_that_is_not_finite_is_named(name, column, value):
    vectors_ND = torch.ones(5, 70)
    vectors_ND[3, column] = value
    with pytest.raises(NotFiniteError, match=r"slot 2 \(peer 3\)"):
        aggregate(registry.build(name), vectors_ND)


def test_other_cases_are_left_to_torch():
    h = hood("gathered", 2, 3, 100)
    assert kernels.mean(h, -h.meta.w) is None
    assert kernels.mean(h, h.meta.w + 1) is None
    for other in (
        replace(h, cov=torch.ones(h.shape, dtype=torch.bool)),
        replace(h, v=Gathered(h.v.matrix, h.v.ids + 100)),
        replace(h, v=Dense(torch.ones(2, 3, 200)[:, :, ::2])),
        replace(h, own=h.own.double(), v=Dense(torch.ones(h.shape).double())),
        h.columns(slice(0, None, 2)),
    ):
        assert kernels.mean(other, h.meta.w) is None
        assert kernels.lengths(other, BLOCK) is None


def test_a_subclass_keeps_its_own_rule():
    class Largest(Median):
        def coord(self, z_MBC, ok_MBC, w_MB, ctx):
            return z_MBC.amax(dim=0)

    assert aggregate(Largest(Largest.Config()), torch.tensor([[1.0], [2.0], [7.0]])).tolist() == [7.0]
