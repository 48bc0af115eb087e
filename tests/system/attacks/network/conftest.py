"""A stage in virtual time: a victim that serves every protocol we have, its honest friend, and attackers from anywhere.

The victim is the real transport with everything on it; only sockets are replaced by `Wire`s. So deadlines of minutes
cost nothing, and whatever an attacker tries, the friend can be seen to go on meanwhile.
"""

import hashlib
import itertools
import random
from pathlib import Path

import pytest
import trio
from libp2p.peer.id import ID

from peer.core.messages import Hello, OfferAck
from peer.core.routing.kademlia import RoutingTableConfig
from peer.core.routing.kademlia_lookup import LookupConfig
from peer.net.content.download import Fetcher, FetchSpec
from peer.net.content.protocol import ContentServer, TransferDeadlines
from peer.net.dht.dht import Dht
from peer.net.dht.settings import DhtSettings
from peer.net.libp2p_host import Libp2pTransport
from peer.net.link import LinkSettings
from peer.net.links import Links, MessageReceived
from peer.net.nat.autonat import AUTONAT, AutonatServer, DialBackLimits
from peer.net.nat.punch import HolePuncher
from peer.net.stack.connection import Connection
from peer.net.transport import Limits, inline
from peer.store.content import ContentStore
from tests.net.dht.conftest import validators
from tests.system.attacks.conftest import ECHO, echo
from tests.waiting import until

from .wires import Wire, wires

SWARM = bytes(32)
DATA = hashlib.shake_256(b"model").digest(300_000)
CHUNK = 64 * 1024
PACE = TransferDeadlines(stall_s=5.0, min_bytes_per_s=1e4)
LINKS = LinkSettings(handshake_s=5.0, keepalive_s=10.0)
DHT = DhtSettings(table=RoutingTableConfig(k=4), lookup=LookupConfig(k=4))
DIAL_BACK = DialBackLimits()
VICTIM_IP, FRIEND_IP = "25.0.0.1", "25.0.1.1"

_seeds = itertools.count(1000)


class Peer:
    """The real transport, and at will what runs on it."""

    def __init__(self, ip: str, limits: Limits | None = None):
        self.ip = ip
        self.transport = Libp2pTransport(next(_seeds).to_bytes(32, "big"), [], limits)
        self.peer_id = self.transport.peer_id
        self.id = ID.from_string(self.peer_id)
        self.swarm = self.transport.swarm

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            task_status.started()


class Member(Peer):
    """Links, models, and an echo."""

    def __init__(self, ip: str, folder: Path, limits: Limits | None = None):
        super().__init__(ip, limits)
        self.transport.set_handler(ECHO, echo)
        self.links = Links(self.transport, Hello(SWARM), random.Random(1), LINKS)
        folder = folder / self.peer_id[-6:]
        self.store = ContentStore(folder / "content", max_bytes=1 << 30)
        self.received = ContentStore(folder / "received", max_bytes=1 << 30)
        path = folder / "model"
        path.write_bytes(DATA)
        self.digest = self.store.add_file(path, in_place=True, chunk_bytes=CHUNK).digest
        self.server = ContentServer(self.store, lambda peer, want: "", pace=PACE, offload=inline)
        self.server.register(self.transport)
        self.fetcher = Fetcher(
            self.transport, self.received, pace=PACE, offload=inline, on_misbehaviour=lambda peer, kind: None
        )
        self.heard: list[object] = []

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.links.run)
            nursery.start_soon(self._listen)
            task_status.started()

    async def _listen(self):
        async for event in self.links.events:
            if isinstance(event, MessageReceived):
                self.heard.append(event.message)

    async def get(self, other: Member) -> bytes:
        """Fetch the other's model, all of it every time."""
        stored = await self.fetcher.fetch(FetchSpec(other.digest, durable=False), [other.peer_id])
        data = stored.path.read_bytes()
        self.received.remove(other.digest)
        return data

    def close(self) -> None:
        self.store.close()
        self.received.close()


