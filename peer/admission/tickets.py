"""A device's credentials in a private swarm: its membership card, its discovery keys, and the tickets that it issues.

`peer.core.admission.grants` explains grants, discovery keys and invitations.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from peer.config.net_settings import DiscoverySettings
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.core.admission.grants import AdmissionRules, Invitation
from peer.core.admission.messages import MAX_PLACES, MemberAddress
from peer.core.admission.ticket import MAX_PUBLIC_NODES, PublicEntry, Ticket
from peer.core.messages import MAX_ADDRESSES, Grants, PeerId
from peer.core.routing.addresses import is_circuit, is_websocket, network_of, split_peer
from peer.identity import Identity, public_key_of
from peer.store.record import is_intact, with_check
from peer.store.state_files import TICKET_BOOK_FILE
from peer.system.atomic import atomic_write

MAX_TICKET_BOOK_BYTES = 4 * 1024**2
DAY_S = 86_400
KEPT_S = 30 * DAY_S  # a ticket's note is kept this long after it expires
MAX_VALID_S = 30 * DAY_S
WEEK_S = 7 * DAY_S
MAX_WEBSOCKET_BYTES = 200  # a circuit through a relay with a long name
MAX_ADDRESS_BYTES = 128  # a member may publish a longer address, but that would make the ticket unreadable
MAX_MEMBER_BYTES = 2 * (MAX_ADDRESS_BYTES + MAX_WEBSOCKET_BYTES)  # of all addresses of one member


class TicketNote(msgspec.Struct, frozen=True, kw_only=True):
    """A ticket that this device has issued, without its secret. Members learn of a ticket only when it is used."""

    id: str  # of its invitation, in hex
    label: str = ""  # the intended recipient
    uses: int = 1  # 0: any number
    expires: int = 0  # Unix seconds
    may_invite: bool = False


class _Book(msgspec.Struct, frozen=True, kw_only=True):
    tickets: tuple[TicketNote, ...] = ()
    check: str = ""


class TicketBook:
    """The ticket notes in the state folder. A damaged file counts as empty."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / TICKET_BOOK_FILE

    def tickets(self) -> tuple[TicketNote, ...]:
        """Return the notes, the oldest first."""
        try:
            with self._path.open("rb") as file:
                book = msgspec.json.decode(file.read(MAX_TICKET_BOOK_BYTES), type=_Book)
        except OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return ()
        return book.tickets if is_intact(book) else ()

    def add(self, note: TicketNote, now_s: float) -> None:
        """Add a note, and delete those that expired long ago. Raises `StoreError`."""
        kept = [one for one in self.tickets() if one.expires > now_s - KEPT_S]
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        book = with_check(_Book(tickets=(*kept, note)))
        atomic_write(self._path, msgspec.json.format(msgspec.json.encode(book)) + b"\n")


class InvitationTerms(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The terms of an invitation."""

    uses: int = 1  # 0: any number
    valid_s: int = 7 * DAY_S
    may_invite: bool = False
    label: str = ""  # the intended recipient; only the issuer sees it


def rules_of(swarm: SwarmFile) -> AdmissionRules:
    """Return the admission rules of a swarm file."""
    settings = swarm.membership
    founder = public_key_of(PeerId(settings.founder)) if settings.founder else b""
    return AdmissionRules(swarm_id(swarm), settings.admission, founder, members_invite=settings.inviters == "members")


def member_addresses(members: Mapping[PeerId, Sequence[str]]) -> tuple[MemberAddress, ...]:
    """Return the addresses at which a newcomer tries each member. They are few, so that a ticket stays short."""
    chosen = {peer: _ways_to(addresses) for peer, addresses in members.items()}
    return tuple(MemberAddress(public_key_of(peer), ways) for peer, ways in chosen.items() if ways)[:MAX_PLACES]


def _ways_to(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return a member's best address and one more, which is a circuit if it has one. Add one for each other network.

    WebSockets are added to these. Devices behind a proxy dial nothing else.
    """
    ways = [way for way, _ in map(split_peer, addresses)]
    plain = [way for way in ways if not is_websocket(way) and len(way.encode()) <= MAX_ADDRESS_BYTES]
    websockets = [way for way in ways if is_websocket(way) and len(way) <= MAX_WEBSOCKET_BYTES]
    chosen = [*plain[:1], *sorted(plain[1:], key=lambda way: not is_circuit(way))][:2]
    chosen += [*websockets[:1], *filter(is_circuit, websockets[1:])][:2]
    for way in (*plain, *websockets):
        direct = [one for one in chosen if not is_circuit(one) and (one in plain or way in websockets)]
        covered = {network_of(one, ipv4_bits=32) for one in direct}  # two tunnels may share a /24
        has_room = len(chosen) < MAX_ADDRESSES and len("".join([*chosen, way]).encode()) <= MAX_MEMBER_BYTES
        if has_room and not is_circuit(way) and network_of(way, ipv4_bits=32) not in covered:
            chosen.append(way)
    return tuple(way for way in dict.fromkeys((*plain, *websockets)) if way in chosen)


def note_secret(inviter: Identity, expires: int) -> bytes:
    """Return the secret under which a ticket's holder finds the inviter in the public network.

    Tickets that expire in the same week share it, so that any number of tickets needs at most six notes.
    """
    return inviter.secret_for(f"tickets/{expires // WEEK_S}")[:16]


def make_ticket(
    swarm: SwarmFile,
    places: tuple[MemberAddress, ...],
    *,
    inviter: Identity,
    grants: Grants,
    terms: InvitationTerms,
    now_s: float,
    discovery: DiscoverySettings,
) -> Ticket:
    """Return a new ticket. It contains an invitation if the swarm admits by invitation."""
    rules = rules_of(swarm)
    public = None
    if discovery.public_network:
        secret = note_secret(inviter, int(now_s) + terms.valid_s) if rules.policy == "invite" else b""
        public = PublicEntry(secret, discovery.public_nodes[:MAX_PUBLIC_NODES])
    if rules.policy != "invite":
        return Ticket(rules.swarm, swarm.name, places, public=public)
    key = Identity.generate()
    plain = Invitation(
        key.public_key,
        inviter.public_key,
        uses=terms.uses,
        expires=int(now_s) + terms.valid_s,
        may_invite=terms.may_invite,
        grants=grants,
    )
    invitation = msgspec.structs.replace(plain, signature=inviter.sign(plain.signed_part(rules.swarm)))
    return Ticket(rules.swarm, swarm.name, places, invitation, key.seed, public)


def note_of(ticket: Ticket, terms: InvitationTerms) -> TicketNote | None:
    """Return the issuer's note on a ticket, or None if the ticket has no invitation."""
    invitation = ticket.invitation
    if invitation is None:
        return None
    return TicketNote(
        id=invitation.id.hex(),
        label=terms.label,
        uses=invitation.uses,
        expires=invitation.expires,
        may_invite=invitation.may_invite,
    )
