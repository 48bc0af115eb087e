"""What those can do who lie to discovery, crowd the link table, or flood a meeting point: little, and not to others."""

import itertools
import random

import pytest
import trio
from zeroconf import DNSOutgoing, DNSText

from peer.core.messages import Goodbye, Hello
from peer.core.routing.discovery import MAX_PER_SOURCE
from peer.core.routing.rendezvous import MAX_RECORD_BYTES
from peer.errors import FramingError, NetError
from peer.identity import Identity
from peer.net.discovery.mdns import IN, MAX_PEERS_IN_PACKET, RESPONSE, TXT, answer, question, read, service_of
from peer.net.discovery.rendezvous import MAX_BYTES, PROTOCOL, Message, MessageType, ResponseStatus, receive, seal
from peer.net.link import LINK_PROTOCOL, LinkSettings, MessageReader, send_message
from peer.net.transport import encode_protobuf
from tests.doubles.memory_transport import MemoryNetwork
from tests.net.discovery.lan import Device, Lan
from tests.net.discovery.test_rendezvous import Peer
from tests.net.discovery.village import SWARM as VILLAGE
from tests.net.discovery.village import Villager, until_all_know

SERVICE = service_of(bytes(32))
SUBNET = "203.0.113."

# Eclipse -----------------------------------------------------------------------------------------------------------


class Crowd:
    """Peers in one rented subnet that say Hello, know nothing, and come back whenever they are sent off."""

    def __init__(self, network: MemoryNetwork, size: int, victim: str):
        self.victim = victim
        self.ids = [Identity(f"evil{n}".encode().ljust(32, b".")).peer_id for n in range(size)]
        self.transports = [network.transport(f"evil{n}", peer) for n, peer in enumerate(self.ids)]

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        async with trio.open_nursery() as nursery:
            for number, transport in enumerate(self.transports):
                await nursery.start(transport.run)
                nursery.start_soon(self._press, transport, random.Random(number))
            task_status.started()

    async def _press(self, transport, rng):
        while True:
            try:
                peer = await transport.dial(self.victim)
                stream = await transport.open_stream(peer, LINK_PROTOCOL)
                await send_message(stream, Hello(VILLAGE))
                reader = MessageReader(stream)
                while not isinstance(await reader.receive(), Goodbye | None):
                    pass
            except NetError, FramingError:
                pass
            await trio.sleep(rng.uniform(0.1, 1.0))


async def test_fifty_peers_of_one_subnet_get_their_share_of_links_and_no_neighbours_place(
    tmp_path, autojump_clock, nursery
):
    network = MemoryNetwork()
    settings = LinkSettings(max_links=16, keepalive_s=5.0)
    honest_ips = {}
    peers = [
        Villager(
            network, tmp_path, f"p{n}", link_settings=settings, ip_of=lambda peer: honest_ips.get(peer, SUBNET + "7")
        )
        for n in range(8)
    ]
    honest_ips.update({peer.id: f"198.51.{n}.1" for n, peer in enumerate(peers)})
    victim, *others = peers
    for peer in peers:
        await nursery.start(peer.run, victim.address)
    await until_all_know(peers, within_s=10)
    crowd = Crowd(network, 50, victim.address)
    await nursery.start(crowd.run)
    neighbours = [one.id for one in others if victim.links._dialer.is_needed(one.id)]
    assert len(neighbours) == 2
    most = 0
    for _ in range(120):
        await trio.sleep(0.25)
        linked = set(victim.links.peers())
        most = max(most, len(linked & set(crowd.ids)))
        assert linked >= set(neighbours)
    assert most == 4, "a quarter of the table"
    late = Villager(network, tmp_path, "late", link_settings=settings)
    honest_ips[late.id] = "192.0.2.1"
    await nursery.start(late.run, victim.address)
    await until_all_know([*peers, late], within_s=10)


# Multicast DNS -----------------------------------------------------------------------------------------------------


def test_nobody_in_the_lan_can_have_us_dial_somebody_else():
    liar = Device(Lan(), 5)
    elsewhere = [f"/ip4/192.168.1.1/tcp/80/p2p/{liar.id}", f"/ip4/198.51.100.1/tcp/22/p2p/{liar.id}", "/dns4/x/tcp/1"]
    circuit = f"/ip4/192.168.1.5/tcp/1/p2p/{Device(Lan(), 6).id}/p2p-circuit/p2p/{liar.id}"
    packet = answer(SERVICE, "n" * 32, liar.ip, [*elsewhere, circuit, f"/ip4/{liar.ip}/tcp/1/p2p/x"])
    assert read(packet, liar.ip, SERVICE, "me").found == {}


def test_one_packet_names_few_peers():
    ids = [Identity(n.to_bytes(32, "big")).peer_id for n in range(1, 13)]
    entries = [b"dnsaddr=/ip4/10.0.0.1/tcp/1/p2p/" + peer.encode() for peer in ids]
    out = DNSOutgoing(RESPONSE)
    for part in (entries[:6], entries[6:12]):
        text = b"".join(bytes((len(entry),)) + entry for entry in part)
        out.add_answer_at_time(DNSText(f"x.{SERVICE}", TXT, IN, 120, text), 0)
    (packet,) = out.packets()
    assert len(read(packet, "10.0.0.1", SERVICE, "me").found) == MAX_PEERS_IN_PACKET


