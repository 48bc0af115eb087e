"""A script's handle on its swarm. Imports torch.

With several processes, DDP or `fully_shard` runs the steps. Only rank 0 talks to the daemon (`answering.py`). The other
ranks wait for its command in `join` and after each step. They may run on other machines, which have no daemon.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from types import CodeType, TracebackType
from typing import NoReturn, Self

from torch import Tensor

from peer.errors import TrainerError
from peer.script.metrics import Evaluate
from peer.script.moving_average import MovingAverage, following
from peer.script.observer.interpreter import end_without_unwinding
from peer.script.observer.source import loop_start, reading_place
from peer.script.position.loaders import Batches
from peer.script.position.way_back import WayBack
from peer.script.process import Modules, RankCommand, as_one_module, measured, unwrap_model
from peer.script.ranks import FollowerRank
from peer.script.state import LoopState
from peer.train.failures import WORKER_TRAINS

NO_EVALUATE = "swarm.score needs a function `evaluate`; pass it to murmuration.join or its callback"


class RoundsOver(SystemExit):
    """Raised when all rounds are done. It ends the script, or the `with` block of its swarm."""


class ScriptSession:
    """A script's handle on its swarm. This base class only counts steps, and is used when there is no daemon."""

    def __init__(self, state: LoopState, local_score: Callable[[], float] | None = None) -> None:
        self._state = state
        self._local_score = local_score
        self._shows_shared = False
        self._may_unwind = self._is_stopped = False
        self._readers: set[tuple[CodeType, int]] = set()  # the places in the script that have read `steps`
        self._begins_at_steps = False  # its loop

    @property
    def steps(self) -> int:
        """The number of calls of `step` so far, also before a restart. A loop that begins here skips missed steps."""
        cursor = self._state.cursor
        if cursor.may_start and (reader := reading_place(depth=1)) not in self._readers:
            self._readers.add(reader)
            if (loop := loop_start(depth=1)) is not None:
                self._begins_at_steps = True
                cursor.start(loop.epoch_steps, repeats_epoch=True, turns=loop.turns)
            else:
                cursor.new_rates.end_stretch()
            cursor.prevent_empty_loop()
        return cursor.steps

    def epochs(self, number: int) -> Iterator[int]:
        """Count like `range(number)`, without the epochs that are done, or that this site has missed.

        Each call of `epochs` or `range` is a *phase*, which may have its own optimizer. A restart skips the finished
        phases. The code between them runs again, but its changes to the model and the optimizers are undone.
        """
        return self._state.cursor.epochs(_checked(number, "swarm.epochs needs the number of epochs"))

    def range(self, number: int) -> Iterator[int]:
        """Count like `range(number)`, without the steps that are done, or that this site has missed.

        One `step` may cover several numbers, as with accumulated gradients. If `number` depends on the site's samples,
        pass `by_epochs=True` to `join`.
        """
        return self._state.cursor.numbers(_checked(number, "swarm.range needs the number of steps"))

    def batches[T](self, loader: Iterable[T]) -> Batches[T]:
        """Yield the training batches of an epoch of `epochs`, without those that are done or missed.

        The iterator has the length of a whole epoch, and the loader's attributes, such as `dataset`.
        In a resumed epoch, a shuffled `DataLoader` yields fewer batches. Other iterables load the batches that they
        skip. A `StatefulDataLoader` in `keep` resumes by itself, if it is passed here without a wrapper.
        """
        cursor = self._state.cursor
        return Batches(loader, cursor.batches, lambda: cursor.num_epochs_begun)

    @property
    def saved_steps(self) -> int:
        """For the callbacks: `steps`, without a move of the loop."""
        return self._state.steps

    def skip_missed(self, epoch_steps: int | None = None, resumed_steps: int = 0, turns: int = 0) -> int:
        """For the callbacks: skip the missed steps, or whole epochs of them, and return the steps of the loop."""
        cursor = self._state.cursor
        if cursor.guidance is None or cursor.guidance.is_over or cursor.has_stepped:
            return resumed_steps or cursor.place.steps
        cursor.place.steps = resumed_steps or cursor.place.steps
        cursor.start(epoch_steps, repeats_epoch=False, turns=turns)
        return cursor.place.steps

    @property
    def round(self) -> int:
        """The number of rounds that the swarm has finished. A site that joins late starts in the swarm's round.

        With `method.pieces` it counts cycles, which have the steps of a usual round.
        """
        self._state.counts_rounds = self._state.round > 0
        return self._state.round

    @property
    def score(self) -> float:
        """The mean of all sites' `evaluate` for the global model of the round before. Without a daemon, the local one.

        It is equal at all sites that share one mean, and changes once a round. It omits scores that are not finite, and
        is NaN if none is left. Only the first read waits for the other sites.
        Each part of a partition has another score, so a plain loop may stop early there.

        Rank 0 must read it wherever another rank does. Raises `TrainerError` without `evaluate`, with noise, with a
        secret merge, and under other protocols than `rounds`.
        """
        score = self._read_score()
        self._state.plateaus.note_read(score)
        return score

    def may_rank(self, is_best: Callable[[float], bool]) -> bool:
        """For the callbacks: return whether `score` may choose a checkpoint, or count for early stopping.

        A score that lacks a site never may. While the model relearns that site, only a score that `is_best` may.
        """
        score = self._state.score
        return not score.lacks_site and (not score.relearns_site or is_best(self._read_score()))

    def take_arrival(self) -> bool:
        """For the callbacks: return True once for the first score with a new site. All earlier ones have lacked it."""
        place, score = self._state.cursor.place, self._state.score
        if score.lacks_site or not score.num_sites:
            return False
        before, place.ranked_sites = place.ranked_sites, score.num_sites
        return 0 < before < score.num_sites

    def _read_score(self) -> float:
        if self._local_score is None:
            raise TrainerError(NO_EVALUATE)
        return self._local_score()

    def step(self, loss: Tensor | float = math.nan) -> None:
        """Call this after each step of the optimizer and its schedule, with the loss of the batch."""
        if self._shows_shared:
            raise TrainerError("swarm.step was called inside `with swarm.shared()`, whose end would undo the step")
        if self._state.cursor.encore.steps:
            self._drop_step()
        elif (way_back := self._state.cursor.way_back) is not None:
            self._state.cursor.step()
            way_back.undo_step()
            self._step_on_way_back(way_back)
        elif self._state.private is not None and self._state.private.is_overdrawn:
            self.finish()
            raise RoundsOver
        else:
            self._take_step(loss)

    def _take_step(self, loss: Tensor | float) -> None:  # noqa: ARG002  subclasses report it
        self._state.step()
        self._observe_averages()

    def _drop_step(self) -> None:
        self._state.cursor.encore.drop_step()

    def _step_on_way_back(self, way_back: WayBack) -> None:
        """Keep the script's processes together."""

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
            end_without_unwinding()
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
        if self._state.private is not None:
            self._state.private.remove_hooks()
        return isinstance(error, RoundsOver)


