"""Root blocks, CIDs and DAG-CBOR: each value has one encoding, and all others are rejected."""

import contextlib
import hashlib

import cbor2
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.errors import RootError
from peer.identity import Identity
from peer.store.dag import (
    DAG_CBOR,
    MAX_CHUNKS,
    MAX_ROOT_BYTES,
    MIB,
    RAW,
    Cid,
    DagCborError,
    Root,
    TensorEntry,
    Value,
    chunk_bytes_for,
    cid_from_bytes,
    decode,
    decode_root,
    encode,
    encode_root,
    is_signed,
    parse_cid,
    parse_root_cid,
    root_cid,
    root_digest,
    sign_root,
)

AUTHOR, OTHER = Identity(b"a" * 32), Identity(b"b" * 32)
TENSOR = TensorEntry(name="x", dtype="F32", shape=(250,), offset=72, length=1000)


def chunk(number: int) -> bytes:
    return hashlib.sha256(number.to_bytes(4, "big")).digest()


def a_root(num_chunks: int = 3, **changes: object) -> Root:
    root = Root(
        kind="snapshot",
        name="mnist",
        size_bytes=num_chunks * 1024 - 5 * (num_chunks > 0),
        chunk_bytes=1024,
        chunks=tuple(map(chunk, range(num_chunks))),
        layout=(TENSOR,) if num_chunks > 1 else (),
        swarm=b"s" * 32,
        space=b"p" * 32,
        round=7,
        steps=70,
        parent=b"r" * 32,
    )
    return msgspec.structs.replace(root, **changes)


@pytest.mark.parametrize(
    "root",
    [
        a_root(),
        a_root(0),
        a_root(1),
        sign_root(AUTHOR, a_root()),
        Root(size_bytes=0, chunks=()),
        a_root(parent=b"", swarm=b"", space=b"", name="ünï\n"),
        a_root(4, size_bytes=4096, chunks=(chunk(1),) * 4),
    ],
)
def test_what_is_encoded_is_read_back(root: Root) -> None:
    block = encode_root(root)
    assert decode_root(block) == root
    assert root_digest(block) == hashlib.sha256(block).digest()


def test_others_can_walk_the_links() -> None:
    fields = cbor2.loads(encode_root(a_root(2)))
    links = [link.value for link in fields["chunks"]]
    assert [link.tag for link in fields["chunks"]] == [42, 42]
    assert links == [b"\0\x01\x55\x12\x20" + chunk(0), b"\0\x01\x55\x12\x20" + chunk(1)]
    assert fields["parent"].value == b"\0\x01\x71\x12\x20" + b"r" * 32
    assert fields["layout"] == [{"name": "x", "dtype": "F32", "shape": [250], "offset": 72, "length": 1000}]


def test_the_format_does_not_change_by_accident() -> None:
    block = encode_root(sign_root(AUTHOR, a_root()))
    assert root_cid(root_digest(block)) == "bafyreigyg6l7zatcprgpoqddsxi5j7k5ws34a2xphbwxxalgyqvm4aej2a"


def test_the_author_signs_everything() -> None:
    signed = sign_root(AUTHOR, a_root())
    assert is_signed(signed)
    assert signed.author == AUTHOR.public_key
    other = {"round": 8, "name": "x", "size_bytes": 3000, "chunks": (chunk(9),) * 3, "parent": b"", "author": b"z" * 32}
    for field, value in other.items():
        assert not is_signed(msgspec.structs.replace(signed, **{field: value})), field
    assert not is_signed(a_root())
    assert sign_root(OTHER, signed).author == OTHER.public_key


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"chunk_bytes": 1025}, "power of two"),
        ({"size_bytes": 3073}, "are not 3073 bytes"),
        ({"size_bytes": 2048}, "are not 2048 bytes"),
        ({"chunks": (chunk(0), chunk(1), chunk(0))}, "shorter last chunk"),
        ({"name": "ü" * 200}, "more than 255 bytes"),
        ({"swarm": b"s"}, "swarm has 32 bytes or none"),
        ({"author": AUTHOR.public_key}, "not signed"),
        ({"signature": b"x" * 64}, "not signed"),
        ({"layout": (TENSOR, TENSOR)}, "overlap"),
        ({"layout": (TENSOR, msgspec.structs.replace(TENSOR, offset=2072))}, "beyond the end"),
    ],
)
def test_what_contradicts_itself_is_no_root(changes: dict[str, object], complaint: str) -> None:
    with pytest.raises(RootError, match=complaint):
        encode_root(a_root(**changes))