class Victim(Member):
    """A member that serves everything: relay, dial-backs, punches, the DHT."""

    def __init__(self, folder: Path, limits: Limits | None = None):
        super().__init__(VICTIM_IP, folder, limits)
        faults = self.swarm.faults
        self.transport.hop.set_serving(True)
        self.dialed_back: list[object] = []
        self.autonat = AutonatServer(self._dial_back, faults, DIAL_BACK)
        self.transport.host.set_stream_handler(AUTONAT, self.autonat.handle)
        self.punching = HolePuncher(self.transport, self.transport.host, self.own_addresses, random.Random(1), faults)
        self.dht = Dht(self.transport, random.Random(1), DHT, validators(), addresses=self.own_addresses)
        self.dht.set_mode("server")

    def own_addresses(self):
        return [f"/ip4/{self.ip}/tcp/4001"]

    async def _dial_back(self, endpoint, peer) -> bool:
        self.dialed_back.append(endpoint)
        await trio.sleep(1.0)
        return False

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        async with trio.open_nursery() as nursery:
            await nursery.start(super().run)
            await nursery.start(self.punching.run)
            await nursery.start(self.dht.run)
            task_status.started()

    @property
    def faults(self) -> dict[str, int]:
        """Everything that this peer has counted."""
        return dict(self.transport.faults + self.links.faults + self.server.faults + self.dht.faults)


class Stage:
    """Who is in the play, and what must hold all through it."""

    def __init__(self, nursery: trio.Nursery, folder: Path, limits: Limits | None = None):
        self.nursery = nursery
        self.victim = Victim(folder, limits)
        self.friend = Member(FRIEND_IP, folder)
        self._count = itertools.count(1)

    async def begin(self) -> None:
        await self.nursery.start(self.victim.run)
        await self.nursery.start(self.friend.run)
        await self.connect(self.friend)
        self.friend.links.set_wanted({self.victim.peer_id: []})
        await until(lambda: self.victim.links.is_linked(self.friend.peer_id))
        await self.honest_peer_goes_on()

    async def attacker(self, ip: str = "25.9.9.9", *, is_relayed: bool = False) -> Peer:
        """One more peer, connected to the victim from `ip`."""
        peer = Peer(ip)
        await self.nursery.start(peer.run)
        await self.connect(peer, is_relayed=is_relayed)
        return peer

    async def connect(self, peer: Peer, *, is_relayed: bool = False) -> Connection:
        """Connect to the victim; raises what the transport raises when that comes to nothing."""
        near, far = wires(None, None, self.friend.peer_id) if is_relayed else wires(peer.ip, self.victim.ip)
        self.nursery.start_soon(self.victim.swarm.accept, far, peer.ip)
        connection = await peer.swarm.upgrade_outbound_raw_conn(near, self.victim.id)
        connection.wire = near
        return connection

    def knock(self, ip: str) -> Wire:
        """Connect without a handshake; returns the attacker's end."""
        near, far = wires(ip, self.victim.ip)
        self.nursery.start_soon(self.victim.swarm.accept, far, ip)
        return near

    def connections_from(self, prefix: str) -> list[Connection]:
        """The victim's inbound connections from addresses that begin so."""
        found = [(c, c.muxed_conn.get_remote_address()) for c in self.victim.swarm.all_connections() if c.is_inbound]
        return [connection for connection, remote in found if remote and remote[0].startswith(prefix)]

    async def honest_peer_goes_on(self) -> None:
        """Echo, link and model transfer between friend and victim work, both ways."""
        stream = await self.friend.transport.open_stream(self.victim.peer_id, ECHO)
        await stream.send_all(b"honest")
        assert await stream.receive_some(100) == b"honest"
        await stream.aclose()
        message = OfferAck(next(self._count))
        assert self.friend.links.send(self.victim.peer_id, message)
        assert await self.friend.get(self.victim) == DATA
        assert await self.victim.get(self.friend) == DATA
        await until(lambda: message in self.victim.heard)

    async def streams_of(self, peer: Peer) -> int:
        """How many streams the victim has with a peer."""
        await trio.testing.wait_all_tasks_blocked()
        return sum(connection.muxed_conn.num_streams for connection in self.victim.swarm.connections.get(peer.id, []))


@pytest.fixture
def limits() -> Limits:
    return Limits()


@pytest.fixture
async def stage(nursery, tmp_path, limits):
    stage = Stage(nursery, tmp_path, limits)
    await stage.begin()
    yield stage
    nursery.cancel_scope.cancel()
    stage.victim.close()
    stage.friend.close()
