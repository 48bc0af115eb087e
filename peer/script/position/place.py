"""The place of a script in its loop, and what its processes know about the swarm's."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from peer.core.run.position import Position


class Moves(Enum):
    """When a loop can move to another position."""

    NEVER = auto()
    AT_START = auto()
    IN_EPOCHS = auto()  # at each turn of `epochs` or `batches`
    IN_STEPS = auto()  # at each turn of `range`


@dataclass
class Place:
    """The saved part of a cursor. Only `epochs`, `batches` and `range` keep the fields after `has_company` current."""

    steps: int = 0
    missed: int = 0  # steps
    pass_steps: int = 0  # as in `Position`; 0: unknown
    retraced: int = 0  # of the missed steps; the script had taken them before it went back
    follows: bool = False  # as in `Position`
    ranked_sites: int = 0  # `SwarmScore.num_sites` of the last score that a callback has ranked; 0: unknown
    has_company: bool = False  # the loop has not begun after the end of all others
    epoch: int = 0
    epoch_start: int = 0  # in steps
    epoch_steps: int = 0  # of the last whole epoch; 0: unknown
    batches: int = 0  # of this epoch so far
    accumulated: int = 0  # the batches or numbers of a step; 0: unknown
    is_last_batch: bool = False
    numbers: int = 0  # that all calls of `range` have given
    phase: int = 0  # the epochs and numbers of the calls before the present one
    is_complete: bool = False  # the lines after the last step have run
    scores: tuple[float, ...] = ()  # from `swarm.score`: those that a plateau scheduler keeps, and then the last one
    left_epochs: int = 0  # `epoch` counts them, but the script has left their call of `epochs` before them
    was_exhausted: bool = False  # the lines after the phase have failed, so a restart runs no turn of it again

    @property
    def mean_epoch(self) -> int:
        """The mean steps of the finished and the skipped epochs, or 0."""
        epochs = self.epoch - self.left_epochs
        return round(self.epoch_start / epochs) if epochs > 0 else 0


class Guidance(NamedTuple):
    """Rank 0 sends this to all processes before a round, or before the last lines."""

    goal: Position | None = None  # of the swarm, if this site may be behind
    pass_steps: int = 0
    is_guess: bool = False  # `pass_steps` is assumed, so the loop's epoch replaces it
    is_over: bool = False  # only the script's last lines are left
    has_loop_ended: bool = False  # by itself, in an earlier process
    wants_encores: bool = False  # also in finished phases and after the end
    keeps_phase_start: bool = False  # if a phase begins now, because the loop may go back to it
