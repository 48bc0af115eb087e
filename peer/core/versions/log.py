"""The version log: a chain of entries that is the same on all members.

    voters: founder ─▶ voters: A B C ─▶ version 1 ─▶ late evaluation ─▶ version 2 ─▶ rollback to 1 ─▶ version 3

Each entry names the voters that decide the next one (`paxos.py`). The swarm's first founder decides the first entry.
So two parts of a divided swarm never both have a majority, however the members change.

An entry is never changed. A rollback only makes an earlier version the current one. If a founder has overruled a
majority, the log may branch, and `branches.py` chooses the branch that stays.

Members without a majority make *provisional* versions. These have no number, and the next version or rollback discards
them. Commands use the *default* version: the newest one, unless it lacks sites that the previous default has served.

Under a robust rule, the shares that decide this count sites instead of samples, because an attacker can claim any size.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Literal, NamedTuple

import msgspec

from peer.core.marks import Stamp
from peer.core.messages import Count, Digest, PeerId, Signature, Word
from peer.core.sources import Source

MAX_VOTERS = 256
COMPLETE_SHARE = 2 / 3  # of all sites' rows; a version with less is partial
KEPT_SHARE = 0.9  # of the rows that the default version serves; a version with less does not replace it
CLEAR_RISE, CLEAR_MARGIN = 0.1, 0.02  # of a loss
CHANCE_RISE = 1.5  # over the root of the rows

Voter = Annotated[PeerId, msgspec.Meta(min_length=1, max_length=64)]

FinishReason = Literal["no progress", "last round", "finish"]


def is_clearly_worse(loss: float, before: float, rows: int = 0) -> bool:
    """Compare the losses of two models on the same rows. Few `rows` need a larger rise; 0 means unknown."""
    rise = max(CLEAR_RISE, CHANCE_RISE / math.sqrt(rows)) if rows else CLEAR_RISE
    return loss > before + rise * abs(before) + CLEAR_MARGIN


class SignedEvaluation(msgspec.Struct, frozen=True, array_like=True):
    """One member's evaluation of a model. Only `loss` affects the choice between models."""

    peer: Annotated[Voter, Source.PUBLIC]
    model: Annotated[Digest, Source.MODEL]
    loss: Annotated[float | None, Source.MODEL] = (
        None  # lower is better; None: the member has no figure that it may publish
    )
    rows: Annotated[Count, Source.MODEL] = 0
    figures: Annotated[bytes, Source.MODEL] = b""  # for the report, in the format of the shell
    signature: Annotated[Signature, Source.PUBLIC] = b""

    @property
    def finite_loss(self) -> float | None:
        return self.loss if self.loss is not None and math.isfinite(self.loss) else None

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

    number: Count  # 0: it is provisional
    model: Digest  # its name in the content store
    sha256: Digest  # of its file
    size_bytes: Count
    round: Count  # after which the members merged
    made_s: Count  # Unix time
    reason: FinishReason
    is_earlier: bool  # the members' earlier models have beaten their newest ones
    contributors: Annotated[tuple[Contributor, ...], msgspec.Meta(max_length=MAX_VOTERS)]
    settings: bytes = b""  # the swarm's settings at that time, in canonical form
    is_robust: bool = False  # sites may be hostile, so all count the same, and its figure is the median site's
    is_interim: bool = False  # data or members kept changing, so training continues

    @property
    def title(self) -> str:
        return f"version {self.number}" if self.number else "provisional version"

    @property
    def is_last_round(self) -> bool:
        return self.reason == "last round"

    @property
    def present(self) -> frozenset[PeerId]:
        return frozenset(one.peer for one in self.contributors if one.is_present)

    @property
    def learned_from(self) -> frozenset[PeerId]:
        return frozenset(one.peer for one in self.contributors if one.share)

    def weight_of(self, rows: int) -> int:
        """Return how much a site with these rows counts when it is missing."""
        return 1 if self.is_robust else max(1, rows)

    def part_of(self, sites: Collection[PeerId]) -> float:
        """Return the part of all contributors' weight that these sites have."""
        weights = {one.peer: self.weight_of(one.rows) for one in self.contributors}
        return sum(weights.get(peer, 0) for peer in sites) / max(1, sum(weights.values()))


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
    banned: Annotated[tuple[Voter, ...], msgspec.Meta(max_length=MAX_VOTERS)] = ()  # see `bans.py`


