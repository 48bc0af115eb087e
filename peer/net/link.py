"""One link: a long-lived stream on which two members exchange small messages.

    greet()        both ends send Hello, the initiator first; `Greeting` checks that the remote is a member
    Link.serve()   sends the `Outbox`, passes on received messages, and pings when there is nothing to send

A link ends when either end sends Goodbye, violates the protocol or stays silent. `peer.net.links` manages all links.

A frame is four bytes of length (big endian), then one message in MessagePack. The other Murmuration protocols use the
same frames, through `send_message` and `MessageReader`.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Protocol

import msgspec
import trio
from trio.lowlevel import ParkingLot

from peer.core.admission.rejections import REJECTION_REASONS
from peer.core.membership.duplicate_key import DuplicateKeyDetector
from peer.core.messages import NOT_A_MEMBER, Goodbye, Hello, Message, PeerId, Records, Signature
from peer.core.wire import AnyMessage, LinkMessage
from peer.errors import FramingError, NetError
from peer.net.transport import CLEANUP_S, Stream

LINK_PROTOCOL: Final = "/murmuration/link/1"
MOVE_PROTOCOL: Final = "/murmuration/link/1/move"  # opens a link that replaces an existing one
MOVED: Final = "moved"  # the reason in the Goodbye on the replaced link
ANSWER_S = 3.0  # deadline for `Link.ask`; the remote only has to sign
SILENT_AFTER = 3  # keepalive periods, so that a link survives two late pings
LENGTH_BYTES = 4
MAX_FRAME_BYTES = 64 * 1024
READ_BYTES = 16 * 1024  # enough for small messages; models are read with `receive_into`
MAX_MESSAGES = 64  # in an outbox
MAX_BYTES = 1024 * 1024  # in an outbox
BATCH_BYTES = 64 * 1024  # sent in one write


_encoder = msgspec.msgpack.Encoder()


def encode_frame(message: Message, max_bytes: int = MAX_FRAME_BYTES) -> bytes:
    """Return `message` as one frame. Raises `ValueError` if it exceeds `max_bytes`, which is the caller's bug."""
    body = _encoder.encode(message)
    if len(body) > max_bytes:
        raise ValueError(f"{type(message).__name__} of {len(body)} bytes does not fit a frame of {max_bytes}")
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


async def send_message(stream: Stream, message: Message, max_bytes: int = MAX_FRAME_BYTES) -> None:
    """Send `message` as one frame. Raises `NetError` if the stream is broken, `ValueError` if it is too long."""
    await stream.send_all(encode_frame(message, max_bytes))


class MessageReader[T]:
    """Reads frames from `stream` and decodes them as `expected` (a message type or a union of them).

    The reader checks the length before it reads the body, so a remote cannot make it allocate memory by announcing a
    large frame. It buffers at most one frame and one further read. The caller sets deadlines.
    """

    def __init__(self, stream: Stream, expected: Any = AnyMessage, max_bytes: int = MAX_FRAME_BYTES) -> None:
        self._stream = stream
        self._decoder: msgspec.msgpack.Decoder[T] = msgspec.msgpack.Decoder(expected)
        self._max_bytes = max_bytes
        self._buffer = bytearray()

    async def receive(self) -> T | None:
        """Return the next message, or None if the stream ends between two frames.

        Raises `FramingError` (`frame_too_long`, `cut_short`, `bad_message`), and `NetError` if the stream is broken.
        """
        if not await self._fill(LENGTH_BYTES, may_end=True):
            return None
        length = int.from_bytes(self._buffer[:LENGTH_BYTES], "big")
        if length > self._max_bytes:
            raise FramingError("frame_too_long", f"{length} bytes announced, {self._max_bytes} allowed")
        await self._fill(LENGTH_BYTES + length)
        body = bytes(self._buffer[LENGTH_BYTES : LENGTH_BYTES + length])
        del self._buffer[: LENGTH_BYTES + length]
        try:
            return self._decoder.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise FramingError("bad_message", str(error)[:200]) from None

    async def receive_into(self, buffer: memoryview) -> int:
        """Receive 1..`len(buffer)` raw bytes that follow the last frame, such as a model. Returns 0 at the end."""
        if not self._buffer:
            return await self._stream.receive_into(buffer)
        num_bytes = min(len(buffer), len(self._buffer))
        buffer[:num_bytes] = self._buffer[:num_bytes]
        del self._buffer[:num_bytes]
        return num_bytes

    async def _fill(self, size: int, may_end: bool = False) -> bool:
        """Read until the buffer has `size` bytes. Returns False if the stream ends before the first one."""
        while len(self._buffer) < size:
            data = await self._stream.receive_some(READ_BYTES)
            if not data:
                if may_end and not self._buffer:
                    return False
                raise FramingError("cut_short", f"{len(self._buffer)} of {size} bytes")
            self._buffer += data
        return True


