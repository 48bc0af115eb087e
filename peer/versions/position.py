"""Publishes the position of this device's script, and gives the script that of the swarm."""

from __future__ import annotations

from functools import partial

import trio

from peer.core.messages import PeerId
from peer.core.sources import Source
from peer.core.versions.position import Position, swarm_position
from peer.core.versions.runs import are_in_one_run, run_of
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.quoting import short_id
from peer.status.notices import Notices
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.completion import failing_members
from peer.versions.posts import LOOK_S, POSITION, PostBoard
from peer.versions.trained import TrainedComparison


class PositionRelay:
    """Connects the posts to the script of one device, over all its learning loops."""

    def __init__(self, board: PostBoard, notices: Notices) -> None:
        self._board = board
        self._comparison = TrainedComparison(notices)
        self._script: ScriptExecutor | None = None
        self._informed: frozenset[PeerId] = frozenset()  # the members that were online at the last look

    def follow(self, learning: LearningLoop) -> None:
        """Switch to the trainer of a new learning loop."""
        executor = learning.supervisor.executor
        if isinstance(executor, ScriptExecutor) and self._board.policy.allows(Source.SIZE):
            self._script = executor
            executor.swarm_position = partial(self._of_swarm, learning)

    async def publish(self) -> None:
        """Update the post if it is wrong. A member that has just come also needs the present round."""
        if self._script is None or (own := self._script.position) is None:
            return
        posted, online = self._board.own.position, self._board.survey().online
        if own != posted and not (posted and posted.predicts(own) and online <= self._informed):
            await self._board.confirmed()
            await self._board.publish({POSITION: own})
            await trio.sleep(LOOK_S)  # short rounds must not flood the shared state
        self._informed = online

    async def compare_trained(self) -> None:
        """Update the notice about sites that train other parameters. An offline site's post may be old."""
        if self._script is None or (own := self._script.position) is None:
            return
        survey = self._board.survey()
        others = {
            survey.name_of(peer) or short_id(peer): position
            for peer, position in self._of_run().items()
            if peer != self._board.own_id and (peer in survey.online or position.has_ended)
        }
        self._comparison.update(own, others, trio.current_time())

    def missed_epochs(self) -> dict[PeerId, float]:
        """Return the members that have missed any epochs of this run."""
        return {peer: one.missed_epochs for peer, one in self._of_run().items() if one.missed_epochs}

    def _of_swarm(self, learning: LearningLoop) -> Position | None:
        """The members may have left this device's round while its script was starting."""
        survey = self._board.survey()
        others = survey.learners.difference(failing_members(survey), [self._board.own_id])
        found = swarm_position(position for peer, position in self._of_run().items() if peer in others)
        if found is None or not isinstance(learning, RoundLearning):
            return found
        return found.at(max(found.round, learning.others_round))

    def _of_run(self) -> dict[PeerId, Position]:
        survey = self._board.survey()
        return {
            peer: posts.position
            for peer, posts in survey.posts.items()
            if posts.position and are_in_one_run(survey, self._board.own_id, peer)
            if posts.position.attempt == run_of(survey, peer).attempt
            or not self._board.settings.present.rounds.versions
        }
