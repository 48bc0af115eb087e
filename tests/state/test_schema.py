"""The key-value store that all documents form together."""

from itertools import permutations

from peer.core.hybrid_clock import LOGICAL_BITS
from peer.state.key_values import DELETED_MS, OVERWRITTEN_MS, CurrentValue, KeyValues
from peer.state.schema import UserValue

WEEK = DELETED_MS << LOGICAL_BITS
DAY = OVERWRITTEN_MS << LOGICAL_BITS


def test_the_latest_stands_and_of_two_at_once_the_larger_key() -> None:
    said = [(b"a", UserValue(1, 5)), (b"b", UserValue(2, 7)), (b"c", UserValue(3, 7)), (b"d", UserValue(4, 6))]
    for order in permutations(said):
        values = KeyValues()
        for author, written in order:
            values.write(author, "x", written)
        assert values.get("x") == CurrentValue(3, 7, b"c")
        assert values.is_current(b"c", "x")
        assert not values.is_current(b"b", "x")


def test_what_was_deleted_is_not_listed_but_stands_against_older_values() -> None:
    values = KeyValues()
    heard: list[tuple[str, CurrentValue | None]] = []
    values.listeners[lambda key, standing: heard.append((key, standing))] = None
    values.write(b"a", "x", UserValue(1, 1))
    values.write(b"b", "x", UserValue(None, 2))
    values.write(b"a", "x", UserValue(1, 1))
    assert values.all() == {}
    assert values.get("x") == CurrentValue(None, 2, b"b")
    values.write(b"b", "x", None)
    values.write(b"a", "x", None)
    values.write(b"a", "x", None)
    assert values.get("x") is None
    assert heard == [
        ("x", CurrentValue(1, 1, b"a")),
        ("x", CurrentValue(None, 2, b"b")),
        ("x", CurrentValue(1, 1, b"a")),
        ("x", None),
    ]


def test_an_author_takes_out_what_was_overtaken_after_a_day_and_deletions_when_all_have_heard() -> None:
    values = KeyValues()
    values.write(b"a", "old", UserValue(1, 1))
    values.write(b"b", "old", UserValue(2, 2))
    values.write(b"a", "gone", UserValue(None, 3))
    values.write(b"a", "still there", UserValue(None, 3))
    values.write(b"b", "still there", UserValue(1, 1))
    assert values.obsolete(b"a", 4) == []
    assert values.obsolete(b"a", 4, needs_room=True) == ["old", "gone"]
    assert values.obsolete(b"a", 4 + DAY) == ["old"]
    assert values.obsolete(b"b", 4 + DAY) == ["still there"]
    assert values.obsolete(b"a", 4 + 2 * WEEK) == ["old", "gone"]


def test_what_a_banned_member_has_overwritten_is_back() -> None:
    values = KeyValues()
    heard: list[tuple[str, CurrentValue | None]] = []
    values.write(b"a", "x", UserValue(1, 1))
    values.write(b"eve", "x", UserValue(None, 2))
    values.write(b"eve", "y", UserValue("spam", 2))
    values.listeners[lambda key, standing: heard.append((key, standing))] = None
    values.ban(frozenset({b"eve"}))
    assert heard == [("x", CurrentValue(1, 1, b"a")), ("y", None)]
    assert list(values.all()) == ["x"]
    assert not values.is_current(b"eve", "y"), "so nobody keeps its document for that"
    assert values.obsolete(b"eve", 4 + 2 * WEEK) == ["x"]
    values.ban(frozenset())
    assert values.all().keys() == {"y"}
