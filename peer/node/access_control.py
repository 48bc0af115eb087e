"""Keeps non-members out of a daemon, by connecting the `AdmissionPolicy` to every part that needs its verdict.

    links       the greeting checks membership (`peer.net.admission.joining`)
    records     membership rejects the records of non-members, and expels banned members
    protocols   all Murmuration protocols are closed to strangers, except `SELF_CHECKING_PROTOCOLS`
    discovery   uses names that reveal nothing to strangers
    newcomers   get their answer at `/murmuration/join/1` (`peer.admission.service`)

An open swarm has no discovery key and no grants, so only bans apply. `leave` takes this device out of its swarm.
"""

import random
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

import structlog
import trio

from peer.admission.allow_list import AllowList
from peer.admission.frozen import FrozenDocuments
from peer.admission.keyring import Keyring, MembershipCard, read_card
from peer.admission.restored import RestoredStatements
from peer.admission.service import AdmissionService
from peer.admission.statements import statements_in
from peer.admission.tickets import TicketBook, rules_of
from peer.config.net_settings import DiscoverySettings
from peer.config.swarm_file import SwarmFile
from peer.core.admission.grants import own_chain_rejection
from peer.core.admission.policy import AdmissionPolicy
from peer.core.admission.rejections import REJECTION_REASONS
from peer.core.messages import Grants, Hello, PeerId, PeerRecord, PublicKey
from peer.errors import ConfigError, MurmurationError, StateError, StoreError
from peer.identity import Identity, peer_id_of, public_key_of, verify
from peer.net.admission.joining import PrivateGreeting, discovery_name
from peer.net.admission.serving import JOIN_PROTOCOL, JoinServer
from peer.net.link import LINK_PROTOCOL, MOVE_PROTOCOL, Greeting, OpenGreeting
from peer.net.probes import PROBE_PROTOCOL
from peer.net.transport import OURS, Transport
from peer.node.node import Node
from peer.state.shared_state import SharedState
from peer.status.failures import TIDYING
from peer.status.notices import Notices
from peer.train.team.task_files import content_to_send

SELF_CHECKING_PROTOCOLS: Final = frozenset({LINK_PROTOCOL, MOVE_PROTOCOL, JOIN_PROTOCOL, PROBE_PROTOCOL})
"""The protocols that strangers may open, because they check membership in their first message."""

READ_PAUSE_S = 0.2  # minimum time between two readings of the documents
READ_SHARE = 0.05  # maximum share of time for reading: judging 1,000 members takes 0.1 s, and any member can trigger it
TIDY_S = 3600.0
ROOM_PAUSE_S = 20.0
PATIENCE_S = 45.0  # for `leave`; less than a client waits for an answer
SELF_DESCRIPTION_MAPS = frozenset({"member", "bench", "snapshots"})  # the maps in which a member describes itself

log = structlog.get_logger()


