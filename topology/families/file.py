"""The graph family that reads its graph from a file."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Annotated, ClassVar, NamedTuple

import msgspec

from topology.errors import BadParameterError
from topology.families.base import Place
from topology.families.contacts import Contact, resolution_s
from topology.families.graph_formats import FORMATS, SUFFIXES
from topology.families.matrices import EdgeWeights
from topology.graph import Graph, Node
from topology.parameters import Parameters
from topology.places import Attributes, Places, places_in
from topology.text import NotTextError

MAX_BYTES = 128 * 1024**2
LABEL_KEYS = ("label", "hostname", "name")


class File:
    """The graph in a file. Its nodes, in natural order, are assigned to the members in sorted order.

        E = {(a_i, a_j) : (v_i, v_j) is in the file},   a the members sorted, v the nodes of the file sorted

    Use it for measured networks and for graphs from other programs. Natural order compares numbers by value, so n2
    comes before n10. If the file has more nodes than there are members, only the first n are used, which may disconnect
    the graph. A file with fewer nodes is rejected. Edges are undirected, repeated ones count once, and loops are
    dropped. A file may have up to 128 MiB.
    `.txt`, `.edges`, `.edgelist`, `.csv`, `.tsv`: one edge per line, as two names separated by a tab, semicolon, comma
    or blanks. Names may be quoted, or be tuples such as (0, 1). Further columns (weights, times) are ignored, and `#`
    and `%` begin comments. A heading with `source` and `target`, or `from` and `to`, selects the columns. A first line
    with one number is the number of nodes, as DecentralizePy writes it.
    A square table of numbers in such a file, `.npy`, `.npz` (scipy.sparse), `.mtx` (MatrixMarket): a matrix, in which
    each entry above 0 is an edge. Text may have fractions such as 1/3, and percentages.
    If all rows sum to 1, it is a mixing matrix, and scenarios mix with its weights.
    `.graphml`, `.gexf`, `.json` (node-link): the node ids are the names. `.gml`, `.net` (Pajek): the labels are the
    names, or the ids if labels repeat. `.graph`, `.metis`: METIS. `.adjlist`: a node and its neighbours on each line.
    A `meshviewer.json` gives its online routers. Lines `time a b` are a contact trace, whose edges come and go in a
    simulation. Scenarios also use the labels of nodes, and their longitude and latitude, or x and y.

    The seed has no effect. The swarm file has only the path, so peers with different files compute different graphs.
    **Not stable**: a join or a leave shifts all later members to the next node, and changes a share of all edges.
    Cost O(n + E). The file is read once.
    Source: [Brandes et al. 2002, GraphML Progress Report]; edge lists as in [Leskovec & Krevl 2014, SNAP Datasets].
    """

    stable: ClassVar[bool] = False

    class Config(Parameters, frozen=True):
        """The graph's file."""

        path: str
        """Name of the file. A relative one counts from where the program was started."""
        format: Annotated[
            str,
            msgspec.Meta(description=f"One of {', '.join(FORMATS)}. Not set: detected from suffix and content."),
        ] = ""
        contact_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
        """Seconds that a line of a contact trace lasts. 0: the shortest time between two lines."""

    def __init__(self, config: Config) -> None:
        self.config = config
        read = _read(Path(config.path), config.format)
        self.graph = read.graph
        self.order = read.order
        self.num_loops = read.num_loops
        self.alike = read.alike
        self.weights = read.weights
        self.places = read.places
        self.labels = read.labels
        self.contacts = read.contacts

    @property
    def contact_s(self) -> float:
        return self.config.contact_s or resolution_s(self.contacts)

    def positions(self, members: Iterable[Node], seed: int) -> dict[Node, Place]:  # noqa: ARG002  the interface
        """Return nothing if the file has no coordinates."""
        pairs = zip(sorted(set(members)), self.order, strict=False)
        return {member: self.places.on_map[node] for member, node in pairs if self.places.on_map}

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:  # noqa: ARG002  the interface of families
        """Raises `BadParameterError` if there are more members than nodes."""
        return self.with_edges(members, self.graph.edges)

    def with_edges(self, members: Iterable[Node], between: Iterable[tuple[str, str]]) -> Graph[Node]:
        """Return the graph of `members` that has these edges between nodes of the file."""
        nodes = sorted(set(members))
        if len(nodes) > len(self.order):
            raise BadParameterError(
                f"{self.config.path}: its {len(self.order)} nodes are too few for {len(nodes)} members"
            )
        member = dict(zip(self.order, nodes, strict=False))
        edges = ((member[a], member[b]) for a, b in between if a in member and b in member and a != b)
        return Graph.from_edges(nodes, edges)


