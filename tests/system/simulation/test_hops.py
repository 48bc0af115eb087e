"""Simulated peers that add up their models in hops."""

import pytest
import torch

from aggregation.outer.round_momentum import LAST_MEAN
from netsim.scenario.reading import scenario_of
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from topology.families.hops import Hops


def played(count, total, **tables):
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
    world = World(scenario_of(whole | tables, "test"), 1, lambda world: learning_of(world, 1))
    world.play()
    return world


def test_hops_give_the_models_of_the_complete_graph_for_half_of_its_bytes(monkeypatch):
    for bound in ("MAX_RATIO", "FAULTY_RATIO"):  # each hop applies them
        monkeypatch.setattr(f"aggregation.algorithms.coarse_squares.{bound}", 1e30)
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


@pytest.mark.parametrize("membership", ["directory", "gossip"])
@pytest.mark.parametrize("event", EVENTS)
def test_all_have_the_same_mean_again_after_a_fault(event, membership):
    settings = {"step_s": {"name": "constant", "value": 1.5}, "membership": membership}
    world = played(12, 22, timeline=[{"at_round": 3, "event": EVENTS[event]}], world=settings)
    means = world.learning.method_state[LAST_MEAN]
    torch.testing.assert_close(means, means[:1].expand_as(means))
