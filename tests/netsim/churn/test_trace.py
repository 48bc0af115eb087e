"""Traces: reading, assigning, and one line for what is wrong."""

import json
import math
import pickle
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from netsim.churn import registry
from topology.errors import BadParameterError

NAMES = ["peer-0", "peer-1", "peer-2"]


@pytest.fixture
def trace(tmp_path):
    def build(text, **params):
        path = tmp_path / "trace.csv"
        path.write_text(text, encoding="utf-8")
        return registry.build("trace", {"file": str(path), **params})

    return build


def played(churn, names=NAMES, seed=1, until_s=math.inf):
    return [list(churn.presence(name, i, seed=seed, until_s=until_s)) for i, name in enumerate(names)]


ROWS = "peer,start_s,end_s\npeer-2,5,inf\n0,10,12.5\n0,0,10\n"


def test_peers_follow_the_rows_of_their_name_or_number(trace):
    churn = trace(ROWS)
    assert played(churn) == [[(0, 10), (10, 12.5)], [], [(5, math.inf)]]
    assert played(churn, until_s=10) == [[(0, 10)], [], [(5, math.inf)]]
    churn.require(NAMES)


def test_columns_may_be_in_any_order_and_further_ones_are_passed_over(trace):
    churn = trace('\ufeffend_s, site ,peer,start_s\r\n\r\n9,x,"peer-1", 3\r\n7,y,002,1e0\r\n')
    assert played(churn) == [[], [(3, 9)], [(1, 7)]]


MANY = "peer,start_s,end_s\nb,1,2\na,3,4\nb,5,6\n"


def test_more_peers_than_in_the_trace_go_round(trace):
    b, a = [(1, 2), (5, 6)], [(3, 4)]
    churn = trace(MANY, assign="round-robin")
    assert played(churn) == [b, a, b]
    assert played(churn, NAMES[:1], seed=9) == [b]
    churn.require([])


@given(st.integers(0, 50), st.integers(1, 9))
def test_shuffled_each_row_is_followed_as_often_as_any_other(tmp_path_factory, seed, times):
    path = tmp_path_factory.mktemp("traces") / "trace.csv"
    path.write_text("peer,start_s,end_s\n" + "".join(f"x{i},{i},{i + 1}\n" for i in range(5)))
    churn = registry.build("trace", {"file": str(path), "assign": "shuffled"})
    names = [str(i) for i in range(5 * times)]
    found = played(churn, names, seed)
    assert sorted(found) == sorted([[(float(i), i + 1.0)] for i in range(5)] * times)
    played(churn, names, seed + 1)
    assert played(churn, names, seed) == found


def test_shuffled_seeds_differ(trace):
    churn = trace("peer,start_s,end_s\n" + "".join(f"x{i},{i},{i + 1}\n" for i in range(20)), assign="shuffled")
    assert played(churn, seed=1) != played(churn, seed=2)


EPOCH = "peer,start_s,end_s\n0,1714550400,1714554000\n1,1714552200,1714554000\n"
HOURS = [[(0, 3600)], [(1800, 3600)], []]
SAVED = {
    "seconds since 1970": (EPOCH, {}),
    "milliseconds since 1970": (EPOCH.replace("00,", "00000,").replace("00\n", "00000\n"), {"unit": "ms"}),
    "dates": ("peer,start_s,end_s\n0,2024-05-01T08:00Z,2024-05-01T11:00+02:00\n"
        "1,2024-05-01 08:30,2024-05-01 09:00:00\n", {}),
    "slashes": ("peer,Start S,END_S\n0,2024/05/01 08:00,2024/05/01 09:00\n1,2024/05/01 08:30,2024/05/01 09:00\n", {}),
    "days of a spreadsheet": ("peer,start_s,end_s\n0,45413.25,45413.291666666664\n"
        "1,45413.270833333336,45413.291666666664\n",
        {"unit": "d"}),
    "German": ("Gerät;an;aus\n0;1.5.2024 8:00;1.5.2024 9:00\n1;1.5.2024 8:30;1.5.2024 9:00\n",
        {"peer": "gerät", "start": "an", "end": "aus"}),
    "American": ("peer,start_s,end_s\n0,5/1/2024 11:30 AM,5/1/2024 12:30 PM\n1,5/1/2024 12:00 PM,5/1/2024 12:30 PM\n",
        {"order": "month first"}),
    "minutes, tabs and a title": ("Uptime\t\t\n\t\t\n\nPeer\tStart\tEnd\n0\t0\t60\n1\t30\t60\n",
        {"start": "start", "end": "end", "unit": "min"}),
    "decimal commas": ("peer;start_s;end_s\n0;0,0;3600,0\n1;1800,0;3600,0\n", {}),
}  # fmt: skip


