"""Decides whether a scenario's graph is an overlay or the physical network, and how it moves and splits.

With `topology.overlay`, events choose their victims in the network below it. Each part of a broken network forms its
own overlay, so `topology.upkeep` does not change the neighbours.

If `may_split`, peers catch up after an outage as daemons do, by the samples in each part of the partition. Otherwise a
peer that is behind follows its median neighbour. With hops or `rounds.max_wait_s`, it compares its neighbours' samples.
With more peers than `limits.max_members`, a peer counts only its neighbours as its part.
"""

from collections.abc import Iterator, Sequence
from itertools import count
from typing import NamedTuple

from netsim.events import registry as events
from netsim.scenario.reading import HOPS, graph_moves, warn_once
from netsim.scenario.scenario_file import Scenario, TopologySettings
from peer.config.protocols import UNDECLARED, traits_of
from peer.config.recipes import DEFAULT
from peer.core.messages import PeerId
from topology.families.base import Family, Place
from topology.families.contacts import edges_over_time
from topology.families.file import File
from topology.families.random_graphs import Geometric
from topology.graph import Graph
from topology.mobility import RandomWaypoint


class GraphAt(NamedTuple):
    """The graph of all peers from a time on, and the places of those that have moved."""

    at_s: float
    graph: Graph[PeerId]
    positions: dict[PeerId, Place]


def graphs_over_time(scenario: Scenario, family: Family, names: Sequence[PeerId], seed: int) -> Iterator[GraphAt]:
    """Yield the states of a graph that moves, from the time 0 on."""
    mobility = scenario.mobility
    if isinstance(family, File):
        for at_s, edges in edges_over_time(family.contacts, family.contact_s):
            yield GraphAt(at_s, family.with_edges(names, edges), {})
    elif isinstance(family, Geometric) and (fastest := mobility.fastest_per_s):
        slowest = mobility.slowest_per_s or fastest / 2
        config = RandomWaypoint.Config(slowest_per_s=slowest, fastest_per_s=fastest, pause_s=mobility.pause_s)
        waypoints = RandomWaypoint(config, seed)
        for at_s in count(0.0, mobility.every_s):
            positions = waypoints.positions(names, at_s)
            yield GraphAt(at_s, family.build_at(positions), positions)


def is_physical(scenario: Scenario) -> bool:
    """Return whether each message needs a path in the graph."""
    topology = scenario.topology
    if topology.network != "auto":
        return topology.network == "physical"
    is_bound = bool(_beyond_graph(scenario)) and topology.upkeep == "static" and _is_about_graph(scenario)
    return is_bound or graph_moves(scenario)


def needs_routes(scenario: Scenario) -> bool:
    """Return whether paths must be computed. They need not be if all messages stay on edges that never change."""
    is_static = scenario.topology.upkeep == "static" and scenario.topology.family.name != "hops"
    stays_on_edges = is_static and scenario.world.membership == "directory"
    leaves_edges = bool(_beyond_graph(scenario)) or scenario.stop.version or not stays_on_edges
    return is_physical(scenario) and (graph_moves(scenario) or leaves_edges)


def may_split(scenario: Scenario) -> bool:
    """Return whether two online peers can lose their path to each other. Events of other packages can do anything."""
    names = [entry.event.name for entry in scenario.timeline]
    if any(name == "partition" or not events.is_builtin(name) for name in names):
        return True
    changes = names or scenario.churn is not None or scenario.battery.who is not None or graph_moves(scenario)
    return bool(changes) and is_physical(scenario)


def _beyond_graph(scenario: Scenario) -> str:
    """Return the part of the method that may send models to other peers than neighbours, or ""."""
    protocol, sampler = scenario.protocol, scenario.topology.sampler.name
    traits = traits_of(protocol.name)
    if not traits.all_members_train or traits is UNDECLARED:
        return f"protocol {protocol.name!r}"
    if scenario.topology.overlay is not None:
        return f"the overlay {scenario.topology.overlay.name!r}"
    if protocol.params.get("group"):
        return "the final merge"
    return "" if sampler in ("static", "graph-matching") else f"sampler {sampler!r}"


def _is_about_graph(scenario: Scenario) -> bool:
    """Return whether an event chooses its victims by their edges, or the graph has no other purpose."""
    topology = scenario.topology
    has_no_neighbours = not traits_of(scenario.protocol.name).all_members_train
    is_unused = topology.overlay is not None or (has_no_neighbours and topology.family.name == "file")
    return is_unused or scenario.strikes_hubs


def check_network(scenario: Scenario) -> None:
    """Raise `ValueError` for a graph that cannot move. State how the graph is read if that decides the result."""
    topology = scenario.topology
    if scenario.mobility.fastest_per_s and topology.family.name != "geometric":
        raise ValueError('mobility: it needs a range, such as topology.family = { name = "geometric", radius = 0.2 }')
    if scenario.recipe == DEFAULT and topology.method_graph.name not in (HOPS.name, "complete"):
        warn_once(
            f"recipe {DEFAULT!r} is plain gossip on the graph {topology.method_graph.name!r};"
            " --set topology.overlay=hops runs the all-reduce above it"
        )
    if graph_moves(scenario):
        if topology.upkeep != "static" or scenario.world.membership != "directory":
            raise ValueError('a graph that moves needs topology.upkeep = "static" and world.membership = "directory"')
        return
    part = _beyond_graph(scenario)
    if not part or topology.network != "auto" or topology.family.name == "complete":
        return
    has_faults = bool(scenario.timeline or scenario.churn) and topology.family != TopologySettings().family
    if is_physical(scenario):
        warn_once(f"{part} needs paths in the graph here; --set topology.network=overlay lets all peers connect")
    elif has_faults or _is_about_graph(scenario):
        warn_once(f"{part} also connects peers without a path in the graph; --set topology.network=physical forbids it")
