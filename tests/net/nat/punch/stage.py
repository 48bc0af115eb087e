"""Punching without a network: a host that is connected as told, a volley that remembers, streams that are pipes."""

import random
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace
from typing import get_args

import trio
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStoreError

from peer.core.messages import PeerId
from peer.core.routing.hole_punching import PunchRole, PunchTarget
from peer.errors import NetError
from peer.identity import Identity
from peer.net.nat.punch import PROTOCOL, HolePuncher
from peer.net.transport import FaultLog, Path

from .pipes import Pipe, pipe

ME, THEM = sorted(Identity(bytes(31) + bytes([i])).peer_id for i in (1, 2))
PATHS = get_args(Path)
OWN = ["/ip4/25.1.0.10/tcp/4001", "/ip4/192.168.1.10/tcp/4001"]


class FakePeerstore:
    def __init__(self) -> None:
        self.known: dict[ID, list[str]] = {}

    def addrs(self, peer_id: ID) -> list[str]:
        if peer_id not in self.known:
            raise PeerStoreError("unknown")
        return self.known[peer_id]


@dataclass
class FakeConnection:
    path: str
    is_closed: bool = False
    is_used: bool = True

    @property
    def is_relayed(self) -> bool:
        return self.path == "relayed"

    def quiet_s(self, now: float) -> float:
        return 0.0 if self.is_used else now + 1.0


class FakeSwarm:
    """One peer, behind a relay until `is_direct`."""

    def __init__(self) -> None:
        self.on_slow_path: list = []
        self.on_connected: list = []
        self.peerstore = FakePeerstore()
        self.connections: dict[ID, list] = {}
        self.dialed: list[str] = []
        self.dials_work = False

    def newest(self, peer_id: ID):
        found = sorted(self.connections.get(peer_id, []), key=lambda connection: PATHS.index(connection.path))
        return found[-1] if found else None

    def path(self, peer_id: ID) -> str | None:
        newest = self.newest(peer_id)
        return None if newest is None else newest.path

    def meet(self, peer_id: ID, path: str = "relayed") -> None:
        self.connections[peer_id] = [FakeConnection(path)]
        for listener in self.on_slow_path:
            listener(peer_id, self.connections[peer_id][0])

    async def become_direct(self, peer_id: ID, path: str = "direct") -> None:
        self.connections.setdefault(peer_id, []).append(FakeConnection(path))
        for listener in list(self.on_connected):
            listener()

    async def dial_fresh(self, address, peer_id: ID) -> None:
        self.dialed.append(str(address))
        if not self.dials_work:
            await trio.sleep_forever()
        await self.become_direct(peer_id)


class FakeTransport:
    """Streams to `THEM` end at `self.served`."""

    def __init__(self, swarm: FakeSwarm, peer_id: PeerId, delay_s: float) -> None:
        self.peer_id = peer_id
        self.handlers: dict = {}
        self.swarm = swarm
        self.delay_s = delay_s
        self.opened: list[Pipe] = []
        self.refuses = False
        self.arrived, self.served = trio.open_memory_channel[Pipe](100)

    def addresses(self) -> list[str]:
        return OWN

    def set_handler(self, protocol: str, handler) -> None:
        self.handlers[protocol] = handler

    def remove_handler(self, protocol: str) -> None:
        del self.handlers[protocol]

    def path(self, peer: PeerId) -> str | None:
        return self.swarm.path(ID.from_string(peer))

    async def open_stream(self, peer: PeerId, protocol: str) -> Pipe:
        await trio.lowlevel.checkpoint()
        if self.refuses or protocol != PROTOCOL:
            raise NetError("unknown protocol")
        near, far = pipe(self.peer_id, peer, self.delay_s)
        self.opened.append(near)
        await self.arrived.send(far)
        return near


class FakeVolley:
    """Remembers who shot at whom, and when; the `hits_at`-th shot hits."""

    def __init__(self, swarm: FakeSwarm) -> None:
        self.swarm = swarm
        self.hits_at = 0
        self.fired: list[tuple[float, list[str], PunchRole]] = []
        self.lasts_s = 2.5
        self.path = "direct"  # of the hit

    def accepting(self, peer: ID, aims: list[PunchTarget]):
        return nullcontext()

    async def fire(self, peer: ID, aims: list[PunchTarget], part: PunchRole):
        self.fired.append((trio.current_time(), [aim.endpoint.address for aim in aims], part))
        if len(self.fired) == self.hits_at:
            await self.swarm.become_direct(peer, self.path)
        else:
            await trio.sleep(self.lasts_s)
        connection = self.swarm.newest(peer)
        return None if connection is None or connection.path == "relayed" else connection


class Scene:
    """A peer that punches, and strings to pull."""

    def __init__(self, *, me: PeerId = ME, delay_s: float = 0.1) -> None:
        self.me, self.them = me, THEM if me == ME else ME
        self.id = ID.from_string(self.them)
        self.swarm = FakeSwarm()
        self.transport = FakeTransport(self.swarm, me, delay_s)
        self.host = SimpleNamespace(swarm=self.swarm, agents={self.id: "x"}, on_identified=[], on_gone=[])
        self.fault_log = FaultLog("punch_test")
        self.punching = HolePuncher(self.transport, self.host, lambda: OWN, random.Random(1), self.fault_log)
        self.volley = self.punching._attempt = FakeVolley(self.swarm)  # type: ignore[assignment]
        self.run = self.punching.run

    @property
    def faults(self) -> dict[str, int]:
        return dict(self.fault_log.counts)

    def leave(self) -> None:
        del self.swarm.connections[self.id]
        for listener in self.host.on_gone:
            listener(self.id)

    async def ask(self, nursery: trio.Nursery, path: str = "relayed") -> Pipe:
        """Open a stream to the peer that punches, as `THEM`."""
        near, far = pipe(self.them, self.me, self.transport.delay_s, path)
        nursery.start_soon(self.transport.handlers[PROTOCOL], far)
        return near
