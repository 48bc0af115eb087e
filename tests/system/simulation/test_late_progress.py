"""CO2, DiLoCoX, MT-DAO and FedCompass: the simulator and the daemon's shells give the same bits."""

import pytest

from tests.netsim.conformance.drivers import play_under_the_heap, play_under_trio
from tests.netsim.virtual.worlds import with_slow
from tests.system.simulation.test_two_drivers import setting

OVERLAP = {"speeds": [1.0, 1.31, 0.77], "quorum": 1.0, "protocol": {"overlap": 1.0}}
CO2 = {"algorithm": {"name": "shared-progress", "model_every": 3}, "outer": {"name": "co2"}}
CASES = {
    "dilocox": {
        **OVERLAP,
        "method": {
            "algorithm": {"name": "dilocox", "rank": 4, "model_every": 3, "window": 1, "energy": 0.5},
            "outer": {"name": "diloco"},
        },
    },
    "co2 with running statistics": {**OVERLAP, "has_own_task": True, "method": CO2},
    "mt-dao": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "method": {"algorithm": {"name": "des-loc", "mean_every": 1, "squares_every": 1}, "step": {"name": "qh-adam"}},
    },
    "fedcompass": {
        "total": 6,
        "speeds": [1.0, 3.7, 1.1, 0.59],
        "quorum": 1.0,
        "deadline_s": 0.5,
        "method": {
            "local_steps": 5,
            "step_count": {"name": "compass", "round_s": 1.2, "least_share": 0.4},
            "weights": {"name": "product", "factors": [{"name": "uniform"}, {"name": "staleness"}]},
            "outer": {"name": "average", "lr": 0.9},
        },
    },
}


@pytest.mark.parametrize("case", with_slow(CASES, set(CASES) - {"dilocox"}))
async def test_both_drivers_give_the_same(case, tmp_path, autojump_clock):
    one = setting(tmp_path, **CASES[case])
    heap = play_under_the_heap(one)
    trio = await play_under_trio(one)
    assert heap.transcripts == trio.transcripts
    assert heap.models == trio.models
