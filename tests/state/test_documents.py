"""Documents: which updates they accept, and what changes when they do."""

import json
import random
from collections.abc import Callable

import pytest
from pycrdt import Array, Doc, Map, Text

from peer.core.messages import PublicKey
from peer.core.replication.chains import MAX_BODY_BYTES, Envelope
from peer.state.documents import MAX_DOCUMENT_BYTES, Changes, DocumentStore, MalformedUpdateError, check_form, client_of
from peer.state.schema import MAX_DEPTH, MAX_KEY_LENGTH, MAX_KEYS, MAX_VALUE_BYTES, TimestampCorrection
from tests.state.authors import Author


def kv(value: object, at: int = 0) -> str:
    return json.dumps([value, at])


def test_each_author_has_a_document_and_entries_change_it() -> None:
    heard: list[tuple[PublicKey, Changes]] = []
    documents = DocumentStore(lambda author, changes: heard.append((author, dict(changes))))
    ada, bob = Author("ada"), Author("bob")
    for entry in (
        ada.write({("kv", "x"): kv(1), ("member", "name"): '"Ada"'}),
        bob.write({("kv", "x"): kv(2)}),
        ada.write({("kv", "x"): None, ("kv", "y"): kv("é")}),
    ):
        assert documents.apply(entry) == ""
    assert documents.entries(ada.key) == {("kv", "y"): kv("é"), ("member", "name"): '"Ada"'}
    assert documents.entries(bob.key) == {("kv", "x"): kv(2)}
    documents.forget(ada.key)
    documents.forget(ada.key)
    assert documents.entries(ada.key) == {}
    assert list(documents.authors()) == [bob.key]
    assert heard == [
        (ada.key, {("kv", "x"): kv(1), ("member", "name"): '"Ada"'}),
        (bob.key, {("kv", "x"): kv(2)}),
        (ada.key, {("kv", "x"): None, ("kv", "y"): kv("é")}),
        (ada.key, {("kv", "y"): None, ("member", "name"): None}),
    ]


