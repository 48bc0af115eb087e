"""Each `swarm set` that a release accepted in its new swarm works in today's new swarm."""

import json

import pytest

from peer.config.changes import effective_settings, flat_settings
from peer.errors import ConfigError
from peer.planning.hop_fits import for_model_size
from peer.planning.plan import SwarmRequest, choose_task, draft_plan, plan_swarm, proposal
from peer.planning.unused import warnings_of_swarm
from peer.train.client.trial import Trial
from tests.admission.house import FOUNDER
from tests.released.swarm_set import RECORDED, kinds_of_swarms, swarm_set
from topology.families import registry as families

ACCEPTED = json.loads(RECORDED.read_text())
NEVER_HAD_EFFECT = {"digits": {"method.max_stretch 6", "method.max_stretch 60"}}  # no release stretches steps of SGD


def new_swarm(**options):
    request = SwarmRequest(**options)
    swarm = plan_swarm(request, tries=False).founded_by(FOUNDER.peer_id, request).swarm
    return for_model_size(swarm, 1000) if options else swarm  # as after a trial, which would start a trainer


async def at_members(swarm, path, value):
    return effective_settings(swarm, [await swarm_set(swarm, path, value)], 0)


def value_in(swarm, path):
    settings = flat_settings(swarm)
    component, _, name = path.rpartition(".")
    return settings[path] if path in settings else settings.get(component, {}).get(name)


async def fault_of(swarm, path, value):
    if value_in(swarm, path) == value:  # it has become the default
        return ""
    try:
        after = await at_members(swarm, path, value)
    except ConfigError as error:
        return str(error)
    unused = [line for line in warnings_of_swarm(after) if path in line.rpartition("turns off")[2]]
    return "".join(unused) if value_in(after, path) == value else "no effect"


@pytest.mark.parametrize("kind", ACCEPTED)
async def test_a_released_command_is_accepted_and_has_an_effect(kind, tmp_path):
    swarm = new_swarm(**kinds_of_swarms(tmp_path)[kind])
    commands = [(path, value) for path, values in ACCEPTED[kind].items() for value in values]
    faults = [f"{path} {value}: {fault}" for path, value in commands if (fault := await fault_of(swarm, path, value))]
    assert {fault.partition(":")[0] for fault in faults} == NEVER_HAD_EFFECT.get(kind, set()), "\n".join(faults)


async def test_a_large_model_accepts_the_commands_of_a_small_one(tmp_path):
    request = SwarmRequest(**kinds_of_swarms(tmp_path)["file"])
    trial = Trial(2000, False, 32, False, False, 25_000_000, 25_000_000, 100_000_000, 0.05, "cpu")
    swarm = draft_plan(request, choose_task(request, proposal)).fitted(trial).founded_by(FOUNDER.peer_id, request).swarm
    assert swarm.method.changes
    commands = [(path, value) for path, values in ACCEPTED["file"].items() for value in values]
    assert [(path, value) for path, value in commands if await fault_of(swarm, path, value)] == []


@pytest.mark.parametrize(
    ("path", "value", "members", "degree"),
    [("topology.degree", 6, 200, 6), ("topology.degree", 2, 8, 7), ("topology.complete_up_to", 0, 8, 4)],
)
async def test_the_graph_gets_the_degree_that_it_got_before_hops(path, value, members, degree):
    topology = (await at_members(new_swarm(), path, value)).topology
    graph = families.build(topology.name, topology.params).build(range(members), 1)
    assert max(len(graph.neighbours(member)) for member in range(members)) == degree


async def test_a_value_that_suits_hops_keeps_them():
    assert (await at_members(new_swarm(), "topology.complete_up_to", 6)).topology.name == "hops"
