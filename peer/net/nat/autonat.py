"""AutoNAT version 1: requests dial-backs and serves them (libp2p specs, autonat/autonat-v1.md).

    client   Message{DIAL, peer: {id, addrs}}  ->      <-  Message{DIAL_RESPONSE, status, addr}

Replaces `libp2p/host/autonat/autonat.py`. Its server "dials" with `host.connect`, which returns the client's existing
connection. So it reports a peer behind a NAT as public, and a peer that listens on 0.0.0.0 as private. In this version:

- A dial-back uses a fresh port and a separate key (`FreshDialer`). It succeeds when the client has proved its id.
- The server dials only the IP that the request came from, and only for a request on a direct connection. So it cannot
  be used to scan other hosts. Requests are limited per peer, per IP and in total.
- The client requests one address at a time, because an answer names only one.

`UdpProbing` learns the public address of the QUIC socket.
"""

import ipaddress
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio
from google.protobuf.message import DecodeError
from libp2p.abc import INetStream
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_noise_key
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.host.autonat.pb.autonat_pb2 import Message
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.io.exceptions import IOException
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedStreamError
from libp2p.transport.exceptions import MuxerUpgradeFailure, OpenConnectionError, SecurityUpgradeFailure
from libp2p.utils.varint import encode_varint_prefixed, read_varint_prefixed_bytes_limited
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.core.messages import PeerId
from peer.core.routing.addresses import Endpoint, endpoint_of, plain_ip, subnet_of
from peer.core.routing.reachability import Outcome
from peer.net.stack.connection import Connection, MuxedConnection
from peer.net.stack.host import Host, endpoint_in, read_identify
from peer.net.stack.quic import Quic
from peer.net.stack.quic_tls import QuicIdentity
from peer.net.stack.swarm import BoundedSwarm
from peer.net.stack.tcp import Tcp
from peer.net.stack.upgrader import NoiseTransport, Upgrader, propose_protocols
from peer.net.transport import FaultLog


class FreshDialer:
    """Dials like a stranger, from a port and with a key that serve no other purpose.

    A dial from the listening port would pass through the NAT mapping of the client's existing connection. A dial with
    our key would look like a new connection to us, and get the client's streams. go-libp2p uses a separate key for the
    same reason. The handshakes are completed before the connection is closed, so the client sees no fault.
    """

    def __init__(self, swarm: BoundedSwarm) -> None:
        self._swarm = swarm
        self._tcp = Tcp()  # has no listener, so it shares no port
        key_pair = create_new_key_pair()
        self._quic = Quic(key_pair.private_key, swarm.limits, swarm.faults, _reject)
        noise = NoiseTransport(key_pair, noise_privkey=create_noise_key().private_key)
        self._upgrader = Upgrader(noise, swarm.limits)

    async def dial_back(self, endpoint: Endpoint, peer_id: ID) -> bool:
        """Return whether `peer_id` proves its id at `endpoint`. The caller sets the deadline."""
        by = self._by_tcp if endpoint.net == "tcp" else self._by_quic
        return await by(Multiaddr(endpoint.address), peer_id)

    async def _by_quic(self, address: Multiaddr, peer_id: ID) -> bool:
        self._quic.nursery = self._swarm.background_nursery
        try:
            connection = await self._quic.dial(address, peer_id, fresh=True)
        except OpenConnectionError, SecurityUpgradeFailure:
            return False
        connection.abort("the dial-back is complete")
        return True

    async def _by_tcp(self, address: Multiaddr, peer_id: ID) -> bool:
        try:
            raw = await self._tcp.dial(address, is_fresh=True)
        except OpenConnectionError:
            return False
        try:
            secured = await self._upgrader.upgrade_security(raw, True, peer_id)
            await self._upgrader.upgrade_connection(secured, peer_id)
        except SecurityUpgradeFailure, MuxerUpgradeFailure:
            return False
        finally:
            with trio.CancelScope(shield=True):  # never blocks
                await raw.close()
        return True


async def _reject(connection: MuxedConnection) -> None:
    connection.abort("inbound connections are not accepted")


ASK_S = 5.0
MAX_ASKED = 3
AGAIN_S = 600.0

Note = Callable[[PeerId, Endpoint, Endpoint], object]
"""Receives a peer, its endpoint, and the endpoint at which it sees our socket."""


