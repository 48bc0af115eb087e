"""The parts of a daemon that connect it with its swarm. They work without a trainer.

part              module                      job
Transport         peer.net.transport          encrypted streams to other peers (libp2p)
Reachability      peer.net.nat.reachability   NAT detection, port mapping, relays, hole punching
Links             peer.net.links              one open connection to each member that we need
Node              peer.node.node              membership, the graph of neighbours, routing of messages
SharedState       peer.state.shared_state     the replicated database of the swarm
AccessControl     peer.node.access_control    tickets, bans, founders, changes of settings
Discovery         peer.node.discovery         finds members by mDNS, rendezvous and DHT
MemberSearch      peer.node.member_search     finds members through the public network, if that is allowed
SwarmContent      peer.node.content           announces and fetches the files of the `ContentStore`
"""

import random
import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from peer.config.components import SCRIPT_TASK
from peer.config.peer_file import PeerFile
from peer.config.retired import as_run_today
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.core.admission.policy import AdmissionPolicy
from peer.core.membership.duplicate_key import DuplicateKeyDetector
from peer.core.membership.view import MembershipCore
from peer.core.messages import PeerId
from peer.identity import Identity, peer_id_of, verify
from peer.learning.pauses import TrainingPauses
from peer.learning.protocols.recent_rounds import member_name
from peer.monitoring.notice_texts import (
    note_damage,
    note_deposed,
    note_disputed_settings,
    note_key_in_use,
    note_move,
    note_newer_settings,
    note_outdated,
    note_refusals,
)
from peer.net.content.protocol import TransferDeadlines, Uplink
from peer.net.libp2p_host import Libp2pTransport
from peer.net.links import Links
from peer.net.nat.reachability import Reachability
from peer.net.transport import Offload, Transport
from peer.node.access_control import AccessControl
from peer.node.addresses import AddressPublisher, relays_in
from peer.node.content import SwarmContent
from peer.node.device_parts import DeviceParts
from peer.node.discovery import Discovery, MemberView
from peer.node.duplicate_key import until_key_is_free
from peer.node.member_search import MemberSearch
from peer.node.net_options import (
    link_settings,
    membership_config,
)
from peer.node.node import DIVERGED, Node, new_membership
from peer.node.wiring import WiredFamily
from peer.release import AGENT
from peer.state.member_report import published_models
from peer.state.shared_state import SharedState, WallClock
from peer.status.notices import Notices
from peer.store.address_book import ADDRESS_BOOK_FILE, AddressBook
from peer.store.content import ContentStore
from peer.store.incarnation import Incarnation
from topology.families import registry as families

INSTANCE_BYTES = 8  # of the random id that distinguishes two daemons with the same key

log = structlog.get_logger()


class Host(NamedTuple):
    """The parts that a job's daemon takes from that of its site."""

    policy: AdmissionPolicy
    uplink: Uplink
    pauses: TrainingPauses | None
    is_alone: bool = False  # the site is the job's only member


