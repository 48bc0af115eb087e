"""Chooses the persons behind a site's published figures, so that no difference of two describes one. Imports torch.

A *release* is such a set of persons. Any two releases are equal, or one has `MIN_GROUP` persons that the other lacks:

    persons are added      they wait until they are enough
    a person is deleted    others leave with that person, and return when enough persons have changed
    a person is edited     both of these

Training always uses all current rows. Without a column for persons, each sample counts as one.

Shapes: N samples, P persons, K known persons, B bins.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray
from torch.utils.data import Subset

from peer.config.disclosure import MIN_GROUP
from peer.errors import StoreError
from peer.evaluation.histograms import Histogram
from peer.evaluation.metrics import EvaluationResult
from peer.store.record import read_record, write_record
from peer.store.state_files import HELD_OUT_RELEASES, TRAINING_RELEASES
from peer.train.data.fingerprints import mixed_bits, sample_keys
from peer.train.data.loaders import even_picks
from peer.train.data.person_rows import PersonRows
from peer.train.data.splits import LocalSets, is_indexable, subset_of

Keys = NDArray[np.uint64]

MAX_SUMMARISED = 10_000  # training samples for `LocalTask.statistics`


class ReleaseHistory(msgspec.Struct, frozen=True, array_like=True):
    """The persons of the last 64 releases."""

    keys: bytes = b""  # uint64 for each person, sorted
    marks: bytes = b""  # uint64 for each key; bit 0 is set if the newest release has it

    def next_release(self, present_P: Keys) -> Keys:
        """Return those of the sorted persons `present_P` that figures may describe now. There may be none."""
        earlier = self._releases()
        for chosen_P in _candidates(present_P, earlier[:1]):
            if len(chosen_P) >= MIN_GROUP and not any(_are_close(chosen_P, one) for one in earlier):
                return chosen_P
        return present_P[:0]

    def extended(self, release_P: Keys) -> ReleaseHistory:
        """Return the history with `release_P` as its newest entry."""
        known_K, marks_K = self._arrays()
        if not len(release_P) or np.array_equal(release_P, known_K[marks_K % 2 == 1]):
            return self
        keys = np.union1d(known_K, release_P).astype("<u8")
        marks = np.isin(keys, release_P).astype("<u8")
        marks[keys.searchsorted(known_K)] |= marks_K << np.uint64(1)
        return ReleaseHistory(keys[marks > 0].tobytes(), marks[marks > 0].tobytes())

    def _arrays(self) -> tuple[Keys, Keys]:
        return np.frombuffer(self.keys, dtype="<u8"), np.frombuffer(self.marks, dtype="<u8")

    def _releases(self) -> list[Keys]:
        known_K, marks_K = self._arrays()
        count = int(marks_K.max(initial=0)).bit_length()
        return [known_K[marks_K & np.uint64(1 << age) > 0] for age in range(count)]


def _candidates(present_P: Keys, earlier: Sequence[Keys]) -> Iterator[Keys]:
    """Yield all persons, then the `earlier` releases that are still present, then ever fewer persons."""
    yield present_P
    yield from (one for one in earlier if np.isin(one, present_P).all())
    # No other member knows this order, and it never repeats.
    order_P = mixed_bits(present_P ^ present_P.sum(dtype=np.uint64)).argsort()
    for num_left_out in range(MIN_GROUP - 1, len(present_P)):
        yield np.delete(present_P, order_P[:num_left_out])


def _are_close(one: Keys, other: Keys) -> bool:
    if abs(len(one) - len(other)) >= MIN_GROUP:
        return False
    num_common = len(np.intersect1d(one, other, assume_unique=True))
    return 0 < max(len(one), len(other)) - num_common < MIN_GROUP


class Release(NamedTuple):
    """Samples, and the person of each, [N]. `persons` is None for a stream, and empty if no figure may leave."""

    samples: Any
    persons: Keys | None = None


class Releases:
    """The current releases of a device's data. Each is recorded in `sets.folder` before its first use.

    Figures on held-out rows describe at most `num_measured` of them. A release that cannot be recorded has no persons,
    and `on_unsaved` gets the cause. Without `on_unsaved`, it raises `StoreError`.
    """

    def __init__(self, sets: LocalSets, num_measured: int, on_unsaved: Callable[[str], None] | None = None) -> None:
        self._on_unsaved = on_unsaved
        self._unsaved: dict[Path, ReleaseHistory] = {}
        self._sets = sets
        self._num_measured = num_measured

    @cached_property
    def held_out(self) -> Release:
        """The samples to evaluate on. If too few can be released, these are all, for use on this device."""
        samples = self._sets.held_out
        if not is_indexable(samples):
            return Release(samples)
        persons_N = self.persons_of(samples)
        usual_P = np.setdiff1d(persons_N, persons_N[_is_extreme(samples)])
        places = np.flatnonzero(np.isin(persons_N, self._recorded(HELD_OUT_RELEASES, usual_P)))
        if len(places) in (0, len(persons_N)):
            return Release(samples, persons_N[places])
        return Release(subset_of(samples, places), persons_N[places])

    @cached_property
    def training(self) -> Release:
        """The samples for the statistics in the model. There may be none."""
        samples = self._sets.train
        if not isinstance(_whole(samples), PersonRows):  # only tables have such statistics
            return Release(samples)
        persons_N = self.persons_of(samples)
        chosen_P = self._recorded(TRAINING_RELEASES, np.unique(persons_N)[:MAX_SUMMARISED])
        places = _evenly_spaced(np.flatnonzero(np.isin(persons_N, chosen_P)), MAX_SUMMARISED)
        return Release(subset_of(samples, places), persons_N[places])

    @cached_property
    def num_training_persons(self) -> int | None:
        """The persons that hide each other in the training error: 0 if an extreme one dominates. None for a stream."""
        samples = self._sets.train
        return 0 if is_indexable(samples) and _is_extreme(samples).any() else self.num_persons_in(samples)

    def num_persons_in(self, samples: Any) -> int | None:
        """Return the number of persons in one of the sets, or None for a stream or a missing set."""
        if isinstance(_whole(samples), PersonRows):
            return len(np.unique(self.persons_of(samples)))
        return len(samples) if is_indexable(samples) else None

    def min_rows(self, num_persons: int) -> int:
        """Return the number of held-out rows that surely belong to at least `num_persons`."""
        if self.rows_by_person is None:
            return num_persons
        return max(num_persons, int(self.rows_by_person[: num_persons - 1].sum()) + 1)

    def counted(self, found: EvaluationResult | None) -> EvaluationResult | None:
        """Return an evaluation on `held_out` with its number of persons, and with several in each bin of scores."""
        if found is None:
            return None
        persons = None if self.rows_by_person is None else len(self.rows_by_person)
        histograms = tuple(merged_bins(one, self.min_rows(MIN_GROUP)) for one in found.histograms)
        return msgspec.structs.replace(found, persons=persons, histograms=histograms)

    @cached_property
    def rows_by_person(self) -> NDArray[np.int64] | None:
        """The number of measured rows of each held-out person, the largest first."""
        persons_N = self.held_out.persons
        if persons_N is None:
            return None
        _, rows_P = np.unique(_evenly_spaced(persons_N, self._num_measured), return_counts=True)
        return np.sort(rows_P)[::-1]

    def persons_of(self, samples: Any) -> Keys:
        """Return a key for the person of each sample in one of the sets."""
        whole = _whole(samples)
        if isinstance(whole, PersonRows):
            return whole.person_keys[_places(samples)]
        if samples is self._sets.unseen and self._sets.unseen_keys is not None:
            return self._sets.unseen_keys
        keys = sample_keys(whole)
        return _places(samples).astype(np.uint64) if keys is None else keys[_places(samples)]

    def _recorded(self, name: str, present_P: Keys) -> Keys:
        folder = self._sets.folder
        history = (None if folder is None else read_record(folder / name, ReleaseHistory)) or ReleaseHistory()
        chosen_P = history.next_release(present_P)
        extended = history.extended(chosen_P)
        try:
            if folder is not None and extended is not history:
                _save(extended, folder / name)
        except StoreError as error:
            if folder is None or self._on_unsaved is None:
                raise
            self._unsaved[folder / name] = extended
            self._on_unsaved(str(error))
            return chosen_P[:0]
        return chosen_P

    def save_again(self) -> bool:
        """Retry the failed records. Return whether they are now saved, so that new `Releases` have persons."""
        try:
            for path, history in self._unsaved.items():
                _save(history, path)
        except StoreError:
            return False
        return bool(self._unsaved)


def merged_bins(histogram: Histogram, min_rows: int) -> Histogram:
    """Join neighbouring bins until each has `min_rows`. A group's rows go to their mean bin."""
    inside, outside = [0] * len(histogram.inside), [0] * len(histogram.inside)
    num_left = histogram.rows
    filled = []
    begin = num_grouped = sum_of_places = 0
    rows_B = np.add(histogram.inside, histogram.outside)
    places = np.flatnonzero(rows_B)
    for place, rows in zip(places.tolist(), rows_B[places].tolist(), strict=True):
        num_left -= rows
        num_grouped += rows
        sum_of_places += rows * place
        if not num_left or min(num_grouped, num_left) >= min_rows:
            mean = round(sum_of_places / num_grouped)
            inside[mean] = sum(histogram.inside[begin : place + 1])
            outside[mean] = num_grouped - inside[mean]
            filled.append(mean)
            begin = place + 1
            num_grouped = sum_of_places = 0
    kept = slice(filled[0], filled[-1] + 1)  # empty ends would show the extreme scores
    return Histogram(histogram.first + kept.start, tuple(inside[kept]), tuple(outside[kept]))


def _save(history: ReleaseHistory, path: Path) -> None:
    with contextlib.suppress(OSError):  # writing then fails too, and names the cause
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_record(path, history)


def _whole(samples: Any) -> Any:
    return _whole(samples.dataset) if isinstance(samples, Subset) else samples


def _places(samples: Any) -> NDArray[np.int64]:
    """Return the place of each sample in `_whole(samples)`."""
    if not isinstance(samples, Subset):
        return np.arange(len(samples))
    return _places(samples.dataset)[np.asarray(samples.indices, dtype=np.int64)]


def _is_extreme(samples: Any) -> NDArray[np.bool_]:
    whole = _whole(samples)
    return (
        whole.is_extreme[_places(samples)] if isinstance(whole, PersonRows) else np.zeros(len(samples), dtype=np.bool_)
    )


def _evenly_spaced(values_N: NDArray[Any], count: int) -> NDArray[Any]:
    if len(values_N) <= count:
        return values_N
    return values_N[[place for pick in even_picks(len(values_N), count, count) for place in pick.numbers]]
