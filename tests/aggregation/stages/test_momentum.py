"""What follows the mean of a round: momentum, the running mean, and Adam's shared squares."""

import pytest
import torch

from aggregation.method import Composition
from aggregation.neighbourhood import Ctx, Dense, Inbox, Meta
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from aggregation.sites import SiteRule, Weighting
from aggregation.store import Store
from tests.aggregation.stages import features
from topology.registry import ComponentSpec

SPACE = ParamSpace([Segment("weight", 0, (1,), "weight"), Segment("running_var", 1, (1,), "buffer")])
ADAM = ComponentSpec("adam", {"lr": 0.01})


class Member:
    def __init__(self, method):
        self.method, self.store = method, Store(x=torch.zeros(1, 2))
        method.init(self.store, self.ctx(0))

    def ctx(self, round):
        rng, site = rows_rng(0, "test", ["me"], [round]), Weighting(has_one_mean=True)
        return Ctx.single(t=round, lr=0.01, neighbours=1, space=SPACE, rng=rng, site=site)

    def train(self, round, slope, goal):
        def oracle(x, h):
            return slope * (x - goal) * torch.tensor([1.0, 0.0]), torch.zeros(1)

        self.method.train(self.store, oracle, torch.tensor([1]), self.ctx(round))
        return {name: one.clone() for name, one in self.method.outbox(self.store, self.ctx(round), None).items()}

    def mix(self, round, message, share=0.5, **how):
        channels = {name: Dense(one[None]) for name, one in message.items()}
        inbox = Inbox(Meta.single([1]), channels, shares=torch.tensor([[share]], dtype=torch.float64))
        self.method.mix(self.store, inbox, self.ctx(round), **how)
        return self.store["x"][0].tolist()

    def take(self, round, mean, **how):
        return self.mix(round, {"x": torch.full((1, 2), mean)}, 1.0, **how)


def test_momentum_is_that_of_a_server_and_spares_running_statistics():
    ours = Member(Composition().build(features=features(momentum=0.7)))
    server = Member(Composition(outer=ComponentSpec("diloco", {"lr": 1.0, "momentum": 0.7})).build())
    for round, mean in enumerate([0.0, 1.0, 3.0, 2.5]):
        assert ours.take(round, mean) == pytest.approx([server.take(round, mean)[0], mean])


def test_a_newcomer_has_the_momentum_after_one_round():
    old, new = (Member(Composition().build(features=features(momentum=0.7))) for _ in range(2))
    for round in range(7):
        old.take(round, float(round))
    assert new.take(0, 5.0, catching_up=True) == [5.0, 5.0]
    assert new.take(6, 6.0) == [6.0, 6.0]
    assert new.take(7, 7.0) == old.take(7, 7.0) == pytest.approx([7.7, 7.0])


@pytest.mark.parametrize("way", ["mix", "equal"])
def test_a_sparse_graph_has_no_momentum(way):
    rule = SiteRule(way)
    assert [rule.weighting(5, rule.sizes([5, 9]), is_complete=one).has_one_mean for one in (True, False)] == [
        True,
        False,
    ]


def test_the_running_mean_is_steady_and_training_continues_from_the_iterate():
    member = Member(Composition().build(features=features(running_mean=8)))
    shown = [member.take(round, float(round % 2))[0] for round in range(60)]
    assert shown[-4:] == pytest.approx([0.5] * 4, abs=0.04)
    assert member.train(60, 0.0, 0.0)["x"].tolist() == [[1.0, 1.0]]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("every", [0, 1])
def test_only_shared_squares_minimise_the_mean_loss(every):
    steep, flat = (Member(Composition(step=ADAM).build(features=features(squares_every=every))) for _ in range(2))
    for round in range(400):
        of_steep, of_flat = steep.train(round, 4.0, 1.0), flat.train(round, 1.0, -1.0)
        flat.mix(round, of_steep)
        weight, _ = steep.mix(round, of_flat)
    assert weight == pytest.approx(0.6 if every else 0.0, abs=0.01)


def test_negative_squares_cannot_break_a_step():
    member = Member(Composition(step=ADAM).build(features=features(squares_every=1)))
    member.mix(0, member.train(0, 1.0, 1.0) | {"s": torch.full((1, 2), -1e9)})
    assert 0 < member.train(1, 1.0, 1.0)["x"][0, 0] < 0.1


def test_a_robust_rule_neither_sends_nor_mixes_squares():
    member = Member(Composition(step=ADAM, mixer=ComponentSpec("median")).build(features=features(squares_every=1)))
    sent = member.train(0, 1.0, 1.0)
    before = member.store["adam.s"].clone()
    member.mix(0, sent | {"s": torch.full((1, 2), 1e9)})
    assert not sent["s"].any()
    assert member.store["adam.s"].equal(before)
