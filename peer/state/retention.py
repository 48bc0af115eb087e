"""Decides whose documents a replica keeps."""

from collections.abc import Callable

from peer.core.messages import PublicKey
from peer.identity import peer_id_of
from peer.state.documents import DocumentStore
from peer.state.key_values import KeyValues
from peer.state.schema import STATEMENTS

MAX_STRANGERS = 256  # at most 25 MB on the disk; twice as many until the next check
MAX_FORGOTTEN = 16_384  # 1.5 MB
CHECKS_UNTIL_DEPARTED = (
    60  # checks until a stranger loses its vote: an hour, because a new daemon may not know all members yet
)


class Retention:
    """Decides whose documents the device `own` keeps. `is_member` is true for online and lost members.

    The documents of members are always kept. A stranger's document is kept while it has a ban, an admission or a value
    that still applies. A former member looks the same as a member whose record has not arrived yet. So a limited number
    of strangers' documents is accepted first, and checked later.

    All replicas keep the same `MAX_STRANGERS`: the founders, then those with the smallest keys. Founders come first,
    because a thousand forged authors could otherwise push out their bans.

    Replicas delete at different times. A deleted document is accepted again only if its author rejoins. Otherwise the
    replicas would keep restoring it to each other.
    """

    def __init__(
        self, own: PublicKey, documents: DocumentStore, values: KeyValues, is_member: Callable[[PublicKey], bool]
    ) -> None:
        self._own = own
        self._documents = documents
        self._values = values
        self._is_member = is_member
        # The owner sets these two. `was_member` checks whether a document proves present or past membership.
        self.founders: frozenset[PublicKey] = frozenset()
        self.was_member: Callable[[PublicKey], bool] = lambda _author: True
        self._strangers: set[PublicKey] = set()
        self._num_looks: dict[PublicKey, int] = {}  # consecutive checks that found a kept author to be no member
        self._forgotten: dict[PublicKey, None] = {}

    def takes(self, author: PublicKey) -> bool:
        """Return whether entries of `author` are accepted."""
        if author == self._own or author in self.founders or self._is_member(author):
            return True
        if author in self._forgotten:
            return False
        if author not in self._strangers and len(self._strangers) >= 2 * MAX_STRANGERS:
            return False
        self._strangers.add(author)
        return True

    def departed(self) -> frozenset[PublicKey]:
        """Return the kept authors that have not been members for a long time. They have no vote."""
        return frozenset(author for author, num_looks in self._num_looks.items() if num_looks >= CHECKS_UNTIL_DEPARTED)

    def forget(self) -> list[PublicKey]:
        """Return the authors whose documents can be deleted, and reject their entries from now on."""
        strangers = [a for a in self._documents.authors() if a != self._own and not self._is_member(a)]
        counting = [author for author in strangers if self._counts(author)]
        counting.sort(key=lambda author: (author not in self.founders, author))
        obsolete = sorted(set(strangers).difference(counting[:MAX_STRANGERS]))
        self._strangers = set(strangers).difference(obsolete)
        self._num_looks = {author: self._num_looks.get(author, 0) + 1 for author in self._strangers}
        self._forgotten.update(dict.fromkeys(obsolete))
        for author in list(self._forgotten)[: max(0, len(self._forgotten) - MAX_FORGOTTEN)]:
            del self._forgotten[author]
        return obsolete

    def _counts(self, author: PublicKey) -> bool:
        """Return whether a document has a statement or a value that still applies to the swarm."""
        if not self.was_member(author):
            return False
        own = ("allowed", peer_id_of(author))  # the author's own grants do not count
        return any(
            (root in STATEMENTS and (root, key) != own) or (root == "kv" and self._values.is_current(author, key))
            for root, key in self._documents.entries(author)
        )
