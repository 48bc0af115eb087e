"""The position of the members' scripts in their loops.

A post describes a line: the steps at one round, and those that each further round adds. So it rarely changes.
"""

from collections.abc import Iterable
from enum import Enum
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from peer.core.marks import Stamp
from peer.core.messages import Count
from peer.core.sources import Source

MAX_STEPS, MAX_SCHEDULERS = 10**10, 8
MAX_NORMS = 4
COMMON_PASS = 1000  # the steps of a pass when sites are compared
NEARLY_OVER = 5 / 6
DRIFT = 0.02  # a post without a pace may lag by this share of the steps

Steps = Annotated[float, msgspec.Meta(ge=0, le=MAX_STEPS)]
Positive = Annotated[int, msgspec.Meta(ge=1, le=MAX_STEPS)]


class Cadence(NamedTuple):
    """How often a loop steps a scheduler. Both numbers are 0 if it has shown no cadence."""

    per_step: Annotated[int, msgspec.Meta(ge=0, le=2**20)] = 0
    per_epoch: Annotated[int, msgspec.Meta(ge=0, le=1)] = 0


class Trained(NamedTuple):
    """The parameters that a script trains."""

    entries: Count
    checksum: Count  # of their names


class UsualNorm(NamedTuple):
    """The norm to which a script with frozen statistics clips the gradient of one optimizer."""

    entries: Count  # of its trained parameters
    norm: Annotated[float, msgspec.Meta(gt=0, le=1e39)]  # any finite float32


class Position(msgspec.Struct, frozen=True, array_like=True):
    """A loop at the start of `round`. A *pass* covers the site's samples once, and is usually the loop's epoch."""

    round: Annotated[Count, Source.PUBLIC] = 0
    steps: Annotated[Steps, Source.SIZE] = 0.0
    pace: Annotated[Steps, Source.SIZE] = 0.0  # the steps of a cycle; 0 if the members do not train in each round
    cycle: Annotated[Positive, Source.PUBLIC] = 1  # rounds; above 1 with pieces
    pass_steps: Annotated[Positive, Source.SIZE] = 1
    epoch_steps: Annotated[Positive, Source.SIZE] = 1
    parts: Annotated[Count, Source.PUBLIC] = 0  # above 0: cycles end at this number of equal parts of a pass
    follows_rows: Annotated[bool, Source.PUBLIC] = True  # otherwise all sites take the same steps
    batch_size: Annotated[Positive, Source.PUBLIC] = 1  # the samples of a step
    accumulated: Annotated[Positive, Source.PUBLIC] = 1  # its batches
    cadences: Annotated[
        tuple[Cadence, ...], msgspec.Meta(max_length=MAX_SCHEDULERS), Source.PUBLIC
    ] = ()  # of the schedulers in `keep`
    missed_epochs: Annotated[Steps, Source.PUBLIC] = 0.0
    has_ended: Annotated[bool, Source.PUBLIC] = False
    attempt: Annotated[Stamp, Source.PUBLIC] = b""  # as in `ScriptRun`
    phase: Annotated[Count, Source.PUBLIC] = 0  # the calls of `swarm.epochs` and `swarm.range` so far
    phase_cadences: Annotated[
        tuple[Cadence | None, ...], msgspec.Meta(max_length=MAX_SCHEDULERS), Source.PUBLIC
    ] = ()  # since the last of these calls; None: the scheduler has stepped at other times
    trained: Annotated[Trained | None, Source.PUBLIC] = None  # in the round before
    length: Annotated[Steps, Source.SIZE] = 0.0  # the steps of the loop, as far as the script has stated them
    follows: Annotated[bool, Source.PUBLIC] = False  # the loop can continue at another position
    usual_norms: Annotated[
        tuple[UsualNorm, ...], msgspec.Meta(max_length=MAX_NORMS), Source.TRAINING_ERROR
    ] = ()  # since the statistics are frozen
    has_own_epochs: Annotated[bool, Source.PUBLIC] = False  # `pass_steps` is the loop's real epoch, whatever its rows

    @property
    def is_nearly_over(self) -> bool:
        """Whether a newcomer that skips to this position would miss most of the run's last third."""
        return self.length > 0 and self.steps > NEARLY_OVER * self.length

    @property
    def has_whole_passes(self) -> bool:
        """Whether an epoch is a pass, apart from its last batch. Otherwise it has a fixed number of steps."""
        return abs(self.epoch_steps - self.pass_steps) <= 1

    def at(self, round: int) -> Position:
        """Return the position at the start of the cycle that has `round`."""
        cycles = (round - self.round) // self.cycle
        steps = min(max(0.0, self.steps + cycles * self.pace), MAX_STEPS)
        return replace(self, round=self.round + cycles * self.cycle, steps=steps)

    def steps_for(self, pass_steps: int) -> int:
        """Return the matching steps of a site with another length of a pass."""
        if not self.follows_rows:
            return round(self.steps)
        passes = self.steps / self.pass_steps
        if not self.parts:
            return round(passes * pass_steps)
        return -(-round(passes * self.parts) * pass_steps // self.parts)

    def predicts(self, later: Position) -> bool:
        """Return whether this post makes a `later` one needless."""
        expected = self.at(later.round)
        error = abs(expected.steps - later.steps)
        tolerance = self.pace / 4 or DRIFT * self.steps
        return error < max(1, tolerance) and replace(expected, steps=later.steps) == later


class Restart(Enum):
    """The state that a script loads in order to go back."""

    NONE = "none"
    FROM_WAYPOINT = "waypoint"
    FROM_START = "start"


class Directions(msgspec.Struct, frozen=True):
    """The daemon's decisions for its script. A *waypoint* is the script's state when a fifth of the rows got lost."""

    position: Position | None = None  # of the swarm
    compares: bool = False  # the script may be behind that position, although it has missed no round
    makes_up: bool = False  # it reaches that position in longer rounds, and skips nothing
    restart: Restart = Restart.NONE
    retraces: bool = False  # it has gone back, so it has taken the steps before that position
    keeps_waypoint: bool | None = None  # True: write one, unless it exists; False: delete it
    may_repeat: bool = False  # the swarm goes back for a large site that joins late
    typical_epoch: int = 0  # in steps; 0: each site's epoch is a pass over its rows


def median_position(posts: Iterable[Position]) -> Position | None:
    """Return the median of these posts, in the round of the newest one."""
    found = list(posts)
    latest = max((one.round for one in found), default=0)
    found.sort(key=lambda one: (one.at(latest).steps_for(COMMON_PASS), one.round))
    return found[len(found) // 2] if found else None


def typical_epoch(posts: Iterable[Position]) -> int:
    """Return the mean length of a random step's epoch, or 0 if no loop has its own epochs."""
    lengths = [one.pass_steps for one in posts if one.has_own_epochs]
    return sum(one * one for one in lengths) // max(1, sum(lengths))
