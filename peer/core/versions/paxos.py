"""Decides the next entry of the version log, by Paxos on the shared state.

There are no messages. Each member publishes one `Vote` in its document, which is on its disk before others see it.

    leader   promises a new ballot ─────────────────────▶ accepts a proposal ──────────────────▶
    voters                         promise the same one                      fetch it, and accept it
    all                                                                        a majority has accepted: it is decided

The leader must propose the newest proposal that one of a promising majority has accepted. Two majorities overlap, so a
decided entry is never replaced. A voter accepts a version only with its model on the disk, so a majority has each
model. A member that has missed entries gets them from any member that is ahead.

Any voter may lead. Waiting times differ by rank and grow with the ballot, so leaders seldom collide.

Members that were banned, have left, or were given up by a founder do not count. That is the way out if a majority is
lost. The log branches if those members decide an entry too (`branches.py`). Paxos trusts all members; `trust.py` adds
checks.

Source: [Lamport 1998, The Part-Time Parliament]; votes in registers as in [Gafni & Lamport 2003, Disk Paxos].
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated, NamedTuple

import msgspec

from peer.core.marks import Stamp
from peer.core.messages import Count, Digest, PeerId
from peer.core.sources import Source
from peer.core.versions.log import Voter

RANK_S = 5.0  # each further rank waits this much longer for a missing leader
MAX_SLOWDOWN = 16  # waiting times grow with the ballot's number, up to this factor


class LeaderBallot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A leader's attempt. A higher one ends all lower ones."""

    number: Count
    leader: Voter


class Proposal(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The entry that the leader of `ballot` has proposed, by its digest."""

    ballot: LeaderBallot
    entry: Digest


class Vote(msgspec.Struct, frozen=True, array_like=True):
    """A member's log, and its vote on the entry that follows it."""

    length: Annotated[Count, Source.PUBLIC]
    head: Annotated[Stamp, Source.PUBLIC]
    promised: Annotated[LeaderBallot | None, Source.PUBLIC] = None
    accepted: Annotated[Proposal | None, Source.PUBLIC] = None


class Poll(NamedTuple):
    """One member's view of the election. `start` has its log and no promise."""

    start: Vote
    voters: frozenset[PeerId]
    votes: Mapping[PeerId, Vote]  # the newest known vote of each member, the local one included
    online: frozenset[PeerId]  # the local member included
    leaders: Sequence[PeerId]  # the online voters that can lead, by rank

    @property
    def num_needed(self) -> int:
        return len(self.voters) // 2 + 1

    @property
    def has_majority(self) -> bool:
        return len(self.voters & self.online) >= self.num_needed

    @property
    def current_votes(self) -> dict[PeerId, Vote]:
        """The voters' votes on the next entry."""
        return {peer: vote for peer, vote in self.votes.items() if peer in self.voters and vote.head == self.start.head}

    @property
    def leader(self) -> PeerId | None:
        """The leader of the highest ballot."""
        ballot = max((vote.promised for vote in self.current_votes.values() if vote.promised), default=None)
        return ballot.leader if ballot else None


class LearnEntries(NamedTuple):
    """Fetch the decided entries up to `head`, and append them."""

    head: bytes
    length: int
    holders: list[PeerId]


class PublishVote(NamedTuple):
    """Write `vote` into the local document."""

    vote: Vote


class AcceptProposal(NamedTuple):
    """Fetch and save the entry of `vote.accepted` with its model. Then publish `vote`."""

    vote: Vote
    holders: list[PeerId]


class ProposeEntry(NamedTuple):
    """Save any new entry with its model, and publish a vote that accepts it in `ballot`."""

    ballot: LeaderBallot


VoterStep = LearnEntries | PublishVote | AcceptProposal | ProposeEntry


class PaxosVoter:
    """Chooses the next step of the member `own`. It keeps only a timer, because its vote is in the `Poll`."""

    def __init__(self, own: PeerId) -> None:
        self._own = own
        self._waiting_for: object = None
        self._waiting_since = 0.0

    def step(self, poll: Poll, now: float, *, has_work: bool, takeover_s: float) -> VoterStep | None:
        """Return the next step, or None to wait. A leader that is online has `takeover_s` for its entry."""
        if (learning := _decided(poll)) is not None:
            return learning
        own = poll.votes.get(self._own)
        if own is None or own.length < poll.start.length:
            return PublishVote(poll.start)
        votes = poll.current_votes
        if self._own not in votes:
            return None
        ballot = max((vote.promised for vote in votes.values() if vote.promised), default=None)
        if ballot != own.promised:
            return PublishVote(msgspec.structs.replace(own, promised=ballot))
        online = {peer: vote for peer, vote in votes.items() if peer in poll.online}
        if (step := self._in_ballot(own, online, poll.num_needed)) is not None:
            return step
        is_open = has_work or any(vote.accepted for vote in online.values())
        if not self._is_turn_to_lead(poll, ballot, now, takeover_s, is_open=is_open and poll.has_majority):
            return None
        number = ballot.number if ballot else 0
        return PublishVote(msgspec.structs.replace(own, promised=LeaderBallot(number + 1, self._own)))

    def _in_ballot(self, own: Vote, online: Mapping[PeerId, Vote], num_needed: int) -> VoterStep | None:
        """Return this member's step in the ballot that it has promised."""
        ballot = own.promised
        if ballot is None or (own.accepted and own.accepted.ballot == ballot):
            return None
        promises = [vote for vote in online.values() if vote.promised == ballot]
        newest = max((vote.accepted for vote in promises if vote.accepted), default=None)
        is_leader = ballot.leader == self._own and len(promises) >= num_needed
        if newest is None:
            return ProposeEntry(ballot) if is_leader else None
        if newest.ballot != ballot and not is_leader:
            return None
        vote = msgspec.structs.replace(own, accepted=Proposal(ballot, newest.entry))
        return AcceptProposal(vote, _holders(online, newest.entry))

    def _is_turn_to_lead(
        self, poll: Poll, ballot: LeaderBallot | None, now: float, takeover_s: float, *, is_open: bool
    ) -> bool:
        leader = ballot.leader if ballot else None
        waiting_for = (poll.start, ballot, is_open, leader in poll.leaders)
        if waiting_for != self._waiting_for:
            self._waiting_for = waiting_for
            self._waiting_since = now
        successors = [peer for peer in poll.leaders if peer != leader]
        if not is_open or self._own not in successors:
            return False
        rank = successors.index(self._own)
        slowdown = min(ballot.number, MAX_SLOWDOWN) if ballot else 0
        wait_s = rank * RANK_S + slowdown
        if leader in poll.leaders:
            wait_s += slowdown * takeover_s
        return now >= self._waiting_since + wait_s


def _decided(poll: Poll) -> LearnEntries | None:
    """Return the entries that an online member has already, or the one that a majority has accepted."""
    online = {peer: vote for peer, vote in sorted(poll.votes.items()) if peer in poll.online}
    longest = max(online.values(), key=lambda vote: vote.length, default=poll.start)
    if longest.length > poll.start.length:
        holders = [peer for peer, vote in online.items() if vote.head == longest.head]
        return LearnEntries(longest.head, longest.length, holders)
    votes = poll.current_votes
    for proposal, count in Counter(vote.accepted for vote in votes.values() if vote.accepted).items():
        if count >= poll.num_needed:
            return LearnEntries(proposal.entry, poll.start.length + 1, _holders(online, proposal.entry))
    return None


def _holders(votes: Mapping[PeerId, Vote], entry: bytes) -> list[PeerId]:
    return sorted(peer for peer, vote in votes.items() if vote.accepted and vote.accepted.entry == entry)
