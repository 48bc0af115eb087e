"""Shares the 32 kB of this device's document among its writers, so that the posts about versions always fit.

    writer                                   rule
    the user's values                        must leave `RESERVED_BYTES` free
    statements: bans, tickets and settings   must leave room for the posts, if the document has any
    posts about versions, and small figures  may fill the document
    evaluations                              use the free room; after a deletion, the device signs shorter ones
    histograms and scores of neighbours      use the free room, and are deleted first

A device applies these rules only to its own document, and accepts full documents from others.
"""

from collections.abc import Callable, Collection

from peer.errors import StateError
from peer.state.documents import ITEM_BYTES, MAX_DOCUMENT_BYTES, Changes, Key, document_bytes
from peer.state.schema import CONTRIBUTION_PREFIX, MAX_KEYS, POST_PREFIX, STATEMENTS, Entries, read

RESERVED_BYTES = 4 * 1024
VALUES_BYTES = MAX_DOCUMENT_BYTES - RESERVED_BYTES
WARNING_SHARE = 0.8

# The largest form of all posts, with the shortest evaluations. Some posts name members.
POSTS_BYTES, POSTS_BYTES_PER_MEMBER, MAX_POSTS_BYTES = 12 * 1024, 48, 16 * 1024 + 512
# The usual posts of a small swarm. A few statements need to leave only this, so that full values never prevent a ban.
MIN_POSTS_BYTES = 2560


def applied(present: Entries, changes: Changes) -> Entries:
    """Return the document after these changes."""
    return {key: text for key, text in {**present, **changes}.items() if text is not None}


def fitted(present: Entries, changes: Changes, num_members: int) -> Changes:
    """Return the changes, with the deletions that make room for them. Raises `StateError` if they do not fit."""
    if not changes:  # an empty write waits for the members, and is frequent
        return changes
    after = applied(present, changes)
    if not leaves_reserve(present, changes) or not _leaves_room_for_posts(present, after, num_members):
        raise StateError(_why_full(after))
    deleted = dict.fromkeys(_surplus_scores(after))
    histograms = [key for key in after if is_histogram(key)]
    scores = [key for key in after if _is_score(key)]
    evaluations = [key for key in after if _is_evaluation(key) and key not in changes]
    for dispensable in ([], histograms, scores, evaluations):
        deleted |= dict.fromkeys(dispensable)
        if document_bytes(applied(after, deleted)) <= MAX_DOCUMENT_BYTES:
            return {**changes, **deleted}
    raise StateError(_why_full(after))


def room_for_posts(entries: Entries) -> int:
    """Return the bytes that all posts together may have in this document."""
    return MAX_DOCUMENT_BYTES - _bytes_of(entries, lambda key: not (_is_post(key) or _is_dispensable(key)))


def room_for_evaluations(entries: Entries) -> int:
    """Return the bytes that all evaluations together may have in this document."""
    return MAX_DOCUMENT_BYTES - _bytes_of(entries, lambda key: not _is_dispensable(key))


def leaves_reserve(present: Entries, changes: Changes) -> bool:
    """Return whether these changes leave `RESERVED_BYTES` free, or at least do not enlarge the user's values."""
    after = applied(present, changes)
    return room_for_evaluations(after) >= RESERVED_BYTES or _value_bytes(after) <= _value_bytes(present)


def is_nearly_full(entries: Entries, removable: Collection[str]) -> bool:
    """Return whether the user's values fill `WARNING_SHARE` of their room, not counting the `removable` keys."""
    values = _bytes_of(entries, lambda key: key[0] == "kv" and key[1] not in removable)
    others = _bytes_of(entries, lambda key: key[0] != "kv" and not _is_dispensable(key))
    return values > 0 and values >= WARNING_SHARE * (VALUES_BYTES - others)


def is_histogram(key: Key) -> bool:
    """Return whether a key is that of a histogram of the model's scores."""
    return key[0] == "scores"


def _leaves_room_for_posts(present: Entries, after: Entries, num_members: int) -> bool:
    statement_bytes = _bytes_of(after, _is_statement)
    if statement_bytes <= _bytes_of(present, _is_statement) or not any(map(_is_post, after)):
        return True
    if statement_bytes <= RESERVED_BYTES:
        return room_for_posts(after) >= MIN_POSTS_BYTES
    return room_for_posts(after) >= min(MAX_POSTS_BYTES, POSTS_BYTES + POSTS_BYTES_PER_MEMBER * num_members)


def _surplus_scores(entries: Entries) -> list[Key]:
    """Return the oldest scores of neighbours for which the map `bench` has no keys left."""
    surplus = sum(root == "bench" for root, _ in entries) - MAX_KEYS["bench"]
    if surplus <= 0:
        return []
    by_age = sorted((read(*key, text).round, key) for key, text in entries.items() if _is_score(key))
    return [key for _, key in by_age[:surplus]]


def _why_full(entries: Entries) -> str:
    if _value_bytes(entries) > RESERVED_BYTES:
        return "this device's shared values are at their limit; `murmuration kv delete KEY` makes room"
    return (
        "this device's list of bans, tickets and settings is full; "
        "`murmuration swarm unban PEER` makes room, and another founder has its own list"
    )


def _is_post(key: Key) -> bool:
    return key[0] == "admitted" and key[1].startswith(POST_PREFIX)


def _is_evaluation(key: Key) -> bool:
    return key[0] == "admitted" and key[1].startswith(f"{POST_PREFIX}evaluation/")


def _is_statement(key: Key) -> bool:
    return key[0] in STATEMENTS and not _is_post(key)


def _is_score(key: Key) -> bool:
    return key[0] == "bench" and key[1].startswith(CONTRIBUTION_PREFIX)


def _is_dispensable(key: Key) -> bool:
    return is_histogram(key) or _is_score(key) or _is_evaluation(key)


def _bytes_of(entries: Entries, counts: Callable[[Key], bool]) -> int:
    return document_bytes({key: text for key, text in entries.items() if counts(key)})


def _value_bytes(entries: Entries) -> int:
    """Return the bytes of the users' keys and values. A deletion counts as its key."""
    return sum(
        ITEM_BYTES + len(key.encode()) + (len(text.encode()) if read(root, key, text).value is not None else 0)
        for (root, key), text in entries.items()
        if root == "kv"
    )
