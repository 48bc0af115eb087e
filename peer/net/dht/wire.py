"""Kademlia's messages on the wire [libp2p specs, kad-dht/README.md, "RPC messages"].

The protobuf types are the library's (`libp2p/kad_dht/pb/kademlia.proto`), and the bounds are ours. A message has at
most `MAX_BYTES`. We read at most `MAX_PEERS` peers per list, and `MAX_ADDRESSES` addresses per peer.

We add one thing, which other implementations ignore. A request lists its sender as the only `closerPeers` entry, with
its addresses, and with CAN_CONNECT if it is a server. This saves a round trip for the addresses, and a dial-back to
learn which peers are servers.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache

from libp2p.kad_dht.pb.kademlia_pb2 import Message, Record
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import endpoint_of, split_peer
from peer.core.routing.kademlia import MAX_ADDRESS_CHARS, Contact, is_ed25519, peer_id_bytes, peer_id_text
from peer.errors import FramingError
from peer.net.transport import Stream, encode_protobuf, read_protobuf

MAX_BYTES = 64 * 1024
MAX_PEERS = 64
MAX_ADDRESS_BYTES = 256
MEMORY = b"/memory/"  # addresses of a network in memory have no binary form; 0x2f begins no multiaddr


class KadMessageType(IntEnum):
    """The type of a message."""

    PUT_VALUE = 0
    GET_VALUE = 1
    ADD_PROVIDER = 2
    GET_PROVIDERS = 3
    FIND_NODE = 4
    PING = 5


@dataclass(frozen=True, slots=True)
class KadMessage:
    """A request or an answer. In a request, `serves` means that the sender (in `closer`) is a DHT server."""

    kind: KadMessageType
    key: bytes = b""
    value: bytes | None = None
    closer: tuple[Contact, ...] = ()
    providers: tuple[Contact, ...] = ()
    serves: bool = False


def encode(message: KadMessage) -> bytes:
    """Return the message with its length prefix. Peers that do not fit are dropped from the end.

    Raises `ValueError` if the message is too long even without peers, which is the caller's bug.
    """
    wire = Message(type=int(message.kind), key=message.key)  # type: ignore[arg-type]  # generated enums are ints
    if message.value is not None:
        wire.record.CopyFrom(Record(key=message.key, value=message.value))
    for contact in message.closer:
        _put(wire.closerPeers.add(), contact, serves=message.serves)
    for contact in message.providers:
        _put(wire.providerPeers.add(), contact, serves=True)
    while wire.ByteSize() > MAX_BYTES and (peers := wire.providerPeers or wire.closerPeers):
        del peers[-1]  # strangers may publish long addresses
    if wire.ByteSize() > MAX_BYTES:
        raise ValueError(f"{message.kind.name} of {wire.ByteSize()} bytes, {MAX_BYTES} allowed")
    return encode_protobuf(wire)


def _put(wire: Message.Peer, contact: Contact, *, serves: bool) -> None:
    wire.id = peer_id_bytes(contact.peer)
    wire.addrs.extend(raw for address in contact.addresses if (raw := address_bytes(address)) is not None)
    wire.connection = Message.CAN_CONNECT if serves else Message.NOT_CONNECTED


def decode(wire: Message, *, is_public: bool = False) -> KadMessage:
    """Check and convert a received message. `DhtSettings` explains `is_public`. Raises `FramingError`."""
    try:
        kind = KadMessageType(wire.type)
    except ValueError as error:
        raise FramingError("bad_message", str(error)[:200]) from None
    value = wire.record.value if wire.HasField("record") else None
    if value is not None and wire.record.key not in (b"", wire.key):
        raise FramingError("bad_message", "the record is for another key")
    first = wire.closerPeers[0] if wire.closerPeers else None
    return KadMessage(
        kind,
        wire.key,
        value,
        tuple(_contacts(wire.closerPeers, is_public)),
        tuple(_contacts(wire.providerPeers, is_public)),
        serves=first is not None and first.connection == Message.CAN_CONNECT,
    )


def _contacts(peers: Iterable[Message.Peer], is_public: bool) -> Iterable[Contact]:
    """Yield the peers whose kind of key is accepted. Other peers are skipped without a fault."""
    for number, peer in enumerate(peers):
        if number >= MAX_PEERS:
            return
        if not is_public and not is_ed25519(peer.id):
            continue
        try:
            name = peer_id_text(peer.id)
        except ValueError:  # another kind of key
            continue
        addresses = (address_text(raw, name) for raw in peer.addrs[: 4 * MAX_ADDRESSES])
        useful = dict.fromkeys(one for one in addresses if one is not None and (not is_public or is_plain_tcp(one)))
        yield Contact(name, tuple(useful)[:MAX_ADDRESSES])


def is_plain_tcp(address: str) -> bool:
    """Return whether an address is an IP and a TCP port. Public nodes also list many kinds that we cannot dial."""
    endpoint = endpoint_of(address)
    return endpoint is not None and endpoint.net == "tcp"


def address_bytes(address: str) -> bytes | None:
    """Return the binary form of a multiaddr; None when it has none."""
    if address.startswith(MEMORY.decode()):
        return address.encode()
    try:
        return bytes(Multiaddr(address).to_bytes())
    except MultiaddrError, ValueError:
        return None


@lru_cache(maxsize=4096)
def address_text(raw: bytes, peer: PeerId) -> str | None:
    """Return a multiaddr of `peer` as text, without the id. Returns None if it is invalid or names another peer."""
    if len(raw) > MAX_ADDRESS_BYTES:
        return None
    if raw.startswith(MEMORY):
        text = raw.decode("ascii", "replace")
    else:
        try:
            text = str(Multiaddr(raw))
        except Exception:  # boundary: the library's parser, on untrusted bytes
            return None
    place, name = split_peer(text)
    if name not in (None, peer) or len(text) > MAX_ADDRESS_CHARS:
        return None
    return place


async def send(stream: Stream, message: KadMessage) -> None:
    """Send one message. Raises `NetError`."""
    await stream.send_all(encode(message))


async def receive(stream: Stream, *, is_public: bool = False) -> KadMessage | None:
    """Return the next message, or None at a clean end. Raises `FramingError` and `NetError`."""
    wire = await read_protobuf(stream, Message, max_bytes=MAX_BYTES)
    return None if wire is None else decode(wire, is_public=is_public)
