"""MoDeST with real daemons: a sample trains in each round, and most of the swarm can be killed."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from netsim.local_swarm import LocalDaemon, LocalSwarm, log_events
from netsim.scenario.reading import scenario_of
from netsim.virtual.run import run_scenario
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from tests.processes.whole_run import until
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
GUARD_S = 240  # only reached when something hangs
STEP = {"name": "sgd", "lr": 0.1, "momentum": 0.9}
QUICK = {"ping_timeout_s": 2.0, "aggregation_timeout_s": 10.0, "watchdog_s": 15.0}


def swarm_file(number: int, sample: int, total: int = 0) -> SwarmFile:
    return SwarmFile(
        name="sampled",
        task=ComponentSpec("digits-mlp", {"hidden": 32}),
        topology=ComponentSpec("regular", {"degree": 4}),
        protocol=ComponentSpec("modest", {"sample": sample, **QUICK}),
        method=MethodSettings(local_steps=5, batch_size=32, step=ComponentSpec("sgd", {"lr": 0.1, "momentum": 0.9})),
        rounds=RoundSettings(total=total, start_members=number),
    )


def averages(daemons: Sequence[LocalDaemon]) -> list[dict[str, Any]]:
    """Return what the log says of each average, in the order of rounds."""
    lines = [line for daemon in daemons for line in log_events(daemon.log_path, ("averaged",))]
    return sorted(lines, key=lambda line: line["round"])


def newest_round(daemons: Sequence[LocalDaemon]) -> int:
    return max((line["round"] for line in averages(daemons)), default=0)


def test_a_sample_learns_for_all_and_two_of_six_go_on_alone(tmp_path: Path) -> None:
    with LocalSwarm(tmp_path / "peers", swarm_file(6, sample=3), 6, data=DataSettings(alpha=10.0)) as swarm:
        swarm.start()
        until(lambda: newest_round(swarm.daemons) >= 20, swarm)
        found = averages(swarm.daemons)
        assert max(line["accuracy"] for line in found) > 0.8
        assert {line["num_models"] for line in found} == {2}, "⌊3 · 0.8⌋, however loaded the machine"
        for daemon in swarm.daemons[2:]:
            daemon.kill()
        left = swarm.daemons[:2]
        before = newest_round(swarm.daemons)
        until(lambda: newest_round(left) >= before + 5, swarm)


@pytest.mark.slow
def test_sixteen_learn_as_in_simulation_and_go_on_when_four_of_five_are_killed(tmp_path: Path) -> None:
    rounds, sample = 60, 5
    simulated: list[float] = []
    for seed in (1, 2, 3):
        scenario = scenario_of(
            {
                "name": "sampled",
                "seeds": [seed],
                "peers": {"count": 16},
                "task": {"name": "digits-mlp", "hidden": 32},
                "protocol": {"name": "modest", "sample": sample, **QUICK},
                "method": {"local_steps": 5, "batch_size": 32, "step": STEP},
                "rounds": {"total": rounds},
            },
            "sampled",
        )
        found: list[float] = []
        run_scenario(
            scenario, seed, tmp_path / f"simulated-{seed}", on_row=lambda row, _, to=found: to.append(row.accuracy_mean)
        )
        simulated.append(found[-1])
    with LocalSwarm(tmp_path / "peers", swarm_file(16, sample), 16, data=DataSettings()) as swarm:
        swarm.start()
        until(lambda: newest_round(swarm.daemons) >= rounds, swarm)
        last = [line["accuracy"] for line in averages(swarm.daemons) if rounds - 5 < line["round"] <= rounds]
        assert sum(last) / len(last) > min(simulated) - 0.02
        for daemon in swarm.daemons[3:]:
            daemon.kill()
        before = newest_round(swarm.daemons)
        until(lambda: newest_round(swarm.daemons[:3]) >= before + 10, swarm)
