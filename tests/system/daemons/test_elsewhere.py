"""Real daemons whose Python lacks what only Linux has: they exchange models all the same."""

import os
import shutil
from pathlib import Path

import pytest

from netsim.local_swarm import LocalSwarm
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import RoundSettings, SwarmFile
from tests.elsewhere import missing_names
from tests.processes.whole_run import run_to_the_end
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_they_mix_the_models_that_they_receive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site").mkdir()
    shutil.copy(missing_names.__file__, tmp_path / "site" / "sitecustomize.py")
    paths = [str(tmp_path / "site"), str(Path(__file__).parents[3]), os.environ.get("PYTHONPATH", "")]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, paths)))
    file = SwarmFile(
        name="elsewhere",
        task=ComponentSpec("digits-mlp", {"hidden": 8}),
        rounds=RoundSettings(total=1, start_members=2, quorum=1.0, deadline_s=30.0),
    )
    with LocalSwarm(tmp_path / "peers", file, 2, data=DataSettings()) as swarm:
        run_to_the_end(swarm)
        for daemon in swarm.daemons:
            status = daemon.status()
            assert status is not None
            assert [row.mixed_last for row in status.neighbours] == [True]