def test_many_chunks_must_be_large() -> None:
    few = Root(size_bytes=1024 << 10, chunk_bytes=1024, chunks=(chunk(0),) * 1024)
    encode_root(few)
    with pytest.raises(RootError, match="1025 chunks of 1024 bytes"):
        encode_root(Root(size_bytes=1025 << 10, chunk_bytes=1024, chunks=(chunk(0),) * 1025))


def test_a_block_has_a_bound() -> None:
    tensors = tuple(TensorEntry(name="n" * 240, dtype="F32", shape=(), offset=0, length=0) for _ in range(8192))
    whole = Root(size_bytes=MAX_CHUNKS * MIB, chunks=(chunk(0),) * MAX_CHUNKS)
    assert len(encode_root(whole)) < MAX_ROOT_BYTES
    with pytest.raises(RootError, match="the limit is 4194304"):
        encode_root(msgspec.structs.replace(whole, layout=tensors))
    with pytest.raises(RootError, match="the limit is 4194304"):
        decode_root(bytes(MAX_ROOT_BYTES + 1))


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**40))
def test_every_size_has_chunks_that_fit_into_a_root(size_bytes: int) -> None:
    chunk_bytes = chunk_bytes_for(size_bytes)
    assert MIB <= chunk_bytes <= 16 * MIB
    assert -(-size_bytes // chunk_bytes) <= MAX_CHUNKS
    assert chunk_bytes == MIB or size_bytes > chunk_bytes // 2 * (MAX_CHUNKS // 2), "not larger than needed"


def test_what_is_too_large_is_refused() -> None:
    with pytest.raises(RootError, match="at most 1099511627776"):
        chunk_bytes_for(2**40 + 1)


def test_the_last_chunk_is_shorter() -> None:
    assert [a_root().chunk_size(index) for index in range(3)] == [1024, 1024, 1019]
    assert list(a_root(2).places()) == [(chunk(0), 0, 1024), (chunk(1), 1024, 1019)]


# CIDs: the texts that everybody else writes, and one text per digest.


# `ipfs add --cid-version=1 --raw-leaves` of "hello world", and the empty map in dag-cbor of the IPLD fixtures.
HELLO = "bafkreifzjut3te2nhyekklss27nh3k72ysco7y32koao5eei66wof36n5e"
EMPTY_MAP = "bafyreigbtj4x7ip5legnfznufuopl4sg4knzc2cof6duas4b3q2fy6swua"


def test_vectors() -> None:
    assert str(Cid(RAW, hashlib.sha256(b"hello world").digest())) == HELLO
    assert root_cid(hashlib.sha256(b"\xa0").digest()) == EMPTY_MAP
    assert parse_cid(HELLO) == Cid(RAW, hashlib.sha256(b"hello world").digest())


@settings(max_examples=60, deadline=None)
@given(st.sampled_from([RAW, DAG_CBOR]), st.binary(min_size=32, max_size=32))
def test_both_forms_lead_back(codec: int, digest: bytes) -> None:
    cid = Cid(codec, digest)
    assert parse_cid(str(cid)) == cid
    assert cid_from_bytes(bytes(cid)) == cid


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "begins with `b`"),
        ("QmfM2r8seH2GiRaC4esTjeraXEachRt8ZsSeGaWTPLyMoG", "version 0"),
        ("zb2rhZfjRh2FHHB2RkHVEvL2vJnCTcu7kwRqgVsf9gpkLgteo", "begins with `b`"),
        (HELLO[:-1], "59 characters, this has 58"),
        (HELLO + "a", "this has 60"),
        (HELLO + "=", "this has 60"),
        ("b" + HELLO[1:].upper(), "small letters"),
        (HELLO[:-1] + "f", "canonical form"),  # a bit set after the last byte
        (HELLO[:-1] + "1", "the letters a-z"),
        (HELLO[:-1] + "é", "the letters a-z"),
        ("bafkrci" + HELLO[7:], "version 1 with a SHA-256"),
        ("bafybei" + HELLO[7:], "codec 0x70"),
    ],
)
def test_other_texts_are_refused_in_one_line(text: str, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint) as caught:
        parse_cid(text)
    assert "\n" not in str(caught.value)