class Greeting(Protocol):
    """Creates our Hello and checks the remote's. `peer.net.admission.joining` has the one for private swarms."""

    @property
    def is_private(self) -> bool:
        """Whether a rejected peer gets only a Goodbye, without our Hello."""

    def hello_to(self, peer: PeerId) -> Hello:
        """Return our first message to `peer`."""

    def rejection_for(self, theirs: Hello, peer: PeerId) -> str:
        """Return the reason to reject `peer` and its Hello, as a snake_case word. "" accepts the peer."""

    def try_next_hello(self, peer: PeerId, *, is_expected: bool) -> bool:
        """Switch to another Hello for `peer`, which has rejected us as a stranger. Returns False if none is left.

        `is_expected` means that we know the peer from local files or from a member, not only from strangers.
        """


class OpenGreeting:
    """The greeting of an open swarm: a peer with the same swarm id is accepted, unless it has a `rejection_reason`."""

    is_private = False

    def __init__(self, hello: Hello, rejection_reason: Callable[[PeerId], str] = lambda peer: "") -> None:  # noqa: ARG005
        self._hello = hello
        self._rejection_reason = rejection_reason

    def hello_to(self, peer: PeerId) -> Hello:  # noqa: ARG002  # the same to all
        return self._hello

    def rejection_for(self, theirs: Hello, peer: PeerId) -> str:
        if theirs.version != self._hello.version:
            return "wrong_version"
        return self._rejection_reason(peer) if theirs.swarm == self._hello.swarm else "wrong_swarm"

    def try_next_hello(self, peer: PeerId, *, is_expected: bool) -> bool:  # noqa: ARG002  # the same to all
        return False


class Outbox:
    """A bounded queue of frames. It outlives its stream, because a replacing link takes it over."""

    def __init__(self) -> None:
        self._frames: deque[bytes] = deque()
        self._num_bytes = 0
        self._changed = ParkingLot()

    def __len__(self) -> int:
        return len(self._frames)

    def put(self, frame: bytes) -> bool:
        """Add a frame without blocking. Returns False if the queue is full."""
        if len(self._frames) >= MAX_MESSAGES or self._num_bytes + len(frame) > MAX_BYTES:
            return False
        self._frames.append(frame)
        self._num_bytes += len(frame)
        self._changed.unpark_all()
        return True

    def wake(self) -> None:
        """Wake the tasks in `wait`, although no frame was added."""
        self._changed.unpark_all()

    async def wait(self) -> None:
        await self._changed.park()

    def take(self) -> bytes:
        """Remove about `BATCH_BYTES` of frames and return them joined. Returns `b""` if the queue is empty."""
        parts: list[bytes] = []
        size = 0
        while self._frames and size < BATCH_BYTES:
            size += len(self._frames[0])
            parts.append(self._frames.popleft())
        self._num_bytes -= size
        return b"".join(parts)


PING = encode_frame(Records(()))


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """Settings of all links. The defaults suit a LAN."""

    handshake_s: float = 10.0  # from opening the stream to the remote's Hello
    keepalive_s: float = 10.0  # an idle link pings at this interval, and ends after three intervals of silence
    request_s: float = 10.0  # deadline for a dial
    dial_backoff_s: float = 0.5  # first wait after a failed dial, doubling
    dial_backoff_max_s: float = 30.0
    max_links: int = 32
    subnet_share: float = 0.25  # of max_links: the most that strangers from one public /24 or /48 may open
    stay_s: float = 20.0  # a stranger keeps its link this long before another stranger may displace it
    ban_s: float = 60.0  # after a violation: costs the offender more than us, but a repaired peer can return soon
    avoid_s: float = 3600.0  # before a peer of another swarm or version is dialed again
    goodbye_s: float = 1.0  # deadline for sending Goodbye
    max_events: int = 64  # unread events; when the queue is full, links stop reading


