"""A script's handle on its swarm. Imports torch.

With several processes, DDP or `fully_shard` runs the steps. Only rank 0 talks to the daemon (`leader.py`). The other
ranks wait for its command in `join` and after each step. They may run on other machines, which have no daemon.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from types import TracebackType
from typing import NoReturn, Self, TypeVar

from torch import Tensor

from peer.errors import TrainerError
from peer.train.script.moving_average import MovingAverage, following
from peer.train.script.observer.source import loop_start
from peer.train.script.position.cursor import Moves
from peer.train.script.process import RankCommand
from peer.train.script.ranks import FollowerRank
from peer.train.script.state import LoopState
from peer.train.trainer.worker import leave

T = TypeVar("T")


class RoundsOver(SystemExit):
    """Raised when all rounds are done. It ends the script, or the `with` block of its swarm."""


class ScriptSession:
    """A script's handle on its swarm. This base class only counts steps, and is used when there is no daemon."""

    def __init__(self, state: LoopState) -> None:
        self._state = state
        self._shows_shared = False
        self._may_unwind = self._is_stopped = False

    @property
    def steps(self) -> int:
        """The number of calls of `step` so far, also before a restart. A loop that begins here skips missed steps."""
        cursor = self._state.cursor
        may_move = cursor.guidance is not None and cursor.moves is Moves.NEVER and not cursor.has_stepped
        if may_move and (loop := loop_start(depth=1)) is not None:
            cursor.start(loop.epoch_steps, repeats_epoch=True)
        return self._state.steps

    def epochs(self, number: int) -> Iterator[int]:
        """Count like `range(number)`, without the epochs that are done, or that this site has missed."""
        if not hasattr(number, "__index__") or number < 0:
            raise TrainerError(f"swarm.epochs needs the number of epochs, not {number!r}")
        return self._state.cursor.epochs(int(number))

    def batches(self, loader: Iterable[T]) -> Iterator[T]:
        """Yield the training batches of an epoch of `epochs`, without those that are done or missed."""
        return self._state.cursor.batches(loader)

    def skip_missed(self, epoch_steps: int | None = None, resumed_steps: int = 0) -> int:
        """For the callbacks: skip the missed steps, or whole epochs of them, and return the steps of the loop."""
        cursor = self._state.cursor
        if cursor.guidance is None or cursor.has_stepped:
            return resumed_steps or cursor.place.steps
        cursor.place.steps = resumed_steps or cursor.place.steps
        cursor.start(epoch_steps, repeats_epoch=False)
        return cursor.place.steps

    @property
    def round(self) -> int:
        """The number of rounds that the swarm has finished. A site that joins late starts in the swarm's round.

        With `method.pieces` it counts cycles, which have the steps of a usual round.
        """
        self._state.counts_rounds = self._state.round > 0
        return self._state.round

    def step(self, loss: Tensor | float = math.nan) -> None:  # noqa: ARG002  subclasses report it
        """Call this after each step of the optimizer and its schedule, with the loss of the batch."""
        if self._shows_shared:
            raise TrainerError("swarm.step was called inside `with swarm.shared()`, whose end would undo the step")
        self._state.cursor.step()
        self._observe_averages()

    @property
    def is_fitted(self) -> bool:
        """For the callbacks: whether the swarm has `method.script_fit`."""
        return self._state.is_fitted

    @property
    def num_mixes(self) -> int:
        """For the callbacks: a number that changes with the weights of `shared`."""
        return self._state.round

    @contextlib.contextmanager
    def shared(self) -> Iterator[None]:
        """Give the model the swarm's newest weights inside a `with` block, for validation and checkpoints.

        The block's end restores the local weights. It needs no other process of the script, and no neighbour.
        """
        if self._shows_shared:
            yield
            return
        self._shows_shared = True
        try:
            with following(self._state.averages, self._showing_shared()):
                yield
        finally:
            self._shows_shared = False

    def follow_averages(self, averages: Sequence[MovingAverage]) -> None:
        """For Lightning: add the averages that another callback has made after `join`."""
        if type(self) is not ScriptSession:  # alone, an average needs no correction
            self._state.averages += averages

    def _observe_averages(self) -> None:
        for average in self._state.averages:
            average.observe()

    def _note_mix(self) -> None:
        """Call this when the script has got other weights."""
        if self._state.averages:
            with following(self._state.averages, self._showing_shared(), is_mixed=True):
                pass

    def _showing_shared(self) -> AbstractContextManager[None]:
        return contextlib.nullcontext()

    def _stop(self) -> NoReturn:
        """End the script for the daemon, with `SystemExit`. Skip all its code if it has ignored that once.

        Also skip it inside `join`, because the `finally` of a finished script could overwrite its files.
        """
        if self._is_stopped or not self._may_unwind:
            leave()
        self._is_stopped = True
        raise SystemExit

    def finish(self) -> None:
        """End the loop, and return when the model is final. The end of a `with` block calls this."""

    def count_as(self, examples: int) -> None:
        """For Flower: set the weight of this round's model."""

    def note_missed(self, what: str, error: str) -> None:
        """For Flower: show in `status` that a client has failed."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> bool:
        """Continue after the block with the final model, unless it has failed."""
        if error is None:
            self.finish()
        return isinstance(error, RoundsOver)


class FollowerSession(ScriptSession):
    """The handle of a script on any rank other than 0."""

    def __init__(self, follower: FollowerRank) -> None:
        super().__init__(follower.state)
        self._follower = follower
        self._is_over = False
        self._follow()
        self._may_unwind = True

    def step(self, loss: Tensor | float = math.nan) -> None:
        super().step(loss)  # only the loss of rank 0 is reported
        self._follow()
        if self._is_over:
            raise RoundsOver

    def finish(self) -> None:
        self._observe_averages()
        self._follow()

    def _showing_shared(self) -> AbstractContextManager[None]:
        return contextlib.nullcontext() if self._is_over else self._follower.showing_mixed()

    def _follow(self) -> None:
        if not self._is_over:
            command = RankCommand.LEAVE if self._is_stopped else self._follower.follow()
            if command is RankCommand.LEAVE:
                self._stop()
            self._is_over = command is RankCommand.OVER
            if command is not RankCommand.CONTINUE:
                self._note_mix()