class WorkerSession(ScriptSession):
    """The handle of a script that a worker process imports again. Only its loop needs a guard for `__main__`."""

    def _take_step(self, loss: Tensor | float) -> None:  # noqa: ARG002  the base class
        raise TrainerError(WORKER_TRAINS)


class FollowerSession(ScriptSession):
    """The handle of a script on any rank other than 0."""

    def __init__(self, follower: FollowerRank) -> None:
        super().__init__(follower.state)
        self._follower = follower
        self._is_over = False
        self._follow()
        self._may_unwind = True

    def _take_step(self, loss: Tensor | float) -> None:
        super()._take_step(loss)  # only the loss of rank 0 is reported
        self._continue()

    def _step_on_way_back(self, way_back: WayBack) -> None:  # noqa: ARG002  rank 0 decides
        self._continue()

    def _continue(self) -> None:
        self._follow()
        if self._is_over:
            raise RoundsOver

    def _leave(self) -> NoReturn:
        self._follow()  # rank 0 gives up too
        self._stop()

    def finish(self) -> None:
        self._state.cursor.leave()
        self._observe_averages()
        self._follow()

    def _read_score(self) -> float:
        if self._state.score.value is None and not self._is_over:
            self._follower.wait_for_score()
        if self._state.score.value is None:
            raise TrainerError("only rank 0 can read swarm.score for the first time after the loop; read it earlier")
        return self._state.score.value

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
            if command is RankCommand.GO_BACK:
                self._state.cursor.way_back = WayBack(self._follower.model, self._continue, self._leave)


def local_score(model: Modules, evaluate: Evaluate | None) -> Callable[[], float] | None:
    """Return the source of `score` for a script without a daemon."""
    if evaluate is None:
        return None
    return lambda: measured(unwrap_model(as_one_module(model)), evaluate).score


def _checked(number: int, need: str) -> int:
    if not hasattr(number, "__index__") or number < 0:
        raise TrainerError(f"{need}, not {number!r}")
    return int(number)
