"""Whatever bytes a parser is given: it returns a value, or refuses them as its docstring says.

Each row of `PARSERS` has what our own code writes, some of it with a field more, as a newer version may; who reads it;
and what that may raise. The bytes are changed at every place, one after the other, by what is hard to read
(`TROUBLES`), and at several places at once.
"""

import base64
import contextlib
import hashlib
import struct
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from libp2p.relay.circuit_v2.pb.circuit_pb2 import PeerId as NamedPeer

from peer import identity
from peer.admission.keyring import MembershipCard, read_card
from peer.admission.statements import statements_in
from peer.core.admission.grants import Invitation
from peer.core.admission.messages import JoinAccepted, JoinAnswer, JoinRequest, MemberAddress
from peer.core.admission.ticket import PREFIX, Ticket, TicketError, read_ticket, ticket_text
from peer.core.membership.swim import Ping, Suspicion
from peer.core.merge.messages import MergePart, MergePromise
from peer.core.messages import Grant, Hello, Manifest, Offer, PeerRecord
from peer.core.modest.messages import ModelHeader, ModelRef, ViewEntry
from peer.core.replication.chains import START, Entries, Envelope
from peer.core.routing.addresses import endpoint_of, scope_of, split_circuit, subnet_of
from peer.core.routing.kademlia import Contact, DialableAddresses
from peer.core.routing.kademlia_records import RecordError, SwarmPointer, decode_pointer, encode_pointer
from peer.core.wire import AnyMessage
from peer.errors import ConfigError, FramingError, IdentityError, RootError
from peer.identity import Identity, public_key_of
from peer.net.admission.joining import PrivateGreeting, cipher_of, hello_token
from peer.net.dht import wire as dht
from peer.net.discovery import mdns, rendezvous
from peer.net.link import MessageReader, encode_frame
from peer.net.nat import punch
from peer.net.nat.port_mapping import MappingError, NatPmp
from peer.net.stack import circuits as relay
from peer.net.transport import encode_protobuf
from peer.state import schema
from peer.store import dag
from peer.store import dag as cid
from peer.store import dag as dag_cbor
from peer.store.address_book import AddressBook
from peer.store.tensor_file import FileLayout, TensorShape, layout_of
from tests.state.authors import Author

TROUBLES = (
    b"",
    b"\0\0",
    b"\xff",  # no UTF-8
    b"\xff" * 10,
    b"\xdd\x7f\xff\xff\xff",  # the head of a list of two billion, in MessagePack
    b"\x91" * 1200,  # lists within lists: in MessagePack, ...
    b"[" * 1200,  # ... and in JSON
)
A, B = (Identity(bytes([number]) * 32) for number in (1, 2))
HASH = b"h" * 32
ADDRESSES = ("/ip4/203.0.113.7/tcp/4001", "/ip6/2001:db8::1/udp/4001/quic-v1", "/dns4/a.example/tcp/1")
WHOLE = tuple(f"{address}/p2p/{A.peer_id}" for address in ADDRESSES)
GRANT = Grant(A.public_key, B.public_key, may_invite=True, at=5, invitation=b"i" * 16, signature=b"s" * 64)
SERVICE = mdns.service_of(HASH)


class Parser(NamedTuple):
    """`read` takes the bytes, or the path of a file with them. `encode` is there when each value has one encoding."""

    read: Callable[[Any], Any]
    written: tuple[bytes, ...]
    refusals: tuple[type[Exception], ...] = ()
    encode: Callable[[Any], bytes] | None = None
    is_file: bool = False


# What our own code writes -----------------------------------------------------------------------------------------


def fields(message: msgspec.Struct) -> list[Any]:
    """Return the fields of a message, and one of a newer version."""
    return [*msgspec.to_builtins(message, builtin_types=(bytes,)), None]


def packed(*messages: msgspec.Struct) -> tuple[bytes, ...]:
    return tuple(msgspec.msgpack.encode(fields(message)) for message in messages)


