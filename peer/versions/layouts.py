"""Gets the layout of a script's version for a member that has not run the script, so that it can export the version.

The member asks the sites of the version first, and then its linked members. The hash in the version's file proves the
names and shapes of the tensors. The rest of a layout, such as a configuration of transformers, is that member's word.
"""

import contextlib
from collections.abc import Callable
from typing import Final

import trio

from peer.core.messages import Count, Digest, Message, PeerId
from peer.core.timers import Backoff
from peer.errors import NetError, StoreError
from peer.net.link import MessageReader, send_message
from peer.net.transport import Stream
from peer.node.device_parts import DeviceParts
from peer.script.files import ScriptLayout, find_layout, keep_layout
from peer.store.pooled import read_pooled
from peer.versions.ledger import SavedVersions
from peer.versions.posts import PostBoard

PROTOCOL: Final = "/murmuration/script-layout/1"
ANSWER_S = 60.0
MAX_BYTES = 64 * 1024**2  # the constants of an adapter can be large
MAX_ASKED, MAX_SERVED = 8, 4  # members for one try, and at one time
RETRY = Backoff(base_s=1.0, cap_s=600.0)


class LayoutQuestion(Message, frozen=True):
    """Requests the layout with the hash `space`."""

    space: Digest


class LayoutAnswer(Message, frozen=True):
    """The public form of a layout. An export also needs the member's `num_pooled` results."""

    layout: ScriptLayout
    num_pooled: Count


class LayoutSharing:
    """Answers other members, and fetches the layouts of the versions in `saved()` that are on this device."""

    def __init__(self, device: DeviceParts, board: PostBoard, saved: Callable[[], SavedVersions]) -> None:
        self._device = device
        self._board = board
        self._saved = saved
        self._state = device.peer.store.folder
        self._known: set[bytes] = set()  # the models whose layout is here
        self._serving: set[PeerId] = set()

    async def run(self) -> None:
        """Run until cancelled. A failed fetch is repeated ever more rarely, and at once when the members change."""
        self._device.transport.set_handler(PROTOCOL, self._serve)
        failures, retry_at, online = 0, 0.0, self._board.survey().online
        while True:
            await self._board.changed()
            if online != (online := self._board.survey().online):
                failures, retry_at = 0, 0.0
            if trio.current_time() >= retry_at and not await self._fetch_missing():
                failures, retry_at = failures + 1, trio.current_time() + RETRY.delay(failures, self._device.rng)

    async def _fetch_missing(self) -> bool:
        """Return whether each stored version has its layout now."""
        log, offload = self._board.log, self._device.node.offload
        try:
            for version in filter(None, (log.newest, log.default, *reversed(log.versions.values()))):
                if version.model not in self._known and (space := self._saved().space_of(version)):
                    if not (await offload(self._answer_for, space) or await self._fetch(space, version.present)):
                        return False
                    self._known.add(version.model)
        except StoreError:
            return False
        return True

    async def _fetch(self, space: bytes, sites: frozenset[PeerId]) -> bool:
        node = self._device.node
        online = sorted(sites & self._board.survey().online - {self._board.own_id})
        for peer in dict.fromkeys([*online[:MAX_ASKED], *node.links.peers()[:MAX_ASKED]]):
            answer = await self._ask(peer, space)
            if answer is not None and await node.offload(self._keep, answer, space):
                return True
        return False

    async def _ask(self, peer: PeerId, space: bytes) -> LayoutAnswer | None:
        node = self._device.node
        with trio.move_on_after(ANSWER_S), contextlib.suppress(NetError):
            if await node.links.reach(peer, node.membership.addresses_of(peer)):
                stream = await self._device.transport.open_stream(peer, PROTOCOL)
                try:
                    await send_message(stream, LayoutQuestion(space))
                    return await MessageReader[LayoutAnswer](stream, LayoutAnswer, MAX_BYTES).receive()
                finally:
                    with trio.CancelScope(shield=True):  # does not block
                        await stream.reset()
        return None

    def _keep(self, answer: LayoutAnswer, space: bytes) -> bool:
        """Save a valid layout once the pooled values are here, because an export without them would be wrong."""
        try:
            is_valid = answer.layout.space.space_hash == space
        except ValueError, OverflowError:
            return False
        if not is_valid or len(read_pooled(self._state).results) < answer.num_pooled:
            return False
        keep_layout(self._state, answer.layout.public)
        return True

    def _answer_for(self, space: bytes) -> LayoutAnswer | None:
        layout = find_layout(self._state / "snapshots", space)
        return None if layout is None else LayoutAnswer(layout.public, len(read_pooled(self._state).results))

    async def _serve(self, stream: Stream) -> None:
        peer, node = stream.peer, self._device.node
        if peer in self._serving or len(self._serving) >= MAX_SERVED or not node.membership.is_alive(peer):
            await stream.reset()
            return
        self._serving.add(peer)
        try:
            with trio.move_on_after(ANSWER_S), contextlib.suppress(StoreError, ValueError):  # ValueError: too long
                asked = await MessageReader[LayoutQuestion](stream, LayoutQuestion).receive()
                if asked is not None and (answer := await node.offload(self._answer_for, asked.space)):
                    await send_message(stream, answer, MAX_BYTES)
                await stream.aclose()
        finally:
            self._serving.discard(peer)
