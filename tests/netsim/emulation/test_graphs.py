"""Daemons compute the simulation's graph from the files that an emulation writes."""

import pytest

from netsim.emulation.graphs import LiveGraph
from netsim.emulation.population import WIRING, LivePopulation, make_folders
from netsim.scenario.reading import scenario_of
from netsim.virtual.event_queue import EventQueue
from netsim.virtual.run import learning_of, live_graph
from netsim.virtual.world import World
from peer.errors import ConfigError
from peer.node.wiring import WiredFamily
from topology.families import registry as families

TOPOLOGIES = [{"upkeep": "static"}, {"upkeep": "repair"}, {"upkeep": "overlay"}, {"overlay": {"name": "ring"}}]


@pytest.mark.parametrize("topology", TOPOLOGIES, ids=str)
def test_each_daemon_has_its_simulated_neighbours_after_a_hub_loss(tmp_path, topology):
    tables = {
        "name": "hubs",
        "peers": {"count": 12},
        "topology": {"family": {"name": "barabasi-albert", "m": 1}, **topology},
        "timeline": [{"at_s": 1.0, "event": {"name": "hub-loss", "share": 0.15}}],
        "world": {"detection_s": 1.0},
        "stop": {"time_s": 3.0},
    }
    scenario = scenario_of(tables, "test")
    world = World(scenario, 1, lambda world: learning_of(world, 1))
    world.play()

    population, queue = LivePopulation(scenario, 1), EventQueue()
    folders = make_folders(population, tmp_path)
    graph = LiveGraph(population, folders, queue)
    for peer in world.everybody():
        graph.start(peer)
    graph.settle()
    graph.cut_paths()
    for peer in world.events[0].peers:
        graph.stop(peer, says_goodbye=False)
    queue.run()

    assert graph.usable == live_graph(world)
    ids, spec = list(population.index_of), population.swarm_file(12).topology
    for peer in world.online():
        members = [ids[other] for other in world.online() if other not in graph.unreachable(peer)]
        own = WiredFamily(families.build(spec.name, spec.params), folders[peer] / WIRING).build(members, 1)
        neighbours = tuple(world.names[population.index_of[one]] for one in own.neighbours(ids[peer]))
        assert neighbours == live_graph(world).neighbours(world.names[peer])


def test_a_missing_file_names_its_setting(tmp_path):
    with pytest.raises(ConfigError, match=r"net\.wiring"):
        WiredFamily(families.build("ring"), tmp_path / WIRING)
