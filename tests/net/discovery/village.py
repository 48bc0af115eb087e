"""Whole peers that only find each other: links, membership, graph and discovery, over the network in memory."""

import random
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from peer.config.net_settings import DiscoverySettings
from peer.core.membership.view import MembershipConfig
from peer.core.messages import Hello, PeerId
from peer.identity import Identity
from peer.net.link import LinkSettings
from peer.net.links import Links
from peer.node.discovery import Discovery, MemberView
from peer.node.node import new_membership
from peer.store.content import ContentStore
from tests.doubles.memory_transport import MemoryNetwork
from tests.node.in_memory import new_node
from tests.waiting import until

SWARM = b"v" * 32
OFF = DiscoverySettings(mdns="off", rendezvous=False, dht=False)


class Villager:
    """One peer. It moves by changing `name`: the same key at another address."""

    def __init__(
        self,
        network: MemoryNetwork,
        folder: Path,
        name: str,
        *,
        settings: DiscoverySettings = OFF,
        topology: str = "ring",
        trains: bool = True,
        serves: bool = False,
        link_settings: LinkSettings | None = None,
        ip_of: Callable[[PeerId], str | None] = lambda peer: None,
    ) -> None:
        self.name = name
        self.identity = Identity(name.encode().ljust(32, b"."))
        self.id = self.identity.peer_id
        self.transport = network.transport(name, self.id)
        self.links = Links(
            self.transport,
            Hello(SWARM),
            random.Random(name),
            link_settings or LinkSettings(keepalive_s=5.0),
            ip_of=ip_of,
        )
        self.membership = new_membership(
            self.identity,
            MembershipConfig(SWARM, probe_interval_s=1.0, probe_timeout_s=0.5),
            1,
            random.Random(f"{name}/membership"),
            trains=trains,
        )
        self.node = new_node(
            self.transport, self.links, self.membership, ContentStore(folder / name, max_bytes=1 << 20), topology
        )
        self.discovery = Discovery(
            self.transport,
            self.identity,
            SWARM,
            settings,
            MemberView(is_linked=self.links.is_linked, has_no_links=self.links.has_no_links),
            on_found=self.links.add_addresses,
        )
        self.serves = serves
        self.scope = trio.CancelScope()

    @property
    def address(self) -> str:
        return f"/memory/{self.transport.name}/p2p/{self.id}"

    async def run(self, *bootstrap: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.transport.run)
                self.tell()
                await nursery.start(self.links.run)
                await nursery.start(self.node.run)
                self.links.add_addresses("bootstrap", bootstrap)
                await nursery.start(self.discovery.run)
                self.discovery.bootstrap(bootstrap)
                self.tell()
                nursery.start_soon(self._remember_members)
                task_status.started()

    def tell(self) -> None:
        """Say where we are, as the daemon does."""
        self.membership.update_own(addresses=tuple(self.transport.addresses()))
        self.node.flush()
        self.discovery.note_reach(is_public=self.serves, is_relay=self.serves)

    async def _remember_members(self) -> None:
        while True:
            members = self.membership.members()
            self.links.add_members({peer: members[peer].addresses for peer in members if peer != self.id})
            await self.node.view_changed.wait()

    def knows(self, peers: Sequence[Villager]) -> bool:
        return set(self.membership.members()) >= {peer.id for peer in peers}


async def until_all_know(peers: Sequence[Villager], *, within_s: float) -> float:
    """Wait until each knows all; returns the virtual seconds that it took."""
    start = trio.current_time()
    await until(lambda: all(peer.knows(peers) for peer in peers), within_s=within_s, every_s=0.05)
    return trio.current_time() - start
