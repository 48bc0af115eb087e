"""Scenario files: what they say, what is wrong with them, and the hash that names their runs."""

import msgspec
import pytest

from netsim.churn import registry as churns
from netsim.results.run_folder import read_run
from netsim.scenario.peers import names_of
from netsim.scenario.reading import (
    names_in_trace,
    read_scenario,
    recorded,
    scenario_hash,
    scenario_of,
    swarm_of,
    warn_about_graph_file,
    with_settings,
)
from netsim.virtual.run import run_scenario
from peer.config.toml_text import as_tables
from peer.errors import ConfigError
from tests.wording import mentions
from topology.errors import BadParameterError

LEAST = 'name = "x"\n'


@pytest.fixture
def write(tmp_path):
    def write(text, name="scenario.toml"):
        path = tmp_path / name
        path.write_text(text, encoding="utf-8")
        return path

    return write


def test_everything_but_the_name_has_a_default(write):
    scenario = read_scenario(write(LEAST))
    assert (scenario.name, scenario.seeds, scenario.rounds.total) == ("x", (1,), 50)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "name is missing"),
        (LEAST + "[peers]\ncount = 0", "peers.count = 0: … from 1 to 100000"),
        (LEAST + "[peers]\ncuont = 3", "peers.cuont … did you mean peers.count"),
        (LEAST + "[links]\nloss = 1.5", "links.loss = 1.5: write a number from 0 to 0.99, e.g. 0.0"),
        (LEAST + "timeline = 3", "timeline = 3: write a list"),
        (LEAST + "timeline = [3]", "timeline[0] … write [[timeline]]"),
        (LEAST + '[[timeline]]\nevent = { name = "heal" }', "timeline[0].at_s: give either at_s or at_round"),
        (LEAST + '[[timeline]]\nat_s = 1\nevent = "heal"', 'timeline[0].event = "heal": write'),
        (LEAST + '[[timeline]]\nat_s = "soon"\nevent = { name = "heal" }', 'timeline[0].at_s = "soon": write a number'),
        (LEAST + "[[timeline]]\nat_s = 1", "timeline[0].event is missing"),
        (LEAST + '[[peers.classes]]\nname = "a"', "peers.classes[0].share: give either share or who"),
        (
            LEAST + '[[peers.classes]]\nname = "a"\nshare = 0.7\nnat = "cone"',
            'peers.classes[0].nat = "cone": write one of "full-cone", "restricted", "shifted", "symmetric"',
        ),
        (
            LEAST + '[[peers.classes]]\nname = "a"\nshare = 0.7\n[[peers.classes]]\nname = "b"\nshare = 0.7',
            "peers.classes: … more than 1",
        ),
        ('name = " "', "name ="),
        ('name = "two\\nlines"', "name ="),
        (LEAST + "seeds = []", "seeds = []"),
    ],
)
def test_what_is_wrong_is_said_with_its_path(write, text, complaint):
    path = write(text)
    with pytest.raises(ConfigError) as caught:
        read_scenario(path)
    assert mentions(str(caught.value), f"{path}: {complaint}")
    assert "\n" not in str(caught.value)


def test_files_are_relative_to_the_scenario_and_only_their_content_counts(write, tmp_path):
    text = LEAST + '[churn]\nname = "trace"\nfile = "{}"\n'
    write("peer,start_s,end_s\n", "one.csv")
    (tmp_path / "elsewhere").mkdir()
    write("peer,start_s,end_s\n", "elsewhere/one.csv")
    scenario = read_scenario(write(text.format("one.csv")))
    assert scenario.churn.params["file"] == str(tmp_path / "one.csv")
    name = scenario_hash(scenario)
    assert scenario_hash(read_scenario(write(text.format("elsewhere/one.csv")))) == name
    write("peer,start_s,end_s\n0,0,1\n", "one.csv")
    assert scenario_hash(scenario) != name
    (tmp_path / "one.csv").unlink()
    with pytest.raises(ConfigError, match=r"one\.csv: cannot be read"):
        scenario_hash(scenario)


def test_the_hash_is_of_what_results_depend_on(write):
    scenario = read_scenario(write(LEAST))
    same = msgspec.structs.replace(scenario, name="y", about="other words", seeds=(7, 8))
    assert scenario_hash(same) == scenario_hash(scenario)
    assert scenario_hash(with_settings(scenario, {"links.loss": 0.1})) != scenario_hash(scenario)