class Network:
    """Builds and starts the parts. `stop_learning` is called if another device uses our key; see `Daemon` too."""

    def __init__(
        self,
        peer: PeerFile,
        swarm: SwarmFile,
        identity: Identity,
        transport: Transport,
        reach: Reachability | None,
        memory: Path | None,
        *,
        has_trainer: bool,
        offload: Offload,
        wall_clock: WallClock,
        host: Host | None,
        stop_learning: Callable[[], None],
    ) -> None:
        self._peer, self._swarm, self._identity = peer, swarm, identity
        self._transport, self._reach = transport, reach
        self._swarm_id = swarm_id(swarm)
        self._rng = random.Random(f"{identity.peer_id}/retries")
        self._stop_learning = stop_learning
        self._links_scope = trio.CancelScope()
        self._links_over: trio.Event | None = None  # None: the links have not started

        # The state folder
        folder = peer.store.folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._incarnation = Incarnation(folder / "incarnation")  # counts the starts of this device
        self._address_book = AddressBook(folder / ADDRESS_BOOK_FILE)
        self.notices = Notices()
        self.notices.find_quarantined(folder)
        policy = host.policy if host else None
        self.access_control = AccessControl(swarm, identity, peer.swarm.card, peer.swarm.file.parent, folder, policy)
        self.store = ContentStore(
            folder / "content",
            max_bytes=peer.store.content_bytes,
            on_damaged=partial(note_damage, self.notices),
            memory=memory / "content" if memory is not None else None,
        )

        # The network, from the bottom up
        self._ip_of = transport.ip_of if isinstance(transport, Libp2pTransport) else None
        self._greeting = self.access_control.greeting(AGENT)
        only_measures = has_trainer and peer.train.measure_only
        trains = has_trainer and not only_measures
        membership = self._make_membership(trains=trains)
        self.links = self._make_links(membership)
        self.node = self._make_node(membership, offload, host)
        self.node.only_measures = only_measures
        if trains:
            self.node.announce_starting()
        self.state = self.node.state = self._make_state(wall_clock)
        self.admission = self.access_control.guard(
            self.node, transport, self.state, self._ip_of or _no_ip, peer.discovery
        )
        self.settings = self.admission.settings
        self.discovery = self._make_discovery()
        self.addresses = AddressPublisher(
            self.node, transport, reach, self.discovery, self.access_control, self.admission, self._address_book
        )
        self.search = (
            None
            if reach is None
            else MemberSearch(peer, reach, self.node, self.state, self.admission, self.access_control.secrets)
        )
        self.content = self._make_content()
        self.parts = DeviceParts(
            peer,
            identity,
            transport,
            self.node,
            self.content,
            self._incarnation,
            self.notices,
            self._rng,
            awaits_failing=host is not None,
            is_alone=host is not None and host.is_alone,
        )

    # Start and stop --------------------------------------------------------------------------------------------

    async def start(self, nursery: trio.Nursery, apply_settings: Callable[[], None]) -> None:
        """Start the parts from the bottom up. `apply_settings` is called after each decision of the founders."""
        await nursery.start(self._transport.run)
        if self._reach is not None:
            await nursery.start(self._reach.run)
            self._reach.listener = self.addresses.publish_addresses
        self.addresses.publish_addresses()
        await nursery.start(self._serve_links)
        await nursery.start(self.state.run)
        await nursery.start(self.node.run)
        if (wiring := self._peer.net.wiring) is not None:
            family = families.build(self._swarm.topology.name, self._swarm.topology.params)
            await nursery.start(WiredFamily(family, wiring).follow, self.node)

        # Admission: apply bans and new keys as they arrive
        access, update_names = self.access_control, self.addresses.update_discovery_names
        apply_changes = partial(self._apply_founder_changes, apply_settings)
        nursery.start_soon(access.follow, self.admission, self.node, self.state, apply_changes)
        nursery.start_soon(access.tidy, self.admission, self.notices, partial(update_names, looks_back=True))
        nursery.start_soon(access.keep_room, self.admission, self.state, self.notices)
        nursery.start_soon(access.ask_for_keys, self.admission, self.node, self._transport, update_names)

        # Find the other members
        remembered = self._address_book.read()
        if self.search is not None:
            await nursery.start(self.search.run, [*self._peer.swarm.bootstrap, *remembered])
        self.links.add_addresses("bootstrap", self._peer.swarm.bootstrap)
        self.links.add_addresses("address_book", remembered)
        await nursery.start(self.discovery.run)
        self.discovery.bootstrap([*self._peer.swarm.bootstrap, *remembered])
        self.addresses.publish_addresses()
        await nursery.start(self.content.run)

    async def _serve_links(  # noqa: ASYNC128  # `Links.run` calls `started`
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        self._links_over = trio.Event()
        try:
            with self._links_scope:
                await self.links.run(task_status=task_status)
        finally:
            self._links_over.set()

    async def stop_links(self) -> None:
        """Announce that we go offline, and close the links while the transport runs. `Links` bounds the time."""
        if self._links_over is None:
            return
        if self.links.other_device is None:  # otherwise the member stays online, on the other device
            self.node.leave()
        self._links_scope.cancel()
        await self._links_over.wait()

    async def wait_for_key(self, fresh_transport: Callable[[], Transport]) -> None:
        """After the stop, return when no other device uses our key."""
        other = self.links.other_device
        assert other is not None
        addresses = [*self._address_book.read(), *self._peer.swarm.bootstrap]
        fresh_key = partial(_key_use, self._identity, gives_way=True)
        await until_key_is_free(fresh_transport, self._greeting, fresh_key, other, addresses, self._rng)
        log.info("key_is_free", was_at=other.address)

    # Building the parts ----------------------------------------------------------------------------------------

    def _make_membership(self, *, trains: bool) -> MembershipCore:
        return new_membership(
            self._identity,
            membership_config(self._swarm_id, self._swarm),
            self._incarnation.number,
            random.Random(f"{self._identity.peer_id}/membership/{self._incarnation.number}"),
            trains=trains,
            grants=self.access_control.grants,
        )

    def _make_links(self, membership: MembershipCore) -> Links:
        return Links(
            self._transport,
            self._greeting,
            rng=self._rng,
            settings=link_settings(self._peer),
            ip_of=self._ip_of or _no_ip,
            key=_key_use(self._identity),
            has_room_for=membership.has_room_for,
            on_other_device=self._on_duplicate_key,
            on_refusal=self._on_refusal,
            oldest_release=as_run_today(self._swarm).oldest_release,
        )

    def _make_node(self, membership: MembershipCore, offload: Offload, host: Host | None) -> Node:
        net, swarm = self._peer.net, self._swarm
        return Node(
            transport=self._transport,
            links=self.links,
            pace=TransferDeadlines(stall_s=net.timing.stall_s),
            membership=membership,
            family=families.build(swarm.topology.name, swarm.topology.params),
            seed=swarm.seed,
            store=self.store,
            uplink=host.uplink if host else Uplink(net.upload_bytes_per_s, net.upload_bytes_per_s_per_peer),
            on_incarnation_behind=self._on_incarnation_behind,
            offload=offload,
            notices=self.notices,
            excused=DIVERGED if swarm.task.name == SCRIPT_TASK else (),
        )

    def _make_state(self, wall_clock: WallClock) -> SharedState:
        node = self.node
        return SharedState(
            self._swarm_id,
            self._identity,
            self._peer.store.folder / "state.sqlite",
            rng=random.Random(f"{self._identity.peer_id}/state/{self._incarnation.number}"),
            send=node.links.send,
            is_member=lambda author: peer_id_of(author) in node.membership.known(),
            on_misbehaviour=node.punish,
            notices=self.notices,
            offload=node.offload,
            wall_clock=wall_clock,
        )

    def _make_discovery(self) -> Discovery:
        members = MemberView(
            is_linked=self.links.is_linked,
            is_member=self.node.membership.is_alive,
            has_no_links=self.links.has_no_links,
            relays=lambda: relays_in(self.node.membership),
        )
        return Discovery(
            self._transport,
            self._identity,
            self.access_control.names(0.0)[0],
            self._peer.discovery,
            members,
            ip_of=self._ip_of,
            on_found=self.links.add_addresses,
        )

    def _make_content(self) -> SwarmContent:
        return SwarmContent(
            self.node,
            self._transport,
            self.store,
            self._identity,
            self._swarm_id,
            self.discovery if self._peer.discovery.dht else None,
            member_pointers=lambda: published_models(self.state, self._swarm_id),
            on_whole=self.notices.end,
            offload=self.node.offload,
        )

    # Events from the parts -------------------------------------------------------------------------------------

    def _on_duplicate_key(self) -> None:
        """Stop, because another device used our key first, and both would sign conflicting entries."""
        assert self.links.other_device is not None
        note_key_in_use(self.notices, self.links.other_device, self._peer.swarm.file.parent)
        self._stop_learning()

    def _on_refusal(self) -> None:
        """Show the operator why members reject this device, and which ones it rejects."""
        note_outdated(self.notices, self.links.outdated, partial(member_name, self.node))
        is_liar = self._identity.public_key in self.state.liars()
        faults, folder = tuple(self.links.refused_by.values()), self._peer.swarm.file.parent
        note_refusals(self.notices, faults, len(self.links.peers()), self._identity.peer_id, folder, is_liar=is_liar)

    def _apply_founder_changes(self, apply_settings: Callable[[], None]) -> None:
        """Apply the founders' latest decisions: new settings, new keys, or a move to another swarm."""
        note_newer_settings(self.notices, self.settings.unknown())
        apply_settings()
        self.addresses.update_discovery_names()
        note_deposed(self.notices, self.admission.members_yet_to_ban())
        note_disputed_settings(self.notices, self.admission.disputed_settings())
        note_move(self.notices, self._peer.swarm.file.parent, has_moved=bool(self.admission.successor()))

    def _on_incarnation_behind(self, seen: int) -> None:
        """Continue above `seen`. Members know a later start than our state folder, e.g. after a restore."""
        number = self._incarnation.renew(above=seen)
        log.warning("state_directory_is_older_than_this_peer", seen=seen, incarnation=number)
        self.node.membership.update_own(incarnation=number)


def _key_use(identity: Identity, *, gives_way: bool = False) -> DuplicateKeyDetector:
    return DuplicateKeyDetector(
        secrets.token_bytes(INSTANCE_BYTES),
        time.time_ns() // 1_000_000,
        sign=None if gives_way else identity.sign,
        verify=partial(verify, identity.public_key),
    )


def _no_ip(_peer: PeerId) -> None:
    """Replace `ip_of` on a transport without IP addresses."""
