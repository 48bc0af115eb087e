"""A stage for attacks on the shared state, over the real transport: a victim, its friend, and attackers with links."""

import itertools
import random
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest
import trio

from peer.core.messages import Hello, Message, PeerId, PublicKey
from peer.core.replication.chains import Entries, Envelope
from peer.identity import Identity
from peer.net.libp2p_host import Libp2pTransport
from peer.net.links import Links
from tests.state.authors import SWARM, Author
from tests.state.swarm import LINKS, Peer, until


class Attacker(Author):
    """A peer with a link to the victim, and a chain of its own; says whatever a test wants."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.transport = Libp2pTransport(self.identity.seed, ["/ip4/127.0.0.1/tcp/0"])
        self.links = Links(self.transport, Hello(SWARM), random.Random(name), LINKS)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.links.run)
            nursery.start_soon(self._listen)
            task_status.started()

    async def _listen(self) -> None:
        async for _ in self.links.events:
            pass

    def say(self, message: Message, to: Peer) -> None:
        assert self.links.send(to.identity.peer_id, message)

    def tell(self, *entries: Envelope, to: Peer) -> None:
        self.say(Entries(entries), to)


class Stage:
    """Who is in the play, and what must hold at its end."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self.folder, self.nursery = folder, nursery
        self._count = itertools.count(1)

    async def begin(self) -> None:
        self.victim, self.friend = await self.peer("victim"), await self.peer("friend")
        self.friend.links.add_bootstrap(self.victim.transport.addresses())
        await self.honest_peers_go_on()

    async def peer(self, name: str, incarnation: int = 1) -> Peer:
        identity = Identity(name.encode().ljust(32, b"."))
        transport = Libp2pTransport(identity.seed, ["/ip4/127.0.0.1/tcp/0"])
        peer = Peer(name, self.folder / name, transport, identity, incarnation)
        await self.nursery.start(peer.run)
        return peer

    async def attacker(self, name: str = "eve", *others: Peer) -> Attacker:
        """A peer that is linked to the victim, and to `others`."""
        attacker = Attacker(name)
        await self.nursery.start(attacker.run)
        for peer in (self.victim, *others):
            attacker.links.add_bootstrap(peer.transport.addresses())
        for peer in (self.victim, *others):
            await until(
                partial(_are_linked, attacker.links, peer.links, attacker.identity.peer_id, peer.identity.peer_id)
            )
        return attacker

    async def honest_peers_go_on(self) -> None:
        """What one of them writes the other one reads, both ways."""
        for writer, reader in ((self.victim, self.friend), (self.friend, self.victim)):
            value = next(self._count)
            await writer.state.set_value("honest", value)
            await until(partial(_reads, reader, value))

    def has_read(self, author: PublicKey) -> bool:
        """The victim has a document of this author."""
        return author in self.victim.state.documents.authors()

    async def is_out(self, attacker: Attacker, kind: str, count: int = 1) -> None:
        """The victim has parted with the attacker, for this."""
        await until(lambda: not self.victim.links.is_linked(attacker.identity.peer_id))
        assert self.victim.links.is_banned(attacker.identity.peer_id)
        assert self.victim.node.faults.counts[kind] == count


def _are_linked(one: Links, other: Links, one_id: PeerId, other_id: PeerId) -> bool:
    return one.is_linked(other_id) and other.is_linked(one_id)


def _reads(peer: Peer, value: int) -> bool:
    return peer.view().get("honest") == value


@pytest.fixture
async def stage(nursery: trio.Nursery, tmp_path: Path) -> AsyncIterator[Stage]:
    stage = Stage(tmp_path, nursery)
    await stage.begin()
    yield stage
    await stage.victim.stop()
    await stage.friend.stop()
