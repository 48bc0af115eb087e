"""A straggler checks snapshots while it mixes, and skips rounds: the simulator and the daemon's shells still agree."""

import pytest

from tests.netsim.conformance.drivers import play_under_the_heap, play_under_trio
from tests.netsim.virtual.worlds import with_slow
from tests.system.simulation.test_late_progress import CO2
from tests.system.simulation.test_two_drivers import setting

STRAGGLER = {"total": 6, "speeds": [1.0, 9.7, 1.1], "quorum": 1.0, "max_age_rounds": 1}
OVERLAP = {"protocol": {"overlap": 1.0}}
D2 = {"algorithm": {"name": "d2"}, "step": {"name": "sgd", "lr": 0.05}}
CASES = {  # the settings, and the last mix of the straggler
    "d2": ({"method": D2}, "5 -> 6 at 58.200000: p0@5(0) p2@5(0), quorum"),
    "co2": ({"method": CO2, **OVERLAP}, "5 -> 6 at 58.200000: p0@6(0) p2@6(0), quorum"),
    "overlap": ({"total": 8, **OVERLAP}, "7 -> 8 at 58.200000: p0@8(0) p2@8(0), quorum"),  # it skips rounds 5 and 6
}


@pytest.mark.parametrize("case", with_slow(CASES, {"co2"}))
async def test_both_drivers_give_the_same(case, tmp_path, autojump_clock):
    settings, line = CASES[case]
    one = setting(tmp_path, **STRAGGLER | settings)
    heap = play_under_the_heap(one)
    trio = await play_under_trio(one)
    assert heap.transcripts == trio.transcripts
    assert heap.models == trio.models
    assert trio.transcripts["p1"][-1] == line
