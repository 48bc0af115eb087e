"""The trainer's part that reports the values which the codec `half` cuts. Imports torch."""

from collections import Counter

from torch import Tensor

from aggregation.codecs.deltas import MAX_HALF
from aggregation.codecs.exact_tensors import is_small, largest_in
from aggregation.param_space import Segment
from peer.config.features import HALF
from peer.train.client.notices import CUT_VALUES
from peer.train.client.requests import SnapshotWritten, TrainerOpened
from peer.train.models.watch import named
from peer.train.tensors import norm
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer

TINY = 5e-7  # half precision has at most three bits for a smaller value
NUM_ROUNDS = 5  # in a row, in which a small tensor loses its steps
LOST = 0.9  # the share of a tensor's moved entries that rounding moves back


class HalfPrecisionWatch(Part):
    """Names the tensors whose values half precision cannot hold, and the small ones whose steps it undoes."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = learner = trainer.learner
        segments = learner.space.in_half.segments if learner.config.codec == HALF else ()
        self._rounded = [one for one in segments if one.kind != "buffer" and one.size]
        self._last: dict[str, Tensor] = {}  # the small tensors of the last round
        self._losing: Counter[str] = Counter()  # rounds in a row
        self._round = -1
        self._has_reported = False

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        self._check()
        return opened

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        if self._round != self._learner.round:
            self._round = self._learner.round
            self._check()
        return snapshot

    def _check(self) -> None:
        if self._has_reported or not self._rounded:
            return
        if large := self._too_large():
            self._report(f"cuts the values of {named(large)} at 65,504")
        elif tiny := self._too_tiny():
            self._report(f"rounds away the tiny values of {named(tiny)}")
        elif losing := [one.shared_name for one in self._rounded if is_small(one) and self._keeps_losing(one)]:
            self._report(f"undoes the small steps of {named(losing)}")

    def _report(self, harm: str) -> None:
        self._has_reported = True
        self._learner.on_notice(CUT_VALUES, f"This swarm sends half precision, which {harm}.")

    def _too_large(self) -> list[str]:
        learner = self._learner
        if max(learner.norm, norm(learner.x, learner.judged.buffers)) < MAX_HALF / 2:  # this spares a pass
            return []
        return [one.shared_name for one in self._rounded if largest_in(learner.x[one.span]) >= MAX_HALF]

    def _too_tiny(self) -> list[str]:
        learner = self._learner
        if learner.state.steps:  # a tensor that starts at 0 may have got only rounding errors since
            return []
        return [one.shared_name for one in self._rounded if 0 < largest_in(learner.x[one.span]) < TINY]

    def _keeps_losing(self, segment: Segment) -> bool:
        values = self._learner.x[segment.span].clone()
        before = self._last.get(segment.name, values)
        self._last[segment.name] = values
        moved = values != before
        may_lose = bool(moved.any()) and not self._learner.method.features.changes  # changes send their error later
        is_losing = may_lose and (values.half() == before.half())[moved].float().mean() > LOST
        self._losing[segment.name] = self._losing[segment.name] + 1 if is_losing else 0
        return self._losing[segment.name] >= NUM_ROUNDS