class GreetingError(Exception):
    """The greeting failed. `fault` is the kind of protocol violation, or "" if there was none.

    `goodbye` is the Goodbye that the remote sent (`is_remote`), or the one to send to it.
    """

    def __init__(
        self, reason: str, fault: str = "", goodbye: Goodbye | None = None, *, is_remote: bool = False
    ) -> None:
        super().__init__(f"goodbye:{reason}" if is_remote else reason)
        self.reason = reason
        self.is_remote = is_remote
        self.fault = fault
        self.goodbye = goodbye or Goodbye(reason)


class Link:
    """A stream on which both ends have sent Hello. `greet` creates it and `serve` runs it."""

    def __init__(
        self,
        stream: Stream,
        reader: MessageReader[LinkMessage],
        initiated: bool,
        keepalive_s: float,
        hello: Hello,
        key: DuplicateKeyDetector | None = None,
    ) -> None:
        self.peer: PeerId = stream.peer
        self.hello = hello  # the remote's
        self.goodbye = Goodbye()  # the remote's, once it is received
        self.ip = ""  # the remote's, if the transport knows it
        self.initiated = initiated
        self.path = stream.path
        self.subnet = ""  # the group in which `LinkSlots` counts this link; "" is no group
        self.up_since = trio.current_time()
        self.outbox = Outbox()
        self.reason = ""  # why the link ended
        self.fault = ""  # the protocol violation that ended it, if any
        self.announced = trio.Event()  # set with the LinkUp event; a replacing link shares it
        self.predecessor: Link | None = None  # must be over before this link delivers events
        self.replaced = trio.Event()
        self.over = trio.Event()
        self._key = key
        self._answer = Records(())
        self._answered = trio.Event()
        self._stream = stream
        self._reader = reader
        self._keepalive_s = keepalive_s
        self._goodbye_frame: bytes | None = None
        self._drain_s = 0.0
        self._scope = trio.CancelScope()
        self._written = trio.Event()  # nothing more will be sent

    async def serve(self, on_message: Callable[[LinkMessage], Awaitable[None]]) -> None:
        """Send the outbox and pass received messages to `on_message` until the link ends. Raises only `Cancelled`."""
        try:
            async with trio.open_nursery() as nursery:
                with self._scope:
                    nursery.start_soon(self._write)
                    await self._read(on_message)
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):  # neither blocks
                await (self._stream.aclose() if self._goodbye_frame is not None else self._stream.reset())

    def end(self, reason: str, fault: str = "") -> None:
        """End the link at once. The first reason is kept."""
        if not self.reason:
            self.reason, self.fault = reason, fault
        self._scope.cancel()

    def say_goodbye(self, reason: str, drain_s: float = 0.0) -> None:
        """Send the queued frames and a Goodbye. Keep reading for at most `drain_s`, then end the link."""
        if self._goodbye_frame is None:
            self._goodbye_frame = encode_frame(Goodbye(reason))
            self._drain_s = drain_s
            self.reason = self.reason or reason
            self.outbox.wake()

    async def ask(self, about: Hello) -> Signature:
        """Ask the remote to sign that it runs at the same time as the daemon that sent `about` with the same key.

        Returns b"" if no answer arrives in time.
        """
        self._answer = Records(())
        self.outbox.put(encode_frame(Records((), asks=about.instance)))
        with trio.move_on_after(ANSWER_S):
            while self._answer.asks != about.instance:
                await self._answered.wait()
        return self._answer.answer if self._answer.asks == about.instance else b""

    def hand_over_to(self, successor: Link) -> None:
        """Let another link to the same peer replace this one and take over its queued frames."""
        successor.outbox, self.outbox = self.outbox, Outbox()
        successor.outbox.wake()
        successor.announced = self.announced
        successor.predecessor = self.predecessor
        self.replaced.set()

    async def _write(self) -> None:
        try:
            while True:
                data = await self._next_data()
                if data is None:
                    break
                with trio.fail_after(SILENT_AFTER * self._keepalive_s):
                    await self._stream.send_all(data)
            await self._stream.send_eof()
            self._scope.deadline = trio.current_time() + self._drain_s
        except NetError:
            self.end("broken")
        except trio.TooSlowError:
            self.end("stalled", fault="stalled")
        finally:
            self._written.set()

    async def _next_data(self) -> bytes | None:
        """Return the next frames, a ping after an idle period, or None after the Goodbye."""
        with trio.move_on_after(self._keepalive_s):
            while True:
                outbox = self.outbox  # `hand_over_to` may replace it while we wait
                if data := outbox.take():
                    return data
                if self._goodbye_frame is not None:
                    data, self._goodbye_frame = self._goodbye_frame, b""
                    return data or None
                await outbox.wait()
        return PING

    async def _read(self, on_message: Callable[[LinkMessage], Awaitable[None]]) -> None:
        try:
            while True:
                with trio.fail_after(SILENT_AFTER * self._keepalive_s):
                    message = await self._reader.receive()
                if message is None:
                    self.end("closed")
                elif isinstance(message, Goodbye):
                    self.goodbye = message
                    if message.reason == MOVED:  # finish writing on this stream, up to our Goodbye
                        with trio.move_on_after(SILENT_AFTER * self._keepalive_s):
                            await self._written.wait()
                    self.end(f"goodbye:{message.reason}")
                elif isinstance(message, Hello):
                    self.end("second_hello", fault="bad_message")
                elif isinstance(message, Records) and not message.records and message.is_starting is None:
                    self._receive_ping(message)
                else:
                    await on_message(message)
        except FramingError as error:
            self.end(error.kind, fault=error.kind)
        except NetError:
            self.end("broken")
        except trio.TooSlowError:
            self.end("silent")

    def _receive_ping(self, ping: Records) -> None:
        if ping.answer:
            self._answer = ping
            self._answered.set()
            self._answered = trio.Event()
        elif ping.asks and self._key is not None and (answer := self._key.answer_to(ping.asks)):
            self.outbox.put(encode_frame(Records((), ping.asks, answer)))


