"""A relay and its users in a memory network, for virtual time: streams instead of connections at both ends."""

from collections.abc import Callable
from contextlib import asynccontextmanager

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status, StopMessage
from libp2p.relay.circuit_v2.pb.circuit_pb2 import PeerId as NamedPeer

from peer.core.messages import PeerId
from peer.core.routing.relaying import RelayLimits
from peer.identity import Identity
from peer.net.stack import circuits
from peer.net.stack.relay import RelayServer
from peer.net.transport import FaultLog
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport

UNIX = 1_700_000_000.0  # the beginning of virtual time


class User:
    """Somebody who reserves, dials or is dialed, message by message."""

    def __init__(self, transport: MemoryTransport):
        self.transport = transport
        self.peer_id = transport.peer_id
        self.stops: list[StopMessage] = []
        self.serve: Callable | None = None
        self.verdict = Status.OK
        transport.set_handler(circuits.STOP, self._stopped)

    async def _stopped(self, stream) -> None:
        self.stops.append(await circuits.receive(stream, StopMessage))
        await circuits.send(stream, circuits.stop_status(self.verdict))
        if self.verdict == Status.OK:
            await (self.serve or _echo)(stream)

    async def ask(self, relay: PeerId, message: HopMessage):
        """Send a request; returns the answer and the stream."""
        stream = await self.transport.open_stream(relay, circuits.HOP)
        await circuits.send(stream, message)
        return await circuits.receive(stream, HopMessage), stream

    async def reserve(self, relay: PeerId) -> HopMessage:
        return (await self.ask(relay, HopMessage(type=HopMessage.RESERVE)))[0]

    async def connect(self, relay: PeerId, target: PeerId):
        wanted = NamedPeer(id=ID.from_string(target).to_bytes())
        return await self.ask(relay, HopMessage(type=HopMessage.CONNECT, peer=wanted))


async def _echo(stream) -> None:
    while data := await stream.receive_some(65536):
        await stream.send_all(data)
    await stream.aclose()


class Stage:
    """A relay that serves, and users that are connected to it."""

    def __init__(self, limits: RelayLimits, num_users: int):
        self.network = MemoryNetwork()
        self.relay = self.network.transport("relay", Identity(bytes([200]) * 32).peer_id)
        self.ips: dict[PeerId, str] = {}
        self.kept: set[PeerId] = set()
        self.fault_log = FaultLog("test")
        self.hop = RelayServer(
            self.relay,
            limits,
            self.fault_log,
            ip_of=self.ips.get,
            keep=lambda peer, is_kept: self.kept.add(peer) if is_kept else self.kept.discard(peer),
            unix_time=lambda: UNIX + trio.current_time(),
        )
        names = [f"user{i}" for i in range(num_users)]
        ids = [Identity(bytes([i + 1]) * 32).peer_id for i in range(num_users)]
        self.users = [User(self.network.transport(*pair)) for pair in zip(names, ids, strict=True)]
        for i, user in enumerate(self.users):
            self.ips[user.peer_id] = f"10.{i}.0.1"

    @asynccontextmanager
    async def running(self):
        async with trio.open_nursery() as nursery:
            for transport in (self.relay, *(user.transport for user in self.users)):
                await nursery.start(transport.run)
            nursery.start_soon(self.hop.run)
            self.hop.set_serving(True)
            for user in self.users:
                await user.transport.dial(self.relay.addresses()[0])
            yield self
            nursery.cancel_scope.cancel()


async def say(stream, data: bytes) -> bytes:
    """Send, and receive as many bytes back."""
    await stream.send_all(data)
    got = b""
    while len(got) < len(data):
        more = await stream.receive_some(65536)
        if not more:
            break
        got += more
    return got
