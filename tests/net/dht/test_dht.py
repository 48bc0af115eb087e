"""The DHT and the swarm's pointers in it: in virtual time, and over TCP on loopback."""

import hashlib
import random
from dataclasses import replace

import pytest
import trio

from peer.core.routing.kademlia import peer_id_bytes
from peer.core.routing.kademlia_records import RecordError, SwarmPointer, encode_pointer, pointer_key
from peer.identity import Identity, signed
from peer.net.dht.dht import Dht, SwarmPointers
from peer.net.dht.wire import KadMessage, KadMessageType, receive, send
from peer.net.libp2p_host import Libp2pTransport
from tests.net.dht.conftest import SETTINGS, Node, unix_now
from tests.waiting import until

DIGEST = bytes(range(32))


async def settle(village):
    """Let the joining lookups and the checks of askers end."""
    await trio.sleep(30)


async def test_a_provider_is_found_by_everybody_once(village, autojump_clock):
    nodes = await village.add(12)
    await settle(village)
    assert await nodes[3].dht.provide(DIGEST)
    for node in nodes:
        if node is not nodes[3]:
            found = await node.dht.find_providers(DIGEST)
            assert [contact.peer for contact in found] == [nodes[3].id]
            assert found[0].addresses == (f"/memory/{nodes[3].name}",)
    assert await nodes[3].dht.find_providers(DIGEST) == []
    assert village.faults() == {}


async def test_clients_find_and_publish_and_are_in_no_table(village, autojump_clock):
    servers = await village.add(5)
    clients = await village.add(3, serves=False)
    await settle(village)
    assert await clients[0].dht.provide(DIGEST)
    (found,) = await clients[1].dht.find_providers(DIGEST)
    assert found.peer == clients[0].id
    for node in village.nodes:
        assert not {client.id for client in clients} & {contact.peer for contact in node.dht.table}
        assert len(node.dht.table) >= 4
    assert all(server.dht.is_server for server in servers)
    assert village.faults() == {}


async def addresses_in_answers(seeker, peer):
    """Ask the servers for `peer`, as another libp2p does."""
    key = peer_id_bytes(peer)
    answers = [await seeker.dht._peers.find_node(server, key) for server in await seeker.dht._searches.closest(key)]
    return {contact.addresses for answer in answers for contact in answer if contact.peer == peer}


async def test_a_peer_is_found_by_its_id_client_or_server(village, autojump_clock):
    await village.add(8)
    (client,) = await village.add(1, serves=False)
    (seeker,) = await village.add(1, serves=False)
    await settle(village)
    for wanted in (client, village.nodes[6]):
        assert await addresses_in_answers(seeker, wanted.id) == {(f"/memory/{wanted.name}",)}
    assert not await addresses_in_answers(seeker, village.nodes[0].identity.__class__(b"x" * 32).peer_id)


async def test_a_value_is_found_by_everybody_and_the_newest_one_wins(village, autojump_clock):
    nodes = await village.add(10)
    await settle(village)
    key, old = pointer(nodes[2], sequence=1)
    assert await nodes[2].dht.put(key, old)
    for node in nodes:
        assert await node.dht.get(key) == old
    _, new = pointer(nodes[2], sequence=2)
    assert await nodes[2].dht.put(key, new)
    for node in nodes:
        assert await node.dht.get(key) == new
    assert await nodes[5].dht.get(pointer(nodes[3], sequence=1)[0]) is None
    assert village.faults() == {}


async def test_who_reads_repairs_those_that_have_an_older_value(village, autojump_clock):
    nodes = await village.add(6, settings=replace(SETTINGS, quorum=99))
    await settle(village)
    key, old = pointer(nodes[2], sequence=1)
    assert await nodes[2].dht.put(key, old)
    await settle(village)
    _, new = pointer(nodes[2], sequence=2)
    holders = [node for node in nodes if node.dht._records.get(key, unix_now()) == old]
    assert len(holders) >= 4
    holders[0].dht._records.put(key, new, unix_now())  # as if the others had been away at the time
    reader = next(node for node in nodes if node is not nodes[2] and node is not holders[0])
    assert await reader.dht.get(key) == new
    nearest = {contact.peer for contact in await reader.dht.closest(key)}
    for node in nodes:
        if node.id in nearest:
            assert node.dht._records.get(key, unix_now()) == new


async def test_a_value_that_is_not_valid_is_not_put(village, autojump_clock):
    nodes = await village.add(2)
    _, value = pointer(nodes[0], sequence=1)
    with pytest.raises(RecordError, match="wrong_key"):
        await nodes[1].dht.put(pointer(nodes[1], sequence=1)[0], value)
    with pytest.raises(RecordError, match="unknown_namespace"):
        await nodes[1].dht.put(b"/x/y", value)


FAST = replace(SETTINGS, republish_s=120.0, reprovide_s=300.0, provider_ttl_s=900.0)


