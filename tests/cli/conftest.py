"""The command line in a folder of its own."""

import io
from collections.abc import Callable
from pathlib import Path

import pytest

from peer.cli.main import exit_code_of
from peer.errors import ConfigError, TrainerError
from peer.train.client.settings import TrainConfig
from peer.train.client.trial import Trial
from tests.cli.clinic import write_clinic

Says = Callable[..., str]


@pytest.fixture
def says(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Says:
    """Run the command line in an empty folder; return what it prints, or the line with which it fails."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MURMURATION_PASSPHRASE", raising=False)

    def says(*words: str, code: int = 0, given: str = "") -> str:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(given.encode())))
        found = exit_code_of(list(words))
        printed = capsys.readouterr()
        assert found == code, printed.err
        return printed.out if code == 0 else printed.err.removeprefix("murmuration: ").rstrip("\n")

    return says


@pytest.fixture
def clinic(says: Says, monkeypatch: pytest.MonkeyPatch) -> Says:
    """A folder with the team's files; tasks are tried in this process."""
    write_clinic(Path())
    try_tasks_here(monkeypatch)
    return says


def try_tasks_here(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare each trial a new process, whose import of torch takes seconds."""
    monkeypatch.setattr("peer.planning.trial.run_trial", tried_here)
    monkeypatch.setattr("peer.cli.swarm.drafting.prepare_trial", lambda: None)


def tried_here(
    config: TrainConfig, *, fits_batches: bool = False, compares_rates: bool = False, temporary: Path | None = None
) -> Trial:
    from peer.train.trainer.trial_worker import TrialTrainer

    try:
        return TrialTrainer(config, fits_batches=fits_batches).result(compares_rates=compares_rates)
    except TrainerError as error:
        raise ConfigError(str(error)) from error
