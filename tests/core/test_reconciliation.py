"""Two replicas find out how they differ: exactly, with few bytes, whatever is lost or made up."""

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.reconciliation import (
    CHAINS,
    HEAD_BYTES,
    KEY_BYTES,
    MAX_HEADS,
    NUM_BUCKETS,
    RECORDS,
    Buckets,
    Heads,
    RootDigest,
    VersionDiff,
    VersionSet,
    number_of,
    version_of,
)


def versions(held: dict[bytes, bytes] | None = None) -> VersionSet:
    found = VersionSet(CHAINS, random.Random(1))
    for key, version in (held or {}).items():
        found.put(key, version)
    return found


def converse(first: VersionSet, second: VersionSet) -> tuple[list[VersionDiff], list[VersionDiff], int]:
    """Let `first` begin; returns what each found, and the bytes on the wire."""
    found: tuple[list[VersionDiff], list[VersionDiff]] = ([], [])
    message, size = first.compare(), 0
    for turn in range(1, 9):
        size += len(msgspec.msgpack.encode(message))
        difference = (second if turn % 2 else first).receive(message)
        found[turn % 2].append(difference)
        if difference.reply is None:
            return found[0], found[1], size
        message = difference.reply
    raise AssertionError("the conversation has no end")


KEYS = st.binary(min_size=KEY_BYTES, max_size=KEY_BYTES)
HELD = st.dictionaries(KEYS, st.integers(0, 3).map(lambda number: version_of(number, b"")), max_size=40)


@given(common=HELD, only_first=HELD, only_second=HELD)
def test_a_conversation_finds_every_difference_and_nothing_else(common, only_first, only_second) -> None:
    ours, theirs = {**common, **only_first}, {**common, **only_second}
    first, second = converse(versions(ours), versions(theirs))[:2]
    lacking = {key: version for key, version in theirs.items() if version > ours.get(key, b"")}
    ahead = {key for key, version in ours.items() if version > theirs.get(key, b"")}
    assert {key: version for found in first for key, version in found.newer_there.items()} == lacking
    assert {key for found in second for key in found.newer_there} | {
        key for found in second for key in found.newer_here
    } == ahead | set(lacking)
    assert {key for found in second for key in found.newer_there} == ahead


def test_equal_replicas_part_after_a_few_bytes() -> None:
    held = {bytes([i]) * KEY_BYTES: version_of(i, b"") for i in range(200)}
    first, _, size = converse(versions(held), versions(held))
    assert first[-1].same == 2**NUM_BUCKETS - 1
    assert size < 40


def test_what_a_difference_costs_does_not_grow_with_what_is_the_same() -> None:
    rng = random.Random(1)
    held = {rng.randbytes(KEY_BYTES): version_of(1, rng.randbytes(32)) for _ in range(1000)}
    changed = next(iter(held))
    *_, size = converse(versions(held), versions({**held, changed: version_of(2, b"")}))
    assert size < 1200


def test_digests_do_not_depend_on_the_order_of_events() -> None:
    held = [(bytes([i % 7]) * KEY_BYTES, version_of(i, b"")) for i in range(20)]
    first = versions(dict(held))
    second = versions(dict(reversed(list(dict(held).items()))))
    second.put(b"passing!", version_of(1, b""))
    second.drop(b"passing!")
    assert first.compare() == second.compare()


def test_a_bucket_with_too_many_keys_converges_all_the_same() -> None:
    """Somebody made thousands of keys that begin alike."""
    ours = versions()
    theirs = versions({b"\0" + i.to_bytes(KEY_BYTES - 1, "big"): version_of(1, b"") for i in range(2 * MAX_HEADS)})
    for _ in range(40):
        for difference in converse(theirs, ours)[1]:
            for key, version in difference.newer_there.items():
                ours.put(key, version)
    assert ours.compare() == theirs.compare()


def test_an_announcement_is_no_question() -> None:
    ours, theirs = versions({b"a" * KEY_BYTES: version_of(3, b"")}), versions({b"a" * KEY_BYTES: version_of(1, b"")})
    found = ours.receive(theirs.announce([b"a" * KEY_BYTES]))
    assert found.reply is None
    assert found.newer_here == [b"a" * KEY_BYTES]


@pytest.mark.parametrize(
    "message",
    [
        RootDigest(RECORDS, bytes(8)),
        Buckets(CHAINS, b"short"),
        Heads(CHAINS, b"x" * (HEAD_BYTES + 1), b"\xff" * 8),
        Heads(CHAINS, b"", b"\xff"),
        Heads(CHAINS, b"", b"\xff" * 8, is_answer=True),
    ],
)
def test_nonsense_is_borne(message) -> None:
    versions({b"a" * KEY_BYTES: version_of(1, b"")}).receive(message)


def test_versions_are_ordered_by_number_then_digest() -> None:
    ordered = [
        version_of(0, b""),
        version_of(1, b"a"),
        version_of(1, b"b"),
        version_of(256, b""),
        version_of(2**60, b""),
    ]
    assert ordered == sorted(ordered)
    assert number_of(version_of(77, b"x")) == 77
