"""What every algorithm must do, run as a whole method on quadratics, with messages lost."""

import pytest
import torch

from aggregation.algorithms import registry
from aggregation.algorithms.gossip import Gossip
from aggregation.store import Store
from tests.conformance.algorithm_runs import ALONE, EVERYBODY, NODES, SPACE, Swarm, assert_equal, method_of
from tests.conformance.cases import example

RATES_OF_ITS_OWN = {"dadao": "needs more exchanges than gradients, and a loss that is strongly convex in all entries"}
OPTIMUM_OUT_OF_REACH = {
    "prototypes": "follows no gradient",
    "stiefel": "keeps a matrix orthonormal, and the optimum of these quadratics is not",
}
LEARN_SLOWLY = {"decoupled-momentum", "distributed-lion", "one-byte-zo"}


@pytest.fixture(params=registry.names())
def swarm(request):
    """Give a maker of fresh swarms: the method, too, is built anew, so that state on an object is not carried over."""

    def make(**options):
        return Swarm(method_of(example(registry, request.param), request.param), **options)

    return make


def skip_rates_of_its_own(request):
    if reason := RATES_OF_ITS_OWN.get(request.node.callspec.params["swarm"]):
        pytest.skip(reason)


def test_a_batch_is_many_singles_and_rows_can_be_taken_and_put_back(swarm):
    assert_equal(swarm(groups=[[4, 1], [0], [2, 5, 3]]).run(4).st, swarm().run(4).st)


@pytest.mark.quick_cases(11)
def test_uneven_steps_are_those_of_each_node_alone(swarm):
    steps = torch.tensor([0, 3, 1, 2, 2, 0])
    assert_equal(swarm(groups=ALONE, steps=steps).run(3).st, swarm(groups=EVERYBODY, steps=steps).run(3).st)


def test_a_checkpoint_resumes_to_the_bit(swarm):
    through, first, second = swarm().run(5), swarm().run(2), swarm()
    second.st = Store({name: tensor.clone() for name, tensor in first.st.items()})
    second.t, second.replicas = first.t, first.replicas
    assert_equal(second.run(3).st, through.st)


def test_empty_slots_are_not_read(swarm):
    assert_equal(swarm(poison=float("nan")).run(3).st, swarm(poison=0.0).run(3).st)


def test_nobody_heard_stays_finite(swarm):
    alone = swarm(heard=False).run(8)
    assert all(tensor.isfinite().all() for tensor in alone.st.values() if tensor.is_floating_point())


def test_a_change_of_neighbours_is_survived(swarm):
    changed = swarm().run(2)
    changed.method.algorithm.on_view(changed.st, changed.ctx(EVERYBODY[0]))
    changed.run(3)
    assert changed.st["x"].isfinite().all()


@pytest.mark.quick_cases(11)
def test_running_statistics_are_mixed_not_extrapolated(swarm, request):
    """Momentum on a running variance would make it negative, and the square root of it NaN."""
    skip_rates_of_its_own(request)
    apart = torch.rand(NODES, 6, generator=torch.Generator().manual_seed(0))
    apart[0], apart[1] = 0.0, 1.0
    for start, end in ((0.0, 1.0), (1.0, 0.0), (apart, None)):
        trained = swarm(statistics=(start, end))
        for _ in range(6):
            seen = torch.cat([trained.run(1).st["x"][:, span] for span in SPACE.spans("buffer")])
            assert (seen >= -1e-6).all()
            assert (seen <= 1 + 1e-6).all()


@pytest.mark.quick_cases(8)
def test_it_learns(swarm, request):
    skip_rates_of_its_own(request)
    if reason := OPTIMUM_OUT_OF_REACH.get(request.node.callspec.params["swarm"]):
        pytest.skip(reason)
    started = swarm()
    before = started.distance()
    share = 0.5 if started.method.algorithm.values_move else 0.9  # a choice among values comes only so close
    rounds = 60 if request.node.callspec.params["swarm"] in LEARN_SLOWLY else 12
    assert started.run(rounds).distance() < share * before


class CountsOnItself(Gossip):
    """State outside of the store: a resumed run has lost it."""

    rounds = 0

    def finish(self, st, ctx):
        self.rounds += 1
        st["x"] = st["x"] * (1 + 1e-4 * self.rounds)


class ReadsEmptySlots(Gossip):
    def mix(self, st, inbox, mixers, ctx):
        k = inbox.channels["x"].shape[1]
        slots = [inbox.channels["x"].slot(j, slice(None), st["x"].device) for j in range(k)]
        st["x"] = st["x"] + 0.1 * sum((slot - st["x"] for slot in slots), torch.zeros_like(st["x"]))


class LooksAtOtherRows(Gossip):
    def local_done(self, st, x0, H, ctx):
        st["x"] = st["x"] + 1e-4 * st["x"].mean(0)


class CarriesOn(Gossip):
    """Heavy-ball momentum on everything, running statistics included."""

    def finish(self, st, ctx):
        last = st.state("x_last", st["x"])
        last_BD, st["x_last"] = last.clone(), st["x"].clone()
        if int(ctx.t[0]):
            st["x"] = st["x"] + 0.5 * (st["x"] - last_BD)


class DividesByTheHeard(Gossip):
    def mix(self, st, inbox, mixers, ctx):
        st["x"] = st["x"] / inbox.meta.ok.any(1, keepdim=True)


class Stands(Gossip):
    def local_done(self, st, x0, H, ctx):
        st["x"] = x0


@pytest.mark.parametrize(
    ("broken", "noticed_by"),
    [
        (CountsOnItself, test_a_checkpoint_resumes_to_the_bit),
        (ReadsEmptySlots, test_empty_slots_are_not_read),
        (LooksAtOtherRows, test_a_batch_is_many_singles_and_rows_can_be_taken_and_put_back),
        (CarriesOn, test_running_statistics_are_mixed_not_extrapolated),
        (DividesByTheHeard, test_nobody_heard_stays_finite),
        (Stands, test_it_learns),
    ],
    ids=lambda one: one.__name__,
)
def test_the_suite_notices_a_broken_algorithm(broken, noticed_by, request):
    def make(**options):
        return Swarm(method_of(broken(None)), **options)

    request.node.callspec.params["swarm"] = "broken"
    with pytest.raises(AssertionError):
        noticed_by(*((make, request) if noticed_by.__code__.co_argcount == 2 else (make,)))
