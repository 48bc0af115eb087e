"""The owner of a script's run in one learning loop. Only it ends a script.

protocol, versions ── note(fact) ──▶ RunOwner ── row of `peer.core.run.phases` ──▶ the gate of the next round
`peer.versions.run` ── situation ──▶    └────── in the phase "released" ─────────▶ the script's last lines
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NoReturn

import trio

from peer.core.run.phases import Fact, Phase, Row, row_of
from peer.status.waiting import Wait, Waiting
from peer.train.client.requests import Executor

WAITS = {
    Phase.AWAITING_RESTARTS: Wait.REPEATS,
    Phase.FOLLOWING: Wait.OTHER_SCRIPTS,
    Phase.AWAITING_LOST_SITES: Wait.LOST_SITES,
}

Guide = Callable[[Fact], tuple[Fact, str]]
"""Gets the local facts. Returns those that follow from the members' loops, and the awaited sites in words."""


class RunOwner:
    """Owns the run of `executor`. `release(has_judged)` lets a script's process end."""

    def __init__(self, executor: Executor, release: Callable[[bool], Awaitable[None]]) -> None:
        self.guide: Guide = lambda _: (Fact.NONE, "")
        self.phase = Phase.TRAINING  # at the last `look` or `note`
        self.released = trio.Event()  # the phase has been "released"
        self._executor = executor
        self._release = release
        self._local = Fact.MODELS_DIFFER
        self._of_members = Fact.NONE
        self._is_due = trio.Event()  # the phase has become "released"
        self._last_lines = trio.CancelScope()  # until it changes again

    @property
    def has_loop_ended(self) -> bool:
        """Whether the trainer is a script whose loop has ended, so that rounds have no local steps."""
        return bool(getattr(self._executor, "has_loop_ended", False))  # only `ScriptExecutor` runs scripts

    def holds(self, fact: Fact) -> bool:
        return fact in self._local | self._of_members

    def note(self, fact: Fact, holds: bool) -> None:
        """Record a fact of the learning loop or of the versions."""
        self._local = self._local | fact if holds else self._local & ~fact
        if fact is not Fact.MODELS_DIFFER or holds:  # agreement counts only after a look for lost sites
            self._decide()

    def look(self) -> tuple[Row, Waiting]:
        """Ask the script and the members. Return the row that applies, and its wait."""
        ended = Fact.LOOP_HAS_ENDED
        self._local = self._local | ended if self.has_loop_ended else self._local & ~ended
        self._of_members, awaited = self.guide(self._local)
        row = self._decide()
        return row, Waiting(WAITS[row.phase], awaited) if row.phase in WAITS else Waiting()

    async def run(self) -> NoReturn:
        """Let the script run its last lines whenever it is released, and log its output."""
        while True:
            await self._is_due.wait()
            self._is_due = trio.Event()
            self.released.set()
            with self._last_lines:
                await self._release(False)
                await self._executor.over()

    def _decide(self) -> Row:
        row = row_of(self._local | self._of_members)
        if row.phase is not Phase.RELEASED:
            self._last_lines.cancel()
        elif self.phase is not Phase.RELEASED:
            self._last_lines = trio.CancelScope()
            self._is_due.set()
        self.phase = row.phase
        return row
