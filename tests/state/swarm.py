"""Daemons without learning: node, links, membership and shared state, over a memory network in virtual time."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from peer.core.membership.view import MembershipConfig
from peer.core.messages import Hello
from peer.identity import Identity, peer_id_of
from peer.net.link import LinkSettings
from peer.net.links import Links
from peer.net.transport import Transport, inline
from peer.node.node import new_membership
from peer.state.shared_state import SharedState, WallClock
from peer.status.notices import Notices
from peer.store.content import ContentStore
from tests import waiting
from tests.doubles.memory_transport import MemoryNetwork
from tests.node.in_memory import new_node
from tests.state.authors import SWARM

LINKS = LinkSettings(keepalive_s=5.0, ban_s=3600.0)
FORGET_S = 300.0
START_MS = 1_700_000_000_000

until = partial(waiting.until, every_s=0.05)  # entries take seconds to spread, and each look costs processor time


class Peer:
    """One daemon; made again in the same folder it is the same one, started once more.

    Its clock is `ahead_s` ahead; `is_clock_kept`: its kernel knows of an NTP client. `probe_s` is the time between
    two probes and a fifth of that between two keepalives: tests that sleep for long make it larger.
    """

    def __init__(
        self,
        name: str,
        folder: Path,
        transport: Transport,
        identity: Identity,
        incarnation: int = 1,
        *,
        ahead_s: float = 0,
        probe_s: float = 1.0,
    ) -> None:
        self.name, self.identity, self.transport = name, identity, transport
        self.ahead_s, self.is_clock_kept = ahead_s, False
        self.notices = Notices()
        rng = random.Random(f"{name}/{incarnation}")
        self.links = Links(transport, Hello(SWARM), rng, LinkSettings(keepalive_s=5 * probe_s, ban_s=LINKS.ban_s))
        self.membership = new_membership(
            identity,
            MembershipConfig(SWARM, probe_interval_s=probe_s, probe_timeout_s=0.5, forget_s=FORGET_S),
            incarnation,
            rng,
        )
        folder.mkdir(exist_ok=True, parents=True)
        self.store = ContentStore(folder / "content", max_bytes=1 << 20)
        self.node = new_node(transport, self.links, self.membership, self.store)
        self.state = self.node.state = SharedState(
            SWARM,
            identity,
            folder / "state.sqlite",
            rng=rng,
            send=self.links.send,
            is_member=lambda author: peer_id_of(author) in self.membership.known(),
            on_misbehaviour=self.node.punish,
            offload=inline,
            notices=self.notices,
            wall_clock=WallClock(
                lambda: START_MS + int((trio.current_time() + self.ahead_s) * 1000), lambda: self.is_clock_kept
            ),
        )
        self.scope = trio.CancelScope()
        self.is_over = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            with self.scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(self.transport.run)
                    self.membership.update_own(addresses=tuple(self.transport.addresses()))
                    await nursery.start(self.links.run)
                    await nursery.start(self.state.run)
                    await nursery.start(self.node.run)
                    task_status.started()
        finally:
            self.store.close()
            self.is_over.set()

    async def stop(self) -> None:
        """End it without a goodbye."""
        self.scope.cancel()
        await self.is_over.wait()

    def view(self) -> dict[str, object]:
        """What the users' keys are."""
        return {key: standing.value for key, standing in self.state.values.all().items()}


class Swarm:
    """Makes peers, and starts them again."""

    def __init__(self, folder: Path, nursery: trio.Nursery, probe_s: float = 1.0) -> None:
        self.network, self.probe_s = MemoryNetwork(), probe_s
        self.peers: dict[str, Peer] = {}
        self.folder, self.nursery = folder, nursery
        self.starts: dict[str, int] = {}

    async def start(self, name: str, *, ahead_s: float = 0, is_clock_kept: bool = False) -> Peer:
        """Start a peer, for the first time or again; it is told one address."""
        self.starts[name] = incarnation = self.starts.get(name, 0) + 1
        identity = Identity(name.encode().ljust(32, b"."))
        transport = self.network.transport(name, identity.peer_id)
        peer = Peer(name, self.folder / name, transport, identity, incarnation, ahead_s=ahead_s, probe_s=self.probe_s)
        peer.is_clock_kept = is_clock_kept
        await self.nursery.start(peer.run)
        others = [other for other in self.peers.values() if other.name != name and not other.is_over.is_set()]
        if others:
            peer.links.add_bootstrap(others[0].transport.addresses()[:1])
        self.peers[name] = peer
        return peer

    def agree(self) -> bool:
        """Tell whether all that run hold the same documents."""
        running = [peer for peer in self.peers.values() if not peer.is_over.is_set()]
        first, *others = [dict(sorted(peer.state.entries_by_author().items())) for peer in running]
        return all(other == first for other in others)


@asynccontextmanager
async def state_swarm(folder: Path, *, probe_s: float = 1.0) -> AsyncIterator[Swarm]:
    """Yield a swarm whose peers all end with the block."""
    async with trio.open_nursery() as nursery:
        swarm = Swarm(folder, nursery, probe_s)
        yield swarm
        for peer in swarm.peers.values():
            await peer.stop()
        nursery.cancel_scope.cancel()
