"""Upgrades a raw connection to a secured and multiplexed one: multistream-select, Noise, then yamux.

`Upgrader` replaces methods of `libp2p/transport/upgrader.py` and `libp2p/stream_muxer/muxer_multistream.py`. The
library cannot dial an unknown peer, and opens and cancels a nursery for each muxer. It also leaks the many exception
types of a failed handshake (protobuf, noise, nacl, cryptography, ValueError).

`choose_protocol` and `propose_protocols` replace `libp2p/protocol_muxer/`. The library waits for the body of any
announced length, allows endless proposals, and needs a round trip per step. A name that is not UTF-8 raises
`UnicodeDecodeError` there and ends the host. We send the first proposal together with the header, as the specification
allows (libp2p specs, connections/README.md).

Noise is the only security protocol. The library's TLS writes each connection's key to temporary files, and disables
certificate checks in OpenSSL by ctypes. Plaintext and secio are never offered.
"""

import struct
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from libp2p.abc import IMuxedConn, IRawConnection, ISecureConn, ISecureTransport
from libp2p.connection_types import ConnectionType
from libp2p.crypto.keys import PrivateKey, PublicKey
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.peer.id import ID
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
from libp2p.security.noise.patterns import PatternXX
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport
from libp2p.security.secure_session import SecureSession
from libp2p.transport.exceptions import MuxerUpgradeFailure, SecurityUpgradeFailure
from libp2p.transport.upgrader import TransportUpgrader
from libp2p.utils.varint import encode_varint_prefixed
from multiaddr import Multiaddr

from peer.net.stack.connection import UnreadBudget
from peer.net.stack.yamux import YAMUX, Secured, Yamux
from peer.net.transport import Limits

MULTISTREAM = "/multistream/1.0.0"
NOT_AVAILABLE = "na"
MAX_MESSAGE = 1024  # bytes; protocol names are some tens long
MAX_PROPOSALS = 16  # names that a dialer may try on one stream


class NegotiationError(Exception):
    """The remote broke the negotiation, ended it, or speaks none of the protocols."""


class NoCommonProtocolError(NegotiationError):
    """The remote has declined all proposed protocols."""


class HungUpError(NegotiationError):
    """The remote has closed the channel."""


class ByteChannel(Protocol):
    """A raw connection, a secured connection or a muxed stream."""

    async def read(self, n: int | None = None) -> bytes: ...
    async def write(self, data: bytes) -> None: ...


async def choose_protocol(channel: ByteChannel, protocols: Collection[str], refused: list[str] | None = None) -> str:
    """Answer the dialer until it proposes one of `protocols`, and return that. Other proposals go into `refused`.

    Raises `NegotiationError` and the errors of `channel`.
    """
    await channel.write(_encode(MULTISTREAM))
    if await _read(channel) != MULTISTREAM:
        raise NegotiationError("not multistream-select")
    for _ in range(MAX_PROPOSALS):
        proposal = await _read(channel)
        if proposal in protocols:
            await channel.write(_encode(proposal))
            return proposal
        if proposal == "ls":
            await channel.write(_encode_list(protocols))
            continue
        await channel.write(_encode(NOT_AVAILABLE))
        if refused is not None:
            refused.append(proposal)
    raise NegotiationError("too many proposals")


async def propose_protocols(channel: ByteChannel, protocols: Sequence[str]) -> str:
    """Propose `protocols` in order, and return the first that the remote accepts.

    Raises `NegotiationError` and the errors of `channel`.
    """
    await channel.write(_encode(MULTISTREAM) + _encode(protocols[0]))
    if await _read(channel) != MULTISTREAM:
        raise NegotiationError("not multistream-select")
    for i, protocol in enumerate(protocols):
        if i > 0:
            await channel.write(_encode(protocol))
        answer = await _read(channel)
        if answer == protocol:
            return protocol
        if answer != NOT_AVAILABLE:
            raise NegotiationError("neither the protocol nor na was answered")
    raise NoCommonProtocolError(f"the remote does not speak {', '.join(protocols)}")


