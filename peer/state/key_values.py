"""The key-value store that the documents of all members form together."""

from collections.abc import Callable
from typing import Any, NamedTuple

from peer.core.hybrid_clock import unix_ms
from peer.core.messages import PublicKey
from peer.state.schema import UserValue

DELETED_MS = 7 * 24 * 3600 * 1000  # how long a deletion is kept
OVERWRITTEN_MS = 24 * 3600 * 1000  # how long an author keeps a value that another author has overwritten


class CurrentValue(NamedTuple):
    """The current value of a key."""

    value: Any  # decoded JSON; None: deleted
    at: int  # hybrid logical clock
    author: PublicKey


OnValue = Callable[[str, CurrentValue | None], None]  # called when a key's value changes; None: no document has the key


class KeyValues:
    """The user's keys across all documents: a last-writer-wins map.

    The largest (`at`, author) wins, so the order of arrival does not matter. A deletion is stored as null, because an
    older value of another author would otherwise return. The author removes that null after a week, or when its
    document is full, provided that no other document has the key. An author removes an overwritten value after a day.
    A former member's value can therefore return once, with a device that was offline for longer.

    The values of a banned author are ignored. This restores the values that it overwrote within the last day.
    """

    def __init__(self) -> None:
        self._written: dict[str, dict[PublicKey, UserValue]] = {}
        self._banned: frozenset[PublicKey] = frozenset()
        self.listeners: dict[OnValue, None] = {}

    def ban(self, authors: frozenset[PublicKey]) -> None:
        """Ignore the values of exactly these authors from now on."""
        changed = self._banned ^ authors
        keys = [key for key, by_author in self._written.items() if not changed.isdisjoint(by_author)]
        before = {key: self.get(key) for key in keys}
        self._banned = authors
        for key in keys:
            self._notify(key, before[key])

    def write(self, author: PublicKey, key: str, written: UserValue | None) -> None:
        """Record the value of `key` in the document of `author`. None means that the document lacks the key."""
        before = self.get(key)
        by_author = self._written.setdefault(key, {})
        if written is None:
            by_author.pop(author, None)
        else:
            by_author[author] = written
        if not by_author:
            del self._written[key]
        self._notify(key, before)

    def _notify(self, key: str, before: CurrentValue | None) -> None:
        after = self.get(key)
        if after != before:
            for listener in list(self.listeners):
                listener(key, after)

    def get(self, key: str) -> CurrentValue | None:
        """Return the current value, or None if no document has the key. After a deletion, `value` is None."""
        by_author = self._written.get(key, {})
        if not self._banned.isdisjoint(by_author):
            by_author = {author: by_author[author] for author in by_author.keys() - self._banned}
        if not by_author:
            return None
        author = max(by_author, key=lambda author: (by_author[author].at, author))
        return CurrentValue(by_author[author].value, by_author[author].at, author)

    def all(self) -> dict[str, CurrentValue]:
        """Return the current values, sorted by key, without deletions."""
        found = {key: self.get(key) for key in sorted(self._written)}
        return {key: standing for key, standing in found.items() if standing is not None and standing.value is not None}

    def is_current(self, author: PublicKey, key: str) -> bool:
        """Return whether the current value of `key` is from `author` and is not a deletion."""
        standing = self.get(key)
        return standing is not None and standing.author == author and standing.value is not None

    def obsolete(self, author: PublicKey, now: int, *, needs_room: bool = False) -> list[str]:
        """Return the keys that `author` can remove from its document without changing any current value.

        With `needs_room`, the waiting times `OVERWRITTEN_MS` and `DELETED_MS` do not apply.
        """
        written = [key for key, by_author in self._written.items() if author in by_author]
        return [key for key in written if self._is_obsolete(author, key, unix_ms(now), needs_room=needs_room)]

    def _is_obsolete(self, author: PublicKey, key: str, now_ms: int, *, needs_room: bool) -> bool:
        standing = self.get(key)
        if standing is None:  # the author is banned
            return False
        age_ms = now_ms - unix_ms(standing.at)
        if standing.author != author:
            return needs_room or age_ms >= OVERWRITTEN_MS
        is_old = needs_room or age_ms > DELETED_MS
        return standing.value is None and is_old and len(self._written[key]) == 1
