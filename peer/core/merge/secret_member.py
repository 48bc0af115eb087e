"""The messages of a secret merge, and the checks by which a member keeps its model secret.

`secret.py` explains the rules. A member does not answer a question that breaks one. Each stream of
`/murmuration/secret-merge/2` carries one question and one answer:

    StartAttempt    ─▶ StartReply       the member's new keys and last vote; or MissingMembers, UnknownMembers
    Group           ─▶ SealedShares     two encrypted shares for each member of the group
    ForwardedShares ─▶ MaskedDigest     the digest of the masked model
    ModelSet        ─▶ Vote             a signature on a list of models
    UnmaskRequest   ─▶ UnmaskShares     one share for each member of the group
    MergeResult     ─▶ ResultAck        the secrets that determine the masks

Any answer can also be StillWorking or MergeResult. A member's *place* is its index in the group.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Final, Protocol

import msgspec

from peer.core.interface import QueuedCore
from peer.core.merge.messages import MAX_GROUP, Member, Members
from peer.core.messages import Count, Digest, Message, PeerId, PeerRecord, Signature, decoded_in_threads

SHARE_BYTES: Final = 16
MAX_MODELS: Final = 20  # masked models per member and merge, so that liars cannot demand them endlessly
MAX_RECORDS: Final = 32  # member records per question
MIN_MEMBERS: Final = 3  # with two, each could compute the other's model from the mean

Share = Annotated[bytes, msgspec.Meta(min_length=SHARE_BYTES, max_length=SHARE_BYTES)]
Box = Annotated[bytes, msgspec.Meta(max_length=128)]
Boxed = Annotated[tuple[Box, ...], msgspec.Meta(max_length=MAX_GROUP)]
Signatures = Annotated[tuple[Signature, ...], msgspec.Meta(max_length=MAX_GROUP)]
Shares = Annotated[tuple[Share, ...], msgspec.Meta(max_length=MAX_GROUP)]


class Masks(msgspec.Struct, frozen=True, array_like=True):
    """The 32-byte keys of the masks to add and to subtract."""

    added: tuple[Digest, ...] = ()
    subtracted: tuple[Digest, ...] = ()


class MergeAttempt(msgspec.Struct, frozen=True, array_like=True, order=True):
    """One attempt to merge. Members answer only the newest."""

    number: Count = 0
    leader: Annotated[PeerId, msgspec.Meta(max_length=64)] = PeerId("")


class Keys(msgspec.Struct, frozen=True, array_like=True):
    """X25519 public keys: `boxes` for encrypting shares to the author, and `masks` for pairwise masks."""

    boxes: Digest
    masks: Digest
    commitment: Digest  # to the seed of the author's self mask


class SignedKeys(msgspec.Struct, frozen=True, array_like=True):
    """A participant and its keys. The signature also covers the attempt and its list."""

    who: Member
    keys: Keys
    voted: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MAX_MODELS)] = ()  # groups in which it has ever voted
    signature: Signature = b""


class StartAttempt(msgspec.Struct, frozen=True, array_like=True, tag="Start"):
    """Starts an attempt with all members that the leader knows. `records` answers an earlier `UnknownMembers`."""

    listed: Members
    records: Annotated[tuple[PeerRecord, ...], msgspec.Meta(max_length=MAX_RECORDS)] = ()


class Group(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The members of one attempt, with their keys."""

    attempt: MergeAttempt
    listed: Members
    joins: Annotated[tuple[SignedKeys, ...], msgspec.Meta(max_length=MAX_GROUP)]

    def members(self) -> list[PeerId]:
        """Return the members in order of place."""
        return [join.who for join in self.joins]


class ForwardedShares(msgspec.Struct, frozen=True, array_like=True, tag="Boxes"):
    """The shares that all members sealed for the receiver, and their signatures on the group."""

    boxes: Boxed
    signatures: Signatures


class MaskedDigest(msgspec.Struct, frozen=True, array_like=True, tag="Given"):
    """The digest of a masked model, or b"" if the member has no model that can be summed."""

    who: Member
    model: Annotated[bytes, msgspec.Meta(max_length=32)]
    signature: Signature


