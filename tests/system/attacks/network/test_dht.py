"""The DHT as a disk for strangers and as a place to be surrounded in; honest lookups go on meanwhile."""

import random
from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from peer.core.routing.kademlia import Contact, RoutingTableConfig, ip_of, position_of, position_of_peer
from peer.core.routing.kademlia_records import ProviderStore
from peer.errors import NetError
from peer.net.dht.settings import DhtSettings
from peer.net.dht.wire import KadMessage, KadMessageType, receive, send
from tests.doubles.memory_transport import MemoryNetwork
from tests.net.dht.conftest import SETTINGS, Node, Village

DIGEST = bytes(range(32))
KEY = b"\x12\x20" + DIGEST


class IpNetwork(MemoryNetwork):
    """The memory network, with IP addresses for names."""

    def __init__(self):
        super().__init__(lambda one, other: 0.02)
        self.names: dict[str | None, str] = {}

    def find(self, asker, address):
        return super().find(asker, f"/memory/{self.names.get(ip_of(address))}")


class Scene:
    """Six honest servers, each in a network of its own, and room for a crowd in one network."""

    def __init__(self, nursery: trio.Nursery):
        self.village = Village(nursery)
        self.network = self.village.network = IpNetwork()
        self.ips: dict[str, str] = {}
        self.honest: list[Node] = []

    async def add(self, ip: str, *, serves: bool = True, settings: DhtSettings = SETTINGS, joins: bool = True) -> Node:
        number = len(self.village.nodes) + 1
        here = [f"/ip4/{ip}/tcp/4001"]
        node = Node(self.network, number, settings, serves=serves, ip_of=self.ips.get, addresses=lambda: here)
        self.ips[node.id] = ip
        self.network.names[ip] = node.name
        await self.village.start(node)
        if self.honest and joins:
            node.dht.bootstrap([f"/ip4/{self.ips[self.honest[0].id]}/tcp/4001/p2p/{self.honest[0].id}"])
            await node.dht.wait_joined()
        return node

    async def begin(self) -> None:
        for number in range(6):
            self.honest.append(await self.add(f"25.{number}.0.1"))
        await trio.sleep(30)

    async def honest_peers_go_on(self) -> None:
        one, other = self.honest[1], self.honest[2]
        await one.dht.provide(DIGEST)
        assert one.id in {contact.peer for contact in await other.dht.find_providers(DIGEST)}


@pytest.fixture
async def scene(nursery):
    return Scene(nursery)


async def test_a_crowd_of_one_subnet_gets_a_few_places_in_a_routing_table(autojump_clock, scene):
    """Servers that answer by the rules, from rented addresses side by side."""
    await scene.begin()
    crowd = [await scene.add(f"25.99.99.{number}") for number in range(12)]
    ids = {node.id for node in crowd}
    await scene.honest_peers_go_on()
    await trio.sleep(300)
    for node in scene.honest:
        inside = [contact.peer for contact in node.dht.table if contact.peer in ids]
        assert len(inside) <= RoutingTableConfig().max_per_subnet
        for count in bucket_counts(node, ids):
            assert count <= RoutingTableConfig().max_per_subnet_in_bucket
        assert sum(contact.peer not in ids for contact in node.dht.table) >= 4
    await scene.honest_peers_go_on()


def bucket_counts(node: Node, ids: set[str]) -> list[int]:
    numbers = [node.dht.table.bucket_of(contact.position) for contact in node.dht.table if contact.peer in ids]
    return [numbers.count(number) for number in set(numbers)]


async def test_servers_without_a_place_for_each_other_do_not_ask_back_for_ever(autojump_clock, scene):
    """Two of a full subnet: each finds the other in no table, and asks back who it is, which is a question again."""
    crowded = replace(SETTINGS, table=RoutingTableConfig(k=4, max_per_subnet=0))
    await scene.begin()
    one = await scene.add("25.9.9.1", settings=crowded, joins=False)
    other = await scene.add("25.9.9.2", settings=crowded, joins=False)
    one.dht.bootstrap([f"/ip4/25.9.9.2/tcp/4001/p2p/{other.id}"])
    await trio.sleep(60)
    assert 0 < one.dht._server.num_answered + other.dht._server.num_answered <= 30
    await scene.honest_peers_go_on()


async def test_a_flood_of_announcements_is_bounded_and_honest_ones_stay(autojump_clock, scene, monkeypatch):
    """One key, many contents: by peer; the newest stays that is nearest to us."""
    monkeypatch.setattr(ProviderStore.__init__, "__kwdefaults__", {**ProviderStore.__init__.__kwdefaults__, **SMALL})
    await scene.begin()
    await scene.honest_peers_go_on()
    victim, rng = scene.honest[0], random.Random(1)
    for number in range(4):
        attacker = await scene.add(f"25.9.{number}.1", serves=False)
        for _ in range(8):
            stream = await attacker.transport.open_stream(victim.id, SETTINGS.protocol)
            itself = Contact(attacker.id, ("/ip4/25.9.9.9/tcp/1",))
            for _ in range(8):
                key = b"\x12\x20" + far_from(victim, rng)
                await send(stream, KadMessage(KadMessageType.ADD_PROVIDER, key, providers=(itself,)))
            await stream.send_eof()
            with suppress(NetError):  # beyond its share, an announcement costs the stream
                await stream.receive_some(1)
        assert len(victim.dht._providers) <= SMALL["max_records"]
    assert victim.dht._providers._per_provider[attacker.id] <= SMALL["max_per_provider"]
    await scene.honest_peers_go_on()


SMALL = {"max_per_key": 4, "max_per_provider": 16, "max_records": 40}


def far_from(node: Node, rng: random.Random) -> bytes:
    """A digest that the node is not well placed for, as almost all are."""
    while True:
        digest = rng.randbytes(32)
        if position_of(b"\x12\x20" + digest) ^ position_of_peer(node.id) > position_of(KEY) ^ position_of_peer(node.id):
            return digest


async def test_many_who_claim_one_content_do_not_push_out_who_has_it(autojump_clock, scene, monkeypatch):
    """The records of one key are few, and an honest provider announces itself anew."""
    monkeypatch.setattr(ProviderStore.__init__, "__kwdefaults__", {**ProviderStore.__init__.__kwdefaults__, **SMALL})
    await scene.begin()
    victim = scene.honest[0]
    for number in range(12):
        attacker = await scene.add(f"25.9.{number}.1", serves=False)
        stream = await attacker.transport.open_stream(victim.id, SETTINGS.protocol)
        itself = Contact(attacker.id, ("/ip4/25.9.9.9/tcp/1",))
        await send(stream, KadMessage(KadMessageType.ADD_PROVIDER, KEY, providers=(itself,)))
        await send(stream, KadMessage(KadMessageType.GET_PROVIDERS, KEY))
        answer = await receive(stream)
        assert answer is not None
        assert len(answer.providers) <= SMALL["max_per_key"]
    await scene.honest_peers_go_on()