@pytest.mark.parametrize(("text", "params"), SAVED.values(), ids=SAVED)
def test_ordinary_traces_say_the_same(trace, text, params):
    assert [[(round(a, 3), round(b, 3)) for a, b in peer] for peer in played(trace(text, **params))] == HOURS


def test_points_between_thousands_are_told_by_a_comma_before_decimals(trace):
    assert played(trace("peer;start_s;end_s\n0;0,5;3.600\n0;3.600,5;7.200\n"))[0] == [(0.5, 3600), (3600.5, 7200)]
    assert played(trace("peer,start_s,end_s\n0,0.500,3.600\n"))[0] == [(0.5, 3.6)]


def test_a_run_begins_anywhere_in_a_trace(trace):
    dates = "peer,start_s,end_s\n0,1/5/2024,13/5/2024\n1,2/5/2024,3/5/2024\n"
    day = 86_400
    assert played(trace(dates)) == [[(0, 12 * day)], [(day, 2 * day)], []]
    assert played(trace(dates, begin="2024-05-04")) == [[(0, 9 * day)], [], []]
    assert played(trace(EPOCH, begin="1714552200")) == [[(0, 1800)], [(0, 1800)], []]
    for begin, message in (("soon", "begin: 'soon' is neither a date"), ("2025-01-01", "ends before 2025-01-01")):
        with pytest.raises(BadParameterError, match=message):
            trace(dates, begin=begin)


EVENTS = """\
# event_id\tcomponent_id\tnode_id\tplatform_id\tnode_name\tevent_type\tevent_start_time\tevent_end_time\treason
1\t1\t7\t1\thost a\t1\t1042600000\t1042601200\t0
2\t1\t7\t1\thost a\t0\t1042601200\t1042602400\t0
3\t1\t7\t1\thost a\t1\t1042602400\t1042603600\t0
4\t1\t9\t1\thost b\t1\t1042601200\t1042602400\t0
5\t2\t9\t1\thost b\t1\t1042602400\tNULL\t0
"""


def test_the_failure_trace_archive(trace):
    sessions = [[(0, 1200), (2400, 3600)], [(1200, math.inf)], [(0, 1200), (2400, 3600)]]
    archive = {"layout": "failure-trace-archive", "assign": "round-robin"}
    assert played(trace(EVENTS, **archive)) == sessions
    assert played(trace(EVENTS.partition("\n")[2], **archive)) == sessions
    assert played(trace(EVENTS.replace("end_time", "stop_time"), **archive)) == sessions
    with pytest.raises(BadParameterError, match=r"trace\.csv:2: expected an event"):
        trace(EVENTS.partition("\n")[0] + "\n1\t2\n", **archive)
    with pytest.raises(BadParameterError, match="assign = "):
        trace(EVENTS, layout="failure-trace-archive").require(NAMES)


CLIENTS = {
    1: {"duration": 211, "active": [10, 50], "inactive": [20, 60], "finish_time": 100, "model": "phone"},
    2: {"duration": 211, "active": [0, 80], "inactive": [30, 100], "finish_time": 100, "model": "phone"},
    3: {"duration": 211, "active": [0], "inactive": [100], "finish_time": 100, "model": "phone"},
}


@pytest.mark.parametrize("content", [pickle.dumps(CLIENTS), json.dumps(CLIENTS).encode()], ids=["pickle", "JSON"])
def test_fedscale_begins_anew(tmp_path, content):
    path = tmp_path / "client_behave_trace"
    path.write_bytes(content)
    churn = registry.build("trace", {"file": str(path), "layout": "fedscale", "assign": "round-robin"})
    assert played(churn, until_s=200) == [
        [(10, 20), (50, 60), (110, 120), (150, 160)],
        [(0, 30), (80, 130), (180, 230)],
        [(0, math.inf)],
    ]