class ModelSet(msgspec.Struct, frozen=True, array_like=True, tag="Value"):
    """The subject of the vote: the models of a group that go into the sum."""

    group: Digest
    models: Annotated[tuple[MaskedDigest, ...], msgspec.Meta(max_length=MAX_GROUP)]

    def names(self) -> set[PeerId]:
        """Return the owners of the models."""
        return {given.who for given in self.models}


class UnmaskRequest(msgspec.Struct, frozen=True, array_like=True, tag="Open"):
    """Requests shares, and proves that the list has enough votes. `votes` is by place, with b"" for no vote."""

    value: ModelSet
    votes: Signatures


class MergeResult(msgspec.Struct, frozen=True, array_like=True, tag="Result"):
    """Determines the mean. `secrets` has, by place, the seed of a summed model or else the member's key."""

    group: Group
    value: ModelSet
    votes: Signatures
    secrets: Shares


class StartReply(msgspec.Struct, frozen=True, array_like=True, tag="Joined"):
    """Answers `StartAttempt`.

    `held` is the newest group whose shares the member has, and `group` that of its `vote`.
    """

    join: SignedKeys
    has_opened: bool
    held: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    vote: ModelSet | None = None
    group: Group | None = None


class MissingMembers(msgspec.Struct, frozen=True, array_like=True, tag="Also"):
    """Names online members that are missing from the list."""

    peers: Members


class UnknownMembers(msgspec.Struct, frozen=True, array_like=True, tag="Unknown"):
    """Names listed members whose records the sender needs."""

    peers: Members


class SealedShares(msgspec.Struct, frozen=True, array_like=True, tag="Sealed"):
    """Shares for all members, by place, and a signature on the group."""

    boxes: Boxed
    signature: Signature


