"""Files in the folder where somebody types a command are that person's own, whatever they are called."""

import random
from pathlib import Path

import pytest

from netsim.demo.alone import training_alone
from netsim.experiments import running
from netsim.local_swarm import LocalSwarm
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, SwarmFile
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes

SWARM = SwarmFile(name="here", task=ComponentSpec("digits-mlp", {"hidden": 2}), method=MethodSettings(batch_size=512))


@pytest.fixture(autouse=True)
def folder_of_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("aggregation", "murmuration", "netsim", "peer", "random", "topology", "torch"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('a file of somebody else was run')\n")
    monkeypatch.chdir(tmp_path)


def test_daemons_start(tmp_path: Path) -> None:
    with LocalSwarm(tmp_path / "peers", SWARM, 1, data=DataSettings(), trains=False) as swarm:
        assert swarm.start().startswith("/ip4/127.0.0.1/")


@pytest.mark.slow
def test_devices_train_alone(tmp_path: Path) -> None:
    [daemon] = LocalSwarm(tmp_path / "peers", SWARM, 1, data=DataSettings()).daemons
    with training_alone(daemon.folder / "swarm.toml", "", [daemon.folder], tmp_path / "alone.log") as process:
        assert process.wait() == 0


def test_workers_of_simulations_start() -> None:
    with running._without_working_folder(), running._executor(1, "") as executor:
        assert executor.submit(random.Random, 1).result(timeout=60).random() == random.Random(1).random()
