"""A note: a member's addresses in a record of the public DHT, which only the holders of a secret can find and read.

    secret, member, day ──HKDF──▶ key pair      its public key names the record
                        └──HKDF──▶ cipher key   ChaCha20-Poly1305 of the addresses, padded to one length

The name changes each day, so strangers cannot follow a member. A note only gives addresses to try. The greeting and the
grants decide on membership.

The record is an IPNS record with a signature of version 2 (https://specs.ipfs.tech/ipns/ipns-record/), because all
public nodes store that kind. Its value is a CID that contains the encrypted bytes. Times are Unix seconds.
"""

import base64
import datetime
import os
from collections.abc import Sequence
from typing import NamedTuple

import cbor2
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from google.protobuf.message import DecodeError
from libp2p.records.pb.ipns_pb2 import IpnsEntry

from peer.core.messages import PeerId
from peer.core.routing.kademlia import PEER_ID_PREFIX
from peer.core.routing.kademlia_records import RecordError
from peer.identity import Identity, verify

DAY_S = 86_400
SKEW_S = 3600  # around midnight UTC, readers also try the name of the adjacent day
TTL_NS = 60 * 10**9
PLAIN_BYTES = 320  # three addresses
NONCE_BYTES, TAG_BYTES = 12, 16
SEALED_BYTES = NONCE_BYTES + PLAIN_BYTES + TAG_BYTES
CID_HEAD = bytes([1, 0x55, 0, SEALED_BYTES & 0x7F | 0x80, SEALED_BYTES >> 7])  # version, raw, not hashed, varint length
VALUE_HEAD = b"/ipfs/b"  # a path with a CID in base32
KEY_HEAD = b"/ipns/" + PEER_ID_PREFIX
SIGNED_HEAD = b"ipns-signature:"


def day_of(now: float) -> int:
    """Return the number of the day in UTC."""
    return int(now // DAY_S)


def days_to_read(now: float) -> list[int]:
    """Return the days under which a current note may be stored, today first."""
    return list(dict.fromkeys(day_of(at) for at in (now, now - SKEW_S, now + SKEW_S)))


class Note:
    """The note of one member on one day. `key` is its key in the DHT."""

    def __init__(self, secret: bytes, member: PeerId, day: int) -> None:
        purpose = b"murmuration/note/1\0" + day.to_bytes(8, "big") + member.encode()
        material = HKDF(SHA256(), 64, salt=None, info=purpose).derive(secret)
        self._signer = Identity(material[:32])
        self._cipher = ChaCha20Poly1305(material[32:])
        self._expires = datetime.datetime.fromtimestamp((day + 1) * DAY_S + 2 * SKEW_S, datetime.UTC)
        self.key = KEY_HEAD + self._signer.public_key

    def seal(self, addresses: Sequence[str], now: float) -> bytes:
        """Return the record with these addresses. Those that do not fit are omitted."""
        plain = b""
        for line in (f"{address}\n".encode() for address in addresses):
            if len(plain) + len(line) <= PLAIN_BYTES:
                plain += line
        nonce = os.urandom(NONCE_BYTES)
        cid = CID_HEAD + nonce + self._cipher.encrypt(nonce, plain.ljust(PLAIN_BYTES, b"\n"), None)
        fields = {
            "Value": VALUE_HEAD + base64.b32encode(cid).rstrip(b"=").lower(),
            "Validity": self._expires.strftime("%Y-%m-%dT%H:%M:%S.000000000Z").encode(),
            "ValidityType": 0,
            "Sequence": int(now * 1000),
            "TTL": TTL_NS,
        }
        data = cbor2.dumps(fields, canonical=True)
        record: bytes = IpnsEntry(signatureV2=self._signer.sign(SIGNED_HEAD + data), data=data).SerializeToString()
        return record

    def read(self, record: bytes) -> list[str]:
        """Return the addresses in a record. Raises `RecordError`."""
        text = _checked(self.key, record).value.removeprefix(VALUE_HEAD).upper()
        try:
            sealed = base64.b32decode(text + b"=" * (-len(text) % 8)).removeprefix(CID_HEAD)
            return self._cipher.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], None).decode("ascii").split()
        except InvalidTag, ValueError:
            raise RecordError("bad_record") from None


class NoteValidator:
    """Accepts the records that the key in their name has signed, until they expire."""

    def validate(self, key: bytes, value: bytes, now: float) -> None:
        if _checked(key, value).expires <= now:
            raise RecordError("record_expired")

    def is_better(self, key: bytes, value: bytes, other: bytes) -> bool:
        return (_checked(key, value).sequence, value) > (_checked(key, other).sequence, other)


class _Fields(NamedTuple):
    value: bytes
    sequence: int
    expires: float


def _checked(key: bytes, record: bytes) -> _Fields:
    """Verify a record's signature, and then decode it. Raises `RecordError`."""
    try:
        entry = IpnsEntry.FromString(record)
    except DecodeError:
        raise RecordError("bad_record") from None
    if not verify(key.removeprefix(KEY_HEAD), SIGNED_HEAD + entry.data, entry.signatureV2):
        raise RecordError("not_authentic")
    try:
        match cbor2.loads(entry.data):
            case {"Value": bytes(value), "Sequence": int(sequence), "Validity": bytes(validity)}:
                return _Fields(value, sequence, datetime.datetime.fromisoformat(validity.decode()).timestamp())
    except cbor2.CBORError, ValueError, OverflowError, RecursionError:
        pass
    raise RecordError("bad_record")
