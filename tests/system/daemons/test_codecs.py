"""Four daemons that send models in a byte an entry, and train while those travel."""

from pathlib import Path

import pytest

from netsim.local_swarm import LocalSwarm, round_lines
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.store.tensor_file import snapshot_size
from tests.processes.whole_run import until_done
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from topology.registry import ComponentSpec

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
HIDDEN = 256
ROUNDS = 8


def test_they_learn_with_a_quarter_of_the_bytes(tmp_path: Path) -> None:
    file = SwarmFile(
        name="coded",
        task=ComponentSpec("digits-mlp", {"hidden": HIDDEN}),
        topology=ComponentSpec("complete"),
        protocol=ComponentSpec("rounds", {"overlap": 0.5}),
        method=MethodSettings(
            codec=ComponentSpec("block-quant"), step=ComponentSpec("sgd", {"lr": 0.2, "momentum": 0.5})
        ),
        rounds=RoundSettings(total=ROUNDS, start_members=4, quorum=1.0, deadline_s=GUARD_S),
        membership=MembershipSettings(probe_interval_s=2.0, probe_timeout_s=1.0),
    )
    with LocalSwarm(tmp_path / "peers", file, 4, data=DataSettings()) as swarm:
        swarm.start()
        until_done(swarm.daemons, swarm)
        plain = snapshot_size(65 * HIDDEN + 10 * (HIDDEN + 1))
        for daemon in swarm.daemons:
            status = daemon.status()
            assert status is not None
            assert not {"bad_file", "wrong_shape", "not_finite", "norm_too_large"} & set(status.faults)
            received = status.events["models_received"] * plain
            assert 0.2 * received < status.bytes_in < 0.4 * received  # what goes around a model is in it, too
            lines = list(round_lines(daemon.log_path))
            assert [line["num_mixed"] for line in lines[:-1]] == [3] * (len(lines) - 1)
            assert lines[-1]["accuracy_mixed"] > 0.85
