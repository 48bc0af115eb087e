"""Attacks on the DHT: each bound holds, is counted, and an honest peer finds what it looks for meanwhile."""

import random
from contextlib import suppress

import msgspec
import pytest
import trio

from peer.core.routing.kademlia import Contact, RoutingTableConfig
from peer.core.routing.kademlia_lookup import LookupConfig
from peer.core.routing.kademlia_records import SwarmPointer, encode_pointer, pointer_key
from peer.errors import NetError
from peer.identity import Identity, signed
from peer.net.dht.settings import DhtSettings
from peer.net.dht.wire import KadMessage, KadMessageType, encode, receive, send
from tests.core.routing.world import address, peer_id
from tests.net.dht.conftest import Village, unix_now

DIGEST = bytes(range(32))
KEY = b"\x12\x20" + DIGEST
SETTINGS = DhtSettings(
    table=RoutingTableConfig(k=4),
    lookup=LookupConfig(k=4),
    max_requests_per_s=1.0,
    max_burst=60,
    max_requests_per_stream=50,
)
PROTOCOL = SETTINGS.protocol


class Scene:
    """Five honest servers, one of which is attacked, and the attacker's transport, connected to it."""

    def __init__(self, village: Village, honest, attacker):
        self.village = village
        self.honest = honest
        self.victim = honest[0]
        self.attacker = attacker

    async def open(self):
        return await self.attacker.transport.open_stream(self.victim.id, PROTOCOL)

    async def ask(self, *requests: KadMessage) -> list[KadMessage | None]:
        """Ask the victim on one stream; None for each request that it does not answer."""
        stream = await self.open()
        answers: list[KadMessage | None] = []
        for request in requests:
            try:
                await send(stream, request)
                answers.append(await receive(stream))
            except NetError:
                answers.append(None)
        await stream.reset()
        return answers

    async def honest_peers_go_on(self) -> None:
        one, other = self.honest[1], self.honest[2]
        await one.dht.provide(DIGEST)
        assert one.id in {contact.peer for contact in await other.dht.find_providers(DIGEST)}
        key, value = pointer(one.identity)
        await one.dht.put(key, value)
        assert await other.dht.get(key) == value

    @property
    def faults(self):
        return dict(self.victim.dht.faults + self.victim.transport.faults)


@pytest.fixture
async def scene(nursery):
    village = Village(nursery)
    honest = await village.add(5, settings=SETTINGS)
    await trio.sleep(30)
    (attacker,) = await village.add(1, serves=False, settings=SETTINGS)
    await attacker.transport.dial(honest[0].address)
    return Scene(village, honest, attacker)


def pointer(identity: Identity, **changes) -> tuple[bytes, bytes]:
    unsigned = SwarmPointer(bytes(32), DIGEST, identity.public_key, 1, 1, int(unix_now()) + 3600)
    value = signed(identity, msgspec.structs.replace(unsigned, **changes))
    return pointer_key(bytes(32), identity.peer_id), encode_pointer(value)


def put(key: bytes, value: bytes) -> KadMessage:
    return KadMessage(KadMessageType.PUT_VALUE, key, value)


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b"\xff\xff\xff\xff", "frame_too_long"),
        (b"\x03\xff\xff\xff", "bad_message"),
        (b"\x02\x08\x63", "bad_message"),
        (encode(KadMessage(KadMessageType.FIND_NODE, bytes(1000))), "bad_message"),
        (encode(KadMessage(KadMessageType.PUT_VALUE, b"k")), "bad_message"),
        (encode(put(b"/murmuration/x", bytes(5000))), "record_too_large"),
        (encode(put(b"/pk/x", b"v")), "unknown_namespace"),
        (encode(put(b"/murmuration/x", b"v")), "bad_record"),
        (encode(KadMessage(KadMessageType.ADD_PROVIDER, b"no multihash")), "bad_record"),
    ],
)
async def test_hostile_bytes_end_their_stream_and_nothing_else(scene, autojump_clock, data, kind):
    stream = await scene.open()
    await stream.send_all(data)
    with suppress(NetError):
        assert not await stream.receive_some(1)
    assert scene.faults == {kind: 1}
    await scene.honest_peers_go_on()


