"""Keeps the `ReduceLROnPlateau` of all sites in one state, if the script steps it with `swarm.score`. Imports torch.

A loop that skips epochs cannot replay this scheduler, because it lacks their scores. So the sites send its state with
each exchange, and all take the one with the most steps. Undisturbed sites have the same state, and take nothing.
"""

import math
from collections.abc import Sequence
from functools import partial

from torch.optim.lr_scheduler import ReduceLROnPlateau

from peer.core.messages import MAX_GROUPS, MAX_PLATEAUS, MAX_RATE, Plateau
from peer.script.position.cursor import Cursor
from peer.script.position.schedules import scheduler_of
from peer.script.restoring import update_group

ROUNDING = 1e-6  # Lightning passes the score as float32


class Plateaus:
    """The plateau schedulers among `kept`, in the loop of `cursor`."""

    def __init__(self, kept: Sequence[object], cursor: Cursor) -> None:
        self._all = [found for one in kept if isinstance(found := scheduler_of(one), ReduceLROnPlateau)][:MAX_PLATEAUS]
        self._cursor = cursor
        self._sent: dict[int, int] = {}  # the steps in each scheduler's last state
        self.has_repeated_score = False  # a scheduler has stepped twice in a round

    def note_read(self, score: float) -> None:
        """Note that the script has read `score`."""
        self._cursor.place.scores = (*(one.best for one in self._all if self._follows_score(one)), score)

    def states(self, *, in_epochs: bool) -> tuple[Plateau, ...]:
        """Return the states for the other sites. A scheduler that follows a local score stays on this device."""
        position, states = self._position(in_epochs), []
        for number, one in enumerate(self._all):
            rates = tuple(float(group["lr"]) for group in one.optimizer.param_groups)
            fits = len(rates) <= MAX_GROUPS and all(0 <= rate <= MAX_RATE for rate in rates)
            if fits and self._cursor.has_stepped and self._follows_score(one):
                counters = one.num_bad_epochs, one.cooldown_counter
                states.append(Plateau(one.last_epoch, rates, one.best, *counters, number, position, in_epochs))
        self.has_repeated_score |= any(one.steps > self._sent.get(one.number, one.steps) + 1 for one in states)
        self._sent = {one.number: one.steps for one in states}
        return tuple(states)

    def take(self, states: Sequence[Plateau]) -> None:
        """Take the state with the most steps. A site that is ahead may yet go back, so its state does not."""
        reached = [state for state in states if state.position <= self._position(state.in_epochs)]
        for number, one in enumerate(self._all):
            fitting = (state for state in reached if state.number == number)
            state = max(fitting, key=partial(_preference, mode=one.mode), default=None)
            if state is None or state.steps < one.last_epoch:
                continue
            own = one.last_epoch, one.best, one.num_bad_epochs, one.cooldown_counter
            is_other = own != (state.steps, state.best, state.num_bad, state.cooldown)
            if is_other and (math.isinf(one.best) or self._follows_score(one)):
                _load(one, state)
                self._sent.pop(number, None)
                self._cursor.place.scores = (state.best, *self._cursor.place.scores)

    def _follows_score(self, scheduler: ReduceLROnPlateau) -> bool:
        scores = filter(math.isfinite, self._cursor.place.scores)
        return any(math.isclose(scheduler.best, score, rel_tol=ROUNDING) for score in scores)

    def _position(self, in_epochs: bool) -> int:
        return round(self._cursor.done_epochs) if in_epochs else self._cursor.place.steps


def _preference(state: Plateau, mode: str) -> tuple[object, ...]:
    """Of equally long histories, prefer the one with higher rates, and then the one whose best is easier to beat."""
    return state.steps, state.rates, state.best if mode == "min" else -state.best, state


def _load(scheduler: ReduceLROnPlateau, state: Plateau) -> None:
    scheduler.last_epoch, scheduler.best = state.steps, state.best
    scheduler.num_bad_epochs, scheduler.cooldown_counter = state.num_bad, state.cooldown
    for group, rate in zip(scheduler.optimizer.param_groups, state.rates, strict=False):  # a script may add groups
        update_group(group, {"lr": rate})
