"""Simulated peers heal a partition by the daemons' rule of sides."""

import pytest

from netsim.scenario.network import may_split
from tests.netsim.reunion import reunion, simulated_jumps
from tests.netsim.virtual.worlds import event, scenario

RING = {"family": {"name": "ring"}}
PHYSICAL = {**RING, "network": "physical"}
CRASH = [event(1.0, name="crash", who={"name": "random", "count": 2}, for_s=5.0)]
MINUTE = {"name": "exponential", "mean": 60.0}


@pytest.mark.parametrize("membership", ["directory", "gossip"])
def test_a_lagging_side_drops_its_models_only_if_it_is_the_smaller_one(membership):
    """Places 2 and 5 have one neighbour on each side, so only announcements and distant mates can decide."""
    assert simulated_jumps(reunion(membership)) == [[True, False], [True, False], [False], [], [], [False]]


@pytest.mark.parametrize(
    ("tables", "splits"),
    [
        ({"timeline": [event(1.0, name="partition")]}, True),
        ({"topology": PHYSICAL, "timeline": CRASH}, True),
        ({"topology": PHYSICAL, "churn": {"name": "renewal", "session": MINUTE, "absence": MINUTE}}, True),
        ({"topology": PHYSICAL, "battery": {"who": {"name": "random", "count": 2}}}, True),
        ({"topology": {"family": {"name": "geometric", "radius": 0.5}}, "mobility": {"fastest_per_s": 0.1}}, True),
        ({"topology": PHYSICAL}, False),
        ({"topology": RING, "timeline": CRASH}, False),
    ],
)
def test_a_network_may_split_if_online_peers_can_lose_their_path(tables, splits):
    assert may_split(scenario(**tables)) == splits
