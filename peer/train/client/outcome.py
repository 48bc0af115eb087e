"""How a training script has ended. Imports no torch."""

from __future__ import annotations

from typing import NamedTuple

import msgspec


class ScriptEndRecord(msgspec.Struct, frozen=True, array_like=True):
    """How far a script has ended."""

    has_loop_ended: bool = False  # by itself, not because the rounds were over
    has_exited: bool = False  # its last lines have run without an error
    total_rounds: int = 0  # the swarm's setting at that time
    steps: int = 0
    has_failed: bool = False  # in its last lines


class ScriptOutcome(NamedTuple):
    """The result of the lines after a script's loop. Both fields are empty before their end."""

    has_finished: bool = False
    failure: str = ""  # a running daemon does not repeat these lines
