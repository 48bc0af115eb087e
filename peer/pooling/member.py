"""The shell of `peer.core.pooling.agreement`. It also runs without a script, because a founder may not train."""

import zlib
from collections.abc import Callable, Iterable

import msgspec
import structlog

from peer.core.messages import PeerId
from peer.core.pooling.agreement import FixResult, LearnResults, PoolView, longer_list, next_step
from peer.core.pooling.posts import PoolHead, PoolOffer, PoolPost
from peer.core.pooling.results import next_result
from peer.node.device_parts import DeviceParts
from peer.pooling.files import PoolFiles
from peer.train.client.pool_socket import PoolRequest
from peer.versions.completion import names_of
from peer.versions.posts import POOL, PostBoard

RIVALS, OTHER_CALLS = "pooled results", "pooled calls"  # topics of notices
TWO_RESULTS = "The pooled values of {} contradict those of this device, so their models do not fit together."
REPLACE_DEVICE = "Start a new swarm, or remove the devices of one side and join with new ones."

log = structlog.get_logger()


class PoolMember:
    """One device's part. `joined_with()` returns the names that its script has used, or None until it has joined.

    `request` is the script's open call. It outlasts a failure of the script, so that the other sites see the cause.
    """

    def __init__(
        self, device: DeviceParts, board: PostBoard, files: PoolFiles, joined_with: Callable[[], frozenset[str] | None]
    ) -> None:
        self.request: PoolRequest | None = None
        self._node = device.node
        self._is_alone = device.is_alone
        self._board = board
        self._files = files
        self._joined_with = joined_with
        self._head = PoolHead()
        self._foreign: set[PoolHead] = set()
        self._offered: tuple[PoolRequest, PoolOffer] | None = None

    def view(self) -> PoolView:
        survey, roster = self._board.survey(), self._node.membership.known()
        ignored = survey.gone.difference(survey.founders)  # the next founder must continue the list of one that left
        online = {peer: roster[peer].record.incarnation for peer in survey.online - survey.gone if peer in roster}
        online[self._board.own_id] = self._node.membership.own_record.incarnation
        posts = {peer: one.pool for peer, one in survey.posts.items() if one.pool and peer not in ignored}
        return PoolView(
            own_id=self._board.own_id,
            head=self._head,
            fixed=self._files.results.keys(),
            posts=posts,
            online=online,
            learners=survey.learners - survey.gone,
            founder=next((peer for peer in survey.founders if peer not in survey.gone), None),
            start_members=self._board.settings.coming().rounds.start_members - len(survey.without_samples),
            foreign=self._foreign,
        )

    def names(self, peers: Iterable[PeerId]) -> str:
        return names_of(self._board.survey(), peers)

    async def step(self) -> bool:
        """Do the next step, and return whether there was one. A swarm that pools nothing gets no posts."""
        has_posts = any(one.pool for one in self._board.survey().posts.values())
        if not (has_posts or self.request or self._files.record.results):
            return False
        await self._note_join()
        self._head = await self._files.offer_results()
        await self._board.confirmed()
        await self._publish()
        view = self.view()
        self._show_notices(view)
        step = next_step(view)
        if isinstance(step, LearnResults):
            await self._learn(step)
        elif isinstance(step, FixResult):
            await self._fix(step)
        return step is not None

    async def _note_join(self) -> None:
        if (used := self._joined_with()) is not None:
            self.request = None
            await self._files.update(used=used)

    async def _publish(self) -> None:
        before = self._board.own.pool or PoolPost()
        is_restored = before.head.length > self._head.length and before.head not in self._foreign
        offer = await self._offer()
        used = None if self._node.only_measures else self._joined_with()  # no other script must fail because of it
        post = PoolPost(
            head=before.head if is_restored else self._head,
            incarnation=self._node.membership.own_record.incarnation,
            offer=offer,
            joined_with=None if used is None else _hash_of(used),
        )
        if post != before:
            await self._board.publish({POOL: post})
            await self._files.keep_only([self._head.file, post.head.file, *([offer.file] if offer else [])])

    async def _offer(self) -> PoolOffer | None:
        request = self.request
        if request is None or request.call.name in self._files.results:
            self.request = self._offered = None
            return None
        if self._node.only_measures and not self._is_alone:  # its data must have no effect on the others' model
            return None
        if longer_list(self.view()):  # it may have the result, so the value can stay here
            return None
        if self._offered is None or self._offered[0] != request or not await self._files.has(self._offered[1].file):
            self._offered = request, PoolOffer(request.call, await self._files.add(request.value))
            if not self._is_alone:
                log.info("pooled_value_offered", call=str(request.call), content=request.content)
        return self._offered[1]

    async def _learn(self, step: LearnResults) -> None:
        results, known = await self._files.fetch_results(step.head, step.holders), self._files.record.results
        if len(results) == step.head.length and results[: len(known)] == known:
            await self._files.update(results=results)
        else:
            self._foreign.add(step.head)

    async def _fix(self, step: FixResult) -> None:
        known = self._files.record.results
        values = {peer: await self._files.fetch(step.files[peer], [peer]) for peer in step.files}
        result = await self._node.offload(next_result, known, step.call, values)
        if next_step(self.view()) == step:  # the downloads may have taken long
            await self._files.update(results=(*known, result))

    def _show_notices(self, view: PoolView) -> None:
        notices = self._node.notices
        if view.rivals:
            notices.say(RIVALS, TWO_RESULTS.format(self.names(view.rivals)), REPLACE_DEVICE, is_blocking=True)
        else:
            notices.end(RIVALS)
        joined = {peer: post.joined_with for peer, post in view.current.items() if post.joined_with is not None}
        joined.pop(view.own_id, None)
        own = self._joined_with()
        if others := [peer for peer, used in joined.items() if own is not None and used != _hash_of(own)]:
            says = f"The script at {self.names(others)} uses other pooled values than this one."
            notices.say(OTHER_CALLS, says, "Make the same calls at all sites, or the model may misread their data.")
        else:
            notices.end(OTHER_CALLS)


def _hash_of(names: Iterable[str]) -> int:
    return zlib.crc32(msgspec.msgpack.encode(sorted(names)))
