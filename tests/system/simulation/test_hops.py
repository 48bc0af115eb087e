"""Simulated peers that add up their models in hops."""

import pytest
import torch

from aggregation.stages.momentum import LAST_MEAN
from aggregation.store import ITERATE
from netsim.scenario.reading import scenario_of
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from topology.families.hops import Hops


def unplayed(count, total, **tables):
    whole = {
        "name": "hops",
        "recipe": "hops",
        "task": {"name": "digits-mlp", "hidden": 4},
        "peers": {"count": count},
        "data": {"how": "dirichlet", "alpha": 0.3},
        "method": {"step": {"name": "adam"}, "local_steps": 2, "squares_every": 2},
        "rounds": {"total": total, "quorum": 1.0, "deadline_s": 5.0, "max_wait_s": 60.0},
        "world": {"step_s": {"name": "constant", "value": 1.0}},
    }
    return World(scenario_of(whole | tables, "test"), 1, lambda world: learning_of(world, 1))


def played(count, total, **tables):
    world = unplayed(count, total, **tables)
    world.play()
    return world


def test_hops_give_the_models_of_the_complete_graph_for_half_of_its_bytes(monkeypatch):
    for bound in ("MAX_RATIO", "FAULTY_RATIO"):  # each hop applies them
        monkeypatch.setattr(f"aggregation.algorithms.coarse_squares.{bound}", 1e30)
    monkeypatch.setattr("aggregation.algorithms.shared_squares.rounded", lambda sums, **_: sums)  # and rounds its sum
    hops = played(9, 5)
    monkeypatch.setattr(Hops, "_num_halvings", lambda *_: 0)  # another scenario would draw other models
    complete = played(9, 5)
    torch.testing.assert_close(hops.learning.models(range(9)), complete.learning.models(range(9)))
    assert 2 * sum(hops.wire.bytes_out) < sum(complete.wire.bytes_out)


SOME = {"name": "random", "share": 0.4}
EVENTS = {
    "crash": {"name": "crash", "who": SOME, "for_s": 25.0},
    "freeze": {"name": "freeze", "who": SOME, "for_s": 25.0},
    "partition": {"name": "partition", "for_s": 25.0},
}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("membership", ["directory", "gossip"])
@pytest.mark.parametrize("event", EVENTS)
def test_all_have_the_same_mean_again_after_a_fault(event, membership):
    settings = {"step_s": {"name": "constant", "value": 1.5}, "membership": membership}
    world = played(12, 22, timeline=[{"at_round": 3, "event": EVENTS[event]}], world=settings)
    means = world.learning.method_state[LAST_MEAN]
    torch.testing.assert_close(means, means[:1].expand_as(means))


CHANGES = {"step": {"name": "adam"}, "local_steps": 2, "codec": {"name": "half"}, "changes": True}
PAIRS = {"family": {"name": "hops", "complete_up_to": 3, "group": 2}}


@pytest.mark.parametrize(("count", "topology"), [(3, PAIRS), (7, PAIRS), (11, {"family": {"name": "hops"}})])
def test_without_faults_all_transfers_are_changes(count, topology):
    squares = {"squares_every": 2}
    world = played(count, 6, method=CHANGES | squares, topology=topology, world={"spread": 0.5})
    counters = world.all_counters()
    assert counters["changes_received"] >= counters["models_admitted"] - count * (count - 1) * (count <= 3) > 0
    bases = world.learning.method_state[ITERATE]
    assert torch.equal(bases, bases[:1].expand_as(bases))


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("count", [3, 7])
def test_bases_have_equal_names_only_with_equal_bits_and_agree_again_after_a_fault(count, event):
    world = unplayed(count, 20, method=CHANGES, topology=PAIRS, timeline=[{"at_round": 3, "event": EVENTS[event]}])
    num_bases = []

    def compare(_round):
        learning = world.learning
        bits = {}
        for peer, base in enumerate(learning.method_state[ITERATE]):
            assert torch.equal(bits.setdefault(learning.bases.base_of(peer), base), base)
        num_bases.append(len(bits))

    world.on_round(compare)
    world.play()
    compare(20)
    assert max(num_bases) > 1 == num_bases[-1]
    counters = world.all_counters()
    assert 0.5 < counters["changes_received"] / counters["models_admitted"] < 1


PIECES = CHANGES | {"pieces": True, "local_steps": 8, "squares_every": 2, "mean_rounds": 1}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("count", [3, 7])
def test_pieces_give_all_the_same_model_again_after_a_fault(count, event):
    world = played(count, 40, method=PIECES, topology=PAIRS, timeline=[{"at_round": 3, "event": EVENTS[event]}])
    models = world.learning.models(range(count))
    assert torch.equal(models, models[:1].expand_as(models))
