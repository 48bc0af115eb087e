"""Matrices and the formats of other programs, each written by the program's own library where it has one."""

import json

import networkx as nx
import numpy as np
import pytest

from topology.errors import BadParameterError
from topology.families import registry
from topology.graph import Graph

PATH = nx.path_graph(5)
PATH.add_node(5)  # without an edge
A = nx.to_numpy_array(PATH)
W = np.array([[0.5, 0.5, 0, 0], [0.1, 0.6, 0.3, 0], [0, 0.25, 0.5, 0.25], [0.2, 0, 0, 0.8]])
WEIGHTS = {(0, 1): 0.5, (1, 0): 0.1, (1, 2): 0.3, (2, 1): 0.25, (2, 3): 0.25, (3, 0): 0.2}


def load(path, content=None, **more):
    if content is not None:
        path.write_text(content)
    return registry.build("file", {"path": str(path), **more})


def numbered(family):
    return family.build(range(len(family.order)), 0)


def frame(matrix, names=None):
    import pandas as pd

    return pd.DataFrame(
        matrix, index=names and list(names[: len(matrix)]), columns=names and list(names[: len(matrix)])
    )


def with_scipy(matrix, path):
    from scipy import io, sparse

    sparse.save_npz(path, sparse.csr_array(matrix)) if path.suffix == ".npz" else io.mmwrite(
        path, sparse.coo_array(matrix)
    )


def as_in_r(matrix, path):
    head = ",".join(['""', *(f'"V{n}"' for n in range(1, len(matrix) + 1))])
    path.write_text("\n".join([head, *(f'"{n}",' + ",".join(map(str, row)) for n, row in enumerate(matrix, 1))]))


MATRICES = {
    "savetxt.txt": lambda m, path: np.savetxt(path, m),
    "commas.csv": lambda m, path: np.savetxt(path, m, fmt="%g", delimiter=",", header="a comment"),
    "printed.txt": lambda m, path: path.write_text(str(m)),
    "pandas.csv": lambda m, path: frame(m).to_csv(path),
    "no-index.csv": lambda m, path: frame(m).to_csv(path, index=False),
    "no-header.csv": lambda m, path: frame(m, "abcdef").to_csv(path, header=False),
    "names.tsv": lambda m, path: frame(m, "abcdef").to_csv(path, sep="\t", encoding="utf-16"),
    "columns-reversed.csv": lambda m, path: frame(m, "abcdef").iloc[:, ::-1].to_csv(path),
    "excel.csv": lambda m, path: (
        frame(m, "abcdef").replace(0, np.nan).to_csv(path, sep=";", decimal=",", encoding="utf-8-sig")
    ),
    "r.csv": as_in_r,
    "numpy.npy": lambda m, path: np.save(path, m),
    "lists.json": lambda m, path: path.write_text(json.dumps(m.tolist())),
    "sparse.npz": with_scipy,
    "market.mtx": with_scipy,
}


@pytest.mark.parametrize("name", MATRICES)
def test_adjacency_and_mixing_matrices(tmp_path, name):
    MATRICES[name](A, tmp_path / name)
    family = load(tmp_path / name)
    assert (numbered(family), family.weights) == (Graph.from_edges(PATH.nodes, PATH.edges), None)
    MATRICES[name](W, tmp_path / f"w-{name}")
    family = load(tmp_path / f"w-{name}")
    place = family.order.index
    assert {(place(a), place(b)): w for (a, b), w in family.weights.items()} == pytest.approx(WEIGHTS)
    assert (numbered(family).edges, family.num_loops) == (((0, 1), (0, 3), (1, 2), (2, 3)), 0)


def test_rounded_weights_are_scaled_to_a_sum_of_one(tmp_path):
    weights = load(tmp_path / "w.csv", "0.33,0.33,0.33\n" * 3).weights
    assert list(weights.values()) == pytest.approx([1 / 3] * 6)
    assert load(tmp_path / "two.csv", "0.5,0.5\n0.5,0.5\n").weights == {("0", "1"): 0.5, ("1", "0"): 0.5}


@pytest.mark.parametrize("size", range(3, 9))
def test_no_matrix_is_read_as_an_edge_list(tmp_path, size):
    random = np.random.default_rng(size)
    for number in range(30):
        matrix = random.integers(0, (2, 9, 100)[number % 3], (size, size)) * (1 - np.eye(size))
        matrix[0, 1] = 1
        np.savetxt(tmp_path / f"{number}.csv", matrix, fmt="%d", delimiter=",")
        try:
            family = load(tmp_path / f"{number}.csv")
        except BadParameterError as error:
            assert 'format = "matrix"' in str(error)  # noqa: PT017  most files are read without a question
            family = load(tmp_path / f"{number}.csv", format="matrix")
        assert numbered(family) == Graph.from_edges(range(size), np.argwhere(matrix).tolist())


def test_the_format_decides_what_could_be_both(tmp_path):
    both = "0,1,5\n2,0,5\n3,4,0\n"
    with pytest.raises(BadParameterError, match=r"matrix or an edge list"):
        load(tmp_path / "a.csv", both)
    assert len(load(tmp_path / "a.csv", format="matrix").graph) == 3
    assert len(load(tmp_path / "a.csv", format="edges").graph) == 5
    with pytest.raises(BadParameterError, match=r"format: 'dot'.*adjlist"):
        load(tmp_path / "a.csv", format="dot")


