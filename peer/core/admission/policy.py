"""Decides which devices belong to the swarm, from the swarm file, their grants, and the members' documents.

Each member writes `Statements` into its document of the shared state. The verdict depends on nothing else. Members may
disagree during a partition, but agree again once they have read the same documents. There is one exception: a ban of
a higher founder, which *deposes* it, applies only on the device that has written it. No vote could decide that, because
a stolen founder can invent voters.

- `founders.py` computes the founders, `effective_bans` the bans, and `InvitationUses` the invitations that are used up.
- `AdmissionPolicy` combines them into a verdict on a peer. `JoinHandler` uses it to answer join requests.

A chain through a banned member is invalid, because that member could keep issuing grants. To keep the devices that it
invited, the author of the ban lists their grants as `guests`. For a founder's ban, only founders' lists count.

Votes count only where an attacker cannot create many members. A voter must belong to a private swarm, by name or by a
ticket with limited uses, and must not depend on a member that a founder banned. Its document must contain its chain. In
an open swarm, a member bans only for itself, and founders ban for all.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

import msgspec

from peer.core.admission.discovery_keys import KeyAnnouncement
from peer.core.admission.founders import Elector, FounderVotes, VoteTally, elected_for_good, founders_of, tally_for
from peer.core.admission.grants import (
    AdmissionRules,
    Invitation,
    Verify,
    chain_rejection,
    grant_fingerprint,
    issuers_of,
    may_invite,
    proof_rejection,
)
from peer.core.admission.messages import JoinRequest
from peer.core.admission.revisions import Revision
from peer.core.messages import Grant, Grants, PeerId

Votes = Mapping[PeerId, Collection[PeerId]]
"""Maps each member to the peers that it wants to ban."""


def effective_bans(
    founders: Collection[PeerId], votes: Votes, members: Collection[PeerId], liars: Collection[PeerId] = ()
) -> frozenset[PeerId]:
    """Return the peers that are banned by a founder, by a proven fork (`liars`), or by a majority.

    The voters are the `members` that are not banned in the first two ways. Votes are counted once, so their order does
    not matter. A founder cannot be banned, but `founders_of` may already have dismissed it.
    """
    banned = {*liars, *(peer for founder in founders for peer in votes.get(founder, ()))}
    electors = [member for member in members if member not in banned]
    counts = Counter(peer for elector in electors for peer in set(votes.get(elector, ())))
    banned |= {peer for peer, count in counts.items() if 2 * count > len(electors)}
    return frozenset(banned.difference(founders))


SHORT_BYTES = 6
"""Length of a shortened invitation id. A new id collides with one of 4,000 with a chance of 1 in 70 billion."""

Listed = Mapping[tuple[bytes, PeerId], int]
"""(invitation, newcomer) -> time"""


@dataclass(slots=True)
class InvitationUses:
    """The uses of invitations, as recorded by the members that may invite.

    During a partition, an invitation may be used too often. Its places then go first to the devices that its creator
    admitted, and then to the others by (time, peer id). So no other member can displace the creator's guests by
    inventing earlier ones. A member may compact old uses to a count (`settled`), and those devices stay permanently.
    """

    _listed: dict[bytes, dict[PeerId, dict[PeerId, int]]] = field(default_factory=dict)  # by invitation, issuer, user
    _settled: dict[bytes, Counter[PeerId]] = field(default_factory=dict)  # by short id, issuer
    closed: set[bytes] = field(default_factory=set)  # withdrawn invitations, whose earlier users stay

    def add(self, author: PeerId, listed: Listed, settled: Mapping[bytes, int], closed: Collection[bytes]) -> None:
        for (invitation, peer), at in listed.items():
            self._listed.setdefault(invitation, {}).setdefault(author, {})[peer] = at
        for short, number in settled.items():
            self._settled.setdefault(short, Counter())[author] += number
        self.closed.update(closed)

    def number(self, invitation: bytes, *, by_others_than: PeerId) -> int:
        """Return how many other devices have used an invitation."""
        listed = {peer for users in self._listed.get(invitation, {}).values() for peer in users}
        return len(listed - {by_others_than}) + self._settled.get(invitation[:SHORT_BYTES], Counter()).total()

    def is_late(self, grant: Grant, peer: PeerId, issuer: PeerId, maker: PeerId) -> bool:
        """Return whether the invitation of `maker` was used up when `issuer` admitted `peer`."""
        if not grant.uses:
            return False
        listed = self._listed.get(grant.invitation, {})
        settled = self._settled.get(grant.invitation[:SHORT_BYTES], Counter())
        if settled[issuer] and peer not in listed.get(issuer, ()):
            return False
        authors = {issuer} if issuer == maker else listed.keys() | settled.keys()
        came = min([grant.at, *(users[peer] for users in listed.values() if peer in users)]), peer
        before = {
            other
            for author in authors
            for other, at in listed.get(author, {}).items()
            if other != peer and ((at, other) < came or author == maker != issuer)
        }
        return len(before) + sum(settled[author] for author in authors) >= grant.uses


MAX_REMEMBERED = 4096  # cache size for chains and for signatures


@dataclass(frozen=True, slots=True)
class Statements:
    """The part of one member's document that concerns admission and founders."""

    bans: frozenset[PeerId] = frozenset()
    admitted: Listed = field(default_factory=dict)
    allowed: Mapping[PeerId, Grants] = field(default_factory=dict)  # chains of itself and of peers admitted by name
    settled: Mapping[bytes, int] = field(default_factory=dict)  # short id of an invitation -> uses besides `admitted`
    closed: frozenset[bytes] = frozenset()  # withdrawn invitations
    guests: Mapping[PeerId, frozenset[bytes]] = field(
        default_factory=dict
    )  # banned -> `grant_fingerprint` grants that stay
    named: Mapping[PeerId, int] = field(default_factory=dict)  # proposed founder -> time
    dismissed: frozenset[PeerId] = frozenset()  # founders to depose
    revisions: Mapping[int, Revision] = field(default_factory=dict)  # of the swarm's settings, by time
    key_fingerprints: Mapping[int, KeyAnnouncement] = field(
        default_factory=dict
    )  # discovery keys, by the time of their introduction
    keeps_model: frozenset[PeerId] = frozenset()  # those of `bans` whose data may stay in the model
    deposed: frozenset[PeerId] = frozenset()  # those of `bans` that were higher founders
    elected: Mapping[PeerId, int] = field(default_factory=dict)  # the elections that the author has seen won for good
    copied: Mapping[PeerId, Mapping[int, Revision]] = field(default_factory=dict)  # `revisions` of deposed founders


