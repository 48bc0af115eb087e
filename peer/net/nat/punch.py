"""Hole punching: replaces a relayed connection by a direct one (libp2p specs, relay/DCUtR.md).

`B` is the peer that accepted the relayed connection, and `A` is the peer that opened it. `B` first dials the published
addresses of `A` ("unilateral connection upgrade"). If that fails, they agree on a moment to dial each other:

    B  CONNECT (B's addresses) ------>  A
    B  <------ CONNECT (A's addresses)  A        B measures the round trip
    B  SYNC -------------------------->  A
    B starts half a round trip later    A starts when the SYNC arrives

`peer.net.nat.punch_attempt` then sends the packets. Up to three attempts share one stream, so that opening a stream
does not distort the measurement. `B` tries again after some minutes or when its addresses change, while the relay is in
use.

QUIC transfers models far slower than TCP (benchmarks/README.md). So a QUIC connection in use is upgraded in the
same way, with TCP addresses only. The specification covers only relayed connections, so other implementations refuse
this.

Replaces `libp2p/relay/circuit_v2/dcutr.py`, which dials from ports without a NAT mapping, guesses its own address,
dials 0.0.0.0, gives both ends the same role if their routers differ, and cannot punch over QUIC. It also treats a
single read as a whole message, without a length prefix.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

import structlog
import trio
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStoreError
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.core.messages import PeerId
from peer.core.routing.addresses import endpoint_of, scope_of
from peer.core.routing.hole_punching import (
    HEAD_START_S,
    MAX_READ,
    NUM_ATTEMPTS,
    ConnectQuota,
    PunchBackoff,
    PunchRole,
    PunchTarget,
    targets,
)
from peer.core.timers import Backoff
from peer.errors import FramingError, NetError
from peer.net.nat.punch_attempt import PunchAttempt, direct_watch, near_networks
from peer.net.stack.connection import Connection
from peer.net.stack.host import Host
from peer.net.stack.swarm import DIAL_FAILURES
from peer.net.transport import CLEANUP_S, FaultLog, Stream, Transport, encode_protobuf, read_protobuf

MAX_BYTES = 4096  # "Implementations SHOULD refuse encoded RPC messages larger than 4 KiB"
MAX_ADDRESS_BYTES = 128  # a dialable address needs 24 bytes, or 65 with a peer id
KINDS: dict[int, Literal["connect", "sync"]] = {HolePunch.CONNECT: "connect", HolePunch.SYNC: "sync"}


@dataclass(frozen=True, slots=True)
class PunchMessage:
    """CONNECT with the addresses of its sender, or SYNC."""

    kind: Literal["connect", "sync"]
    addresses: tuple[str, ...] = ()


def encode(message: PunchMessage) -> bytes:
    """Return the message with its length prefix. Addresses that do not fit into `MAX_BYTES` are dropped."""
    proto = HolePunch(type=HolePunch.CONNECT if message.kind == "connect" else HolePunch.SYNC)
    for address in message.addresses[:MAX_READ]:
        proto.ObsAddrs.append(Multiaddr(address).to_bytes())
    while proto.ByteSize() > MAX_BYTES:
        del proto.ObsAddrs[-1]
    return encode_protobuf(proto)


def _texts(addresses: Iterable[bytes]) -> Iterable[str]:
    for raw in addresses:
        if len(raw) <= MAX_ADDRESS_BYTES:
            try:
                yield str(Multiaddr(raw))
            except MultiaddrError, ValueError, LookupError, TypeError:
                continue  # an unknown kind of address


async def send(stream: Stream, message: PunchMessage) -> None:
    """Send one message. Raises `NetError`."""
    await stream.send_all(encode(message))


async def receive(stream: Stream) -> PunchMessage | None:
    """Receive one message, without its unreadable addresses. None at a clean end. Raises `FramingError`, `NetError`."""
    proto = await read_protobuf(stream, HolePunch, max_bytes=MAX_BYTES)
    return None if proto is None else PunchMessage(KINDS[proto.type], tuple(_texts(proto.ObsAddrs[:MAX_READ])))


@dataclass(frozen=True, slots=True)
class PunchPlan:
    """The addresses to punch, and the delay until both ends start."""

    addresses: tuple[str, ...]
    begin_in_s: float


async def propose(stream: Stream, own: Sequence[str]) -> PunchPlan:
    """As `B`: send our addresses, measure the round trip and send SYNC.

    Raises `FramingError`, `NetError`, and `EOFError` if the remote wants no further attempt.
    """
    asked_at = trio.current_time()
    await send(stream, PunchMessage("connect", tuple(own)))
    answer = await receive(stream)
    rtt_s = trio.current_time() - asked_at
    if answer is None:
        raise EOFError("the remote has closed the stream")
    if answer.kind != "connect":
        raise FramingError("bad_message", f"a {answer.kind} in place of a connect")
    await send(stream, PunchMessage("sync"))
    return PunchPlan(answer.addresses, rtt_s / 2)


async def accept(stream: Stream, own: Sequence[str]) -> tuple[str, ...] | None:
    """As `A`: wait for the remote's addresses and answer with ours. Returns None if the remote closed the stream.

    Prepare the punch next, then call `wait_for_go`. Raises `FramingError` and `NetError`.
    """
    offer = await receive(stream)
    if offer is None:
        return None
    if offer.kind != "connect":
        raise FramingError("bad_message", f"a {offer.kind} in place of a connect")
    await send(stream, PunchMessage("connect", tuple(own)))
    return offer.addresses


async def wait_for_go(stream: Stream) -> None:
    """As `A`: return when it is time to start. Raises `FramingError` and `NetError`."""
    go = await receive(stream)
    if go is None or go.kind != "sync":
        raise FramingError("bad_message", "no sync after the connects")


PROTOCOL = "/libp2p/dcutr"
MAX_AT_ONCE = 8
MAX_WAITING = 64
EXCHANGE_S = 5.0  # for two round trips through a relay
IDLE_S = 15.0  # an answered stream waits this long for the next attempt: one punch, plus a slow relay
IDENTIFY_S = 2.0  # for the remote's identify message, which lists its addresses
UNILATERAL_S = 0.5  # for a plain dial; a slower one continues during the punch
SETTLED_S = 5.0  # between checks whether the TCP connection still exists, or the QUIC connection is in use
AGAIN = Backoff(60.0, 1800.0)


class HolePuncher:
    """Upgrades relayed connections to direct ones, and QUIC connections to TCP.

    `own_addresses` returns the multiaddrs to offer: mapped addresses first, then those of the interfaces. Circuits are
    ignored.

    At most `MAX_AT_ONCE` punches run, and `MAX_WAITING` peers wait. `peer.core.routing.relaying` limits the answers per
    peer and the packets per punch. Every step has a deadline. A request on a direct TCP connection is reset.
    """

    def __init__(
        self,
        transport: Transport,
        host: Host,
        own_addresses: Callable[[], Sequence[str]],
        rng: random.Random,
        faults: FaultLog,
    ) -> None:
        self._transport = transport
        self._host = host
        self._swarm = swarm = host.swarm
        self._own_addresses = own_addresses
        self._attempt = PunchAttempt(swarm, rng)
        self._rng = rng
        self._faults = faults
        self._history = PunchBackoff(AGAIN)
        self._quota = ConnectQuota()
        self._limiter = trio.CapacityLimiter(MAX_AT_ONCE)
        self._starting: dict[PeerId, trio.CancelScope] = {}  # peers whose connections we try to upgrade
        self._punching: set[PeerId] = set()  # those of them with a running punch
        self._answering: set[PeerId] = set()
        self._changed = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._log = structlog.get_logger()
        self.num_punched = 0  # successful upgrades
        self.num_failed = 0  # punches in which all three attempts failed

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._transport.set_handler(PROTOCOL, self._answer)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._swarm.on_slow_path.append(self._accepted)
                self._host.on_gone.append(self._gone)
                task_status.started()
                await trio.sleep_forever()
        finally:
            if self._nursery is not None:
                self._nursery = None
                self._host.on_gone.remove(self._gone)
                self._swarm.on_slow_path.remove(self._accepted)
            self._transport.remove_handler(PROTOCOL)

    def addresses_changed(self) -> None:
        """Retry the punches that failed from our old addresses."""
        self._history.addresses_changed()
        self._changed.set()
        self._changed = trio.Event()

    # B: accepted the connection

    def _accepted(self, peer_id: ID, connection: Connection) -> None:
        peer = PeerId(peer_id.to_base58())
        if connection.path == "limited":
            self._history.succeeded(peer)  # this circuit exists only for a punch, and its opener makes the pauses
        num_places = MAX_WAITING if connection.is_relayed else MAX_WAITING // 2  # relayed peers have priority
        if self._nursery is not None and peer not in self._starting and len(self._starting) < num_places:
            self._starting[peer] = trio.CancelScope()
            self._nursery.start_soon(self._upgrade, peer, peer_id)

    def _gone(self, peer_id: ID) -> None:
        """Stop the upgrade after the last connection to the peer has ended."""
        if scope := self._starting.get(PeerId(peer_id.to_base58())):
            scope.cancel()

    async def _upgrade(self, peer: PeerId, peer_id: ID) -> None:
        """Punch until there are only connections over TCP, or none at all."""
        try:
            with self._starting[peer]:
                while self._has_slow_path(peer_id):
                    wait_s = self._history.wait_s(peer, trio.current_time())
                    if self._is_settled(peer_id):
                        await trio.sleep(SETTLED_S)
                    elif wait_s > 0.0:
                        with trio.move_on_after(wait_s):
                            await self._changed.wait()
                    else:
                        async with self._limiter:
                            await self._start(peer, peer_id)
                        if self._transport.path(peer) == "quic":
                            await trio.sleep(SETTLED_S)  # TCP may work by then
        finally:
            del self._starting[peer]

    def _has_slow_path(self, peer_id: ID) -> bool:
        connections = self._swarm.connections.get(peer_id, [])
        return any(connection.path != "direct" and not connection.is_closed for connection in connections)

    def _is_settled(self, peer_id: ID) -> bool:
        """Return whether the best connection is good enough for now: TCP, or QUIC without streams."""
        best = self._swarm.newest(peer_id)
        if best is None or best.is_relayed:
            return False
        return best.path == "direct" or best.quiet_s(trio.current_time()) > 0.0

    async def _start(self, peer: PeerId, peer_id: ID) -> None:
        began = trio.current_time()
        self._punching.add(peer)
        try:
            how = await self._dial_and_punch(peer, peer_id)
        finally:
            self._punching.discard(peer)
        if how is not None:
            self.num_punched += 1
            self._history.succeeded(peer)
            self._log.info("direct_path", peer=peer, how=how, took_s=round(trio.current_time() - began, 3))
        else:
            self.num_failed += 1
            self._history.failed(peer, trio.current_time(), self._rng)

    async def _dial_and_punch(self, peer: PeerId, peer_id: ID) -> str | None:
        """Try to get a direct connection. Returns the method that worked, or None."""
        how = "dial"
        with direct_watch(self._swarm, peer_id) as watch:
            async with trio.open_nursery() as nursery:
                aims = self._targets(peer, await self._published(peer_id))
                nursery.start_soon(self._dial_all, peer_id, aims)
                if aims:
                    with trio.move_on_after(UNILATERAL_S):
                        await watch.wait()
                if watch.connection() is None:
                    how = "punch"
                    await self._punch(peer, peer_id)
                nursery.cancel_scope.cancel()
            return None if watch.connection() is None else how

    async def _dial_all(self, peer_id: ID, aims: Sequence[PunchTarget]) -> None:
        head_start_s = HEAD_START_S if any(aim.endpoint.net == "tcp" for aim in aims) else 0.0
        async with trio.open_nursery() as nursery:
            for aim in aims:
                nursery.start_soon(self._dial, peer_id, aim, head_start_s if aim.endpoint.net == "udp" else 0.0)

    async def _dial(self, peer_id: ID, aim: PunchTarget, after_s: float) -> None:
        """Dial from a fresh port, because a failed dial leaves a mapping in our router.

        A mapping for the punching port would let the remote's first packet reach our listener too early.
        """
        await trio.sleep(after_s)
        with suppress(*DIAL_FAILURES):
            await self._swarm.dial_fresh(Multiaddr(aim.endpoint.address), peer_id)

    async def _published(self, peer_id: ID) -> list[str]:
        """Return the addresses in the remote's identify message. Waits for it at most `IDENTIFY_S`."""
        identified = trio.Event()

        def listen(connection: Connection, _: Identify) -> None:
            if connection.muxed_conn.peer_id == peer_id:
                identified.set()

        self._host.on_identified.append(listen)
        try:
            if peer_id not in self._host.agents:
                with trio.move_on_after(IDENTIFY_S):
                    await identified.wait()
        finally:
            self._host.on_identified.remove(listen)
        try:
            return [str(address) for address in self._swarm.peerstore.addrs(peer_id)]
        except PeerStoreError:
            return []

    async def _punch(self, peer: PeerId, peer_id: ID) -> None:
        """Punch up to three times, or until it is clear that the remote does not take part."""
        stream: Stream | None = None
        try:
            for _ in range(NUM_ATTEMPTS):
                with trio.fail_after(EXCHANGE_S):
                    stream, agreement = await self._agree(peer, stream)
                begin_at = trio.current_time() + agreement.begin_in_s
                aims = self._targets(peer, agreement.addresses)
                await trio.sleep_until(begin_at)
                if await self._attempt.fire(peer_id, aims, PunchRole.SERVER) is not None:
                    return
        except FramingError as error:
            self._faults.note("bad_punch", peer, error=str(error))
        except NetError, EOFError, trio.TooSlowError:
            pass  # the remote does not punch, or the circuit has closed
        finally:
            if stream is not None:
                await _drop(stream)  # noqa: ASYNC102  # shielded there

    async def _agree(self, peer: PeerId, stream: Stream | None) -> tuple[Stream, PunchPlan]:
        """Agree on one attempt. Reuse the previous stream unless the remote has closed it, as go-libp2p does."""
        own = self._offer()
        if stream is not None:
            try:
                return stream, await propose(stream, own)
            except FramingError:
                raise  # a violation, not a closed stream
            except NetError, EOFError:
                await _drop(stream)
        fresh = await self._transport.open_stream(peer, PROTOCOL)
        agreement: PunchPlan | None = None
        try:
            if fresh.path == "direct":
                raise NetError("there is a direct connection already")
            agreement = await propose(fresh, own)
        finally:
            if agreement is None:
                await _drop(fresh)  # noqa: ASYNC102  # shielded there
        return fresh, agreement

    # A: opened the connection

    async def _answer(self, stream: Stream) -> None:
        """Serve one stream of a peer that wants to upgrade our relayed or QUIC connection."""
        peer = stream.peer
        if stream.path == "direct":
            self._faults.note("bad_punch", peer, error="nothing to upgrade: the connection is direct")
        elif peer not in self._answering and len(self._answering) < MAX_AT_ONCE and self._yields(peer):
            self._answering.add(peer)
            try:
                await self._answer_attempts(peer, stream)
            except EOFError, trio.TooSlowError:
                pass  # the remote has given up
            except FramingError as error:
                self._faults.note("bad_punch", peer, error=str(error))
            finally:
                self._answering.discard(peer)
        await _drop(stream)

    def _yields(self, peer: PeerId) -> bool:
        """Return whether to act as `A`. If both ends have started as `B`, the one with the smaller id stays `B`."""
        if peer in self._punching:
            if self._transport.peer_id < peer:
                return False
            self._starting[peer].cancel()
        return True

    async def _answer_attempts(self, peer: PeerId, stream: Stream) -> None:
        peer_id = ID.from_string(peer)
        for _ in range(NUM_ATTEMPTS):
            with trio.fail_after(IDLE_S):
                offered = await accept(stream, self._offer())
            if offered is None:
                return
            aims = self._targets(peer, offered)  # before the SYNC, because the remote's first packet may arrive with it
            with self._attempt.accepting(peer_id, aims):
                with trio.fail_after(IDLE_S):
                    await wait_for_go(stream)
                if not self._quota.take(peer, trio.current_time()):
                    self._faults.note("too_many_punches", peer)
                    return
                if await self._attempt.fire(peer_id, aims, PunchRole.CLIENT) is not None:
                    return

    # Both

    def _offer(self) -> list[str]:
        """Return our dialable endpoints: no circuits, no DNS names, and loopback only if there is nothing else."""
        found = dict.fromkeys(endpoint_of(address) for address in self._own_addresses())
        endpoints = [endpoint for endpoint in found if endpoint is not None]
        outside = [endpoint for endpoint in endpoints if scope_of(endpoint.ip) != "loopback"]
        return [endpoint.address for endpoint in outside or endpoints][:MAX_READ]

    def _targets(self, peer: PeerId, addresses: Sequence[str]) -> list[PunchTarget]:
        own = self._offer()
        aims = targets(addresses, [*own, *self._transport.addresses()], near_networks(own))
        needs_tcp = self._transport.path(peer) == "quic"
        return [aim for aim in aims if aim.endpoint.net == "tcp" or not needs_tcp]


async def _drop(stream: Stream) -> None:
    with trio.CancelScope(deadline=trio.current_time() + CLEANUP_S, shield=True):
        await stream.reset()
