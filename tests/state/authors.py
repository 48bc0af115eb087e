"""Authors whose entries the tests write by hand."""

import msgspec

from peer.core.replication.chains import START, Envelope
from peer.identity import Identity
from peer.state.documents import Changes, DocumentStore
from peer.state.schema import TimestampCorrection

SWARM = b"s" * 32


class Author:
    """Writes a chain; `documents` is its own copy of its document."""

    def __init__(self, name: str) -> None:
        self.identity = Identity(name.encode().ljust(32, b"."))
        self.key = self.identity.public_key
        self.documents = DocumentStore()
        self.seq, self.previous = 0, START

    def entry(self, body: bytes, *, is_checkpoint: bool = False, at: int = 0) -> Envelope:
        """Sign the next entry with any body, without applying it."""
        entry = Envelope(SWARM, self.key, self.seq + 1, self.previous, at or self.seq + 1, is_checkpoint, body)
        return msgspec.structs.replace(entry, signature=self.identity.sign(entry.signed_part()))

    def write(self, changes: Changes, *, is_checkpoint: bool = False, at: int = 0) -> Envelope:
        """Write the next entry, as an honest author does."""
        at = at or self.seq + 1
        if is_checkpoint:
            body = self.documents.draft_checkpoint(self.key, changes, TimestampCorrection(at))
        else:
            body = self.documents.draft(self.key, changes)
        entry = self.entry(body, is_checkpoint=is_checkpoint, at=at)
        assert not self.documents.apply(entry)
        self.seq, self.previous = entry.seq, entry.digest()
        return entry
