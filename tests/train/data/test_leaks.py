"""Held-out samples must not repeat training samples, or a notice says that they do."""

from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import IterableDataset, TensorDataset

from peer.config.editions import Edition
from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.readers.media import ImageFile
from peer.tasks.pretrained.sets import ImageSet
from peer.train.data.fingerprints import present_samples
from peer.train.data.leaks import leak_in
from peer.train.data.saved_split import SavedSplit
from peer.train.data.splits import held_out_mask, split_data
from tests.train.data.test_splits import Given, split
from tests.train.team import opened, team

RANDOM = torch.Generator().manual_seed(0)
ROWS = torch.randn(300, 5, generator=RANDOM)
WALK = torch.randn(600, 3, generator=RANDOM).cumsum(0)
TOKENS = torch.randint(500, (3000,), generator=RANDOM)


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def leak(samples):
    return leak_in(split(samples), reads_samples=True)


@pytest.mark.parametrize("form", [TensorDataset, lambda rows: [{"x": row.numpy()} for row in rows]])
def test_copies_follow_their_first_sample(form):
    sets = split(form(ROWS.repeat(3, 1)))
    first = np.flatnonzero(held_out_mask(ROWS, 0.1)).tolist()
    assert list(sets.held_out.indices) == [place + copy for copy in (0, 300, 600) for place in first]
    assert not leak_in(sets, reads_samples=True)


def test_copies_of_an_image_stay_together_under_other_names(tmp_path):
    files = [ImageFile(tmp_path / f"{number}-{copy}.png", ()) for number in range(40) for copy in range(3)]
    for place, file in enumerate(files):
        Image.new("L", (4, 4), place // 3).save(file.path)
    held_out = split(ImageSet(files, [0] * 120, None, None, stretches=False)).held_out.indices
    assert len(held_out) == 3 * len({place // 3 for place in held_out})


def test_a_stored_split_stays_and_its_copies_are_named(tmp_path):
    samples = TensorDataset(ROWS.repeat(3, 1))
    by_position = held_out_mask(samples, 0.1)
    SavedSplit().extended(present_samples(samples), by_position, 0.1).write(tmp_path)
    sets = split_data(Given(samples), DataSettings(path=Path("here")), Edition(), tmp_path)
    assert list(sets.held_out.indices) == np.flatnonzero(by_position).tolist()
    assert "are copies" in leak_in(sets, reads_samples=False)


def test_copies_in_a_stream_and_among_few_patterns_are_named():
    assert "are copies" in leak(Stream(ROWS.repeat_interleave(3, 0)))
    sets = split(TensorDataset(ROWS[:4].repeat(100, 1)))
    assert len({tuple(row.tolist()) for (row,) in sets.train}) == 4, "the model must see each pattern"
    assert "are copies" in leak_in(sets, reads_samples=False)


@pytest.mark.parametrize(
    "windows",
    [
        WALK.unfold(0, 16, 1),
        WALK.unfold(0, 8, 4).transpose(1, 2),
        WALK.unfold(0, 16, 2).transpose(1, 2).flatten(1),
        WALK[:, 0].unfold(0, 5, 1)[torch.randperm(596, generator=RANDOM)],
        TOKENS.unfold(0, 32, 8),
    ],
    ids=["channels first", "half", "flat", "shuffled", "tokens"],
)
def test_overlapping_windows_are_named(windows):
    assert "overlap" in leak(TensorDataset(windows, torch.zeros(len(windows))))


@pytest.mark.parametrize(
    "samples",
    [
        ROWS,
        WALK.unfold(0, 4, 4),
        torch.randint(2, (1500, 40), generator=RANDOM),
        torch.randint(4, (1500, 12), generator=RANDOM) / 3,
        torch.nn.functional.pad(ROWS, (20, 20)),
    ],
    ids=["rows", "apart", "flags", "ratings", "padded"],
)
def test_other_samples_are_not(samples):
    assert not leak(TensorDataset(samples))


WINDOWS = """
def data(path):
    signal = torch.randn(803, generator=torch.Generator().manual_seed(0))
    return signal.unfold(0, 4, 1), torch.arange(800) % 2
"""


def test_named_groups_are_held_out_whole_and_end_the_notice(tmp_path):
    (notice,) = opened(team(tmp_path / "a", WINDOWS)).learner.data.status.notices
    assert "overlap" in notice.says
    assert "groups(path)" in notice.do
    data = opened(team(tmp_path / "b", WINDOWS + "def groups(path): return torch.arange(800) // 40")).learner.data
    held_out = data.oracle.sets.held_out.indices
    assert len(held_out) == 40 * len({place // 40 for place in held_out})
    assert not data.status.notices
    with pytest.raises(TrainerError, match="3 names for 800 samples"):
        opened(team(tmp_path / "c", WINDOWS + "def groups(path): return 'abc'"))


def test_objects_that_hide_their_content_are_no_copies():
    assert not leak([(object(), number % 2) for number in range(300)])
