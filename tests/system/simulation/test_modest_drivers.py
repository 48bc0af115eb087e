"""MoDeST under the heap and under trio: the same samples train at the same times, and the same bytes come of it."""

import pytest

from netsim.scenario.reading import scenario_of, swarm_of
from tests.netsim.conformance.drivers import Setting
from tests.netsim.conformance.modest_drivers import play_under_the_heap, play_under_trio

SPEEDS = [1.0, 1.31, 0.77, 1.13, 0.59, 0.91, 1.47, 0.83]


def setting(folder, codec=None, **protocol):
    scenario = scenario_of(
        {
            "name": "conformance",
            "seeds": [3],
            "peers": {"count": len(SPEEDS)},
            "topology": {"family": {"name": "complete"}},
            "protocol": {"name": "modest", **protocol},
            "method": {
                "local_steps": 2,
                "batch_size": 8,
                "step": {"name": "sgd", "lr": 0.1, "momentum": 0.5},
                **({} if codec is None else {"codec": {"name": codec}}),
            },
            "rounds": {"total": 8},
            "links": {"latency_s": {"name": "uniform", "low": 0.02, "high": 0.05}},
            "world": {"step_s": {"name": "constant", "value": 1.0}, "spread": 0.0},
        },
        "conformance",
    )
    return Setting(scenario, swarm_of(scenario), SPEEDS, folder)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "protocol",
    [
        {"sample": 3, "success_fraction": 1.0},
        pytest.param({"sample": 4}, marks=pytest.mark.slow),
        {"sample": 4, "aggregators": 2, "codec": "half"},
    ],
    ids=["all are waited for", "one in four is not", "two aggregators, half precision"],
)
async def test_both_drivers_give_the_same(protocol, tmp_path, autojump_clock):
    one = setting(tmp_path, **protocol)
    heap = play_under_the_heap(one)
    trio = await play_under_trio(one)
    assert heap == trio[: len(heap)]  # which ends as soon as one peer has the result
    assert len([line for line in heap if "averages" in line]) >= 8