class Vote(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A signature on a `ModelSet`."""

    signature: Signature


class UnmaskShares(msgspec.Struct, frozen=True, array_like=True, tag="Opened"):
    """By place: the share of the seed if the model is in the sum, else that of the key."""

    shares: Shares


class ResultAck(msgspec.Struct, frozen=True, array_like=True, tag="Seen"):
    """The member has a result."""


class StillWorking(msgspec.Struct, frozen=True, array_like=True, tag="Working"):
    """The member is still training, masking its model, or fetching models."""


class MergeRequest(Message, frozen=True, tag="Question"):
    """A request from the leader or from a member with the result. `merge` is the number of rounds before the merge."""

    merge: Count
    attempt: MergeAttempt
    body: StartAttempt | Group | ForwardedShares | ModelSet | UnmaskRequest | MergeResult


class MergeReply(Message, frozen=True, tag="Answer"):
    """The reply to a question of this attempt."""

    attempt: MergeAttempt
    body: (
        StartReply
        | MissingMembers
        | UnknownMembers
        | SealedShares
        | MaskedDigest
        | Vote
        | UnmaskShares
        | MergeResult
        | ResultAck
        | StillWorking
    )


@lru_cache(maxsize=64)
def digest_of(content: Group | ModelSet) -> bytes:
    """Return the SHA-256 that identifies a group or a list of models."""
    return hashlib.sha256(msgspec.msgpack.encode(content)).digest()


class EarlierGroup(msgspec.Struct, frozen=True, array_like=True):
    """An earlier group to which this member sent its model."""

    group: Digest
    least: int  # votes needed to open a model there
    able: tuple[PeerId, ...]  # members that may still open it
    voters: tuple[PeerId, ...]  # members that may have voted


@decoded_in_threads
class SecretJournal(msgspec.Struct, frozen=True, array_like=True):
    """The state that must survive a crash. The shell saves it before it sends an answer."""

    merge: int = -1  # the number of rounds before the merge
    seed: bytes = b""  # source of all keys, deleted once there is a result
    attempt: MergeAttempt = MergeAttempt()
    group: Group | None = None  # the newest that the member has signed
    sealed: tuple[bytes, ...] = ()  # the shares that it dealt there, by place
    dealt: tuple[tuple[Share, Share], ...] = ()  # the shares that it received, by place: of the key, of the seed
    given: MaskedDigest | None = None  # its masked model for that group
    num_given: int = 0  # in all groups
    vote: ModelSet | None = None
    voted: tuple[Digest, ...] = ()  # all groups in which it has ever voted
    has_opened: bool = False  # after opening shares, it signs no other group
    older: tuple[EarlierGroup, ...] = ()
    result: MergeResult | None = None


class MaskModel(msgspec.Struct, frozen=True):
    """Event: mask and store the local model for this group, then call `given`."""

    group: Digest
    masks: Masks


class FetchModels(msgspec.Struct, frozen=True):
    """Event: fetch these masked models from any of the members, and call `fetched` for each.

    Models of an earlier event that are missing here are no longer needed.
    """

    models: tuple[MaskedDigest, ...]
    members: tuple[PeerId, ...]


class Merged(msgspec.Struct, frozen=True):
    """Event: adopt the mean of these fetched models, after removing `masks`. A later event replaces this one."""

    models: tuple[MaskedDigest, ...]
    masks: Masks


SecretMergeEvent = MaskModel | FetchModels | Merged


Reply = StartReply | MissingMembers | UnknownMembers | SealedShares | MaskedDigest | Vote | UnmaskShares | StillWorking


@dataclass(frozen=True)
class SecretConfig:
    """Settings and thresholds of a secret merge."""

    start_members: int = MIN_MEMBERS  # a list counts as at least this long
    deadline_s: float = 10.0  # how long to wait for members that are still training
    work_s: float = 30.0  # for a member to mask its model, or to fetch all models

    def threshold(self, num_listed: int) -> int:
        """Return the required number of votes, shares and models: more than two thirds of the list."""
        return 2 * max(num_listed, self.start_members, MIN_MEMBERS) // 3 + 1

    def max_byzantine(self, num_listed: int) -> int:
        """Return how many members of a list may break every rule."""
        return max(1, (max(num_listed, self.start_members, MIN_MEMBERS) - 1) // 3)

    def fit(self, one: Collection[PeerId], other: Collection[PeerId]) -> bool:
        """Return whether any `threshold` members of the two lists have an honest member in common."""
        union = len({*one, *other})
        return self.threshold(len(one)) + self.threshold(len(other)) > union + self.max_byzantine(union)


class Masking(Protocol):
    """The cryptography of one member. All its keys derive from `seed`, and differ in each attempt."""

    seed: bytes

    def sign(self, kind: str, content: bytes) -> bytes:
        """Return the member's signature on content of this kind, in this merge."""

    def is_signed(self, who: PeerId, kind: str, content: bytes, signature: bytes) -> bool:
        """Return whether the signature is by this member."""

    def keys(self, attempt: MergeAttempt) -> Keys:
        """Return the member's public keys."""

    def is_usable(self, keys: Keys) -> bool:
        """Return whether a key agreement with these keys works. All members get the same answer."""

    def boxes(self, group: Group, least: int) -> tuple[bytes, ...]:
        """Return the sealed shares of both secrets for each place. Any `least` shares recover a secret."""

    def shares(self, group: Group, boxes: Sequence[bytes]) -> tuple[tuple[Share, Share], ...] | None:
        """Decrypt the shares of key and seed from each member. Return None if a box is damaged."""

    def masks(self, group: Group) -> Masks:
        """Return the masks of the member's model."""

    def secret(self, shares: Mapping[int, Share]) -> Share:
        """Recover a secret from shares, which are indexed by the place of their holder."""

    def is_secret(self, join: SignedKeys, secret: Share, *, is_seed: bool) -> bool:
        """Return whether this is the seed of the member's self mask, or else the secret of its key for masks."""

    def left(self, group: Group, summed: Collection[PeerId], secrets: Sequence[Share]) -> Masks | None:
        """Return the masks that unmask the sum of the `summed` models, or None if a secret is wrong.

        `secrets` is as in `MergeResult`.
        """


class MergeMember(QueuedCore[SecretMergeEvent]):
    """One member's state and answers. `SecretMergeCore` adds the role of the leader."""

    def __init__(
        self, config: SecretConfig, own_id: PeerId, masking: Masking, *, merge: int, journal: SecretJournal | None
    ) -> None:
        super().__init__()
        self.own_id = own_id
        self.config = config
        self._masking = masking
        self._disk = journal or SecretJournal(merge, masking.seed)
        self._online: frozenset[PeerId] = frozenset({own_id})
        self._offline: frozenset[PeerId] = frozenset()
        self._known: Collection[PeerId] = frozenset({own_id})
        self._here: set[bytes] = set()  # masked models on the local disk
        self._wanted: tuple[MaskedDigest, ...] = ()
        self._senders: dict[PeerId, bytes] = {}  # the result that each member has sent last
        self._coming: tuple[MergeResult, Masks] | None = None  # a checked result whose models are being fetched
        if self._disk.result is not None:
            self._accept(self._disk.result)
        elif self._disk.group is not None and self._disk.dealt and self._disk.given is None:
            self._ask_for_model(self._disk.group)

    @property
    def online(self) -> frozenset[PeerId]:
        """The members that are online, this one included."""
        return self._online

    def journal(self) -> SecretJournal:
        """Return the state that must survive a crash."""
        return self._disk

    def needed(self) -> set[bytes]:
        """Return the names of all masked models that must stay on the disk."""
        disk = self._disk
        results = (disk.result, None if self._coming is None else self._coming[0])
        values = (disk.vote, *(result.value for result in results if result is not None))
        models = [given for value in values if value is not None for given in value.models]
        own = () if disk.given is None else (disk.given,)
        return {given.model for given in (*models, *self._wanted, *own)}

    def _change(self, **changes: object) -> None:
        self._disk = msgspec.structs.replace(self._disk, **changes)

    def _list(self) -> tuple[PeerId, ...]:
        return tuple(sorted({*self._online, *self._offline, self.own_id}))

    # Answers --------------------------------------------------------------------------------------------------------

    def _reply(
        self,
        attempt: MergeAttempt,
        asked: StartAttempt | Group | ForwardedShares | ModelSet | UnmaskRequest,
        leader: PeerId,
    ) -> Reply | None:
        """Answer the leader. Return None if the attempt is outdated or a rule forbids an answer."""
        newest = self._disk.attempt
        if attempt.leader != leader or attempt < newest or (attempt > newest and not isinstance(asked, StartAttempt)):
            return None
        match asked:
            case StartAttempt():
                return self._join(attempt, asked.listed)
            case Group():
                return self._seal(asked)
            case ForwardedShares():
                return self._give(asked)
            case ModelSet():
                return self._vote_for(asked)
            case UnmaskRequest():
                return self._open(asked)

    def _join(self, attempt: MergeAttempt, listed: tuple[PeerId, ...]) -> Reply | None:
        """Join the attempt if the leader's list fits the local one (`SecretConfig.fit`)."""
        if unmet := self._online.difference(listed):
            return MissingMembers(tuple(sorted(unmet)[:MAX_GROUP]))
        if unknown := [peer for peer in listed if peer not in self._known]:
            return UnknownMembers(tuple(unknown))
        if self.own_id not in listed or not self.config.fit(set(listed), self._list()):
            self.counters["secret_lists_mistrusted"] += 1
            return None
        disk = self._disk
        self._change(attempt=attempt)
        held = digest_of(disk.group) if disk.group is not None and disk.dealt else b""
        group = disk.group if disk.vote is not None else None
        return StartReply(self._own_join(attempt, listed), disk.has_opened, held, disk.vote, group)

    def _own_join(self, attempt: MergeAttempt, listed: tuple[PeerId, ...]) -> SignedKeys:
        join = SignedKeys(self.own_id, self._masking.keys(attempt), self._disk.voted)
        return msgspec.structs.replace(join, signature=self._masking.sign("join", _signed_part(attempt, listed, join)))

    def _seal(self, group: Group) -> Reply | None:
        """Sign the group and deal shares. The member thereby leaves all older groups permanently."""
        disk = self._disk
        if group != disk.group:
            if disk.has_opened or disk.num_given >= MAX_MODELS or group.attempt != disk.attempt:
                return None
            if disk.group is not None and disk.group.attempt == group.attempt:
                return None  # the leader has sent two groups for one attempt
            if self._own_join(group.attempt, group.listed) not in group.joins or not self._is_group(group):
                return None
            older = disk.older
            if disk.group is not None and disk.given is not None:
                members = tuple(disk.group.members())
                older = (*older, EarlierGroup(digest_of(disk.group), self._least(disk.group), members, members))
            if self._closed(older, group) is None:
                return None
            sealed = self._masking.boxes(group, self._least(group))
            self._change(group=group, sealed=sealed, dealt=(), given=None, vote=None, older=older)
        return SealedShares(self._disk.sealed, self._masking.sign("group", digest_of(group)))

    def _closed(self, groups: Iterable[EarlierGroup], newer: Group) -> tuple[EarlierGroup, ...] | None:
        """Return the older groups that stay open after all have signed `newer`, or None if one could leak a model."""
        left = []
        joins = {join.who: join for join in newer.joins}
        for older in groups:
            able = tuple(peer for peer in older.able if peer not in joins)
            voters = tuple(peer for peer in older.voters if peer not in joins or older.group in joins[peer].voted)
            if len(able) > 1 and len(voters) + self.config.max_byzantine(len(self._list())) >= older.least:
                return None
            if able:
                left.append(EarlierGroup(older.group, older.least, able, voters))
        return tuple(left)

    def _give(self, boxes: ForwardedShares) -> Reply | None:
        """Release the masked model, but only after all members have signed this group."""
        disk, group = self._disk, self._disk.group
        if group is None or group.attempt != disk.attempt:
            return None
        if disk.given is not None:
            return disk.given
        if not disk.dealt:
            older, members = self._closed(disk.older, group), group.members()
            if older is None or len(boxes.signatures) != len(members) or len(boxes.boxes) != len(members):
                return None
            if not all(map(self._has_signed, members, [group] * len(members), boxes.signatures, strict=False)):
                return None
            if (dealt := self._masking.shares(group, boxes.boxes)) is None:
                self.counters["secret_parts_unsound"] += 1
                return None
            self._change(dealt=dealt, older=older)
            self._ask_for_model(group)
        return StillWorking()

    def _ask_for_model(self, group: Group) -> None:
        self._events.append(MaskModel(digest_of(group), self._masking.masks(group)))

    def _keep_given(self, group: bytes, model: bytes) -> None:
        disk = self._disk
        if disk.group is not None and disk.dealt and disk.given is None and digest_of(disk.group) == group:
            given = MaskedDigest(self.own_id, model, self._masking.sign("model", group + model))
            self._here.add(model)
            self._change(given=given, num_given=disk.num_given + 1)

    def _vote_for(self, value: ModelSet) -> Reply | None:
        """Vote once per group, and only for models that are all on the local disk."""
        disk, group = self._disk, self._disk.group
        if value != disk.vote:
            if disk.vote is not None or group is None or not disk.dealt or value.group != digest_of(group):
                return None
            if not self._is_value(group, value):
                return None
            if self._lacks(value.models, group):
                return StillWorking()
            self._change(vote=value, voted=tuple(sorted({*disk.voted, value.group})))
        return Vote(self._masking.sign("vote", digest_of(value)))

    def _open(self, asked: UnmaskRequest) -> Reply | None:
        """Open one share per member, never both, for a list that has `threshold` votes."""
        group = self._disk.group
        if group is None or len(self._voters(group, asked.value, asked.votes)) < self._least(group):
            return None
        reply = self._vote_for(asked.value)
        if not isinstance(reply, Vote):
            return reply
        self._change(has_opened=True)
        summed = asked.value.names()
        both = zip(group.members(), self._disk.dealt, strict=True)
        return UnmaskShares(tuple(seed if who in summed else key for who, (key, seed) in both))

    # Results --------------------------------------------------------------------------------------------------------

    def _take(self, result: MergeResult, sender: PeerId) -> bool:
        """Check a result, and accept it once its models are fetched. Return whether this member has a result.

        Members that never met can have two results. All then choose the one with the best `_rank`.
        """
        own, name = self._disk.result, digest_of(result.value)
        if own is not None and _rank(own.value) <= _rank(result.value):
            return True
        if self._coming is not None and self._coming[0] == result:
            return self._finish()
        group, value = result.group, result.value
        if sender in self._known:
            self._senders[sender] = name
        if value.group != digest_of(group) or not self._is_group(group) or not self._is_value(group, value):
            return False
        voters = self._voters(group, value, result.votes)
        support = {*voters, *(who for who, sent in self._senders.items() if sent == name)}
        is_lone = len(support.intersection(self._list())) <= self.config.max_byzantine(len(self._list()))
        if len(voters) < self._least(group) or is_lone or len(result.secrets) != len(group.joins):
            return False
        masks = self._masking.left(group, value.names(), result.secrets)
        if masks is None:
            return False
        self._coming = result, masks
        return self._finish()

    def _finish(self) -> bool:
        """Accept the checked result if its models are fetched."""
        if self._coming is None or self._lacks(self._coming[0].value.models, self._coming[0].group):
            return False
        (result, masks), self._coming = self._coming, None
        self._disk = SecretJournal(self._disk.merge, result=result)
        self.counters["groups_settled"] += 1
        self._events.append(Merged(result.value.models, masks))
        return True

    def _accept(self, result: MergeResult) -> None:
        """Emit the result that the journal has."""
        masks = self._masking.left(result.group, result.value.names(), result.secrets)
        if masks is not None:
            self._events.append(Merged(result.value.models, masks))

    # Checks ---------------------------------------------------------------------------------------------------------

    def _least(self, group: Group) -> int:
        return self.config.threshold(len(group.listed))

    def _is_join(self, attempt: MergeAttempt, listed: tuple[PeerId, ...], join: SignedKeys) -> bool:
        content = _signed_part(attempt, listed, join)
        is_signed = self._masking.is_signed(join.who, "join", content, join.signature)
        return is_signed and join.who in listed and self._masking.is_usable(join.keys)

    def _is_group(self, group: Group) -> bool:
        """Return whether the group has enough members, all distinct and with distinct signed keys."""
        members, keys = {*group.members()}, {join.keys.masks for join in group.joins}
        if not len(members) == len(keys) == len(group.joins) >= self._least(group):
            return False
        return all(self._is_join(group.attempt, group.listed, join) for join in group.joins)

    def _has_signed(self, who: PeerId, group: Group, signature: bytes) -> bool:
        return self._masking.is_signed(who, "group", digest_of(group), signature)

    def _is_value(self, group: Group, value: ModelSet) -> bool:
        names = value.names()
        has_enough = len(names) == len(value.models) >= self._least(group) and names <= {*group.members()}
        return has_enough and all(given.model and self._is_given(value.group, given) for given in value.models)

    def _is_given(self, group: bytes, given: MaskedDigest) -> bool:
        return self._masking.is_signed(given.who, "model", group + given.model, given.signature)

    def _voters(self, group: Group, value: ModelSet, votes: Sequence[bytes]) -> set[PeerId]:
        """Return the members that have validly signed the list. `votes` is by place."""
        name = digest_of(value)
        given = zip(group.members(), votes, strict=False)
        return {who for who, vote in given if vote and self._masking.is_signed(who, "vote", name, vote)}

    def _lacks(self, models: tuple[MaskedDigest, ...], group: Group) -> bool:
        """Return whether any model is missing, and have the shell fetch the missing ones."""
        if all(given.model in self._here for given in models):
            return False
        if models != self._wanted:
            self._wanted = models
            self._here &= self.needed()
            self._events.append(FetchModels(models, tuple(group.members())))
        return True


def _signed_part(attempt: MergeAttempt, listed: tuple[PeerId, ...], join: SignedKeys) -> bytes:
    unsigned = msgspec.structs.replace(join, signature=b"")
    return hashlib.sha256(msgspec.msgpack.encode((attempt, listed, unsigned))).digest()


def _rank(value: ModelSet) -> tuple[int, bytes]:
    """Order results: more models first, then the smaller hash."""
    return -len(value.models), digest_of(value)
