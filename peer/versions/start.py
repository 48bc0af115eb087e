"""Gives all scripts the same first weights, although each has drawn its own at random.

One member posts its weights, and the others fetch and post them too. That member is the first founder with a trainer,
or else the member with the lowest id. The trainer keeps weights that are not just random (`TakeStart`).
"""

from __future__ import annotations

import structlog
import trio

from peer.core.messages import PeerId
from peer.core.versions.posts import FirstWeights
from peer.core.versions.survey import Survey
from peer.errors import NetError, StateError, StoreError, TrainerError
from peer.learning.shell import LearningLoop
from peer.status.waiting import Wait
from peer.store.content_index import FIRST_WEIGHTS
from peer.store.content_objects import StoredObject
from peer.train.client.version_requests import TakeStart
from peer.versions.best import BestModel
from peer.versions.files import VersionFiles
from peer.versions.posts import START, PostBoard

MEETING_S = 10.0  # a device that has just started has met the online members after this time
MAX_WAIT_S = 300.0  # for a post and its file; the script of that member may never start

log = structlog.get_logger()


class CommonStart:
    """The first weights of the script behind `learning`."""

    def __init__(self, board: PostBoard, files: VersionFiles, learning: LearningLoop, best: BestModel) -> None:
        self._board = board
        self._files = files
        self._learning = learning
        self._best = best

    async def take(self) -> None:
        """Return when the trainer has the common weights. After a failure it begins with its own."""
        self._learning.progress.wait_for(Wait.VERSION_MODEL, "the start")
        try:
            own = await self._best.write_newest(FIRST_WEIGHTS, FIRST_WEIGHTS)
            start = await self._chosen(own)
            await self._files.release(FIRST_WEIGHTS, keep=[start.digest])
            await self._learning.supervisor.call(TakeStart(start.path))
            await self._board.confirmed()
            await self._board.publish({START: FirstWeights(start.digest)})
        except (StateError, StoreError, TrainerError) as error:
            log.warning("start_not_fetched", detail=str(error))

    async def _chosen(self, own: StoredObject) -> StoredObject:
        began = trio.current_time()
        cause = "no member has posted them"
        while (waited_s := trio.current_time() - began) < MAX_WAIT_S:
            survey = self._board.survey()
            holders = _holders(survey)
            if holders:
                model = survey.posts[holders[0]].start
                assert model is not None
                try:
                    return await self._files.fetch(model.model, holders, FIRST_WEIGHTS, own.root.size_bytes)
                except NetError as error:
                    cause = str(error)
            elif self._leads(survey, has_met_all=waited_s >= MEETING_S):
                return await self._files.fetch(own.digest, (), FIRST_WEIGHTS, 0)
            await self._board.changed()
        log.warning("start_not_fetched", detail=cause)
        return own

    def _leads(self, survey: Survey, *, has_met_all: bool) -> bool:
        own_id = self._board.own_id
        if own_id == next(iter(survey.founders), None):
            return True
        return has_met_all and _ranked(survey, survey.learners | {own_id})[0] == own_id


def _holders(survey: Survey) -> list[PeerId]:
    """Return the online members that have posted first weights, by rank."""
    return _ranked(survey, frozenset(peer for peer in survey.online & survey.posts.keys() if survey.posts[peer].start))


def _ranked(survey: Survey, members: frozenset[PeerId]) -> list[PeerId]:
    founders = [peer for peer in survey.founders if peer in members]
    return [*founders, *sorted(members.difference(founders))]
