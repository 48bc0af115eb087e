"""`AdmissionService`: admits, bans and promotes devices by reading and writing the members' documents.

    documents ──changed──▶ AdmissionService ─┬─ policy      decides who is a member, for records, links and protocols
        ▲                                    ├─ gatekeeper  answers newcomers at `/murmuration/join/1`
        │                                    ├─ settings    the founders' changes (`peer.admission.settings`)
        └────────── writes ──────────────────┴─ commands    `murmuration swarm ticket | allow | ban | promote ...`

The rules are in `peer.core.admission.policy` and `peer.core.admission.grants`. Each write is read back before the next
decision, so the last use of an invitation is granted only once.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Protocol

import structlog
import trio

from peer.admission import statements
from peer.admission.allow_list import AllowList
from peer.admission.frozen import FrozenDocuments
from peer.admission.keyring import derive_discovery_key
from peer.admission.register import (
    MemberDocument,
    RegisterInputs,
    members_of,
    names_for_newcomer,
    names_of,
    register_of,
)
from peer.admission.restored import RestoredStatements
from peer.admission.revision_copies import publish_copies
from peer.admission.seats import Seats
from peer.admission.settings import LiveSettings
from peer.admission.tickets import (
    DAY_S,
    MAX_VALID_S,
    InvitationTerms,
    TicketBook,
    make_ticket,
    member_addresses,
    note_of,
    note_secret,
)
from peer.config.net_settings import DiscoverySettings
from peer.config.swarm_file import SwarmFile, canonical
from peer.core.admission.discovery_keys import (
    DiscoveryKey,
    DiscoveryKeys,
    KeyAnnouncement,
    digest_of,
    key_fingerprint,
    newest_key_knew_all,
)
from peer.core.admission.founders import VoteTally
from peer.core.admission.grants import issuers_of
from peer.core.admission.messages import (
    JoinAccepted,
    JoinAnswer,
    JoinRedirect,
    JoinRejected,
    JoinRequest,
    MemberAddress,
)
from peer.core.admission.policy import AdmissionPolicy, JoinHandler, Statements
from peer.core.admission.revisions import DatedRevision, Revision
from peer.core.admission.ticket import SHORT_ID, TicketError, read_ticket, ticket_text
from peer.core.hybrid_clock import LOGICAL_BITS, unix_ms
from peer.core.messages import Grant, Grants, PeerId, PeerRecord, PublicKey
from peer.core.routing.addresses import websocket_of
from peer.errors import ConfigError, MurmurationError, StateError, StoreError
from peer.identity import Identity, peer_id_of, public_key_of, verify
from peer.quoting import short_id
from peer.state.room import MAX_POSTS_BYTES, applied
from peer.state.schema import Entries
from peer.status.members import Register

MAX_NAMED = 8  # members whose addresses a newcomer receives
MAX_IN_TICKET = 3
SPARE_BYTES = 1024  # that the grants of allowed devices leave for the figures in a document
MAX_REFERRED = 256
REFERRED_S = 300.0  # how long a relay serves a newcomer that it has referred to other members

log = structlog.get_logger()


class DocumentAccess(Protocol):
    """The part of `SharedState` that admission needs."""

    def entries_by_author(self) -> Mapping[PublicKey, Entries]: ...

    def electors(self) -> Collection[PublicKey]: ...

    def liars(self) -> Collection[PublicKey]: ...

    def timestamp(self) -> int: ...

    async def write(self, changes: statements.Changes) -> None: ...

    def put(self, changes: statements.Changes) -> None: ...


class AdmissionService:
    """One daemon's admission service.

    `members()` returns the online members. `discovery_keys()` is empty in an open swarm. `own_grants()` returns this
    device's grants, and `on_grants` is called when better ones are found.
    """

    def __init__(
        self,
        swarm: SwarmFile,
        identity: Identity,
        policy: AdmissionPolicy,
        documents: DocumentAccess,
        *,
        discovery_keys: Callable[[], DiscoveryKeys],
        members: Callable[[], Mapping[PeerId, PeerRecord]],
        own_grants: Callable[[], Grants],
        on_grants: Callable[[Grants], None],
        tickets: TicketBook,
        discovery: DiscoverySettings | None = None,
        frozen: FrozenDocuments | None = None,
        restored: RestoredStatements | None = None,
        allow_list: AllowList | None = None,
    ) -> None:
        self._allow_list = allow_list or AllowList(identity.peer_id)
        self._frozen = frozen or FrozenDocuments()
        self._restored = restored or RestoredStatements()
        self._swarm = swarm
        self._identity = identity
        self.policy = policy
        self._documents = documents
        self._discovery_keys = discovery_keys
        self._members = members
        self._own_grants, self._on_grants = own_grants, on_grants
        self._tickets = tickets
        self._expiries = {note.expires for note in tickets.tickets()}
        self._referred: dict[PeerId, float] = {}  # newcomers with a valid ticket, oldest first, with the time
        self._discovery = discovery or DiscoverySettings()  # decides whether tickets lead through the public network
        self._lock = trio.Lock()
        self.num_changes = 0  # counts the readings that may have changed a verdict
        self._statements: dict[PublicKey, MemberDocument] = {}
        self._join_handler = JoinHandler(
            policy, identity.public_key, sign=identity.sign, own_grants=own_grants, verify=verify, peer_id_of=peer_id_of
        )
        self._seats = Seats(self._seated, lambda peer: peer in policy.banned)
        self.settings = LiveSettings(
            swarm, identity.peer_id, self, is_founder=lambda: identity.peer_id in policy.founders
        )
        self.read()

    def read(self) -> None:
        """Pass the current documents to the policy."""
        before, self._statements = self._statements, {}
        for author, entries in self._documents_to_read().items():
            known = before.get(author)
            if known is None or known.entries is not entries:  # a changed document is a new object
                known = MemberDocument(entries, statements.statements_in(entries))
            self._statements[author] = known
        self._seats.note_arrived({peer_id_of(author) for author in self._statements})
        if self.policy.read(
            {peer_id_of(author): document.statements for author, document in self._statements.items()},
            [peer_id_of(author) for author in self._documents.electors()],
            [peer_id_of(author) for author in self._documents.liars()],
        ):
            self.num_changes += 1
            self._renew()
        recorded = self._statements_of(self._identity.public_key).elected
        if elected := {peer: at for peer, at in self.policy.elected.items() if peer not in recorded}:
            self._documents.put(statements.record_elections(elected))
        documents = self._documents.entries_by_author()
        if self._restored.of and (
            lost := self._restored.settle(documents, self._identity.peer_id, self.policy.offices)
        ):
            self._documents.put(lost)
        copies = {one: self._revisions_of(one) for one in self.policy.deposed if one in self._frozen.of}
        if changes := publish_copies(self._entries(self._identity.peer_id), copies):
            self._documents.put(changes)

    def _documents_to_read(self) -> dict[PublicKey, Entries]:
        """Return the members' documents. That of a founder whom this device has deposed is the one from before."""
        documents = self._restored.completed(self._documents.entries_by_author(), self._identity.peer_id)
        deposed = statements.statements_in(documents.get(self._identity.public_key, {})).deposed
        self._frozen.keep_only(deposed)
        for peer in deposed:
            author = public_key_of(peer)
            if peer not in self._frozen.of and author in documents:
                self._frozen.freeze(peer, documents[author])
            documents[author] = self._frozen.of.get(peer, {})
        return documents

    def introduce(self) -> None:
        """Publish this device's grants in its document. Its statements count only after that."""
        if grants := self._own_grants():
            self._documents.put(statements.publish_grants({self._identity.peer_id: grants}))

    def _renew(self) -> None:
        """Switch to better grants. A member may have adopted this device after its inviter's ban, or promoted it."""
        present, own = self._own_grants(), self._identity.public_key
        sound = self.policy.valid_chain(own, present)
        if sound and self._identity.peer_id in self.policy.founders and not sound[-1].may_invite:
            sound = self.policy.inviting_chain(own) or sound
        if sound and sound != present:
            self._on_grants(sound)
            self.introduce()

    # Settings --------------------------------------------------------------------------------------------------------

    def revisions(self) -> list[DatedRevision]:
        """Return the founders' changes to the swarm's settings."""
        return [
            DatedRevision(at, founder, revision)
            for founder in self.policy.offices
            for at, revision in self._revisions_of(founder).items()
        ]

    def _revisions_of(self, founder: PeerId) -> Mapping[int, Revision]:
        """Return a founder's revisions. Those of a deposed one are a copy (`peer.admission.revision_copies`)."""
        if founder in self.policy.deposed:
            for member in (*self.policy.founders, self._identity.peer_id):
                copy = self._statements_of(public_key_of(member)).copied.get(founder)
                if copy is not None:
                    return copy
        return self._statements_of(public_key_of(founder)).revisions

    def disputed_settings(self) -> dict[str, list[str]]:
        """Return the settings in which copies of a deposed founder's revisions differ, with the members' names."""
        found: dict[str, set[str]] = {}
        for founder in self.policy.deposed.intersection(self.policy.offices):
            sources, own = self._sources(), self._revisions_of(founder)
            names = names_of(sources.documents)
            for peer in (PeerId(row.peer) for row in members_of(sources) if row.peer != self._identity.peer_id):
                copy = self._statements_of(public_key_of(peer)).copied.get(founder, own)
                for path in self.settings.differing_with(founder, copy) if copy != own else ():
                    found.setdefault(path, set()).add(names.get(peer) or short_id(peer))
        return {path: sorted(found[path]) for path in sorted(found)}

    def timestamp(self) -> int:
        """Return the time of the hybrid clock."""
        return self._documents.timestamp()

    def check_limit(self, limit: int) -> None:
        """Raise `ConfigError` if `limits.max_members` cannot change to `limit`."""
        self.read()
        self._seats.check_limit(limit)

    async def say(self, changes: statements.Changes) -> None:
        """Write into this device's document, and read the result. Raises `StateError` or `StoreError`."""
        async with self._lock:
            await self._write(changes)

    # Newcomers -------------------------------------------------------------------------------------------------------

    async def answer(self, request: JoinRequest, peer: PeerId) -> JoinAnswer:
        """Answer a request to join."""
        try:
            newcomer = public_key_of(peer)
        except ValueError:  # a key of another kind
            return JoinRejected("not_invited")
        async with self._lock:
            known = self._members().get(peer)
            decision = self._join_handler.decide(
                request,
                newcomer,
                known.grants if known is not None else self._unpublished_grants(peer),
                now_s=self.now_s(),
                at=self._documents.timestamp(),
            )
            if not decision.fault and (rejection := self._without_seat(peer)):
                return rejection
            if request.only_looks and not decision.fault:
                return JoinAccepted(canonical(self._swarm))
            if decision.use is not None:
                changes = statements.record_use(decision.use, peer) | self._settled()
                try:
                    await self._write(changes)
                except (StateError, StoreError) as error:
                    log.warning("admission_not_written", peer=peer, reason=str(error))
                    return JoinRejected("no_room")
                log.info("newcomer_admitted", peer=peer, may_invite=decision.use.may_invite)
            if not decision.fault and known is None and self.policy.rules.is_private:
                self._seats.reserve(peer)
        if decision.fault == "not_here":
            self._refer(peer)
            return JoinRedirect(self._places(lambda record: self.policy.may_invite(record.author, record.grants)))
        if decision.fault:
            log.info("newcomer_refused", peer=peer, reason=decision.fault)
            return JoinRejected(decision.fault)
        *newer, first = self._discovery_keys() or (DiscoveryKey(b""),)
        if any(self._follows(peer, founder) for founder in self.policy.deposed):
            newer = []  # it would pass them to the deposed founder
        names = names_for_newcomer(self._sources(), peer)
        return JoinAccepted(canonical(self._swarm), decision.grants, first.key, self._places(), (), tuple(newer), names)

    def _unpublished_grants(self, peer: PeerId) -> Grants:
        is_allowed_again = peer in self._statements_of(self._identity.public_key).allowed
        return () if is_allowed_again else self._allow_list.grants.get(peer, ())

    def _without_seat(self, peer: PeerId) -> JoinRejected | None:
        """Return the answer to a newcomer that the limit of members keeps out, or None."""
        if peer in self._members():
            return None
        taken, limit = self._seats.taken(), self.settings.coming().limits.max_members
        if peer not in taken and len(taken) >= limit:
            log.warning("swarm_full", peer=peer, max_members=limit)
            return JoinRejected("no_room", limit)
        return None

    def _seated(self) -> set[PeerId]:
        """Return the members that count against the limit."""
        if not self.policy.rules.is_private:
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
        return statements.compact_uses(own, lambda invitation, peer: invitation not in elsewhere or self._belongs(peer))

    def _belongs(self, peer: PeerId) -> bool:
        grants = self._shown().get(peer, ())
        return bool(grants) and not self.policy.rejection_reason(public_key_of(peer), grants)

    def _statements_of(self, author: PublicKey) -> Statements:
        return self._statements[author].statements if author in self._statements else Statements()

    def _of_others(self) -> list[Statements]:
        return [one.statements for author, one in self._statements.items() if author != self._identity.public_key]

    def _shown(self) -> dict[PeerId, Grants]:
        """Return each member's grants: from its record if it is online, otherwise from its document."""
        allowed = {peer_id_of(author): document.statements.allowed for author, document in self._statements.items()}
        shown = {peer: chains[peer] for peer, chains in allowed.items() if peer in chains}
        return shown | {peer: record.grants for peer, record in self._members().items()}

    def _places(self, is_named: Callable[[PeerRecord], bool] | None = None) -> tuple[MemberAddress, ...]:
        """Return the addresses of online members: this device first, then those that work through a proxy."""

        def rank(member: tuple[PeerId, PeerRecord]) -> tuple[bool, bool]:
            peer, record = member
            return peer != self._identity.peer_id, not any(map(websocket_of, record.addresses))

        members = sorted(self._members().items(), key=rank)
        named = {peer: record.addresses for peer, record in members if is_named is None or is_named(record)}
        return member_addresses(named)[:MAX_NAMED]

    async def tidy(self) -> None:
        """Delete this member's obsolete statements. Replace the discovery key if founders made keys concurrently."""
        own = self._statements.get(self._identity.public_key)
        if own is None:
            return
        shown = {peer: record.grants for peer, record in self._members().items()}
        before = int(self.now_s() - MAX_VALID_S - DAY_S) * 1000 << LOGICAL_BITS
        changes = statements.delete_obsolete(own.statements, self._of_others(), shown, self._identity.peer_id, before)
        changes |= statements.delete_outdated(own.entries, before) | self.settings.needless()
        if not newest_key_knew_all(self._key_announcements()):
            changes |= self._with_new_key()
        if changes:
            async with self._lock:
                await self._documents.write(changes)
        self._allow_list.forget_joined(shown)

    async def make_room(self) -> None:
        """Move grants out of a document that is too full. Raises `StateError` or `StoreError`."""
        async with self._lock:
            await self._write({})

    def now_s(self) -> float:
        """Return the swarm's Unix time, so that a wrong local clock neither shortens nor extends tickets."""
        return unix_ms(self._documents.timestamp()) / 1000

    async def _write(self, changes: statements.Changes) -> None:
        if changes and (grants := self._own_grants()):  # `introduce` may not have been written yet
            changes |= statements.publish_grants({self._identity.peer_id: grants})
        document = applied(self._documents.entries_by_author().get(self._identity.public_key, {}), changes)
        room_bytes = SPARE_BYTES + MAX_POSTS_BYTES * self.settings.coming().rounds.versions
        changes |= self._allow_list.take_from(document, room_bytes, self._shown())
        if changes:
            await self._documents.write(changes)
            self.read()

    # Commands --------------------------------------------------------------------------------------------------------

    def register(self) -> Register:
        """Return the members, founders, bans and tickets."""
        self.read()  # names and other changes that do not affect admission
        return register_of(self._sources())

    def _sources(self) -> RegisterInputs:
        documents = {peer_id_of(author): document for author, document in self._statements.items()}
        own, live, notes = self._identity.peer_id, self._members().keys(), self._tickets.tickets()
        return RegisterInputs(own, self.policy, documents, self._shown(), live, notes, self.now_s())

    def ticket(self, terms: InvitationTerms) -> str:
        """Issue a ticket, which is secret. Raises `ConfigError` if this device may not invite, or `StoreError`."""
        if self.policy.rules.policy == "invite":
            self._must_invite()
        ticket = make_ticket(
            self._swarm,
            self._places(lambda record: record.relays or record.author == self._identity.public_key)[:MAX_IN_TICKET],
            inviter=self._identity,
            grants=self._own_grants(),
            terms=terms,
            now_s=self.now_s(),
            discovery=self._discovery,
        )
        if note := note_of(ticket, terms):
            self._tickets.add(note, self.now_s())
            self._expiries.add(note.expires)
        return ticket_text(ticket)

    def ticket_secrets(self) -> set[bytes]:
        """Return the secrets under which the holders of our unexpired tickets look for us in the public network."""
        if self.policy.rules.policy != "invite":
            return {self.policy.rules.swarm}
        now_s = self.now_s()
        self._expiries = {expires for expires in self._expiries if expires > now_s}
        return {note_secret(self._identity, expires) for expires in self._expiries}

    async def move(self, ticket: str) -> None:
        """Announce that the swarm continues in another one, which `ticket` opens. Raises `ConfigError`."""
        if self._identity.peer_id not in self.policy.founders:
            raise ConfigError("only founders can move a swarm; `murmuration swarm founders` shows who they are")
        if not self.policy.rules.is_private:
            raise ConfigError(
                "strangers can read the shared state of an open swarm, so give the ticket to each member yourself"
            )
        try:
            changes = statements.announce_move(ticket, self._documents.timestamp())
        except ValueError as error:
            raise ConfigError(f"this ticket is too long ({error}): give it to each member") from None
        await self.say(changes)

    def successor(self) -> str:
        """Return the ticket of the swarm that succeeds this one, or ""."""
        moves = [move for one in self.policy.founders for move in statements.moves_in(self._entries(one)).items()]
        return max(moves, default=(0, ""))[1]

    async def allow(self, peer: PeerId, *, may_invite: bool = False) -> None:
        """Admit a device by its peer id."""
        self._must_invite()
        async with self._lock:
            if peer in self.policy.banned:
                raise MurmurationError(f"{peer} is banned; `murmuration swarm unban {peer}` first")
            at = self._documents.timestamp()
            grants = self._join_handler.grant(public_key_of(peer), at, may_invite=may_invite)
            await self._write(statements.publish_grants({peer: grants}))

    async def ban(self, peer: PeerId, reason: str, *, with_invited: bool, keeps_model: bool = False) -> bool:
        """Vote to ban a device, and return whether it is banned now.

        The ban of a founder that this device does not outrank applies only here (`members_yet_to_ban`).
        """
        if peer == self._identity.peer_id:
            raise MurmurationError("a device cannot ban itself; stop it to leave the swarm")
        deposes = peer in self.policy.deposed or (peer in self.policy.founders and not self._outranks(peer))
        if deposes and with_invited and public_key_of(peer) in issuers_of(self._own_grants()):
            raise MurmurationError(f"{peer} has admitted this device too; ban it without --with-invited")
        async with self._lock:
            lists_guests = not with_invited and (deposes or self._join_handler.may_invite)
            guests = self._invitees_of(public_key_of(peer)) if lists_guests else None
            try:
                name = names_of({peer: MemberDocument(self._entries(peer), Statements())}).get(peer, "")
                changes = statements.vote_to_ban(peer, reason, self._documents.timestamp(), guests, name)
            except ValueError as error:
                raise MurmurationError(f"{peer} has invited {error}; ban it --with-invited") from None
            changes |= statements.keep_model(peer, self._documents.timestamp() if keeps_model else None)
            changes |= statements.depose(peer, self._documents.timestamp()) if deposes else self._without_founder(peer)
            changes |= self._without_ticket(peer) | self._with_new_key(against=peer)
            await self._write(changes)
        return peer in self.policy.banned

    def members_yet_to_ban(self) -> dict[str, list[str]]:
        """Return the names of the members that still follow a founder whom this device has deposed, by its name."""
        if not self.policy.deposed:
            return {}
        sources = self._sources()
        names = names_of(sources.documents)
        members = [PeerId(row.peer) for row in members_of(sources)]
        found = {}
        for founder in sorted(self.policy.deposed):
            if following := [one for one in members if self._follows(one, founder)]:
                found[names.get(founder) or founder] = sorted(names.get(one) or short_id(one) for one in following)
        return found

    def _follows(self, member: PeerId, founder: PeerId) -> bool:
        """Return whether `member` still takes `founder` for one. It does not if a higher founder has dismissed it."""
        return founder in self.policy.offices and founder not in self._statements_of(public_key_of(member)).deposed

    async def promote(self, peer: PeerId) -> bool:
        """Vote to make a member a founder, and return whether it is one now."""
        is_founder = self._identity.peer_id in self.policy.founders
        has_voted = peer in self._statements_of(self._identity.public_key).named
        if peer in self.policy.founders and (is_founder or has_voted):  # other members may still confirm an election
            raise MurmurationError(f"{peer} is a founder already")
        if not self._swarm.membership.founder:
            raise ConfigError(
                "this swarm has no founder, and is open to all devices; a ban applies only to the device that makes it"
            )
        if not is_founder and not self.policy.rules.is_private:
            raise ConfigError("only founders can name founders in an open swarm")
        record = self._members().get(peer)
        if record is None:
            raise MurmurationError(f"{peer} is not a known member; `murmuration peers` lists the members")
        async with self._lock:
            changes = statements.vote_to_promote(peer, self._documents.timestamp())
            if is_founder and self.policy.rules.is_private:  # so its guests stay members after a demotion
                grants = self._join_handler.grant(record.author, self._documents.timestamp(), may_invite=True)
                changes |= statements.publish_grants({peer: grants})
            await self._write(changes)
        return peer in self.policy.founders

    def ballot(self, peer: PeerId) -> VoteTally:
        """Return the votes for a member as founder, and the number that is needed."""
        return self.policy.ballot(peer)

    async def demote(self, peer: PeerId) -> bool:
        """Vote to demote a founder, and return whether it is still one."""
        if peer not in self.policy.founders:
            raise MurmurationError(f"{peer} is not a founder; `murmuration swarm founders` lists the founders")
        if not self._outranks(peer):
            raise MurmurationError(f"{peer} is a founder, and stays one: only founders named before it could do that")
        async with self._lock:
            changes = statements.vote_to_demote(peer, self._documents.timestamp())
            changes |= self._without_founder(peer) | self._with_new_key(against=peer)
            await self._write({**self._bans_of(peer), **changes})
        return peer in self.policy.founders

    def _bans_of(self, peer: PeerId) -> statements.Changes:
        """Return a founder's bans with their exempted guests, except bans of founders and bans that we have too."""
        theirs, own = self._entries(peer), self._entries(self._identity.peer_id)
        banned = [PeerId(key) for root, key in theirs if root == "bans" and (root, key) not in own]
        entries = [key for one in banned if one not in self.policy.founders for key in statements.withdraw_ban(one)]
        return {key: theirs[key] for key in entries if key in theirs}

    def _outranks(self, founder: PeerId) -> bool:
        """Return whether this device was named a founder before that one."""
        founders = self.policy.founders
        return self._identity.peer_id in founders[: founders.index(founder)]

    def key_fingerprints(self) -> dict[int, bytes]:
        """Return the marks of the founders' discovery keys, by their time."""
        return {at: entry.mark for at, entry in self._key_announcements().items()}

    def _key_announcements(self, *, but_of: Collection[PeerId] = ()) -> dict[int, KeyAnnouncement]:
        founders = [founder for founder in self.policy.founders if founder not in but_of]
        return {
            at: entry
            for one in founders
            for at, entry in self._statements_of(public_key_of(one)).key_fingerprints.items()
        }

    def _with_new_key(self, *, against: PeerId | None = None) -> statements.Changes:
        """Return the changes that replace the discovery key, if this is a founder.

        `against` is the device to lock out.
        """
        if not self.policy.rules.is_private or self._identity.peer_id not in self.policy.founders:
            return {}
        at = max(
            self._documents.timestamp(), 1 + max(self._key_announcements(), default=0)
        )  # clocks may have been wrong
        others = self._key_announcements(but_of=[self._identity.peer_id, *([against] if against else [])])
        entry = KeyAnnouncement(key_fingerprint(derive_discovery_key(self._identity, at)), digest_of(others.values()))
        return statements.announce_key(self._statements_of(self._identity.public_key), entry, at)

    def _without_founder(self, peer: PeerId) -> statements.Changes:
        """Return the changes that preserve the swarm's settings if `peer` stops being a founder."""
        return self.settings.without(peer) if peer in self.policy.founders else {}

    def _entries(self, peer: PeerId) -> Entries:
        author = public_key_of(peer)
        return self._statements[author].entries if author in self._statements else {}

    def _without_ticket(self, peer: PeerId) -> statements.Changes:
        """Close a device's invitation if it is reusable, because the device could rejoin with a new key."""
        grants = self._shown().get(peer, ())
        used = {grants[-1].invitation} if grants and grants[-1].uses != 1 else set()
        noted = [one.statements.admitted for one in self._statements.values()]  # includes devices that never ran
        used |= {invitation for admitted in noted for invitation, by in admitted if by == peer}
        if not self._join_handler.may_invite:
            return {}
        at = self._documents.timestamp()
        return {key: text for each in used if each for key, text in statements.close_invitation(each, at).items()}

    async def withdraw(self, ticket: str) -> None:
        """Close a ticket. Devices that joined with it stay. Raises `ConfigError`.

        `ticket` is the whole ticket, or the beginning of its id in `register`.
        """
        self._must_invite()
        async with self._lock:
            await self._write(statements.close_invitation(self._invitation_in(ticket), self._documents.timestamp()))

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

    def _invitees_of(self, inviter: PublicKey) -> list[Grant]:
        """Return the grants of all members that `inviter` invited, directly or indirectly."""
        chains = [grants for grants in self._shown().values() if grants]
        if peer_id_of(inviter) in self.policy.deposed:  # a repeated ban must not admit its later guests
            chains = [grants for grants in chains if not self.policy.rejection_reason(grants[-1].member, grants)]
        if peer_id_of(inviter) in self.policy.founders and not self._outranks(peer_id_of(inviter)):
            chains += filter(
                None, self._statements_of(inviter).allowed.values()
            )  # a new founder may not use its own yet
        return [grants[-1] for grants in chains if inviter in issuers_of(grants)]

    async def unban(self, peer: PeerId) -> bool:
        """Withdraw the vote to ban a device, and return whether the votes of others still ban it.

        This also lifts the bans of it by deposed founders, on this device.
        """
        async with self._lock:
            for founder, entries in list(self._frozen.of.items()):
                self._frozen.freeze(founder, statements.without_ban(entries, peer))
            await self._write(statements.withdraw_ban(peer))
        return peer in self.policy.banned

    def _must_invite(self) -> None:
        if not self.policy.rules.is_private:
            raise ConfigError('this swarm is open (membership.admission = "open"), so devices need no permission')
        if not self._join_handler.may_invite:
            raise ConfigError("this device may not admit others; ask the founder, or a member that may invite")
