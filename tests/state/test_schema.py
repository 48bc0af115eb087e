"""The key-value store that all documents form together."""

from __future__ import annotations

from itertools import permutations

from peer.core.hybrid_clock import LOGICAL_BITS
from peer.state.key_values import DELETED_MS, OVERTAKEN_MS, KeyValues, Standing
from peer.state.schema import Written

WEEK = DELETED_MS << LOGICAL_BITS
DAY = OVERTAKEN_MS << LOGICAL_BITS


def test_the_latest_stands_and_of_two_at_once_the_larger_key() -> None:
    said = [(b"a", Written(1, 5)), (b"b", Written(2, 7)), (b"c", Written(3, 7)), (b"d", Written(4, 6))]
    for order in permutations(said):
        values = KeyValues()
        for author, written in order:
            values.write(author, "x", written)
        assert values.get("x") == Standing(3, 7, b"c")
        assert values.stands(b"c", "x")
        assert not values.stands(b"b", "x")


def test_what_was_deleted_is_not_listed_but_stands_against_older_values() -> None:
    values = KeyValues()
    heard: list[tuple[str, Standing | None]] = []
    values.listeners[lambda key, standing: heard.append((key, standing))] = None
    values.write(b"a", "x", Written(1, 1))
    values.write(b"b", "x", Written(None, 2))
    values.write(b"a", "x", Written(1, 1))
    assert values.all() == {}
    assert values.get("x") == Standing(None, 2, b"b")
    values.write(b"b", "x", None)
    values.write(b"a", "x", None)
    values.write(b"a", "x", None)
    assert values.get("x") is None
    assert heard == [
        ("x", Standing(1, 1, b"a")),
        ("x", Standing(None, 2, b"b")),
        ("x", Standing(1, 1, b"a")),
        ("x", None),
    ]


def test_an_author_takes_out_what_was_overtaken_after_a_day_and_deletions_when_all_have_heard() -> None:
    values = KeyValues()
    values.write(b"a", "old", Written(1, 1))
    values.write(b"b", "old", Written(2, 2))
    values.write(b"a", "gone", Written(None, 3))
    values.write(b"a", "still there", Written(None, 3))
    values.write(b"b", "still there", Written(1, 1))
    assert values.needless(b"a", 4) == []
    assert values.needless(b"a", 4, needs_room=True) == ["old", "gone"]
    assert values.needless(b"a", 4 + DAY) == ["old"]
    assert values.needless(b"b", 4 + DAY) == ["still there"]
    assert values.needless(b"a", 4 + 2 * WEEK) == ["old", "gone"]


def test_what_a_banned_member_has_overwritten_is_back() -> None:
    values = KeyValues()
    heard: list[tuple[str, Standing | None]] = []
    values.write(b"a", "x", Written(1, 1))
    values.write(b"eve", "x", Written(None, 2))
    values.write(b"eve", "y", Written("spam", 2))
    values.listeners[lambda key, standing: heard.append((key, standing))] = None
    values.ban(frozenset({b"eve"}))
    assert heard == [("x", Standing(1, 1, b"a")), ("y", None)]
    assert list(values.all()) == ["x"]
    assert not values.stands(b"eve", "y"), "so nobody keeps its document for that"
    assert values.needless(b"eve", 4 + 2 * WEEK) == ["x"]
    values.ban(frozenset())
    assert values.all().keys() == {"y"}
