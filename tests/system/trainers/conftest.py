import pytest

from tests.cli.conftest import clinic, says
from tests.train.conftest import checkpoints_are_whole, resting, small_disk

__all__ = ["checkpoints_are_whole", "clinic", "no_version_comes", "resting", "says", "small_disk"]


@pytest.fixture(autouse=True)
def no_version_comes(monkeypatch):
    """These tests have no daemon, so a script's last lines need not wait."""
    monkeypatch.setattr("peer.train.client.script_executor.VERSION_WAIT_S", 0.0)
