"""The relay's side of circuit relay v2: it grants reservations and joins streams (libp2p specs, relay/circuit-v2.md).

Replaces `libp2p/relay/circuit_v2/protocol.py`, which has no rate limit, allows four reservations, and keeps counting
dead circuits. `peer.core.routing.relaying` makes the decisions, and this file does the I/O.

Each direction of a circuit is one task. It reads a piece, waits for its share of the total rate, and sends the piece.
So it buffers one piece, and stops reading while the receiver's window is full. The end of a stream is forwarded. A
broken stream ends the whole circuit, and so do the limits of data and duration, which both ends know.
"""

import time
from collections.abc import Callable, Sequence

import trio
from libp2p.crypto.keys import PrivateKey
from libp2p.peer.envelope import Envelope, make_unsigned
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Limit, Status, StopMessage, Voucher
from libp2p.relay.circuit_v2.pb.circuit_pb2 import PeerId as NamedPeer
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.core.messages import PeerId
from peer.core.routing.addresses import is_circuit
from peer.core.routing.relaying import RelayLimits, ReservationTable, Verdict
from peer.errors import FramingError, NetError
from peer.net.stack.circuits import HOP, STOP, RelayTransport, peer_named, receive, send
from peer.net.transport import RELAYED, FaultLog, Stream

VOUCHER_DOMAIN = "libp2p-relay-rsvp"
VOUCHER_TYPE = bytes((0x03, 0x02))  # multicodec of the payload, as the specification writes it
PIECE_BYTES = 64 * 1024
REQUEST_S = 10.0  # for a peer to send its request
STOP_S = 10.0  # for the target to accept a circuit
HALF_OPEN_S = 10.0  # for one direction of a circuit after the other has ended
SWEEP_S = 15.0  # between checks for reservations of disconnected peers

STATUS: dict[Verdict, Status.ValueType] = {
    "ok": Status.OK,
    "refused": Status.RESERVATION_REFUSED,
    "limit": Status.RESOURCE_LIMIT_EXCEEDED,
    "denied": Status.PERMISSION_DENIED,
    "no_reservation": Status.NO_RESERVATION,
}


class _UsedUpError(Exception):
    """A circuit has reached its data limit."""


