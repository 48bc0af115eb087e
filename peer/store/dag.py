"""The formats that name and describe a file: CIDs, DAG-CBOR and root blocks.

    root block (DAG-CBOR, signed) ──links──▶ chunk 0, chunk 1, ... (raw)

A file is cut into chunks of `chunk_bytes`. The last one may be shorter, and an empty file has none. The SHA-256 of the
root block is enough to verify the block and then each chunk, in any order and from any peer. The code names a file by
this digest (32 bytes); users and the DHT see it as a CID. Chunks are IPLD links, so other tools can walk the graph.

Root blocks come from untrusted peers, so they have limits:
- A block has at most 4 MiB, enough for 65,536 links of 41 bytes and a few thousand tensors.
- A chunk has 1 KiB to 16 MiB, so a file has at most 1 TiB.
- Files up to 32 GiB get chunks of 1 MiB. Larger files get larger chunks, so that a root stays under 1.4 MiB.
- A file has at most 1024 chunks smaller than 1 MiB. Each chunk costs work, and a sender must pay for it with content.
- A root that names an author must be signed by that author.

Sources: the CID, multihash and multicodec specifications of multiformats; ipld.io specs, codecs/dag-cbor
("Strictness"); RFC 8949 section 3. A list of links under one root is the idea of UnixFS and git.
"""

import base64
import functools
import hashlib
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple, cast

import msgspec

from peer.core.messages import decoded_in_threads
from peer.errors import RootError
from peer.identity import Identity, verify

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


RAW = 0x55
DAG_CBOR = 0x71
DIGEST_BYTES = 32
CID_BYTES = 4 + DIGEST_BYTES

