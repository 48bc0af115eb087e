"""Each recipe for which `swarm new` turns versions on makes one, trains on from it, and follows a rollback."""

import dataclasses

import pytest
import structlog
from msgspec.structs import replace

from aggregation.recipes import RECIPES
from peer.config.components import check_versions
from peer.config.swarm_file import MembershipSettings
from tests.node import version_worlds, worlds
from tests.system.gpu.test_recipes import plan_of
from topology.errors import ComponentError

pytestmark = pytest.mark.slow
WITHOUT_VERSIONS = {"bristle", "fedcac", "frl", "knfu", "network-lasso", "one-byte-zo", "update-clustering"}
SLOWDOWNS = {"dfedsam-mgs": 3, "modest": 6}  # MoDeST's members resume in different rounds, until its watchdog acts
ORDERS = [worlds.Fault(12.0, "new data", 1), *(worlds.Fault(at_s, "finish", 0) for at_s in (3, 5, 8, 20, 25, 30, 40))]


def swarm_of(recipe):
    plan = plan_of(recipe)
    founder = MembershipSettings(founder=version_worlds.identity_of(plan.seed, 0).peer_id)
    rounds = replace(plan.swarm.rounds, versions=True, total=3 if plan.swarm.protocol.params.get("group") else 0)
    return replace(plan.swarm, rounds=rounds, membership=founder)


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_recipe(recipe):
    swarm = swarm_of(recipe)
    try:
        check_versions(swarm)
    except ComponentError:
        assert recipe in WITHOUT_VERSIONS
        return
    slowdown = SLOWDOWNS.get(recipe, 1)
    orders = [dataclasses.replace(order, at_s=slowdown * order.at_s) for order in ORDERS]
    plan = worlds.Plan(1, swarm, [1.0, 1.0], 0.0, orders, plan_of(recipe).data)
    with structlog.testing.capture_logs() as events:
        founder, _ = worlds.played(plan, version_worlds.WITH_VERSIONS)
    assert not [
        event for event in events if event["event"] in ("trainer_failed", "training_diverged", "model_not_in_version")
    ]
    assert len(founder.known) >= (1 if swarm.rounds.total else 2)
