"""Measures every peer's model at the same point of its round: after mixing, and optionally after local steps.

Peers are not in step. At any instant some have just mixed and others have just trained, and on skewed data a model that
has just trained is much worse. So the models report to a `ModelProbe` whenever they pass one of the two points.

    by round    the models with which the peers ended that round, whenever each of them did
    by time     the model with which each peer ended its latest round

Shapes: B peers of a batch, D entries of a model.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from netsim.scenario.scenario_file import Scenario
from netsim.virtual.model_interface import UNCOUNTED, Measurable
from netsim.virtual.models.work import CHUNK_ROWS, Evaluation


class Quality(NamedTuple):
    """The measurements of some peers' models. `accuracy` and `trained` are by peer, and unknown numbers are NaN."""

    accuracy: Mapping[int, float]
    merged: float = math.nan
    consensus: float = math.nan
    trained: Mapping[int, float] = {}
    metrics: Mapping[int, Mapping[str, float]] = {}  # the user's, by peer and name
    tested: dict[int, int] = {}  # noqa: RUF012  the test samples by label, if `right` was counted
    right: dict[int, list[int]] = {}  # noqa: RUF012  each peer's right answers for these labels


def quality_of(models: Measurable, peers: Sequence[int], *, has_merged: bool) -> Quality:
    """Measure the peers' current models."""
    if not peers:
        return Quality({})
    if isinstance(models, Evaluation):
        found = scored(models, peers, models.scores(peers))._replace(metrics=models.metrics(peers))
    else:
        found = Quality(dict(zip(peers, models.accuracy(peers).tolist(), strict=True)))
    merged = models.merged_accuracy(peers) if has_merged else math.nan
    return found._replace(merged=merged, consensus=models.consensus(peers))


def scored(models: Evaluation, peers: Sequence[int], scores: npt.NDArray[np.float64]) -> Quality:
    """Return the quality that the peers' rows of `Evaluation.scores_of` describe."""
    found = Quality(dict(zip(peers, scores[:, 0].tolist(), strict=True)))
    if (classes := models.cohort.classes) is None:
        return found
    right = dict(zip(peers, scores[:, 1:].astype(np.int64).tolist(), strict=True))
    return found._replace(tested=classes.tested, right=right)


class _Round:
    """The measurements of one round so far. It keeps sums instead of models, because peers may be far apart."""

    def __init__(self) -> None:
        self.accuracy: dict[int, float] = {}
        self.trained: dict[int, float] = {}
        self.metrics: dict[int, dict[str, float]] = {}
        self._origin: Tensor | None = None  # sums of differences to one model lose no digits if models are close
        self._sum = torch.zeros(1, dtype=torch.float64)
        self._squares = 0.0

    def add(self, x_BD: Tensor, parameters: Sequence[slice]) -> None:
        if self._origin is None:
            self._origin = x_BD[0].clone()
        apart_BD = (x_BD - self._origin).double()
        self._sum = self._sum + apart_BD.sum(dim=0)
        self._squares += sum(float(torch.linalg.vector_norm(apart_BD[:, span])) ** 2 for span in parameters)

    def quality(self, models: Evaluation, *, has_merged: bool) -> Quality:
        if self._origin is None:
            return Quality({})
        count = len(self.accuracy)
        shift = self._sum / count
        spans = models.cohort.space.parameters
        consensus = self._squares / count - sum(float(shift[span].square().sum()) for span in spans)
        merged = float(models.accuracy_of((self._origin + shift).float()[None])[0]) if has_merged else math.nan
        return Quality(self.accuracy, merged, max(consensus, 0.0), self.trained, self.metrics)


class _ModelCopies(Evaluation):
    """A copy of one model for each of `peers`. It begins with their current models."""

    def __init__(self, source: Evaluation, peers: Sequence[int]) -> None:
        self._cohort = source.cohort
        self.scores_of = source.scores_of  # type: ignore[method-assign]  # it may be faster
        self.known: dict[int, npt.NDArray[np.float64]] = {}  # the scores of copies that have been measured
        self._place = {peer: place for place, peer in enumerate(peers)}
        self._matrix = torch.empty(len(peers), self._cohort.space.width)
        for start in range(0, len(peers), CHUNK_ROWS):
            self._matrix[start : start + CHUNK_ROWS] = source.models(peers[start : start + CHUNK_ROWS])

    def put(self, peers: Sequence[int], x_BD: Tensor) -> None:
        rows = {peer: row for row, peer in enumerate(peers) if peer in self._place}
        self._matrix[[self._place[peer] for peer in rows]] = x_BD[list(rows.values())]
        for peer in rows:
            self.known.pop(peer, None)

    def scores(self, peers: Sequence[int]) -> npt.NDArray[np.float64]:
        new = [peer for peer in peers if peer not in self.known]
        self.known |= zip(new, super().scores(new), strict=True)
        return np.array([self.known[peer] for peer in peers]) if peers else np.empty((0, 1))

    def models(self, peers: Sequence[int]) -> Tensor:
        return self._matrix[[self._place[peer] for peer in peers]]