class UdpProbing:
    """Learns the public address of the QUIC socket, even if all connections use TCP.

    Identify reports only the address of its connection, and peers with a TCP connection open no second one. So this
    class opens a QUIC connection from the listening socket just for one identify request. It uses a separate key, so
    that neither end treats the connection as a path to the other.

    It queries up to `MAX_ASKED` peers in different networks, one at a time, while `is_wanted()`. It repeats the queries
    after `AGAIN_S`, because a router may have restarted.
    """

    def __init__(self, swarm: BoundedSwarm, note: Note, is_wanted: Callable[[], bool]) -> None:
        self._swarm = swarm
        self._note = note
        self._is_wanted = is_wanted
        self._identity = QuicIdentity(create_new_key_pair().private_key)
        self._peers: dict[PeerId, Endpoint] = {}  # connected peers and their QUIC endpoints
        self._asked: dict[PeerId, float] = {}
        self._wakeup = trio.Event()

    def add(self, peer: PeerId, at: Endpoint) -> None:
        self._peers[peer] = at
        self._wakeup.set()

    def remove(self, peer: PeerId) -> None:
        self._peers.pop(peer, None)
        self._asked.pop(peer, None)
        self._wakeup.set()

    def ask_again(self) -> None:
        """Repeat all queries, because we are in another network."""
        self._asked.clear()
        self._wakeup.set()

    async def run(self) -> None:
        while True:
            self._wakeup = trio.Event()
            peer, due = self._next()
            if peer is None or due > trio.current_time():
                with trio.move_on_at(due):
                    await self._wakeup.wait()
                continue
            at = self._peers[peer]
            self._asked[peer] = trio.current_time()
            seen = await self._seen_by(ID.from_string(peer), at)
            if seen is not None and peer in self._peers:
                self._note(peer, at, seen)

    def _next(self) -> tuple[PeerId | None, float]:
        """Return the next peer to query, and when."""
        if not self._is_wanted():
            return None, float("inf")
        networks = {subnet_of(self._peers[peer].ip) for peer in self._asked}
        for peer, at in sorted(self._peers.items()):
            if peer not in self._asked and subnet_of(at.ip) not in networks and len(self._asked) < MAX_ASKED:
                return peer, trio.current_time()
        first = min(self._asked, key=lambda peer: self._asked[peer], default=None)
        return first, float("inf") if first is None else self._asked[first] + AGAIN_S

    async def _seen_by(self, peer: ID, at: Endpoint) -> Endpoint | None:
        """Return the endpoint at which a peer sees our socket, or None if the query fails."""
        try:
            with trio.fail_after(ASK_S):
                connection = await self._swarm.quic.dial(Multiaddr(at.address), peer, identity=self._identity)
                try:
                    stream = await connection.open_stream()
                    await propose_protocols(stream, [IDENTIFY])
                    message = await read_identify(stream)  # type: ignore[arg-type]  # it only reads and closes
                finally:
                    connection.abort("that was all")
            return endpoint_in(message.observed_addr)
        except BaseLibp2pError, DecodeError, MultiaddrError, ValueError, trio.TooSlowError:
            return None


AUTONAT = TProtocol("/libp2p/autonat/1.0.0")
MAX_BYTES = 4096
MAX_ADDRESSES = 16  # per request; go-libp2p sends all its addresses
WINDOW_S = 60.0
ANSWER_S = 20.0  # for the client; go-libp2p reports a failed dial-back after 15 s

DialBack = Callable[[Endpoint, ID], Awaitable[bool]]
"""Dials an endpoint from a fresh port and returns whether the peer proved its id. The caller sets the deadline."""


@dataclass(frozen=True)
class DialBackLimits:
    """The limits of an AutoNAT server."""

    at_once: int = 32  # a failing dial-back occupies its slot for `dial_s`
    per_window: int = 240  # requests in `WINDOW_S`
    per_peer: int = 12
    per_ip: int = 24
    endpoints: int = 2  # of one request
    read_s: float = 5.0
    dial_s: float = 4.0  # most failures take this long, because routers drop packets silently (RFC 5382)


