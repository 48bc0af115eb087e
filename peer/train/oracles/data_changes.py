"""Checks a device's data whenever it is loaded, and compares it with the data before. Imports torch.

The trainer saves a `DataSummary`, so a start makes the same checks as a reload.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from peer.advice import new_swarm
from peer.config.column_map import on_one_line
from peer.config.editions import Edition
from peer.errors import ConfigError
from peer.status.device import Notice
from peer.store.record import read_record, write_record
from peer.store.state_files import SUMMARY_FILE
from peer.system.file_changes import Stamps, describe_unreadable
from peer.train.data.cut_files import proof_of_cut, with_whole_lines
from peer.train.data.leaks import leak_in
from peer.train.data.saved_split import SavedSplit
from peer.train.oracles.local import LocalOracle

MIN_KEPT, MAX_GROWTH = 0.7, 3.0  # of the number of samples
RANGE_FACTOR = 5.0  # by which a column's range may grow or shrink, and the ranges by which it may move
NEW_SWARM = "A new swarm does better. Its founder runs `murmuration swarm new` without --from."
MAX_NAMED = 5  # columns, or files


class DataSummary(msgspec.Struct, frozen=True, array_like=True):
    """The facts about one version of the data. Its ranges are values of single records, so no backup has it."""

    version: str = ""
    num_samples: int = 0  # for training
    whole_files: frozenset[str] = frozenset()  # that end with a line break
    ranges: dict[str, tuple[float, float]] = {}  # of a table's numbers; NaN without values
    misfits: frozenset[tuple[str, str]] = frozenset()  # a table's columns and kinds
    changes: tuple[str, ...] = ()  # sharp differences from the version before

    @classmethod
    def read(cls, folder: Path) -> DataSummary:
        """Return the saved summary. Releases before 0.7.0 saved only the split. Raises `StoreError`."""
        if (found := read_record(folder / SUMMARY_FILE, cls)) is not None:
            return found
        split = SavedSplit.read(folder)
        return cls(split.version, split.num_training)

    def write(self, folder: Path) -> None:
        """Save the summary if it is new. Raises `StoreError`."""
        saved = read_record(folder / SUMMARY_FILE, DataSummary)
        if saved is None or (saved.version, saved.num_samples) != (self.version, self.num_samples):
            write_record(folder / SUMMARY_FILE, self)

    def check_ends(self, stamps: Stamps) -> None:
        """Raise `ConfigError` if a file has lost the line break at its end, and its last line proves a cut."""
        for file in self._without_line_break(stamps):
            if proof := proof_of_cut(file):
                raise ConfigError(
                    f"{file} ends in the middle of a line, because {proof}. Write the file again. "
                    "If it is complete, add a line break at its end"
                )

    def _without_line_break(self, stamps: Stamps) -> list[str]:
        """Return the files that have lost the line break at their end."""
        present = {file for file in self.whole_files.intersection(stamps) if stamps[file].size_bytes}
        return sorted(present - with_whole_lines(present))

    def next(self, oracle: LocalOracle, stamps: Stamps, version: str) -> DataSummary:
        """Return the summary of the samples in `oracle`, with their sharp differences from these."""
        ranges, misfits = oracle.task.column_summary(oracle.training_batches)
        found = DataSummary(version, oracle.num_samples, with_whole_lines(stamps), ranges, frozenset(misfits))
        if self.version in ("", version):
            return msgspec.structs.replace(found, changes=self.changes)
        columns = {}
        if self.ranges or self.whole_files:  # an earlier release has saved no misfits
            columns = {key[0]: says for key, says in misfits.items() if key not in self.misfits}
        ends = [
            f"{file} has lost its last line break, so check that its last line is whole"
            for file in self._without_line_break(stamps)[:MAX_NAMED]
        ]
        return msgspec.structs.replace(found, changes=(*self._sharp_changes(found, columns), *ends))

    def _sharp_changes(self, new: DataSummary, columns: dict[str, str]) -> Iterator[str]:
        if self.num_samples and not MIN_KEPT * self.num_samples <= new.num_samples <= MAX_GROWTH * self.num_samples:
            yield f"{new.num_samples:,} training samples, {self.num_samples:,} before"
        for name, bounds in new.ranges.items():
            if name in self.ranges and _differ(np.array(self.ranges[name]), np.array(bounds)):
                columns[name] = f"{_describe(bounds)}, {_describe(self.ranges[name])} before"
        yield from (f"{on_one_line(name)} {change}" for name, change in islice(columns.items(), MAX_NAMED))


def data_notices(
    oracle: LocalOracle, summary: DataSummary, paths: Sequence[Path], edition: Edition
) -> Iterator[Notice]:
    """Yield the problems of the loaded data with which training goes on."""
    if summary.changes:
        do = "Training goes on with it. If that is a mistake, correct the file. This notice ends with its next change."
        yield Notice(topic="changed data", says=f"The new data differs sharply: {'; '.join(summary.changes)}.", do=do)
    if unreadable := describe_unreadable(paths):
        yield Notice(topic="unread data", says=f"{unreadable}.", do="Correct the permissions or links, or remove them.")
    traits = oracle.task.traits
    if leak := leak_in(oracle.sets, reads_samples=not traits.is_pretrained):
        do = "Name a separate test set as data.test in peer.toml."
        if traits.has_columns:
            do += f" Or name a column of patients or weeks with {new_swarm('--param person=COLUMN')}."
        elif not traits.is_pretrained:
            do += " Or let groups(path) in the task's file name each sample's patient or week."
        yield Notice(topic="held-out data", says=f"Figures may be too high, because {leak}.", do=do)
    if traits.has_columns and not edition.splits_equal_rows:
        yield from _risks_without_edition(oracle)


def _risks_without_edition(oracle: LocalOracle) -> Iterator[Notice]:
    if oracle.sets.has_equal_records:
        says = "Different records have equal rows. This swarm holds out all of them or none, so its model may be poor."
        yield Notice(topic="equal rows", says=says, do=NEW_SWARM)
    if oracle.task.suffers_from_correlation(oracle.training_batches):
        says = "Columns are strongly correlated, so this swarm's model may be worse than a ridge regression."
        yield Notice(topic="correlated columns", says=says, do=NEW_SWARM)


def _differ(old: NDArray[np.float64], new: NDArray[np.float64]) -> bool:
    if np.isnan(old[0]) or np.isnan(new[0]):
        return bool(np.isnan(old[0]) != np.isnan(new[0]))
    both = max(old[1], new[1]) - min(old[0], new[0])
    narrower = min(np.ptp(old), np.ptp(new)) if np.ptp(old) else max(abs(old[0]), 1.0)  # a flag may be set at last
    return bool(both > RANGE_FACTOR * narrower)


def _describe(bounds: Sequence[float]) -> str:
    return "empty" if np.isnan(bounds[0]) else f"from {bounds[0]:.7g} to {bounds[1]:.7g}"
