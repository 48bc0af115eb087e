"""The owner of a script's run in one learning loop. Only it ends a script.

protocol, versions ── note(fact) ──▶ RunOwner ── row of `peer.core.run.phases` ──▶ the gate of the next round
`peer.versions.run` ── situation ──▶    └────── in the phase "released" ─────────▶ the script's last lines
versions, measuring ── note_judged() ──▶ the end of the script's process
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

import trio

from peer.core.run.phases import Fact, Phase, Row, row_of
from peer.status.waiting import Wait, Waiting
from peer.train.client.outcome import ScriptEndRecord
from peer.train.client.requests import Executor

Guide = Callable[[Fact], tuple[Fact, Waiting]]
"""Gets the local facts. Returns those that follow from the members' loops, and the wait that goes with them."""


class RunOwner:
    """Owns the run of `executor`. Only the task `run` calls `end_script(has_judged)`."""

    def __init__(self, executor: Executor, end_script: Callable[[bool], Awaitable[None]]) -> None:
        self.guide: Guide = lambda _: (Fact.NONE, Waiting())
        self.before_round: Callable[[], None] = lambda: None  # the loop is ready for its next local steps
        self.phase = Phase.TRAINING  # at the last `look` or `note`
        self.released = trio.Event()  # the phase has been "released"
        self._executor = executor
        self._end_script = end_script
        self._local = Fact.MODELS_DIFFER
        self._of_members = Fact.NONE
        self._is_due = trio.Event()  # the phase has become "released", or the site has judged
        self._ending = trio.CancelScope()  # until that changes
        self._ended: trio.Event | None = None  # while `note_judged` waits

    @property
    def has_loop_ended(self) -> bool:
        """Whether the trainer is a script whose loop has ended, so that rounds have no local steps."""
        return getattr(self._executor, "end", ScriptEndRecord()).has_loop_ended  # only `ScriptExecutor` runs scripts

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
        self._of_members, waiting = self.guide(self._local)
        row = self._decide()
        if row.phase is Phase.FOLLOWING:
            return row, Waiting(Wait.OTHER_SCRIPTS)
        return row, waiting if row.phase in (Phase.AWAITING_SITES, Phase.AWAITING_RESTARTS) else Waiting()

    @contextmanager
    def guided_by(self, guide: Guide) -> Iterator[None]:
        """Follow another guide before the first round, because the members' loops have not begun."""
        usual, self.guide = self.guide, guide
        try:
            yield
        finally:
            self.guide = usual

    async def note_judged(self) -> None:
        """Record that no version needs this site's figures, in any phase. Return when the script has ended."""
        self._ended = trio.Event()
        self._begin_ending()
        try:
            await self._ended.wait()
        finally:
            self._ended = None
            self._ending.cancel()

    async def run(self) -> NoReturn:
        """Let the script run its last lines whenever it is released or has judged, and log its output."""
        while True:
            await self._is_due.wait()
            self._is_due, ended = trio.Event(), self._ended
            with self._ending:
                await self._end_script(ended is not None)
                if ended is not None:
                    ended.set()

    def _begin_ending(self) -> None:
        self._ending.cancel()
        self._ending = trio.CancelScope()
        self._is_due.set()

    def _decide(self) -> Row:
        row = row_of(self._local | self._of_members)
        if row.phase is Phase.RELEASED:
            self.released.set()
        if self._ended is None and row.phase is not Phase.RELEASED:
            self._ending.cancel()
        elif self._ended is None and self.phase is not Phase.RELEASED:
            self._begin_ending()
        self.phase = row.phase
        return row
