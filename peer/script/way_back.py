"""Takes a running loop back to an earlier position, without a restart. Imports torch.

    swarm.step      the script saves, and its files go back, exactly as for a restart
    the way back    the lines up to the loop's next turn run; `swarm.batches` ends, and any steps are undone
    the next turn   the script loads its files, as a new process would, and the round begins

So a script that never reaches that turn only has to end.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from torch import nn
from torch.optim import Optimizer

from peer.script.copies import SavedWeights
from peer.script.position.schedules import scheduler_of


class WayBack:
    """`arrive` loads the earlier state. `give_up` ends the process, because the script has left its phase."""

    def __init__(self, model: nn.Module, arrive: Callable[[], None], give_up: Callable[[], NoReturn]) -> None:
        self.arrive, self.give_up = arrive, give_up
        self._weights = SavedWeights(model)

    def undo_step(self) -> None:
        self._weights.restore()


def are_rates_kept(optimizers: Sequence[Optimizer], kept: Sequence[object]) -> bool:
    """Return whether loading `kept` undoes all changes of these optimizers' groups. Otherwise only a restart can."""
    schedulers = (scheduler_of(one) or one for one in kept if not isinstance(one, Optimizer))
    scheduled = {id(group) for one in schedulers for group in _groups_of(getattr(one, "optimizer", None))}
    saved = {id(group) for one in kept for group in _groups_of(one)}
    for optimizer in optimizers:
        for place, group in enumerate(optimizer.param_groups):
            is_unchanged = not place and group.get("lr") is optimizer.defaults.get("lr")
            has_scheduler = "initial_lr" in group
            if id(group) not in scheduled and (has_scheduler or not (id(group) in saved or is_unchanged)):
                return False
    return True


def _groups_of(part: object) -> list[dict[str, Any]]:
    return list(getattr(part, "param_groups", ()))
