"""Root blocks from strangers: whatever the bytes, one kind of error, little work, and nothing written."""

import contextlib
import hashlib
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import cbor2
import msgspec
import pytest

from peer.errors import IntegrityError, RootError, StoreError
from peer.identity import Identity
from peer.store.content import ContentStore
from peer.store.dag import MAX_ROOT_BYTES, RAW, Cid, Root, TensorEntry, decode_root, encode, encode_root, sign_root

AUTHOR = Identity(b"a" * 32)
CHUNKS = tuple(hashlib.sha256(bytes([number])).digest() for number in range(3))
HONEST = sign_root(
    AUTHOR,
    Root(
        kind="snapshot",
        name="model",
        size_bytes=3000,
        chunk_bytes=1024,
        chunks=CHUNKS,
        layout=(TensorEntry(name="x", dtype="F32", shape=(10,), offset=72, length=40),),
        swarm=b"s" * 32,
        parent=b"p" * 32,
    ),
)
BLOCK = encode_root(HONEST)


def fields(**changes: object) -> bytes:
    """An unsigned root with some fields of another kind."""
    values = msgspec.structs.asdict(msgspec.structs.replace(HONEST, author=b"", signature=b"", layout=()))
    values |= {"chunks": [Cid(RAW, chunk) for chunk in CHUNKS], "layout": [], "parent": None} | changes
    return encode({name: value for name, value in values.items() if value != "absent"})


def tensor(**changes: object) -> bytes:
    values = {"name": "x", "dtype": "F32", "shape": [10], "offset": 72, "length": 40} | changes
    return fields(layout=[{name: value for name, value in values.items() if value != "absent"}])


def test_the_honest_one_is_read() -> None:
    assert decode_root(BLOCK) == HONEST
    assert decode_root(fields()).chunks == CHUNKS
    assert decode_root(tensor()).layout == HONEST.layout


@pytest.mark.parametrize("mask", [1, 0x20, 0x80, 0xFF])
def test_no_byte_can_be_changed(mask: int) -> None:
    for place in range(len(BLOCK)):
        changed = bytearray(BLOCK)
        changed[place] ^= mask
        with pytest.raises(RootError):
            decode_root(bytes(changed))


def test_no_byte_can_be_left_out_or_added() -> None:
    for place in range(len(BLOCK)):
        with pytest.raises(RootError):
            decode_root(BLOCK[:place])
        with pytest.raises(RootError):
            decode_root(BLOCK[:place] + BLOCK[place + 1 :])
        with pytest.raises(RootError):
            decode_root(BLOCK[:place] + b"\0" + BLOCK[place:])


@pytest.mark.parametrize(
    "block",
    [
        fields(version=2),
        fields(version=0),
        fields(kind="program"),
        fields(size_bytes=-1),
        fields(size_bytes=2**63 - 1),
        fields(size_bytes="3000"),
        fields(size_bytes=True),
        fields(chunk_bytes=0),
        fields(chunk_bytes=-1024),
        fields(chunk_bytes=512),
        fields(chunk_bytes=2**31),
        fields(chunks=None),
        fields(chunks=[]),
        fields(chunks=[b"x" * 32] * 3),
        fields(chunks=[Cid(0x71, CHUNKS[0])] * 3),
        fields(chunks={"0": CHUNKS[0]}),
        fields(parent=b"p" * 32),
        fields(parent=Cid(RAW, CHUNKS[0])),
        fields(swarm=Cid(RAW, CHUNKS[0])),
        fields(swarm="c" * 44),  # base64 for 33 bytes, which some would take for bytes
        fields(swarm=""),
        fields(name=None),
        fields(name=b"model"),
        fields(name="x" * 256),
        fields(round=-1),
        fields(round=None),
        fields(layout={}),
        fields(layout=[None]),
        fields(layout=[[]] * 9000),
        fields(signature=b"x" * 65),
        fields(signature=b"x" * 64),
        fields(author=AUTHOR.public_key),
        fields(steps="absent"),
        fields(more=1),
        tensor(name=1),
        tensor(dtype="f32"),
        tensor(dtype="F32\n"),
        tensor(shape=[-1]),
        tensor(shape=[1] * 17),
        tensor(shape=10),
        tensor(offset=-1),
        tensor(offset=3000),
        tensor(length=2**62),
        tensor(length="absent"),
        tensor(more=1),
        cbor2.dumps({**cbor2.loads(fields()), "round": 1.0}, canonical=True),
        cbor2.dumps({**cbor2.loads(fields()), "round": float("nan")}, canonical=True),
        cbor2.dumps({**cbor2.loads(fields()), "round": cbor2.CBORTag(2, b"\x07")}, canonical=True),
        cbor2.dumps({**cbor2.loads(fields()), 7: 7}, canonical=True),
        encode([]),
        encode({}),
        encode(None),
        b"",
        b"\xa1" * 4096,
        b"\x81" * MAX_ROOT_BYTES,
        b"\x9a\xff\xff\xff\xff" + b"\xf6" * 100,
        bytes(MAX_ROOT_BYTES + 1),
    ],
)
def test_no_root_and_nothing_written(tmp_path: Path, block: bytes) -> None:
    with pytest.raises(RootError) as caught:
        decode_root(block)
    assert "\n" not in str(caught.value)
    with contextlib.closing(ContentStore(tmp_path, max_bytes=1 << 20)) as store:
        with pytest.raises(RootError):
            store.begin(block)
        assert store.size_bytes() == 0


