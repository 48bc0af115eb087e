"""Gives a script's last lines the next version instead of the last mix.

They need it if the protocol leaves the members apart, or if the last mix may have forgotten a site.
"""

import math
from functools import partial

import trio

from peer.core.run.phases import Fact, Phase
from peer.core.run.roll import Column
from peer.core.versions.log import Version
from peer.learning.shell import LearningLoop
from peer.train.client.version_requests import SetResult
from peer.versions.merging import MemberParts
from peer.versions.retries import Retries
from peer.versions.run.joint import JointKeeper

WINNER_S = 600.0  # the longest wait of a script's last lines for the version after an early end


class ScriptResult:
    """The final model of the script behind `learning`."""

    def __init__(self, parts: MemberParts, learning: LearningLoop, joint: JointKeeper, retries: Retries) -> None:
        self._board = parts.board
        self._files = parts.files
        self._learning = learning
        self._run = learning.supervisor.run
        self._joint = joint
        self._until_done = retries.until_done

    async def before_mix(self, round: int) -> None:
        await self._joint.before_mix(round)
        if not self._run.released.is_set():
            has_steps = bool(self._learning.sites.roll.sites_in(Column.TRAINED))
            has_waited = self._run.holds(Fact.NEEDS_VERSION) and not has_steps  # it may come before the last mix
            self._run.note(Fact.NEEDS_VERSION, has_waited or self._joint.is_contested)

    async def give_version(self, *, has_last_mix: bool) -> None:
        """Wait for the version when the script needs it. Without a common last mix, any new version will do."""
        board, before = self._board, self._board.survey().current
        while not (self._run.phase is Phase.AWAITING_VERSION if has_last_mix else self._has_ended):
            before = board.survey().current
            await board.changed()
        with trio.move_on_after(WINNER_S if has_last_mix else math.inf):
            while (survey := board.survey()).has_news and (has_last_mix or survey.current == before):
                await board.changed()
            if survey.current is not None and (has_last_mix or survey.current != before):
                await self._until_done(partial(self._set_result, survey.current))
        if not has_last_mix:
            self._run.note(Fact.ROUNDS_ARE_OVER, True)
        self._run.note(Fact.NEEDS_VERSION, False)

    @property
    def _has_ended(self) -> bool:
        return self._run.has_loop_ended or self._run.holds(Fact.ROUNDS_ARE_OVER)

    async def _set_result(self, version: Version) -> None:
        stored = await self._files.keep_version(version, self._board.survey().online)
        await self._learning.supervisor.call(SetResult(stored.path))