_VERSION = 1
_SHA2_256 = 0x12
_BASE32 = "b"
_TEXT_LENGTH = 1 + -(-CID_BYTES * 8 // 5)


class Cid(NamedTuple):
    """A CID of version 1 with SHA-256. Murmuration supports no other kind, and only two codecs:

        01 55 12 20 <digest>   raw: a chunk
        01 71 12 20 <digest>   dag-cbor: a root block

    `bytes()` gives this form. `str()` gives `b` followed by lower-case base32 without padding.
    """

    codec: int  # RAW or DAG_CBOR
    digest: bytes  # SHA-256, 32 bytes

    def __bytes__(self) -> bytes:
        return bytes((_VERSION, self.codec, _SHA2_256, DIGEST_BYTES)) + self.digest

    def __str__(self) -> str:
        return _BASE32 + base64.b32encode(bytes(self)).decode("ascii").rstrip("=").lower()


@functools.lru_cache(maxsize=1024)  # the store needs it for every file name
def root_cid(digest: bytes) -> str:
    """Return the CID, as text, of the root block with this SHA-256."""
    return str(Cid(DAG_CBOR, digest))


def parse_cid(text: str) -> Cid:
    """Parse a CID. Raises `ValueError` with a one-line reason.

    Each CID has exactly one valid text, so texts can be compared. Capitals, padding, other bases and stray bits are
    rejected. libp2p's `py-cid` is not used, because it reads a text with extra characters as another CID.
    """
    if not text.startswith(_BASE32):
        hint = "; this is one of version 0" if text.startswith("Qm") else ""
        raise ValueError(f"a CID here begins with `b` (version 1 in base32){hint}")
    if len(text) != _TEXT_LENGTH:
        raise ValueError(f"a CID has {_TEXT_LENGTH} characters, this has {len(text)}")
    try:
        raw = base64.b32decode(text[1:].upper() + "=" * (-len(text[1:]) % 8))
    except ValueError:  # of base64, or of letters outside of ASCII
        raise ValueError("a CID has the letters a-z and the digits 2-7") from None
    cid = cid_from_bytes(raw)
    if str(cid) != text:
        raise ValueError("a CID is written in small letters and in its canonical form, and this one is not")
    return cid


def cid_from_bytes(raw: bytes) -> Cid:
    """Read the binary form of a CID. Raises `ValueError`."""
    if len(raw) != CID_BYTES or raw[0] != _VERSION or raw[2:4] != bytes((_SHA2_256, DIGEST_BYTES)):
        raise ValueError("not a CID of version 1 with a SHA-256")
    if raw[1] not in (RAW, DAG_CBOR):
        raise ValueError(f"a CID of other content (codec {raw[1]:#x}): neither raw nor dag-cbor")
    return Cid(raw[1], raw[4:])


def parse_root_cid(text: str) -> bytes:
    """Return the digest of the root block that a CID names. Raises `ValueError`: also when it names a chunk."""
    cid = parse_cid(text)
    if cid.codec != DAG_CBOR:
        raise ValueError("this CID names a chunk, not a whole file; ask for the root that lists it")
    return cid.digest


MAX_DEPTH = 8
MAX_ITEMS = 400_000  # in lists and maps together; the largest root block has fewer

Value = int | bytes | str | bool | None | Cid | list["Value"] | dict[str, "Value"]

_UINT, _NEGATIVE, _BYTES, _TEXT, _LIST, _MAP, _TAG, _SIMPLE = range(8)
_SIMPLE_VALUES: dict[int, bool | None] = {20: False, 21: True, 22: None}
_LINK_TAG = 42
_MAX_INT = 2**63 - 1


class DagCborError(ValueError):
    """The bytes are not the canonical DAG-CBOR encoding of a value."""


def encode(value: Value) -> bytes:
    """Encode `value` as DAG-CBOR. Raises `TypeError` for an unsupported type, and `OverflowError` beyond 64 bits."""
    out = bytearray()
    _put(out, value)
    return bytes(out)


def decode(data: bytes) -> Value:
    """Decode strict DAG-CBOR. Any invalid input raises `DagCborError`.

    The values are integers, bytes, text, lists, maps with text keys, true, false, null and links (tag 42: 00 + binary
    CID). Floats are rejected, because no root block needs them. Only the canonical encoding is accepted: shortest
    integers, definite lengths, unique keys in order (shorter first, then by bytes), valid UTF-8, no trailing bytes.

    libp2p's cbor2 is not used, because it builds objects for dozens of tags and reads integers of any width. Here,
    time and memory are linear in the input, and the number and nesting of values are limited.
    """
    return _Decoder(data).whole()


def _put(out: bytearray, value: Value) -> None:
    if value is None or isinstance(value, bool):
        out.append(_SIMPLE << 5 | (22 if value is None else 20 + value))
    elif isinstance(value, int):
        _put_head(out, _UINT if value >= 0 else _NEGATIVE, value if value >= 0 else -1 - value)
    elif isinstance(value, Cid):
        _put_head(out, _TAG, _LINK_TAG)
        _put(out, b"\0" + bytes(value))
    elif isinstance(value, bytes):
        _put_head(out, _BYTES, len(value))
        out += value
    elif isinstance(value, str):
        text = value.encode()
        _put_head(out, _TEXT, len(text))
        out += text
    elif isinstance(value, list):
        _put_head(out, _LIST, len(value))
        for item in value:
            _put(out, item)
    elif isinstance(value, dict):
        _put_head(out, _MAP, len(value))
        for key in sorted(value, key=_key_order):
            _put(out, key)
            _put(out, value[key])
    else:
        raise TypeError(f"DAG-CBOR has no {type(value).__name__} here")


def _put_head(out: bytearray, major: int, argument: int) -> None:
    if argument < 24:
        out.append(major << 5 | argument)
        return
    if argument > _MAX_INT:
        raise OverflowError(f"{argument} is beyond 64 bits")
    size = next(size for size in (1, 2, 4, 8) if argument < 1 << 8 * size)
    out.append(major << 5 | 23 + size.bit_length())
    out += argument.to_bytes(size, "big")


def _key_order(key: str) -> tuple[int, bytes]:
    raw = key.encode()
    return len(raw), raw


class _Decoder:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0
        self._items_left = MAX_ITEMS

    def whole(self) -> Value:
        value = self._take(MAX_DEPTH)
        if self._at != len(self._data):
            raise DagCborError(f"{len(self._data) - self._at} bytes after the end")
        return value

    def _take(self, depth: int) -> Value:
        major, argument = self._take_head()
        if major == _UINT:
            return argument
        if major == _NEGATIVE:
            return -1 - argument
        if major == _BYTES:
            return self._take_bytes(argument)
        if major == _TEXT:
            return self._take_text(argument)
        if major == _SIMPLE:
            if argument not in _SIMPLE_VALUES:
                raise DagCborError("a float, or a simple value that DAG-CBOR has not")
            return _SIMPLE_VALUES[argument]
        if not depth:
            raise DagCborError(f"nested more than {MAX_DEPTH} deep")
        if major == _LIST:
            return [self._take(depth - 1) for _ in range(self._affordable(argument))]
        if major == _MAP:
            return self._take_map(self._affordable(2 * argument) // 2, depth)
        return self._take_link(argument)

    def _take_head(self) -> tuple[int, int]:
        """Return major type and argument."""
        first = self._take_bytes(1)[0]
        major, short = first >> 5, first & 31
        if short < 24:
            return major, short
        if short > 27 or major == _SIMPLE:
            raise DagCborError("an indefinite length, a float, or a reserved value")
        size = 1 << short - 24
        argument = int.from_bytes(self._take_bytes(size), "big")
        least = 24 if size == 1 else 1 << 4 * size
        if not least <= argument <= _MAX_INT:
            raise DagCborError("an integer that is not as short as it can be, or beyond 64 bits")
        return major, argument

    def _affordable(self, num_items: int) -> int:
        """Return `num_items` if they fit into the remaining input and into `MAX_ITEMS`."""
        if num_items > len(self._data) - self._at:
            raise DagCborError("cut short")
        self._items_left -= num_items
        if self._items_left < 0:
            raise DagCborError(f"more than {MAX_ITEMS} items")
        return num_items

    def _take_bytes(self, length: int) -> bytes:
        end = self._at + length
        if end > len(self._data):
            raise DagCborError("cut short")
        taken = self._data[self._at : end]
        self._at = end
        return taken

    def _take_text(self, length: int) -> str:
        try:
            return self._take_bytes(length).decode()
        except UnicodeDecodeError:
            raise DagCborError("text that is not UTF-8") from None

    def _take_map(self, length: int, depth: int) -> dict[str, Value]:
        items: dict[str, Value] = {}
        last: tuple[int, bytes] | None = None
        for _ in range(length):
            key = self._take(0)
            if not isinstance(key, str):
                raise DagCborError("a key that is not text")
            order = _key_order(key)
            if last is not None and order <= last:
                raise DagCborError("keys out of order, or one twice")
            last = order
            items[key] = self._take(depth - 1)
        return items

    def _take_link(self, tag: int) -> Cid:
        if tag != _LINK_TAG:
            raise DagCborError(f"tag {tag}; only links (42) are known")
        raw = self._take(0)
        if not isinstance(raw, bytes) or not raw.startswith(b"\0"):
            raise DagCborError("a link that is not a CID")
        try:
            return cid_from_bytes(raw[1:])
        except ValueError as error:
            raise DagCborError(str(error)) from None


MIB = 1 << 20
MAX_ROOT_BYTES = 4 * MIB
MAX_CHUNKS = 65_536
MAX_SMALL_CHUNKS = 1024
MAX_TENSORS = 8192
MAX_DIMENSIONS = 16
MAX_NAME_BYTES = 255
MIN_CHUNK_BYTES = 1 << 10
MAX_CHUNK_BYTES = 16 * MIB
DEFAULT_CHUNK_BYTES = MIB

_MAX_SIZE_BYTES = MAX_CHUNKS * MAX_CHUNK_BYTES
_TARGET_CHUNKS = MAX_CHUNKS // 2
_DOMAIN = b"murmuration/root/1\0"

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Offset = Annotated[int, msgspec.Meta(ge=0, le=_MAX_SIZE_BYTES)]
_Digest = Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
_DigestOrNone = Annotated[bytes, msgspec.Meta(max_length=DIGEST_BYTES)]

Kind = Literal["snapshot", "file"]


class TensorEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The position of a tensor in the file."""

    name: Annotated[str, msgspec.Meta(max_length=MAX_NAME_BYTES)]
    dtype: Annotated[str, msgspec.Meta(pattern=r"^[A-Z][A-Z0-9_]{0,15}\Z")]  # in the words of safetensors: F32, BF16
    shape: Annotated[tuple[_Count, ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]
    offset: _Offset  # from the beginning of the file
    length: _Offset  # bytes


@decoded_in_threads
class Root(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A decoded root block. An empty byte string means that the field is not set."""

    kind: Kind = "file"
    name: Annotated[str, msgspec.Meta(max_length=MAX_NAME_BYTES)] = ""  # for display; the author chooses it
    size_bytes: _Offset
    chunk_bytes: Annotated[int, msgspec.Meta(ge=MIN_CHUNK_BYTES, le=MAX_CHUNK_BYTES)] = DEFAULT_CHUNK_BYTES
    chunks: Annotated[tuple[_Digest, ...], msgspec.Meta(max_length=MAX_CHUNKS)]
    layout: Annotated[tuple[TensorEntry, ...], msgspec.Meta(max_length=MAX_TENSORS)] = ()
    swarm: _DigestOrNone = b""
    space: _DigestOrNone = b""  # hash of the ParamSpace layout
    author: _DigestOrNone = b""  # Ed25519 public key
    round: _Count = 0
    steps: _Count = 0
    parent: _DigestOrNone = b""  # root digest of the content that this one was made from
    signature: Annotated[bytes, msgspec.Meta(max_length=64)] = b""
    version: Literal[1] = 1

    def chunk_size(self, index: int) -> int:
        return min(self.chunk_bytes, self.size_bytes - index * self.chunk_bytes)

    def places(self) -> Iterator[tuple[bytes, int, int]]:
        """Yield `(digest, offset, length)` of each chunk."""
        for index, digest in enumerate(self.chunks):
            yield digest, index * self.chunk_bytes, self.chunk_size(index)


def chunk_bytes_for(size_bytes: int) -> int:
    """Return the chunk size for a file: 1 MiB, or more beyond 32 GiB. Raises `RootError` if the file is too large."""
    chunk_bytes = DEFAULT_CHUNK_BYTES
    while chunk_bytes < MAX_CHUNK_BYTES and size_bytes > chunk_bytes * _TARGET_CHUNKS:
        chunk_bytes *= 2
    if size_bytes > chunk_bytes * MAX_CHUNKS:
        raise RootError(f"{size_bytes} bytes; content has at most {chunk_bytes * MAX_CHUNKS}")
    return chunk_bytes


def root_digest(block: bytes) -> bytes:
    """Return the SHA-256 of a root block, which is the name of its file."""
    return hashlib.sha256(block).digest()


def encode_root(root: Root) -> bytes:
    """Return the root block. Raises `RootError` if `root` is invalid."""
    block = _encode(root)
    if len(block) > MAX_ROOT_BYTES:
        raise RootError(f"a root block of {len(block)} bytes; the limit is {MAX_ROOT_BYTES}")
    _check(root)
    return block


def decode_root(block: bytes) -> Root:
    """Decode a root block of at most `MAX_ROOT_BYTES`. Any invalid input raises `RootError`.

    The result encodes to the same bytes, has consistent sizes, and is signed by its author if it names one.
    """
    if len(block) > MAX_ROOT_BYTES:
        raise RootError(f"a root block of {len(block)} bytes; the limit is {MAX_ROOT_BYTES}")
    try:
        root = msgspec.convert(_unlinked(decode(block)), Root)
    except (DagCborError, msgspec.ValidationError) as error:
        raise RootError(f"not a root block: {error}") from error
    _check(root)
    if _encode(root) != block:  # for example text in place of bytes, which msgspec reads as base64
        raise RootError("not encoded as this root is encoded")
    return root


def sign_root(identity: Identity, root: Root) -> Root:
    """Return `root` with `identity` as its author, signed."""
    unsigned = msgspec.structs.replace(root, author=identity.public_key, signature=b"")
    return msgspec.structs.replace(unsigned, signature=identity.sign(_DOMAIN + _encode(unsigned)))


def is_signed(root: Root) -> bool:
    """Return whether `root` was signed by the author that it names."""
    return verify(root.author, _DOMAIN + _encode(msgspec.structs.replace(root, signature=b"")), root.signature)


def _encode(root: Root) -> bytes:
    fields = cast("dict[str, Value]", msgspec.structs.asdict(root))
    fields["chunks"] = [Cid(RAW, digest) for digest in root.chunks]
    fields["layout"] = [_tensor_fields(tensor) for tensor in root.layout]
    fields["parent"] = Cid(DAG_CBOR, root.parent) if root.parent else None
    return encode(fields)


def _tensor_fields(tensor: TensorEntry) -> Value:
    fields = cast("dict[str, Value]", msgspec.structs.asdict(tensor))
    return {**fields, "shape": list(tensor.shape)}


def _unlinked(value: Value) -> Mapping[str, object]:
    """Return the fields of a decoded block with the digests in place of the links; nothing else may be a link."""
    if not isinstance(value, dict) or value.keys() != set(Root.__struct_fields__):
        raise DagCborError("not a map with the fields of a root")
    chunks, parent = value["chunks"], value["parent"]
    if not isinstance(chunks, list) or not all(isinstance(chunk, Cid) and chunk.codec == RAW for chunk in chunks):
        raise DagCborError("chunks that are not links to raw blocks")
    if parent is not None and not (isinstance(parent, Cid) and parent.codec == DAG_CBOR):
        raise DagCborError("a parent that is no link to a root")
    fields: dict[str, object] = dict(value)
    fields["chunks"] = [cast("Cid", chunk).digest for chunk in chunks]
    fields["parent"] = parent.digest if isinstance(parent, Cid) else b""
    return fields


def _check(root: Root) -> None:
    """Raise `RootError` unless the parts of `root` fit together."""
    if root.chunk_bytes & (root.chunk_bytes - 1):
        raise RootError(f"chunks of {root.chunk_bytes} bytes; it must be a power of two")
    if len(root.chunks) != -(-root.size_bytes // root.chunk_bytes):
        raise RootError(f"{len(root.chunks)} chunks of {root.chunk_bytes} bytes are not {root.size_bytes} bytes")
    if root.chunk_bytes < DEFAULT_CHUNK_BYTES and len(root.chunks) > MAX_SMALL_CHUNKS:
        raise RootError(f"{len(root.chunks)} chunks of {root.chunk_bytes} bytes; that many need {DEFAULT_CHUNK_BYTES}")
    if root.size_bytes % root.chunk_bytes and root.chunks[-1] in root.chunks[:-1]:
        raise RootError("the shorter last chunk cannot have the digest of a whole one")
    if len(root.name.encode(errors="surrogatepass")) > MAX_NAME_BYTES:
        raise RootError(f"a name of more than {MAX_NAME_BYTES} bytes")
    for field in ("swarm", "space", "author", "parent"):
        if len(getattr(root, field)) not in (0, DIGEST_BYTES):
            raise RootError(f"{field} has {DIGEST_BYTES} bytes or none")
    _check_layout(root)
    if (root.author or root.signature) and not is_signed(root):
        raise RootError("not signed by the author that it names")


def _check_layout(root: Root) -> None:
    end = 0
    for tensor in root.layout:
        if tensor.offset < end:
            raise RootError("tensors that overlap, or that are not in order")
        end = tensor.offset + tensor.length
    if end > root.size_bytes:
        raise RootError("a tensor that reaches beyond the end of the file")
