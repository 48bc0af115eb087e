"""Shared squares show no record, and one site changes the steps of the others only within a bound."""

import pytest
import torch
from torch import nn

from aggregation.algorithms.coarse_squares import MAX_RATIO, bounded_mean, rounded
from aggregation.algorithms.shared_squares import ADDED, MIXED_AT, SHARED, SQUARES, STEPS, SUMMED_FOR, SharedSquares
from aggregation.codecs import registry as codecs
from aggregation.codecs.models import ModelCodec
from aggregation.method import Composition
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.sites import Weighting
from aggregation.stages.pieces import Piece
from aggregation.store import MessageLayout, Store
from peer.inference.records import recognised
from peer.system.atomic import atomic_write
from peer.system.native import MIXING
from peer.train.oracles.gradient_watch import GradientWatch
from peer.train.trainer.snapshots import MultiChannelFormat
from tests.aggregation.stages import features
from tests.aggregation.stages.test_momentum import ADAM, SPACE, Member

RECORDS = {
    "pixels": lambda: torch.rand(20, 48),
    "categories": lambda: nn.functional.one_hot(torch.randint(4, (20, 12))).flatten(1).float(),
    "embeddings": lambda: torch.randn(9, 8)[torch.randint(9, (20, 6))].flatten(1),
}


def members(count):
    return [Member(Composition(step=ADAM).build(features=features(squares_every=1))) for _ in range(count)]


@pytest.mark.parametrize("kind", RECORDS)
def test_a_decoded_snapshot_shows_no_record_that_alone_has_activated_a_unit(kind, tmp_path):
    torch.manual_seed(1)
    records = RECORDS[kind]()
    activity = torch.cat([torch.eye(20), torch.rand(44, 20)])
    squares = activity @ records.square()
    space, algorithm = ParamSpace.from_module(nn.Linear(48, 64, bias=False)), SharedSquares(1, 0.999)
    store = Store({"x": torch.zeros(1, space.width), SQUARES: squares.view(1, -1), STEPS: torch.tensor([9])})
    ctx = Ctx.single(t=0, lr=0.1, neighbours=1, space=space, rng=None)
    layout = MessageLayout(algorithm.channels, space)
    form, sent, path = MultiChannelFormat(layout), algorithm.outbox(store, ctx, None), tmp_path / "snapshot"
    atomic_write(path, form.written(store, layout.pack(sent), ctx).write, durable=False)
    decoded = form.read([path], store["x"][0]).models.slot(0, layout.spans["s"], torch.device("cpu"))
    assert path.stat().st_size // space.width == 5
    assert decoded.equal(sent["s"])
    assert set((decoded[decoded > 0].log2() % 4).tolist()) == {0.0}
    assert len(recognised(squares.sqrt(), records.abs())) == 20
    assert not recognised(decoded.view(64, 48).sqrt(), records.abs())


@pytest.mark.parametrize("has_squares", [False, True])
def test_half_precision_rounds_the_weights_but_neither_statistics_nor_squares(has_squares, tmp_path):
    space = ParamSpace.from_module(nn.Sequential(nn.Linear(200, 50), nn.BatchNorm1d(50)))
    layout = MessageLayout(SharedSquares(4, 0.999).channels, space)
    x, squares = torch.rand(1, space.width), torch.full((1, space.width), 2.0**-40 if has_squares else torch.nan)
    expected = x.half().float()
    for span in space.spans("buffer"):
        expected[:, span] = x[:, span] = 1e9 * x[:, span]
    form, path = MultiChannelFormat(layout, ModelCodec(codecs.build("half", {}), space)), tmp_path / "snapshot"
    ctx = Ctx.single(t=0, lr=0.1, neighbours=1, space=space, rng=None)
    atomic_write(path, form.written(Store(x=x), layout.pack({"x": x, "s": squares}), ctx).write, durable=False)
    assert form.look(path, space)[0] == ""
    decoded = form.read([path], x[0]).models.slot(0, slice(0, layout.width), torch.device("cpu"))
    torch.testing.assert_close(decoded, torch.cat([expected, squares], dim=1), rtol=0, atol=0, equal_nan=True)
    assert path.stat().st_size // space.width == 2 + has_squares


@pytest.mark.parametrize("count", [2, 3, 8])
@pytest.mark.parametrize("weight", [0.05, 0.95])
@pytest.mark.parametrize("wrong", [0.0, 1e-9, 900.0, 1e9, 3e38])
def test_one_member_or_sum_moves_the_mean_only_within_the_bound(count, weight, wrong):
    squares = torch.ones(1, count, 4)
    squares[0, -1] = wrong
    weights = torch.tensor([[(1 - weight) / (count - 1)] * (count - 1) + [weight]], dtype=torch.float64)
    assert 0.99 < bounded_mean(squares.unbind(1), weights).mean() <= MAX_RATIO


def test_the_bound_holds_if_a_member_of_0_5_0_repeats_the_wrong_squares():
    squares, weights = torch.tensor([[[1.0], [5e7], [1e9]]]), torch.tensor([[0.5, 0.45, 0.05]], dtype=torch.float64)
    assert float(bounded_mean(squares.unbind(1), weights)) == pytest.approx(1.0, abs=0.01)


