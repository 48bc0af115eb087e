"""The order in which the pieces of a method act, and how they are found by name."""

from typing import ClassVar

import msgspec
import pytest
import torch

from aggregation import algorithms, outer
from aggregation.algorithms.gossip import Gossip
from aggregation.method import Composition
from aggregation.neighbourhood import Ctx, Inbox, Meta, VectorValues
from aggregation.store import Channel, Delivery, Store, model_channel
from tests.conformance.cases import space
from topology.errors import BadParameterError, UnknownComponentError
from topology.registry import ComponentSpec


class Diary(Gossip):
    """Writes down which hook was called, in the store's own words."""

    log: ClassVar[list[str]] = []

    @property
    def channels(self):
        return (model_channel(), Channel("y", Delivery.LATEST, lambda space: space.width))

    def init(self, st, ctx):
        self.log.append("init")

    def direction(self, st, g, ctx):
        self.log.append("direction")
        return 2 * g

    def local_done(self, st, x0, H, ctx):
        self.log.append(f"local_done {x0.tolist()} {H.tolist()}")

    def mix(self, st, inbox, mixers, ctx):
        self.log.append(f"mix w={inbox.meta.w.tolist()} {sorted(mixers)}")
        super().mix(st, inbox, mixers, ctx)

    def finish(self, st, ctx):
        self.log.append(f"finish {st['x'].tolist()}")


class Triple:
    class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
        pass

    def __init__(self, config):
        pass

    def step(self, st, D, ctx):
        Diary.log.append(f"outer {D.tolist()}")
        return 3 * D


@pytest.fixture
def diary():
    algorithms.registry.register("diary")(Diary)
    outer.registry.register("triple")(Triple)
    Diary.log = []
    yield Diary.log
    algorithms.registry.unregister("diary")
    outer.registry.unregister("triple")


def context():
    return Ctx.single(t=0, lr=0.5, neighbours=1, space=space(1), rng=None)


def test_the_order_of_a_round(diary):
    method = Composition(
        algorithm=ComponentSpec("diary"),
        step=ComponentSpec("sgd", {"lr": 0.5}),
        outer=ComponentSpec("triple"),
        gossip_steps=2,
    ).build()
    st, ctx = Store(x=torch.tensor([[1.0]])), context()
    method.init(st, ctx)
    method.train(st, lambda x, h: (torch.ones(1, 1), torch.zeros(1)), torch.tensor([2]), ctx)
    assert st["x"].tolist() == [[-1.0]]
    inbox = Inbox(Meta.single([1]), {"x": VectorValues([torch.tensor([3.0])], 1)})
    method.mix(st, inbox, ctx, last=False)
    assert st["x"].tolist() == [[1.0]]
    method.mix(st, inbox, ctx)
    assert st["x"].tolist() == [[4.0]]
    assert diary == [
        "init",
        "direction",
        "direction",
        "local_done [[1.0]] [2]",
        "mix w=[[0.5]] ['x', 'y']",
        "mix w=[[0.5]] ['x', 'y']",
        "finish [[2.0]]",
        "outer [[1.0]]",
    ]


@pytest.mark.parametrize(
    ("composition", "error", "message"),
    [
        (Composition(mixer=ComponentSpec("liner")), UnknownComponentError, "did you mean 'linear'"),
        (Composition(step=ComponentSpec("sgd", {"lrr": 1})), BadParameterError, "did you mean 'lr'"),
        (Composition(algorithm=ComponentSpec("gosip")), UnknownComponentError, "did you mean 'gossip'"),
        (Composition(weights=ComponentSpec("metropole")), UnknownComponentError, "did you mean 'metropolis'"),
        (
            Composition(outer=ComponentSpec("nonsense-of-mine")),
            UnknownComponentError,
            "outer optimizer 'nonsense-of-mine'",
        ),
    ],
)
def test_what_cannot_be_built_is_named(composition, error, message):
    with pytest.raises(error) as caught:
        composition.build()
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("rule", "least"),
    [
        (ComponentSpec("linear"), 1),
        (ComponentSpec("nna", {"f": 1}), 3),
        (ComponentSpec("trimmed-mean", {"f": 2}), 5),
        (ComponentSpec("multi-krum", {"f": 1}), 5),
        (ComponentSpec("premixed", {"pre": [{"name": "nnm", "f": 1}], "rule": {"name": "geometric-median"}}), 3),
    ],
)
def test_who_hears_too_few_for_the_guarantee_keeps_its_own_model(rule, least):
    method = Composition(mixer=rule).build()
    for count in range(6):
        st, meta = Store(x=torch.zeros(1, 1)), Meta.single(range(count), degree=[count] * count)
        method.mix(st, Inbox(meta, {"x": VectorValues([torch.ones(1)] * count, 1)}), context())
        is_enough = 1 + count >= least
        assert method.has_enough_models(meta).tolist() == [is_enough or count == 0]
        assert bool(st["x"]) == (is_enough and count > 0)


def test_too_few_public_copies_move_nobody():
    method = Composition(algorithm=ComponentSpec("choco"), mixer=ComponentSpec("nna", {"f": 1})).build()
    for count, moves in ((1, False), (2, True)):
        st = Store(x=torch.zeros(1, 1))
        method.mix(st, Inbox(Meta.single(range(count)), {"x": VectorValues([torch.ones(1)] * count, 1)}), context())
        assert bool(st["x"]) == moves


def test_who_was_away_takes_the_mean_of_the_public_copies_and_makes_it_its_own():
    method = Composition(algorithm=ComponentSpec("choco")).build()
    st = Store(x=torch.full((1, 1), 9.0))
    copies = [torch.tensor([1.0]), torch.tensor([2.0])]
    meta = Meta.single(range(2), degree=[2, 2])
    method.mix(st, Inbox(meta, {"x": VectorValues(copies, 1)}), context(), catching_up=True)
    assert (float(st["x"]), float(st["hat.x"])) == (1.5, 1.5)
    method.mix(st, Inbox(Meta.single([]), {"x": VectorValues([], 1)}), context(), catching_up=True)
    assert float(st["x"]) == 1.5, "where nobody is heard there is nowhere to go"


def test_each_node_of_a_batch_is_judged_by_its_own_neighbourhood():
    method = Composition(mixer=ComponentSpec("nna", {"f": 1})).build()
    heard = torch.arange(4) < torch.tensor([[0], [1], [2], [4]])
    assert method.has_enough_models(Meta.of(heard)).tolist() == [True, False, True, True]
