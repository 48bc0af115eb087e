"""Gives real daemons the graph and the paths of the simulation, by a file in each folder (`peer.node.wiring`).

Daemons detect failures themselves, and compute an overlay themselves. They have no static graph and no rule `repair`,
so they get those edges from the simulator's `Directory`, which runs here in real time.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from netsim.emulation.population import WIRING, LivePopulation
from netsim.scenario.network import needs_routes
from netsim.virtual.event_queue import EventQueue
from netsim.virtual.membership import Directory
from peer.core.messages import PeerId
from peer.node.wiring import Wiring
from peer.system.atomic import atomic_write
from topology.disruption import within
from topology.graph import Graph
from topology.samplers import registry as samplers


class LiveGraph:
    """The graph of the daemons in `folders`. It writes their files at once, and after each change."""

    def __init__(self, population: LivePopulation, folders: Sequence[Path], queue: EventQueue) -> None:
        self._population = population
        self._folders = folders
        self._awake: set[PeerId] = set()
        self._has_routes = False
        self._written: dict[int, Wiring] = {}
        self._directory = Directory(
            queue,
            population.names,
            population.upkeep,
            samplers.build("static", {}),
            seed=population.seed,
            detection_s=population.scenario.world.detection_s,
            changed=lambda _: None,
        )
        self._directory.view_changed = self._write
        self._write_all()

    @property
    def graph(self) -> Graph[PeerId]:
        return self._directory.graph

    @property
    def usable(self) -> Graph[PeerId]:
        """The graph of the neighbours that run and have a path to each other."""
        return Graph.from_edges(
            self._awake, (edge for part in self._parts() for edge in within(self.graph, part).edges)
        )

    def settle(self) -> None:
        """Compute the graph of the peers that have started, without the usual delay."""
        self._directory.settle()

    def cut_paths(self) -> None:
        """Cut paths from now on. The first daemons must find each other before, because they begin together."""
        self._has_routes = needs_routes(self._population.scenario)
        self._write_all()

    def start(self, peer: int) -> None:
        self._awake.add(self._population.names[peer])
        self._directory.start(peer)
        self._paths_changed()

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        self._awake.discard(self._population.names[peer])
        self._directory.stop(peer, says_goodbye=says_goodbye)
        self._paths_changed()

    def unreachable(self, peer: int) -> list[int]:
        """Return the running peers to which the physical network has no path from `peer`."""
        names = self._population.names
        if names[peer] not in self._awake:
            return []
        return sorted(names.index(name) for part in self._parts() if names[peer] not in part for name in part)

    def _parts(self) -> list[list[PeerId]]:
        if not self._has_routes:
            return [sorted(self._awake)]
        return list(within(self._population.upkeep.network, self._awake).components())

    def _paths_changed(self) -> None:
        if self._has_routes:
            self._write_all()

    def _write_all(self) -> None:
        for peer in range(len(self._folders)):
            self._write(peer)

    def _write(self, peer: int) -> None:
        wiring = self._wiring(peer)
        if wiring != self._written.get(peer):
            self._written[peer] = wiring
            atomic_write(self._folders[peer] / WIRING, msgspec.json.encode(wiring), durable=False)

    def _wiring(self, peer: int) -> Wiring:
        population = self._population
        unreachable = tuple(population.identities[other].peer_id for other in self.unreachable(peer))
        if population.has_hops:  # their plan has the order of the peer ids
            return Wiring(unreachable=unreachable)
        names: dict[str, str] = dict(zip(population.index_of, population.names, strict=True))
        if population.scenario.topology.follows_members:
            return Wiring(names, None, unreachable)
        return Wiring(names, tuple(sorted({*population.whole.edges, *self.graph.edges})), unreachable)
