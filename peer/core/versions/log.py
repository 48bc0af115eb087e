"""The version log: a chain of entries that is the same on all members.

    voters: founder ─▶ voters: A B C ─▶ version 1 ─▶ late evaluation ─▶ version 2 ─▶ rollback to 1 ─▶ version 3

Each entry names the voters that decide the next one (`paxos.py`). The swarm's first founder decides the first entry.
So two parts of a divided swarm never both have a majority, however the members change.

An entry is never changed or removed. A rollback only makes an earlier version the current one.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Literal

import msgspec

from peer.core.messages import Count, Digest, PeerId, Signature, Word

MAX_VOTERS = 256

Voter = Annotated[PeerId, msgspec.Meta(min_length=1, max_length=64)]
Stamp = Annotated[bytes, msgspec.Meta(max_length=32)]
"""A short hash that changes with a member's data, or with the swarm's settings."""

FinishReason = Literal["no progress", "last round", "finish"]


def stamp_of(content: bytes) -> bytes:
    """Return the `Stamp` of any bytes."""
    return hashlib.sha256(content).digest()[:8]


class SignedEvaluation(msgspec.Struct, frozen=True, array_like=True):
    """One member's evaluation of a model. Only `loss` and `rows` affect the choice between models."""

    peer: Voter
    model: Digest
    loss: float | None = None  # lower is better; None: the member has no figure that it may publish
    rows: Count = 0
    figures: bytes = b""  # for the report, in the format of the shell
    signature: Signature = b""

    def signed_part(self, swarm: bytes) -> bytes:
        unsigned = msgspec.structs.replace(self, signature=b"")
        return b"murmuration/evaluation/1\0" + swarm + msgspec.msgpack.encode(unsigned)


class Contributor(msgspec.Struct, frozen=True, array_like=True):
    """A training member at the time of a version."""

    peer: Voter
    name: Word
    rows: Count  # 0: the swarm hides them
    share: Annotated[float, msgspec.Meta(ge=0, le=1)]  # its weight in the merge
    is_present: bool  # False: it was offline or paused


class Version(msgspec.Struct, frozen=True, array_like=True):
    """One agreed model."""

    number: Count
    model: Digest  # its name in the content store
    sha256: Digest  # of its file
    size_bytes: Count
    round: Count  # after which the members merged
    made_s: Count  # Unix time
    reason: FinishReason
    is_earlier: bool  # the members' best earlier models have beaten their newest ones
    contributors: Annotated[tuple[Contributor, ...], msgspec.Meta(max_length=MAX_VOTERS)]
    settings: bytes = b""  # the swarm's settings at that time, in canonical form


class RollbackOrder(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A founder's order to return to version `number`. `at` is a time of the hybrid clock."""

    at: Count
    founder: Voter
    number: Count


class Coverage(msgspec.Struct, frozen=True, array_like=True):
    """The settings and the members' data at the time of a version or rollback. Any other is news."""

    settings: Stamp
    data: dict[Voter, Stamp]


class LogEntry(msgspec.Struct, frozen=True, array_like=True):
    """One decision. An entry with `version` or `rollback` also has `coverage`."""

    previous: Stamp  # the digest of the entry before it; empty for the first one
    voters: Annotated[tuple[Voter, ...], msgspec.Meta(min_length=1, max_length=MAX_VOTERS)]
    version: Version | None = None
    rollback: RollbackOrder | None = None
    coverage: Coverage | None = None
    evaluations: tuple[SignedEvaluation, ...] = ()  # of this version or earlier ones


class VersionLog:
    """The decided entries, and the state that follows from them. `founder` is the voter of the first entry."""

    def __init__(self, founder: PeerId) -> None:
        self.entries: dict[bytes, LogEntry] = {}  # by digest, oldest first
        self.head = b""  # the digest of the newest entry
        self.voters: tuple[PeerId, ...] = (founder,)
        self.versions: dict[int, Version] = {}
        self.parents: dict[int, int | None] = {}  # the version that was current before each one
        self.rollbacks: set[RollbackOrder] = set()
        self.epoch = 0  # the number of versions and rollbacks
        self.current: Version | None = None
        self.coverage: Coverage | None = None
        self.ends_training = False  # members continue from `current`, and only after news
        self.is_rolled_back = False
        self._evaluations: dict[bytes, dict[PeerId, SignedEvaluation]] = {}

    def __len__(self) -> int:
        return len(self.entries)

    @property
    def next_number(self) -> int:
        return len(self.versions) + 1

    def evaluations(self, version: Version) -> dict[PeerId, SignedEvaluation]:
        return self._evaluations.get(version.model, {})

    def can_append(self, entry: LogEntry) -> bool:
        """Return whether `entry` continues this log."""
        if entry.version is not None and entry.version.number != self.next_number:
            return False
        if entry.rollback is not None and entry.rollback.number not in self.versions:
            return False
        return entry.previous == self.head

    def append(self, digest: bytes, entry: LogEntry) -> None:
        """Add a decided entry for which `can_append` is true."""
        self.entries[digest] = entry
        self.head = digest
        self.voters = entry.voters
        for evaluation in entry.evaluations:
            self._evaluations.setdefault(evaluation.model, {}).setdefault(evaluation.peer, evaluation)
        if entry.version is not None:
            self.versions[entry.version.number] = entry.version
            self.parents[entry.version.number] = self.current.number if self.current else None
            self.current = entry.version
            self.ends_training = entry.version.reason != "last round"  # slow members still finish their rounds
        elif entry.rollback is not None:
            self.rollbacks.add(entry.rollback)
            self.current = self.versions[entry.rollback.number]
            self.ends_training = True
        else:
            return
        self.is_rolled_back = entry.version is None
        self.coverage = entry.coverage
        self.epoch += 1
