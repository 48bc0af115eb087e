"""A task's local steps while the model leaves in pieces (`aggregation.stages.pieces`). Imports torch."""

import math
import time
from collections.abc import Callable

from msgspec.structs import replace

from aggregation.algorithms.shared_squares import SQUARES, STEPS, SharedSquares
from aggregation.features import Features
from aggregation.sites import Weighting
from aggregation.stages.pieces import cut
from aggregation.store import Store
from peer.train.client.event_requests import BeginSteps, ContinueSteps
from peer.train.client.requests import Handlers, SnapshotWritten, TrainerAck, TrainerOpened
from peer.train.tensors import norm
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import LocalSteps, MixInput, Part, StepsDone
from peer.train.trainer.parts.slices import SlicedSteps
from peer.train.trainer.rounds import Trainer


class _Ahead:
    """The local steps before `gossip_step`. They run on a copy, which no exchange reads."""

    def __init__(self, learner: Learner, source: SlicedSteps, gossip_step: int) -> None:
        store = learner.state.store
        self.worker = learner.turns.worker(learner.method, store)
        self.work = source.in_slices(gossip_step, self.worker)
        self.worked_s = 0.0
        self._learner = learner
        self._span = learner.turns.piece(gossip_step - 1).span  # which is being mixed
        self._squares_1C = store[SQUARES][:, self._span].clone() if SQUARES in store else None

    def run_for(self, budget_s: float) -> bool:
        """Continue the steps, and return whether they are done."""
        began = time.monotonic()
        self.work.run_for(budget_s)
        self.worked_s += time.monotonic() - began
        return self.work.result is not None

    def add_shared_squares(self) -> None:
        """Give the copy what is left, after its steps, of the change that the mix has made to Adam's squares."""
        store, algorithm = self._learner.state.store, self._learner.method.algorithm
        if self._squares_1C is None or not isinstance(algorithm, SharedSquares) or algorithm.beta2 is None:
            return
        left = algorithm.beta2 ** int(self.worker[STEPS] - store[STEPS])
        change_1C = store[SQUARES][:, self._span] - self._squares_1C
        self.worker[SQUARES][:, self._span].add_(change_1C, alpha=left).clamp_min_(0.0)


class StepsInPieces(LocalSteps):
    """Runs a round's local steps during the exchange of the round before. `is_hurried()` ends a slice of them."""

    def __init__(self, learner: Learner, is_hurried: Callable[[], bool]) -> None:
        self._learner = learner
        self._source = SlicedSteps(learner, is_hurried)
        self._ahead: _Ahead | None = None
        self._worked_s = 0.0

    def handlers(self) -> Handlers:
        return {BeginSteps: self._begin, ContinueSteps: self._continue}

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        return replace(snapshot, learning_rate=self._source.rate)

    def interrupt(self) -> None:
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            ahead.work.end()

    restarted = interrupt

    def duration(self, run_s: float) -> float:  # noqa: ARG002  most steps have run before
        return self._worked_s

    def reach(self, mix: MixInput) -> list[float]:
        return self._source.reach(mix)

    def run(self, gossip_step: int, store: Store) -> StepsDone:
        learner = self._learner
        ahead = self._ahead = self._ahead or _Ahead(learner, self._source, gossip_step)
        try:
            while not ahead.run_for(math.inf):  # a hurry request ends a slice early, so repeat
                pass
        finally:
            self.interrupt()
        done, worker, self._worked_s = ahead.work.result, ahead.worker, ahead.worked_s
        assert done is not None
        if math.isfinite(norm(worker["x"][0])):
            ahead.add_shared_squares()
            before = Store(store)
        else:
            learner.note_divergence(gossip_step, worker["x"][0])
            done, worker, before = done._replace(loss=math.nan), learner.turns.worker(learner.method, store), None
        learner.state.mixed = store["x"].clone() if gossip_step else None
        learner.turns.hand_over(learner.method, store, worker, learner.ctx(gossip_step))
        if before is not None:
            learner.note_steps(before)
        return done if done.number else done._replace(loss=learner.state.loss)

    def _begin(self, gossip_step: int, at: float, site: Weighting) -> TrainerAck:  # noqa: ARG002  rounds have no `at`
        if self._ahead is None:  # each hop repeats the request
            self._learner.site = site
            self._ahead = _Ahead(self._learner, self._source, gossip_step)
        return TrainerAck(is_done=False)

    def _continue(self, budget_s: float) -> TrainerAck:
        try:
            return TrainerAck(is_done=self._ahead is None or self._ahead.run_for(budget_s))
        except BaseException:
            self.interrupt()
            raise


class PieceCheck(Part):
    """Reports `method.pieces` as off for a model that cannot be cut."""

    def __init__(self, trainer: Trainer) -> None:
        self._is_one_piece = len(cut(trainer.learner.space)) == 1

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        return replace(opened, features=self._narrowed(opened.features))

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        return replace(snapshot, features=self._narrowed(snapshot.features))

    def _narrowed(self, features: Features | None) -> Features | None:
        if features is None or not self._is_one_piece:
            return features
        return features.without("pieces", because="nearly all weights are in one tensor")
