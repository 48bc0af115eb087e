"""Stores of values and providers, republication, and pointers to models."""

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.routing.kademlia import AddressCache, Contact, peer_id_bytes, peer_id_text, position_of, position_of_peer
from peer.core.routing.kademlia_records import (
    MAX_VALIDITY_S,
    PROVIDER_TTL_S,
    PointerValidator,
    ProviderStore,
    RecordError,
    RecordStore,
    RepublishSchedule,
    SwarmPointer,
    Validators,
    ValueSearch,
    decode_pointer,
    encode_pointer,
    pointer_key,
    ranked_pointers,
    swarm_topic,
)
from peer.identity import Identity, peer_id_of, signed, verify
from tests.core.routing.world import address, peer_id

RNG = random.Random(3)
OWN = peer_id(RNG)
PEERS = [Contact(peer_id(RNG), (address(RNG),)) for _ in range(8)]


class Numbers:
    """Values are decimal numbers; the larger is better; 13 is never right, and 12 only until time 100."""

    def validate(self, key, value, now):
        if not value.isdigit() or value == b"13":
            raise RecordError("bad_record")
        if value == b"12" and now >= 100:
            raise RecordError("record_expired")

    def is_better(self, key, value, other):
        return int(value) > int(other)


VALIDATORS = Validators({"n": Numbers()})


def kind_of(key: bytes, value: bytes) -> str:
    with pytest.raises(RecordError) as caught:
        RecordStore(OWN, VALIDATORS).put(key, value, 0.0)
    return caught.value.kind


def test_what_is_not_right_is_refused():
    assert kind_of(b"/n/a", b"13") == "bad_record"
    assert kind_of(b"/m/a", b"1") == "unknown_namespace"
    assert kind_of(b"n/a", b"1") == "unknown_namespace"
    assert kind_of(b"/n", b"1") == "unknown_namespace"
    assert kind_of(b"\xff/\xff/a", b"1") == "unknown_namespace"
    assert kind_of(b"/n/a", b"1" * 5000) == "record_too_large"
    assert kind_of(b"/n/" + b"a" * 300, b"1") == "record_too_large"


def test_the_better_value_stays_and_a_better_one_replaces_it():
    store = RecordStore(OWN, VALIDATORS)
    assert store.put(b"/n/a", b"5", 0.0)
    assert not store.put(b"/n/a", b"4", 0.0)
    assert store.put(b"/n/a", b"5", 0.0)
    assert store.get(b"/n/a", 0.0) == b"5"
    assert store.put(b"/n/a", b"6", 0.0)
    assert store.get(b"/n/a", 0.0) == b"6"
    assert store.get(b"/n/b", 0.0) is None


def test_an_expired_value_is_gone_and_may_be_replaced_by_a_worse_one():
    store = RecordStore(OWN, VALIDATORS, max_age_s=1000.0)
    store.put(b"/n/a", b"12", 0.0)
    assert store.get(b"/n/a", 99.0) == b"12"
    assert store.get(b"/n/a", 100.0) is None
    assert store.put(b"/n/a", b"1", 100.0)
    store.expire(1100.0)
    assert len(store) == store.num_bytes == 0


@given(st.lists(st.tuples(st.integers(0, 60), st.integers(14, 10**9)), max_size=120))
def test_a_full_store_keeps_the_records_nearest_to_us(entries):
    store = RecordStore(OWN, VALIDATORS, max_records=10, max_bytes=150)
    for number, value in entries:
        store.put(b"/n/%d" % number, b"%d" % value, 0.0)
        assert len(store) <= 10
        assert store.num_bytes <= 150
    keys = {b"/n/%d" % number for number, _ in entries}
    kept = {key for key in keys if store.get(key, 0.0) is not None}
    nearest_lost = min((position_of(k) ^ position_of_peer(OWN) for k in keys - kept), default=2**256)
    # Bytes free again when a long value goes: what is kept is still never farther than what was pushed out last.
    assert not kept or min(position_of(k) ^ position_of_peer(OWN) for k in kept) < nearest_lost
    assert store.num_bytes == sum(len(key) + len(store.get(key, 0.0)) for key in kept)


def test_a_search_finds_the_best_and_knows_who_has_less():
    search = ValueSearch(b"/n/a", VALIDATORS, quorum=2)
    one, other, third, liar = (contact.peer for contact in PEERS[:4])
    search.receive(one, b"4", 0.0)
    assert search.best == b"4"
    search.receive(other, b"7", 0.0)
    search.receive(third, None, 0.0)
    with pytest.raises(RecordError):
        search.receive(liar, b"13", 0.0)
    assert search.best == b"7"
    assert not search.is_enough
    assert search.to_repair() == sorted([one, third, liar])
    search.receive(one, b"7", 0.0)
    assert search.is_enough
    assert ValueSearch(b"/n/a", VALIDATORS).to_repair() == []