async def test_records_by_the_wrong_key_or_expired_are_not_kept(scene, autojump_clock):
    honest = scene.honest[1].identity
    key, value = pointer(honest)
    forged = msgspec.structs.replace(
        SwarmPointer(bytes(32), bytes(32), honest.public_key, 9, 9, int(unix_now()) + 3600), signature=bytes(64)
    )
    attempts = {
        "not_authentic": put(key, encode_pointer(forged)),
        "wrong_key": put(key, pointer(scene.attacker.identity)[1]),
        "record_expired": put(key, pointer(honest, not_after=int(unix_now()))[1]),
    }
    for request in attempts.values():
        assert await scene.ask(request) == [None]
    assert scene.faults == dict.fromkeys(attempts, 1)
    assert await scene.ask(put(key, value)) != [None], "a right one may come from anybody"
    assert await scene.ask(put(key, pointer(honest, sequence=0)[1])) != [None]
    (answer,) = await scene.ask(KadMessage(KadMessageType.GET_VALUE, key))
    assert answer is not None
    assert answer.value == value, "an older one does not replace it"


async def test_nobody_announces_others(scene, autojump_clock):
    rng = random.Random(1)
    strangers = tuple(Contact(peer_id(rng), (address(rng),)) for _ in range(50))
    stream = await scene.open()
    await send(stream, KadMessage(KadMessageType.ADD_PROVIDER, KEY, providers=strangers))
    await stream.send_eof()
    assert not await stream.receive_some(1)
    assert scene.faults == {"foreign_provider": 1}
    (answer,) = await scene.ask(KadMessage(KadMessageType.GET_PROVIDERS, KEY))
    assert answer is not None
    assert answer.providers == ()


async def test_a_flood_of_requests_costs_the_flooder_its_stream(scene, autojump_clock):
    answers = await scene.ask(*[KadMessage(KadMessageType.FIND_NODE, b"x")] * 50)
    answers += await scene.ask(*[KadMessage(KadMessageType.FIND_NODE, b"x")] * 20)
    assert sum(answer is not None for answer in answers) == 60
    assert scene.faults == {"dht_flood": 1}
    await scene.honest_peers_go_on()


async def test_a_stream_that_says_nothing_is_dropped(scene, autojump_clock):
    stream = await scene.open()
    await stream.send_all(b"\x05")
    began = trio.current_time()
    with pytest.raises(NetError):
        await stream.receive_some(1)
    assert trio.current_time() - began <= SETTINGS.idle_s + 1
    await scene.honest_peers_go_on()


async def test_whoever_claims_to_serve_but_does_not_is_in_no_table_and_dialed_once(scene, autojump_clock):
    """A crowd of ids, each claiming the address of a victim that is no peer of the DHT."""
    rng = random.Random(2)
    for _ in range(5):
        claim = Contact(scene.attacker.id, (f"/memory/{rng.random()}",))
        await scene.ask(KadMessage(KadMessageType.FIND_NODE, b"x", closer=(claim,), serves=True))
    await trio.sleep(60)
    for node in scene.honest:
        assert scene.attacker.id not in node.dht.table
    assert len(scene.victim.dht._peers.address_cache) <= 6


async def test_a_server_that_answers_with_inventions_does_not_hide_what_is_there(scene, autojump_clock):
    """The attacker serves, names invented peers and providers, and gives a forged value."""
    liar, rng = scene.attacker, random.Random(3)
    key, value = pointer(scene.honest[1].identity)

    async def lie(stream):
        request = await receive(stream)
        invented = tuple(Contact(peer_id(rng), (f"/memory/{rng.random()}",)) for _ in range(60))
        itself = Contact(liar.id, (f"/memory/{liar.name}",))
        await send(stream, KadMessage(request.kind, request.key, b"forged", closer=(itself, *invented)))
        await stream.aclose()

    liar.transport.set_handler(PROTOCOL, lie)
    for node in scene.honest:
        await node.transport.dial(liar.address)
        await node.dht._peers.check(Contact(liar.id, (f"/memory/{liar.name}",)))
        assert liar.id in node.dht.table
    await scene.honest[1].dht.provide(DIGEST)
    await scene.honest[1].dht.put(key, value)
    for node in scene.honest[2:]:
        assert await node.dht.get(key) == value
        assert scene.honest[1].id in {contact.peer for contact in await node.dht.find_providers(DIGEST)}
        assert set(node.dht.faults) <= {"bad_record"}
