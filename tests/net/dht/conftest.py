"""A few peers of one DHT in virtual time, over the network in memory."""

import random

import pytest
import trio

from peer.core.routing.kademlia import RoutingTableConfig
from peer.core.routing.kademlia_lookup import LookupConfig
from peer.core.routing.kademlia_records import NAMESPACE, PointerValidator, Validators
from peer.identity import Identity, peer_id_of, verify
from peer.net.dht.dht import Dht
from peer.net.dht.settings import DhtSettings
from tests.doubles.memory_transport import MemoryNetwork

EPOCH = 1_700_000_000.0
SETTINGS = DhtSettings(table=RoutingTableConfig(k=4), lookup=LookupConfig(k=4))


def unix_now() -> float:
    return EPOCH + trio.current_time()


def validators() -> Validators:
    return Validators({NAMESPACE: PointerValidator(peer_id_of, verify)})


class Node:
    def __init__(self, network: MemoryNetwork, number: int, settings: DhtSettings, *, serves: bool, **options):
        self.name = f"n{number}"
        self.identity = Identity(number.to_bytes(32, "big"))
        self.transport = network.transport(self.name, self.identity.peer_id)
        self.dht = Dht(self.transport, random.Random(number), settings, validators(), clock=unix_now, **options)
        self.scope = trio.CancelScope()
        if serves:
            self.dht.set_mode("server")

    @property
    def id(self):
        return self.identity.peer_id

    @property
    def address(self) -> str:
        return f"/memory/{self.name}/p2p/{self.id}"

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        with self.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.transport.run)
                await nursery.start(self.dht.run)
                task_status.started()


class Village:
    """Nodes of one DHT; the first is everybody's bootstrap peer."""

    def __init__(self, nursery: trio.Nursery):
        self.network = MemoryNetwork(lambda one, other: 0.02)
        self.nodes: list[Node] = []
        self._nursery = nursery

    async def add(self, count: int = 1, *, serves: bool = True, settings: DhtSettings = SETTINGS) -> list[Node]:
        added = []
        for _ in range(count):
            node = Node(self.network, len(self.nodes) + 1, settings, serves=serves)
            self.nodes.append(node)
            await self._nursery.start(node.run)
            if self.nodes[0] is not node:
                node.dht.bootstrap([self.nodes[0].address])
                await node.dht.wait_joined()
            added.append(node)
        return added

    async def start(self, node: Node) -> None:
        self.nodes.append(node)
        await self._nursery.start(node.run)

    def faults(self) -> dict[str, int]:
        return {
            f"{n.name}/{kind}": count for n in self.nodes for kind, count in (n.dht.faults + n.transport.faults).items()
        }


@pytest.fixture
async def village(nursery):
    return Village(nursery)
