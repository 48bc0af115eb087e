"""Takes a running loop back to an earlier position, without a restart. Imports torch.

    swarm.step      the script saves, and its files go back, exactly as for a restart
    the way back    the lines up to the loop's next turn run; `swarm.batches` ends, and any steps are undone
    the next turn   the script loads its files, as a new process would, and the round begins

So a script that never reaches that turn only has to end.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from torch import nn
from torch.optim import Optimizer

from peer.script.copies import SavedWeights
from peer.script.observer.optimizers import live_plateaus
from peer.script.position.schedules import scheduler_of
from peer.train.failures import Attempt

LONGEST_S = 600.0  # of the undone steps; all other sites wait meanwhile, and a restart is probably faster


class WayBack:
    """`arrive` loads the earlier state. `give_up` ends the process, because the script has left its phase."""

    def __init__(self, model: nn.Module, arrive: Callable[[], None], give_up: Callable[[], NoReturn]) -> None:
        self.arrive, self.give_up = arrive, give_up
        self._weights = SavedWeights(model)
        self._began_at = time.monotonic()

    @property
    def is_too_long(self) -> bool:
        return time.monotonic() > self._began_at + LONGEST_S

    def undo_step(self) -> None:
        self._weights.restore()


class UnkeptRates:
    """The groups of `optimizers` that loading `kept` does not restore. Create it after the first step."""

    def __init__(self, optimizers: Callable[[], Sequence[Optimizer]], kept: Sequence[object]) -> None:
        self._optimizers, self._kept = optimizers, kept
        self._first = self._rates()

    def have_changed(self) -> bool:
        """Return whether only a restart can give the loop its earlier rates."""
        on_plateau = {id(group) for one in live_plateaus() for group in _groups_of(one.optimizer)}
        has_scheduler = ("initial_lr" in group or id(group) in on_plateau for group in self._unscheduled())
        return any(has_scheduler) or self._rates() != self._first

    def _rates(self) -> dict[int, str]:
        saved = {id(group) for one in self._kept for group in _groups_of(one)}
        return {id(group): str(group.get("lr")) for group in self._unscheduled() if id(group) not in saved}

    def _unscheduled(self) -> list[dict[str, Any]]:
        """Return the groups without a kept scheduler."""
        schedulers = (scheduler_of(one) or one for one in self._kept if not isinstance(one, Optimizer))
        scheduled = {id(group) for one in schedulers for group in _groups_of(getattr(one, "optimizer", None))}
        return [group for one in self._optimizers() for group in one.param_groups if id(group) not in scheduled]


def _groups_of(part: Any) -> list[dict[str, Any]]:
    with Attempt():  # a kept object may return anything for an unknown attribute
        return list(part.param_groups)
    return []
