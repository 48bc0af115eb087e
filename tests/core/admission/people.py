"""Keys with names, and the grants that they give each other."""

from dataclasses import dataclass, field
from itertools import pairwise

import msgspec

from peer.core.admission.grants import AdmissionRules, Invitation, proof_text
from peer.core.admission.messages import JoinRequest
from peer.core.admission.policy import AdmissionPolicy, JoinDecision, JoinHandler, Statements
from peer.core.messages import Grant, Grants, PeerId
from peer.identity import Identity, peer_id_of, verify

SWARM = b"s" * 32


def person(name: str) -> Identity:
    return Identity(name.encode().ljust(32, b"."))


FOUNDER = person("founder")


def rules(policy: str = "invite", *, members_invite: bool = False) -> AdmissionRules:
    return AdmissionRules(SWARM, policy, FOUNDER.public_key, members_invite)  # type: ignore[arg-type]  # a word of a test


def granted(issuer: Identity, member: Identity, at: int = 1, *, may_invite: bool = False, **more: object) -> Grant:
    plain = Grant(issuer.public_key, member.public_key, may_invite, at, **more)  # type: ignore[arg-type]
    return msgspec.structs.replace(plain, signature=issuer.sign(plain.signed_part(SWARM)))


def chain(*people: Identity, may_invite: bool = True) -> Grants:
    """Each admits the next one, the founder first."""
    return tuple(granted(one, other, may_invite=may_invite) for one, other in pairwise(people))


def invitation(inviter: Identity, key: Identity, *, grants: Grants = (), **terms: object) -> Invitation:
    plain = Invitation(key.public_key, inviter.public_key, grants=grants, **terms)  # type: ignore[arg-type]
    return msgspec.structs.replace(plain, signature=inviter.sign(plain.signed_part(SWARM)))


@dataclass
class Member:
    """A member with its judge, its gatekeeper, and what it has written down."""

    identity: Identity
    rules: AdmissionRules
    grants: Grants = ()
    bans: set[PeerId] = field(default_factory=set)
    admitted: dict[tuple[bytes, PeerId], int] = field(default_factory=dict)
    allowed: dict[PeerId, Grants] = field(default_factory=dict)
    settled: dict[bytes, int] = field(default_factory=dict)
    guests: dict[PeerId, frozenset[bytes]] = field(default_factory=dict)
    named: dict[PeerId, int] = field(default_factory=dict)
    keeps_model: bool = False

    def __post_init__(self) -> None:
        self.policy = AdmissionPolicy(self.rules, verify=verify, peer_id_of=peer_id_of, own=self.identity.peer_id)
        self.gatekeeper = JoinHandler(
            self.policy,
            self.identity.public_key,
            sign=self.identity.sign,
            own_grants=lambda: self.grants,
            verify=verify,
            peer_id_of=peer_id_of,
        )

    @property
    def statements(self) -> Statements:
        return Statements(
            frozenset(self.bans),
            dict(self.admitted),
            dict(self.allowed),
            dict(self.settled),
            guests=dict(self.guests),
            named=dict(self.named),
            keeps_model=frozenset(self.bans if self.keeps_model else ()),
        )

    def read(self, *members: Member, liars: tuple[PeerId, ...] = ()) -> None:
        """Read the documents of these, and the own one."""
        documents = {member.identity.peer_id: member.statements for member in (self, *members)}
        self.policy.read(documents, documents, liars)

    def knocked(
        self, newcomer: Identity, invited: Invitation | None = None, key: Identity | None = None, *, at: int = 1
    ) -> JoinDecision:
        """Decide on an honest question, and write down an admission."""
        proof = b""
        if key is not None:
            proof = key.sign(proof_text(SWARM, newcomer.public_key, self.identity.public_key))
        decision = self.gatekeeper.decide(
            JoinRequest(SWARM, invited, proof), newcomer.public_key, (), now_s=1000.0, at=at
        )
        if decision.use is not None:
            self.admitted[decision.use.invitation, newcomer.peer_id] = at
            if self.grants:
                self.allowed[self.identity.peer_id] = self.grants
        return decision

    def faults(self, grants_of: dict[Identity, Grants]) -> dict[PeerId, str]:
        return {one.peer_id: self.policy.rejection_reason(one.public_key, grants) for one, grants in grants_of.items()}