Refusal = Callable[[Hello], Awaitable[Goodbye | None]]
"""Returns the Goodbye that rejects a member with this Hello, or None to accept it."""


async def greet(
    stream: Stream,
    greeting: Greeting,
    initiated: bool,
    settings: LinkSettings,
    refusal: Refusal,
    key: DuplicateKeyDetector | None = None,
) -> Link:
    """Exchange Hellos and return the link. Raises `GreetingError` after closing the stream.

    The initiator sends first, so that the other end can answer with the Goodbye that `refusal` returns.
    """

    def hello() -> Hello:
        ours = greeting.hello_to(stream.peer)
        return ours if key is None else key.shown_in(ours)

    reader = MessageReader[LinkMessage](stream, LinkMessage)
    is_polite = False  # the remote knows the outcome, so the stream needs no reset
    try:
        with trio.fail_after(settings.handshake_s):
            if initiated:
                await send_message(stream, hello())
            message = await reader.receive()
            error = _check_hello(message, greeting, stream.peer)
            if error is None and isinstance(message, Hello) and (refused := await refusal(message)) is not None:
                error = GreetingError(refused.reason, goodbye=refused)
            elif not initiated and isinstance(message, Hello) and not (error and greeting.is_private):
                # An open swarm also answers a stranger, which can then see the mismatch itself.
                await send_message(stream, hello())
            if error is not None and isinstance(message, Hello):
                await send_message(stream, error.goodbye)
        is_polite = True
        if error is not None:
            raise error
        assert isinstance(message, Hello)  # or there was an error
        return Link(stream, reader, initiated, settings.keepalive_s, message, key)
    except FramingError as error:
        raise GreetingError(error.kind, fault=error.kind) from error
    except NetError as error:
        raise GreetingError("broken") from error
    except trio.TooSlowError as error:
        raise GreetingError("stalled", fault="stalled") from error
    except GreetingError:
        await stream.aclose()
        raise
    finally:
        if not is_polite:
            with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
                await stream.reset()


def _check_hello(message: LinkMessage | None, greeting: Greeting, peer: PeerId) -> GreetingError | None:
    """Check the remote's first message. Returns None if it is an acceptable Hello."""
    if message is None:
        return GreetingError("closed")
    if isinstance(message, Goodbye):
        return GreetingError(message.reason, goodbye=message, is_remote=True)
    if not isinstance(message, Hello):
        return GreetingError("no_hello", fault="no_hello")
    reason = greeting.rejection_for(message, peer)
    return GreetingError(reason, fault=NOT_A_MEMBER if reason in REJECTION_REASONS else reason) if reason else None


async def refuse(stream: Stream, reason: str, within_s: float) -> None:
    """Reject a stream before the greeting: send Goodbye and close it."""
    with trio.move_on_after(within_s), suppress(NetError):
        await send_message(stream, Goodbye(reason))
    await stream.aclose()