class RelayServer:
    """A relay. It serves after `set_serving(True)`, while `run` is running.

    `ip_of(peer)` returns the IP of a connected peer. `keep(peer, bool)` protects its connection from being closed as
    idle. `may_use(peer)` decides whether it may reserve or connect. `key` signs the vouchers, which are omitted without
    it. `unix_time` is the clock for expiry times.
    """

    def __init__(
        self,
        host: RelayTransport,
        limits: RelayLimits,
        faults: FaultLog,
        *,
        ip_of: Callable[[PeerId], str | None],
        keep: Callable[[PeerId, bool], object],
        key: PrivateKey | None = None,
        unix_time: Callable[[], float] = time.time,
    ) -> None:
        self.may_use: Callable[[PeerId], bool] = lambda peer: True  # noqa: ARG005
        self.relayed_bytes = 0
        self._host = host
        self._book = ReservationTable(limits)
        self._faults = faults
        self._ip_of = ip_of
        self._keep = keep
        self._key = key
        self._unix_time = unix_time
        self.is_serving = False

    @property
    def num_reservations(self) -> int:
        return self._book.num_reservations

    @property
    def num_circuits(self) -> int:
        return self._book.num_circuits

    def set_limits(self, limits: RelayLimits) -> None:
        """Change the limits for future reservations and circuits."""
        self._book.limits = limits

    def set_serving(self, is_serving: bool) -> None:
        """Start or stop serving. Stopping cancels all reservations, but open circuits continue."""
        if is_serving == self.is_serving:
            return
        self.is_serving = is_serving
        if is_serving:
            self._host.set_handler(HOP, self._serve)
        else:
            self._host.remove_handler(HOP)
            for peer in self._book.reserved():
                self._cancel(peer)

    async def run(self) -> None:
        """Forget reservations that expired or whose peer has left, until cancelled."""
        while True:
            await trio.sleep(SWEEP_S)
            self._sweep()

    def _sweep(self) -> None:
        for peer in self._book.expire(trio.current_time()):
            self._keep(peer, False)
        for peer in self._book.reserved():
            if self._host.path(peer) in (None, *RELAYED):
                self._cancel(peer)

    def _cancel(self, peer: PeerId) -> None:
        self._book.cancel(peer)
        self._keep(peer, False)

    # Requests

    async def _serve(self, stream: Stream) -> None:
        """Read a request and answer it; a circuit is served to its end."""
        try:
            with trio.fail_after(REQUEST_S):
                message = await receive(stream, HopMessage)
            if message.type == HopMessage.CONNECT:
                await self._connect(stream, PeerId(peer_named(message).to_base58()))
            elif message.type == HopMessage.RESERVE:
                await self._reserve(stream)
            else:
                await _send_status(stream, Status.UNEXPECTED_MESSAGE)
        except FramingError as error:
            self._faults.note("relay_message", stream.peer, error=str(error))
            await _send_status(stream, Status.MALFORMED_MESSAGE)
        except trio.TooSlowError:
            self._faults.note("relay_message", stream.peer, error="stalled")

    def _is_welcome(self, peer: PeerId) -> bool:
        """Return whether `peer` is served. A relayed peer is not, because relays cannot be chained."""
        return self.is_serving and self._host.path(peer) not in (None, *RELAYED) and self.may_use(peer)

    async def _reserve(self, stream: Stream) -> None:
        peer = stream.peer
        if stream.path in RELAYED or not self._is_welcome(peer):
            await _send_status(stream, Status.PERMISSION_DENIED)
            return
        self._sweep()
        verdict = self._book.reserve(peer, self._ip_of(peer), trio.current_time())
        if verdict != "ok":
            self._faults.note("relay_reservation_refused", peer)
            await _send_status(stream, STATUS[verdict])
            return
        self._keep(peer, True)
        with trio.fail_after(REQUEST_S):
            await send(stream, self._granted(peer))
            await stream.aclose()

    def _granted(self, peer: PeerId) -> HopMessage:
        expire = int(self._unix_time() + self._book.limits.reservation_ttl_s)
        message = HopMessage(type=HopMessage.STATUS, status=Status.OK, limit=self._limit())
        message.reservation.expire = expire
        message.reservation.addrs.extend(_to_bytes(self._host.addresses(), self._host.peer_id))
        if self._key is not None:
            us = ID.from_string(self._host.peer_id)
            message.reservation.voucher = _voucher(self._key, us, ID.from_string(peer), expire)
        return message

    def _limit(self) -> Limit:
        """Return the duration and the bytes per direction of a circuit. 0 means no limit."""
        return Limit(duration=min(int(self._book.limits.duration_s), 0xFFFF_FFFF), data=self._book.limits.data_bytes)

    async def _connect(self, stream: Stream, target: PeerId) -> None:
        source = stream.peer
        if stream.path in RELAYED or not self._is_welcome(source):
            await _send_status(stream, Status.PERMISSION_DENIED)
            return
        if self._host.path(target) in (None, *RELAYED):
            self._cancel(target)  # its reservation has ended with its connection
        verdict = self._book.open(source, target, trio.current_time())
        if verdict != "ok":
            if verdict == "limit":
                self._faults.note("relay_circuit_refused", source)
            await _send_status(stream, STATUS[verdict])
            return
        try:
            onward = await self._stop(source, target)
            if onward is None:
                await _send_status(stream, Status.CONNECTION_FAILED)
            else:
                await self._join(stream, onward)
        finally:
            self._book.close(source, target)

    async def _stop(self, source: PeerId, target: PeerId) -> Stream | None:
        """Offer a circuit to the target. Returns the stream to it, or None if it does not accept."""
        stream = None
        is_taken = False
        request = StopMessage(type=StopMessage.CONNECT, peer=NamedPeer(id=ID.from_string(source).to_bytes()))
        request.limit.CopyFrom(self._limit())
        try:
            with trio.move_on_after(STOP_S):
                stream = await self._host.open_stream(target, STOP)
                await send(stream, request)
                answer = await receive(stream, StopMessage)
                is_taken = answer.type == StopMessage.STATUS and answer.status == Status.OK
        except FramingError as error:
            self._faults.note("relay_message", target, error=str(error))
        except NetError:
            pass  # the target has disconnected, or lacks the protocol
        finally:
            if stream is not None and not is_taken:
                with trio.CancelScope(shield=True):  # does not block
                    await stream.reset()
        return stream if is_taken else None

    # Circuits

    async def _join(self, one: Stream, other: Stream) -> None:
        """Send OK to the source, then copy in both directions until both have ended or the circuit fails."""
        is_whole = False
        answer = HopMessage(type=HopMessage.STATUS, status=Status.OK, limit=self._limit())
        try:
            with trio.fail_after(REQUEST_S):
                await send(one, answer)
            with trio.move_on_after(self._book.limits.duration_s or float("inf")):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._copy, one, other, nursery.cancel_scope)
                    nursery.start_soon(self._copy, other, one, nursery.cancel_scope)
                is_whole = not nursery.cancel_scope.cancel_called
        finally:
            with trio.CancelScope(shield=True):  # neither blocks
                for stream in (one, other):
                    await (stream.aclose() if is_whole else stream.reset())

    async def _copy(self, source: Stream, sink: Stream, circuit: trio.CancelScope) -> None:
        left = self._book.limits.data_bytes or float("inf")
        try:
            while piece := await source.receive_some(PIECE_BYTES):
                left -= len(piece)
                if left < 0:
                    raise _UsedUpError
                if wait_s := self._book.delay_s(len(piece), trio.current_time()):
                    await trio.sleep(wait_s)
                await sink.send_all(piece)
                self.relayed_bytes += len(piece)
            await sink.send_eof()
            circuit.deadline = min(circuit.deadline, trio.current_time() + HALF_OPEN_S)
        except NetError, _UsedUpError:
            circuit.cancel()


async def _send_status(stream: Stream, status: Status.ValueType) -> None:
    with trio.move_on_after(REQUEST_S):
        await send(stream, HopMessage(type=HopMessage.STATUS, status=status))
    await stream.aclose()


def _voucher(key: PrivateKey, relay: ID, peer: ID, expiration: int) -> bytes:
    """Return the relay's signed statement that it serves `peer` until `expiration` (Unix seconds)."""
    payload = Voucher(relay=relay.to_bytes(), peer=peer.to_bytes(), expiration=expiration).SerializeToString()
    signature = key.sign(make_unsigned(VOUCHER_DOMAIN, VOUCHER_TYPE, payload))
    return Envelope(key.get_public_key(), VOUCHER_TYPE, payload, signature).marshal_envelope()


def _to_bytes(addresses: Sequence[str], peer: PeerId) -> list[bytes]:
    """Return our direct addresses with our id, as the specification requires in a reservation."""
    found = []
    for address in addresses:
        if is_circuit(address):
            continue
        text = address if address.endswith(f"/p2p/{peer}") else f"{address}/p2p/{peer}"
        try:
            found.append(Multiaddr(text).to_bytes())
        except MultiaddrError, ValueError:
            continue  # an address of another kind of network
    return found
