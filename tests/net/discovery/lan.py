"""A LAN without sockets: what one says, all hear; for tests in virtual time."""

import random

import trio

from peer.identity import Identity
from peer.net.discovery.mdns import Mdns, service_of

SWARM = bytes(32)


class FakeCable:
    def __init__(self, lan: Lan):
        self.lan = lan
        self.ips: tuple[str, ...] = ()
        self.send_heard, self.heard = trio.open_memory_channel[tuple[bytes, str]](1000)

    def use(self, ips):
        self.lan.check()
        self.ips = tuple(ips)

    async def send(self, packet, ip):
        await trio.lowlevel.checkpoint()
        self.lan.check()
        self.lan.say(packet, ip)

    async def receive(self):
        return await self.heard.receive()

    def close(self):
        self.lan.cables.remove(self)


class Lan:
    def __init__(self):
        self.cables: list[FakeCable] = []
        self.said: list[tuple[float, bytes, str]] = []
        self.broken = ""

    def check(self):
        if self.broken:
            raise OSError(self.broken)

    def say(self, packet, ip):
        self.said.append((trio.current_time(), packet, ip))
        for multicast in self.cables:
            if multicast.ips:
                multicast.send_heard.send_nowait((packet, ip))

    async def open(self):
        await trio.lowlevel.checkpoint()
        self.check()
        self.cables.append(FakeCable(self))
        return self.cables[-1]


class Device:
    """One device in the LAN, with its mDNS."""

    def __init__(self, lan: Lan, number: int, *, swarm: bytes = SWARM):
        self.id = Identity(number.to_bytes(32, "big")).peer_id
        self.ip = f"192.168.1.{number}"
        self.port = 4001
        self.found: dict[str, tuple[str, ...]] = {}
        self.mdns = Mdns(
            self.id,
            service_of(swarm),
            random.Random(number),
            addresses=lambda: [
                self.address,
                f"/ip4/127.0.0.1/tcp/1/p2p/{self.id}",
                f"/ip4/9.9.9.9/tcp/1/p2p/{self.id}",
            ],
            on_found=self.found.__setitem__,
            interfaces=lambda: [self.ip, "127.0.0.1"],
            open_medium=lan.open,
        )

    @property
    def address(self) -> str:
        return f"/ip4/{self.ip}/tcp/{self.port}/p2p/{self.id}"