@settings(max_examples=60, deadline=None)
@given(st.text(max_size=70))
def test_any_text_is_a_cid_or_a_value_error(text: str) -> None:
    with contextlib.suppress(ValueError):
        assert str(parse_cid(text)) == text


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 58), st.sampled_from("abcdefghijklmnopqrstuvwxyz234567"))
def test_one_text_per_digest(place: int, letter: str) -> None:
    other = HELLO[:place] + letter + HELLO[place + 1 :]
    try:
        assert (parse_cid(other) == parse_cid(HELLO)) == (other == HELLO)
    except ValueError:
        assert other != HELLO


def test_a_chunk_is_no_root() -> None:
    assert parse_root_cid(EMPTY_MAP) == hashlib.sha256(b"\xa0").digest()
    with pytest.raises(ValueError, match="names a chunk"):
        parse_root_cid(HELLO)


# DAG-CBOR: what another library writes, one encoding per value, and nothing else is read.


cids = st.builds(Cid, st.sampled_from([RAW, DAG_CBOR]), st.binary(min_size=32, max_size=32))
integers = st.integers(-(2**63), 2**63 - 1)
leaves = st.none() | st.booleans() | integers | st.binary(max_size=300) | st.text(max_size=30) | cids
values = st.recursive(
    leaves, lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=5), inner, max_size=5)
).filter(lambda value: depth(value) <= 8)


def depth(value: Value) -> int:
    if isinstance(value, Cid):
        return 0
    if isinstance(value, dict):
        value = list(value.values())
    return 1 + max(map(depth, value), default=0) if isinstance(value, list) else 0


def as_cbor2(value: Value) -> object:
    if isinstance(value, Cid):
        return cbor2.CBORTag(42, b"\0" + bytes(value))
    if isinstance(value, list):
        return [as_cbor2(item) for item in value]
    if isinstance(value, dict):
        return {key: as_cbor2(item) for key, item in value.items()}
    return value


@settings(max_examples=40, deadline=None)
@given(values)
def test_written_as_by_cbor2_and_read_back(value: Value) -> None:
    data = encode(value)
    assert data == cbor2.dumps(as_cbor2(value), canonical=True)
    assert decode(data) == value
    assert type(decode(data)) is type(value)


@settings(max_examples=40, deadline=None)
@given(values, st.data())
def test_changed_bytes_are_the_one_encoding_of_another_value_or_an_error(value: Value, draw: st.DataObject) -> None:
    data = bytearray(encode(value))
    data[draw.draw(st.integers(0, len(data) - 1))] ^= draw.draw(st.integers(1, 255))
    with contextlib.suppress(DagCborError):
        assert encode(decode(bytes(data))) == data


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        ("", "cut short"),
        ("18", "cut short"),
        ("42ff", "cut short"),
        ("82f6", "cut short"),
        ("0101", "1 bytes after the end"),
        ("1817", "as short as"),
        ("1900ff", "as short as"),
        ("1a0000ffff", "as short as"),
        ("1b00000000ffffffff", "as short as"),
        ("1bffffffffffffffff", "beyond 64 bits"),
        ("5800", "as short as"),
        ("9f01ff", "indefinite"),
        ("5f4101ff", "indefinite"),
        ("bfff", "indefinite"),
        ("1c", "reserved"),
        ("f90000", "float"),
        ("fb7ff8000000000000", "float"),
        ("f7", "float, or a simple value"),
        ("f814", "float"),
        ("61ff", "UTF-8"),
        ("a10101", r"key .*not text"),
        ("a2616101616102", "one twice"),
        ("a2616201616102", "out of order"),
        ("a262616101616202", "out of order"),
        ("c100", "tag 1"),
        ("d82a01", "not a CID"),
        ("d82a4100", "not a CID of version 1"),
        ("d82a582500" + "00" * 36, "not a CID of version 1"),
        ("81" * 9 + "01", "nested"),
        ("81" * 100_000, "nested"),
        ("a1" + "6161a1" * 9 + "616101", "nested"),
        ("9b7fffffffffffffff", "cut short"),
        ("bb7fffffffffffffff", "cut short"),
        ("5b7fffffffffffffff", "cut short"),
    ],
)
def test_everything_else_is_refused(data: str, complaint: str) -> None:
    with pytest.raises(DagCborError, match=complaint):
        decode(bytes.fromhex(data))


def test_our_own_misuse_raises() -> None:
    with pytest.raises(TypeError, match="float"):
        encode(1.5)  # type: ignore[arg-type]  # that is the point
    with pytest.raises(OverflowError):
        encode(2**63)