async def test_records_outlive_the_peers_that_kept_them(village, autojump_clock):
    """What is published is published again: holders come and go. Hours are minutes here."""
    nodes = await village.add(10, settings=FAST)
    await settle(village)
    key, value = pointer(nodes[2], sequence=1, valid_s=1200)
    assert await nodes[2].dht.put(key, value)
    assert await nodes[2].dht.provide(DIGEST)
    for node in nodes[4:]:
        node.scope.cancel()
    newcomers = await village.add(3, settings=FAST)
    await trio.sleep(1000)
    (found,) = await newcomers[0].dht.find_providers(DIGEST)
    assert found.peer == nodes[2].id
    assert await newcomers[1].dht.get(key) == value
    await trio.sleep(400)
    assert await newcomers[1].dht.get(key) is None, "it has expired"


async def test_what_is_provided_no_more_is_forgotten(village, autojump_clock):
    nodes = await village.add(4, settings=FAST)
    await settle(village)
    await nodes[1].dht.provide(DIGEST)
    nodes[1].dht.stop_providing(DIGEST)
    assert await nodes[2].dht.find_providers(DIGEST)
    await trio.sleep(1000)
    assert await nodes[2].dht.find_providers(DIGEST) == []


async def test_a_stale_bootstrap_address_does_not_matter(village, autojump_clock):
    nodes = await village.add(3)
    (node,) = await village.add(1)
    gone = village.nodes[1]
    gone.scope.cancel()
    late = Node(village.network, 99, SETTINGS, serves=False)
    await village.start(late)
    late.dht.bootstrap([gone.address, "/ip4/192.0.2.1/tcp/1", "/memory/x/p2p/garbage", nodes[2].address])
    await late.dht.wait_joined()
    assert await addresses_in_answers(late, node.id)


async def test_the_network_was_away_for_a_minute(village, autojump_clock):
    nodes = await village.add(6)
    await settle(village)
    lonely = nodes[3]
    for other in nodes:
        if other is not lonely:
            village.network.cut(lonely.name, other.name)
    assert await lonely.dht.find_providers(DIGEST) == []
    await trio.sleep(60)
    for other in nodes:
        if other is not lonely:
            village.network.mend(lonely.name, other.name)
    await nodes[1].dht.provide(DIGEST)
    await trio.sleep(180)
    (found,) = await lonely.dht.find_providers(DIGEST)
    assert found.peer == nodes[1].id


async def test_a_server_that_becomes_a_client_answers_no_more_and_leaves_the_tables(village, autojump_clock):
    nodes = await village.add(5)
    await settle(village)
    nodes[4].dht.set_mode("client")
    await trio.sleep(1300)
    for node in nodes[:4]:
        assert nodes[4].id not in node.dht.table
    nodes[4].dht.set_mode("server")
    await trio.sleep(1200)
    assert all(nodes[4].id in node.dht.table for node in nodes[:2])


async def test_a_dead_server_costs_a_lookup_seconds_not_its_result(village, autojump_clock):
    nodes = await village.add(10)
    await settle(village)
    await nodes[9].dht.provide(DIGEST)
    for node in nodes[5:8]:
        node.transport.handlers[SETTINGS.protocol] = hang
    began = trio.current_time()
    (found,) = await nodes[1].dht.find_providers(DIGEST)
    assert found.peer == nodes[9].id
    assert trio.current_time() - began <= SETTINGS.lookup_s


async def hang(stream):
    await trio.sleep_forever()


async def test_connections_for_the_dht_are_few_and_those_of_others_are_left_alone(village, autojump_clock):
    settings = replace(SETTINGS, max_connections=3)
    nodes = await village.add(14)
    await settle(village)
    linked: set[str] = set()
    node = Node(village.network, 99, settings, serves=False, is_in_use=lambda peer: peer in linked)
    await village.start(node)
    node.dht.bootstrap([nodes[0].address])
    await node.dht.wait_joined()
    linked.add(nodes[0].id)
    for number in range(20):
        await node.dht.closest(b"%d" % number)
        # Those under way at once may exceed it for the moment.
        ours = [peer for peer in node.transport.connected_peers() if peer not in linked]
        assert len(ours) <= 3 + 2 * SETTINGS.lookup.alpha
    assert nodes[0].id in node.transport.connected_peers()


async def test_only_one_answer_counts_that_answers_the_question(village, autojump_clock):
    nodes = await village.add(4)
    await settle(village)

    async def answer_something_else(stream):
        await receive(stream)
        await send(stream, KadMessage(KadMessageType.PING))
        await stream.aclose()

    nodes[2].transport.handlers[SETTINGS.protocol] = answer_something_else
    await nodes[3].dht.provide(DIGEST)
    assert await nodes[1].dht.find_providers(DIGEST)
    assert set(nodes[1].dht.faults) <= {"bad_dht_answer"}
    assert nodes[1].dht.faults + nodes[3].dht.faults


def pointer(node, sequence: int, valid_s: int = 3600) -> tuple[bytes, bytes]:
    unsigned = SwarmPointer(
        bytes(32), DIGEST, node.identity.public_key, round=1, sequence=sequence, not_after=int(unix_now()) + valid_s
    )
    return pointer_key(bytes(32), node.id), encode_pointer(signed(node.identity, unsigned))


