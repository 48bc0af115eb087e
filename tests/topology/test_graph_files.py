"""Graphs from files: what is read, how nodes become members, and what is wrong with a bad file."""

import networkx as nx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.topology.test_families import DODECAHEDRON
from topology.errors import BadParameterError
from topology.families import registry
from topology.families.file import natural
from topology.graph import Graph


def load(path):
    return registry.build("file", {"path": str(path)})


@pytest.fixture
def write(tmp_path):
    def put(text, name="graph.edges"):
        path = tmp_path / name
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return path

    return put


def test_the_dodecahedron():
    graph = load(DODECAHEDRON).build(range(20), 0)
    assert set(map(graph.degree, graph.nodes)) == {3}
    assert nx.diameter(graph.to_networkx()) == 5
    assert nx.utils.edges_equal(graph.edges, nx.dodecahedral_graph().edges)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.txt", "# nodes\n% more of it\n\n1 2\n2\t3 0.5 # a weight\n2 1\n10 3\n"),
        ("a.edges", "1 2\r\n2 3\r\n3 10\r\n"),
        ("a.csv", "source,target,weight\n1,2,0.5\n2, 3,0.25\n3,10,1\n"),
        ("a.CSV", "From, To\n1,2\n2,3\n3,10\n"),
        ("a.csv", b"\xef\xbb\xbf1,2\n2,3\n3,10\n"),
    ],
)
def test_edge_lists(write, name, text):
    family = load(write(text, name))
    assert family.graph == Graph.from_edges(["1", "2", "3", "10"], [("1", "2"), ("2", "3"), ("3", "10")])
    assert family.build(["d", "b", "a", "c"], 0).edges == (("a", "b"), ("b", "c"), ("c", "d"))


def test_fewer_members_take_the_first_nodes(write):
    family = load(write("n1 n2\nn2 n10\nn10 n1\n"))
    assert family.build([7, 5], 0) == Graph.from_edges([5, 7], [(5, 7)])
    assert family.build([7, 5, 9], 3).edges == ((5, 7), (5, 9), (7, 9))


def test_more_members_than_nodes_are_refused(write):
    family = load(write("1 2\n2 3\n"))
    with pytest.raises(BadParameterError, match=r"graph\.edges: .*3 nodes.*4 members"):
        family.build(range(4), 0)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 2\n\n3\n", r"line 3: expected two.*got '3'"),
        ("1,2\n,3\n", r"line 2: expected two.*got ',3'"),
        ("# 3 3\n2 2 # again\n", "no edge in it"),
        ("# nothing\n", "no edge in it"),
        ("source,target\n", "no edge in it"),
        (b"1 2\n\xff\xfe 3\n", r"graph\.edges:2: not UTF-8"),
    ],
)
def test_bad_edge_lists_are_refused_with_the_line(write, text, message):
    with pytest.raises(BadParameterError, match=message):
        load(write(text))


def test_a_missing_file_a_folder_and_an_unknown_kind(tmp_path, write):
    with pytest.raises(BadParameterError, match=r"nowhere\.txt: .*No such file"):
        load(tmp_path / "nowhere.txt")
    with pytest.raises(BadParameterError, match=r"nowhere\.graphml: .*No such file"):
        load(tmp_path / "nowhere.graphml")
    (tmp_path / "folder.txt").mkdir()
    with pytest.raises(BadParameterError, match="cannot be read"):
        load(tmp_path / "folder.txt")
    with pytest.raises(BadParameterError, match=r"ends in .*\.graphml, .*\.txt, not '\.dot'"):
        load(write("graph {}", "graph.dot"))


@pytest.mark.parametrize("name", ["ring", "barabasi-albert", "star"])
def test_graphml_there_and_back(tmp_path, name):
    members = [f"peer{i}" for i in range(12)]
    graph = registry.build(name).build(members, 3)
    path = tmp_path / "graph.graphml"
    nx.write_graphml(graph.to_networkx(), path)
    family = load(path)
    assert family.graph == graph
    in_natural_order = dict(zip(members, range(12), strict=True))
    expected = [(in_natural_order[a], in_natural_order[b]) for a, b in graph.edges]
    assert family.build(range(12), 0) == Graph.from_edges(range(12), expected)