def test_tables_and_structs_say_the_same(write):
    scenario = read_scenario(
        write(LEAST + '[[timeline]]\nat_s = 1\nevent = { name = "crash", who = { name = "hubs" } }')
    )
    assert scenario_of(as_tables(scenario), "again") == scenario


def test_settings_are_changed_by_their_paths(write):
    scenario = read_scenario(write(LEAST + '[[timeline]]\nat_s = 1\nevent = { name = "hub-loss", share = 0.1 }'))
    changed = with_settings(
        scenario,
        {"topology.family.degree": 6, "timeline[0].event.share": 0.3, "churn": {"name": "renewal"}, "peers.count": 7},
    )
    assert changed.topology.family.params == {"degree": 6}
    assert changed.timeline[0].event.params == {"share": 0.3}
    assert changed.churn.name == "renewal"
    assert changed.peers.count == 7
    assert scenario.peers.count == 100


def test_there_is_a_peer_for_each_node_of_a_file_unless_their_number_is_set(write, tmp_path):
    write("1 2\n2 3\n", "small.edges")
    write("".join(f"{n} {n + 1}\n" for n in range(299)), "large.edges")
    text = LEAST + '{}[topology]\nfamily = {{ name = "file", path = "large.edges" }}'
    scenario = read_scenario(write(text.format("")))
    assert scenario.peers.count == 300
    assert with_settings(scenario, {"links.loss": 0.1}).peers.count == 300
    small = {"topology.family.path": str(tmp_path / "small.edges")}
    assert with_settings(scenario, small).peers.count == 3
    assert with_settings(scenario, {**small, "peers.count": 2}).peers.count == 2
    fixed = read_scenario(write(text.format("peers = { count = 100 }\n")))
    assert fixed.peers.count == 100
    assert with_settings(fixed, small).peers.count == 100


def test_what_is_left_out_of_a_graph_file_is_said_once(write, capsys):
    write("1 2\n2 2\n2 3\n", "graph.edges")
    scenario = read_scenario(
        write(LEAST + 'peers = { count = 2 }\ntopology = { family = { name = "file", path = "graph.edges" } }')
    )
    warn_about_graph_file(scenario)
    warn_about_graph_file(scenario)
    nodes, loops = capsys.readouterr().err.splitlines()
    assert mentions(nodes, "graph.edges: has 3 nodes … peers.count = 2")
    assert mentions(loops, "graph.edges: 1 edge … itself left out")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_scenarios_in_other_encodings(tmp_path, encoding):
    path = tmp_path / "scenario.toml"
    path.write_bytes('name = "x"\r\nabout = "Köln"\r\n'.encode(encoding))
    assert read_scenario(path).about == "Köln"


@pytest.mark.parametrize(
    ("path", "value", "complaint"),
    [
        ("links.lost", 1, "links.lost is not a setting"),
        ("links.loss", 2, "links.loss = 2"),
        ("timeline[3].at_s", 2, "there is no 3 here"),
        ("name.first", 2, "there is no 'first' here"),
        ("", 2, "is no key"),
    ],
)
def test_settings_that_cannot_be(write, path, value, complaint):
    with pytest.raises(ConfigError) as caught:
        with_settings(read_scenario(write(LEAST)), {path: value})
    assert str(caught.value).startswith("--set")
    assert complaint in str(caught.value)


def test_a_scenario_of_the_first_release_keeps_its_hash_and_its_swarm(write):
    """A setting that came later needs `since`, or all results of before look like others'."""
    scenario = read_scenario(write('name = "x"\n'))
    assert scenario_hash(scenario) == "488cef2fa046d49e79e844b5ef5ffeb3de106bce5c34a925e99395c3f93f4a64"
    assert swarm_of(scenario).hex() == "b77f94524762c77194184420a7cd24fb48b02e3afc452793ca1e9467513ee409"
    slow = read_scenario(write('name = "x"\n[[peers.classes]]\nname = "slow"\nshare = 0.2\nspeed = 0.5'))
    assert scenario_hash(slow) == "879c636d0e7ca84e639d85077b572c6a3fd36b869b33ec7534cf8a5e693144f9"
    assert "nat" not in recorded(slow)["peers"]["classes"][0], "or the records of runs differ from those of before"
    assert scenario_hash(with_settings(slow, {"peers.classes[0].nat": "symmetric"})) != scenario_hash(slow)


