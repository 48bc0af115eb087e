"""Publishes the position of this device's script, and gives the script that of the swarm."""

from __future__ import annotations

from peer.core.messages import PeerId
from peer.core.sources import Source
from peer.core.versions.position import Position, swarm_position
from peer.train.client.requests import Executor
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.posts import POSITION, PostBoard


class PositionRelay:
    """Connects the posts to the script of one device, over all its learning loops."""

    def __init__(self, board: PostBoard) -> None:
        self._board = board
        self._script: ScriptExecutor | None = None
        self._informed: frozenset[PeerId] = frozenset()  # the members that were online at the last look

    def follow(self, executor: Executor) -> None:
        """Switch to the trainer of a new learning loop."""
        if isinstance(executor, ScriptExecutor) and self._board.policy.allows(Source.SIZE):
            self._script = executor
            executor.swarm_position = self._of_swarm

    async def publish(self) -> None:
        """Update the post if it is wrong. A member that has just come also needs the present round."""
        if self._script is None or (report := self._script.position) is None:
            return
        own, posted, online = report.position, self._board.own.position, self._board.survey().online
        is_right = own == posted or (own and posted and posted.predicts(own) and online <= self._informed)
        if not is_right:
            await self._board.confirmed()
            await self._board.publish({POSITION: own})
        self._informed = online

    def _of_swarm(self) -> Position | None:
        survey = self._board.survey()
        others = [
            posts for peer, posts in survey.posts.items() if peer in survey.learners and peer != self._board.own_id
        ]
        return swarm_position(
            one.position for one in others if one.position and not (one.run and one.run.keeps_failing)
        )
