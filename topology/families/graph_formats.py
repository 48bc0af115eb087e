"""The formats of graph files. A reader gets the content and the name of a file, and returns nodes and edges.

A reader raises `BadParameterError` with the name, or the error of the library that it uses.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from io import BytesIO
from types import ModuleType
from typing import Any, NamedTuple
from zipfile import BadZipFile

from topology.errors import BadParameterError
from topology.families.contacts import Contact, contacts_in, is_contact_trace
from topology.families.edge_list import Edge, edges_in, table_in, words_in
from topology.families.matrices import EdgeWeights, Matrix, matrix_in, numbered
from topology.nesting import parse_json
from topology.places import Attributes
from topology.text import text_of

MAX_NODES = 1_000_000  # that a file may declare without listing them
_COUNT = re.compile(r"\s*(\d+)[ \t]*\n")
_GML_GRAPH = re.compile(r"^\s*graph\s*\[", re.MULTILINE)


class ParsedGraph(NamedTuple):
    """The content of a graph file. Edges may repeat and be loops. Only a mixing matrix has weights."""

    nodes: Iterable[str]
    edges: list[Edge]
    weights: EdgeWeights | None = None
    attributes: Mapping[str, Attributes] = {}  # by node
    contacts: Sequence[Contact] = ()


def _table(content: bytes, name: str) -> ParsedGraph:
    table = table_in(text_of(content), name)
    if (matrix := matrix_in(table, name)) is not None:
        return _of_matrix(matrix, name)
    return _contact_trace(content, name) if is_contact_trace(table) else _edge_list(content, name)


def _contact_trace(content: bytes, name: str) -> ParsedGraph:
    contacts = contacts_in(table_in(text_of(content), name, with_edge_lists=True))
    edges = [contact.edge for contact in contacts]
    return ParsedGraph((node for edge in edges for node in edge), edges, contacts=contacts)


def _edge_list(content: bytes, name: str) -> ParsedGraph:
    text = text_of(content)
    count = _COUNT.match(text)  # the first line of DecentralizePy's files
    if count is None:
        edges = edges_in(text, name)
        return ParsedGraph((node for edge in edges for node in edge), edges)
    edges = edges_in("\n" * count[0].count("\n") + text[count.end() :], name)
    return _among(_declared(int(count[1]), 0), edges)


def _text_matrix(content: bytes, name: str) -> ParsedGraph:
    matrix = matrix_in(table_in(text_of(content), name), name, is_certain=True)
    if matrix is None:
        raise ValueError("expected as many rows as each row has numbers")
    return _of_matrix(matrix, name)


def _npy(content: bytes, name: str) -> ParsedGraph:
    from numpy.lib.format import read_array

    return _of_array(read_array(BytesIO(content), allow_pickle=False), name)


def _npz(content: bytes, name: str) -> ParsedGraph:
    try:
        return _of_array(_scipy(name).sparse.load_npz(BytesIO(content)), name)
    except BadZipFile as error:
        raise ValueError(error) from None


def _matrix_market(content: bytes, name: str) -> ParsedGraph:
    return _of_array(_scipy(name).io.mmread(BytesIO(text_of(content).encode()), spmatrix=False), name, first=1)


def _scipy(name: str) -> ModuleType:
    try:
        import scipy.io  # type: ignore[import-untyped]  # it has no types
        import scipy.sparse  # type: ignore[import-untyped]
    except ImportError:
        raise BadParameterError(f"{name}: this format needs scipy: pip install scipy") from None
    module: ModuleType = scipy
    return module


def _of_array(array: Any, name: str, first: int = 0) -> ParsedGraph:
    """Return the graph in an array of numpy or a sparse matrix of scipy."""
    if len(array.shape) != 2 or array.shape[0] != array.shape[1]:
        raise ValueError(f"expected a square matrix, got the shape {array.shape}")
    names = _declared(array.shape[0], first)
    if hasattr(array, "todok"):
        entries = {(int(i), int(j)): float(value) for (i, j), value in sorted(array.todok().items()) if value}
    else:
        entries = {(int(i), int(j)): float(array[i, j]) for i, j in zip(*array.nonzero(), strict=True)}
    return _of_matrix(Matrix(names, entries), name)


def _of_matrix(matrix: Matrix, name: str) -> ParsedGraph:
    return ParsedGraph(matrix.names, matrix.edges(name), matrix.weights(name))


def _graphml(content: bytes, _name: str) -> ParsedGraph:
    import networkx as nx

    return _of_networkx(nx.read_graphml(BytesIO(content)))


def _gexf(content: bytes, _name: str) -> ParsedGraph:
    import networkx as nx

    return _of_networkx(nx.read_gexf(BytesIO(content)))


def _gml(content: bytes, _name: str) -> ParsedGraph:
    import networkx as nx

    # The Topology Zoo has parallel edges, but does not declare them.
    text = _GML_GRAPH.sub(r"\g<0> multigraph 1 ", text_of(content), count=1)
    try:
        return _of_networkx(nx.parse_gml(text))
    except nx.NetworkXError:  # labels are missing or repeated
        return _of_networkx(nx.parse_gml(text, label="id"))


def _json(content: bytes, name: str) -> ParsedGraph:
    import networkx as nx
    import numpy as np

    data = parse_json(text_of(content))
    if isinstance(data, list):
        return _of_array(np.array(data, dtype=np.float64), name)
    key = "links" if "links" in data else "edges"
    if "nodes" not in data or key not in data:
        raise ValueError('expected the keys "nodes", and "links" or "edges"')
    if all("node_id" in node and "id" not in node for node in data["nodes"]):
        return _meshviewer(data["nodes"], data[key])
    declared = nx.node_link_graph({**data, key: []}, edges=key)
    found = _of_networkx(nx.node_link_graph(data, edges=key))
    return _among(list(map(str, declared)), found.edges)._replace(attributes=found.attributes)


def _meshviewer(nodes: Sequence[Attributes], links: Sequence[Attributes]) -> ParsedGraph:
    """Read the online routers of a Freifunk map. A map also lists routers that have been offline for weeks."""
    online = {str(node["node_id"]): node for node in nodes if node.get("is_online", True)}
    edges = [(str(link["source"]), str(link["target"])) for link in links]
    return ParsedGraph(online, [(a, b) for a, b in edges if a in online and b in online], attributes=online)


def _of_networkx(graph: Any) -> ParsedGraph:
    nodes = {str(node): attributes for node, attributes in graph.nodes(data=True)}
    return ParsedGraph(nodes, [(str(a), str(b)) for a, b in graph.edges()], attributes=nodes)


def _adjlist(content: bytes, _name: str) -> ParsedGraph:
    rows = [words for line in text_of(content).split("\n") if (words := words_in(line.partition("#")[0]))]
    return ParsedGraph((node for row in rows for node in row), [(row[0], other) for row in rows for other in row[1:]])


def _pajek(content: bytes, _name: str) -> ParsedGraph:
    """Read a Pajek network. networkx would need a line for each vertex, and would misread lists of neighbours."""
    labels: dict[str, str] = {}
    edges: list[Edge] = []
    section, row = "", 0
    for line in text_of(content).split("\n"):
        words = words_in(line)
        if not words or words[0].startswith("%"):
            continue
        if words[0].startswith("*"):
            section, row = words[0].lower(), 0
            if section == "*vertices" and not labels:
                labels = {number: number for number in _declared(int(words[1]), 1)}
        elif section == "*vertices" and words[0] in labels:
            labels[words[0]] = words[:2][-1]
        elif section in ("*edges", "*arcs") and len(words) > 1:
            edges.append((words[0], words[1]))
        elif section in ("*edgeslist", "*arcslist"):
            edges += [(words[0], other) for other in words[1:]]
        elif section == "*matrix":
            row += 1
            edges += [(str(row), str(column)) for column, word in enumerate(words, 1) if float(word)]
        else:
            raise ValueError(f"{line.strip()!r:.80} is neither a vertex nor an edge")
    found = _among(list(labels), edges)
    if len(set(labels.values())) < len(labels):
        return found
    return ParsedGraph(labels.values(), [(labels[a], labels[b]) for a, b in edges])


def _metis(content: bytes, _name: str) -> ParsedGraph:
    """Read a METIS graph: a line with the numbers of nodes and edges, then the neighbours of each node."""
    lines = [line.split() for line in text_of(content).lstrip().split("\n") if not line.startswith("%")]
    head, rows = lines[0], lines[1:]
    if not 2 <= len(head) <= 4:
        raise ValueError("its first line must have the numbers of nodes and edges")
    nodes = _declared(int(head[0]), 1)
    has_sizes, has_weights, has_edge_weights = (digit == "1" for digit in "".join(head[2:3]).zfill(3))
    skipped = has_sizes + has_weights * int("".join(head[3:]) or 1)
    step = 1 + has_edge_weights
    edges = [(str(node), other) for node, row in enumerate(rows, 1) for other in row[skipped::step]]
    if len(edges) != 2 * int(head[1]):
        raise ValueError(f"its first line declares {head[1]} edges, but the others have {len(edges) / 2:g}")
    return _among(nodes, edges)


def _declared(count: int, first: int) -> list[str]:
    if count > MAX_NODES:
        raise ValueError(f"it declares {count} nodes, and at most {MAX_NODES} are read")
    return numbered(count, first)


def _among(nodes: list[str], edges: list[Edge]) -> ParsedGraph:
    known = set(nodes)
    for end in (end for edge in edges for end in edge if end not in known):
        raise ValueError(f"an edge ends at {end!r:.80}, which is none of its {len(nodes)} nodes")
    return ParsedGraph(nodes, edges)


Format = tuple[str, Callable[[bytes, str], ParsedGraph]]
"""The name of a format in messages, and its reader."""

FORMATS: dict[str, Format] = {
    "adjlist": ("adjacency list", _adjlist),
    "contacts": ("contact trace", _contact_trace),
    "edges": ("edge list", _edge_list),
    "gexf": ("GEXF", _gexf),
    "gml": ("GML", _gml),
    "graphml": ("GraphML", _graphml),
    "json": ("node-link JSON", _json),
    "matrix": ("matrix", _text_matrix),
    "metis": ("METIS graph", _metis),
    "mtx": ("MatrixMarket matrix", _matrix_market),
    "npy": ("matrix of numpy", _npy),
    "npz": ("sparse matrix of scipy", _npz),
    "pajek": ("Pajek network", _pajek),
}

SUFFIXES: dict[str, Format] = {
    **{f".{kind}": FORMATS[kind] for kind in FORMATS.keys() - {"contacts", "edges", "matrix"}},
    **dict.fromkeys((".txt", ".edges", ".edgelist", ".csv", ".tsv", ".dat"), ("edge list", _table)),
    ".graph": FORMATS["metis"],
    ".net": FORMATS["pajek"],
}