RECORD = PeerRecord(A.public_key, HASH, 1, 2, ADDRESSES, grants=(GRANT,))
MANIFEST = Manifest(HASH, HASH, A.public_key, 1, 2, 3, 4, 5, 6, HASH)
SAID = packed(
    Hello(HASH, agent="x", credentials=b"c" * 30),
    Offer(MANIFEST),
    Ping(1, RECORD, Suspicion(A.public_key, HASH, B.public_key, 1, 2)),
    ModelHeader(ModelRef(3, "trained", A.peer_id, HASH), (ViewEntry(A.peer_id, 4, 2),)),
    MergePromise(HASH, 1, HASH, 1, (MergePart(A.peer_id, HASH),)),
    Entries((Envelope(HASH, A.public_key, 1, START, 7, is_checkpoint=False, body=b"\0\0"),), is_answer=True),
)
INVITATION = Invitation(B.public_key, A.public_key, 2, 99)
TICKET = Ticket(HASH, "name", (MemberAddress(A.public_key, ADDRESSES[:1]),), INVITATION, B.seed)
AT_THE_DOOR = packed(
    JoinRequest(HASH, INVITATION, b"p" * 64), JoinAccepted(b"[swarm]", (GRANT,), HASH, TICKET.places, (1, 2))
)
GRANTS = msgspec.msgpack.encode([fields(GRANT)])
CARD = msgspec.json.encode({**msgspec.to_builtins(MembershipCard(door_key=HASH, grants=(GRANT,))), "new": None})

author = Author("author")
CHECKPOINT = author.write({("kv", "a"): "[1,1]", ("kv", "b"): "[2,1]"}, is_checkpoint=True).body
UPDATE = author.documents.draft(author.key, {("kv", "a"): "[3,1]", ("kv", "b"): None, ("kv", "c"): "[4,1]"})

ROOT = dag.Root(
    size_bytes=2000,
    chunk_bytes=1024,
    chunks=(HASH, START),
    layout=(dag.TensorEntry(name="x", dtype="F32", shape=(3,), offset=80, length=12),),
    parent=HASH,
)
ROOTS = (dag.encode_root(ROOT), dag.encode_root(dag.sign_root(A, ROOT)))
TENSORS = FileLayout({"x": TensorShape("F32", (3,)), "y": TensorShape("I64", (2, 1))})
HEADER = b'{"__metadata__":{"a":"b"},"x":{"dtype":"F32","shape":[3],"data_offsets":[0,12],"new":null}}'

CONTACT = Contact(A.peer_id, ADDRESSES)
ASKED = tuple(
    dht.encode(dht.KadMessage(kind, HASH, value, closer=(CONTACT,), providers=(CONTACT,)))
    for kind, value in ((dht.KadMessageType.GET_PROVIDERS, None), (dht.KadMessageType.PUT_VALUE, b"value"))
)
with pytest.MonkeyPatch.context() as quick:
    quick.setattr(identity, "SCRYPT_LOG2_N", 1)
    KEYS = tuple(identity.seal(A.seed, A.public_key, passphrase) for passphrase in (None, "passphrase"))
POINTER = encode_pointer(SwarmPointer(HASH, HASH, A.public_key, 1, 2, 3))
REGISTER = rendezvous.Message(type=rendezvous.MessageType.REGISTER)
REGISTER.register.record = SEALED = rendezvous.seal(A, WHOLE, 5)
CONNECT = relay.HopMessage(type=relay.HopMessage.CONNECT, peer=NamedPeer(id=b"\0\x24" + HASH, addrs=[HASH]))


# Who reads it -----------------------------------------------------------------------------------------------------


class Received:
    """A stream, or a socket, that has received these bytes and then ends."""

    def __init__(self, data: bytes) -> None:
        self.data = data

    async def receive_some(self, max_bytes: int) -> bytes:
        some, self.data = self.data[:max_bytes], self.data[max_bytes:]
        return some

    async def recv(self, max_bytes: int) -> bytes:
        if not self.data:
            raise MappingError("no answer")
        return await self.receive_some(max_bytes)


def at_once(reading: Coroutine[Any, Any, Any]) -> Any:
    """Return the result of a function that finds all that it waits for."""
    try:
        reading.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("waits although the stream has ended")


def messages(expected: Any) -> Callable[[bytes], None]:
    def read(data: bytes) -> None:
        message = at_once(MessageReader(Received(len(data).to_bytes(4, "big") + data), expected).receive())
        assert msgspec.msgpack.decode(encode_frame(message)[4:], type=expected) == message

    return read


def ticket(body: bytes) -> None:
    check = hashlib.sha256(b"murmuration/ticket/1\0" + body).digest()[:4]
    made = read_ticket(PREFIX + base64.b32encode(check + body).decode().rstrip("=").lower())
    assert read_ticket(ticket_text(made)) == made


