"""Data that users assign by name or by class, and what `run.json` records of it."""

import json

import pytest

from netsim.results.run_folder import read_run
from netsim.scenario.checks import check_scenario
from netsim.scenario.reading import read_scenario, scenario_hash, with_settings
from netsim.virtual.run import run_scenario
from peer.errors import ConfigError
from tests.wording import mentions

TASK = """
import pathlib, torch

def model():
    return torch.nn.Linear(1, 2)

def data(path):
    labels = torch.tensor([int(line) for line in pathlib.Path(path).read_text().split()])
    return torch.utils.data.TensorDataset(labels[:, None].float(), labels)
"""
DIGITS = """
name = "s"
topology = { family = { name = "file", path = "graph.csv" } }
rounds = { total = 1 }
"""
FILES = 'task = { name = "file", file = "task.py" }\ndata = { path = "data/*", how = "groups", test = "test.csv" }\n'


@pytest.fixture
def peers_of(tmp_path):
    """Return a function that runs a star whose hub is n10. `files` are the sizes of data files by name."""
    (tmp_path / "graph.csv").write_text("source,target\nn10,n1\nn10,n2\nn10,Zürich\n")
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "test.csv").write_text("0\n1\n")
    (tmp_path / "data").mkdir()

    def run(files=None, partition=None, line=""):
        for name, size in (files or {}).items():
            (tmp_path / "data" / name).write_text("1\n" * size)
        (tmp_path / "s.toml").write_text(DIGITS + (FILES if files else "") + line)
        scenario = read_scenario(tmp_path / "s.toml")
        if partition is not None:
            (tmp_path / "partition").write_bytes(partition)
            scenario = with_settings(scenario, {"data.partition": str(tmp_path / "partition")})
        check_scenario(scenario, "s")
        run_scenario(scenario, 1, tmp_path / "run")
        return {peer.node: peer for peer in read_run(tmp_path / "run").record.peers}

    return run


def held(peers):
    return {node: (peer.samples, peer.files) for node, peer in peers.items() if peer.samples}


def test_files_go_to_the_nodes_of_their_names(peers_of, capsys):
    peers = peers_of({"n1.csv": 3, "n10.csv": 4, "Zu\u0308rich.csv": 5})
    assert held(peers) == {"n1": (3, ["n1.csv"]), "n10": (4, ["n10.csv"]), "Zürich": (5, ["Zu\u0308rich.csv"])}
    assert "no file for 1 of 4" in capsys.readouterr().err


def test_a_file_without_a_node_is_named_and_the_record_shows_where_files_went(peers_of, capsys):
    sizes = {"n1.csv": 3, "n2.csv": 4, "n10.csv": 5, "Zurich.csv": 6}
    assert {files[0]: size for size, files in held(peers_of(sizes)).values()} == sizes
    assert mentions(capsys.readouterr().err, "at random … Zurich.csv")


@pytest.mark.parametrize(
    "partition",
    [
        json.dumps({"n2": ["a.csv", "data/c.csv"], "Zürich": "b"}).encode(),
        "n2,a.csv\nn2,c.csv\nZürich,b.csv".encode(),
        'File;Node\r\n\r\n"a.csv";n2\r\nc;n2\r\n;\r\nb.csv;Zürich\r\n'.encode("utf-16"),
    ],
    ids=["json", "csv", "spreadsheet"],
)
def test_a_partition_of_files(peers_of, partition):
    peers = peers_of({"a.csv": 3, "b.csv": 4, "c.csv": 5, "unused.csv": 6}, partition)
    assert held(peers) == {"n2": (8, ["a.csv", "c.csv"]), "Zürich": (4, ["b.csv"])}


@pytest.mark.parametrize(
    "partition", [b'{"n1": [7], "n10": [0, 1, 2]}', b'{"1": [7], "peer-0003": [0, 1, 2]}', b"[[], [7], [], [0, 1, 2]]"]
)
def test_a_partition_of_the_samples_of_a_public_set(peers_of, partition):
    peers = peers_of(partition=partition)
    assert held(peers) == {"n1": (1, []), "n10": (3, [])}
    assert sum(peers["n10"].labels.values()) == 3


@pytest.mark.parametrize(
    ("partition", "complaint"),
    [
        (b'{"n3": [1]}', r"no node 'n3'.*Zürich to n10"),
        (b'{"n1": [1300]}', r"no sample 1300.*0 to 1299"),
        (b'{"n1": [-1]}', "there is no sample -1"),
        (b'{"n1": [1.5]}', r"n1: expected.*got 1.5"),
        (b'{"n1": ["a.csv"]}', r"'a.csv' is neither.*data.path"),
        (b'{"n1": [1', "line 1 column"),
        (b"n1,1\nn2,2,3", "line 2: expected a node"),
        (b"Z\xfcrich,1", "not UTF-8"),
        (b"", "no peer gets"),
    ],
)
def test_a_wrong_partition(peers_of, partition, complaint):
    with pytest.raises(ConfigError, match=complaint):
        peers_of(partition=partition)


def test_a_changed_partition_is_another_run(tmp_path):
    (tmp_path / "s.toml").write_text('name = "s"\ndata = { partition = "p.json" }')
    hashes = set()
    for content in ("[[1]]", "[[1, 2]]"):
        (tmp_path / "p.json").write_text(content)
        hashes.add(scenario_hash(read_scenario(tmp_path / "s.toml")))
    assert len(hashes) == 2


HUBS = 'peers.classes = [{ name = "hubs", who = { name = "hubs", count = 1 }, labels = [9] }]'


def test_the_hubs_hold_the_rare_class(peers_of):
    peers = peers_of(line=HUBS)
    assert [node for node, peer in peers.items() if 9 in peer.labels] == ["n10"]
    assert all(set(range(9)) <= set(peer.labels) for peer in peers.values())
    assert sum(peer.samples for peer in peers.values()) == 1300


def test_a_label_that_no_sample_has(peers_of):
    with pytest.raises(ConfigError, match=r"classes\[0\].labels: .* 10.*0 to 9"):
        peers_of(line=HUBS.replace("9", "10"))