@pytest.mark.parametrize(
    ("root", "key", "text", "reason"),
    [
        ("kv", "", kv(1), "unknown_key"),
        ("kv", "a" * (MAX_KEY_LENGTH + 1), kv(1), "unknown_key"),
        ("kv", "a\nb", kv(1), "unknown_key"),
        ("kv", "\x1b[31m", kv(1), "unknown_key"),
        ("member", "other", "1", "unknown_key"),
        ("kv", "a", "", "bad_value"),
        ("kv", "a", "[NaN, 0]", "bad_value"),
        ("kv", "a", "[1]", "bad_value"),
        ("kv", "a", '["\\ud800", 0]', "bad_value"),
        ("kv", "a", kv("x" * MAX_VALUE_BYTES), "value_too_long"),
        ("kv", "a", kv("é" * (MAX_VALUE_BYTES // 2 - 2)).replace("\\u00e9", "é"), "value_too_long"),
        ("kv", "a", "[" * MAX_DEPTH + "1" + "]" * MAX_DEPTH, "bad_value"),
        ("kv", "a", "[" * (MAX_DEPTH + 1) + "1" + "]" * (MAX_DEPTH + 1), "value_too_deep"),
        ("kv", "a", '["' + '\\"' * 2 + '",' + "[" * 2000 + "]" * 2000 + "]", "value_too_deep"),
        ("kv", "a", kv(1, at=99), "from_the_future"),
        ("bans", "p", '{"reason": "", "with_invited": false, "at": 99}', "from_the_future"),
        ("admitted", "i/p", "99", "from_the_future"),
        ("bench", "accuracy", '{"round": -1, "value": 0.5}', "bad_value"),
        ("bench", "accuracy", '{"round": 1, "value": 0.5, "more": 1}', "bad_value"),
        ("meta", "schema", "2", "bad_value"),
        ("member", "name", '"' + "x" * 65 + '"', "bad_value"),
    ],
)
def test_what_may_not_stand_there_is_refused_and_nothing_changes(root: str, key: str, text: str, reason: str) -> None:
    documents, ada = DocumentStore(), Author("ada")
    documents.apply(ada.write({("kv", "x"): kv(1), ("kv", "y"): kv(1)}))
    before = documents._documents[ada.key]
    body = ada.documents.draft(ada.key, {("kv", "x"): kv(2), ("kv", "y"): None, (root, key): text})
    assert documents.apply(ada.entry(body, at=98)) == reason
    assert documents._documents[ada.key] is before
    assert documents.apply(ada.write({("kv", "x"): kv(3)})) == "", "the author goes on"


def test_of_some_maps_there_are_few_keys() -> None:
    documents, ada = DocumentStore(), Author("ada")
    figure = '{"round": 1, "value": 0.5}'
    full: Changes = {("bench", f"{place}"): figure for place in range(MAX_KEYS["bench"])}
    assert documents.apply(ada.write(full)) == ""
    assert documents.apply(ada.entry(ada.documents.draft(ada.key, {("bench", "more"): figure}))) == "too_many_keys"
    assert documents.apply(ada.write({("bench", "more"): figure, ("bench", "0"): None})) == ""


def test_a_document_fits_into_a_checkpoint_however_it_came_about() -> None:
    documents, ada = DocumentStore(), Author("ada")
    rng = random.Random(1)
    reason, count = "", 0
    while not reason:
        count += 1
        changes: Changes = {("kv", f"é{count}-{place}"): kv("x" * rng.randrange(30)) for place in range(20)}
        reason = documents.apply(ada.entry(ada.documents.draft(ada.key, changes)))
        if not reason:
            ada.write(changes)
    assert reason == "document_too_large"
    checkpoint = ada.documents.draft_checkpoint(ada.key, {}, TimestampCorrection(10**6))
    assert 0.7 * MAX_DOCUMENT_BYTES < len(checkpoint) <= MAX_BODY_BYTES


def test_loading_gives_the_same_documents_and_names_those_that_are_none() -> None:
    ada, bob, eve = Author("ada"), Author("bob"), Author("eve")
    entries = [ada.write({("kv", f"{step % 5}"): kv(step)}, is_checkpoint=step % 30 == 20) for step in range(50)]
    entries += [bob.write({("kv", "x"): kv(1)}), bob.write({("kv", "x"): None}), eve.entry(b"\0"), eve.entry(b"\0\0")]
    one_by_one, heard = DocumentStore(), list[PublicKey]()
    for entry in entries[:-2]:
        one_by_one.apply(entry)
    at_once = DocumentStore(lambda author, _: heard.append(author))
    with at_once.loading() as useless:
        assert {at_once.apply(entry) for entry in entries} == {""}
    assert at_once._documents == one_by_one._documents
    assert useless == [eve.key]
    assert heard == [ada.key, bob.key]
    assert at_once.apply(ada.write({("kv", "0"): kv("after")})) == ""


def test_a_checkpoint_is_the_same_document_without_its_history() -> None:
    documents, ada = DocumentStore(), Author("ada")
    for step in range(300):
        documents.apply(ada.write({("kv", f"{step % 5}"): kv(step)}))
    before = documents.entries(ada.key)
    grown = len(documents._documents[ada.key].state)
    changes: Changes = {("kv", "0"): None, ("kv", "new"): kv("x")}
    checkpoint = ada.write(changes, is_checkpoint=True)
    for replica in (documents, newcomer := DocumentStore()):
        assert replica.apply(checkpoint) == ""
        assert replica.entries(ada.key) == {
            **{k: v for k, v in before.items() if k != ("kv", "0")},
            ("kv", "new"): kv("x"),
        }
        assert len(replica._documents[ada.key].state) == len(checkpoint.body) < grown / 10
    following = ada.write({("kv", "1"): kv("after")})
    assert documents.apply(following) == newcomer.apply(following) == ""
    assert documents._documents == newcomer._documents


def test_an_author_whose_clock_was_set_back_goes_on_with_a_checkpoint() -> None:
    documents, ada = DocumentStore(), Author("ada")
    ban = '{"reason":"","with_invited":false,"at":%d}'
    late: Changes = {("kv", "x"): kv([1], at=900), ("bans", "p"): ban % 800, ("admitted", "i/p"): "700"}
    assert documents.apply(ada.write(late, at=1000)) == ""
    checkpoint = ada.write({("kv", "y"): kv(2, at=5)}, is_checkpoint=True, at=10)
    for replica in (documents, DocumentStore()):
        assert replica.apply(checkpoint) == ""
        assert replica.entries(ada.key) == {
            ("kv", "x"): "[[1],10]",
            ("kv", "y"): kv(2, at=5),
            ("bans", "p"): ban % 10,
            ("admitted", "i/p"): "10",
        }
    liar = Author("liar")
    first = liar.write(late, at=1000)
    entry = liar.entry(first.body, is_checkpoint=True, at=10)
    for replica in (documents, DocumentStore()):
        replica.apply(first)
        assert replica.apply(entry) == "from_the_future", "also where the same was there before"


def test_an_update_of_another_document_or_out_of_order_is_refused() -> None:
    documents, ada, bob = DocumentStore(), Author("ada"), Author("bob")
    first, second = ada.write({("kv", "x"): kv(1)}), ada.write({("kv", "x"): kv(2)})
    assert documents.apply(bob.entry(first.body)) == "another_client"
    assert documents.apply(second) == "gap_or_overlap"
    assert documents.apply(first) == documents.apply(second) == ""
    assert documents.apply(first) == "gap_or_overlap"
    assert documents.apply(ada.entry(second.body, is_checkpoint=True)) == "gap_or_overlap"


def test_replicas_agree_whatever_an_author_writes() -> None:
    """Entries of any kind; one replica sees all, one starts anew from time to time with what the first one kept."""
    rng = random.Random(4)
    steady, ada = DocumentStore(), Author("ada")
    kept: list[Envelope] = []
    reasons = set()
    for step in range(300):
        key, value = rng.choice(["x", "y", ""]), rng.choice([kv(step), kv(1, at=10**6), "x" * 5000])
        if rng.random() < 0.5:
            item = new_key(b"kv", key.encode(), value.encode())
            clock = steady._documents[ada.key].clock if kept else 0
            entry = ada.entry(update(item, clock=clock, client=client_of(ada.key)), at=step + 1)
        else:
            entry = ada.entry(ada.documents.draft(ada.key, {("kv", key): value}), at=step + 1)
        again = DocumentStore()
        assert [again.apply(one) for one in kept] == [""] * len(kept)
        reason = steady.apply(entry)
        assert again.apply(entry) == reason
        assert again._documents == steady._documents
        reasons.add(reason)
        if not reason:
            ada.documents.apply(entry)
            kept.append(entry)
        if len(kept) > 20:
            kept = [ada.write({}, is_checkpoint=True)]
            assert steady.apply(kept[0]) == ""
    assert reasons == {"", "unknown_key", "value_too_long", "from_the_future"}


# What Yjs is never shown, and that what an honest author makes passes.


CLIENT = 123_456_789
ROOTS = ("kv", "bench")


def number(value: int) -> bytes:
    digits = b""
    while value > 127:
        digits += bytes([value & 127 | 128])
        value >>= 7
    return digits + bytes([value])


def text(value: bytes) -> bytes:
    return number(len(value)) + value


def new_key(root: bytes = b"kv", key: bytes = b"a", value: bytes = b"x") -> bytes:
    return b"\x28\x01" + text(root) + text(key) + b"\x01w" + text(value)


def known_key(origin: int, value: bytes = b"x", client: int = CLIENT) -> bytes:
    return b"\xa8" + number(client) + number(origin) + b"\x01w" + text(value)


def update(*items: bytes, clock: int = 0, client: int = CLIENT, deletions: bytes = b"\0") -> bytes:
    head = b"\x01" + number(len(items)) + number(client) + number(clock) if items else b"\0"
    return head + b"".join(items) + deletions


def deletions(*ranges: tuple[int, int], client: int = CLIENT) -> bytes:
    return b"\x01" + number(client) + number(len(ranges)) + b"".join(number(a) + number(b) for a, b in ranges)


def check(data: bytes, clock: int = 0) -> int:
    return check_form(data, client=CLIENT, clock=clock, roots=ROOTS)


def test_an_honest_author_passes_whatever_it_writes() -> None:
    rng = random.Random(1)
    doc, updates, clock = Doc[Map[str]](client_id=CLIENT), list[bytes](), 0
    subscription = doc.observe(lambda event: updates.append(event.update))
    for step in range(1000):
        with doc.transaction():
            for root in ROOTS:
                map_ = doc.get(root, type=Map)
                for key in rng.sample("abcdeé", rng.randrange(4)):
                    if key in map_ and rng.random() < 0.4:
                        del map_[key]
                    else:
                        map_[key] = f"{step}" * rng.randrange(50)
        while updates:
            clock = check(updates.pop(), clock)
    doc.unobserve(subscription)
    assert clock > 1000
    assert doc.get_state() == b"\x01" + number(CLIENT) + number(clock)


@pytest.mark.parametrize(
    ("write", "reason"),
    [
        (lambda doc: doc.get("other", type=Map).update({"a": "x"}), "unknown_root"),
        (lambda doc: doc.get("kv", type=Map).update({"a": 1}), "not_a_text"),
        (lambda doc: doc.get("kv", type=Map).update({"a": ["x"]}), "not_a_text"),
        (lambda doc: doc.get("kv", type=Map).update({"a": Map({"b": "x"})}), "unknown_item"),
        (lambda doc: doc.get("kv", type=Map).update({"a": Doc()}), "unknown_item"),
        (lambda doc: doc.get("kv", type=Array).append("x"), "unknown_item"),
        (lambda doc: doc.get("kv", type=Text).insert(0, "x"), "unknown_item"),
    ],
    ids=["root", "number", "list", "nested", "subdocument", "array", "text"],
)
def test_other_types_are_refused(write: Callable[[Doc[Map[str]]], None], reason: str) -> None:
    doc = Doc[Map[str]](client_id=CLIENT)
    write(doc)
    with pytest.raises(MalformedUpdateError, match=f"^{reason}$"):
        check(doc.get_update())


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "cut_short"),
        (update(new_key())[:-3], "cut_short"),
        (update(new_key()) + b"\0", "bytes_after_the_end"),
        (b"\x80\x80\x80\x13\x84\x01\x01\xff\xff\xff\xff\x07\xc8", "several_clients"),  # 13 bytes, 200 MB
        (b"\x01" + number(2**31) + number(CLIENT) + b"\0", "cut_short"),
        (b"\x01\x01" + number(CLIENT) + b"\0\x28\x01" + number(2**34), "text_too_long"),
        (update(new_key(), client=5), "another_client"),
        (update(new_key(), clock=1), "gap_or_overlap"),
        (update(b"\0" + number(2**32 - 1)), "unknown_item"),  # collected garbage of any length
        (update(b"\x0a" + number(2**32 - 1)), "unknown_item"),  # a gap of any length
        (update(b"\x21\x01\x02kv\x01a" + number(2**32 - 1)), "unknown_item"),  # deleted, of any length
        (update(b"\x28\x01\x02kv\x01a\x01" + b"u\x01" * 16_000 + b"~"), "not_a_text"),  # overflows the stack
        (update(b"\x28\x01\x02kv\x01a\x02wxwy"), "not_a_text"),
        (update(known_key(0)), "unknown_origin"),
        (update(new_key(), known_key(0, client=5)), "unknown_origin"),
        (update(new_key(), new_key()), "written_twice"),
        (update(new_key(), known_key(0), known_key(0)), "written_twice"),
        (update(new_key(value=b"\xff")), "not_utf8"),
        (update(new_key(key=b"\xed\xa0\x80")), "not_utf8"),
        (update(deletions=deletions((0, 1))), "bad_deletion"),
        (update(new_key(), deletions=deletions((0, 0))), "bad_deletion"),
        (update(new_key(), deletions=deletions((0, 1), (0, 1))), "bad_deletion"),
        (update(new_key(), deletions=deletions((0, 1), client=5)), "another_client"),
        (update(new_key(), deletions=b"\x02"), "several_clients"),
        (b"\x01\x81\x00" + update(new_key())[2:], "bad_number"),  # 1, in two bytes
        (b"\xff" * 20, "bad_number"),
    ],
)
def test_what_would_harm_or_confuse_yjs_is_refused(data: bytes, reason: str) -> None:
    with pytest.raises(MalformedUpdateError, match=f"^{reason}$"):
        check(data)


