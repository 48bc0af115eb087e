"""Compares a disturbed run with its undisturbed twin, peer by peer.

    gap(t) = mean over the peers that are online in the disturbed run of (twin's accuracy − run's accuracy)

Both means have the same peers, so a crash of weak peers is no gain. The times are those of the disturbed run's
measurements, and the twin is interpolated linearly. A run that has ended keeps its last values.

Shapes: T times, N peers.
"""

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from netsim.results.disturbance import span_of, victims_classes
from netsim.results.histories import GraphState, changes_of, classes_rows, states_at
from netsim.results.run_folder import TWINS, Run, read_run
from peer.config.protocols import traits_of
from topology.graph import Graph

Floats = npt.NDArray[np.float64]
Mask = npt.NDArray[np.bool_]

CONNECTED, ISOLATED, RETURNED = GROUPS = ("connected", "isolated", "returned")


class PairedCurve(NamedTuple):
    """The mean accuracy of the same peers in a run and in its twin, [T]. It is NaN while none of them is online."""

    at_s: Floats
    accuracy: Floats
    twin: Floats

    @property
    def gap(self) -> Floats:
        return self.twin - self.accuracy


class TwinComparison:
    """A run beside its twin. Files are read on first use, which may raise `ConfigError`."""

    def __init__(self, run: Run, twin: Run) -> None:
        self._run = run.by_time()
        self._twin = twin.by_time()
        self.span = span_of(run)
        self.classes = victims_classes(run.record)
        own_s, twin_s = _times(self._run), _times(self._twin)
        self._times_T = np.concatenate([own_s, twin_s[twin_s > own_s[-1]]])

    @cached_property
    def curve(self) -> PairedCurve:
        """The curve of all measured peers."""
        return self._paired(*self._accuracies)

    @cached_property
    def group_curves(self) -> dict[str, PairedCurve]:
        """The curve of each of `GROUPS`."""
        run_TN, twin_TN = self._accuracies
        return {name: self._paired(run_TN[:, is_in], twin_TN[:, is_in]) for name, is_in in self.groups.items()}

    @cached_property
    def classes_curve(self) -> PairedCurve:
        """The curve on the test samples of the victims' `classes`."""
        return self._paired(*self._aligned(*(_on_classes(run, self.classes) for run in (self._run, self._twin))))

    @cached_property
    def groups(self) -> dict[str, Mask]:
        """The peers that are online at the end, grouped by the measurements since the first disturbance.

        returned: it was offline. isolated: it was always online, but outside the largest component. connected: neither.
        """
        everybody = np.arange(len(self._run.record.peers))
        was_offline, was_cut_off = np.zeros((2, len(everybody)), dtype=np.bool_)
        changes = changes_of(self._run)
        times_s = sorted({max(change.at_s, self.span.begins_s) for change in changes})
        for state in states_at(changes, times_s):
            was_offline |= ~np.isin(everybody, list(state.online))
            was_cut_off |= np.isin(everybody, cut_off_peers(self._run, state))
        is_online = np.isin(everybody, self._run.record.alive_after)
        stayed = is_online & ~was_offline
        return {CONNECTED: stayed & ~was_cut_off, ISOLATED: stayed & was_cut_off, RETURNED: is_online & was_offline}

    def figures(self, margin: float) -> dict[str, float]:
        """Return the figures of `FIGURE_DOCS`. A figure that does not exist is NaN."""
        gap_T = self.curve.gap
        since_start = gap_T[(self._times_T >= self.span.begins_s) & np.isfinite(gap_T)]
        found = {
            "deepest_loss": float(since_start.max()) if len(since_start) else math.nan,
            "final_loss": float(gap_T[-1]),
            "recovery_s": self._recovery_s(margin),
        }
        for name, curve in self.group_curves.items():
            found |= _at(curve, -1, name)
        last_in_event = -1 if self.span.lasts else int(np.searchsorted(self._times_T, self.span.recovers_from_s)) - 1
        return found | _at(self.classes_curve, last_in_event, "victims_classes")

    def _recovery_s(self, margin: float) -> float:
        """Return the time until the gap stays within `margin`. It is infinite if that never happens."""
        is_later = self._times_T >= self.span.recovers_from_s
        later_s = self._times_T[is_later]
        is_beyond = ~(self.curve.gap[is_later] <= margin)  # also while no peer is online
        if not is_beyond.any():
            return 0.0
        if is_beyond[-1]:
            return math.inf
        return float(later_s[np.flatnonzero(is_beyond)[-1] + 1] - self.span.recovers_from_s)

    @cached_property
    def _accuracies(self) -> tuple[Floats, Floats]:
        return self._aligned(accuracy_by_peer(self._run), accuracy_by_peer(self._twin))

    def _aligned(self, run_TN: Floats, twin_TN: Floats) -> tuple[Floats, Floats]:
        """Return the values of both runs at the common times."""
        return _resampled(self._run, run_TN, self._times_T), _resampled(self._twin, twin_TN, self._times_T)

    def _paired(self, run_TN: Floats, twin_TN: Floats) -> PairedCurve:
        is_paired_TN = np.isfinite(run_TN) & np.isfinite(twin_TN)
        return PairedCurve(self._times_T, _mean(run_TN, is_paired_TN), _mean(twin_TN, is_paired_TN))


