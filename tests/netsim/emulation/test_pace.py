"""The table of returns, and the warnings of a machine that could not keep the pace."""

from types import SimpleNamespace

import msgspec
import pytest

from netsim.results.pace import pace_warnings, return_rows
from netsim.results.run_folder import LiveRecord, RunPeer
from tests.wording import mentions

RELEASED = {
    "world": "processes", "began": "", "machine": "", "cores": 2, "load_mean": 1.0, "load_max": 30.0, "libp2p": "",
    "peer_ids": ["a", "b"],
}  # fmt: skip
LATE = [{"peer": 0, "planned_s": 35.0, "online_s": 54.0}, {"peer": 1, "planned_s": 35.0}]


def record(**changes):
    peers = [RunPeer(id="peer-0", group="", samples=1, node="Bern"), RunPeer(id="peer-1", group="", samples=1)]
    live = msgspec.convert(RELEASED | changes, LiveRecord)
    return SimpleNamespace(live=live, peers=peers, outcome=SimpleNamespace(at_s=60.0))


def test_each_return_has_its_planned_and_its_real_time():
    assert return_rows(record(returns=LATE)) == [
        ("Bern", "35.0 s", "54.0 s", "19.0 s"),
        ("peer-1", "35.0 s", "never", "-"),
    ]
    with pytest.raises(msgspec.ValidationError, match="does not exist"):
        record(returns=[{"peer": 2, "planned_s": 1.0}])


def test_a_punctual_run_an_old_one_and_a_simulation_have_no_warning():
    punctual = record(returns=[{"peer": 0, "planned_s": 35.0, "online_s": 37.0}], slowdown=1.2, event_delay_s=0.5)
    for one in (punctual, record(), SimpleNamespace(live=None)):
        assert pace_warnings(one) == []
    assert return_rows(SimpleNamespace(live=None)) == []


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"slowdown": 3.04}, "3.0 times … raise world.step_s"),
        ({"returns": LATE[:1]}, "1 of 1 returns … 19.0 s late"),
        ({"returns": LATE[1:]}, "1 of 1 returns never"),
        ({"late_rounds": [[2, 12]]}, "round 2 came in round 12"),
        ({"event_delay_s": 4.0}, "events … 4.0 s after"),
        ({"load_mean": 21.9}, "21.9 on 2 cores"),
    ],
)
def test_each_way_to_fall_behind_has_a_warning(changes, words):
    (warning,) = pace_warnings(record(**changes))
    assert mentions(warning, words)
