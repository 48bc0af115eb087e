"""Shares that are given away: heap and trio give the same ones at the same times, and the same bytes of all models."""

import pytest

from netsim.scenario.reading import scenario_of, swarm_of
from tests.netsim.conformance.drivers import Setting
from tests.netsim.conformance.push_drivers import play_under_the_heap, play_under_trio

STEP = {"name": "sgd", "lr": 0.1, "momentum": 0.5}
SPEEDS = [1.0, 1.31, 0.77, 1.13, 0.59]


def setting(
    folder, *, speeds=SPEEDS, total=0, step=STEP, time_s=7.123, family="ring", sampler="static", method=None, **protocol
):
    scenario = scenario_of(
        {
            "name": "conformance",
            "seeds": [7],
            "peers": {"count": len(speeds)},
            "topology": {"family": {"name": family}, "sampler": {"name": sampler}},
            "protocol": {"name": "pushes", **protocol},
            "method": {
                "local_steps": 2,
                "batch_size": 8,
                "step": step,
                "algorithm": {"name": "push-sum"},
                **(method or {}),
            },
            "rounds": {"total": total},
            "stop": {"time_s": time_s},
            "links": {"latency_s": {"name": "uniform", "low": 0.02, "high": 0.05}},
            "world": {"step_s": {"name": "constant", "value": 1.0}, "spread": 0.0},
        },
        "conformance",
    )
    return Setting(scenario, swarm_of(scenario), speeds, folder)


CASES = {
    "four rounds: who is done goes on without local steps": {"total": 4, "time_s": 5.123},
    "two receivers, several shares under way, half precision": {
        "count": 2,
        "window": 3,
        "is_paced": False,
        "method": {"codec": {"name": "half"}},
    },
    "the receiver that a sampler draws, then its next one; first weights of each peer's own": {
        "sampler": "one-peer-exponential",
        "method": {"first_weights": "own"},
    },
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", CASES)
async def test_both_drivers_give_the_same(case, tmp_path, autojump_clock):
    one = setting(tmp_path, **CASES[case])
    heap, unit_s = play_under_the_heap(one)
    trio = await play_under_trio(one, unit_s)
    assert heap.transcripts == trio.transcripts
    assert heap.models == trio.models
    assert sum(map(len, heap.transcripts.values())) > 10
    assert len(set(heap.models.values())) == len(SPEEDS)
