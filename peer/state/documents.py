"""The documents of the shared state. Each member has one Yjs document, and changes it by publishing signed entries.

An entry is applied to a scratch copy, which replaces the document only if all checks pass. The result depends only on
the entries since the author's last checkpoint, so all replicas accept the same ones.

Between entries, a document is kept as Yjs bytes plus a dict of its content. For a dozen keys the bytes take 0.6 kB,
and a live Yjs object takes 1 to 8 kB (measured).

Yjs (yrs, through pycrdt 0.14) trusts its input. In our measurements, 13 bytes made it allocate 200 MB, an array nested
16,000 deep killed the process, and wrong ids caused a panic. So `check_form` first limits an update to this subset.
It allows one client to write and delete texts under keys of root maps, in order and without gaps:

    update    = 0                                             (nothing written)
              | 1 number client clock item*                   `clock` is the document's next one
                deletions
    item      = 0x28 1 root key content                       a new key
              | 0xA8 client earlier content                   an existing key, given by the clock of an earlier item
    content   = 1 0x77 text
    deletions = 0 | 1 client number (clock length)*           only of existing items

Numbers are varints (base 128, little-endian, shortest form). A text is preceded by its length.

Source: github.com/yjs/yjs, `src/utils/UpdateEncoder.js` and `src/structs/`; the layout is described in its README.
"""

import contextlib
import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec
from pycrdt import Doc, Map

from peer.core.messages import PublicKey
from peer.core.replication.chains import MAX_BODY_BYTES, Envelope
from peer.state.schema import MAX_KEYS, TYPES, Entries, TimestampCorrection, read, with_corrected_time, written_at

ITEM_BYTES = 16  # upper bound on Yjs' overhead for one text, besides its map, key and value
MAX_DOCUMENT_BYTES = MAX_BODY_BYTES - 256  # so that a document fits into one checkpoint
MAX_KEY_BYTES = 256
_NEW_KEY, _KNOWN_KEY = 0x28, 0xA8  # ContentAny (8) with a key (0x20), and with an origin to the left (0x80)
_TEXT = 0x77
_MAX_NUMBER_BYTES = 5  # 35 bits: more than any client, clock or length here

Key = tuple[str, str]  # map, and key within it
Changes = Mapping[Key, str | None]  # None deletes a key
OnChange = Callable[[PublicKey, Changes], None]
_texts = msgspec.json.Decoder(dict[str, str])


class MalformedUpdateError(ValueError):
    """No honest author makes such an update. The message is a snake_case word."""


def check_form(update: bytes, *, client: int, clock: int, roots: Iterable[str]) -> int:
    """Check an update, and return the document's clock after it. Raises `MalformedUpdateError`.

    `client` is the only allowed writer, `clock` is the number of items in the document, and `roots` are its maps.
    The time is linear in the length of `update`.
    """
    reader = _Reader(update)
    num_items = _check_items(reader, client, clock, frozenset(root.encode() for root in roots))
    clock += num_items
    _check_deletions(reader, client, clock)
    if reader.offset != len(update):
        raise MalformedUpdateError("bytes_after_the_end")
    return clock


def _check_items(reader: _Reader, client: int, clock: int, roots: frozenset[bytes]) -> int:
    if not reader.one_or_none("several_clients"):
        return 0
    num_items = reader.number()
    if reader.number() != client:
        raise MalformedUpdateError("another_client")
    if reader.number() != clock:
        raise MalformedUpdateError("gap_or_overlap")
    places = set()  # Yjs takes time quadratic in the number of items that claim one place
    for item in range(clock, clock + num_items):  # a false count only runs into the end of the bytes
        places.add(_check_place(reader, client, item, roots))
        if reader.byte() != 1 or reader.byte() != _TEXT:
            raise MalformedUpdateError("not_a_text")
        reader.text(len(reader.data))
    if len(places) < num_items:
        raise MalformedUpdateError("written_twice")
    return num_items


