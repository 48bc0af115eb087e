"""Builds the register that users see from the members' documents: members, founders, bans and tickets."""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from peer.admission.statements import names_in
from peer.admission.tickets import TicketNote
from peer.core.admission.messages import MAX_NAME, MAX_NAMES
from peer.core.admission.policy import AdmissionPolicy, Statements
from peer.core.hybrid_clock import unix_ms
from peer.core.messages import Grant, Grants, PeerId, PublicKey
from peer.identity import peer_id_of, public_key_of
from peer.state.schema import Ban, Entries, read
from peer.status.members import BanRow, FounderRow, MemberRow, Register, TicketRow

NAME, JOINED = ("member", "name"), ("member", "joined")


class MemberDocument(NamedTuple):
    """A member's document, and the statements in it."""

    entries: Entries
    statements: Statements


class RegisterInputs(NamedTuple):
    """The inputs for the register. `grants` are those that devices show, and `live` are the online members."""

    own: PeerId
    policy: AdmissionPolicy
    documents: Mapping[PeerId, MemberDocument]
    grants: Mapping[PeerId, Grants]
    live: Collection[PeerId]
    notes: Iterable[TicketNote]
    now_s: float


def register_of(found: RegisterInputs) -> Register:
    """Return the whole register."""
    return Register(
        members=tuple(members_of(found)),
        founders=tuple(_founders(found)),
        bans=tuple(_bans(found)),
        tickets=tuple(_tickets(found)),
        names=names_of(found.documents),
    )


def names_of(documents: Mapping[PeerId, MemberDocument]) -> dict[str, str]:
    """Return the names that devices publish, or that were recorded when they were banned."""
    names: dict[str, str] = {}
    for document in documents.values():
        names.update(names_in(document.entries))
    for peer, document in documents.items():
        if text := document.entries.get(NAME):
            names[peer] = read(*NAME, text)
    return {peer: name for peer, name in names.items() if name}


def members_of(found: RegisterInputs) -> Iterable[MemberRow]:
    """Yield the online members, and the offline ones that have neither left nor been banned."""
    policy = found.policy
    joined = {peer for peer, document in found.documents.items() if JOINED in document.entries}
    for peer in sorted({*found.live, *joined}):
        grants = found.grants.get(peer, ())
        key = public_key_of(peer)  # not from the grants, because a document may show another device's
        if policy.rejection_reason(key, grants):
            continue
        may_invite = policy.may_invite(key, grants)
        written = found.documents.get(peer)
        at = read(*JOINED, written.entries[JOINED]) if written is not None and JOINED in written.entries else None
        yield MemberRow(
            peer=peer,
            role="founder" if peer in policy.founders else "may invite" if may_invite else "member",
            by=_by(grants[-1]) if grants else "",
            since_s=_seconds(grants[-1].at if grants else at),
            is_here=peer in found.live,
        )


def names_for_newcomer(found: RegisterInputs, newcomer: PeerId) -> tuple[tuple[PublicKey, str], ...]:
    """Return the names of some other members, so that a site can recognise its earlier device."""
    names = names_of(found.documents)
    others = (row for row in members_of(found) if row.peer != newcomer and row.peer in names)
    first = sorted(others, key=lambda row: row.is_here)[:MAX_NAMES]
    return tuple((public_key_of(PeerId(row.peer)), names[row.peer][:MAX_NAME]) for row in first)


def _founders(found: RegisterInputs) -> Iterable[FounderRow]:
    founders = found.policy.offices
    for place, founder in enumerate(founders):
        if founder in found.policy.deposed:
            continue
        votes = {
            by: one.statements.named[founder] for by, one in found.documents.items() if founder in one.statements.named
        }
        named = {by: votes[by] for by in founders[:place] if by in votes}
        by = min(named, key=lambda each: named[each], default=None)
        elected = max(votes.values(), default=0) if founder != founders[0] else None  # the swarm file names the first
        yield FounderRow(peer=founder, by=by or "", since_s=_seconds(named[by] if by is not None else elected))


def _bans(found: RegisterInputs) -> Iterable[BanRow]:
    votes: dict[PeerId, dict[PeerId, Ban]] = {}
    for author, document in found.documents.items():
        for peer in document.statements.bans:
            votes.setdefault(peer, {})[author] = read("bans", peer, document.entries["bans", peer])
    for peer in sorted({*votes, *found.policy.banned}):
        bans = votes.get(peer, {})
        yield BanRow(
            peer=peer,
            is_banned=peer in found.policy.banned,
            by=tuple(sorted(bans)),
            reason="; ".join(sorted({ban.reason for ban in bans.values() if ban.reason})),
            since_s=_seconds(min((ban.at for ban in bans.values()), default=None)),
        )


def _tickets(found: RegisterInputs) -> Iterable[TicketRow]:
    """Yield the open tickets: those that this device issued, and those of others that have been used."""
    last = [grants[-1] for grants in found.grants.values() if grants and grants[-1].invitation]
    notes = {note.id: note for note in found.notes}
    others = {grant.invitation.hex(): grant for grant in last if grant.invitation.hex() not in notes}
    for name in (*notes, *sorted(others)):
        invitation = bytes.fromhex(name)
        came = {grant.member for grant in last if grant.invitation == invitation}
        used = max(len(came), found.policy.num_used(invitation, by_others_than=PeerId("")))
        note = notes.get(name) or TicketNote(id=name, uses=others[name].uses)
        has_ended = 0 < note.expires <= found.now_s or 0 < note.uses <= used
        if not has_ended and not found.policy.is_closed(invitation):
            by = found.own if name in notes else _by(others[name])
            yield TicketRow(id=name, label=note.label, used=used, uses=note.uses, ends_s=note.expires or None, by=by)


def _by(grant: Grant) -> PeerId:
    return peer_id_of(grant.inviter or grant.issuer)


def _seconds(at: int | None) -> float | None:
    return unix_ms(at) / 1000 if at else None
