"""Methods that move all models alike: whatever is lost, whoever is killed, all end with the same."""

from itertools import product

import pytest

from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from tests.netsim.virtual.worlds import event, scenario

RANDOM = {"name": "random", "count": 1}
WHILE_AWAY = {
    "nobody": [],
    "one is killed for some rounds": [event(40.0, name="crash", who=RANDOM, for_s=30.0)],
    "one is killed for longer than messages reach back": [event(40.0, name="crash", who=RANDOM, for_s=400.0)],
    "one comes late": [event(400.0, name="join", who=RANDOM)],
}
METHODS = {
    "one-byte-zo": {
        "topology": {"family": {"name": "ring"}},
        "method": {
            "algorithm": {"directions": 2, "remembered": 24, "model_every": 5},
            "step": {"directions": 2},
        },
    },
    "prototypes": {"topology": {"family": {"name": "ring"}}},
    "distributed-lion": {"method": {"algorithm": {"model_every": 10}, "step": {"lr": 0.01}}},
}


def played(recipe, **tables):
    """Play a world of six in which a tenth of all messages is lost, and sent again."""
    rounds = {"total": 24, "deadline_s": 60.0}
    one = scenario(
        6,
        recipe=recipe,
        task={"name": "digits-mlp", "hidden": 0},
        protocol={"merge": 4},
        rounds=rounds,
        links={"loss": 0.1},
        **tables,
    )
    world = World(one, 1, lambda world: learning_of(world, 1))
    world.play()
    return world


QUICK = {  # each method and each fault once
    ("one-byte-zo", "one is killed for longer than messages reach back"),
    ("prototypes", "one comes late"),
    ("distributed-lion", "one is killed for some rounds"),
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("recipe", "fault"),
    [pytest.param(*case, marks=[] if case in QUICK else [pytest.mark.slow]) for case in product(METHODS, WHILE_AWAY)],
)
def test_all_end_with_the_same_model(recipe, fault):
    timeline = WHILE_AWAY[fault]
    world = played(recipe, timeline=timeline, **METHODS[recipe])
    models = world.learning.models(range(6))
    assert (models == models[0]).all()
    assert world.learning.accuracy([0])[0] > 0.25
    assert bool(world.all_counters()["rounds_skipped"]) == (timeline in list(WHILE_AWAY.values())[2:])