class AccessControl:
    """One daemon's access control. `folder` contains the task's files, and `state` is the state folder.

    `policy` replaces the one from the swarm file. Raises `ConfigError` if this device is not a member itself.
    """

    def __init__(
        self,
        swarm: SwarmFile,
        identity: Identity,
        card: Path,
        folder: Path,
        state: Path,
        policy: AdmissionPolicy | None = None,
    ) -> None:
        self._swarm = swarm
        self._files = content_to_send(swarm.task, folder)
        self._identity = identity
        self._tickets = TicketBook(state)
        self._frozen = FrozenDocuments(state)
        self._restored = RestoredStatements(state)
        self._allow_list = AllowList(identity.peer_id, state)
        self.policy = policy or AdmissionPolicy(
            rules_of(swarm), verify=verify, peer_id_of=peer_id_of, own=identity.peer_id
        )
        self._keyring = Keyring(card, self._own_card(card), identity) if self.policy.rules.is_private else None

    def _own_card(self, path: Path) -> MembershipCard:
        card, key = read_card(path), self._identity.public_key
        fault = own_chain_rejection(self.policy.rules, key, card.grants, verify) if card is not None else "not_invited"
        if card is None or fault:
            raise ConfigError(
                f"this device is no member of {self._swarm.name!r}: {REJECTION_REASONS[fault]}; "
                "`murmuration join TICKET` makes it one"
            )
        return card

    @property
    def grants(self) -> Grants:
        """The grants that make this device a member."""
        return self._keyring.grants if self._keyring is not None else ()

    def names(self, now_s: float, *, include_old_keys: bool = False) -> tuple[bytes, ...]:
        """Return the discovery names (32 bytes each), the current one first.

        `include_old_keys` adds former names, for devices that were offline when the discovery key changed.
        """
        if self._keyring is None:
            return (self.policy.rules.swarm,)
        return tuple(map(discovery_name, self._keyring.names(now_s, include_old_keys=include_old_keys)))

    def secrets(self, now_s: float) -> tuple[bytes, ...]:
        """Return the secrets of members' notes in the public network: the current one, then former ones."""
        if self._keyring is None:
            return (self.policy.rules.swarm,)
        return self._keyring.names(now_s, include_old_keys=True)

    def greeting(self, agent: str) -> Greeting:
        """Return the handshake that opens a link."""
        if self._keyring is None:
            return OpenGreeting(Hello(self.policy.rules.swarm, agent=agent), self._peer_rejection)
        return PrivateGreeting(
            self._keyring.words,
            self._identity.peer_id,
            own_grants=lambda: self.grants,
            rejection_reason=self.policy.rejection_reason,
            agent=agent,
        )

    def _founders(self) -> frozenset[PublicKey]:
        """Return the authors whose documents stay. A newcomer learns from a deposed founder's whom that has named."""
        return frozenset(map(public_key_of, self.policy.offices))

    def _peer_rejection(self, peer: PeerId) -> str:
        return "banned" if peer in self.policy.banned else ""

    def guard(
        self,
        node: Node,
        transport: Transport,
        state: SharedState,
        ip_of: Callable[[PeerId], str | None],
        discovery: DiscoverySettings | None = None,
    ) -> AdmissionService:
        """Install the membership checks in these parts of a daemon, and return its admission service."""

        def may_speak(peer: PeerId, protocol: str) -> bool:
            is_closed = (
                self._keyring is not None and protocol.startswith(OURS) and protocol not in SELF_CHECKING_PROTOCOLS
            )
            return not is_closed or node.links.is_linked(peer) or node.membership.is_alive(peer)

        node.membership.rejection_reason = lambda record: self.policy.rejection_reason(record.author, record.grants)
        transport.protocol_filter = may_speak
        state.retention.was_member = lambda author: (
            not self.policy.rejection_reason(author, grants_shown_in(author, state))
        )
        service = AdmissionService(
            self._swarm,
            self._identity,
            self.policy,
            state,
            discovery_keys=lambda: self._keyring.keys if self._keyring is not None else (),
            members=node.membership.members,
            own_grants=lambda: self.grants,
            on_grants=lambda grants: self._renew(node, grants),
            tickets=self._tickets,
            discovery=discovery,
            frozen=self._frozen,
            restored=self._restored,
            allow_list=self._allow_list,
        )
        state.retention.founders = self._founders()
        server = JoinServer(service.answer, node.faults, ip_of=ip_of, files=self._files, uplink=node.server.uplink)
        server.register(transport)
        return service

    async def ask_for_keys(
        self, service: AdmissionService, node: Node, transport: Transport, on_key: Callable[[], None]
    ) -> None:
        """Fetch new discovery keys from members, until cancelled.

        `on_key()` is called for each, as the names change.
        """
        if self._keyring is not None:
            swarm, rng = self.policy.rules.swarm, random.Random(f"{self._identity.peer_id}/door")
            await self._keyring.ask(transport, swarm, node.links.peers, service.now_s, on_key, rng, node.notices)

    async def follow(
        self, service: AdmissionService, node: Node, state: SharedState, on_news: Callable[[], None] = lambda: None
    ) -> None:
        """Follow the documents and expel devices that lose membership. `on_news()` is called after each reading."""
        service.introduce()
        num_seen, num_read = 0, -1
        while True:
            changed, began_at = state.changed, trio.current_time()
            if state.num_statements != num_read:
                num_read = state.num_statements
                service.read()
                if self._keyring is not None:
                    self._keyring.set_fingerprints(service.key_fingerprints(), service.now_s())
                on_news()
            if service.num_changes != num_seen:
                num_seen = service.num_changes
                state.retention.founders = self._founders()
                state.values.ban(frozenset(public_key_of(peer) for peer in self.policy.banned))
                for peer in node.membership.evict_rejected():
                    log.info("member_expelled", peer=peer, reason=self.policy.rejection_reason(public_key_of(peer)))
                    node.nursery.start_soon(node.links.drop, peer, "not_a_member")  # closing may be slow
                node.flush()
            await trio.sleep(max(READ_PAUSE_S, (trio.current_time() - began_at) / READ_SHARE))
            await changed.wait()

    async def tidy(self, service: AdmissionService, notices: Notices, on_tidied: Callable[[], None]) -> None:
        """Delete this member's obsolete statements periodically, until cancelled."""
        while True:
            await trio.sleep(random.uniform(0.5, 1.0) * TIDY_S)
            await _try_tidying(service.tidy, notices)
            on_tidied()

    async def keep_room(self, service: AdmissionService, state: SharedState, notices: Notices) -> None:
        """Keep room for posts until cancelled. Shared values or an older release may have filled the document."""
        while True:
            changed = state.changed
            is_done = await _try_tidying(service.make_room, notices)
            await trio.sleep(ROOM_PAUSE_S)
            if is_done:
                await changed.wait()

    def _renew(self, node: Node, grants: Grants) -> None:
        assert self._keyring is not None  # an open swarm has no grants
        node.membership.update_own(grants=grants)
        self._keyring.renew(grants)