@pytest.mark.parametrize("slope", [4.0, 16.0, 1e6])
def test_the_bound_does_not_grow_from_exchange_to_exchange_or_in_a_forwarded_sum(slope):
    right, wrong = members(2)
    for round in range(10):
        of_right, of_wrong = right.train(round, 1.0, 64.0), wrong.train(round, slope, 64.0)
        wrong.mix(round, of_right)
        right.mix(round, of_wrong, last=round < 9)
    forwarded = right.method.outbox(right.store, right.ctx(9), None)["s"]
    assert of_right["s"][0, 0] == 64**2
    assert 64**2 <= forwarded[0, 0] <= MAX_RATIO * 64**2


def test_a_site_with_another_scale_takes_no_longer_steps_than_alone():
    right, wrong = members(2)
    wrong.train(0, 1e6, 1.0)
    before, _ = wrong.mix(0, right.train(0, 1.0, 1.0), share=1.0)
    assert wrong.train(1, 1e6, 1.0)["x"][0, 0] - before == pytest.approx(0.01, rel=0.01)


@pytest.mark.parametrize("octaves", [1, 4])
def test_rounding_by_bits_equals_rounding_of_the_logarithm(octaves):
    squares = torch.linspace(-140.1, 130.0, 20_001).exp2()
    exponents = (squares.double().log2() / octaves + 0.5).floor() * octaves
    assert torch.equal(rounded(squares, octaves), exponents.clamp(-120, 120).exp2().float())
    assert rounded(torch.tensor([0.0, -1.0]), octaves).tolist() == [0.0, 0.0]


@pytest.mark.skipif(bool(MIXING.why_none()), reason=MIXING.why_none())
@pytest.mark.parametrize("odd", [0.0, 1e-42, 3e38, torch.inf, torch.nan])
@pytest.mark.parametrize("is_held", [False, True])
def test_c_gives_the_squares_of_torch(is_held, odd, monkeypatch):
    torch.manual_seed(0)
    space = ParamSpace.from_module(nn.Sequential(nn.Linear(301, 70), nn.Linear(70, 3)))
    squares, shared, added = ((3 * torch.randn(1, space.width)).exp() for _ in range(3))
    squares[0, :3010] *= 1e-3  # small units
    squares[0, 5::1000] = odd
    shared[0, ::3] = 0.0
    counters = {STEPS: 90, MIXED_AT: 50, SUMMED_FOR: 0 if is_held else 91}
    start = Store({"x": squares, SQUARES: squares, SHARED: shared, ADDED: added - 1})
    start |= {name: torch.tensor([count]) for name, count in counters.items()}
    algorithm = SharedSquares(1, 0.99, holds=True)
    ctx = Ctx.single(t=1, lr=0.1, neighbours=1, space=space, rng=None, site=Weighting(max_momentum=0.75))

    def results(library):
        monkeypatch.setattr(kernels, "_library", library)
        store = start.copied()
        sent = algorithm.outbox(store, ctx, None)["s"]
        algorithm.finish(store, ctx)
        assert store[MIXED_AT] == 90
        return torch.cat([sent, store[SQUARES], store[ADDED]]).nan_to_num(-1.0, torch.inf).view(torch.int32)

    assert torch.equal(results(MIXING.loaded()), results(None))


def test_rounding_does_not_freeze_the_squares():
    (member,) = members(1)
    for round in range(20):
        member.mix(round, member.train(round, 1.0 if round < 10 else 4.0, 64.0))
    assert member.store[SHARED][0, 0] == 16 * 64**2


@pytest.mark.parametrize(("slope", "steps"), [(1.0, 4), (1024.0, 1)])
def test_only_corrected_data_restarts_adam_and_ends_the_wrong_scale(slope, steps):
    (member,), watch = members(1), GradientWatch()
    for round in range(4):
        before = member.store.copied()
        if round == 2:
            watch.note_new_data()
        member.train(round, slope if round < 2 else 1.0, 90.0)
        watch.note_steps(member.method.algorithm, before, member.store, Piece(0, slice(0, 2), SPACE))
        member.mix(round, member.method.outbox(member.store, member.ctx(round), None))
        assert round != 1 or watch.health.scale == 64 * slope
    assert (watch.health.scale, member.store[STEPS]) == (64, steps)


def test_a_member_of_0_5_0_that_averages_withheld_squares_as_zeros_reaches_the_same_minimum(monkeypatch):
    monkeypatch.setattr("tests.aggregation.stages.test_momentum.SPACE", ParamSpace.from_module(nn.Linear(2, 1, False)))
    (new,), old = members(1), Member(Composition(step=ADAM).build())
    slopes = torch.tensor([1.0, 0.01])
    for round in range(200):
        for member in (new, old):
            member.method.train(
                member.store, lambda x, _: (slopes * (x - 0.2), torch.zeros(1)), torch.tensor([1]), member.ctx(round)
            )
        sent, filled = new.method.outbox(new.store, new.ctx(round), None), 1 - 0.999 ** (round + 1)
        exact = {"x": old.store["x"].clone(), "s": old.store[SQUARES] / filled}
        assert sent["s"][0, 0] > sent["s"][0, 1] == 0
        old.mix(round, {"x": sent["x"]})
        if round % 4 == 3:
            old.store[SQUARES] = (exact["s"] + sent["s"]) / 2 * filled
        model = new.mix(round, exact)
    assert model == pytest.approx([0.2, 0.2], abs=0.03)
