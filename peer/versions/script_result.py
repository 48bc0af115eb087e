"""Decides whether a script's last lines get the last mix or the next version."""

from __future__ import annotations

from collections.abc import Set
from functools import partial

import trio

from peer.core.messages import PeerId
from peer.core.versions.log import Version
from peer.learning.shell import LearningLoop
from peer.train.client.version_requests import SetResult
from peer.versions.joint import JointKeeper
from peer.versions.merging import MemberParts
from peer.versions.retries import Retries

WINNER_S = 600.0  # the longest wait of a script's last lines for the version after an early end


class ScriptResult:
    """The final model of the script behind `learning`."""

    def __init__(self, parts: MemberParts, learning: LearningLoop, joint: JointKeeper, retries: Retries) -> None:
        self._board = parts.board
        self._files = parts.files
        self._learning = learning
        self._joint = joint
        self._until_done = retries.until_done

    async def give_version(self) -> None:
        """Give a script whose loop has ended the next version, because its protocol leaves the members apart."""
        supervisor = self._learning.supervisor
        before = self._board.survey().current
        while not self._has_script_ended:
            before = self._board.survey().current
            await self._board.changed()
        while (survey := self._board.survey()).has_news and survey.current == before:
            await self._board.changed()
        if survey.current is not None and survey.current != before:
            await self._until_done(partial(self._set_result, survey.current))
        supervisor.script_awaits_version = False
        await supervisor.end_script()

    async def before_mix(self, trainers: Set[PeerId], ends_round: bool) -> None:
        await self._joint.before_mix(trainers, ends_round)
        supervisor = self._learning.supervisor
        if not supervisor.script_released.is_set():
            has_waited = supervisor.script_awaits_version and not trainers  # the version may come before the last mix
            supervisor.script_awaits_version = has_waited or self._joint.is_contested

    async def give_winner(self) -> None:
        """Give a script the version instead of the last mix, if a site has ended early."""
        supervisor = self._learning.supervisor
        while not (supervisor.script_awaits_version and self._learning.progress.state == "done"):
            await self._board.changed()
        with trio.move_on_after(WINNER_S):
            while (survey := self._board.survey()).has_news or survey.current is None:
                await self._board.changed()
            await self._until_done(partial(self._set_result, survey.current))
        supervisor.script_awaits_version = False
        await supervisor.end_script()

    async def _set_result(self, version: Version) -> None:
        stored = await self._files.keep_version(version, self._board.survey().online)
        await self._learning.supervisor.call(SetResult(stored.path))

    @property
    def _has_script_ended(self) -> bool:
        return self._learning.supervisor.has_script_ended or self._learning.progress.state == "done"
