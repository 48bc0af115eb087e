"""The real `Transport`: TCP with Noise and yamux, QUIC, WebSockets and relays, on top of py-libp2p."""

import random
from collections import Counter
from collections.abc import Sequence
from functools import partial

import trio
from libp2p.abc import INetStream
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_noise_key
from libp2p.custom_types import TProtocol
from libp2p.host.exceptions import StreamFailure
from libp2p.network.exceptions import SwarmException
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from libp2p.stream_muxer.exceptions import MuxedStreamEOF, MuxedStreamError
from libp2p.transport.exceptions import MuxerUpgradeFailure, OpenConnectionError, SecurityUpgradeFailure
from multiaddr import Multiaddr
from multiaddr.exceptions import MultiaddrError

from peer.core.messages import NOT_A_MEMBER, PeerId
from peer.core.routing.addresses import is_circuit, split_peer
from peer.core.routing.relaying import RelayLimits
from peer.errors import ConfigError, NetError, UnavailableError, UnsupportedProtocolError
from peer.net.stack import quiet_loggers
from peer.net.stack.circuits import Circuits, Reservations
from peer.net.stack.connection import MuxedConnection, MuxedStream
from peer.net.stack.host import Host
from peer.net.stack.relay import RelayServer
from peer.net.stack.swarm import BoundedSwarm
from peer.net.stack.upgrader import NoCommonProtocolError, NoiseTransport, Upgrader
from peer.net.transport import (
    OURS,
    FaultLog,
    Limits,
    Path,
    PathListener,
    ProtocolFilter,
    Stream,
    StreamHandler,
    Traffic,
    allow_all,
)
from peer.net.websocket.transport import WebSocketConfig, WebSocketTransport


class Libp2pStream:
    """A `Stream` on a yamux or QUIC stream."""

    def __init__(self, stream: NetStream, traffic: Traffic) -> None:
        assert isinstance(stream.muxed_stream, MuxedStream)
        self._muxed = stream.muxed_stream
        self._stream = stream
        self._traffic = traffic
        self.peer = PeerId(self._muxed.muxed_conn.peer_id.to_base58())
        assert isinstance(self._muxed.muxed_conn, MuxedConnection)
        self.path: Path = self._muxed.muxed_conn.path

    async def send_all(self, data: bytes | memoryview) -> None:
        try:
            await self._muxed.write(data)
        except MuxedStreamError as error:
            raise NetError(str(error)) from error
        self._traffic.bytes_out += len(data)

    async def receive_some(self, max_bytes: int) -> bytes:
        if max_bytes < 1:
            raise ValueError("max_bytes must be at least 1")
        try:
            data = await self._muxed.read(max_bytes)
        except MuxedStreamEOF:
            return b""
        except MuxedStreamError as error:
            raise NetError(str(error)) from error
        self._traffic.bytes_in += len(data)
        return data

    async def receive_into(self, buffer: memoryview) -> int:
        try:
            num_bytes = await self._muxed.read_into(buffer)
        except MuxedStreamEOF:
            return 0
        except MuxedStreamError as error:
            raise NetError(str(error)) from error
        self._traffic.bytes_in += num_bytes
        return num_bytes

    async def send_eof(self) -> None:
        if self._muxed.failure is not None:
            raise NetError(self._muxed.failure)
        await self._muxed.close_write()

    async def aclose(self) -> None:
        self._forget()
        await self._muxed.close()

    async def reset(self) -> None:
        self._forget()
        await self._muxed.reset()

    def _forget(self) -> None:
        if self._stream.swarm_conn is not None:
            self._stream.swarm_conn.remove_stream(self._stream)


