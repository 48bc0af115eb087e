"""Five daemons on a ring that exchange in two rounds out of six, and bring their models together at the end."""

from pathlib import Path

import pytest

from netsim.local_swarm import LocalSwarm, round_lines
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from tests.processes.whole_run import run_to_the_end
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
ROUNDS, MERGE = 6, 8


def test_few_exchanges_and_a_merge_of_all(tmp_path: Path) -> None:
    file = SwarmFile(
        name="seldom",
        task=ComponentSpec("digits-mlp", {"hidden": 16}),
        topology=ComponentSpec("ring"),
        protocol=ComponentSpec("rounds", {"schedule": {"name": "every", "rounds": 3, "first": 1}, "merge": MERGE}),
        method=MethodSettings(step=ComponentSpec("sgd", {"lr": 0.1, "momentum": 0.9})),
        rounds=RoundSettings(total=ROUNDS, start_members=5, quorum=1.0, deadline_s=GUARD_S),
    )
    with LocalSwarm(tmp_path / "peers", file, 5, data=DataSettings()) as swarm:
        run_to_the_end(swarm)
        for daemon in swarm.daemons:
            lines = list(round_lines(daemon.log_path))
            assert [line["round"] for line in lines] == [1, 4, *range(ROUNDS, ROUNDS + MERGE)]
            assert all(line["num_mixed"] == 2 for line in lines)
            apart = [line["disagreement"] for line in lines]
            assert apart[-1] < 0.05 * apart[1]