def _check_place(reader: _Reader, client: int, item: int, roots: frozenset[bytes]) -> tuple[bytes, bytes] | int:
    """Read the next item's position: map and key, or the clock of its predecessor."""
    kind = reader.byte()
    if kind == _NEW_KEY:
        if reader.byte() != 1 or (root := reader.text(MAX_KEY_BYTES)) not in roots:
            raise MalformedUpdateError("unknown_root")
        return root, reader.text(MAX_KEY_BYTES)
    if kind != _KNOWN_KEY:
        raise MalformedUpdateError("unknown_item")
    if reader.number() != client or (origin := reader.number()) >= item:
        raise MalformedUpdateError("unknown_origin")
    return origin


def _check_deletions(reader: _Reader, client: int, clock: int) -> None:
    if not reader.one_or_none("several_clients"):
        return
    if reader.number() != client:
        raise MalformedUpdateError("another_client")
    end = 0
    for _ in range(reader.number()):
        start, length = reader.number(), reader.number()
        if start < end or not length or start + length > clock:
            raise MalformedUpdateError("bad_deletion")
        end = start + length


class _Reader:
    """Reads an update from the front. Raises `MalformedUpdateError` if it ends too early."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0

    def byte(self) -> int:
        if self.offset >= len(self.data):
            raise MalformedUpdateError("cut_short")
        self.offset += 1
        return self.data[self.offset - 1]

    def number(self) -> int:
        if self.offset < len(self.data) and self.data[self.offset] < 0x80:  # fast path for one byte
            self.offset += 1
            return self.data[self.offset - 1]
        value = 0
        for place in range(_MAX_NUMBER_BYTES):
            byte = self.byte()
            value |= (byte & 0x7F) << (7 * place)
            if byte < 0x80:
                if not byte and place:
                    break
                return value
        raise MalformedUpdateError("bad_number")

    def one_or_none(self, otherwise: str) -> bool:
        """Read a number of clients and return whether it is 1.

        More than one raises `MalformedUpdateError(otherwise)`.
        """
        count = self.number()
        if count > 1:
            raise MalformedUpdateError(otherwise)
        return count == 1

    def text(self, max_bytes: int) -> bytes:
        """Read a text and check that it is UTF-8, because Yjs does not."""
        length = self.number()
        if length > max_bytes:
            raise MalformedUpdateError("text_too_long")
        text = self.data[self.offset : self.offset + length]
        if len(text) != length:
            raise MalformedUpdateError("cut_short")
        self.offset += length
        try:
            text.decode()
        except UnicodeDecodeError:
            raise MalformedUpdateError("not_utf8") from None
        return text


class _Document(NamedTuple):
    state: bytes  # the whole document as a Yjs update
    clock: int  # items in it, deleted ones included
    entries: Entries


_EMPTY = _Document(b"\0\0", 0, {})


class DocumentStore:
    """The documents of all authors. `on_change(author, changes)` is called after each change."""

    def __init__(self, on_change: OnChange = lambda _author, _changes: None) -> None:
        self._documents: dict[PublicKey, _Document] = {}
        self._on_change = on_change
        self._trusted: dict[PublicKey, list[Envelope]] | None = None

    def apply(self, envelope: Envelope) -> str:
        """Apply the author's next entry, or a checkpoint.

        Returns "" on success. Otherwise nothing changes, and the result is the reason as a snake_case word.
        """
        if self._trusted is not None:
            entries = self._trusted.setdefault(envelope.author, [])
            entries[:] = [envelope] if envelope.is_checkpoint else [*entries, envelope]
            return ""
        try:
            after, changes = self._after(envelope)
        except ValueError as error:
            return str(error)
        self._documents[envelope.author] = after
        if changes:
            self._on_change(envelope.author, changes)
        return ""

    def rejection_for(self, envelope: Envelope) -> str:
        """Return the result of `apply` without changing anything."""
        try:
            self._after(envelope)
        except ValueError as error:
            return str(error)
        return ""

    def _after(self, envelope: Envelope) -> tuple[_Document, Changes]:
        before = self._documents.get(envelope.author, _EMPTY)
        after = _applied(_EMPTY if envelope.is_checkpoint else before, [envelope])
        changes = _difference(before.entries, after.entries)
        _check(after.entries, after.entries if envelope.is_checkpoint else changes, envelope.at)
        return after, changes

    @contextlib.contextmanager
    def loading(self) -> Iterator[list[PublicKey]]:
        """Load entries that an earlier run accepted. `apply` collects them, and each document is built at the end.

        This takes a fifth of the time. The yielded list then has the authors whose entries this version rejects.
        """
        self._trusted = {}
        useless: list[PublicKey] = []
        yield useless
        trusted, self._trusted = self._trusted, None
        for author, entries in trusted.items():
            try:
                document = _applied(_EMPTY, entries)
                _check(document.entries, document.entries, entries[-1].at)
            except ValueError:
                useless.append(author)
                continue
            self._documents[author] = document
            self._on_change(author, document.entries)

    def forget(self, author: PublicKey) -> None:
        document = self._documents.pop(author, _EMPTY)
        if document.entries:
            self._on_change(author, dict.fromkeys(document.entries))

    def authors(self) -> Collection[PublicKey]:
        return self._documents.keys()

    def entries(self, author: PublicKey) -> Entries:
        return self._documents.get(author, _EMPTY).entries

    def draft(self, author: PublicKey, changes: Changes) -> bytes:
        """Return the Yjs update for these changes, without applying it."""
        document = self._documents.get(author, _EMPTY)
        updates: list[bytes] = []
        scratch = _doc(author, document.state)
        subscription = scratch.observe(lambda event: updates.append(event.update))
        _write(scratch, changes, document.entries)
        scratch.unobserve(subscription)
        return updates[0] if updates else _EMPTY.state

    def draft_checkpoint(self, author: PublicKey, changes: Changes, dates: TimestampCorrection) -> bytes:
        """Return an update that rebuilds the document with these changes and without history.

        `dates` corrects the timestamps of the unchanged values.
        """
        old = {key: with_corrected_time(key[0], text, dates) for key, text in self.entries(author).items()}
        entries: Changes = {**old, **changes}
        fresh = _doc(author, _EMPTY.state)
        _write(fresh, dict(sorted(entries.items())), {})
        return fresh.get_update()


def client_of(author: PublicKey) -> int:
    """Return an author's Yjs client id. It has 28 bits, so its varint takes at most four bytes."""
    return int.from_bytes(hashlib.sha256(author).digest()[:4]) >> 4