# Providers


def test_provider_records_expire_and_are_renewed():
    store = ProviderStore(OWN)
    store.add(b"k", PEERS[0], 0.0)
    store.add(b"k", PEERS[1], 1000.0)
    assert store.get(b"k", 1000.0) == [PEERS[1], PEERS[0]], "the newest first"
    store.add(b"k", PEERS[0], 2000.0)
    assert store.get(b"k", 2000.0 + PROVIDER_TTL_S - 1) == [PEERS[0]]
    store.expire(2000.0 + PROVIDER_TTL_S)
    assert len(store) == 0
    assert store.get(b"k", 0.0) == []


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 7)), max_size=150))
def test_provider_records_are_bounded_by_key_by_provider_and_in_all(entries):
    store = ProviderStore(OWN, max_per_key=3, max_per_provider=5, max_records=12)
    for now, (key, number) in enumerate(entries):
        store.add(b"%d" % key, PEERS[number], float(now))
    found = {key: store.get(b"%d" % key, 0.0) for key in range(21)}
    assert len(store) == sum(map(len, found.values())) <= 12
    assert all(len(contacts) <= 3 for contacts in found.values())
    for contact in PEERS:
        assert sum(contact in contacts for contacts in found.values()) <= 5


def test_a_provider_that_has_announced_enough_is_refused_until_something_expires():
    store = ProviderStore(OWN, max_per_provider=2, ttl_s=10.0)
    assert store.add(b"a", PEERS[0], 0.0)
    assert store.add(b"b", PEERS[0], 5.0)
    assert not store.add(b"c", PEERS[0], 6.0)
    assert store.add(b"c", PEERS[1], 6.0)
    assert store.add(b"a", PEERS[0], 6.0), "known already"
    store.expire(15.0)
    assert store.add(b"c", PEERS[0], 15.0)


# Whereabouts


def test_whereabouts_are_bounded_and_forgotten():
    known = AddressCache(max_peers=2, ttl_s=100.0)
    for contact in PEERS[:3]:
        known.note(contact, 0.0)
    assert known.of(PEERS[0].peer, 0.0) is None
    assert known.of(PEERS[2].peer, 99.0) == PEERS[2]
    assert known.of_bytes(peer_id_bytes(PEERS[2].peer), 99.0) == PEERS[2]
    assert known.of_bytes(b"nobody", 0.0) is None
    known.note(Contact(PEERS[2].peer), 99.0)
    assert known.of(PEERS[2].peer, 99.0) is None
    assert known.of(PEERS[1].peer, 100.0) is None
    assert len(known) == 0


# Peer ids


def test_peer_ids_are_ed25519_keys_or_hashes_of_keys():
    hashed = "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N"
    assert [peer_id_text(peer_id_bytes(peer)) for peer in (OWN, hashed)] == [OWN, hashed]
    for text in ("", "x" * 100, hashed[:-1], OWN[:-1], "0OIl"):
        with pytest.raises(ValueError):  # noqa: PT011  # base58's own messages differ
            peer_id_bytes(text)
    with pytest.raises(ValueError, match="not the id"):
        peer_id_text(bytes(38))
    with pytest.raises(ValueError, match="addresses"):
        Contact(OWN, ("/ip4/9.9.9.9/tcp/1",) * 9)


# Publications


def test_what_is_published_is_due_at_once_and_again_each_interval():
    due = RepublishSchedule(100.0, random.Random(1))
    assert due.get_timer() is None
    assert due.add(b"a", 0.0)
    assert due.next_due(0.0) == b"a"
    due.done(b"a", 0.0, is_published=True)
    assert due.next_due(89.0) is None
    assert 90.0 <= due.get_timer() <= 100.0
    assert due.next_due(100.0) == b"a"
    due.remove(b"a")
    due.done(b"a", 100.0, is_published=True)
    assert b"a" not in due
    assert due.next_due(1e9) is None


def test_what_failed_is_tried_again_sooner_and_with_patience():
    due = RepublishSchedule(100_000.0, random.Random(1))
    due.add(b"a", 0.0)
    waits = []
    now = 0.0
    for _ in range(8):
        due.done(b"a", now, is_published=False)
        waits.append(due.get_timer() - now)
        now = due.get_timer()
    assert 15 <= waits[0] <= 30
    assert 450 <= waits[-1] <= 900
    due.done(b"a", now, is_published=True)
    due.hurry(now + 5)
    assert due.next_due(now + 5) == b"a"


def test_only_so_much_is_published():
    due = RepublishSchedule(100.0, random.Random(1), max_keys=2)
    assert due.add(b"a", 0.0)
    assert due.add(b"b", 1.0)
    assert not due.add(b"c", 1.0)
    assert due.add(b"a", 2.0)
    assert len(due) == 2
    assert due.next_due(2.0) == b"b"


