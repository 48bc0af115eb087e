"""The names and seeds of a scenario's peers, and choices among them."""

import difflib
import unicodedata
from collections.abc import Mapping, Sequence

from netsim.churn.trace import peer_key
from netsim.seeded_random import SeededRandom
from peer.core.messages import PeerId
from topology.disruption import registry as targets
from topology.errors import BadParameterError
from topology.families.file import File
from topology.graph import Graph
from topology.registry import ComponentSpec

LAST = -1
"""Names the last peer, however many there are."""


def names_of(count: int) -> tuple[PeerId, ...]:
    """Return the names of `count` peers. They sort in the order of their numbers."""
    digits = max(4, len(str(count - 1)))
    return tuple(PeerId(f"peer-{i:0{digits}d}") for i in range(count))


def name_key(name: int | str) -> str:
    """Return the form in which names are compared."""
    return peer_key(unicodedata.normalize("NFC", str(name)))


class NodeNames:
    """All names of the peers `names`: those of their `nodes` or sites, the labels in the graph `file`, and numbers.

    Nodes beyond the last peer have numbers too.
    """

    def __init__(self, names: Sequence[PeerId], nodes: Sequence[str] = (), file: File | None = None) -> None:
        self.names = names
        self.nodes = nodes
        self.labels = [file.labels.get(node, "") for node in file.order] if file else []
        lists = (self.labels, names, nodes)
        self.by_name = {name_key(name): peer for some in lists for peer, name in enumerate(some) if name}
        self._has_numbers = any(map(str.isdecimal, nodes))
        self.degrees: Mapping[PeerId, tuple[float, float]] = {}
        """Longitude and latitude of each peer, if the file has them."""
        if file and file.places.degrees:
            self.degrees = {name: file.places.degrees[node] for name, node in zip(names, file.order, strict=False)}

    def find(self, name: int | str) -> int | None:
        """Return the number of a peer or node. A number counts peers from 0, unless nodes have numbers as names."""
        key = name_key(name)
        if name == LAST:
            return self.by_name.get(key, len(self.names) - 1)
        is_number = key.isdecimal() and not self._has_numbers and int(key) < len(self.names)
        return self.by_name.get(key, int(key) if is_number else None)

    def peer(self, name: int | str) -> PeerId:
        """Return the peer with this name. Raises `BadParameterError`."""
        number = self.find(name)
        if number is None or number >= len(self.names):
            raise BadParameterError(f"there is no peer {name!r}; {self.hint(name)}")
        return self.names[number]

    def hint(self, name: int | str) -> str:
        """Return the advice for an unknown name."""
        count = len(self.names)
        known = self.nodes[:count] or self.names
        close = difflib.get_close_matches(str(name), [*self.nodes[:count], *self.labels[:count]], n=1, cutoff=0.8)
        return f"they are called {known[0]} to {known[-1]}" + (f"; did you mean {close[0]!r}?" if close else "")

    def resolved(self, who: ComponentSpec) -> ComponentSpec:
        """Return a target with the names of peers in place of all others. Raises `BadParameterError`."""
        if who.name == "listed":
            return ComponentSpec(who.name, {"peers": [self.peer(name) for name in who.params["peers"]]})
        if who.name == "region" and who.params.get("around", "") != "":
            return ComponentSpec(who.name, {**who.params, "around": self.peer(who.params["around"])})
        return who


def chosen(
    who: ComponentSpec,
    graph: Graph[PeerId],
    candidates: Sequence[PeerId],
    *,
    seed: int,
    positions: dict[PeerId, tuple[float, float]],
    nodes: NodeNames,
) -> tuple[PeerId, ...]:
    """Return the peers that the target `who` selects. Get `seed` from `seed_for`."""
    target = targets.build(who.name, nodes.resolved(who).params)
    return target.choose(graph, candidates, seed=seed, positions=nodes.degrees if who.name == "region" else positions)


def seed_for(seed: int, *purpose: str) -> int:
    """Return the seed for one selection of peers, so that equal targets with different purposes differ."""
    return SeededRandom(seed, "who", *purpose).bits() >> 11  # seeds have 53 bits