def _encode(text: str) -> bytes:
    return encode_varint_prefixed(text.encode() + b"\n")


def _encode_list(protocols: Collection[str]) -> bytes:
    """Return the answer to `ls`: one message that contains a message for each name."""
    return encode_varint_prefixed(b"".join(_encode(name) for name in sorted(protocols)) + b"\n")


async def _read(channel: ByteChannel) -> str:
    body = await _read_exactly(channel, await _read_length(channel))
    if body[-1:] != b"\n":
        raise NegotiationError("message without newline")
    try:
        return body[:-1].decode()
    except UnicodeDecodeError:
        raise NegotiationError("protocol name is not UTF-8") from None


async def _read_length(channel: ByteChannel) -> int:
    length = shift = 0
    while True:
        byte = (await _read_exactly(channel, 1))[0]
        length |= (byte & 0x7F) << shift
        if length > MAX_MESSAGE or shift > 14:
            raise NegotiationError("message too long")
        if not byte & 0x80:
            return length
        shift += 7


async def _read_exactly(channel: ByteChannel, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = await channel.read(size - len(data))
        if not more:
            raise HungUpError("ended by the remote")
        data += more
    return data


TAG_BYTES = 16
MAX_PLAINTEXT = 65535 - TAG_BYTES
OVERHEAD_BYTES = 2 + TAG_BYTES
SEALED_BYTES = 4096  # enough for an idle connection; grows to one batch of the muxer if models are sent
FIRST_INCOMING = 16 * 1024  # ditto
MAX_INCOMING = 1088 * 1024  # bytes per read: a fast batch of the muxer, and the rest of a record
BAD_RECORD = "bad_record"
MAX_NONCE = 2**64 - 1  # reserved by the specification: the connection ends before


class Cipher:
    """One direction of a session: a key and a counter."""

    def __init__(self, key: bytes) -> None:
        self._aead = ChaCha20Poly1305(key)
        self._count = 0

    def _nonce(self) -> bytes:
        if self._count >= MAX_NONCE:
            raise ConnectionClosedError("nonces are used up")
        nonce = struct.pack("<4xQ", self._count)
        self._count += 1
        return nonce

    def seal(self, plaintext: bytes | memoryview, record: memoryview) -> int:
        """Encrypt up to `MAX_PLAINTEXT` bytes into `record`; returns the size of ciphertext and tag."""
        size = len(plaintext) + TAG_BYTES
        self._aead.encrypt_into(self._nonce(), plaintext, None, record[:size])
        return size

    def open(self, ciphertext: memoryview) -> bytes:
        """Check and decrypt one record. Raises `ConnectionClosedError` when it was altered."""
        try:
            return self._aead.decrypt(self._nonce(), ciphertext, None)
        except InvalidTag:
            raise ConnectionClosedError("a record was altered on the way", close_reason=BAD_RECORD) from None


class NoiseSession(Secured):
    """The Noise record layer of a connection, after the library's handshake. One task reads, and one writes.

    Replaces `libp2p/security/noise/io.py` and `libp2p/security/secure_session.py`. They need three socket reads and one
    write per record, and a read waits for all requested bytes. Here one system call moves many records, and a read
    returns the available bytes.

    A record is two bytes of length (big endian), the ciphertext and a tag of 16 bytes. The nonce is four zero bytes and
    a 64-bit little endian counter [Noise Protocol Framework, rev. 34, §12; libp2p specs, noise/README.md]. The cipher
    is ChaCha20-Poly1305.
    """

    def __init__(self, conn: IRawConnection, handshaken: SecureSession, sending: bytes, receiving: bytes) -> None:
        self.is_initiator = handshaken.is_initiator
        self._conn = conn
        self._handshaken = handshaken
        self._sealing = Cipher(sending)
        self._opening = Cipher(receiving)
        self._sealed = bytearray(SEALED_BYTES)
        self._incoming = bytearray(FIRST_INCOMING)
        self._num_incoming = 0  # bytes in `_incoming` that are not a whole record yet
        self._records: deque[bytes] = deque()

    # Receiving

    async def receive(self) -> Sequence[bytes]:
        if not self._records:
            await self._fill()
        records, self._records = self._records, deque()
        return records

    async def read(self, n: int | None = None) -> bytes:
        """Return the next 1..`n` decrypted bytes (None: one record). Raises `ConnectionClosedError` at the end."""
        if not self._records:
            await self._fill()
        record = self._records.popleft()
        if n is not None and len(record) > n:
            self._records.appendleft(record[n:])
            return record[:n]
        return record

    async def _fill(self) -> None:
        while not self._records:
            num_bytes = await self._read_into(memoryview(self._incoming)[self._num_incoming :])
            if not num_bytes:
                raise ConnectionClosedError("closed by the remote", transport="tcp")
            self._num_incoming += num_bytes
            is_full = self._num_incoming == len(self._incoming)
            self._decrypt()
            if is_full and len(self._incoming) < MAX_INCOMING:
                self._incoming = self._incoming.ljust(min(4 * len(self._incoming), MAX_INCOMING), b"\0")

    async def _read_into(self, buffer: memoryview) -> int:
        """Read from the raw connection. A circuit cannot read into a buffer."""
        if hasattr(self._conn, "read_into"):
            return int(await self._conn.read_into(buffer))
        data = await self._conn.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def _decrypt(self) -> None:
        """Decrypt all complete records, and move the rest to the front."""
        view = memoryview(self._incoming)
        start, end = 0, self._num_incoming
        while end - start >= 2:
            next_start = start + 2 + int.from_bytes(view[start : start + 2], "big")
            if next_start > end:
                break
            plaintext = self._opening.open(view[start + 2 : next_start])
            if plaintext:
                self._records.append(plaintext)
            start = next_start
        self._num_incoming = end - start
        if start:
            view[: end - start] = bytes(view[start:end])

    # Sending

    def seal(self, parts: Sequence[bytes | memoryview]) -> memoryview:
        """Encrypt `parts` into one buffer, each in separate records. The result is valid until the next call."""
        needed = sum(len(part) + -(-len(part) // MAX_PLAINTEXT) * OVERHEAD_BYTES for part in parts)
        if len(self._sealed) < needed:
            self._sealed = bytearray(needed)
        sealed = memoryview(self._sealed)
        end = 0
        for part in parts:
            for start in range(0, len(part), MAX_PLAINTEXT):
                size = self._sealing.seal(part[start : start + MAX_PLAINTEXT], sealed[end + 2 :])
                sealed[end : end + 2] = size.to_bytes(2, "big")
                end += 2 + size
        return sealed[:end]

    async def send(self, sealed: memoryview) -> None:
        await self._conn.write(sealed)  # type: ignore[arg-type]  # bytes in the library's interface; ours take both

    async def write(self, data: bytes) -> None:
        """Encrypt and send `data`; a cancelled write leaves the connection unusable."""
        await self.send(self.seal([memoryview(data)]))

    async def close(self) -> None:
        await self._conn.close()

    def get_remote_peer(self) -> ID:
        return self._handshaken.get_remote_peer()

    def get_local_peer(self) -> ID:
        return self._handshaken.get_local_peer()

    def get_local_private_key(self) -> PrivateKey:
        return self._handshaken.get_local_private_key()

    def get_remote_public_key(self) -> PublicKey:
        return self._handshaken.get_remote_public_key()

    def get_remote_address(self) -> tuple[str, int] | None:
        return self._conn.get_remote_address()

    def get_local_address(self) -> tuple[str, int] | None:
        local: Callable[[], tuple[str, int] | None] | None = getattr(self._conn, "get_local_address", None)
        return local() if local is not None else None

    def get_transport_addresses(self) -> list[Multiaddr]:
        return self._conn.get_transport_addresses()

    def get_connection_type(self) -> ConnectionType:
        return self._conn.get_connection_type()

    @property
    def is_limited(self) -> bool:
        return bool(getattr(self._conn, "is_limited", False))  # only circuits have the attribute

    @property
    def is_proxied(self) -> bool:
        return bool(getattr(self._conn, "is_proxied", False))  # only WebSockets have the attribute


class _Pattern(PatternXX):
    """The XX handshake, whose result is handed to our record layer."""

    async def handshake_inbound(self, conn: IRawConnection) -> ISecureConn:
        return _session(conn, await super().handshake_inbound(conn))

    async def handshake_outbound(self, conn: IRawConnection, remote_peer: ID | None) -> ISecureConn:
        return _session(conn, await super().handshake_outbound(conn, remote_peer))


def _session(conn: IRawConnection, handshaken: ISecureConn) -> NoiseSession:
    assert isinstance(handshaken, SecureSession)
    protocol = handshaken.conn.noise_state.noise_protocol  # type: ignore[attr-defined]  # the library's NoiseTransportReadWriter
    return NoiseSession(conn, handshaken, protocol.cipher_state_encrypt.k, protocol.cipher_state_decrypt.k)


class NoiseTransport(Transport):
    """The library's Noise transport with our sessions."""

    def get_pattern(self) -> _Pattern:
        return _Pattern(self.local_peer, self.libp2p_privkey, self.noise_privkey)


ED25519_ID = bytes.fromhex("0024 0801 1220")  # identity multihash of a protobuf-framed Ed25519 key (libp2p peer-ids.md)


class WrongPeerError(SecurityUpgradeFailure):
    """The remote proved another id than the one that was dialed."""


class Upgrader(TransportUpgrader):
    """Negotiates Noise, then yamux. The caller sets deadlines.

    Members have Ed25519 keys. `any_key` also accepts other keys, from a peer that we have dialed by its id.
    """

    def __init__(self, security: ISecureTransport, limits: Limits, *, any_key: bool = False) -> None:
        super().__init__(secure_transports_by_protocol={NOISE: security}, muxer_transports_by_protocol={})
        self._security = security
        self._any_key = any_key
        self._limits = limits
        self.unread = UnreadBudget(limits.max_unread_bytes)

    async def upgrade_security(
        self, raw_conn: IRawConnection, is_initiator: bool, peer_id: ID | None = None
    ) -> ISecureConn:
        """Return the encrypted connection.

        Raises `SecurityUpgradeFailure` for any error of the remote, and `WrongPeerError` if it is not `peer_id`.
        """
        try:
            if is_initiator:
                await propose_protocols(raw_conn, [NOISE])
                secured = await self._security.secure_outbound(raw_conn, peer_id)  # type: ignore[arg-type]  # None accepts any peer, as `IPattern.handshake_outbound` allows
            else:
                await choose_protocol(raw_conn, [NOISE])
                secured = await self._security.secure_inbound(raw_conn)
        except PeerIDMismatchesPubkey as error:
            raise WrongPeerError("another peer answered") from error
        except Exception as error:  # boundary: every library below the handshake has its own errors for bad bytes
            raise SecurityUpgradeFailure(f"{type(error).__name__}: {error}") from error
        is_accepted = self._any_key and peer_id is not None
        if not is_accepted and not secured.get_remote_peer().to_bytes().startswith(ED25519_ID):
            raise SecurityUpgradeFailure("the remote's key is not Ed25519: it cannot be a member of a swarm")
        return secured

    async def upgrade_connection(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        """Return the multiplexed connection, not started yet. Raises `MuxerUpgradeFailure`."""
        try:
            if conn.is_initiator:
                await propose_protocols(conn, [YAMUX])
            else:
                await choose_protocol(conn, [YAMUX])
        except Exception as error:  # boundary: as above, plus the record layer's errors
            raise MuxerUpgradeFailure(f"{type(error).__name__}: {error}") from error
        assert isinstance(conn, Secured), "made by our Noise"
        return Yamux(conn, peer_id, self._limits, self.unread)
