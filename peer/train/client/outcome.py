"""How a training script has ended. Imports no torch."""

from __future__ import annotations

from typing import NamedTuple


class ScriptOutcome(NamedTuple):
    """The result of the lines after a script's loop. Both fields are empty before their end."""

    has_finished: bool = False
    failure: str = ""  # a running daemon does not repeat these lines