class AdmissionPolicy:
    """Judges peers for the member `own`. It assumes empty documents until `read` is called."""

    def __init__(
        self,
        rules: AdmissionRules,
        *,
        verify: Verify,
        peer_id_of: Callable[[bytes], PeerId],
        own: PeerId | None = None,
    ) -> None:
        self.rules = rules
        self._own = own
        self.banned: frozenset[PeerId] = frozenset()
        self.voted_out: frozenset[PeerId] = frozenset()  # the bans that people have decided for the whole swarm
        self.kept_in_model: frozenset[PeerId] = frozenset()  # those of them whose data may stay in the model
        self._peer_id_of = peer_id_of
        self._first = peer_id_of(rules.founder) if rules.founder else None
        self.founders: tuple[PeerId, ...] = founders_of(self._first, {})  # by rank
        self.offices = self.founders  # also the deposed ones, whose earlier statements still apply
        self.deposed: frozenset[PeerId] = frozenset()  # by this device
        self.elected: Mapping[PeerId, int] = {}  # for good; the caller records them in the local document
        self.ballot: Callable[[PeerId], VoteTally] = lambda peer: tally_for(peer, {}, {})  # votes to make it a founder
        self._allowed: dict[PeerId, list[Grants]] = {}
        self._uses = InvitationUses()
        self._invitees: dict[PeerId, frozenset[bytes]] = {}
        verified = lru_cache(MAX_REMEMBERED)(verify)
        self._chain_rejection = lru_cache(MAX_REMEMBERED)(
            lambda member, grants: chain_rejection(rules, member, grants, verified, self._is_founder)
        )

    def read(
        self, statements: Mapping[PeerId, Statements], members: Collection[PeerId], liars: Collection[PeerId] = ()
    ) -> bool:
        """Read the current documents of all members. Return whether any verdict may have changed.

        For a founder that this device has deposed, the caller passes the statements from before that ban.
        """
        before = self.founders, self.banned, self.kept_in_model, self._allowed, self._uses, self._invitees
        own = self._own_in(statements)
        self.deposed = own.deposed
        self._settle_founders(statements, members, liars)
        self._invitees = self._invitees_of(statements, ())
        self.banned = self._bans(statements, members, liars) | self.deposed
        by_founders = self._certain_bans(statements, ())
        self.voted_out = by_founders | self.banned.difference(liars) if self.rules.is_private else by_founders
        self.kept_in_model = self._kept_in_model(statements, members, liars) | (own.deposed & own.keeps_model)
        self._invitees = self._invitees_of(
            statements, {a for a, stated in statements.items() if self._admits(a, stated, self.banned)}
        )
        self._allowed, self._uses = {}, InvitationUses()
        for author, stated in sorted(statements.items()):
            for peer, grants in stated.allowed.items():
                self._allowed.setdefault(peer, []).append(grants)
            if (stated.admitted or stated.settled or stated.closed) and self._admits(author, stated, self.banned):
                self._uses.add(author, stated.admitted, stated.settled, stated.closed)
        return before != (self.founders, self.banned, self.kept_in_model, self._allowed, self._uses, self._invitees)

    def _settle_founders(
        self, statements: Mapping[PeerId, Statements], members: Collection[PeerId], liars: Collection[PeerId]
    ) -> None:
        stated = {author: FounderVotes(one.named, one.dismissed | one.bans) for author, one in statements.items()}
        electors = {}
        self.elected = self._recorded_elections(statements)
        if self.rules.is_private and any(one.named for author, one in statements.items() if author != self._first):
            self._set_offices(founders_of(self._first, stated, liars=liars))  # ignore the previous result
            self._invitees = self._invitees_of(statements, ())
            certain = self._certain_bans(statements, liars)
            admitted = {
                voter: self._elector(statements.get(voter, Statements()).allowed.get(voter, ()))
                for voter in {*members, *statements}
                if self._has_a_vote(voter, statements, certain)
            }
            electors = {voter: admitted[voter] for voter in members if voter in admitted}
            num_unknown = self._num_without_document(statements, certain)
            self.elected = elected_for_good(self._first, stated, admitted, num_unknown) | self.elected
        self._set_offices(founders_of(self._first, stated, electors, liars, self.elected))
        self.ballot = lambda peer: tally_for(peer, stated, electors)

    def _own_in(self, statements: Mapping[PeerId, Statements]) -> Statements:
        return Statements() if self._own is None else statements.get(self._own, Statements())

    def _recorded_elections(self, statements: Mapping[PeerId, Statements]) -> dict[PeerId, int]:
        """Return the elections that this device has recorded, and those on which its own membership rests."""
        own = self._own_in(statements)
        recorded = dict(own.elected)
        chain = () if self._own is None or self.rules.members_invite else own.allowed.get(self._own, ())
        for inviter in (self._peer_id_of(grant.member) for grant in chain[:-1] if not grant.may_invite):
            if inviter in statements and inviter in statements[inviter].elected:
                recorded.setdefault(inviter, statements[inviter].elected[inviter])
        return recorded

    def _num_without_document(self, statements: Mapping[PeerId, Statements], banned: Collection[PeerId]) -> int:
        """Count the devices that inviters have admitted, and whose documents are not here.

        Guests of an elected founder are left out, because that founder has no office while its votes are counted.
        """
        inviters = [stated for author, stated in statements.items() if self._admits(author, stated, banned)]
        listed = {peer for stated in inviters for _, peer in stated.admitted}
        listed.update(peer for stated in inviters for peer in stated.allowed)
        num_compacted = sum(sum(stated.settled.values()) for stated in inviters)
        return len(listed.difference(statements, banned)) + num_compacted

    def _certain_bans(self, statements: Mapping[PeerId, Statements], liars: Collection[PeerId]) -> frozenset[PeerId]:
        """Return the bans that need no vote."""
        return effective_bans(self.offices, _votes(statements), (), liars) | self.deposed

    def _set_offices(self, offices: tuple[PeerId, ...]) -> None:
        self.founders = tuple(founder for founder in offices if founder not in self.deposed)
        if offices != self.offices:
            self.offices = offices
            self._chain_rejection.cache_clear()  # founders may invite regardless of their grants

    def _elector(self, grants: Grants) -> Elector:
        return Elector(frozenset(map(self._peer_id_of, issuers_of(grants))))

    def _is_founder(self, member: bytes) -> bool:
        return self._peer_id_of(member) in self.offices

    def rejection_reason(self, member: bytes, grants: Grants = ()) -> str:
        """Return why the public key `member` with these grants does not belong to the swarm, or "" if it does."""
        peer = self._peer_id_of(member)
        if peer in self.banned:
            return "banned"
        if not self.rules.is_private:
            return ""
        fault = self._rejection_for(member, grants)
        return "" if fault and self._granted(member) else fault

    def valid_chain(self, member: bytes, grants: Grants = ()) -> Grants:
        """Return `grants` if they are valid, or else a valid chain for this key from the documents."""
        return grants if grants and not self._rejection_for(member, grants) else self._granted(member)

    def inviting_chain(self, member: bytes) -> Grants:
        """Return a chain from the documents that allows this key to invite, or an empty one."""
        chains = self._allowed.get(self._peer_id_of(member), ())
        inviting = (grants for grants in chains if grants and grants[-1].may_invite)
        return next((grants for grants in inviting if not self._rejection_for(member, grants)), ())

    def may_invite(self, member: bytes, grants: Grants = ()) -> bool:
        if not self.rules.is_private or self.rejection_reason(member, grants):
            return False
        chain = self.valid_chain(member, grants)
        return may_invite(self.rules, member, chain, is_founder=self._is_founder(member))

    def is_closed(self, invitation: bytes) -> bool:
        return invitation in self._uses.closed

    def num_used(self, invitation: bytes, *, by_others_than: PeerId) -> int:
        return self._uses.number(invitation, by_others_than=by_others_than)

    def _granted(self, member: bytes) -> Grants:
        chains = self._allowed.get(self._peer_id_of(member), ())
        return next((grants for grants in chains if grants and not self._rejection_for(member, grants)), ())

    def _rejection_for(self, member: bytes, grants: Grants) -> str:
        fault = str(self._chain_rejection(member, grants))
        if fault or not grants:
            return fault
        if self._depends_on(grants, self.banned):
            return "invited_by_banned"
        return "used_up" if any(self._is_late_use(grant) for grant in grants) else ""

    def _is_late_use(self, grant: Grant) -> bool:
        issuer = self._peer_id_of(grant.issuer)
        maker = self._peer_id_of(grant.inviter) if grant.inviter else issuer
        return self._uses.is_late(grant, self._peer_id_of(grant.member), issuer, maker)

    def _bans(
        self, statements: Mapping[PeerId, Statements], members: Collection[PeerId], liars: Collection[PeerId]
    ) -> frozenset[PeerId]:
        votes = _votes(statements)
        if not self.rules.is_private:  # an attacker could create a key per vote
            mine = votes.get(self._own, frozenset()) if self._own is not None else frozenset()
            return effective_bans(self.offices, votes, (), {*liars, *mine})
        return effective_bans(self.offices, votes, self._electors(statements, members, liars), liars)

    def _electors(
        self, statements: Mapping[PeerId, Statements], members: Collection[PeerId], liars: Collection[PeerId]
    ) -> list[PeerId]:
        certain = self._certain_bans(statements, liars)
        return [member for member in members if self._has_a_vote(member, statements, certain)]

    def _kept_in_model(
        self, statements: Mapping[PeerId, Statements], members: Collection[PeerId], liars: Collection[PeerId]
    ) -> frozenset[PeerId]:
        """Return the bans for which the votes that keep the model suffice, and the other votes do not."""
        keeping = {author: stated.keeps_model for author, stated in statements.items()}
        if not any(keeping.values()):
            return frozenset()
        undoing = {author: stated.bans - stated.keeps_model for author, stated in statements.items()}
        electors = self._electors(statements, members, liars) if self.rules.is_private else []
        kept = effective_bans(self.offices, keeping, electors) - effective_bans(self.offices, undoing, electors)
        return kept & self.voted_out

    def _has_a_vote(self, author: PeerId, statements: Mapping[PeerId, Statements], banned: Collection[PeerId]) -> bool:
        """Return whether the author's document proves a membership that an attacker cannot multiply.

        This excludes devices that used an unlimited ticket, and those that depend on a banned member.
        """
        if author in self.offices:
            return author not in self.deposed
        stated = statements.get(author)
        grants = stated.allowed.get(author, ()) if stated is not None else ()
        return (
            self._is_chain_of(author, grants)
            and all(grant.uses or not grant.invitation for grant in grants)
            and not self._depends_on(grants, banned)
        )

    def _depends_on(self, grants: Grants, banned: Collection[PeerId]) -> bool:
        """Return whether a valid chain depends on a banned member without being listed as its guest."""
        for place, grant in enumerate(grants):
            for key in (grant.issuer, grant.inviter):
                peer = self._peer_id_of(key) if key else None
                if peer is None or peer not in banned:
                    continue
                guests = self._invitees.get(peer, frozenset())
                if not any(grant_fingerprint(later) in guests for later in grants[place:]):
                    return True
        return False

    def _invitees_of(
        self, statements: Mapping[PeerId, Statements], inviters: Collection[PeerId]
    ) -> dict[PeerId, frozenset[bytes]]:
        """Return the grants that stay valid for each banned member. `inviters` have no effect on a founder's ban."""
        rules = [statements[founder] for founder in self.offices if founder in statements]
        banned = {peer for stated in rules for peer in stated.bans}
        found: dict[PeerId, frozenset[bytes]] = {}
        for (
            peer
        ) in self.deposed:  # this device lists the guests itself, and trusts only the remaining founders with more
            lists = [self._own_in(statements), *(statements[one] for one in self.founders if one in statements)]
            found[peer] = frozenset().union(*(stated.guests.get(peer, ()) for stated in lists))
        for stated in (*rules, *(statements[author] for author in inviters)):
            for peer, guests in stated.guests.items():
                if peer not in self.deposed and (peer not in banned or any(stated is rule for rule in rules)):
                    found[peer] = found.get(peer, frozenset()) | guests
        return found

    def _admits(self, author: PeerId, stated: Statements, banned: Collection[PeerId]) -> bool:
        """Return whether the author's document proves that it may invite, or that it might before it was deposed."""
        if author in self.offices:
            return self.rules.is_private
        if author in banned or not self.rules.is_private:
            return False
        grants = stated.allowed.get(author, ())
        return (
            self._is_chain_of(author, grants)
            and not self._depends_on(grants, banned)
            and may_invite(self.rules, grants[-1].member, grants)
        )

    def _is_chain_of(self, author: PeerId, grants: Grants) -> bool:
        return (
            bool(grants)
            and self._peer_id_of(grants[-1].member) == author
            and not self._chain_rejection(grants[-1].member, grants)
        )