def with_twin(run: Run) -> Run:
    """Return the run with its `comparison`, if the same release has run its twin. Raises `ConfigError`."""
    folder = run.folder.absolute().parent / TWINS / run.record.twin
    if not run.record.twin or not folder.is_dir():
        return run
    twin = read_run(folder)
    if not twin.totals or twin.record.outcome.reason in ("interrupt", "error"):  # it lacks its end
        return run
    if twin.record.versions.murmuration != run.record.versions.murmuration:
        return run
    return msgspec.structs.replace(run, comparison=TwinComparison(run, twin))


def has_one_model(run: Run) -> bool:
    """Return whether all peers share one model, as under MoDeST in a network that is not split."""
    may_split = run.record.network == "physical" or any(event.name == "partition" for event in run.record.events)
    return _is_sampled(run) and not may_split


def cut_off_peers(run: Run, state: GraphState) -> list[int]:
    """Return the online peers outside the largest component. Of equal components, that with the first peer counts."""
    if has_one_model(run):
        return []
    components = Graph.from_edges(state.online, state.edges).components()
    largest = min(components, key=lambda peers: (-len(peers), min(peers)), default=())
    return sorted(state.online.difference(largest))


def accuracy_by_peer(run: Run) -> Floats:
    """Return the accuracy for each row of the totals, [T, N]. It is NaN for offline and unmeasured peers."""
    columns = run.peer_columns()
    return _by_peer(run, columns["at_s"], columns["peer"], np.where(columns["alive"], columns["accuracy"], np.nan))


def _on_classes(run: Run, labels: Sequence[int]) -> Floats:
    """Return `accuracy_by_peer` on the test samples with these labels."""
    times_s: list[float] = []
    peers: list[int] = []
    values: list[float] = []
    for row in classes_rows(run).values() if labels else ():
        is_chosen = np.isin(list(row.tested), labels)
        num_tested = np.dot(list(row.tested.values()), is_chosen)
        if num_tested and row.right:
            times_s += [row.at_s] * len(row.right)
            peers += row.right
            values += (np.dot(list(row.right.values()), is_chosen) / num_tested).tolist()
    return _by_peer(run, np.array(times_s), np.array(peers, dtype=np.int64), np.array(values))


def _by_peer(run: Run, at_s: Floats, peers: npt.NDArray[np.int64], values: Floats) -> Floats:
    """Return a long table as [T, N]. If the run has measured a common model only once, each online peer gets that."""
    times_T = _times(run)
    values_TN = np.full((len(times_T), len(run.record.peers)), np.nan)
    values_TN[np.searchsorted(times_T, at_s), peers] = values
    if not _is_sampled(run):
        return values_TN
    columns = run.peer_columns()
    is_online_TN = np.zeros(values_TN.shape, dtype=np.bool_)
    is_online_TN[np.searchsorted(times_T, columns["at_s"]), columns["peer"]] = columns["alive"]
    is_known_TN = np.isfinite(values_TN)
    return np.where(is_online_TN & ~is_known_TN, _mean(values_TN, is_known_TN)[:, None], values_TN)


def _is_sampled(run: Run) -> bool:
    return not traits_of(run.record.scenario.get("protocol", {}).get("name", "")).all_members_train


def _times(run: Run) -> Floats:
    return np.array([row.at_s for row in run.totals])


def _resampled(run: Run, values_TN: Floats, times_s: Floats) -> Floats:
    """Return a run's values at other times. They are exact at the run's own times."""
    own_s = _times(run)
    place = np.interp(times_s, own_s, np.arange(len(own_s)))
    before, after = values_TN[np.floor(place).astype(int)], values_TN[np.ceil(place).astype(int)]
    between: Floats = before + (place % 1)[:, None] * (after - before)
    return between


def _mean(values_TN: Floats, counts_TN: Mask) -> Floats:
    with np.errstate(invalid="ignore"):
        mean_T: Floats = np.where(counts_TN, values_TN, 0.0).sum(axis=1) / counts_TN.sum(axis=1)
    return mean_T


def _at(curve: PairedCurve, row: int, name: str) -> dict[str, float]:
    values = {"accuracy": curve.accuracy, "twin": curve.twin, "loss": curve.gap}
    return {f"{name}_{key}": float(value_T[row]) for key, value_T in values.items()}


FIGURE_DOCS: Mapping[str, str] = {
    "deepest_loss": (
        "The largest gap since the first disturbance, 0 to 1. Noise alone makes it positive, so compare it with the "
        "swings of the twin's curve."
    ),
    "final_loss": "The gap at the end.",
    "recovery_s": (
        "Seconds until a measurement and all later ones have a gap of at most `figure.margin`. They count from the end "
        "of the last event, or from its start if it lasts. 0: no later gap is larger. Infinite: it never recovers."
    ),
    "GROUP_accuracy": "Accuracy of the group's peers at the end. Peers that are offline then belong to no group.",
    "GROUP_twin": "Accuracy of the same peers in the twin.",
    "GROUP_loss": "The gap between these two.",
    "victims_classes_accuracy": (
        "Accuracy on the victims' classes. The victims are the peers that events have hit. A class is theirs if they "
        "had over half of its training samples. The figure is the last measurement before the last event ends. If that "
        "event lasts, it is the final measurement."
    ),
    "victims_classes_twin": "The same in the twin.",
    "victims_classes_loss": "The gap between these two. It measures forgetting.",
}
"""The figures of `TwinComparison.figures`, for docs/reference/results.md."""