class Libp2pTransport:
    """A `Transport` over the Internet. Identify runs on every connection.

    `seed` is the raw private Ed25519 key of 32 bytes. `listen` has multiaddrs such as `/ip4/0.0.0.0/tcp/4001`, and port
    0 picks a free port. With an empty list, no peer can dial us directly.

    `swarm` (the connections) and `host` (libp2p's protocols) are for the parts of `peer.net` that need more than
    streams. `hop` relays for other peers after `set_serving`. `reservations` makes us reachable through relays after
    `set_candidates`, and `public_reservations` through one relay of strangers. `circuits` opens and accepts relayed
    connections. `any_key` allows TCP dials to peers whose key is not Ed25519.
    """

    def __init__(
        self,
        seed: bytes,
        listen: Sequence[str],
        limits: Limits | None = None,
        websockets: WebSocketConfig | None = None,
        *,
        any_key: bool = False,
    ) -> None:
        quiet_loggers()
        self._listen = list(listen)
        self._limits = limits or Limits()
        self._fault_log = FaultLog("network_fault")
        key_pair = create_new_key_pair(seed)
        peer_id = ID.from_pubkey(key_pair.public_key)
        peerstore = PeerStore()
        peerstore.add_key_pair(peer_id, key_pair)
        noise = NoiseTransport(key_pair, noise_privkey=create_noise_key().private_key)
        upgrader = Upgrader(noise, self._limits, any_key=any_key)
        self.swarm = BoundedSwarm(peer_id, peerstore, upgrader, self._limits, self._fault_log)
        self.host = Host(self.swarm)
        self.websockets = WebSocketTransport(self.swarm, websockets or WebSocketConfig())
        self.peer_id = PeerId(peer_id.to_base58())
        self.traffic = Traffic()
        self.protocol_filter: ProtocolFilter = allow_all
        self.dials_fresh = False  # set if any peer may need a punch, even without a reservation (see `dial`)
        self.faults: Counter[str] = self._fault_log.counts
        relay_transport = _RelayTransport(self)
        self.circuits = Circuits(relay_transport, self.swarm, self._fault_log)
        self.hop = RelayServer(
            relay_transport,
            RelayLimits(),
            self._fault_log,
            ip_of=self.ip_of,
            keep=partial(self.keep, "served"),
            key=key_pair.private_key,
        )
        reserve = partial(
            Reservations, relay_transport, random.Random(seed), self._fault_log, connection_of=self.connection_of
        )
        self.reservations = reserve(keep=partial(self.keep, "relay"))
        self.public_reservations = reserve(keep=partial(self.keep, "public relay"), want=1, is_public=True)
        self.circuits.may_relay = lambda relay: (
            self.reservations.expects(relay) or self.public_reservations.expects(relay)
        )

    def agent_of(self, peer: PeerId) -> str:
        """Return the agent name of a connected peer's software, or "" if it is unknown."""
        return next((agent for known, agent in self.host.agents.items() if str(known) == peer), "")

    def addresses(self) -> Sequence[str]:
        return self.host.addresses()

    def set_handler(self, protocol: str, handler: StreamHandler) -> None:
        self.set_counted_handler(protocol, handler, self.traffic)

    def set_counted_handler(self, protocol: str, handler: StreamHandler, traffic: Traffic) -> None:
        """Like `set_handler`, but the streams' bytes count in `traffic`."""

        async def handle(net_stream: INetStream) -> None:
            assert isinstance(net_stream, NetStream)
            stream = Libp2pStream(net_stream, traffic)
            if stream.path == "limited" and protocol.startswith(OURS):
                await stream.reset()  # a limited path only serves to punch a hole
                return
            if not self.protocol_filter(stream.peer, protocol):
                self.faults[NOT_A_MEMBER] += 1  # not logged, because a new member's request can overtake its link
                await stream.reset()
                return
            try:
                await handler(stream)
            except NetError:
                pass  # the remote has disconnected, and the connection resets the stream
            except Exception as error:  # boundary: a handler's bug must end only its stream
                self._fault_log.note("handler_crash", stream.peer, protocol=protocol, error=repr(error))

        self.host.set_stream_handler(TProtocol(protocol), handle)

    def remove_handler(self, protocol: str) -> None:
        self.host.remove_stream_handler(TProtocol(protocol))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen and serve until cancelled. Raises `ConfigError` when an address cannot be listened on."""
        try:
            await self.swarm.listen(*[Multiaddr(address) for address in self._listen])
        except OpenConnectionError as error:
            do = "correct it"
            if "in use" in str(error):
                do = "stop the program that uses it, or choose another port"
            elif "denied" in str(error):
                do = "a port below 1024 needs root, so run `murmuration service install` as root, or choose another one"
            raise UnavailableError(f"net.listen: cannot listen on {error}; {do} in peer.toml") from error
        except (MultiaddrError, ValueError) as error:
            raise ConfigError(f"net.listen: cannot listen on {error}; correct it in peer.toml") from error
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.swarm.run)
            nursery.start_soon(self.hop.run)
            nursery.start_soon(self.reservations.run)
            nursery.start_soon(self.public_reservations.run)
            await self.swarm.event_background_nursery_created.wait()
            task_status.started()

    async def dial(self, address: str, *, is_fresh: bool = False) -> PeerId:
        """Connect to `address`, or reuse an existing connection. Raises `NetError`.

        While we are reachable through relays, every dial uses a fresh port. Most peers then need a punch, and a failed
        dial from the punching port would break it. Relays are dialed from the listening port, so that they see its
        mapping.
        """
        return await self._dial(address, is_fresh=is_fresh or self.dials_fresh or bool(self.reservations.addresses()))

    async def dial_from_listener(self, address: str) -> PeerId:
        """Connect from the listening port, so that the remote sees its mapping. Raises `NetError`."""
        return await self._dial(address, is_fresh=False)

    async def _dial(self, address: str, *, is_fresh: bool) -> PeerId:
        transport_address, name = split_peer(address)
        try:
            expected = ID.from_string(name) if name is not None else None
            way = address if is_circuit(address) else transport_address
            connection = await self.swarm.dial_address(Multiaddr(way), expected, is_fresh=is_fresh)
        except (SwarmException, OpenConnectionError, SecurityUpgradeFailure, MuxerUpgradeFailure) as error:
            raise NetError(f"{address}: {error}") from error
        except (MultiaddrError, ValueError) as error:
            raise NetError(f"{address}: not an address that can be dialed ({error})") from error
        except trio.TooSlowError as error:
            raise NetError(f"{address}: no answer within {self._limits.dial_s:g} s") from error
        return PeerId(connection.muxed_conn.peer_id.to_base58())

    def has_answered(self, peer: PeerId) -> bool:
        return self.swarm.has_answered(ID.from_string(peer))

    async def open_stream(self, peer: PeerId, protocol: str) -> Stream:
        return await self.open_counted_stream(peer, protocol, self.traffic)

    async def open_counted_stream(self, peer: PeerId, protocol: str, traffic: Traffic) -> Stream:
        """Like `open_stream`, but the stream's bytes count in `traffic`."""
        if protocol.startswith(OURS) and self.path(peer) == "limited":
            raise NetError(f"{peer} is reached only through a relay that is too small for models")
        try:
            stream = await self.host.new_stream(ID.from_string(peer), [TProtocol(protocol)])
        except (SwarmException, StreamFailure, ValueError) as error:
            kind = UnsupportedProtocolError if isinstance(error.__cause__, NoCommonProtocolError) else NetError
            raise kind(str(error)) from error
        assert isinstance(stream, NetStream)
        return Libp2pStream(stream, traffic)

    async def disconnect(self, peer: PeerId) -> None:
        await self.swarm.close_peer(ID.from_string(peer))

    def connected_peers(self) -> Sequence[PeerId]:
        return sorted(
            PeerId(peer_id.to_base58()) for peer_id in list(self.swarm.connections) if self.swarm.newest(peer_id)
        )

    def path(self, peer: PeerId) -> Path | None:
        return self.swarm.path(ID.from_string(peer))

    def set_path_listener(self, listener: PathListener) -> None:
        self.swarm.on_path = lambda peer_id: listener(PeerId(peer_id.to_base58()))

    def ip_of(self, peer: PeerId) -> str | None:
        """Return the IP from which a peer is directly connected, or None."""
        connection = self.swarm.newest(ID.from_string(peer))
        remote = None if connection is None else connection.muxed_conn.get_remote_address()
        return remote[0] if remote else None

    def keep(self, why: str, peer: PeerId, is_kept: bool) -> None:
        """Protect a peer's connection from being closed as idle, or remove the protection with the reason `why`."""
        self.swarm.keep(ID.from_string(peer), why, is_kept)

    def connection_of(self, peer: PeerId) -> object | None:
        """Return an object that identifies the current connection to `peer`."""
        return self.swarm.newest(ID.from_string(peer))


class _RelayTransport:
    """The `RelayTransport` of a transport. Relayed bytes do not count as payload traffic."""

    def __init__(self, transport: Libp2pTransport) -> None:
        self.peer_id = transport.peer_id
        self._transport = transport
        self._traffic = Traffic()

    def addresses(self) -> Sequence[str]:
        return self._transport.addresses()

    def set_handler(self, protocol: str, handler: StreamHandler) -> None:
        self._transport.set_counted_handler(protocol, handler, self._traffic)

    def remove_handler(self, protocol: str) -> None:
        self._transport.remove_handler(protocol)

    async def dial(self, address: str) -> PeerId:
        return await self._transport.dial_from_listener(address)

    async def open_stream(self, peer: PeerId, protocol: str) -> Stream:
        return await self._transport.open_counted_stream(peer, protocol, self._traffic)

    def path(self, peer: PeerId) -> Path | None:
        return self._transport.path(peer)