def node_link(key):
    return lambda graph, path: path.write_text(json.dumps(nx.node_link_data(graph, edges=key)))


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.adjlist", nx.write_adjlist),
        ("a.net", nx.write_pajek),
        ("a.json", node_link("links")),
        ("b.json", node_link("edges")),
        ("a.edgelist", nx.write_edgelist),
        ("a.csv", lambda graph, path: nx.write_edgelist(graph, path, delimiter=",", data=False)),
        ("b.csv", lambda graph, path: nx.to_pandas_edgelist(graph).to_csv(path)),
    ],
)
def test_a_grid_of_networkx_keeps_its_tuples(tmp_path, name, write):
    grid = nx.grid_2d_graph(3, 11)
    nx.set_edge_attributes(grid, {edge: {"weight": 0.5, "kind": "road"} for edge in grid.edges})
    write(grid, tmp_path / name)
    family = load(tmp_path / name)
    assert family.graph == Graph.from_edges(map(str, grid), ((str(a), str(b)) for a, b in grid.edges))
    assert family.order == [str(node) for node in sorted(grid)]


GML = (
    "".join(f"node [ id {n} ]\n" for n in range(4)) + "edge [ source 0 target 1 ]\n" * 2 + "edge [ source 1 target 2 ]"
)
D3 = {"nodes": [{"name": name} for name in "abcd"], "links": [{"source": 0, "target": 1}, {"source": 1, "target": 2}]}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("decentralizepy.edges", "4\n0 1\n1 0\n1 2\n2 1\n"),
        ("plain.graph", "% a comment\n4 2\n2\n1 3\n2\n\n"),
        ("weighted.metis", "4 2 011 2\n7 7 2 9\n7 7 1 9 3 9\n7 7 2 9\n7 7\n"),
        ("bare.net", "*Vertices 4\n*Edges\n1 2\n*Arcs\n3 2 0.5\n"),
        ("lists.net", '*Network x\n*Vertices 4\n1 "same"\n2 "same"\n*Edgeslist\n2 1 3\n'),
        ("matrix.net", "*Vertices 4\n*Matrix\n0 1 0 0\n1 0 1 0\n0 1 0 0\n0 0 0 0\n"),
        ("zoo.gml", f"graph [\n{GML}\n]\n"),
        ("d3.json", json.dumps(D3)),
        ("pattern.mtx", "%%MatrixMarket matrix coordinate pattern symmetric\n4 4 2\n2 1\n3 2\n"),
    ],
)
def test_a_path_and_a_lone_node(tmp_path, name, text):
    expected = Graph.from_edges(range(4), [(0, 1), (1, 2)])
    assert numbered(load(tmp_path / name, text)) == expected
    (tmp_path / name).write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))
    assert numbered(load(tmp_path / name)) == expected


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.csv", "0,1,0,1\n1,0,1,0\n0,1,0,1\n", r"3 rows.*3 numbers"),
        ("a.csv", "0.5,0.5,0\n0.5,0,x\n0,0.5,0.5\n", "looks like a matrix"),
        ("a.csv", "1,-1,0\n-1,2,-1\n0,-1,1\n", "row 1, column 2 is -1"),
        ("a.csv", "0.5,0.2,0\n0.5,0.6,0.5\n0,0.2,0.5\n", r"columns sum to 1.*rows"),
        ("a.csv", "0.5,0.5,0\n0.5,0.3,0.5\n0,0.5,0.5\n", "row 2 sums to 1.3"),
        ("a.edges", "2\n0 1\n1 2\n", r"ends at '2'.*2 nodes"),
        ("a.edges", "99999999999\n0 1\n", "at most 1000000"),
        ("a.graph", "3 5\n2\n1 3\n2\n", r"declares 5 edges.* 2"),
        ("a.graph", "", "no METIS graph"),
        ("a.net", "1 2\n", "no Pajek network: '1 2' is neither"),
        ("a.json", '{"nodes": [{"id": "a"}], "links": [{"source": 0, "target": 1}]}', "an edge ends at '0'"),
        ("a.json", "{}", 'expected the keys "nodes"'),
        ("a.json", "[[0, 1, 1], [1, 0, 1]]", r"square matrix.*\(2, 3\)"),
        ("a.npy", "1 2\n", "no matrix of numpy"),
        ("a.npz", "PK\x03\x04", "no sparse matrix"),
        ("a.mtx", "1 2\n", "no MatrixMarket matrix"),
    ],
)
def test_a_damaged_file_is_rejected_in_one_line(tmp_path, name, text, message):
    with pytest.raises(BadParameterError, match=message) as caught:
        load(tmp_path / name, text)
    assert str(caught.value).startswith(str(tmp_path / name))
    assert "\n" not in str(caught.value)


def ring_of(weight, separator=","):
    rows = ([weight if (row - column) % 6 in (0, 1, 5) else "0" for column in range(6)] for row in range(6))
    return "\n".join(map(separator.join, rows))


@pytest.mark.parametrize("weight", ["1/3", "⅓", "33.3%"])
def test_a_matrix_may_have_fractions(tmp_path, weight):
    (tmp_path / "ring.csv").write_text(ring_of(weight), encoding="utf-8")
    family = load(tmp_path / "ring.csv")
    assert len(family.graph.edges) == 6
    assert family.weights["0", "1"] == pytest.approx(1 / 3)


@pytest.mark.parametrize("text", [ring_of("w"), ring_of("1/3", " & ")])
def test_a_matrix_of_symbols_is_rejected(tmp_path, text):
    (tmp_path / "ring.csv").write_text(text)
    with pytest.raises(BadParameterError, match="which is no number"):
        load(tmp_path / "ring.csv")
