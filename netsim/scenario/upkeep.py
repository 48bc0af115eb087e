"""The graph of neighbours as members come and go. Simulations and emulations both take it from here."""

from collections.abc import Sequence

from netsim.scenario.scenario_file import TopologySettings
from netsim.seeded_random import SeededRandom
from peer.core.messages import PeerId
from topology.disruption import within
from topology.families import registry as families
from topology.families.base import places_of
from topology.graph import Graph


class Upkeep:
    """Applies `settings` to the peers `names`. If `is_physical`, each part of the network forms its own overlay."""

    def __init__(self, settings: TopologySettings, names: Sequence[PeerId], seed: int, *, is_physical: bool) -> None:
        self.family = families.build(settings.family.name, settings.family.params)
        self.positions = places_of(self.family, names, seed)
        self.network: Graph[PeerId] = self.family.build(names, seed)
        """The graph of `topology.family` over all peers, online or not."""
        self._settings = settings
        self._seed = seed
        self._overlay = families.build(settings.method_graph.name, settings.method_graph.params)
        self.whole = self.network if settings.overlay is None else self._overlay.build(names, seed)
        """The graph of neighbours over all peers."""
        self._splits = is_physical and settings.overlay is not None
        self._edges = self.network  # those that exist now
        self._chance = SeededRandom(seed, "repair")
        self._added: list[tuple[PeerId, PeerId]] = []

    def move(self, graph: Graph[PeerId]) -> None:
        """Replace the edges of the network."""
        self._edges = graph

    def forget(self, member: PeerId) -> None:
        """Drop the edges that repairs have given to a member."""
        self._added = [edge for edge in self._added if member not in edge]

    def parts(self, members: Sequence[PeerId]) -> list[Sequence[PeerId]]:
        """Return the groups of the sorted `members` that know each other."""
        if not self._splits:
            return [members]
        return [sorted(part) for part in within(self._edges, members).components()]

    def graph_over(self, members: Sequence[PeerId]) -> Graph[PeerId]:
        """Return the graph of neighbours over the sorted `members`."""
        if self._splits:
            graphs = (self._overlay.build(part, self._seed) for part in self.parts(members))
            return Graph.from_edges(members, (edge for graph in graphs for edge in graph.edges))
        if self._settings.follows_members:
            return self._overlay.build(members, self._seed)
        graph = within(self._edges, members)
        return self._repaired(graph, members) if self._settings.upkeep == "repair" else graph

    def struck(self, graph: Graph[PeerId]) -> Graph[PeerId]:
        """Return the graph on which an event chooses its victims, if the members' neighbours form `graph`."""
        return graph if self._settings.overlay is None else within(self._edges, graph.nodes)

    def _repaired(self, graph: Graph[PeerId], members: Sequence[PeerId]) -> Graph[PeerId]:
        """Add random neighbours to members that have too few."""
        around = {member: set(graph.neighbours(member)) for member in members}
        for member, other in self._added:
            around[member].add(other)
            around[other].add(member)
        wanted = min(self._settings.repair_below, len(members) - 1)
        for member in members:
            while len(around[member]) < wanted:
                other = members[self._chance.below(len(members))]
                if other != member and other not in around[member]:
                    around[member].add(other)
                    around[other].add(member)
                    self._added.append((member, other))
        return Graph(around)
