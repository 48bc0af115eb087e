"""Computes the founders: those that the swarm file and other founders name, and those that the members elect."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import NamedTuple

from peer.core.messages import PeerId


@dataclass(frozen=True, slots=True)
class FounderVotes:
    """One member's statements about founders."""

    named: Mapping[PeerId, int] = field(default_factory=dict)  # proposed founder -> time of the proposal
    dismissed: Collection[PeerId] = ()


class Elector(NamedTuple):
    """A member with a vote."""

    by: frozenset[PeerId] = frozenset()  # the members that its chain depends on


class VoteTally(NamedTuple):
    """The votes for one candidate."""

    votes: int
    needed: int


def founders_of(
    first: PeerId | None,
    stated: Mapping[PeerId, FounderVotes],
    electors: Mapping[PeerId, Elector] | None = None,
    liars: Collection[PeerId] = (),
    recorded: Mapping[PeerId, int] | None = None,
) -> tuple[PeerId, ...]:
    """Return the founders by rank, or none if the swarm file names no `first` founder.

    A founder can name further founders, which rank in the order of naming. It can dismiss or ban only those that rank
    after it, and their nominees fall with them. So a stolen device cannot depose earlier founders. `liars` (members
    that forked their chain) lose the office, except for the first founder.

    A majority of the members can elect a founder, in case all founders' devices are lost. Members that the candidate
    admitted have no vote. Dates do not limit the electorate, because voters write the dates. So a growing swarm may
    have to confirm an election, unless it is `recorded` (`elected_for_good`).
    """
    if first is None:
        return ()
    elected = {**_elected(stated, electors or {}), **(recorded or {})}
    waiting = [(0, first), *((max(1, at), peer) for peer, at in elected.items())]
    waiting.sort()
    dismissed = set(liars) - {first}
    founders: dict[PeerId, None] = {}
    while waiting:
        since, founder = heappop(waiting)
        if founder in founders or founder in dismissed:
            continue
        founders[founder] = None
        offices = stated.get(founder, FounderVotes())
        dismissed.update(peer for peer in offices.dismissed if peer not in founders)
        for peer, at in offices.named.items():
            heappush(waiting, (max(at, since + 1), peer))
    return tuple(founders)


def _elected(stated: Mapping[PeerId, FounderVotes], electors: Mapping[PeerId, Elector]) -> dict[PeerId, int]:
    """Return the candidates that have a majority, each with the time of its last vote."""
    elected = {}
    for peer, ballot in _ballots(stated, electors).items():
        count = tally_for(peer, stated, electors)
        if count.votes >= count.needed:
            elected[peer] = max(ballot.values())
    return elected


def tally_for(peer: PeerId, stated: Mapping[PeerId, FounderVotes], electors: Mapping[PeerId, Elector]) -> VoteTally:
    """Count the votes for `peer`. It needs more than half of the electors that do not depend on it."""
    electorate = [one for one, elector in electors.items() if peer not in elector.by]
    return VoteTally(sum(peer in stated.get(one, FounderVotes()).named for one in electorate), len(electorate) // 2 + 1)


def elected_for_good(
    first: PeerId | None, stated: Mapping[PeerId, FounderVotes], admitted: Mapping[PeerId, Elector], num_unknown: int
) -> dict[PeerId, int]:
    """Return the candidates that have a majority of all `admitted` members, each with the time of its last vote.

    Offline members and those that have left count too, and so do `num_unknown` members without a document. Only the
    guests of the `first` founder add votes, because any other member could have invented its guests. If that founder
    votes itself, its guests add none either.
    """
    elected = {}
    for peer, ballot in _ballots(stated, admitted).items():
        electorate = {one: elector for one, elector in admitted.items() if peer not in elector.by}
        trusted = {first}.difference(ballot)
        voters = [one for one in ballot if one in electorate and electorate[one].by <= trusted]
        if 2 * len(voters) > len(electorate) + num_unknown:
            elected[peer] = max(ballot[one] for one in voters)
    return elected


def _ballots(stated: Mapping[PeerId, FounderVotes], electors: Collection[PeerId]) -> dict[PeerId, dict[PeerId, int]]:
    """Return the voters of each candidate, with the times of their votes."""
    ballots: dict[PeerId, dict[PeerId, int]] = {}
    for voter in electors:
        for peer, at in stated.get(voter, FounderVotes()).named.items():
            ballots.setdefault(peer, {})[voter] = at
    return ballots
