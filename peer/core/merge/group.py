"""The merge of all members: they agree on one list of models, and all apply the same result (delivery GROUP).

Each member contributes a *part*. The list of parts is decided by single-decree Paxos. Any member may hold a ballot, and
a higher ballot ends all lower ones.

    holder ──MergePrepare──▶ all members    each answers MergePromise, with the name of its part
           ──MergeProposal──▶ the joined    each fetches the listed parts, and answers MergeVote or PartsMissing
           ──MergeDecided──▶ all members    once a majority has voted, and then the list is final

*Failures.* A member that has not joined after `patience_s` is left out, if `least_share` have joined. If a member dies
before its part has spread, PartsMissing reports it and the next ballot omits it. A later death is harmless, because a
majority has the part. If the holder dies, another member takes over. Timeouts differ by position in the list, so
ballots seldom collide. Members that `meet` reports as gone are not waited for.

*One result.* MergePromise includes the member's last vote, and the holder must propose the newest such list. Two
majorities overlap, so a settled list is never replaced. A member that missed the end holds a ballot and is answered
with MergeDecided.

*The group.* Members may begin with different member lists. `member_lists.py` decides which one a device follows.

*Durability.* Before the shell sends messages, it saves the `journal`, the frozen copy and all results of events
atomically.

The protocol tolerates loss, duplicates, reordering, partitions, crashes, and the permanent loss of a minority. A lying
member can block a merge or dictate the list. Signed parts and a robust mixing rule limit the damage.

Invariants (tests/core/merge/test_grouping_properties.py): A group settles on at most one list, and each member settles
once. A majority has all settled parts. If messages flow and a majority is online, all of that majority settle.

Source: single-decree synod [Lamport 1998, The Part-Time Parliament], used for atomic commitment as in [Gray & Lamport
2006, Consensus on Transaction Commit].
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from peer.core.interface import QueuedCore
from peer.core.merge.journal import GroupJournal
from peer.core.merge.member_lists import MemberLists
from peer.core.merge.messages import (
    MAX_GROUP,
    MergeDecided,
    MergePart,
    MergePrepare,
    MergePromise,
    MergeProposal,
    MergeVote,
    PartsMissing,
    fits_wire,
    group_of,
)
from peer.core.messages import Message, PeerId
from peer.core.pairs.messages import VectorName
from peer.core.timers import Backoff, UniformSource

NUM_ASKED = 3  # members that are asked for the result of a larger group


@dataclass(frozen=True)
class GroupConfig:
    """Settings of the merge."""

    least_share: float = 0.7  # of the members that must contribute, 0..1, but always a majority
    patience_s: float = 10.0  # how long a ballot waits for members that are not ready
    transfer_s: float = 60.0  # time for all members to fetch all parts
    repeat_s: float = 1.0  # between repetitions to members that have not answered
    retry: Backoff = Backoff(2.0, 60.0)  # between a failed ballot and the next
    forget_s: float = 3600.0  # until a too small remainder of the group merges alone


class FreezePart(msgspec.Struct, frozen=True):
    """Event: copy the local part and keep it until `GroupDecided`, then call `frozen`."""

    epoch: int


class FetchParts(msgspec.Struct, frozen=True):
    """Event: fetch these parts from any member, check and keep them, then call `fetched`."""

    ballot: int
    parts: tuple[MergePart, ...]


class GroupDecided(msgspec.Struct, frozen=True):
    """Event: replace the local model with the result of these parts, once, even if it is not among them.

    A majority of the members can serve any part that is still missing.
    """

    epoch: int
    parts: tuple[MergePart, ...]


class GroupMisbehaved(msgspec.Struct, frozen=True):
    """Event: a peer broke the protocol in a way that loss, duplicates, reordering and crashes cannot explain."""

    peer: PeerId
    kind: str


GroupEvent = FreezePart | FetchParts | GroupDecided | GroupMisbehaved


@dataclass(slots=True)
class HeldBallot:
    """A ballot that this device holds."""

    ballot: int
    ends_at: float
    joined: dict[PeerId, MergePart] = field(default_factory=dict)
    voted: int = 0  # the newest ballot in which a joined member voted, plus 1
    parts: tuple[MergePart, ...] = ()  # the list of that vote, or the proposal once `is_proposed`
    is_proposed: bool = False
    answered: set[PeerId] = field(default_factory=set)
    num_holds: int = 0


class GroupCore(QueuedCore[GroupEvent]):
    """The merges of one device, one at a time. `journal` is from the previous start, and `rng` spreads ballots.

    `rows` is the weight of this device's part, as in `MergePart`.
    """

    def __init__(
        self,
        config: GroupConfig,
        own_id: PeerId,
        *,
        rng: UniformSource,
        now: float,
        journal: GroupJournal | None = None,
        rows: int = 0,
    ) -> None:
        super().__init__()
        self.config = config
        self.own_id = own_id
        self._rows = rows
        self._rng = rng
        self._state = journal or GroupJournal()
        self._group = group_of(self._state.epoch, self._state.members)
        self._holding: HeldBallot | None = None
        self._fetching = -1  # the ballot whose parts are being fetched
        self._wanted: tuple[MergePart, ...] = ()  # those parts
        self._lacked: set[PeerId] = set()
        self._attempts = 0
        self._alone_since = math.inf  # since when too few members are online
        self._lists = MemberLists(config.least_share)
        self._met: tuple[PeerId, ...] = ()  # the online members, if they outnumber the group that settled
        self._timer: float | None = None
        if self._state.epoch >= 0 and not self._state.is_settled:
            self._events += [] if self._state.vectors else [FreezePart(self._state.epoch)]
            self._timer = now + config.retry.delay(0, rng)

    @property
    def group(self) -> bytes:
        """The id of the current group (see `group_of`)."""
        return self._group

    def journal(self) -> GroupJournal:
        """Return the state that must survive a crash."""
        return self._state

    # Calls from the shell -------------------------------------------------------------------------------------------

    def begin(self, epoch: int, members: Iterable[PeerId], now: float) -> bool:
        """Start the merge `epoch` with `members`.

        Return False and do nothing if the epoch is not new or the previous merge has not settled. Raises `ValueError`
        if `members` lacks this device or is too long.
        """
        listed = tuple(sorted(set(members)))
        if self.own_id not in listed or len(listed) > MAX_GROUP:
            raise ValueError(f"a group has at most {MAX_GROUP} members, this peer among them")
        if epoch <= self._state.epoch or not (self._state.is_settled or self._state.epoch < 0):
            return False
        self._enter(GroupJournal(epoch, listed), now)
        return True

    def _enter(self, state: GroupJournal, now: float) -> None:
        """Start over in the group of `state`."""
        self._state = state
        self._group = group_of(state.epoch, state.members)
        self._holding, self._fetching, self._attempts = None, -1, 0
        self._lacked.clear()
        if not state.vectors:
            self._events.append(FreezePart(state.epoch))
        self._timer = now + self._turn_s()

    def frozen(self, vectors: VectorName, now: float) -> None:
        """Answer a `FreezePart` event. The first member on the list then holds the first ballot."""
        if self._state.vectors or self._state.epoch < 0 or self._state.is_settled:
            return
        self._change(vectors=vectors)
        if self._state.members[0] == self.own_id:
            self._hold_ballot(now)

    def fetched(self, ballot: int, lacking: Iterable[PeerId], now: float) -> None:
        """Answer a `FetchParts` event. The parts of `lacking` could not be fetched."""
        missing = tuple(sorted(lacking))
        if ballot != self._fetching or self._state.is_settled or ballot + 1 < self._state.joined:
            return  # a higher ballot has begun
        self._fetching = -1
        if not missing:
            self._change(voted=ballot + 1, parts=self._wanted)
        answer = PartsMissing(self._group, ballot, missing) if missing else MergeVote(self._group, ballot)
        self._send(self._state.members[ballot % len(self._state.members)], answer, now)

    def ask(self, peer: PeerId) -> None:
        """Ask a member for the result of this merge."""
        state = self._state
        if not state.is_settled:
            self._queue.append((peer, MergePrepare(self._group, max(0, state.joined - 1), state.epoch, state.members)))

    def meet(self, members: Iterable[PeerId], now: float) -> None:
        """Set the online members, including this device.

        If they outnumber the group that settled, some of them are asked for their result.
        """
        listed, self._met = tuple(sorted(set(members))), ()
        self._lists.online = frozenset(listed)
        if not self._lists.outgrows(listed, self._state, self._attempts):
            self._skip_offline(now)
            return
        if not self._state.is_settled:
            self._merge_again(listed, now)
            return
        self._met, self._attempts = listed, 0
        self._ask_met(now)

    def _ask_met(self, now: float) -> None:
        """Ask a few members of the larger group for their result, and repeat that later in case they are not ready."""
        listed, place = self._met, self._met.index(self.own_id)
        gather = MergePrepare(group_of(self._state.epoch, listed), 0, self._state.epoch, listed)
        self._queue += [(peer, gather) for peer in (*listed[place + 1 :], *listed[:place])[:NUM_ASKED]]
        self._timer = now + self.config.retry.delay(self._attempts, self._rng)
        self._attempts += 1

    # The `Core` interface -------------------------------------------------------------------------------------------

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if not isinstance(
            message, MergePrepare | MergePromise | MergeProposal | MergeVote | PartsMissing | MergeDecided
        ):
            self._events.append(GroupMisbehaved(sender, "unexpected_message"))
            return
        if not fits_wire(message):
            return  # not reported, because the sender may only be repeating another member's values
        if isinstance(message, MergePrepare) and not self._consider(message, sender, now):
            return
        if sender in self._met and message.group == group_of(self._state.epoch, self._met):
            self._merge_again(self._met, now)
        if message.group != self._group or sender not in self._state.members:
            self.counters["group_messages_foreign"] += 1
            return
        if self._state.is_settled:
            if isinstance(message, MergePrepare | MergeProposal):  # only a holder that missed the end needs an answer
                self._send(sender, MergeDecided(self._group, self._state.parts), now)
            return
        self._handle(message, sender, now)

    def get_timer(self) -> float | None:
        return self._timer

    def handle_timer(self, now: float) -> None:
        """Repeat unanswered messages, end an expired ballot, or hold the next one."""
        if self._timer is None or now < self._timer:
            return
        holding = self._holding
        if self._state.is_settled:
            self._timer = None
            if self._met:
                self._ask_met(now)
        elif holding is None:
            self._hold_ballot(now)
        elif now < holding.ends_at:
            self._ask_again(holding, now)
        elif holding.is_proposed or not self._propose(holding, now):
            self._fail(now)

    # Any member -----------------------------------------------------------------------------------------------------

    def _change(self, **fields: object) -> None:
        self._state = msgspec.structs.replace(self._state, **fields)

    def _consider(self, gather: MergePrepare, sender: PeerId, now: float) -> bool:
        """Adopt the sender's member list for the same epoch, unless this device has joined a ballot.

        Return False if the list is invalid or cannot work, or if its group is too late and was sent the local result.
        """
        state, listed = self._state, gather.members
        if gather.group != group_of(gather.epoch, listed) or tuple(sorted(set(listed))) != listed:
            self._events.append(GroupMisbehaved(sender, "wrong_group"))
            return False
        if gather.epoch != state.epoch or gather.group == self._group:
            return True
        are_in = {sender, self.own_id} <= set(listed)
        if are_in and self._lists.outgrows(listed, self._state, self._attempts, is_invited=state.joined > 0):
            if self._lists.are_too_few(listed):
                return False  # that group cannot settle, and the local result does not bind it
            widened = self._lists.with_partners(listed, state)
            if widened == listed or self._lists.outgrows(widened, self._state, self._attempts):
                self._merge_again(widened, now)
                return True
        if state.is_settled:
            self._send(sender, MergeDecided(gather.group, state.parts), now)
            return False
        if are_in and self._lists.may_adopt(listed, state):
            self._change(members=listed)
            self._group, self._holding = gather.group, None
        return True

    def _merge_again(self, listed: tuple[PeerId, ...], now: float) -> None:
        """Enter a group of these members with the same part as before."""
        self._met = ()
        self._enter(GroupJournal(self._state.epoch, listed, self._state.vectors, is_again=True), now)

    def _handle(self, message: Message, sender: PeerId, now: float) -> None:
        holding = self._holding
        match message:
            case MergePrepare(ballot=ballot):
                self._join(ballot, sender, now)
            case MergeProposal():
                self._receive_proposal(message, sender, now)
            case MergeDecided(parts=parts):
                self._settle(parts)
            case MergePromise(ballot=ballot) if holding is not None and ballot > holding.ballot:
                self._change(joined=max(self._state.joined, ballot + 1))
                self._fail(now)
            case MergePromise(ballot=ballot) if holding is not None and ballot == holding.ballot:
                self._receive_joined(holding, message, sender, now)
            case MergeVote(ballot=ballot) | PartsMissing(ballot=ballot) if (
                holding is not None and ballot == holding.ballot
            ):
                self._count_vote(holding, message, sender, now)

    def _join(self, ballot: int, holder: PeerId, now: float) -> None:
        state = self._state
        if not state.vectors:
            return  # not ready, and the holder will ask again
        if ballot + 1 > state.joined:
            self._change(joined=ballot + 1)
            state = self._state
            if holder != self.own_id:
                self._holding = None
                self._timer = now + self.config.patience_s + self._turn_s()
        self._send(
            holder,
            MergePromise(self._group, state.joined - 1, state.vectors, state.voted, state.parts, self._rows),
            now,
        )

    def _receive_proposal(self, message: MergeProposal, holder: PeerId, now: float) -> None:
        ballot = message.ballot
        if ballot + 1 < self._state.joined or not self._state.vectors or ballot == self._fetching:
            return
        if self._state.members[ballot % len(self._state.members)] != holder:
            self._events.append(GroupMisbehaved(holder, "ballot_of_another"))
            return
        if ballot + 1 == self._state.voted:
            self._send(holder, MergeVote(self._group, ballot), now)
            return
        self._change(joined=ballot + 1)
        self._fetching, self._wanted = ballot, message.parts
        if holder != self.own_id:
            self._timer = now + self.config.transfer_s + self._turn_s()
        self._events.append(FetchParts(ballot, message.parts))

    def _settle(self, parts: tuple[MergePart, ...]) -> None:
        self._change(parts=parts, is_settled=True)
        self._holding, self._timer, self._fetching = None, None, -1
        self.counters["groups_settled"] += 1
        self._events.append(GroupDecided(self._state.epoch, parts))

    # The holder of a ballot -----------------------------------------------------------------------------------------

    @property
    def _majority(self) -> int:
        return len(self._state.members) // 2 + 1

    def _turn_s(self) -> float:
        """Return how long this device waits for members earlier on the list to hold a ballot."""
        place = self._state.members.index(self.own_id)
        return self.config.retry.base_s * (1 + min(place, 10)) + self._rng.uniform(0.0, self.config.retry.base_s)

    def _hold_ballot(self, now: float) -> None:
        """Start a ballot above all known ones. Its number modulo the group size identifies the holder."""
        state = self._state
        if not state.vectors:
            self._timer = now + self.config.repeat_s
            return
        num, place = len(state.members), state.members.index(self.own_id)
        ballot = (state.joined + num - 1 - place) // num * num + place
        self._holding = HeldBallot(ballot, now + self.config.patience_s)
        self.counters["group_ballots"] += 1
        self._ask_again(self._holding, now)

    def _ask_again(self, holding: HeldBallot, now: float) -> None:
        """Send the ballot's current message to the members that have not answered it."""
        state = self._state
        message: Message = MergePrepare(self._group, holding.ballot, state.epoch, state.members)
        silent = [peer for peer in state.members if peer not in holding.joined]
        if holding.is_proposed:
            message = MergeProposal(self._group, holding.ballot, holding.parts)
            silent = [peer for peer in holding.joined if peer not in holding.answered]
        self._timer = min(holding.ends_at, now + self.config.repeat_s)
        for peer in silent:
            self._send(peer, message, now)

    def _receive_joined(self, holding: HeldBallot, message: MergePromise, sender: PeerId, now: float) -> None:
        if holding.is_proposed:
            return
        holding.joined[sender] = MergePart(sender, message.vectors, message.rows)
        if message.voted > holding.voted:
            holding.voted, holding.parts = message.voted, message.parts
        self._skip_offline(now)

    def _propose(self, holding: HeldBallot, now: float) -> bool:
        """Propose the newest voted list, or else the parts of the joined members. Return False if too few joined."""
        if len(holding.joined) < self._majority:
            return False
        if not holding.voted and (widened := self._lists.with_all_online(self._state.members)):
            self._merge_again(widened, now)
            return True
        if not holding.voted:
            here = [holding.joined[peer] for peer in sorted(holding.joined) if peer not in self._lacked]
            if len(here) < self._lists.least_parts(self._state.members):
                self._lacked.clear()  # they may have reconnected
                return False
            holding.parts = tuple(here)
        holding.is_proposed, holding.ends_at = True, now + self.config.transfer_s
        self._ask_again(holding, now)
        return True

    def _count_vote(self, holding: HeldBallot, message: MergeVote | PartsMissing, sender: PeerId, now: float) -> None:
        if not holding.is_proposed or sender in holding.answered or sender not in holding.joined:
            return
        holding.answered.add(sender)
        if isinstance(message, PartsMissing):
            self._lacked |= set(message.peers) & holding.joined.keys() - {self.own_id}
        else:
            holding.num_holds += 1
        if holding.num_holds >= self._majority:
            for peer in self._state.members:
                if peer != self.own_id:
                    self._send(peer, MergeDecided(self._group, holding.parts), now)
            self._settle(holding.parts)
        else:
            self._skip_offline(now)

    def _skip_offline(self, now: float) -> None:
        """Stop waiting for offline members, whether they are voters or the holder."""
        state, holding = self._state, self._holding
        gone = set() if self._lists.online is None else {*state.members} - self._lists.online
        if state.is_settled or not state.joined:
            return
        if holding is None:
            if state.members[(state.joined - 1) % len(state.members)] in gone and self._timer is not None:
                self._timer = min(self._timer, now + self._turn_s())
        elif not holding.is_proposed:
            if {*state.members} <= holding.joined.keys() | gone:
                self._propose(holding, now)
        elif holding.joined.keys() <= holding.answered | gone:
            self._fail(now)

    def _fail(self, now: float) -> None:
        """End the failed ballot and schedule the next one."""
        self._holding = None
        self._timer = now + self.config.retry.delay(self._attempts, self._rng)
        self._attempts += 1
        online = tuple(sorted(self._lists.online or ()))
        if self._lists.outgrows(online, self._state, self._attempts):
            self._merge_again(online, now)
        if not self._lists.are_too_few(self._state.members):
            self._alone_since = math.inf
            return
        self._alone_since = min(self._alone_since, now)
        if now >= self._alone_since + self.config.forget_s:
            self._alone_since = math.inf
            self._merge_again(online, now)

    def _send(self, peer: PeerId, message: Message, now: float) -> None:
        """Send a message. One for this device is handled at once."""
        if peer != self.own_id:
            self._queue.append((peer, message))
        elif not self._state.is_settled:
            self._handle(message, peer, now)