def _doc(author: PublicKey, state: bytes) -> Doc[Map[str]]:
    doc: Doc[Map[str]] = Doc(client_id=client_of(author))
    doc.apply_update(state)
    return doc


def _write(doc: Doc[Map[str]], changes: Changes, present: Entries) -> None:
    """Write each key once, in one transaction."""
    with doc.transaction():
        for (root, key), text in changes.items():
            map_ = doc.get(root, type=Map)
            if text is not None:
                map_[key] = text
            elif (root, key) in present:
                del map_[key]


def _applied(document: _Document, envelopes: Sequence[Envelope]) -> _Document:
    """Return the document after these entries of its author."""
    author, clock = envelopes[0].author, document.clock
    scratch = _doc(author, document.state)
    for envelope in envelopes:
        clock = check_form(envelope.body, client=client_of(author), clock=clock, roots=TYPES)
        scratch.apply_update(envelope.body)
    with scratch.transaction():
        texts = {root: _texts.decode(str(scratch.get(root, type=Map))) for root in TYPES}
    entries = {(root, key): text for root, in_root in texts.items() for key, text in in_root.items()}
    return _Document(scratch.get_update(), clock, entries)


def _difference(before: Entries, after: Entries) -> Changes:
    changes: dict[Key, str | None] = {key: text for key, text in after.items() if before.get(key) != text}
    return changes | dict.fromkeys(before.keys() - after.keys())


def _check(entries: Entries, unchecked: Changes, at: int) -> None:
    """Raise `ValueError` if a value in `unchecked` is invalid, or if the document exceeds a limit."""
    for (root, key), text in sorted(unchecked.items()):
        if text is not None and written_at(root, read(root, key, text)) > at:
            raise ValueError("from_the_future")
    for root, max_keys in MAX_KEYS.items():
        if sum(one == root for one, _ in entries) > max_keys:
            raise ValueError("too_many_keys")
    if document_bytes(entries) > MAX_DOCUMENT_BYTES:
        raise ValueError("document_too_large")


def document_bytes(entries: Entries) -> int:
    """Return an upper bound on the size of a checkpoint of this document."""
    return sum(len(root) + len(key.encode()) + len(text.encode()) + ITEM_BYTES for (root, key), text in entries.items())