def test_graphml_of_numbers_directed_edges_and_nodes_alone(tmp_path):
    directed = nx.MultiDiGraph([(2, 10), (10, 2), (2, 10), (9, 2)])
    directed.add_node(11)
    path = tmp_path / "graph.graphml"
    nx.write_graphml(directed, path)
    assert load(path).build("abcd", 0).edges == (("a", "b"), ("a", "c"))  # 2, 9, 10, 11


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 2\n", "no GraphML: .*line 1"),
        ("<graphml>\n<graph>", "no GraphML: .*line 2"),
        ("<html></html>", "no GraphML"),
        ('<graphml xmlns="http://graphml.graphdrawing.org/xmlns"></graphml>', "no GraphML"),
    ],
)
def test_bad_graphml_is_refused(write, text, message):
    with pytest.raises(BadParameterError, match=message):
        load(write(text, "graph.graphml"))


def test_a_graph_without_edges_is_refused(tmp_path):
    nx.write_graphml(nx.empty_graph(3), tmp_path / "graph.graphml")
    with pytest.raises(BadParameterError, match="no edge in it"):
        load(tmp_path / "graph.graphml")


TOWNS = "St york\tSt bath\nSt bath\tSt ives\nSt ives\tSt neots\nSt neots\tSt york\n"
RING = Graph.from_edges(
    ["St bath", "St ives", "St neots", "St york"],
    [("St york", "St bath"), ("St bath", "St ives"), ("St ives", "St neots"), ("St neots", "St york")],
)
QUOTED = "".join('"{}" "{}"\n'.format(*line.split("\t")) for line in TOWNS.splitlines())
SAVED = {
    "tabs": TOWNS,
    "quotes and blanks": QUOTED,
    "commas": TOWNS.replace("\t", ","),
    "semicolons and a decimal comma": TOWNS.replace("\t", ";").replace("\n", ";0,5\n"),
    "quotes and commas": QUOTED.replace('" "', '","'),
    "a byte-order mark": TOWNS.encode("utf-8-sig"),
    "UTF-16": TOWNS.encode("utf-16"),
    "Windows line ends": TOWNS.replace("\n", "\r\n"),
    "old Mac line ends": TOWNS.replace("\n", "\r"),
    "comments and blank lines": "% a ring\n\n# of towns\n" + TOWNS.replace("\n", " # a road\n\n"),
    "a heading": "Source\tTarget\n" + TOWNS,
    "a usual heading": "node1\tnode2\n" + TOWNS,
    "a title above the heading": "Roads,,\n,,\nsource,target,km\n" + TOWNS.replace("\t", ",").replace("\n", ",5\n"),
    "groups of columns": "Road,,Length\nsource,target,km\n" + TOWNS.replace("\t", ",").replace("\n", ",5\n"),
    "rows of separators": TOWNS.replace("\t", ",") + ",,\n;;\n",
    "no-break blanks": TOWNS.replace("St bath", "St\N{NO-BREAK SPACE}bath", 1),
    "the separator first": "sep=;\n" + TOWNS.replace("\t", ";"),
    "Gephi": "Id,Weight,Source,Target\n"
    + "".join(f"{n},1,{line}\n".replace("\t", ",") for n, line in enumerate(TOWNS.splitlines())),
    "R's write.csv": '"","from","to"\n'
    + "".join(f'"{n}",{line}\n'.replace('" "', '","') for n, line in enumerate(QUOTED.splitlines())),
    "PostGIS": "edge_id,start_node,end_node\n"
    + "".join(f"{n},{line}\n".replace("\t", ",") for n, line in enumerate(TOWNS.splitlines(), 1)),
    "R's write.csv of a matrix": '"","V1","V2"\n'
    + "".join(f'"{n}",{line}\n'.replace("\t", ",") for n, line in enumerate(TOWNS.splitlines(), 1)),
    "pandas without names": "0,1\n" + TOWNS.replace("\t", ","),
    "pandas without names, with its index": ",0,1\n"
    + "".join(f"{n},{line}\n".replace("\t", ",") for n, line in enumerate(TOWNS.splitlines())),
    "R's write.table": '"from" "to"\n' + "".join(f'"{n}" {line}\n' for n, line in enumerate(QUOTED.splitlines())),
    "arrows": QUOTED.replace('" "', '" -> "'),
}


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
def test_ordinary_edge_lists_say_the_same(write, content):
    assert load(write(content)).graph == RING