def test_nothing_in_a_pickle_is_run(tmp_path):
    path = tmp_path / "client_behave_trace"
    path.write_bytes(pickle.dumps({1: Path("x")}))
    with pytest.raises(BadParameterError, match=r"not a FedScale trace.*pathlib") as caught:
        registry.build("trace", {"file": str(path), "layout": "fedscale"})
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("peer,start_s,end_s\n0,1/2/2024,2/2/2024\n", r":2: .*1/2/2024.*Set order"),
        (EPOCH.replace("00,", "00000,").replace("00\n", "00000\n"), ':2: start_s = 1714550400000 .* set unit = "ms"'),
        ("peer,start_s,end_s\n0,45413.25,45413.75\n", ': .* set unit = "d"'),
        ("peer;start_s;end_s\n0;1,234;5\n", ":2: is 1,234 1234 or 1.234"),
        ("peer,start_s,end_s\n0,5,\n", r":2: end_s is empty.* inf"),
        ("host,up,down\n0,5,6\n", r".* set peer, start and end"),
        ("peer,start_s,end_s\n0,2024-02-31,2024-03-01\n", ":2: start_s must be seconds, .* got '2024-02-31'"),
        ("", ": no session in it"),
        ("peer,start_s,end_s\n", ": no session in it"),
        ("0,1,2\n", r":1: .*peer,start_s,end_s.*'0,1,2'.*'peer' occurs 0 times"),
        ("peer,start_s,end_s,peer\n", r":1: .*'peer' occurs 2 times"),
        ("peer,start_s,end_s\n0,1\n", ":2: expected peer, start_s, end_s, got '0,1'"),
        ("peer,start_s,end_s\n,1,2\n", r":2: .*name.*empty"),
        ("peer,start_s,end_s\n0,1,2\n\n0,x,2\n", r":4: start_s .*'x'"),
        ("peer,start_s,end_s\n0,-1,2\n", r":2: start_s .*'-1'"),
        ("peer,start_s,end_s\n0,1,nan\n", r":2: end_s .*'nan'"),
        ("peer,start_s,end_s\n0,inf,inf\n", ":2: start_s must be finite"),
        ("peer,start_s,end_s\n0,5,4\n", ":2: end_s must be later than start_s = 5, got 4"),
        ("peer,start_s,end_s\n0,5,5\n", ":2: end_s must be later than start_s = 5, got 5"),
        (
            "peer,start_s,end_s\n0,5,9\n1,0,50\n00,1,6\n",
            r":2: peer '0' .* 5 s.* 6 s.*line 4",
        ),
        ("peer,start_s,end_s\n0,0,inf\n0,9,10\n", r":3: peer '0' .* 9 s.* inf s.*line 2"),
        ("peer,start_s,end_s\n0,5,9\n0,5,6\n", r":2: peer '0' .* 5 s.* 6 s.*line 3"),
    ],
)
def test_what_is_wrong_is_said_with_its_line(trace, text, complaint):
    with pytest.raises(BadParameterError, match=rf"trace\.csv{complaint}") as caught:
        trace(text)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("peer,start_s,end_s\n0,1,2\npeer-9,1,2\n", r":3: peer 'peer-9' .*3 peers"),
        ("peer,start_s,end_s\n3,1,2\n", r":2: peer '3' .*3 peers"),
        ("peer,start_s,end_s\n1,1,2\n", None),
        ("peer,start_s,end_s\n1,1,2\npeer-1,3,4\n", ":3: peers '1' and 'peer-1' are the same"),
        ("peer,start_s,end_s\n²,1,2\n", ":2: peer '²' is none of"),
        ("peer,start_s,end_s\n٣,1,2\n", ":2: peer '٣' is none of"),
    ],
)
def test_who_is_in_the_trace_must_be_in_the_population(trace, text, complaint):
    churn = trace(text)
    if complaint is None:
        churn.require(NAMES)
        return
    with pytest.raises(BadParameterError, match=rf"trace\.csv{complaint}"):
        churn.require(NAMES)
    trace(text, assign="shuffled").require(NAMES)


def test_files_that_cannot_be_read_are_refused(tmp_path):
    with pytest.raises(BadParameterError, match=r"none\.csv: .*No such file"):
        registry.build("trace", {"file": str(tmp_path / "none.csv")})
    (tmp_path / "bytes.csv").write_bytes(b"peer,start_s,end_s\n\xff,1,2\n")
    with pytest.raises(BadParameterError, match=r"bytes\.csv:2: not UTF-8"):
        registry.build("trace", {"file": str(tmp_path / "bytes.csv")})
    (tmp_path / "huge.csv").write_text("peer,start_s,end_s\n" + "x" * 200_000 + ",1,2\n")
    with pytest.raises(BadParameterError, match=r"huge\.csv: not a CSV file"):
        registry.build("trace", {"file": str(tmp_path / "huge.csv")})


def test_a_huge_file_is_refused_before_it_is_read(tmp_path):
    path = tmp_path / "trace.csv"
    with path.open("wb") as file:
        file.truncate(300 * 1024**2)
    with pytest.raises(BadParameterError, match=r"trace\.csv: is larger than 256 MiB"):
        registry.build("trace", {"file": str(path)})
