"""Three daemons that fetch how the public copies of their neighbours moved; one is killed and comes back."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from netsim.local_swarm import LocalSwarm, round_lines
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.store.tensor_file import snapshot_size
from tests.processes.whole_run import is_done
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
HIDDEN = 256
ROUNDS = 25
KILLED_IN = 5


@pytest.mark.slow
def test_they_learn_with_a_fraction_of_the_bytes_though_one_loses_its_copies(tmp_path: Path) -> None:
    file = SwarmFile(
        name="differences",
        task=ComponentSpec("digits-mlp", {"hidden": HIDDEN}),
        topology=ComponentSpec("complete"),
        method=MethodSettings(
            algorithm=ComponentSpec("choco", {"codec": {"name": "top-k", "ratio": 0.02}, "gamma": 0.2}),
            step=ComponentSpec("sgd", {"lr": 0.2, "momentum": 0.5}),
        ),
        rounds=RoundSettings(total=ROUNDS, start_members=3, quorum=1.0, deadline_s=20.0, interval_s=0.5),
        membership=MembershipSettings(probe_interval_s=0.5, probe_timeout_s=0.25),
    )
    with LocalSwarm(tmp_path / "peers", file, 3, data=DataSettings()) as swarm:
        swarm.start()
        victim = swarm.daemons[-1]

        def wait(condition: Callable[[], bool]) -> None:
            deadline = time.monotonic() + GUARD_S
            while not condition():
                assert time.monotonic() < deadline, "\n".join(daemon.log_tail(10) for daemon in swarm.daemons)
                time.sleep(0.1)

        wait(lambda: any(line["round"] >= KILLED_IN for line in round_lines(victim.log_path)))
        victim.kill()
        victim.start()
        wait(lambda: all(is_done(daemon) for daemon in swarm.daemons))
        plain = snapshot_size(65 * HIDDEN + 10 * (HIDDEN + 1))
        for daemon in swarm.daemons:
            status = daemon.status()
            assert status is not None
            assert not {"bad_file", "wrong_shape", "not_finite", "norm_too_large"} & set(status.faults)
            assert status.events.get("copies_strayed", 0) == 0
            assert status.events["copies_moved"] > 10, "also who comes back fetches differences, after the first copies"
            assert status.events.get("copies_fetched", 0) <= 3
            if daemon is not victim:
                assert status.bytes_in < 0.15 * status.events["models_received"] * plain
            assert list(round_lines(daemon.log_path))[-1]["accuracy_mixed"] > 0.8
