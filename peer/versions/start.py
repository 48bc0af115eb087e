"""Gives all scripts the same first weights, although each has drawn its own at random.

One member posts its weights, and the others fetch and post them too. That member is the first founder with a trainer,
or else the member with the lowest id. The trainer keeps weights that are not just random (`TakeStart`).

If scripts send changes, the file has half precision. The other members post which of its tensors they have taken, and
its author then rounds the same ones. So all have the same random tensors, and those that all have loaded stay exact.
"""

import structlog
import trio
from msgspec.structs import replace

from peer.core.messages import PeerId
from peer.core.versions.posts import FirstWeights
from peer.core.versions.survey import Survey
from peer.errors import NetError, StateError, StoreError, TrainerError
from peer.learning.shell import LearningLoop, wait_for_learners
from peer.net.content.download import FetchProgress
from peer.status.failures import COMMON_START
from peer.status.waiting import Wait
from peer.store.content_index import FIRST_WEIGHTS
from peer.store.content_objects import StoredObject
from peer.train.client.requests import TrainerOpened
from peer.train.client.version_requests import TakeHalfStart, TakeStart, WriteHalfStart
from peer.versions.best import BestModel
from peer.versions.merging import MemberParts
from peer.versions.posts import START

MEETING_S = 10.0  # a device that has just started has met the online members after this time
MAX_ROUNDED_BYTES = 1024  # in a post, for 8,192 tensors; further ones differ by their rounding until the first mix
MAX_WAIT_S = 300.0  # for a post or a further part of its file; the script of that member may never start

log = structlog.get_logger()


class CommonStart:
    """The first weights of the script behind `learning`. The first round waits for `start_members`."""

    def __init__(self, parts: MemberParts, learning: LearningLoop, best: BestModel, start_members: int) -> None:
        self._board = parts.board
        self._files = parts.files
        self._node = parts.node
        self._start_members = start_members
        self._learning = learning
        self._best = best
        self._fetched_bytes = 0
        self._news_at = 0.0  # the start of the wait, or the arrival of a further chunk

    async def take(self, opened: TrainerOpened) -> None:
        """Return when the trainer has the common weights. After a failure it begins with its own."""
        self._learning.progress.wait_for(Wait.VERSION_MODEL, "the start")
        try:
            await (self._take_half(opened) if opened.has_half_start else self._take_exact())
        except (StateError, StoreError, TrainerError) as error:
            log.warning("start_not_fetched", detail=str(error))
            self._node.notices.fail(COMMON_START, error)

    async def _take_exact(self) -> None:
        start = await self._chosen(await self._best.write_newest(FIRST_WEIGHTS, FIRST_WEIGHTS))
        await self._files.release(FIRST_WEIGHTS, keep=[start.digest])
        await self._learning.supervisor.call(TakeStart(start.path))
        await self._post(FirstWeights(start.digest))

    async def _take_half(self, opened: TrainerOpened) -> None:
        learning = self._learning
        written = await learning.supervisor.call(WriteHalfStart())
        own = await self._files.add_model(written, FIRST_WEIGHTS, 0, opened.space, FIRST_WEIGHTS)
        start = await self._chosen(own)
        await self._files.release(FIRST_WEIGHTS, keep=[start.digest])
        if start.digest == own.digest:
            await self._post(FirstWeights(start.digest))
            await wait_for_learners(self._node, learning.sites, self._start_members, learning.supervisor)
        posts = [one.start for one in self._board.survey().posts.values() if one.start is not None]
        rounded = tuple(post.rounded for post in posts if post.model == start.digest)
        taken = await learning.supervisor.call(TakeHalfStart(start.path, rounded))
        learning.progress.opened = replace(learning.progress.opened or opened, base=taken.base)
        await self._post(FirstWeights(start.digest, taken.rounded[:MAX_ROUNDED_BYTES]))

    async def _post(self, start: FirstWeights) -> None:
        await self._board.confirmed()
        await self._board.publish({START: start})

    async def _chosen(self, own: StoredObject) -> StoredObject:
        self._news_at = trio.current_time()
        cause = "no member has posted them"
        while (waited_s := trio.current_time() - self._news_at) < MAX_WAIT_S:
            survey = self._board.survey()
            holders = _holders(survey)
            if holders:
                model = survey.posts[holders[0]].start
                assert model is not None
                size_bytes = own.root.size_bytes
                try:
                    return await self._files.fetch(model.model, holders, FIRST_WEIGHTS, size_bytes, self._note_progress)
                except NetError as error:
                    cause = str(error)
            elif self._leads(survey, has_met_all=waited_s >= MEETING_S):
                return await self._files.fetch(own.digest, (), FIRST_WEIGHTS, 0)
            await self._board.changed()
        log.warning("start_not_fetched", detail=cause)
        self._node.notices.fail(COMMON_START, NetError(cause))
        return own

    def _note_progress(self, progress: FetchProgress) -> None:
        """Keep trying while chunks arrive. A relay ends a long connection, and the next one fetches only the rest."""
        if progress.have_bytes > self._fetched_bytes:
            self._fetched_bytes, self._news_at = progress.have_bytes, trio.current_time()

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