def key(path: Path) -> None:
    """Read a key file whose check line is right."""
    body = path.read_bytes().partition(b"check: ")[0]
    path.write_bytes(body + b"check: " + hashlib.sha256(body).hexdigest().encode() + b"\n")
    Identity.load(path, "passphrase")


def layout(path: Path) -> None:
    """Read the layout of a file with this header; what is found may stand in a root block."""
    header = path.read_bytes()
    path.write_bytes(struct.pack("<Q", len(header)) + header + bytes(40))
    assert TENSORS.check(path) in ("", "bad_file", "wrong_shape")
    with path.open("rb") as file:
        found = layout_of(file)
    dag.encode_root(dag.Root(size_bytes=path.stat().st_size, chunk_bytes=dag.MIB, chunks=(HASH,), layout=found))


def update(body: bytes) -> None:
    """Have an entry of an author judged, which follows others, or stands for all of them."""
    for is_checkpoint in (False, True):
        fault = author.documents.rejection_for(author.entry(body, is_checkpoint=is_checkpoint))
        assert " " not in fault


def statement(data: bytes) -> None:
    """Read what a member's document says on admission, if that may stand there."""
    for text in (data.decode("latin-1"), schema.as_text(base64.b64encode(data).decode())):
        for root, name in (("allowed", A.peer_id), ("allowed", f"{A.peer_id}/1"), ("admitted", "5"), ("bans", "x")):
            try:
                schema.read(root, name, text)
            except ValueError as error:
                assert " " not in str(error)  # noqa: PT017
            else:
                statements_in({(root, name): text})


def hello(data: bytes) -> None:
    """Greet somebody who has the discovery key and shows this."""
    door = PrivateGreeting(lambda: (HASH,), A.peer_id, own_grants=tuple, rejection_reason=lambda member, grants: "")
    word, nonce = hello_token(HASH, B.peer_id, A.peer_id), b"n" * 12
    for credentials in (data, nonce + cipher_of(HASH).encrypt(nonce, data, word)):
        assert door.rejection_for(Hello(word, credentials=credentials), B.peer_id) in ("", "not_a_member")


def address(data: bytes) -> None:
    text = data.decode("latin-1")
    if (endpoint := endpoint_of(text)) is not None:
        assert endpoint_of(endpoint.address) == endpoint
        assert scope_of(endpoint.ip)
        assert subnet_of(endpoint.ip)
    DialableAddresses(ADDRESSES).is_worth_dialing(text)
    dht.address_bytes(text)
    for read in (split_circuit, public_key_of):
        with contextlib.suppress(ValueError):
            read(text)


def kademlia(data: bytes) -> None:
    message = at_once(dht.receive(Received(data)))
    if message is not None:
        dht.encode(message)


def packet(data: bytes) -> None:
    heard = mdns.read(data, "203.0.113.7", SERVICE, "name")
    assert all(endpoint_of(place).ip == "203.0.113.7" for places in heard.found.values() for place in places)


def forwarded_port(data: bytes) -> None:
    """Have a router answer this."""

    async def ask() -> None:
        for opcode, size in ((0, 12), (1, 16)):
            with contextlib.suppress(MappingError):
                assert len(await NatPmp("")._answer(Received(data), opcode, size)) >= size

    trio.run(ask)


def peer_record(payload: bytes) -> None:
    """Read a record that its author has signed."""
    made = rendezvous.Envelope(payload_type=rendezvous.RECORD_TYPE, payload=payload)
    made.public_key.Type, made.public_key.Data = rendezvous.ED25519, A.public_key
    made.signature = A.sign(rendezvous.make_unsigned(rendezvous.RECORD_DOMAIN, rendezvous.RECORD_TYPE, payload))
    assert len(rendezvous.unseal(made.SerializeToString())[1]) <= 8


def reads(receive: Callable[..., Coroutine[Any, Any, Any]], *kind: Any) -> Callable[[bytes], Any]:
    return lambda data: at_once(receive(Received(data), *kind))


