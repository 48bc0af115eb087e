"""Finds members whose model differs from the local one. That is a mistake and no attack, so they stay members.

A device asks once for each link: before it fetches the member's first model, or when an offer has another hash. Both
ends then show a notice that names the tensor. They exchange no models until one of them reconnects with another model.
"""

import contextlib
from collections.abc import Callable
from typing import Final

import trio

from peer.advice import Advice
from peer.core.layouts import ModelLayout, difference
from peer.core.messages import PeerId
from peer.errors import NetError
from peer.net.link import MessageReader, send_message
from peer.net.transport import Stream, Transport
from peer.quoting import escape_unprintable, short_id
from peer.status.notices import Notices

LAYOUT_PROTOCOL: Final = "/murmuration/layout/1"
ANSWER_S = 10.0
MAX_TRIES, RETRY_S = 30, 1.0
REMIND_S = 30.0
MAX_BYTES = 4 * 1024**2  # `MAX_TENSORS` with the longest names
TOPIC = "other model"
REMEDY = Advice(
    "the code or its packages, delete the folder state/snapshots, and start the device again. To change the model at "
    "all sites, make a new swarm",
    "the packages or the data. Then submit the job again",
).within("All sites need the same model. At the site whose model is wrong, correct {}.")


class LayoutChecker:
    """Compares the local layout, `own()`, with those of members. `on_mismatch(peer)` is called when one differs."""

    def __init__(
        self,
        transport: Transport,
        notices: Notices,
        *,
        own: Callable[[], ModelLayout | None],
        is_linked: Callable[[PeerId], bool],
        on_mismatch: Callable[[PeerId], None],
    ) -> None:
        self.mismatched: dict[PeerId, str] = {}  # with the difference
        self._transport, self._notices = transport, notices
        self._own, self._is_linked, self._on_mismatch = own, is_linked, on_mismatch
        self._matching: set[PeerId] = set()
        self._serving: set[PeerId] = set()
        self._explaining: set[PeerId] = set()
        self._reminded: set[PeerId] = set()
        transport.set_handler(LAYOUT_PROTOCOL, self._serve)

    async def differs(self, peer: PeerId) -> bool:
        """Return whether `peer` has another layout. A member that cannot answer is assumed to have the same."""
        if peer not in self._matching and peer not in self.mismatched:
            await self._compare(peer)
        return peer in self.mismatched

    async def explain(self, peer: PeerId) -> None:
        """Find the difference to a member that has shown another hash."""
        if peer in self.mismatched or peer in self._explaining:
            return
        self._explaining.add(peer)
        try:
            await self._compare(peer)
        finally:
            self._explaining.discard(peer)

    async def remind(self, peer: PeerId) -> None:
        """Ask again a member that keeps sending although its model differs. It then finds the difference too."""
        own = self._own()
        if own is None or peer in self._reminded:
            return
        self._reminded.add(peer)
        try:
            with contextlib.suppress(NetError):
                await self._ask(peer, own)
            await trio.sleep(REMIND_S)
        finally:
            self._reminded.discard(peer)

    def forget(self, peer: PeerId) -> None:
        """Forget the result for a member whose link has opened or closed, because its model may have changed."""
        self._matching.discard(peer)
        if self.mismatched.pop(peer, None) is not None:
            self._show()

    async def _compare(self, peer: PeerId) -> None:
        own = self._own()
        if own is None:
            return
        try:
            theirs = await self._ask(peer, own)
        except NetError:
            return
        if theirs is not None:
            self._note(peer, "" if theirs.space == own.space else difference(own, theirs))

    async def _ask(self, peer: PeerId, own: ModelLayout) -> ModelLayout | None:
        """Return the member's layout, or None if it is late or has none yet. Raises `NetError`."""
        with trio.move_on_after(ANSWER_S):
            stream = await self._transport.open_stream(peer, LAYOUT_PROTOCOL)
            try:
                await send_message(stream, ModelLayout(own.space))
                return await MessageReader[ModelLayout](stream, ModelLayout, MAX_BYTES).receive()
            finally:
                with trio.CancelScope(shield=True):  # does not block
                    await stream.reset()
        return None

    async def _serve(self, stream: Stream) -> None:
        peer, own = stream.peer, self._own()
        if own is None or peer in self._serving or not self._is_linked(peer):
            await stream.reset()
            return
        asked = None
        self._serving.add(peer)
        try:
            with trio.move_on_after(ANSWER_S):
                asked = await MessageReader[ModelLayout](stream, ModelLayout).receive()
                if asked is not None:
                    await send_message(stream, ModelLayout(own.space) if asked.space == own.space else own, MAX_BYTES)
                await stream.aclose()
        finally:
            self._serving.discard(peer)
        if asked is None or asked.space == own.space:
            return
        for _ in range(MAX_TRIES):  # the member stops its offers, so nothing else repeats a failed question
            await self.explain(peer)
            if peer in self.mismatched or not self._is_linked(peer):
                return
            await trio.sleep(RETRY_S)

    def _note(self, peer: PeerId, found: str) -> None:
        if not self._is_linked(peer):
            return
        if not found:
            self._matching.add(peer)
        elif peer not in self.mismatched:
            self.mismatched[peer] = found
            self._show()
            self._on_mismatch(peer)

    def _show(self) -> None:
        if not self.mismatched:
            self._notices.end(TOPIC)
            return
        peer, found = min(self.mismatched.items())
        more = f" {len(self.mismatched) - 1} more members differ too." if len(self.mismatched) > 1 else ""
        difference = escape_unprintable(found)
        says = f"The model of {short_id(peer)} differs from this device's, so the two do not mix: {difference}."
        self._notices.say(TOPIC, says + more, REMEDY)
