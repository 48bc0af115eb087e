"""A process that starts early runs a trial, and then trains like a new one."""

import os
import signal
from contextlib import aclosing
from pathlib import Path

import msgspec
import psutil
import pytest

from peer.config.peer_file import DataSettings
from peer.errors import ConfigError, TrainerError
from peer.train.client.prewarming import PrewarmedTrainer, environment_for
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import Train
from peer.train.client.settings import TrainConfig
from peer.train.client.trial import prewarm_trial, run_trial
from peer.train.client.worker_process import _for_script
from tests.train.forked import fork_trainers
from tests.train.samples import digits
from topology.registry import ComponentSpec

pytestmark = pytest.mark.processes


def table(folder: Path, name: str) -> TrainConfig:
    """Return settings with a table that has an unknown category, so that each reader prints a note."""
    rows = [f"{age},{'red' if age % 3 else 'blue'},{'yes' if age > 20 else 'no'}" for age in range(40)]
    (folder / "a.csv").write_text("\n".join(["age,colour,ill", *rows, "41,green,yes"]))
    columns = {"numbers": ["age"], "categories": {"colour": ["blue", "red"]}}
    task = ComponentSpec("table", {"target": "ill", "classes": ["no", "yes"], **columns})
    return msgspec.structs.replace(digits(folder / name), task=task, data=DataSettings(path=folder / "a.csv"))


async def test_the_process_of_a_trial_trains_like_a_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    fork_trainers(monkeypatch)
    async with aclosing(ProcessExecutor(table(tmp_path, "new"))) as new:
        await new.open()
        expected = await new.do(Train(0))
    capfd.readouterr()
    lines: list[str] = []
    with prewarm_trial(1) as prewarmed:
        assert run_trial(table(tmp_path, "trial")).samples > 0
        assert "green" in capfd.readouterr().err
        async with aclosing(
            ProcessExecutor(table(tmp_path, "spare"), prewarmed=prewarmed, on_line=lines.append)
        ) as executor:
            await executor.open()
            assert executor.pid == prewarmed.child.pid
            trained = await executor.do(Train(0))
            assert (trained.loss, trained.accuracy) == (expected.loss, expected.accuracy)
            assert any("green" in line for line in lines), "now the daemon logs the output"
            assert "green" not in capfd.readouterr().err

            os.kill(prewarmed.child.pid, signal.SIGKILL)
            with pytest.raises(TrainerError, match="killed by signal 9"):
                await executor.do(Train(1))
            await executor.open()
            assert executor.pid != prewarmed.child.pid


async def test_a_pause_before_the_first_round_ends_the_spare(tmp_path: Path) -> None:
    with PrewarmedTrainer.start(1) as prewarmed:
        await ProcessExecutor(digits(tmp_path), prewarmed=prewarmed).aclose()
        assert not psutil.pid_exists(prewarmed.child.pid)


@pytest.mark.parametrize("chosen", ["GOMP_SPINCOUNT", "OMP_WAIT_POLICY"])
def test_waiting_threads_spin_briefly_unless_the_user_chooses(chosen: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GOMP_SPINCOUNT", raising=False)
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    assert environment_for(2)["GOMP_SPINCOUNT"] == _for_script(Path())["GOMP_SPINCOUNT"] == "1000"
    monkeypatch.setenv(chosen, "0")
    assert "GOMP_SPINCOUNT" not in environment_for(2) | _for_script(Path())


def test_a_spare_that_dies_before_its_trial_is_reported(tmp_path: Path) -> None:
    with prewarm_trial(1) as prewarmed:
        os.kill(prewarmed.child.pid, signal.SIGKILL)
        with pytest.raises(ConfigError, match="killed by signal 9"):
            run_trial(digits(tmp_path))
