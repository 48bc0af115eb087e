"""Finding members at meeting points: client and server of the rendezvous protocol [libp2p specs, rendezvous/README.md].

A meeting point is any connected or configured peer that serves the protocol. A member registers its signed addresses
there under the swarm's name, and again before they expire or when they change. It then fetches the other registrations:
all at first, and later only the new ones (by a cookie).

The protobuf types are defined here. Those of py-libp2p (`libp2p/discovery/rendezvous/pb`) carry unsigned peer
information. The specification and all other implementations use a signed peer record (RFC 0003) in an envelope (RFC
0002), so that a meeting point cannot forge addresses.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

import structlog
import trio
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError
from libp2p.peer.envelope import make_unsigned
from libp2p.peer.pb.envelope_pb2 import Envelope
from libp2p.peer.pb.peer_record_pb2 import PeerRecord

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import scope_of, split_peer, subnet_of
from peer.core.routing.kademlia import peer_id_bytes
from peer.core.routing.rendezvous import (
    DEFAULT_TTL_S,
    MAX_RECORD_BYTES,
    Refusal,
    Registration,
    RegistrationError,
    Registrations,
)
from peer.errors import FramingError, NetError
from peer.identity import Identity, peer_id_of, verify
from peer.net.dht.wire import address_bytes, address_text
from peer.net.transport import RELAYED, FaultLog, Stream, Transport, encode_protobuf, read_protobuf

PROTOCOL: Final = "/rendezvous/1.0.0"
MAX_BYTES: Final = 64 * 1024
RECORD_DOMAIN, RECORD_TYPE = "libp2p-peer-record", bytes((0x03, 0x01))
ED25519 = 1


class MessageType(IntEnum):
    """The type of a message."""

    REGISTER = 0
    REGISTER_RESPONSE = 1
    UNREGISTER = 2
    DISCOVER = 3
    DISCOVER_RESPONSE = 4


class ResponseStatus(IntEnum):
    """The result of a request."""

    OK = 0
    INVALID_NAMESPACE = 100
    INVALID_RECORD = 101
    INVALID_TTL = 102
    INVALID_COOKIE = 103
    NOT_AUTHORIZED = 200
    INTERNAL_ERROR = 300
    UNAVAILABLE = 400


_INT, _BYTES = 4, 12  # FieldDescriptorProto.Type: uint64, bytes; texts are read as bytes, which need not be UTF-8
_MESSAGES: Final[dict[str, tuple[tuple[str, int, int | str], ...]]] = {
    "Register": (("ns", 1, _BYTES), ("record", 2, _BYTES), ("ttl", 3, _INT)),
    "RegisterResponse": (("status", 1, _INT), ("ttl", 3, _INT)),
    "Unregister": (("ns", 1, _BYTES),),
    "Discover": (("ns", 1, _BYTES), ("limit", 2, _INT), ("cookie", 3, _BYTES)),
    "DiscoverResponse": (("registrations", 1, "*Register"), ("cookie", 2, _BYTES), ("status", 3, _INT)),
    "Message": (
        ("type", 1, _INT),
        ("register", 2, "Register"),
        ("registerResponse", 3, "RegisterResponse"),
        ("unregister", 4, "Unregister"),
        ("discover", 5, "Discover"),
        ("discoverResponse", 6, "DiscoverResponse"),
    ),
}


def _message_class() -> Any:  # protobuf makes the class
    file = descriptor_pb2.FileDescriptorProto(
        name="murmuration/rendezvous.proto", package="murmuration.rendezvous", syntax="proto2"
    )
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, number, kind in fields:
            added = message.field.add(name=field, number=number, label=1)
            if isinstance(kind, int):
                added.type = kind  # type: ignore[assignment]  # generated enums are ints
            else:
                added.label = 3 if kind.startswith("*") else 1  # type: ignore[assignment]
                added.type, added.type_name = 11, f".{file.package}.{kind.lstrip('*')}"  # type: ignore[assignment]
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{file.package}.Message"))


Message: Final = _message_class()


async def receive(stream: Stream) -> Any:
    """Return the next message, or None at a clean end. Raises `FramingError` and `NetError`."""
    return await read_protobuf(stream, Message, max_bytes=MAX_BYTES)


def seal(identity: Identity, addresses: Sequence[str], sequence: int) -> bytes:
    """Return our signed peer record, with the first addresses that fit."""
    record = PeerRecord(peer_id=peer_id_bytes(identity.peer_id), seq=sequence)
    for address in addresses[:MAX_ADDRESSES]:
        raw = address_bytes(split_peer(address)[0])
        if raw is not None and record.ByteSize() + len(raw) < MAX_RECORD_BYTES - 256:
            record.addresses.add(multiaddr=raw)
    payload = record.SerializeToString()
    envelope = Envelope(payload_type=RECORD_TYPE, payload=payload)
    envelope.public_key.Type = ED25519  # type: ignore[assignment]  # generated enums are ints
    envelope.public_key.Data = identity.public_key
    envelope.signature = identity.sign(make_unsigned(RECORD_DOMAIN, RECORD_TYPE, payload))
    sealed: bytes = envelope.SerializeToString()
    return sealed


def unseal(data: bytes) -> tuple[PeerId, tuple[str, ...]]:
    """Verify a peer record, and return its signer and addresses. Raises `FramingError` if it is invalid.

    Keys other than Ed25519 are rejected, because such peers cannot be members.
    """
    envelope, record = Envelope(), PeerRecord()
    try:
        envelope.ParseFromString(data)
        record.ParseFromString(envelope.payload)
        peer = peer_id_of(envelope.public_key.Data)
    except (DecodeError, ValueError) as error:
        raise FramingError("bad_record", str(error)[:200]) from None
    if envelope.public_key.Type != ED25519 or envelope.payload_type != RECORD_TYPE:
        raise FramingError("bad_record", "another kind of key or payload")
    if record.peer_id != peer_id_bytes(peer):
        raise FramingError("bad_record", "of another peer")
    if not verify(
        envelope.public_key.Data, make_unsigned(RECORD_DOMAIN, RECORD_TYPE, envelope.payload), envelope.signature
    ):
        raise FramingError("bad_record", "the signature is invalid")
    places = [address_text(one.multiaddr, peer) for one in record.addresses[: 4 * MAX_ADDRESSES]]
    found = dict.fromkeys(f"{place}/p2p/{peer}" for place in places if place is not None)
    return peer, tuple(found)[:MAX_ADDRESSES]


IDLE_S = 10.0
MAX_REQUESTS_PER_STREAM = 16
REQUEST_PAUSE_S = 0.05  # between two requests on a stream; much longer than verifying a signature takes
MAX_ANSWER_BYTES = 56 * 1024
_STATUS: Final[dict[Refusal, ResponseStatus]] = {
    "namespace": ResponseStatus.INVALID_NAMESPACE,
    "record": ResponseStatus.INVALID_RECORD,
    "ttl": ResponseStatus.INVALID_TTL,
    "cookie": ResponseStatus.INVALID_COOKIE,
    "full": ResponseStatus.UNAVAILABLE,
}


class RendezvousServer:
    """A meeting point, which reachable peers run for any swarm. `peer.core.routing.rendezvous` decides.

    Serving strangers is safe, because swarm names are hashes and each record is signed by its subject. `ip_of(peer)`
    returns the IP of a connected peer, or None.
    """

    def __init__(
        self,
        transport: Transport,
        epoch: bytes,
        fault_log: FaultLog,
        *,
        ip_of: Callable[[PeerId], str | None] = lambda peer: None,  # noqa: ARG005
    ) -> None:
        self.registrations = Registrations(epoch)
        self.is_serving = False
        self._transport = transport
        self._fault_log = fault_log
        self._ip_of = ip_of

    def set_serving(self, is_serving: bool) -> None:
        """Start or stop serving. Registrations are kept until they expire."""
        if is_serving == self.is_serving:
            return
        self.is_serving = is_serving
        if is_serving:
            self._transport.set_handler(PROTOCOL, self.handle)
        else:
            self._transport.remove_handler(PROTOCOL)

    async def handle(self, stream: Stream) -> None:
        try:
            for _ in range(MAX_REQUESTS_PER_STREAM):
                with trio.fail_after(IDLE_S):
                    request = await receive(stream)
                    if request is None:
                        break
                    answer = self._answer(stream.peer, request)
                    if answer is not None:
                        await stream.send_all(encode_protobuf(answer))
                await trio.sleep(REQUEST_PAUSE_S)
            with trio.move_on_after(IDLE_S):
                await stream.aclose()
        except FramingError as error:
            self._fault_log.note(error.kind, stream.peer, detail=str(error))
        except trio.TooSlowError, NetError:
            pass  # the client is idle, does not read, or has disconnected

    def _answer(self, asker: PeerId, request: Any) -> Any:  # protobuf
        match request.type:
            case MessageType.REGISTER:
                return self._register(asker, request.register)
            case MessageType.UNREGISTER:
                self.registrations.unregister(asker, _text(request.unregister.ns))
                return None
            case MessageType.DISCOVER:
                return self._discover(asker, request.discover)
            case _:
                raise FramingError("bad_message", f"type {request.type} is no request")

    def _register(self, asker: PeerId, asked: Any) -> Any:  # protobuf
        answer = Message(type=MessageType.REGISTER_RESPONSE)
        try:
            if unseal(asked.record)[0] != asker:
                raise FramingError("bad_record", "of another peer")
            answer.registerResponse.ttl = self.registrations.register(
                asker, _text(asked.ns), asked.record, asked.ttl, self._place(asker), trio.current_time()
            )
        except RegistrationError as refused:
            answer.registerResponse.status = _STATUS[refused.why]
        except FramingError as error:
            self._fault_log.note(error.kind, asker, detail=str(error))
            answer.registerResponse.status = ResponseStatus.INVALID_RECORD
        else:
            answer.registerResponse.status = ResponseStatus.OK
        return answer

    def _discover(self, asker: PeerId, asked: Any) -> Any:  # protobuf
        answer = Message(type=MessageType.DISCOVER_RESPONSE)
        response = answer.discoverResponse
        now = trio.current_time()
        try:
            found, response.cookie = self.registrations.discover(
                _text(asked.ns), asked.cookie, asked.limit, now, asker=asker
            )
        except RegistrationError as refused:
            response.status = _STATUS[refused.why]
            return answer
        size = 0
        for count, registration in enumerate(found):
            size += len(registration.record) + len(registration.namespace.encode()) + 32
            if size > MAX_ANSWER_BYTES:
                response.cookie = self.registrations.cookie_after(found[count - 1])
                break
            _put(response, registration, now)
        return answer

    def _place(self, peer: PeerId) -> str:
        ip = self._ip_of(peer)
        if ip is None:
            return "unknown" if self._transport.path(peer) in RELAYED else ""
        return subnet_of(ip) if scope_of(ip) == "public" else ""


def _text(namespace: bytes) -> str:
    """Decode a namespace. Returns "" if it is not UTF-8."""
    try:
        return namespace.decode()
    except UnicodeDecodeError:
        return ""


def _put(response: Any, registration: Registration, now: float) -> None:  # protobuf
    response.registrations.add(
        ns=registration.namespace.encode(), record=registration.record, ttl=max(0, int(registration.expires_at - now))
    )


REQUEST_S = 10.0
FIRST_PAUSE_S, LAST_PAUSE_S = 2.0, 120.0  # between two rounds; doubles while no new peer is found
MAX_POINTS = 3  # used in one round
MAX_PAGES = 4  # per visit; the next round continues
MAX_DIALS = 2  # addresses tried per meeting point
MUTE_S = 600.0  # before a meeting point that failed is tried again
MAX_REMEMBERED = 256

log = structlog.get_logger()

OnFound = Callable[[PeerId, tuple[str, ...]], bool]
"""Receives a peer and its addresses, and returns whether they are new."""


def namespace_of(swarm: bytes) -> str:
    """Return the name under which a swarm meets."""
    return f"murmuration/{swarm.hex()}"


@dataclass(slots=True)
class _Point:
    """Our state at one meeting point."""

    cookie: bytes = b""
    registered: tuple[str, ...] = ()  # our addresses, as registered there
    renew_at: float = 0.0
    mute_until: float = 0.0


class Rendezvous:
    """Registers and discovers in one namespace.

    `points()` returns the meeting points and their addresses, best first. `sequence()` returns a growing number.
    """

    def __init__(
        self,
        transport: Transport,
        identity: Identity,
        namespace: str,
        fault_log: FaultLog,
        *,
        points: Callable[[], Mapping[PeerId, Sequence[str]]],
        addresses: Callable[[], Sequence[str]],
        on_found: OnFound,
        sequence: Callable[[], int],
    ) -> None:
        self._transport = transport
        self._identity = identity
        self._namespace = namespace.encode()
        self._fault_log = fault_log
        self._points = points
        self._addresses = addresses
        self._on_found = on_found
        self._sequence = sequence
        self._known: OrderedDict[PeerId, _Point] = OrderedDict()
        self._wakeup = trio.Event()

    def hurry(self) -> None:
        """Start a round now, because our addresses have changed or there is a new meeting point."""
        self._wakeup.set()

    async def run(self) -> None:
        """Visit the meeting points until cancelled. The first round waits, in case another source finds the swarm."""
        pause_s = FIRST_PAUSE_S
        await trio.sleep(pause_s)
        while True:
            wakeup = self._wakeup = trio.Event()
            num_news = await self._visit_all()
            pause_s = FIRST_PAUSE_S if num_news else min(2 * pause_s, LAST_PAUSE_S)
            with trio.move_on_after(pause_s):
                await wakeup.wait()
                pause_s = FIRST_PAUSE_S

    async def _visit_all(self) -> int:
        """Visit the meeting points once. Returns the number of new peers."""
        num_news = num_visited = 0
        for peer, addresses in self._points().items():
            point = self._remember(peer)
            if point.mute_until > trio.current_time():
                continue
            try:
                with trio.fail_after(REQUEST_S):
                    await self._connect(peer, addresses)
                    num_news += await self._visit(peer, point)
                num_visited += 1
            except FramingError as error:
                self._fault_log.note(error.kind, peer, detail=str(error))
                point.mute_until = trio.current_time() + MUTE_S
            except NetError, trio.TooSlowError:
                point.mute_until = trio.current_time() + MUTE_S
            if num_visited == MAX_POINTS:
                break
        return num_news

    def _remember(self, peer: PeerId) -> _Point:
        point = self._known.setdefault(peer, _Point())
        self._known.move_to_end(peer)
        if len(self._known) > MAX_REMEMBERED:
            self._known.popitem(last=False)
        return point

    async def _connect(self, peer: PeerId, addresses: Sequence[str]) -> None:
        """Dial the peer unless it is connected. Raises `NetError`."""
        if peer in self._transport.connected_peers():
            return
        for address in addresses[:MAX_DIALS]:
            try:
                await self._transport.dial(address)
            except NetError:
                continue
            return
        raise NetError(f"not connected to {peer}")

    async def _visit(self, peer: PeerId, point: _Point) -> int:
        stream = await self._transport.open_stream(peer, PROTOCOL)
        try:
            await self._register(stream, point)
            num_news = 0
            for _ in range(MAX_PAGES):
                found = await self._discover(stream, point)
                num_news += sum(found)
                if not found:
                    break
            await stream.aclose()
        except BaseException:
            with trio.CancelScope(shield=True):
                await stream.reset()
            raise
        return num_news

    async def _register(self, stream: Stream, point: _Point) -> None:
        addresses = tuple(self._addresses())
        now = trio.current_time()
        if not addresses or (point.registered == addresses and now < point.renew_at):
            return
        request = Message(type=MessageType.REGISTER)
        request.register.ns = self._namespace
        request.register.record = seal(self._identity, addresses, self._sequence())
        request.register.ttl = DEFAULT_TTL_S
        await stream.send_all(encode_protobuf(request))
        answer = (await _answer(stream, MessageType.REGISTER_RESPONSE)).registerResponse
        if answer.status != ResponseStatus.OK:
            log.info("not_registered", at=stream.peer, status=answer.status)
            point.registered, point.renew_at = (), now
        else:
            point.registered, point.renew_at = addresses, now + min(max(answer.ttl, 1), DEFAULT_TTL_S) / 2

    async def _discover(self, stream: Stream, point: _Point) -> list[bool]:
        """Fetch one page of new registrations. Returns for each peer whether it is new to us."""
        request = Message(type=MessageType.DISCOVER)
        request.discover.ns = self._namespace
        request.discover.cookie = point.cookie
        await stream.send_all(encode_protobuf(request))
        answer = (await _answer(stream, MessageType.DISCOVER_RESPONSE)).discoverResponse
        if (
            answer.status == ResponseStatus.INVALID_COOKIE and point.cookie
        ):  # it has restarted and lost our registration
            point.cookie, point.renew_at = b"", 0.0
            await self._register(stream, point)
            return await self._discover(stream, point)
        if answer.status != ResponseStatus.OK:
            return []
        point.cookie = answer.cookie[:64]
        found = []
        for registration in answer.registrations:
            if registration.ns != self._namespace:
                raise FramingError("bad_message", "of another namespace")
            peer, addresses = unseal(registration.record)
            if peer != self._identity.peer_id and addresses:
                found.append(self._on_found(peer, addresses))
        return found


async def _answer(stream: Stream, kind: MessageType) -> Any:
    answer = await receive(stream)
    if answer is None or answer.type != kind:
        raise FramingError("bad_message", f"no {kind.name}")
    return answer
