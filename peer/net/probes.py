"""Messages between members that have no link. Both protocols use the frames of a link, without a greeting.

- `Probes` (`/murmuration/probe/1`) carries pings and other small messages, on one short-lived stream per member.
- `MemberRpc` (`/murmuration/secret-merge/2`) carries the secret merge, with one question and one answer per stream.

No greeting is needed, because members know each other's records, and a ping includes its sender's record.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, get_args

import trio

from peer.core.membership.swim import Ping, PingFor
from peer.core.merge.messages import MergeDecided, MergePrepare, MergeProposal, MergeVote, PartsMissing
from peer.core.merge.secret_member import MergeReply, MergeRequest, StillWorking
from peer.core.messages import Message, PeerId
from peer.core.modest.messages import ModelHeader, ResultWanted, ViewRequest
from peer.core.modest.messages import ModestPing as SamplePing
from peer.core.wire import MemberMessage
from peer.errors import FramingError, NetError
from peer.net.link import MessageReader, Outbox, encode_frame, send_message
from peer.net.transport import Stream, Transport

PROBE_PROTOCOL: Final = "/murmuration/probe/1"
LINGER_S = 15.0
"""An idle stream is closed after this time, which is longer than an indirect ping through another member takes."""
MAX_LINES = 256
MAX_DIALS = 16  # at once; further dials wait until their deadline
DIAL_S = 15.0  # including that wait
ACCEPTED_TYPES: Final = get_args(MemberMessage)
QUESTIONS = (
    Ping,
    PingFor,
    SamplePing,
    ModelHeader,
    ViewRequest,
    ResultWanted,
    MergePrepare,
    MergeProposal,
    MergeVote,
    PartsMissing,
    MergeDecided,
)


class _ProbeStream:
    """The stream to one peer, or the dial that will open it."""

    def __init__(self, outbox: Outbox | None = None) -> None:
        self.outbox = outbox or Outbox()
        self.scope = trio.CancelScope()

    def touch(self) -> None:
        self.scope.deadline = trio.current_time() + LINGER_S


class Probes:
    """Sends messages to members without a link, and passes on their messages. `send` never blocks.

    Only a request (`QUESTIONS`) causes a dial. An answer uses the stream of its request, because the requester may be
    behind a router that rejects inbound connections.
    """

    def __init__(
        self,
        transport: Transport,
        reach: Callable[[PeerId, Sequence[str]], Awaitable[bool]],
        *,
        may_talk: Callable[[PeerId], bool],
        on_message: Callable[[PeerId, MemberMessage], None],
        on_unreachable: Callable[[PeerId], None],
        on_misbehaviour: Callable[[PeerId, str], None],
    ) -> None:
        self._transport = transport
        self._reach = reach
        self._may_talk = may_talk
        self._on_message, self._on_unreachable, self._on_misbehaviour = on_message, on_unreachable, on_misbehaviour
        self._lines: dict[PeerId, _ProbeStream] = {}
        self._limiter = trio.CapacityLimiter(MAX_DIALS)
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            async with trio.open_nursery() as self._nursery:
                self._transport.set_handler(PROBE_PROTOCOL, self._accept)
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    def send(self, peer: PeerId, message: Message, addresses: Sequence[str]) -> None:
        """Send a message. A request dials `addresses` if there is no stream.

        A message that is only valid on links is dropped, because a link may end just before its owner calls this.
        """
        if not isinstance(message, ACCEPTED_TYPES):
            return
        line = self._lines.get(peer)
        if line is None:
            if self._nursery is None or not isinstance(message, QUESTIONS) or len(self._lines) >= MAX_LINES:
                return
            line = self._lines[peer] = _ProbeStream()
            self._nursery.start_soon(self._call, peer, addresses, line)
        line.outbox.put(encode_frame(message))

    async def _call(self, peer: PeerId, addresses: Sequence[str], line: _ProbeStream) -> None:
        stream = None
        try:
            with trio.move_on_after(DIAL_S):
                async with self._limiter:
                    if await self._reach(peer, addresses):
                        stream = await self._transport.open_stream(peer, PROBE_PROTOCOL)
        except NetError:
            pass
        finally:
            if stream is None and self._lines.get(peer) is line:
                del self._lines[peer]
        if stream is not None:
            await self._talk(stream, line)
        elif peer not in self._lines:  # it has not dialed us either
            self._on_unreachable(peer)

    async def _accept(self, stream: Stream) -> None:
        if not self._may_talk(stream.peer) or len(self._lines) >= MAX_LINES:
            await stream.reset()
            return
        known = self._lines.get(stream.peer)
        line = self._lines[stream.peer] = _ProbeStream(known.outbox if known is not None else None)
        await self._talk(stream, line)

    async def _talk(self, stream: Stream, line: _ProbeStream) -> None:
        """Send and receive until the stream is idle or broken."""
        try:
            with line.scope:
                line.touch()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write, stream, line)
                    await self._read(stream, line)
                    nursery.cancel_scope.cancel()
        finally:
            if self._lines.get(stream.peer) is line:
                del self._lines[stream.peer]
            with trio.CancelScope(shield=True):  # does not block
                await stream.reset()

    async def _write(self, stream: Stream, line: _ProbeStream) -> None:
        try:
            while True:
                if data := line.outbox.take():
                    await stream.send_all(data)
                    line.touch()
                else:
                    await line.outbox.wait()
        except NetError:
            line.scope.cancel()

    async def _read(self, stream: Stream, line: _ProbeStream) -> None:
        reader = MessageReader[MemberMessage](stream, MemberMessage)
        try:
            while (message := await reader.receive()) is not None:
                line.touch()
                self._on_message(stream.peer, message)
        except FramingError as error:
            self._on_misbehaviour(stream.peer, error.kind)
        except NetError:
            pass


QUESTION_PROTOCOL: Final = "/murmuration/secret-merge/2"
MAX_FRAME_BYTES: Final = 512 * 1024  # more than the result for `MAX_GROUP` members needs
MAX_AT_ONCE, MAX_PER_MEMBER = 64, 4
ANSWER_S = 30.0

Respond = Callable[[MergeRequest, PeerId], Awaitable[MergeReply | None]]


class MemberRpc:
    """Sends questions to members, and passes questions from live members (`may_ask`) to `respond`.

    `respond` returns None to leave a question unanswered.
    """

    def __init__(
        self,
        transport: Transport,
        reach: Callable[[PeerId, Sequence[str]], Awaitable[bool]],
        *,
        may_ask: Callable[[PeerId], bool],
        on_misbehaviour: Callable[[PeerId, str], None],
    ) -> None:
        self.respond: Respond | None = None  # None while this device still trains
        self._transport = transport
        self._reach = reach
        self._may_ask = may_ask
        self._on_misbehaviour = on_misbehaviour
        self._running: Counter[PeerId] = Counter()
        transport.set_handler(QUESTION_PROTOCOL, self._serve)

    async def ask(self, peer: PeerId, addresses: Sequence[str], question: MergeRequest) -> MergeReply | None:
        """Return a member's answer, or None if it does not answer or is unreachable."""
        try:
            with trio.move_on_after(ANSWER_S):
                if not await self._reach(peer, addresses):
                    return None
                stream = await self._transport.open_stream(peer, QUESTION_PROTOCOL)
                try:
                    await send_message(stream, question, MAX_FRAME_BYTES)
                    return await MessageReader[MergeReply](stream, MergeReply, MAX_FRAME_BYTES).receive()
                finally:
                    with trio.CancelScope(shield=True):  # does not block
                        await stream.reset()
        except FramingError as error:
            self._on_misbehaviour(peer, error.kind)
        except NetError:
            pass
        return None

    async def _serve(self, stream: Stream) -> None:
        peer = stream.peer
        if not self._may_ask(peer) or self._running.total() >= MAX_AT_ONCE or self._running[peer] >= MAX_PER_MEMBER:
            await stream.reset()
            return
        self._running[peer] += 1
        try:
            with trio.move_on_after(ANSWER_S):
                question = await MessageReader[MergeRequest](stream, MergeRequest, MAX_FRAME_BYTES).receive()
                if question is None:
                    return
                answer: MergeReply | None = MergeReply(question.attempt, StillWorking())
                if self.respond is not None:
                    answer = await self.respond(question, peer)
                if answer is not None:
                    await send_message(stream, answer, MAX_FRAME_BYTES)
                await stream.aclose()
        except FramingError as error:
            if error.kind != "cut_short":  # a cut means that the leader has stopped waiting
                self._on_misbehaviour(peer, error.kind)
        finally:
            self._running[peer] -= 1
            self._running += Counter()  # drops the zero counts
