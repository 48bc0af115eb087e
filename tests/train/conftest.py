import threading

import pytest

from tests.store.small_disk import small_disk
from tests.train.resting import resting

__all__ = ["resting", "small_disk"]


@pytest.fixture(autouse=True)
def checkpoints_are_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """A trainer that a test lets go has written its checkpoint before the next one in that folder looks for it."""
    from peer.train.trainer.checkpoint import CheckpointWriter  # here: it imports torch

    newest = CheckpointWriter.newest

    def wait_and_find(saving: CheckpointWriter) -> object:
        for thread in threading.enumerate():
            if thread.name == "checkpoint":
                thread.join()
        return newest(saving)

    monkeypatch.setattr(CheckpointWriter, "newest", wait_and_find)