class ModelProbe:
    """Measures the models of `peers`. A round is the number of rounds that a model includes, so the first one is 1.

    Every `every`-th round is measured; 0: none. `newest` needs `keeps_newest`, which costs a copy of each model.
    """

    def __init__(
        self, models: Evaluation, scenario: Scenario, peers: Sequence[int], *, every: int, keeps_newest: bool
    ) -> None:
        self.peers = frozenset(peers)
        self.has_trained = scenario.measure.trained
        self.needs_every = 1 if keeps_newest else every
        """Only the models of rounds that are a multiple of this must be reported."""
        self._models = models
        self._every = every
        self._has_merged = scenario.measure.merged
        self._total_rounds = scenario.rounds.total
        self._rounds: dict[int, _Round] = defaultdict(_Round)
        self._closed = 0  # the last round that was returned
        self._mixed = _ModelCopies(models, peers) if keeps_newest else None
        self._trained = _ModelCopies(models, peers) if keeps_newest and self.has_trained else None

    def round_after(self, round: int, *, last: bool, catching_up: bool) -> int | None:
        """Return the round to report for a mix with these arguments, or None if the round goes on."""
        if catching_up or 0 < self._total_rounds <= round:
            return UNCOUNTED
        return round + 1 if last else None

    def is_due(self, round: int) -> bool:
        """Return whether this round is measured and still open."""
        return bool(self._every) and round > self._closed and round % self._every == 0

    def trained(self, peers: Sequence[int], rounds: Sequence[int], x_BD: Tensor) -> None:
        """Report models right after their local steps."""
        if not self.has_trained:
            return
        if self._trained is not None:
            self._trained.put(peers, x_BD)
        for round, rows in self._due(peers, rounds).items():
            self._rounds[round].trained |= self._accuracy([peers[row] for row in rows], x_BD[rows])

    def mixed(self, peers: Sequence[int], rounds: Sequence[int | None], x_BD: Tensor) -> None:
        """Report models right after mixing. Those with the round None are ignored."""
        if self._mixed is not None:
            self._mixed.put([-1 if round is None else peer for peer, round in zip(peers, rounds, strict=True)], x_BD)
        for round, rows in self._due(peers, rounds).items():
            found = self._rounds[round]
            if new := {peers[row]: row for row in rows if peers[row] not in found.accuracy}:
                x_bD = x_BD[list(new.values())]
                scores = dict(zip(new, self._models.scores_of(x_bD, list(new)), strict=True))
                found.accuracy |= {peer: float(score[0]) for peer, score in scores.items()}
                found.metrics |= self._models.metrics_of(x_bD, list(new))
                found.add(x_bD, self._models.cohort.space.parameters)
                if self._mixed is not None:
                    last = {peer: row for row, peer in enumerate(peers)}
                    self._mixed.known |= {peer: scores[peer] for peer, row in new.items() if row == last[peer]}

    def _due(self, peers: Sequence[int], rounds: Sequence[int | None]) -> dict[int, list[int]]:
        rows = defaultdict(list)
        for row, (peer, round) in enumerate(zip(peers, rounds, strict=True)):
            if round is not None and peer in self.peers and self.is_due(round):
                rows[round].append(row)
        return rows

    def _accuracy(self, peers: Sequence[int], x_BD: Tensor) -> dict[int, float]:
        return dict(zip(peers, self._models.accuracy_of(x_BD, peers).tolist(), strict=True))

    def close(self, round: int) -> Quality:
        """Return the measurements of `round`. Later reports of this and earlier rounds are ignored."""
        self._models.compute()
        found, self._closed = self._rounds[round], round
        for old in [known for known in self._rounds if known <= round]:
            del self._rounds[old]
        return found.quality(self._models, has_merged=self._has_merged)

    def newest_models(self, *, are_done: bool) -> Evaluation:
        """Return the newest mixed models. If the peers `are_done`, those are their current models."""
        self._models.compute()
        return self._models if are_done or self._mixed is None else self._mixed

    def newest(self, peers: Sequence[int], *, are_done: bool) -> Quality:
        """Measure the newest mixed models of `peers`."""
        found = quality_of(self.newest_models(are_done=are_done), peers, has_merged=self._has_merged)
        if self._trained is None:
            return found
        return found._replace(trained=dict(zip(peers, self._trained.accuracy(peers).tolist(), strict=True)))