async def _try_tidying(step: Callable[[], Awaitable[None]], notices: Notices) -> bool:
    try:
        await step()
    except (StateError, StoreError) as error:
        log.warning("admissions_not_tidied", reason=str(error))
        notices.fail(TIDYING, error, step)
        return False
    notices.recover(TIDYING, step)
    return True


def grants_shown_in(author: PublicKey, state: SharedState) -> Grants:
    """Return the grants that an author's document shows for the author itself."""
    return statements_in(state.documents.entries(author)).allowed.get(peer_id_of(author), ())


async def leave(
    own: PeerId, policy: AdmissionPolicy, state: SharedState, members: Mapping[PeerId, PeerRecord]
) -> PeerId | None:
    """Leave the swarm permanently: delete this device's figures, and hand its other statements to another member.

    Returns that member, or None if there is no other one. The caller must then stop the daemon.
    Raises `MurmurationError` if the device cannot leave yet.
    """
    others = [peer for peer in members if peer != own]
    present = [one for one in policy.founders if one == own or public_key_of(one) in state.electors()]
    if present == [own] and others:
        raise MurmurationError(
            "this device is the only founder: without it, no device could ban members or change settings. "
            "First: `murmuration swarm promote NAME`"
        )
    state.is_leaving = True
    try:
        await state.write({key: None for key in state.own_entries if key[0] in SELF_DESCRIPTION_MAPS})
        if not others:
            return None
        with trio.fail_after(PATIENCE_S):
            return await state.handed_over()
    except BaseException as error:
        state.is_leaving = False  # the device stays, and publishes its figures again
        if isinstance(error, trio.TooSlowError):
            raise MurmurationError(  # noqa: ASYNC104  this is our own timeout
                "no other member can be reached; try again when one is online"
            ) from None
        raise