class AutonatServer:
    """Answers requests; `num_served` counts the dial-backs."""

    def __init__(self, dial_back: DialBack, faults: FaultLog, limits: DialBackLimits | None = None) -> None:
        self.num_served = 0
        self._dial_back = dial_back
        self._faults = faults
        self._limits = limits or DialBackLimits()
        self._num_now = 0
        self._window_ends = float("-inf")
        self._requests: Counter[str] = Counter()  # by peer, by IP and in all; of this window

    async def handle(self, stream: INetStream) -> None:
        assert isinstance(stream, NetStream)
        connection = stream.swarm_conn
        assert isinstance(connection, Connection)
        remote = connection.muxed_conn.get_remote_address()
        request = Message()
        try:
            with trio.fail_after(self._limits.read_s):
                request.ParseFromString(await read_varint_prefixed_bytes_limited(stream, MAX_BYTES))
        except DecodeError:
            connection.strike("bad_message", protocol=AUTONAT)
            return
        peer_id = connection.muxed_conn.peer_id
        if connection.is_relayed or connection.is_websocket or remote is None:
            answer = _response(Message.E_DIAL_REFUSED, "this connection does not show where you are")
        elif request.type != Message.DIAL or request.dial.peer.id != peer_id.to_bytes():
            answer = _response(Message.E_BAD_REQUEST, "not a request for yourself")
        elif not self._admit(str(peer_id), remote[0]):
            self._faults.note("too_many_dial_backs", str(peer_id))
            answer = _response(Message.E_DIAL_REFUSED, "too many requests")
        else:
            answer = await self._serve(peer_id, remote[0], request)
        with trio.fail_after(self._limits.read_s):
            await stream.write(encode_varint_prefixed(answer.SerializeToString()))
        await stream.close()

    def _admit(self, peer: str, ip: str) -> bool:
        limits, now = self._limits, trio.current_time()
        if now >= self._window_ends:
            self._window_ends = now + WINDOW_S
            self._requests.clear()
        bounds = {"": limits.per_window, peer: limits.per_peer, ip: limits.per_ip}
        if self._num_now >= limits.at_once or any(self._requests[key] >= most for key, most in bounds.items()):
            return False
        self._requests.update(bounds.keys())
        return True

    async def _serve(self, peer_id: ID, ip: str, request: Message) -> Message:
        endpoints = [
            endpoint
            for endpoint in _endpoints(request.dial.peer)
            if endpoint.port and ipaddress.ip_address(endpoint.ip) == plain_ip(ip)
        ][: self._limits.endpoints]
        if not endpoints:
            return _response(Message.E_DIAL_REFUSED, "no address with the IP that you come from")
        self._num_now += 1
        try:
            for endpoint in endpoints:
                self.num_served += 1
                with trio.move_on_after(self._limits.dial_s):
                    if await self._dial_back(endpoint, peer_id):
                        return _response(Message.OK, "", endpoint)
        finally:
            self._num_now -= 1
        return _response(Message.E_DIAL_ERROR, "no answer")


async def ask(host: Host, peer: PeerId, address: str) -> Outcome:
    """Request a dial-back to `address` from a connected peer. Any failure of the request counts as a refusal."""
    request = Message(type=Message.DIAL)
    request.dial.peer.id = host.get_id().to_bytes()
    request.dial.peer.addrs.append(Multiaddr(address).to_bytes())
    answer = Message()
    try:
        with trio.fail_after(ANSWER_S):
            stream = await host.new_stream(ID.from_string(peer), [AUTONAT])
            try:
                await stream.write(encode_varint_prefixed(request.SerializeToString()))
                answer.ParseFromString(await read_varint_prefixed_bytes_limited(stream, MAX_BYTES))
            finally:
                with trio.CancelScope(shield=True):  # never blocks
                    await stream.reset()
    except BaseLibp2pError, IOException, MuxedStreamError, DecodeError, trio.TooSlowError:
        return "refused"
    if answer.type != Message.DIAL_RESPONSE:
        return "refused"
    reached = endpoint_in(answer.dialResponse.addr) if answer.dialResponse.addr else None
    if answer.dialResponse.status == Message.OK and reached not in (None, endpoint_of(address)):
        return "refused"  # go-libp2p also dials the address of the connection, which proves nothing about `address`
    outcomes: dict[int, Outcome] = {Message.OK: "reached", Message.E_DIAL_ERROR: "unreachable"}
    return outcomes.get(answer.dialResponse.status, "refused")


def _response(status: Message.ResponseStatus.ValueType, text: str, endpoint: Endpoint | None = None) -> Message:
    answer = Message(type=Message.DIAL_RESPONSE)
    answer.dialResponse.status = status
    answer.dialResponse.statusText = text
    if endpoint is not None:
        answer.dialResponse.addr = Multiaddr(endpoint.address).to_bytes()
    return answer


def _endpoints(peer: Message.PeerInfo) -> list[Endpoint]:
    found = dict.fromkeys(map(endpoint_in, peer.addrs[:MAX_ADDRESSES]))
    return [endpoint for endpoint in found if endpoint is not None]