def _votes(statements: Mapping[PeerId, Statements]) -> dict[PeerId, frozenset[PeerId]]:
    return {author: stated.bans for author, stated in statements.items()}


@dataclass(frozen=True, slots=True)
class JoinDecision:
    """The answer to a join request. An empty `fault` admits. `use` is a new grant that the caller must record."""

    fault: str = ""
    grants: Grants = ()
    use: Grant | None = None


class JoinHandler:
    """Answers join requests for the member with the key `own`. It sends and stores nothing."""

    def __init__(
        self,
        policy: AdmissionPolicy,
        own: bytes,
        *,
        sign: Callable[[bytes], bytes],
        own_grants: Callable[[], Grants],
        verify: Verify,
        peer_id_of: Callable[[bytes], PeerId],
    ) -> None:
        self._policy = policy
        self._rules = policy.rules
        self._own = own
        self._sign = sign
        self._own_grants = own_grants
        self._verify = verify
        self._peer_id_of = peer_id_of

    @property
    def may_invite(self) -> bool:
        return self._policy.may_invite(self._own, self._own_grants())

    def decide(self, request: JoinRequest, newcomer: bytes, known: Grants, *, now_s: float, at: int) -> JoinDecision:
        """Decide on the request of the key `newcomer`. `known` are the grants in its record, if it has one.

        A repeated request gets the same grants. `now_s` is Unix time, and `at` is a timestamp of the hybrid clock.
        """
        if request.swarm != self._rules.swarm:
            return JoinDecision("not_invited")
        fault = self._policy.rejection_reason(newcomer, known)
        if not fault:
            return JoinDecision(grants=self._policy.valid_chain(newcomer, known))
        if fault == "banned":
            return JoinDecision(fault)
        if request.invitation is None or self._rules.policy == "allow-list":
            return JoinDecision("not_invited")
        return self._decide_invitation(request.invitation, request.proof, newcomer, now_s, at)

    def _decide_invitation(
        self, invitation: Invitation, proof: bytes, newcomer: bytes, now_s: float, at: int
    ) -> JoinDecision:
        fault = proof_rejection(
            invitation,
            proof,
            swarm=self._rules.swarm,
            newcomer=newcomer,
            member=self._own,
            now_s=now_s,
            verify=self._verify,
        )
        if fault:
            return JoinDecision(fault)
        peer = self._peer_id_of(newcomer)
        if not self._policy.may_invite(invitation.inviter, invitation.grants):
            return JoinDecision("inviter_may_not_invite")
        if self._policy.is_closed(invitation.id):
            return JoinDecision("closed")
        if invitation.uses and self._policy.num_used(invitation.id, by_others_than=peer) >= invitation.uses:
            return JoinDecision("used_up")
        if not self.may_invite:
            return JoinDecision("not_here")
        grants = self.grant(
            newcomer,
            at,
            may_invite=invitation.may_invite,
            invitation=invitation.id,
            uses=invitation.uses,
            inviter=b"" if invitation.inviter == self._own else invitation.inviter,
        )
        return JoinDecision(grants=grants, use=grants[-1])

    def grant(self, member: bytes, at: int, *, may_invite: bool, **invitation: object) -> Grants:
        """Return a chain that admits `member`. The local member must be allowed to invite."""
        plain = Grant(self._own, member, may_invite, at, **invitation)  # type: ignore[arg-type]  # Grant's own fields
        signature = self._sign(plain.signed_part(self._rules.swarm))
        above = self._policy.valid_chain(self._own, self._own_grants())
        return (*above, msgspec.structs.replace(plain, signature=signature))
