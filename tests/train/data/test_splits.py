"""What `data(path)` may return, and which of it is trained on, measured on, or another device's."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset, WeightedRandomSampler

from peer.config.editions import Edition
from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.train.data.splits import LocalSets, held_out_mask, split_data
from peer.train.local_task import LocalConfig, LocalTask


class Given(LocalTask):
    """Data that is there already."""

    def __init__(self, samples: Any, test: Any = None) -> None:
        super().__init__(LocalConfig())
        self._samples = {"here": samples, "test": test}

    def model(self) -> torch.nn.Module:
        return torch.nn.Linear(1, 4)

    def data(self, path: str) -> Any:
        return self._samples[path]


def split(given: Any, others: Any = None, /, **settings: Any) -> LocalSets:
    return split_data(Given(given, others), DataSettings(path=Path("here"), **settings), Edition())


def numbered(count: int, classes: int = 4) -> TensorDataset:
    return TensorDataset(torch.arange(count), torch.arange(count) % classes)


def numbers(samples: Any) -> list[int]:
    return [int(sample[0]) for sample in samples] if samples is not None else []


def test_every_sample_is_trained_on_or_held_out() -> None:
    sets = split(numbered(200))
    train, held_out = numbers(sets.train), numbers(sets.held_out)
    assert sorted(train + held_out) == list(range(200))
    assert 10 <= len(held_out) <= 30
    more = split(numbered(300))
    assert [number for number in numbers(more.held_out) if number < 200] == held_out


@pytest.mark.parametrize(("count", "trained", "held_out"), [(1, 1, 0), (2, 1, 1), (3, 2, 1)])
def test_few_samples(count: int, trained: int, held_out: int) -> None:
    sets = split(numbered(count))
    assert (len(sets.train), len(numbers(sets.held_out))) == (trained, held_out)


def test_nothing_is_held_out_where_there_is_other_data_to_measure_on() -> None:
    sets = split(numbered(20), DataLoader(numbered(5), batch_size=2), test=Path("test"))
    assert (len(sets.train), numbers(sets.held_out)) == (20, [0, 1, 2, 3, 4])
    sets = split(numbered(20), holdout=0.0)
    assert (len(sets.train), sets.held_out) == (20, None)


@pytest.mark.parametrize("how", ["iid", "dirichlet"])
def test_shares_of_one_set(how: str) -> None:
    """What one device holds out, no other trains on."""
    shares = [split(numbered(100), how=how, of=4, index=index) for index in range(4)]
    assert sorted(number for sets in shares for number in numbers(sets.train) + numbers(sets.held_out)) == [*range(100)]
    assert [numbers(sets.held_out) for sets in shares] == [
        [number for number in np.flatnonzero(held_out_mask(numbered(100), 0.1)) if number in numbers(sets.held_out)]
        for sets in shares
    ]


def test_labels_are_read_only_where_shares_depend_on_them() -> None:
    class Unread(TensorDataset):
        def __getitem__(self, index: int) -> Any:
            raise AssertionError("read")

    assert len(split(Unread(torch.zeros(40, 1)), how="iid", of=2, holdout=0.0).train) <= 20


def test_samples_named_in_a_file(tmp_path: Path) -> None:
    """Of one data set that the device has, though `data.of` is 1."""
    listed = tmp_path / "samples.txt"
    listed.write_text("\n".join(map(str, range(50, 90))))
    sets = split(numbered(100), samples=listed)
    assert sorted(numbers(sets.train) + numbers(sets.held_out)) == list(range(50, 90))
    listed.write_text("")
    sets = split(numbered(100), samples=listed)
    assert (len(sets.train), sets.held_out) == (0, None)


class Count(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return iter(zip(range(300), range(300), strict=True))


def test_a_stream_is_split_by_the_same_numbers() -> None:
    sets, indexable = split(Count()), split(numbered(300))
    assert sets.is_stream
    assert numbers(sets.held_out) == numbers(indexable.held_out)
    assert numbers(sets.train) == numbers(indexable.train)
    with pytest.raises(TrainerError, match=r"data\.of need data with a length"):
        split(Count(), of=2)


def test_arrays_side_by_side_are_pairs() -> None:
    sets = split((np.zeros((10, 3)), np.arange(10)), holdout=0.0)
    inputs, target = sets.train[3]
    assert (inputs.shape, int(target)) == ((3,), 3)
    with pytest.raises(TrainerError, match="10 and 9 samples"):
        split((np.zeros((10, 3)), np.arange(9)))


def test_a_teams_own_loader() -> None:
    loader = DataLoader(numbered(10), batch_size=3, shuffle=True)
    sets = split(loader, holdout=0.0)
    assert sets.loader is loader
    assert sets.train is loader.dataset
    with pytest.raises(TrainerError, match="custom sampler"):
        split(DataLoader(numbered(10), sampler=WeightedRandomSampler([1.0] * 10, 10)))


def test_a_loader_whose_samples_are_batches() -> None:
    batches = [(torch.zeros(5, 2), torch.zeros(5)), (torch.ones(3, 2), torch.ones(3))]
    sets = split(DataLoader(batches, batch_size=None), holdout=0.0)
    assert sets.loader is not None
    assert (sets.loader.batch_size, len(sets.train)) == (1, 2)
    assert sets.loader.collate_fn([batches[1]])[0].shape == (3, 2)


class Table(list[Any]):
    iloc = None


@pytest.mark.parametrize(
    ("given", "complaint"),
    [
        (None, r"NoneType.*return a Dataset"),
        ("x.csv", "returns a str"),
        ({"train": []}, "returns a dict"),
        (Table(), "returns a Table"),
        ((number for number in range(3)), "can be read once only"),
        ([], "here: no samples"),
    ],
)
def test_what_holds_no_samples(given: Any, complaint: str) -> None:
    with pytest.raises(TrainerError, match=complaint):
        split(given)


def test_more_shares_than_samples() -> None:
    with pytest.raises(TrainerError, match=r"3 samples cannot be split into data\.of = 4"):
        split(numbered(3), of=4)


def test_subsets_stay_subsets() -> None:
    sets = split(Subset(numbered(100), range(0, 100, 2)), holdout=0.0)
    assert numbers(sets.train) == list(range(0, 100, 2))
