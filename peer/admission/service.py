"""`AdmissionService`: admits, bans and promotes devices by reading and writing the members' documents.

    documents ──changed──▶ AdmissionService ─┬─ judge       decides who is a member, for records, links and protocols
        ▲                                    ├─ gatekeeper  answers newcomers at `/murmuration/join/1`
        │                                    ├─ settings    the founders' changes (`peer.admission.settings`)
        └────────── writes ──────────────────┴─ commands    `murmuration swarm ticket | allow | ban | promote ...`

The rules are in `peer.core.admission.policy` and `peer.core.admission.grants`. Each write is read back before the next
decision, so the last use of an invitation is granted only once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Protocol

import structlog
import trio

from peer.admission import statements
from peer.admission.keyring import key_of
from peer.admission.register import Sources, Written, members_of, names_of, register_of
from peer.admission.seats import Seats
from peer.admission.settings import Settings
from peer.admission.tickets import DAY_S, MAX_VALID_S, Terms, TicketBook, make_ticket, note_of, note_secret, places_of
from peer.config.net_settings import DiscoverySettings
from peer.config.swarm_file import SwarmFile, canonical
from peer.core.admission.discovery_keys import DoorEntry, DoorKey, DoorKeys, digest_of, knew_all, mark_of_key
from peer.core.admission.grants import passes_through
from peer.core.admission.messages import Elsewhere, JoinAnswer, Knock, Place, Refused, TooOld, Welcome
from peer.core.admission.policy import Ballot, Gatekeeper, Judge, Statements
from peer.core.admission.revisions import DatedRevision
from peer.core.admission.ticket import SHORT_ID, TicketError, read_ticket, ticket_text
from peer.core.hybrid_clock import LOGICAL_BITS, unix_ms
from peer.core.messages import Grant, Grants, PeerId, PeerRecord, PublicKey
from peer.errors import ConfigError, MurmurationError, StateError, StoreError
from peer.identity import Identity, peer_id_of, public_key_of, verify
from peer.state.schema import Entries
from peer.status.members import Register

MAX_NAMED = 8  # members whose addresses a newcomer receives
MAX_IN_TICKET = 3
MAX_REFERRED = 256
REFERRED_S = 300.0  # how long a relay serves a newcomer that it has referred to other members

log = structlog.get_logger()


class Documents(Protocol):
    """The part of `SharedState` that admission needs."""

    def entries_by_author(self) -> Mapping[PublicKey, Entries]: ...

    def electors(self) -> Collection[PublicKey]: ...

    def liars(self) -> Collection[PublicKey]: ...

    def tell_time(self) -> int: ...

    async def write(self, changes: statements.Changes) -> None: ...

    def put(self, changes: statements.Changes) -> None: ...


class AdmissionService:
    """One daemon's admission service.

    `members()` returns the online members. `door_keys()` is empty in an open swarm. `own_grants()` returns this
    device's grants, and `on_grants` is called when better ones are found.
    """

    def __init__(
        self,
        swarm: SwarmFile,
        identity: Identity,
        judge: Judge,
        documents: Documents,
        *,
        door_keys: Callable[[], DoorKeys],
        members: Callable[[], Mapping[PeerId, PeerRecord]],
        own_grants: Callable[[], Grants],
        on_grants: Callable[[Grants], None],
        tickets: TicketBook,
    ) -> None:
        self._swarm = swarm
        self._identity = identity
        self.judge = judge
        self._documents = documents
        self._door_keys = door_keys
        self._members = members
        self._own_grants, self._on_grants = own_grants, on_grants
        self._tickets = tickets
        self._expiries = {note.expires for note in tickets.tickets()}
        self._referred: dict[PeerId, float] = {}  # newcomers with a valid ticket, oldest first, with the time
        self.discovery = DiscoverySettings()  # decides whether tickets lead through the public network
        self._lock = trio.Lock()
        self.num_changes = 0  # counts the readings that may have changed a verdict
        self._statements: dict[PublicKey, Written] = {}
        self._gatekeeper = Gatekeeper(
            judge, identity.public_key, sign=identity.sign, own_grants=own_grants, verify=verify, peer_id_of=peer_id_of
        )
        self._seats = Seats(self._seated, lambda peer: peer in judge.banned)
        self.settings = Settings(swarm, identity.peer_id, self, is_founder=lambda: identity.peer_id in judge.founders)
        self.read()

    def read(self) -> None:
        """Pass the current documents to the judge."""
        before, self._statements = self._statements, {}
        for author, entries in self._documents.entries_by_author().items():
            known = before.get(author)
            if known is None or known.entries is not entries:  # a changed document is a new object
                known = Written(entries, statements.statements_in(entries))
            self._statements[author] = known
        self._seats.note_arrived({peer_id_of(author) for author in self._statements})
        if self.judge.read(
            {peer_id_of(author): document.statements for author, document in self._statements.items()},
            [peer_id_of(author) for author in self._documents.electors()],
            [peer_id_of(author) for author in self._documents.liars()],
        ):
            self.num_changes += 1
            self._renew()

    def introduce(self) -> None:
        """Publish this device's grants in its document. Its statements count only after that."""
        if grants := self._own_grants():
            self._documents.put(statements.allowed({self._identity.peer_id: grants}))

    def _renew(self) -> None:
        """Switch to better grants. A member may have adopted this device after its inviter's ban, or promoted it."""
        present, own = self._own_grants(), self._identity.public_key
        sound = self.judge.sound_chain(own, present)
        if sound and self._identity.peer_id in self.judge.founders and not sound[-1].may_invite:
            sound = self.judge.inviting_chain(own) or sound
        if sound and sound != present:
            self._on_grants(sound)
            self.introduce()

    # Settings --------------------------------------------------------------------------------------------------------

    def revisions(self) -> list[DatedRevision]:
        """Return the founders' changes to the swarm's settings."""
        return [
            DatedRevision(at, founder, revision)
            for founder in self.judge.founders
            for at, revision in self._statements_of(public_key_of(founder)).revisions.items()
        ]

    def tell_time(self) -> int:
        """Return the time of the hybrid clock."""
        return self._documents.tell_time()

    def check_limit(self, limit: int) -> None:
        """Raise `ConfigError` if `limits.max_members` cannot change to `limit`."""
        self.read()
        self._seats.check_limit(limit, self._swarm.limits.max_members, self._sources().documents)

    async def say(self, changes: statements.Changes) -> None:
        """Write into this device's document, and read the result. Raises `StateError` or `StoreError`."""
        async with self._lock:
            await self._write(changes)

    # Newcomers -------------------------------------------------------------------------------------------------------

    async def answer(self, knock: Knock, peer: PeerId) -> JoinAnswer:
        """Answer a request to join."""
        try:
            newcomer = public_key_of(peer)
        except ValueError:  # a key of another kind
            return Refused("not_invited")
        async with self._lock:
            known = self._members().get(peer)
            decision = self._gatekeeper.decide(
                knock,
                newcomer,
                known.grants if known is not None else (),
                now_s=self.now_s(),
                at=self._documents.tell_time(),
            )
            if not decision.fault and (rejection := self._without_seat(peer, knock)):
                return rejection
            if knock.only_looks and not decision.fault:
                return Welcome(canonical(self._swarm))
            if decision.use is not None:
                changes = statements.used(decision.use, peer) | self._settled()
                try:
                    await self._write(changes)
                except (StateError, StoreError) as error:
                    log.warning("admission_not_written", peer=peer, reason=str(error))
                    return Refused("no_room")
                log.info("newcomer_admitted", peer=peer, may_invite=decision.use.may_invite)
            if not decision.fault and known is None and self.judge.charter.is_private:
                self._seats.reserve(peer)
        if decision.fault == "not_here":
            self._refer(peer)
            return Elsewhere(self._places(lambda record: self.judge.may_invite(record.author, record.grants)))
        if decision.fault:
            log.info("newcomer_refused", peer=peer, reason=decision.fault)
            return Refused(decision.fault)
        *newer, first = self._door_keys() or (DoorKey(b""),)
        return Welcome(canonical(self._swarm), decision.grants, first.key, self._places(), newer_keys=tuple(newer))

    def _without_seat(self, peer: PeerId, knock: Knock) -> Refused | TooOld | None:
        """Return the answer to a newcomer that the limit of members keeps out, or None."""
        if peer in self._members():
            return None
        taken, limit = self._seats.taken(), self.settings.coming().limits.max_members
        if peer not in taken and len(taken) >= limit:
            log.warning("swarm_full", peer=peer, max_members=limit)
            return Refused("no_room", limit)
        if limit != self._swarm.limits.max_members and not knock.knows_limit:
            log.info("newcomer_refused", peer=peer, reason="its version is older than 0.4.0")
            return TooOld()
        return None

    def _seated(self) -> set[PeerId]:
        """Return the members that count against the limit."""
        if not self.judge.charter.is_private:
            return set(self._members())
        self.read()  # a member may have left
        return {PeerId(row.peer) for row in members_of(self._sources())}

    def _refer(self, peer: PeerId) -> None:
        self._referred.pop(peer, None)
        self._referred[peer] = trio.current_time()
        if len(self._referred) > MAX_REFERRED:
            del self._referred[next(iter(self._referred))]

    def is_referred(self, peer: PeerId) -> bool:
        """Return whether `peer` has a valid ticket and needs another member, which may be behind our relay."""
        return trio.current_time() < self._referred.get(peer, float("-inf")) + REFERRED_S

    def _settled(self) -> statements.Changes:
        """Compact the older uses of invitations. Keep a use that conflicts with another issuer's and has lost."""
        own = self._statements_of(self._identity.public_key)
        elsewhere = {invitation for other in self._of_others() for invitation, _ in other.admitted}
        return statements.settled(own, lambda invitation, peer: invitation not in elsewhere or self._belongs(peer))

    def _belongs(self, peer: PeerId) -> bool:
        grants = self._shown().get(peer, ())
        return bool(grants) and not self.judge.fault_of(public_key_of(peer), grants)

    def _statements_of(self, author: PublicKey) -> Statements:
        return self._statements[author].statements if author in self._statements else Statements()

    def _of_others(self) -> list[Statements]:
        return [one.statements for author, one in self._statements.items() if author != self._identity.public_key]

    def _shown(self) -> dict[PeerId, Grants]:
        """Return each member's grants: from its record if it is online, otherwise from its document."""
        allowed = {peer_id_of(author): document.statements.allowed for author, document in self._statements.items()}
        shown = {peer: chains[peer] for peer, chains in allowed.items() if peer in chains}
        return shown | {peer: record.grants for peer, record in self._members().items()}

    def _places(self, is_named: Callable[[PeerRecord], bool] | None = None) -> tuple[Place, ...]:
        """Return the addresses of online members, this device first."""
        own = self._identity.peer_id
        members = sorted(self._members().items(), key=lambda member: member[0] != own)
        named = {peer: record.addresses for peer, record in members if is_named is None or is_named(record)}
        return places_of(named)[:MAX_NAMED]

    async def tidy(self) -> None:
        """Delete this member's obsolete statements. Replace the door key if founders made keys concurrently."""
        own = self._statements.get(self._identity.public_key)
        if own is None:
            return
        shown = {peer: record.grants for peer, record in self._members().items()}
        before = int(self.now_s() - MAX_VALID_S - DAY_S) * 1000 << LOGICAL_BITS
        changes = statements.needless(own.statements, self._of_others(), shown, self._identity.peer_id, before)
        changes |= statements.outdated(own.entries, before) | self.settings.needless()
        if not knew_all(self._door_entries()):
            changes |= self._with_new_key()
        if changes:
            async with self._lock:
                await self._documents.write(changes)

    def now_s(self) -> float:
        """Return the swarm's Unix time, so that a wrong local clock neither shortens nor extends tickets."""
        return unix_ms(self._documents.tell_time()) / 1000

    async def _write(self, changes: statements.Changes) -> None:
        if changes and (grants := self._own_grants()):  # `introduce` may not have been written yet
            changes |= statements.allowed({self._identity.peer_id: grants})
        if changes:
            await self._documents.write(changes)
            self.read()

    # Commands --------------------------------------------------------------------------------------------------------

    def register(self) -> Register:
        """Return the members, founders, bans and tickets."""
        self.read()  # names and other changes that do not affect admission
        return register_of(self._sources())

    def _sources(self) -> Sources:
        documents = {peer_id_of(author): document for author, document in self._statements.items()}
        own, live, notes = self._identity.peer_id, self._members().keys(), self._tickets.tickets()
        return Sources(own, self.judge, documents, self._shown(), live, notes, self.now_s())

    def ticket(self, terms: Terms) -> str:
        """Issue a ticket, which is secret. Raises `ConfigError` if this device may not invite, or `StoreError`."""
        if self.judge.charter.policy == "invite":
            self._must_invite()
        ticket = make_ticket(
            self._swarm,
            self._places(lambda record: record.relays or record.author == self._identity.public_key)[:MAX_IN_TICKET],
            inviter=self._identity,
            grants=self._own_grants(),
            terms=terms,
            now_s=self.now_s(),
            discovery=self.discovery,
        )
        if note := note_of(ticket, terms):
            self._tickets.add(note, self.now_s())
            self._expiries.add(note.expires)
        return ticket_text(ticket)

    def ticket_secrets(self) -> set[bytes]:
        """Return the secrets under which the holders of our unexpired tickets look for us in the public network."""
        if self.judge.charter.policy != "invite":
            return {self.judge.charter.swarm}
        now_s = self.now_s()
        self._expiries = {expires for expires in self._expiries if expires > now_s}
        return {note_secret(self._identity, expires) for expires in self._expiries}

    async def move(self, ticket: str) -> None:
        """Announce that the swarm continues in another one, which `ticket` opens. Raises `ConfigError`."""
        if self._identity.peer_id not in self.judge.founders:
            raise ConfigError("only founders can move a swarm; `murmuration swarm founders` shows who they are")
        if not self.judge.charter.is_private:
            raise ConfigError(
                "strangers can read the shared state of an open swarm, so give the ticket to each member yourself"
            )
        try:
            changes = statements.moved(ticket, self._documents.tell_time())
        except ValueError as error:
            raise ConfigError(f"this ticket is too long ({error}): give it to each member") from None
        await self.say(changes)

    def successor(self) -> str:
        """Return the ticket of the swarm that succeeds this one, or ""."""
        moves = [move for one in self.judge.founders for move in statements.moves_in(self._entries(one)).items()]
        return max(moves, default=(0, ""))[1]

    async def allow(self, peer: PeerId, *, may_invite: bool = False) -> None:
        """Admit a device by its peer id."""
        self._must_invite()
        async with self._lock:
            if peer in self.judge.banned:
                raise MurmurationError(f"{peer} is banned; `murmuration swarm unban {peer}` first")
            at = self._documents.tell_time()
            grants = self._gatekeeper.grant(public_key_of(peer), at, may_invite=may_invite)
            await self._write(statements.allowed({peer: grants}))

    async def ban(self, peer: PeerId, reason: str, *, with_invited: bool) -> bool:
        """Vote to ban a device, and return whether it is banned now."""
        if peer == self._identity.peer_id:
            raise MurmurationError("a device cannot ban itself; stop it to leave the swarm")
        self._must_outrank(peer, "cannot be banned")
        async with self._lock:
            guests = None if with_invited or not self._gatekeeper.may_invite else self._guests_of(public_key_of(peer))
            try:
                name = names_of({peer: Written(self._entries(peer), Statements())}).get(peer, "")
                changes = statements.banned(peer, reason, self._documents.tell_time(), guests, name)
            except ValueError as error:
                raise MurmurationError(f"{peer} has invited {error}; ban it --with-invited") from None
            changes |= self._without_ticket(peer) | self._without_founder(peer) | self._with_new_key(against=peer)
            await self._write(changes)
        return peer in self.judge.banned

    async def promote(self, peer: PeerId) -> bool:
        """Vote to make a member a founder, and return whether it is one now."""
        is_founder = self._identity.peer_id in self.judge.founders
        has_voted = peer in self._statements_of(self._identity.public_key).named
        if peer in self.judge.founders and (is_founder or has_voted):  # other members may still confirm an election
            raise MurmurationError(f"{peer} is a founder already")
        if not self._swarm.membership.founder:
            raise ConfigError(
                "this swarm has no founder, and is open to all devices; a ban applies only to the device that makes it"
            )
        if not is_founder and not self.judge.charter.is_private:
            raise ConfigError("only founders can name founders in an open swarm")
        record = self._members().get(peer)
        if record is None:
            raise MurmurationError(f"{peer} is not a known member; `murmuration peers` lists the members")
        async with self._lock:
            changes = statements.promoted(peer, self._documents.tell_time())
            if is_founder and self.judge.charter.is_private:  # the first release knows only one founder
                grants = self._gatekeeper.grant(record.author, self._documents.tell_time(), may_invite=True)
                changes |= statements.allowed({peer: grants})
            await self._write(changes)
        return peer in self.judge.founders

    def ballot(self, peer: PeerId) -> Ballot:
        """Return the votes for a member as founder, and the number that is needed."""
        return self.judge.ballot(peer)

    async def demote(self, peer: PeerId) -> bool:
        """Vote to demote a founder, and return whether it is still one."""
        if peer not in self.judge.founders:
            raise MurmurationError(f"{peer} is not a founder; `murmuration swarm founders` lists the founders")
        self._must_outrank(peer, "stays one")
        async with self._lock:
            changes = statements.demoted(peer, self._documents.tell_time())
            changes |= self._without_founder(peer) | self._with_new_key(against=peer)
            await self._write({**self._bans_of(peer), **changes})
        return peer in self.judge.founders

    def _bans_of(self, peer: PeerId) -> statements.Changes:
        """Return a founder's bans with their exempted guests, except bans of founders and bans that we have too."""
        theirs, own = self._entries(peer), self._entries(self._identity.peer_id)
        banned = [PeerId(key) for root, key in theirs if root == "bans" and (root, key) not in own]
        entries = [key for one in banned if one not in self.judge.founders for key in statements.unbanned(one)]
        return {key: theirs[key] for key in entries if key in theirs}

    def _must_outrank(self, peer: PeerId, what: str) -> None:
        """Raise `MurmurationError` if `peer` is a founder and this device is not an earlier founder."""
        founders = self.judge.founders
        if peer not in founders:
            return
        own = self._identity.peer_id
        if own not in founders or founders.index(peer) <= founders.index(own):
            raise MurmurationError(f"{peer} is a founder, and {what}: only founders named before it could do that")

    def doors(self) -> dict[int, bytes]:
        """Return the marks of the founders' door keys, by their time."""
        return {at: entry.mark for at, entry in self._door_entries().items()}

    def _door_entries(self, *, but_of: Collection[PeerId] = ()) -> dict[int, DoorEntry]:
        founders = [founder for founder in self.judge.founders if founder not in but_of]
        return {at: entry for one in founders for at, entry in self._statements_of(public_key_of(one)).doors.items()}

    def _with_new_key(self, *, against: PeerId | None = None) -> statements.Changes:
        """Return the changes that replace the door key, if this is a founder. `against` is the device to lock out."""
        if not self.judge.charter.is_private or self._identity.peer_id not in self.judge.founders:
            return {}
        at = max(self._documents.tell_time(), 1 + max(self._door_entries(), default=0))  # clocks may have been wrong
        others = self._door_entries(but_of=[self._identity.peer_id, *([against] if against else [])])
        entry = DoorEntry(mark_of_key(key_of(self._identity, at)), digest_of(others.values()))
        return statements.locked(self._statements_of(self._identity.public_key), entry, at)

    def _without_founder(self, peer: PeerId) -> statements.Changes:
        """Return the changes that preserve the swarm's settings if `peer` stops being a founder."""
        return self.settings.without(peer) if peer in self.judge.founders else {}

    def _entries(self, peer: PeerId) -> Entries:
        author = public_key_of(peer)
        return self._statements[author].entries if author in self._statements else {}

    def _without_ticket(self, peer: PeerId) -> statements.Changes:
        """Close a device's invitation if it is reusable, because the device could rejoin with a new key."""
        grants = self._shown().get(peer, ())
        used = {grants[-1].invitation} if grants and grants[-1].uses != 1 else set()
        noted = [one.statements.admitted for one in self._statements.values()]  # includes devices that never ran
        used |= {invitation for admitted in noted for invitation, by in admitted if by == peer}
        if not self._gatekeeper.may_invite:
            return {}
        at = self._documents.tell_time()
        return {key: text for each in used if each for key, text in statements.closed(each, at).items()}

    async def withdraw(self, ticket: str) -> None:
        """Close a ticket. Devices that joined with it stay. Raises `ConfigError`.

        `ticket` is the whole ticket, or the beginning of its id in `register`.
        """
        self._must_invite()
        async with self._lock:
            await self._write(statements.closed(self._invitation_in(ticket), self._documents.tell_time()))

    def _invitation_in(self, ticket: str) -> bytes:
        if SHORT_ID.fullmatch(ticket):
            found = [row.id for row in self.register().tickets if row.id.startswith(ticket)]
            if len(found) != 1:
                raise ConfigError(f"no open ticket is called {ticket}; `murmuration swarm tickets` shows all")
            return bytes.fromhex(found[0])
        try:
            invitation = read_ticket(ticket).invitation
        except TicketError as error:
            raise ConfigError(str(error)) from None
        if invitation is None:
            raise ConfigError(
                "this ticket only helps to find the swarm, so it cannot be revoked; use `murmuration swarm ban NAME`"
            )
        return invitation.id

    def _guests_of(self, inviter: PublicKey) -> list[Grant]:
        """Return the grants of all members that `inviter` invited, directly or indirectly."""
        chains = [grants for grants in self._shown().values() if grants]
        return [grants[-1] for grants in chains if inviter in passes_through(grants)]

    async def unban(self, peer: PeerId) -> bool:
        """Withdraw the vote to ban a device, and return whether the votes of others still ban it."""
        async with self._lock:
            await self._write(statements.unbanned(peer))
        return peer in self.judge.banned

    def _must_invite(self) -> None:
        if not self.judge.charter.is_private:
            raise ConfigError('this swarm is open (membership.admission = "open"), so devices need no permission')
        if not self._gatekeeper.may_invite:
            raise ConfigError("this device may not admit others; ask the founder, or a member that may invite")