# Pointers to a swarm's models: who may write them, and which a newcomer believes.

NOW = 1_000_000.0
SWARM = b"s" * 32
ALICE, BOB = Identity(b"a" * 32), Identity(b"b" * 32)
VALIDATOR = PointerValidator(peer_id_of, verify)


def pointer(identity=ALICE, **changes) -> SwarmPointer:
    unsigned = SwarmPointer(SWARM, b"r" * 32, identity.public_key, round=3, sequence=7, not_after=int(NOW) + 60)
    return signed(identity, msgspec.structs.replace(unsigned, **changes))


KEY = pointer_key(SWARM, ALICE.peer_id)


def refusal(value: bytes, key: bytes = KEY, now: float = NOW) -> str:
    with pytest.raises(RecordError) as caught:
        VALIDATOR.validate(key, value, now)
    return caught.value.kind


def test_the_authors_own_pointer_is_right():
    VALIDATOR.validate(KEY, encode_pointer(pointer()), NOW)
    assert decode_pointer(encode_pointer(pointer())) == pointer()


def test_a_pointer_signed_by_another_key_is_not():
    forged = msgspec.structs.replace(pointer(BOB), author=ALICE.public_key)
    assert refusal(encode_pointer(forged)) == "not_authentic"
    changed = msgspec.structs.replace(pointer(), round=4)
    assert refusal(encode_pointer(changed)) == "not_authentic"
    assert refusal(encode_pointer(msgspec.structs.replace(pointer(), signature=b""))) == "not_authentic"


def test_nobody_writes_under_the_key_of_another_author_or_swarm():
    assert refusal(encode_pointer(pointer(BOB))) == "wrong_key"
    assert refusal(encode_pointer(pointer(swarm=b"t" * 32))) == "wrong_key"
    assert refusal(encode_pointer(pointer()), KEY + b"x") == "wrong_key"


def test_a_pointer_ends_and_none_holds_for_ever():
    assert refusal(encode_pointer(pointer()), now=NOW + 60) == "record_expired"
    assert refusal(encode_pointer(pointer(not_after=int(NOW) + MAX_VALIDITY_S + 700))) == "bad_record"


def test_there_is_one_way_to_write_a_pointer():
    value = encode_pointer(pointer())
    longer = msgspec.msgpack.encode([*msgspec.msgpack.decode(value), 1])
    assert refusal(longer) == "bad_record"
    assert refusal(b"") == "bad_record"
    assert refusal(b"\xc1") == "bad_record"


@given(st.binary(max_size=300))
def test_garbage_is_refused_by_one_error(value):
    assert refusal(value) in ("bad_record", "wrong_key")


def test_the_higher_sequence_is_better_and_all_agree_on_ties():
    low, high = encode_pointer(pointer()), encode_pointer(pointer(sequence=8, round=1))
    assert VALIDATOR.is_better(KEY, high, low)
    assert not VALIDATOR.is_better(KEY, low, high)
    twin = encode_pointer(pointer(round=9))
    assert VALIDATOR.is_better(KEY, low, twin) != VALIDATOR.is_better(KEY, twin, low)


def test_topics_differ_by_swarm():
    assert swarm_topic(SWARM) != swarm_topic(b"t" * 32)
    assert len(swarm_topic(SWARM)) == 32


# What a newcomer believes


def by(number: int, round: int, root: bytes = b"r", sequence: int = 1) -> SwarmPointer:
    return SwarmPointer(SWARM, root * 32, number.to_bytes(32, "big"), round, sequence, int(NOW) + 60)


def test_the_newest_round_comes_first_and_what_most_point_to_among_equals():
    assert ranked_pointers([]) == []
    assert [p.round for p in ranked_pointers([by(1, 5), by(2, 9)])] == [9, 5]
    found = ranked_pointers([by(1, 5, b"x"), by(2, 5, b"y"), by(3, 5, b"y")])
    assert found[0].root == b"y" * 32


def test_only_the_newest_pointer_of_an_author_counts():
    assert ranked_pointers([by(1, 9, sequence=1), by(1, 2, sequence=2)]) == [by(1, 2, sequence=2)]


@given(st.lists(st.integers(0, 50), min_size=1, max_size=20), st.lists(st.integers(0, 10**9), max_size=9))
def test_a_minority_of_a_third_cannot_invent_a_round(honest, invented):
    invented = invented[: (len(honest) - 1) // 2]
    pointers = [by(n, round) for n, round in enumerate(honest)]
    pointers += [by(100 + n, round) for n, round in enumerate(invented)]
    found = ranked_pointers(pointers)
    assert sorted(p.author for p in found) == sorted(p.author for p in pointers), "none is lost"
    if len(invented) <= (len(pointers) - 1) // 3:
        assert found[0].round <= max(honest)
