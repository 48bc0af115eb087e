"""Exchanges in pairs: the heap and trio give the same ones at the same times, and the same bytes of all models."""

import pytest

from netsim.scenario.reading import scenario_of, swarm_of
from tests.netsim.conformance.drivers import Setting
from tests.netsim.conformance.pair_drivers import play_under_the_heap, play_under_trio
from tests.netsim.virtual.worlds import with_slow

RING = {"name": "ring"}
STEP = {"name": "sgd", "lr": 0.1, "momentum": 0.5}


def setting(
    folder, *, speeds, algorithm, step=STEP, topology=RING, latency_s=(0.02, 0.05), codec=None, time_s=9.123, **protocol
):
    """Under this seed nobody meets before it has trained: of models that are alike the daemon fetches nothing."""
    scenario = scenario_of(
        {
            "name": "conformance",
            "seeds": [7],
            "peers": {"count": len(speeds)},
            "topology": {"family": topology},
            "protocol": {"name": "pairs", **protocol},
            "method": {
                "local_steps": 2,
                "batch_size": 8,
                "step": step,
                "algorithm": algorithm,
                **({} if codec is None else {"codec": {"name": codec}}),
            },
            "rounds": {"total": 0},
            "stop": {"time_s": time_s},
            "links": {"latency_s": {"name": "uniform", "low": latency_s[0], "high": latency_s[1]}},
            "world": {"step_s": {"name": "constant", "value": 1.0}, "spread": 0.0},
        },
        "conformance",
    )
    return Setting(scenario, swarm_of(scenario), speeds, folder)


SPEEDS = [1.0, 1.31, 0.77, 1.13, 0.59]
DADAO = {"name": "dadao", "mu": 1.0, "smoothness": 40.0}
CASES = {
    "ad-psgd": {"speeds": SPEEDS, "algorithm": {"name": "ad-psgd"}, "rate": 2.0},
    "a2cid2": {"speeds": SPEEDS, "algorithm": {"name": "acid", "chi1": 1.4, "chi2": 0.8}, "rate": 4.0},
    "a2cid2, fitted to the graph": {"speeds": SPEEDS, "algorithm": {"name": "acid"}, "rate": 4.0},
    "dadao, fitted to the graph": {"speeds": SPEEDS, "algorithm": DADAO, "step": {"name": "sgd", "lr": 0.1}},
    "dadao, steps wait for exchanges": {
        "speeds": SPEEDS,
        "algorithm": DADAO,
        "step": {"name": "sgd", "lr": 0.1},
        "latency_s": (0.1, 0.3),
        "time_s": 18.123,  # one exchange at a time
    },
    "dadao, optimal rates": {
        "speeds": SPEEDS,
        "algorithm": DADAO,
        "step": {"name": "sgd", "lr": 0.1},
        "topology": {"name": "star"},
        "rates": "optimal",
    },
    "noloco, half precision": {"speeds": SPEEDS, "algorithm": {"name": "noloco"}, "rate": 2.0, "codec": "half"},
    "several answers at once": {  # with a momentum: no two copies are alike, see above
        "speeds": SPEEDS,
        "algorithm": {"name": "acid", "chi1": 1.4, "chi2": 0.8},
        "rate": 4.0,
        "max_answers": 3,
    },
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", with_slow(CASES, {"a2cid2", "dadao, fitted to the graph", "dadao, optimal rates"}))
async def test_both_drivers_give_the_same(case, tmp_path, autojump_clock):
    one = setting(tmp_path, **CASES[case])
    heap, config, unit_s = play_under_the_heap(one)
    trio = await play_under_trio(one, config, unit_s)
    assert heap.transcripts == trio.transcripts
    assert heap.models == trio.models
    assert sum(map(len, heap.transcripts.values())) > 20
    assert len(set(heap.models.values())) == len(SPEEDS)


async def test_a_difference_would_be_seen(tmp_path, autojump_clock):
    """Time that passes a thousandth slower for the momentum."""
    one = setting(tmp_path, **{**CASES["a2cid2"], "speeds": SPEEDS[:3], "rate": 2.0})
    heap, config, unit_s = play_under_the_heap(one)
    trio = await play_under_trio(one, config, unit_s * (1 + 1e-3))
    assert heap.models != trio.models