@pytest.mark.parametrize(
    ("text", "edges"),
    [
        ("FromNodeId\tToNodeId\n7\t8\n8\t9\n", [("7", "8"), ("8", "9")]),
        ("anything,else\n7,8\n8,9\n", [("7", "8"), ("8", "9")]),
        ("7,8.0\n8,9.0\n", [("7", "8"), ("8", "9")]),
        ("0,1\n2,3\n", [("0", "1"), ("2", "3")]),
        ("0,1,5\n1,2,5\n2,3,1\n", [("0", "1"), ("1", "2"), ("2", "3")]),
        ("7\t8 0.5\n8\t9 0.25\n", [("7", "8"), ("8", "9")]),
        ("7 8 0,5\n8 9 0,25\n", [("7", "8"), ("8", "9")]),
        ("7 8 {'weight': 1}\n8 9 {}\n", [("7", "8"), ("8", "9")]),
        ('"Smith, John",Anna\nAnna,Bert\n', [("Smith, John", "Anna"), ("Anna", "Bert")]),
        ("C#,F#\nF#,C\n", [("C#", "F#"), ("F#", "C")]),
        ("7,8 #near\n8,9\n", [("7", "8"), ("8", "9")]),
        ("K\u00f6ln,Ulm\nKo\u0308ln,Rom\n", [("K\u00f6ln", "Ulm"), ("K\u00f6ln", "Rom")]),
    ],
)
def test_names_are_what_people_mean(write, text, edges):
    assert load(write(text)).graph == Graph.from_edges({end for edge in edges for end in edge}, edges)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TOWNS.replace("\t", " "), r"line 1: .*two names.*'St york St bath'"),
        ("Anna,Bert\nCarl,Dora\nDora,Emil\n", r"line 1: .*'Anna' and 'Bert'.*columns"),
        ("Anna,Flat #5\nFlat #5,Bert\n", r"line 1: .*comment.*'Anna,Flat #5'"),
        ("Anna,Bert,Carl\nBert,Carl\nCarl,Anna\n", "line 1: several neighbours in 'Anna,Bert,Carl'"),
        ("gid,a,b\n1,11,12\n2,12,13\n3,13,11\n", "which columns have the nodes"),
        ("0,1\n11,12\n12,13\n", r"line 1: .*0 and 1.*columns"),
        ('source,target\n"Anna\nMaria",Bert\n', "line 2: a quote .*'\"Anna'"),
        (b"PK\x03\x04" + bytes(99), "is a spreadsheet"),
    ],
)
def test_a_line_that_could_be_two_graphs_is_refused(write, text, message):
    with pytest.raises(BadParameterError, match=message) as caught:
        load(write(text))
    assert "\n" not in str(caught.value)


def test_a_node_is_not_its_own_neighbour(write):
    family = load(write("1 2\n2 2\n3 3\n2 3\n"))
    assert family.graph == Graph.from_edges("123", [("1", "2"), ("2", "3")])
    assert family.num_loops == 2


def test_names_that_look_alike_are_found(write):
    assert load(write("Anna Bert\nBert Carl\n")).alike is None
    assert load(write("Anna Bert\nBert anna\n")).alike == ("Anna", "anna")


@pytest.mark.parametrize("suffix", ["gexf", "gml", "graphml"])
def test_files_of_graph_programs(tmp_path, suffix):
    graph = nx.Graph([("St york", "Bath"), ("Bath", "Ives"), ("Ives", "Ives")])
    path = tmp_path / f"graph.{suffix}"
    getattr(nx, f"write_{suffix}")(graph, path)
    expected = Graph.from_edges(graph.nodes, [("St york", "Bath"), ("Bath", "Ives")])
    assert load(path).graph == expected
    path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert load(path).graph == expected
    path.write_text("1 2\n")
    with pytest.raises(BadParameterError, match=rf"(?i)graph\.{suffix}: no {suffix}") as caught:
        load(path)
    assert "\n" not in str(caught.value)


def test_nodes_of_gml_with_the_same_label_go_by_their_ids(write):
    nodes = "".join(f'node [ id {n} label "router" ]\n' for n in range(3))
    text = f"graph [\n{nodes}edge [ source 0 target 1 ]\nedge [ source 1 target 2 ]\n]\n"
    assert load(write(text, "graph.gml")).graph == Graph.from_edges("012", [("0", "1"), ("1", "2")])


def test_a_huge_file_is_refused_before_it_is_read(tmp_path):
    path = tmp_path / "graph.csv"
    with path.open("wb") as file:
        file.truncate(300 * 1024**2)
    with pytest.raises(BadParameterError, match=r"graph\.csv: is larger than 128 MiB"):
        load(path)


def test_natural_order():
    assert sorted(["n10", "n2", "a", "10", "9", "n2b", "n02", "B"], key=natural) == [
        "9", "10", "B", "a", "n02", "n2", "n2b", "n10",
    ]  # fmt: skip


@given(names=st.lists(st.text(max_size=6), unique=True))
def test_natural_order_is_an_order(names):
    backwards = names[::-1]
    assert sorted(names, key=natural) == sorted(backwards, key=natural)