@pytest.mark.parametrize(
    "make",
    [
        lambda: b"\x80" * MAX_ROOT_BYTES,
        lambda: b"\x9a\x00\x3f\xff\xf0" + b"\x80" * (MAX_ROOT_BYTES - 16),
        lambda: b"\x9a\x00\x3f\xff\xf0" + b"\x00" * (MAX_ROOT_BYTES - 16),
        lambda: b"\x9a\x00\x01\x00\x00" + b"\x80" * 0x10000 + b"\x00",
        lambda: b"\x5a\x00\x3f\xff\xfb" + bytes(MAX_ROOT_BYTES - 5),
        lambda: b"\xbb\x00\x00\x00\x00\x7f\xff\xff\xff" + b"\x61a\xf6" * 1000,
    ],
)
def test_memory_is_paid_for_by_bytes(make: Callable[[], bytes]) -> None:
    block = make()
    tracemalloc.start()
    try:
        with pytest.raises(RootError):
            decode_root(block)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 8 * MAX_ROOT_BYTES, "not 80 times as much, as four million lists would take"


def test_a_root_that_promises_too_much_begins_nothing(tmp_path: Path) -> None:
    promise = Root(size_bytes=65_536 << 24, chunk_bytes=1 << 24, chunks=(CHUNKS[0],) * 65_536)
    with contextlib.closing(ContentStore(tmp_path, max_bytes=1 << 30)) as store:
        with pytest.raises(StoreError, match="no room"):
            store.begin(encode_root(promise))
        assert store.size_bytes() == 0


@pytest.mark.parametrize("length", [0, 10, 1023, 1025, 2048])
def test_a_chunk_of_another_length_than_the_root_promises_is_never_written(tmp_path: Path, length: int) -> None:
    data = b"x" * length
    lie = Root(size_bytes=2000, chunk_bytes=1024, chunks=(hashlib.sha256(data).digest(), CHUNKS[1]))
    with contextlib.closing(ContentStore(tmp_path, max_bytes=1 << 20)) as store:
        with store.begin(encode_root(lie)) as incoming:
            with pytest.raises(IntegrityError):
                incoming.write(0, data)
            assert incoming.missing() == [0, 1]
        (part,) = (tmp_path / "partial").iterdir()
        assert part.stat().st_size == 2000
        assert not part.read_bytes().strip(b"\0")


def test_a_name_is_never_a_path(tmp_path: Path) -> None:
    name = "../../../etc/passwd\x1b[2J"
    with contextlib.closing(ContentStore(tmp_path / "content", max_bytes=1 << 20)) as store:
        with store.begin(encode_root(Root(name=name, size_bytes=0, chunks=()))) as incoming:
            stored = incoming.commit()
        assert stored.root.name == name
        assert stored.path.parent == tmp_path / "content" / "objects"
        assert stored.path.name == f"{stored.cid}.data"
