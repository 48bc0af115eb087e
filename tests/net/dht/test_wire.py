"""Kademlia's messages: what goes in comes out, and what is too much does not come in."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from libp2p.kad_dht.pb.kademlia_pb2 import Message
from multiaddr import Multiaddr

from peer.core.routing.kademlia import Contact, peer_id_bytes
from peer.errors import FramingError
from peer.net.dht.wire import (
    MAX_BYTES,
    MAX_PEERS,
    KadMessage,
    KadMessageType,
    address_bytes,
    address_text,
    decode,
    encode,
    receive,
)
from tests.core.routing.world import peer_id

RNG = random.Random(8)
PEERS = [peer_id(RNG) for _ in range(4)]
ADDRESSES = [
    "/ip4/203.0.113.7/tcp/4001",
    "/ip6/2001:db8::1/udp/4001/quic-v1",
    "/ip4/203.0.113.7/tcp/4001/p2p/12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp/p2p-circuit",
    "/memory/a",
]

contacts = st.builds(
    Contact, st.sampled_from(PEERS), st.lists(st.sampled_from(ADDRESSES), unique=True, max_size=4).map(tuple)
)
messages = st.builds(
    KadMessage,
    st.sampled_from(KadMessageType),
    key=st.binary(max_size=60),
    value=st.none() | st.binary(max_size=60),
    closer=st.lists(contacts, max_size=3).map(tuple),
    providers=st.lists(contacts, max_size=3).map(tuple),
)


class Bytes:
    """A stream that has received these bytes, and then ends; handed out in pieces of `size`."""

    def __init__(self, data: bytes, size: int = 10**6):
        self.data = data
        self.size = size
        self.asked = 0

    async def receive_some(self, max_bytes: int) -> bytes:
        size = min(self.size, max_bytes)
        piece, self.data = self.data[:size], self.data[size:]
        self.asked += 1
        return piece


@given(messages, st.integers(1, 50))
async def test_messages_survive_the_wire(message, size):
    stream = Bytes(encode(message) + encode(message), size)
    assert await receive(stream) == message
    assert await receive(stream) == message
    assert await receive(stream) is None


async def test_a_request_says_whether_the_asker_serves():
    asker = Contact(PEERS[0], (ADDRESSES[0],))
    message = KadMessage(KadMessageType.FIND_NODE, b"k", closer=(asker,), serves=True)
    assert await receive(Bytes(encode(message))) == message


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b"\xff\xff\xff\xff\xff", "frame_too_long"),
        (b"\x81\x80\x04", "frame_too_long"),  # 65,537
        (b"\x80", "cut_short"),
        (b"\x05abc", "cut_short"),
        (b"\x02\xff\xff", "bad_message"),
        (b"\x02\x08\x09", "bad_message"),  # kind 9
    ],
)
async def test_what_is_wrong_is_said_by_its_kind(data, kind):
    with pytest.raises(FramingError) as caught:
        await receive(Bytes(data))
    assert caught.value.kind == kind


async def test_an_announced_giant_is_not_awaited():
    stream = Bytes(b"\xff\xff\xff\x7f" + bytes(10_000), 1)
    with pytest.raises(FramingError):
        await receive(stream)
    assert stream.asked <= 3


def test_an_answer_full_of_peers_is_read_in_part():
    wire = Message(type=int(KadMessageType.FIND_NODE))
    for _ in range(500):
        peer = wire.closerPeers.add(id=peer_id_bytes(PEERS[0]))
        peer.addrs.extend([Multiaddr(f"/ip4/203.0.113.{n}/tcp/1").to_bytes() for n in range(40)])
    message = decode(wire)
    assert len(message.closer) == MAX_PEERS
    assert all(len(contact.addresses) <= 8 for contact in message.closer)


def test_peers_with_other_keys_and_records_for_other_keys():
    wire = Message(type=int(KadMessageType.FIND_NODE))
    wire.closerPeers.add(id=b"\x12\x20" + bytes(32))
    wire.closerPeers.add(id=b"")
    wire.closerPeers.add(id=peer_id_bytes(PEERS[0]))
    assert decode(wire).closer == (Contact(PEERS[0]),)
    wire = Message(type=int(KadMessageType.PUT_VALUE), key=b"a")
    wire.record.key = b"b"
    with pytest.raises(FramingError, match="another key"):
        decode(wire)


def test_addresses_of_others_and_garbage_are_left_out():
    own, other = PEERS[0], PEERS[1]
    assert address_text(Multiaddr(f"{ADDRESSES[0]}/p2p/{own}").to_bytes(), own) == ADDRESSES[0]
    assert address_text(Multiaddr(f"{ADDRESSES[0]}/p2p/{other}").to_bytes(), own) is None
    assert address_text(b"/memory/" + b"a" * 300, own) is None
    assert address_bytes("no address") is None


async def test_an_answer_holds_as_many_peers_with_long_addresses_as_fit():
    """A server hands on what peers say of themselves, and somebody may make many of those."""
    long = tuple(f"/memory/{n}".ljust(256, "a") for n in range(8))
    told = tuple(Contact(PEERS[0], long) for _ in range(52))
    answer = await receive(
        Bytes(encode(KadMessage(KadMessageType.GET_PROVIDERS, b"k", closer=told[:20], providers=told[20:])))
    )
    assert answer.closer == told[:20]
    assert 10 <= len(answer.providers) < 32


def test_our_own_giant_is_our_own_mistake():
    with pytest.raises(ValueError, match="allowed"):
        encode(KadMessage(KadMessageType.PUT_VALUE, b"k", bytes(MAX_BYTES)))
