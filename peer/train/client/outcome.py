"""How a training script has ended. Imports no torch."""

from enum import IntEnum, auto
from typing import NamedTuple

import msgspec

from peer.errors import NO_CAUSE, Cause


class ScriptStage(IntEnum):
    """How far a script's process has come. `ScriptEndRecord` shows whether its loop has ended by itself."""

    STARTING = auto()  # it has not joined, or has crashed
    IN_LOOP = auto()
    AFTER_LOOP = auto()  # it follows the other sites
    OVER = auto()  # it has got the final model, or has begun its last lines
    ENDED = auto()  # its last lines have run, or run now without the daemon
    JUST_LEFT = auto()  # the same behind a wrapper, until a stand-in takes its last request


class ScriptEndRecord(msgspec.Struct, frozen=True, array_like=True):
    """How far a script has ended."""

    has_loop_ended: bool = False  # by itself, not because the rounds were over
    has_exited: bool = False  # its last lines have run without an error
    total_rounds: int = 0  # the swarm's setting at that time
    steps: int = 0
    has_failed: bool = False  # in its last lines


class ScriptOutcome(NamedTuple):
    """The result of the lines after a script's loop. The fields are empty before their end."""

    has_finished: bool = False
    failure: str = ""  # a running daemon does not repeat these lines
    cause: Cause = NO_CAUSE
