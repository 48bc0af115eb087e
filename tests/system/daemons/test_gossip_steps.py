"""Five daemons on a ring that exchange three times a round, over real connections."""

from pathlib import Path

import pytest

from netsim.local_swarm import LocalSwarm, round_lines
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from tests.processes.whole_run import run_to_the_end
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
ROUNDS, GOSSIP_STEPS = 4, 3


def test_models_come_together_within_a_round(tmp_path: Path) -> None:
    file = SwarmFile(
        name="often",
        task=ComponentSpec("digits-mlp", {"hidden": 16}),
        topology=ComponentSpec("ring"),
        method=MethodSettings(
            step=ComponentSpec("sam", {"lr": 0.1, "momentum": 0.9, "rho": 0.05}),
            algorithm=ComponentSpec("accelerated-gossip", {"second_eigenvalue": 0.6}),
            gossip_steps=GOSSIP_STEPS,
        ),
        rounds=RoundSettings(total=ROUNDS, start_members=5, quorum=1.0, deadline_s=GUARD_S),
    )
    with LocalSwarm(tmp_path / "peers", file, 5, data=DataSettings()) as swarm:
        run_to_the_end(swarm)
        for daemon in swarm.daemons:
            lines = list(round_lines(daemon.log_path))
            steps = [(line["round"], line["gossip_step"]) for line in lines]
            assert steps == [(round, step) for round in range(ROUNDS) for step in range(GOSSIP_STEPS)]
            num_mixed = [line["num_mixed"] for line in lines]
            assert max(num_mixed) == 2
            assert sum(num_mixed) > 1.5 * len(lines)  # a busy machine may lose a link for a moment
    apart = [line["disagreement"] for daemon in swarm.daemons for line in round_lines(daemon.log_path)]
    first, last = apart[::GOSSIP_STEPS], apart[GOSSIP_STEPS - 1 :: GOSSIP_STEPS]
    assert sum(last) < 0.5 * sum(first)