PARSERS = {
    "messages": Parser(messages(AnyMessage), SAID, (FramingError,)),
    "frames": Parser(
        reads(lambda stream: MessageReader(stream).receive()), (encode_frame(Offer(MANIFEST)),), (FramingError,)
    ),
    "knocks": Parser(messages(JoinRequest), AT_THE_DOOR[:1], (FramingError,)),
    "answers to knocks": Parser(messages(JoinAnswer), AT_THE_DOOR[1:], (FramingError,)),
    "updates": Parser(update, (UPDATE, CHECKPOINT)),
    "statements": Parser(statement, (GRANTS,)),
    "greetings": Parser(hello, (GRANTS,)),
    "tickets": Parser(ticket, packed(TICKET), (TicketError,)),
    "texts of tickets": Parser(
        lambda data: read_ticket(data.decode("latin-1")), (ticket_text(TICKET).encode(),), (TicketError,)
    ),
    "cards": Parser(read_card, (CARD,), (ConfigError,), is_file=True),
    "keys": Parser(key, KEYS, (IdentityError,), is_file=True),
    "address books": Parser(lambda path: AddressBook(path).read(), (b'{"name": ["/one", "/two"]}',), is_file=True),
    "tensors": Parser(layout, (HEADER, TENSORS.prefix[8:]), is_file=True),
    "root blocks": Parser(dag.decode_root, ROOTS, (RootError,), dag.encode_root),
    "dag-cbor": Parser(dag_cbor.decode, ROOTS[:1], (dag_cbor.DagCborError,), dag_cbor.encode),
    "cids": Parser(cid.cid_from_bytes, (bytes(cid.Cid(cid.RAW, HASH)),), (ValueError,), bytes),
    "texts of cids": Parser(
        lambda data: cid.parse_cid(data.decode("latin-1")),
        (cid.root_cid(HASH).encode(),),
        (ValueError,),
        lambda found: str(found).encode(),
    ),
    "dht": Parser(kademlia, ASKED, (FramingError,)),
    "pointers": Parser(decode_pointer, (POINTER,), (RecordError,)),
    "rendezvous": Parser(reads(rendezvous.receive), (encode_protobuf(REGISTER),), (FramingError,)),
    "envelopes": Parser(rendezvous.unseal, (SEALED,), (FramingError,)),
    "peer records": Parser(peer_record, (rendezvous.Envelope.FromString(SEALED).payload,), (FramingError,)),
    "relays": Parser(
        reads(relay.receive, relay.HopMessage),
        (bytes((CONNECT.ByteSize(),)) + CONNECT.SerializeToString(),),
        (FramingError,),
    ),
    "hole punching": Parser(
        reads(punch.receive), (punch.encode(punch.PunchMessage("connect", ADDRESSES)),), (FramingError,)
    ),
    "mdns": Parser(packet, (mdns.question(SERVICE), mdns.answer(SERVICE, "other", "203.0.113.7", WHOLE))),
    "nat-pmp": Parser(
        forwarded_port, (struct.pack(">BBHL4s", 0, 128, 0, 9, HASH[:4]), struct.pack(">BBHLHHL", 0, 129, 0, 9, 5, 6, 7))
    ),
    "binary addresses": Parser(
        lambda data: dht.address_text(data, A.peer_id), tuple(map(dht.address_bytes, (WHOLE[1], "/memory/a")))
    ),
    "addresses": Parser(address, (WHOLE[0].encode(), f"{WHOLE[0]}/p2p-circuit/p2p/{B.peer_id}".encode())),
}


# What is done to it -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("parsers") / "file"
    path.touch(mode=0o600)
    return path


def give(parser: Parser, data: bytes, file: Path) -> bool:
    """Return whether these bytes are read; they may be refused, and nothing else."""
    if parser.is_file:
        file.write_bytes(data)
    try:
        found = parser.read(file if parser.is_file else data)
    except parser.refusals:
        return False
    assert parser.encode is None or parser.encode(found) == data
    return True


every_parser = pytest.mark.parametrize("parser", PARSERS.values(), ids=PARSERS)


@every_parser
def test_one_trouble_at_any_place(parser: Parser, file: Path) -> None:
    for data in parser.written:
        assert give(parser, data, file)
        for place in range(len(data)):
            for trouble in TROUBLES:
                give(parser, data[:place] + trouble + data[place + 1 :], file)


change = st.tuples(st.integers(0, 999), st.sampled_from([0, 1, 2, 400]), st.binary(max_size=8))


@every_parser
@settings(max_examples=30, deadline=None, derandomize=True)
@given(which=st.integers(0, 9), changes=st.lists(change, min_size=1, max_size=6))
def test_many_changes(parser: Parser, file: Path, which: int, changes: list[tuple[int, int, bytes]]) -> None:
    data = parser.written[which % len(parser.written)]
    for at, num_lost, more in changes:
        place = at % (len(data) + 1)
        data = data[:place] + more + data[place + num_lost :]
    give(parser, data, file)