def arbitrary(rng: random.Random, clock: int) -> bytes:
    """An update of the right form that no honest author makes."""
    places: list[int | str] = []
    items = []
    for item in range(clock, clock + rng.choice([0, 1, 2, 5, 30])):
        place: int | str = rng.randrange(item) if item and rng.random() < 0.7 else f"{rng.randrange(40)}"
        if place in places:
            break
        places.append(place)
        value = bytes(rng.choice(b"xyz") for _ in range(rng.randrange(9)))
        items.append(known_key(place, value) if isinstance(place, int) else new_key(key=place.encode(), value=value))
    ends = sorted(rng.sample(range(clock + len(items) + 1), min(clock + len(items) + 1, 2 * rng.randrange(4))))
    ranges = [(start, end - start) for start, end in zip(ends[::2], ends[1::2], strict=False)]
    return update(*items, clock=clock, deletions=deletions(*ranges) if ranges else b"\0")


def read(doc: Doc[Map[str]]) -> dict[str, object]:
    return {root: doc.get(root, type=Map).to_py() for root in ROOTS}


def test_whatever_has_the_form_is_taken_by_yjs_whole_and_alike() -> None:
    """No panic, nothing pending, and a document made of its own encoding goes on as the first one does."""
    rng = random.Random(2)
    for _ in range(300):
        whole, state, clock = Doc[Map[str]](), b"\0\0", 0
        for _ in range(8):
            data = arbitrary(rng, clock)
            clock = check(data, clock)
            whole.apply_update(data)
            copy = Doc[Map[str]]()
            copy.apply_update(state)
            copy.apply_update(data)
            state = copy.get_update()
            assert read(copy) == read(whole)
            assert whole.get_state() == (b"\x01" + number(CLIENT) + number(clock) if clock else b"\0")


def test_mutated_updates_are_refused_or_harmless() -> None:
    rng = random.Random(3)
    outcomes = set()
    for _ in range(5000):
        data = bytearray(update(new_key(), new_key(key=b"b"), known_key(0), deletions=deletions((0, 1))))
        for _ in range(rng.choice([1, 1, 2, 5])):
            place = rng.randrange(len(data))
            data[place : place + rng.randrange(3)] = bytes(rng.randrange(256) for _ in range(rng.randrange(3)))
        try:
            check(bytes(data))
        except MalformedUpdateError as error:
            outcomes.add(str(error))
            continue
        Doc[Map[str]]().apply_update(bytes(data))
        outcomes.add("taken")
    assert len(outcomes) > 8
    assert "taken" in outcomes
