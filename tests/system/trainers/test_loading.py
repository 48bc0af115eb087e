"""Samples that are read by processes of their own."""

import os
import signal
from pathlib import Path

import pytest
import torch
import trio
from torch.utils.data import Subset, TensorDataset, default_collate

from peer.errors import TrainerError
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import Train
from peer.train.data.loaders import BatchIndices, picked_loader
from tests.system.trainers.test_process import end_of, needs_pidfd
from tests.train.data.test_local_data import NOISY, rounds
from tests.train.team import opened, team
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes

STREAM = """
    class Stream(IterableDataset):
        def __iter__(self): return zip(*pairs(100))
    def data(path): return Stream()
"""
OWN_COLLATE = """
    def collate(samples):
        return torch.stack([x for x, _ in samples]), torch.tensor([int(y) for _, y in samples])
"""


@pytest.mark.parametrize("source", [NOISY + OWN_COLLATE, STREAM])
def test_how_many_processes_read_changes_no_bit(source: str, tmp_path: Path) -> None:
    """Classes of the team's file, samples that are changed at random, a stream that each process could read whole."""
    alone, helped = (opened(team(tmp_path / str(n), source, workers=n, local_steps=4)) for n in (0, 2))
    assert rounds(alone, 0, 3) == rounds(helped, 0, 3)


def test_what_fails_there_is_said_here(tmp_path: Path) -> None:
    source = """
    class Broken(Dataset):
        def __len__(self): return 40
        def __getitem__(self, index):
            if torch.utils.data.get_worker_info(): raise ValueError("a sample is upside down")
            return torch.zeros(4), 1
    def data(path): return Broken()
    """
    trainer = opened(team(tmp_path, source, workers=1))
    with pytest.raises(TrainerError, match=r"^reading data: ValueError: a sample is upside down \(task\.py:\d+ in"):
        trainer.train(0)


def test_data_that_cannot_be_sent_there(tmp_path: Path) -> None:
    source = """
    def data(path):
        class Hidden(Dataset):
            def __len__(self): return 40
            def __getitem__(self, index): return torch.zeros(4), 1
        return Hidden()
    """
    trainer = opened(team(tmp_path, source, workers=1))
    with pytest.raises(TrainerError, match=r"other processes .*train\.workers = 0"):
        trainer.train(0)


# Each line is one write, because two processes share the pipe.
TELLING = """
    class Telling(Dataset):
        def __len__(self): return 40
        def __getitem__(self, index):
            import os
            if torch.utils.data.get_worker_info(): os.write(1, b"read by %d\\n" % os.getpid())
            return torch.zeros(4), 1
    def data(path): return Telling()
"""


def test_rows_of_tensors_are_taken_at_once() -> None:
    """They are what samples one by one give."""
    samples = Subset(TensorDataset(torch.randn(20, 3), torch.arange(20)), range(3, 20, 2))
    picks = [BatchIndices([4, 0], 0), BatchIndices([7], 0)]
    one_by_one = picked_loader(samples, picks, default_collate)
    at_once = picked_loader(samples, picks, default_collate, is_stacked=True)
    for expected, found in zip(one_by_one, at_once, strict=True):
        assert all(torch.equal(*parts) for parts in zip(expected, found, strict=True))


@needs_pidfd
async def test_they_end_with_the_trainer(tmp_path: Path) -> None:
    """However it dies."""
    lines: list[str] = []
    executor = ProcessExecutor(team(tmp_path, TELLING, workers=2), on_line=lines.append)
    try:
        await executor.open()
        await executor.do(Train(0))
        readers = {int(line.split()[-1]) for line in lines if line.startswith("read by")}
        assert len(readers) == 2
        assert executor.pid is not None
        os.kill(executor.pid, signal.SIGKILL)
    finally:
        await executor.aclose()
    with trio.fail_after(OTHERS_GUARD_S):
        for reader in readers:
            await end_of(reader)