class ProvisionalId(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Names a provisional version that follows `generation`. `at` is a time of the hybrid clock."""

    generation: Annotated[Count, Source.PUBLIC]
    at: Annotated[Count, Source.PUBLIC]
    entry: Annotated[Digest, Source.PUBLIC]
    model: Annotated[Digest, Source.MODEL]


class Provisional(msgspec.Struct, frozen=True, array_like=True):
    """A provisional version, with the evaluations that one device knows."""

    id: ProvisionalId
    version: Version
    coverage: Coverage
    evaluations: tuple[SignedEvaluation, ...]


class Standing(NamedTuple):
    """A version and the sites that it *serves*: they were present, or it is no worse for them than the one before."""

    version: Version
    evaluations: Mapping[PeerId, SignedEvaluation]
    served: frozenset[PeerId]

    @classmethod
    def of(cls, version: Version, evaluations: Iterable[SignedEvaluation], default: Standing | None) -> Standing:
        """Return the standing of a version that follows `default`."""
        signed: dict[PeerId, SignedEvaluation] = {}
        for evaluation in evaluations:
            if evaluation.model == version.model:
                signed.setdefault(evaluation.peer, evaluation)
        standing = cls(version, signed, version.present)
        if default is None:
            return standing
        content = {peer for peer in default.served if standing._is_as_good(default, peer)}
        return standing._replace(served=version.present | content)

    def loss_at(self, peer: PeerId) -> float | None:
        return self.evaluations[peer].finite_loss if peer in self.evaluations else None

    def _is_as_good(self, other: Standing, peer: PeerId) -> bool:
        loss = self.loss_at(peer)
        before = other.loss_at(peer)
        if loss is None or before is None:
            return self.version.model == other.version.model
        return not is_clearly_worse(loss, before, self.evaluations[peer].rows)

    @property
    def is_partial(self) -> bool:
        return self.version.part_of(self.served) < COMPLETE_SHARE

    def replaces(self, default: Standing | None) -> bool:
        """Return whether commands should use this version instead of `default`."""
        version = self.version
        if default is None or version.reason == "finish":
            return True
        if self.is_partial and not default.is_partial:
            return False
        return version.part_of(self.served) >= KEPT_SHARE * version.part_of(default.served)


class VersionLog:
    """The decided entries, and the state that follows from them. `founder` is the voter of the first entry."""

    def __init__(self, founder: PeerId) -> None:
        self.founder = founder
        self.entries: dict[bytes, LogEntry] = {}  # by digest, oldest first
        self.head = b""  # the digest of the newest entry
        self.voters: tuple[PeerId, ...] = (founder,)
        self.voters_since = 0  # the length of the log after the last change of the voters
        self.versions: dict[int, Version] = {}
        self.parents: dict[int, int | None] = {}  # the version that was current before each one
        self.rollbacks: set[RollbackOrder] = set()
        self.generation = 0  # the number of versions and rollbacks
        self.current: Version | None = None  # it has a number
        self.provisionals: tuple[Provisional, ...] = ()  # since `current`, oldest first
        self.coverage: Coverage | None = None  # of `newest`
        self.ends_training = False  # members continue from `newest`, and only after news
        self.is_rolled_back = False
        self.banned: frozenset[PeerId] = frozenset()  # by entries, and not voters again
        self.banned_before_version: frozenset[PeerId] = frozenset()  # the same when the last version was made
        self.all_teachers: frozenset[PeerId] = frozenset()  # the members that have ever trained
        self._teachers: frozenset[PeerId] = frozenset()  # those whose data may be in the members' models
        self._teachers_by_number: dict[int, frozenset[PeerId]] = {}
        self._standings: dict[int, Standing] = {}
        self._defaults_before: dict[int, Standing | None] = {}

    def __len__(self) -> int:
        return len(self.entries)

    def contains(self, head: bytes) -> bool:
        """Return whether this log begins with the log that ends with `head`."""
        return not head or head in self.entries

    def replace_by(self, other: VersionLog) -> None:
        """Become `other`, which must not be used again."""
        vars(self).update(vars(other))

    @property
    def next_number(self) -> int:
        return len(self.versions) + 1

    @property
    def provisional_id(self) -> ProvisionalId | None:
        return self.provisionals[-1].id if self.provisionals else None

    @property
    def era(self) -> tuple[int, ...]:
        """Changes with each version, provisional version and rollback."""
        return (self.generation, 0, self.provisionals[-1].id.at) if self.provisionals else (self.generation,)

    @property
    def newest(self) -> Version | None:
        return self.provisionals[-1].version if self.provisionals else self.current

    @property
    def default(self) -> Version | None:
        standing = self._default_after(self.provisionals)
        return standing.version if standing else None

    @property
    def served_by_default(self) -> frozenset[PeerId]:
        standing = self._default_after(self.provisionals)
        return standing.served if standing else frozenset()

    def lineage(self) -> Iterator[Version]:
        """Yield the current version, then the one from which it was trained, and so on."""
        number = self.current.number if self.current else None
        while number is not None:
            yield self.versions[number]
            number = self.parents[number]

    def teachers_of(self, version: Version) -> frozenset[PeerId]:
        """Return the members whose data may be in a version's weights, also through earlier versions."""
        return self._teachers_by_number.get(version.number, self._teachers | version.learned_from)

    def parent_for(self, sites: Collection[PeerId]) -> Version | None:
        """Return the version that a merge of `sites` must beat: the default, or an earlier one with more of them."""
        best = standing = self._default_after(self.provisionals)
        while best is not None and standing is not None:
            if standing.served.intersection(sites) > best.served.intersection(sites):
                best = standing
            standing = self._defaults_before.get(standing.version.number)
        return best.version if best else None

    def _default_after(self, provisionals: Sequence[Provisional]) -> Standing | None:
        default = None
        if self.current is not None:
            standing = self._standings[self.current.number]
            before = self._defaults_before[self.current.number]
            default = standing if self.is_rolled_back or standing.replaces(before) else before
        for one in provisionals:
            standing = Standing.of(one.version, one.evaluations, default)
            default = standing if standing.replaces(default) else default
        return default

    def standing(self, version: Version) -> Standing:
        for place, one in enumerate(self.provisionals):
            if one.version == version:
                return Standing.of(version, one.evaluations, self._default_after(self.provisionals[:place]))
        return self._standings.get(version.number) or Standing.of(version, (), None)

    def evaluations(self, version: Version) -> Mapping[PeerId, SignedEvaluation]:
        return self.standing(version).evaluations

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
        if entry.voters != self.voters:
            self.voters = entry.voters
            self.voters_since = len(self)
        self._note_members(entry)
        if entry.version is not None:
            self.versions[entry.version.number] = entry.version
            self.parents[entry.version.number] = self.current.number if self.current else None
            self._defaults_before[entry.version.number] = self._default_after(())
            self._begin_generation(entry, entry.version)
        elif entry.rollback is not None:
            self.rollbacks.add(entry.rollback)
            self._begin_generation(entry, self.versions[entry.rollback.number])
        if (current := self.current) is not None:
            evaluations = (*self.evaluations(current).values(), *entry.evaluations)
            self._standings[current.number] = Standing.of(current, evaluations, self._defaults_before[current.number])

    def _note_members(self, entry: LogEntry) -> None:
        self.banned = self.banned.union(entry.banned).difference(entry.voters)
        if entry.rollback is not None:
            self._teachers = self._teachers_by_number[entry.rollback.number]
        self._teachers = self._teachers.union(entry.voters)
        if entry.version is not None:
            self._teachers |= entry.version.learned_from
            self._teachers_by_number[entry.version.number] = self._teachers
            self.banned_before_version = self.banned
        self.all_teachers |= self._teachers

    def _begin_generation(self, entry: LogEntry, current: Version) -> None:
        if entry.banned:  # no founder has chosen this version, unless the swarm was there already
            self.is_rolled_back &= current == self.current
        else:
            self.is_rolled_back = entry.version is None
        self.generation += 1
        self.current = current
        self.provisionals = ()
        self.coverage = entry.coverage
        self.ends_training = entry.version is None or not current.is_last_round  # slow members finish their rounds

    def set_provisionals(self, provisionals: Iterable[Provisional]) -> None:
        """Replace the provisional versions with newer ones. Those of an earlier generation are ignored."""
        self.provisionals = tuple(one for one in provisionals if one.id.generation == self.generation)
        if self.provisionals:
            self.coverage = self.provisionals[-1].coverage
            self.ends_training = not self.provisionals[-1].version.is_last_round