async def test_a_flood_in_the_lan_leaves_the_honest_device_findable(autojump_clock, nursery):
    lan = Lan()
    a, b = Device(lan, 1), Device(lan, 2)
    nursery.start_soon(a.mdns.run)
    await trio.sleep(10)
    for _ in range(300):
        lan.say(question(SERVICE), "192.168.1.66")
    nursery.start_soon(b.mdns.run)
    await trio.sleep(5)
    assert set(a.found) == {b.id}
    assert set(b.found) == {a.id}


# Meeting points ----------------------------------------------------------------------------------------------------


@pytest.fixture
async def point(nursery):
    network = MemoryNetwork()
    point = Peer(network, 1)
    point.network = network
    point.server.set_serving(True)
    await nursery.start(point.run)
    return point


async def say(point: Peer, asker: Peer, *data: bytes):
    """Send bytes to a meeting point; return its answers."""
    await asker.transport.dial(point.address)
    stream = await asker.transport.open_stream(point.id, PROTOCOL)
    answers = []
    try:
        for piece in data:
            await stream.send_all(piece)
        await stream.send_eof()
        while (message := await receive(stream)) is not None:
            answers.append(message)
    except NetError:
        pass
    return answers


def registration(record: bytes, namespace: bytes = b"ns", ttl: int = 0) -> bytes:
    message = Message(type=MessageType.REGISTER)
    message.register.ns, message.register.record, message.register.ttl = namespace, record, ttl
    return encode_protobuf(message)


async def test_only_ones_own_signed_record_is_taken(point, autojump_clock, nursery):
    a, b = Peer(point.network, 2), Peer(point.network, 3)
    await nursery.start(a.run)
    of_b = seal(b.identity, [b.address], 1)
    broken = seal(a.identity, [a.address], 1)[:-1] + b"\x00"
    for record in (of_b, broken, b"", b"nonsense", bytes(MAX_RECORD_BYTES + 1)):
        (answer,) = await say(point, a, registration(record))
        assert answer.registerResponse.status == ResponseStatus.INVALID_RECORD
    for namespace, ttl, status in (
        (b"", 0, ResponseStatus.INVALID_NAMESPACE),
        (b"\xff\xfe", 0, ResponseStatus.INVALID_NAMESPACE),
        (b"x" * 256, 0, ResponseStatus.INVALID_NAMESPACE),
        (b"ns", 2**63, ResponseStatus.INVALID_TTL),
    ):
        (answer,) = await say(point, a, registration(seal(a.identity, [a.address], 1), namespace, ttl))
        assert answer.registerResponse.status == status
    assert len(point.server.registrations) == 0


async def test_a_flood_of_registrations_is_bounded_and_others_meet_all_the_same(point, autojump_clock, nursery):
    flooder, a, b = (Peer(point.network, n) for n in (2, 3, 4))
    await nursery.start(flooder.run)
    record = seal(flooder.identity, [flooder.address], 1)
    for number in itertools.count():
        answers = await say(point, flooder, *(registration(record, b"%d/%d" % (number, n)) for n in range(16)))
        if number == 4:
            break
    assert {answer.registerResponse.status for answer in answers} == {ResponseStatus.UNAVAILABLE}
    assert len(point.server.registrations) == 8
    for peer in (a, b):
        await nursery.start(peer.run, point)
    await trio.sleep(100)
    assert a.found.keys() == {b.id}
    assert b.found.keys() == {a.id}


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xff\xff\xff\xff",
        (MAX_BYTES + 1).to_bytes(3, "little"),
        b"\x05ab",
        b"\x03\xff\xff\xff",
        encode_protobuf(Message(type=MessageType.DISCOVER_RESPONSE)),
        encode_protobuf(Message(type=77)),
    ],
)
async def test_nonsense_costs_the_stream_and_is_counted(point, autojump_clock, nursery, data):
    a = Peer(point.network, 2)
    await nursery.start(a.run)
    assert await say(point, a, data) == []
    await trio.sleep(20)
    assert sum(point.faults.counts.values()) == 1
    assert point.transport.faults["handler_crash"] == 0


async def test_who_says_nothing_loses_the_stream(point, autojump_clock, nursery):
    a = Peer(point.network, 2)
    await nursery.start(a.run)
    await a.transport.dial(point.address)
    stream = await a.transport.open_stream(point.id, PROTOCOL)
    with trio.fail_after(30), pytest.raises(NetError):
        await receive(stream)


async def test_a_point_that_names_a_thousand_strangers_fills_no_table(autojump_clock, nursery, tmp_path):
    """The liar signs them all itself: keys are free."""
    network = MemoryNetwork()
    villager = Villager(network, tmp_path, "a")
    await nursery.start(villager.run, "/memory/given")
    for n in range(1000):
        ghost = Identity(n.to_bytes(32, "big")).peer_id
        villager.discovery._found("rendezvous", ghost, [f"/memory/ghost{n}/p2p/{ghost}"])
    assert len(villager.links.candidates) <= MAX_PER_SOURCE + 1