SWARM = b"s" * 32


def root(number: int) -> bytes:
    return hashlib.sha256(b"%d" % number).digest()


async def members(village, nursery, count: int) -> list[SwarmPointers]:
    nodes = await village.add(count)
    found = [SwarmPointers(node.dht, node.identity, SWARM, unix_now) for node in nodes]
    for pointers in found:
        nursery.start_soon(pointers.run)
    await trio.sleep(30)
    return found


async def newcomer(village) -> SwarmPointers:
    (node,) = await village.add(1, serves=False)
    return SwarmPointers(node.dht, node.identity, SWARM, unix_now)


async def test_from_the_swarms_id_to_who_has_the_newest_model(village, autojump_clock, nursery):
    swarm = await members(village, nursery, 5)
    for number, pointers in enumerate(swarm):
        pointers.announce(root(number), round=number, size_bytes=1000)
    await trio.sleep(90)
    fresh = await newcomer(village)
    assert {contact.peer for contact in await fresh.members()} == {node.id for node in village.nodes[:5]}
    found = await fresh.pointers()
    assert len(found) == 5
    newest = found[0]
    assert newest.round == 3, "of five one may lie: the highest comes last"
    ((peer, addresses),) = await fresh.providers(newest.root)
    assert peer == village.nodes[3].id
    assert addresses == (village.nodes[3].address,)
    assert village.faults() == {}


async def test_a_newer_snapshot_replaces_the_older_within_minutes(village, autojump_clock, nursery):
    swarm = await members(village, nursery, 3)
    for round in range(1, 400):  # faster than the DHT is told
        swarm[0].announce(root(round), round)
        await trio.sleep(1)
    await trio.sleep(120)
    fresh = await newcomer(village)
    pointers = await fresh.pointers([village.nodes[0].id])
    assert [pointer.round for pointer in pointers] == [399]
    assert await fresh.providers(root(399))


async def test_a_pointer_is_renewed_while_nothing_new_comes(village, autojump_clock, nursery, monkeypatch):
    monkeypatch.setattr("peer.net.dht.dht.VALID_S", 600)
    monkeypatch.setattr("peer.net.dht.dht.RENEW_S", 300.0)
    swarm = await members(village, nursery, 3)
    swarm[0].announce(root(1), round=1)
    await trio.sleep(1800)
    fresh = await newcomer(village)
    newest = (await fresh.pointers())[0]
    assert newest.root == root(1)
    assert newest.not_after > unix_now()
    assert await fresh.providers(root(1))


async def test_a_swarm_without_models_has_no_newest(village, autojump_clock, nursery):
    await members(village, nursery, 3)
    fresh = await newcomer(village)
    assert await fresh.pointers() == []
    assert await fresh.providers(root(1)) == []


async def test_an_invented_round_is_not_believed(village, autojump_clock, nursery):
    swarm = await members(village, nursery, 4)
    for number, pointers in enumerate(swarm[:3]):
        pointers.announce(root(number), round=10)
    liar = village.nodes[3]
    lie = SwarmPointer(SWARM, bytes(32), liar.identity.public_key, 10**9, 1, int(unix_now()) + 3600)
    await liar.dht.put(pointer_key(SWARM, liar.id), encode_pointer(signed(liar.identity, lie)))
    await trio.sleep(90)
    fresh = await newcomer(village)
    newest = (await fresh.pointers())[0]
    assert newest.round == 10


GUARD_S = 30


class Host:
    def __init__(self, number: int, *, listens: bool = True):
        identity = Identity(number.to_bytes(32, "big"))
        self.transport = Libp2pTransport(identity.seed, ["/ip4/127.0.0.1/tcp/0"] if listens else [])
        self.dht = Dht(self.transport, random.Random(number), ip_of=self.transport.ip_of)
        if listens:
            self.dht.set_mode("server")

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.dht.run)
            task_status.started()


async def test_providers_are_found_over_tcp_and_nobody_breaks_a_rule(nursery):
    servers = [Host(number) for number in range(1, 5)]
    client = Host(9, listens=False)
    for host in (*servers, client):
        await nursery.start(host.run)
    with trio.fail_after(GUARD_S):
        for host in (*servers[1:], client):
            host.dht.bootstrap([servers[0].transport.addresses()[0]])
            await host.dht.wait_joined()
        await until(lambda: all(len(host.dht.table) == 3 for host in servers))
        assert await servers[1].dht.provide(DIGEST)
        (found,) = await client.dht.find_providers(DIGEST)
        assert found.peer == servers[1].transport.peer_id
        assert f"{found.addresses[0]}/p2p/{found.peer}" == servers[1].transport.addresses()[0]
        # A client is known to nobody as a server, whoever it asked.
        assert not any(client.transport.peer_id in host.dht.table for host in servers)
    for host in (*servers, client):
        assert not host.dht.faults
        assert not host.transport.faults