def natural(name: str) -> tuple[list[tuple[int, int, str]], str]:
    """Return a sort key that compares the numbers in a name by value: n2 before n10, 9 before a."""
    parts = re.findall(r"[0-9]+|[^0-9]+", name)
    return [(0, int(part), "") if part.isdecimal() else (1, 0, part) for part in parts], name


class _Read(NamedTuple):
    """The content of a graph file."""

    graph: Graph[str]
    order: list[str]
    num_loops: int  # dropped edges from a node to itself
    alike: tuple[str, str] | None  # two names that are probably meant to be one node
    weights: EdgeWeights | None  # of a mixing matrix
    places: Places
    labels: Mapping[str, str]  # by node
    contacts: Sequence[Contact]


def _read(path: Path, kind: str) -> _Read:
    if kind and kind not in FORMATS:
        raise BadParameterError(f"format: {kind!r} is unknown; choose one of {', '.join(FORMATS)}")
    if not kind and path.suffix.lower() not in SUFFIXES:
        raise BadParameterError(f"{path}: a graph file ends in {', '.join(sorted(SUFFIXES))}, not {path.suffix!r}")
    try:
        now = path.stat()
        if now.st_size > MAX_BYTES:
            raise BadParameterError(
                f"{path}: is larger than {MAX_BYTES >> 20} MiB: keep the nodes that are to be played"
            )
        return _read_once(path, kind, now.st_size, now.st_mtime_ns)
    except OSError as error:
        raise BadParameterError(f"{path}: cannot be read: {error.strerror or error}") from None
    except NotTextError as error:
        raise BadParameterError(f"{path}{error}") from None


@lru_cache(maxsize=4)
def _read_once(path: Path, kind: str, size_bytes: int, changed_ns: int) -> _Read:  # noqa: ARG001  the cache key
    """Parse a file. The result is cached, because every run of a sweep needs it."""
    from xml.etree.ElementTree import ParseError

    import networkx as nx

    title, read = FORMATS[kind] if kind else SUFFIXES[path.suffix.lower()]
    content = path.read_bytes()
    try:
        nodes, edges, weights, attributes, contacts = read(content, str(path))
    except BadParameterError, NotTextError:
        raise
    except (ParseError, nx.NetworkXException, AttributeError, EOFError, LookupError, TypeError, ValueError) as error:
        raise BadParameterError(f"{path}: no {title}: {(str(error) or repr(error)).splitlines()[0]}") from None
    between = [edge for edge in edges if edge[0] != edge[1]]
    if not between:
        raise BadParameterError(f"{path}: no edge in it")
    graph = Graph.from_edges(nodes, between)
    return _Read(
        graph,
        sorted(graph.nodes, key=natural),
        len(edges) - len(between),
        _alike(graph.nodes),
        weights,
        places_in(graph, attributes),
        _labels(attributes),
        contacts,
    )


def _labels(attributes: Mapping[str, Attributes]) -> dict[str, str]:
    """Return the labels that identify a node: no other node has the same one, as its label or as its name."""
    found = {node: next((str(own[key]) for key in LABEL_KEYS if key in own), "") for node, own in attributes.items()}
    uses = Counter(found.values())
    return {node: label for node, label in found.items() if label and uses[label] == 1 and label not in attributes}


def _alike(names: Iterable[str]) -> tuple[str, str] | None:
    """Return the first two names that differ in case or width only."""
    seen: dict[str, str] = {}
    for name in names:
        other = seen.setdefault(unicodedata.normalize("NFKC", name).casefold(), name)
        if other != name:
            return other, name
    return None