@pytest.mark.parametrize(
    ("edges", "sessions", "followed"),
    [
        ("roof,yard\nyard,hall", "hall,0,50\nyard,10,inf", "hall - yard"),  # nodes stand in natural order
        ("1,2\n2,3", "3,0,50\n2,10,inf", "- 2 3"),
        ("1,2\n2,3", "0,0,50\n2,10,inf", "0 - 2"),  # not all are nodes: numbers from 0
        ("roof,yard\nyard,hall", "1,0,50\npeer-0002,10,inf", "- 1 peer-0002"),
    ],
)
def test_a_trace_may_call_peers_as_the_graph_does(write, edges, sessions, followed):
    write(edges, "graph.csv")
    write(f"peer,start_s,end_s\n{sessions}", "sessions.csv")
    text = (
        '[topology]\nfamily = { name = "file", path = "graph.csv" }\n[churn]\nname = "trace"\nfile = "sessions.csv"\n'
    )
    scenario = read_scenario(write(LEAST + text))
    trace = churns.build("trace", scenario.churn.params)
    found = names_in_trace(scenario, trace, names_of(3))
    begins = [next(trace.presence(name, index, seed=1, until_s=99), (None, 0))[0] for index, name in enumerate(found)]
    expected = {row.split(",")[0]: float(row.split(",")[1]) for row in sessions.split("\n")}
    assert begins == [expected.get(name) for name in followed.split()]


def test_the_name_that_the_graph_lacks_is_told(write):
    write("roof,yard\nyard,hall", "graph.csv")
    write("peer,start_s,end_s\nroof,0,50\nhal,10,inf", "sessions.csv")
    text = (
        '[topology]\nfamily = { name = "file", path = "graph.csv" }\n[churn]\nname = "trace"\nfile = "sessions.csv"\n'
    )
    scenario = read_scenario(write(LEAST + text))
    with pytest.raises(BadParameterError, match=r"sessions\.csv:3: peer 'hal' .*3 peers"):
        names_in_trace(scenario, churns.build("trace", scenario.churn.params), names_of(3))


EVENTS = """
name = "x"
rounds = { total = 40 }
stop = { time_s = 400.0 }
timeline = [
    { at_round = 4, event = { name = "hub-loss", share = 0.1 } },
    { at_round = 20, event = { name = "hub-loss", share = 0.1 } },
    { at_s = 200.0, event = { name = "partition", for_s = 100.0 } },
]
"""


@pytest.mark.parametrize(
    ("settings", "times", "for_s"),
    [
        ({"rounds.total": 10}, [1, 5, 200.0], 100.0),
        ({"rounds.total": 1}, [1, 1, 200.0], 100.0),
        ({"rounds.total": 30}, [4, 20, 200.0], 100.0),
        ({"rounds.total": 0}, [4, 20, 200.0], 100.0),
        ({"rounds.total": 10, "timeline[0].at_round": 3}, [3, 5, 200.0], 100.0),
        ({"rounds.total": 10, "timeline[1].at_round": 30}, [4, 30, 200.0], 100.0),
        ({"stop.time_s": 40.0}, [4, 20, 20.0], 10.0),
        ({"stop.time_s": 40.0, "timeline[2].event.for_s": 5.0}, [4, 20, 20.0], 5.0),
    ],
    ids=str,
)
def test_the_timeline_shrinks_with_a_run_that_would_miss_an_event(write, settings, times, for_s):
    timeline = with_settings(read_scenario(write(EVENTS)), settings).timeline
    assert [one.at_round or one.at_s for one in timeline] == times
    assert timeline[2].event.params["for_s"] == for_s


def test_a_shorter_run_is_the_beginning_of_a_longer_one(write, tmp_path):
    in_step = {"world.spread": 0.0, "rounds.quorum": 1.0, "links.latency_s": {"name": "constant", "value": 0.01}}
    scenario = with_settings(read_scenario(write(LEAST)), {"peers.count": 6, "method.local_steps": 4, **in_step})
    curves = []
    for total in (3, 6):
        run_scenario(with_settings(scenario, {"rounds.total": total}), 1, tmp_path / str(total))
        curves.append([row.accuracy_mean for row in read_run(tmp_path / str(total)).totals])
    short, long = curves
    assert len(set(short)) >= 3
    assert short == long[: len(short)]
