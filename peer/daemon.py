"""The daemon: builds all parts of a device, connects them, and starts and stops them in order.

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
    CurrentLearning   peer.runner                 the loop of local steps, exchange and mix
    VersionService    peer.versions               versions of the model, on which all members agree
    PoolService       peer.pooling                the values that scripts pool before they join
    Executor          peer.train.client.process   the trainer process, which alone imports torch
    StatusReporter    peer.monitoring.device_status   the status document and the metrics
    Workload          peer.jobs                   in a swarm of jobs, a further `Daemon` for each job
    control           peer.control                HTTP for the command line, Prometheus and the status page

    Transport ─ Links ─ Node ─ CurrentLearning ─ Executor
                         │            │
                         └────────────┴──▶ StatusReporter ──▶ control

Start: lock the state folder, open the control socket, start the network, then start learning.
Stop (by cancellation): the trainer saves while the network still runs, then the device leaves, then the network stops.

A device with `train.enabled = false` has no executor, and only connects and relays. If a founder changes the swarm's
settings, only the learning restarts. If another device runs with the same key, everything but the control socket
stops. The daemon starts again when the other device is gone.
"""

import contextlib
import random
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec
import structlog
import trio
from starlette.routing import Route

from peer.admission.settings import check_unchanged, log_changed_rules, save_file_copy
from peer.attacker import HostileTraining
from peer.config.components import SCRIPT_TASK, has_trainer
from peer.config.disclosure import Disclosure
from peer.config.peer_file import PeerFile
from peer.config.retired import as_run_today
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.control.handlers import (
    admission_routes,
    content_routes,
    page_actions,
    settings_routes,
    state_routes,
    training_routes,
    version_routes,
)
from peer.control.page import Page
from peer.control.server import ControlAddress, serve_control
from peer.core.admission.policy import AdmissionPolicy
from peer.core.membership.duplicate_key import DuplicateKeyDetector
from peer.core.membership.view import MembershipCore
from peer.core.messages import PeerId
from peer.core.sources import Source
from peer.identity import Identity, peer_id_of, verify
from peer.learning.gain import SoloBaselines
from peer.learning.pauses import TrainingPauses
from peer.learning.protocols.recent_rounds import member_name
from peer.learning.trainer_setup import train_config
from peer.monitoring.device_status import StatusReporter, peer_rows
from peer.monitoring.diagnostics import Evidence, findings
from peer.monitoring.metrics_history import LOOK_S, MetricsHistory
from peer.monitoring.notice_texts import (
    note_damage,
    note_deposed,
    note_disputed_settings,
    note_doubtful_matches,
    note_key_in_use,
    note_move,
    note_newer_settings,
    note_outdated,
    note_refusals,
    note_report,
)
from peer.net.content.protocol import TransferDeadlines, Uplink
from peer.net.libp2p_host import Libp2pTransport
from peer.net.links import Links
from peer.net.nat.reachability import Reachability
from peer.net.transport import Offload, Transport, own_ips
from peer.node.access_control import AccessControl, leave
from peer.node.addresses import AddressPublisher, relays_in
from peer.node.content import SwarmContent
from peer.node.device_parts import DeviceParts
from peer.node.discovery import Discovery, MemberView
from peer.node.duplicate_key import until_key_is_free
from peer.node.layouts import LayoutChecker
from peer.node.member_search import MemberSearch
from peer.node.net_options import (
    link_settings,
    membership_config,
    reach_config,
    relay_limits,
    transport_limits,
    websocket_config,
)
from peer.node.node import DIVERGED, Node, new_membership
from peer.node.wiring import WiredFamily
from peer.pooling.service import PoolService
from peer.release import AGENT
from peer.runner import CurrentLearning
from peer.state.member_report import MemberReport, publish_report, published_models
from peer.state.schema import OfferedModel
from peer.state.shared_state import SYSTEM_CLOCK, SharedState, WallClock
from peer.status.device import Finding, Status
from peer.status.jobs import JobRow
from peer.status.members import PeerList
from peer.status.notices import Notices
from peer.status.waiting import Wait
from peer.store.address_book import ADDRESS_BOOK_FILE, AddressBook
from peer.store.content import ContentStore
from peer.store.content_folder import memory_folder
from peer.store.incarnation import Incarnation
from peer.store.ownership import Owner, claim, only_one_daemon
from peer.store.state_files import HISTORY_FILE
from peer.system.atomic import free_files
from peer.train.client.prewarming import PrewarmedTrainer
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import Executor
from peer.train.client.script_executor import ScriptExecutor
from peer.train.team.task_files import consent_needed
from peer.versions.completion import RunEnd
from peer.versions.ledger import SavedVersions
from peer.versions.service import VersionService
from peer.versions.training import VersionedTraining
from topology.families import registry as families

INSTANCE_BYTES = 8  # of the random id that distinguishes two daemons with the same key


log = structlog.get_logger()


class Workload(Protocol):
    """The work of a daemon in a swarm of jobs. It runs and stops like the learning."""

    is_stopping: bool  # it was cancelled, and its job saves
    epsilon_left: float | None  # of the site's limit, if it has one

    def routes(self) -> Sequence[Route]: ...

    def rows(self) -> tuple[JobRow, ...]: ...

    async def run(self) -> None: ...


class Host(NamedTuple):
    """The parts that a job's daemon takes from that of its site."""

    policy: AdmissionPolicy
    uplink: Uplink
    pauses: TrainingPauses | None
    is_alone: bool = False  # the site is the job's only member


async def run_daemon(
    peer: PeerFile,
    swarm: SwarmFile,
    identity: Identity,
    script: Sequence[str] = (),
    prewarmed: PrewarmedTrainer | None = None,
    on_done: Callable[[RunEnd], None] | None = None,
    workload: Callable[[Daemon], Workload] | None = None,
) -> None:
    """Run until cancelled. `script` is a command that trains in place of our trainer. `prewarmed` is the first trainer.

    With `on_done`, the daemon also stops at the end of the run, after it has called that function.
    A device only connects and relays until its owner agrees to run the swarm's code.

    Raises `ConfigError` for an unusable setting, or for a state folder of another device or swarm. Raises `StoreError`
    if the disk fails.
    """
    with claimed(peer, swarm, identity):
        if advice := consent_needed(peer, swarm):
            log.warning("no_consent_to_code", advice=advice)
        trains = has_trainer(peer, swarm) and not advice
        new_transport = partial(
            Libp2pTransport, identity.seed, limits=transport_limits(peer), websockets=websocket_config(peer)
        )
        kind = partial(ScriptExecutor, script=script) if script else ProcessExecutor
        while True:
            with memory_folder(peer.store.folder) as memory:
                transport = new_transport(peer.net.listen)
                reach = Reachability(transport, reach_config(peer), random.Random(f"{identity.peer_id}/reach"))
                transport.hop.set_limits(relay_limits(peer))
                executor = new_executor(partial(kind, prewarmed=prewarmed), peer, swarm, identity, memory)
                daemon = Daemon(
                    peer, swarm, identity, transport, executor if trains else None, reach, memory, workload=workload
                )
                if on_done is None:
                    await daemon.run()  # returns only if another device uses our key
                elif await daemon.run_until_done(on_done):
                    return
            await daemon.wait_for_key(partial(new_transport, []))


@contextlib.contextmanager
def claimed(peer: PeerFile, swarm: SwarmFile, identity: Identity) -> Iterator[None]:
    """Lock the state folder, and check that it belongs to this device and swarm. Raises as `run_daemon` does."""
    with only_one_daemon(peer.store.folder / "daemon.lock", "store.folder"):
        check_unchanged(peer.store.folder, swarm, peer.swarm.file)
        claim(peer.store.folder, Owner(swarm=swarm_id(swarm).hex(), name=swarm.name, peer=identity.peer_id))
        save_file_copy(peer.store.folder, swarm)
        log_changed_rules(peer.store.folder, as_run_today(swarm).changed_rules)
        yield


def new_executor[E: ProcessExecutor](
    kind: Callable[..., E], peer: PeerFile, swarm: SwarmFile, identity: Identity, memory: Path | None
) -> E:
    """Return an executor of this `kind` with a device's settings."""
    config = train_config(peer, swarm, identity)
    return kind(
        msgspec.structs.replace(config, memory=memory, version_space=SavedVersions.of(peer).space),
        hang_timeout_s=peer.train.hang_timeout_s,
        start_timeout_s=peer.train.start_timeout_s,
    )


class Daemon:
    """The parts of one daemon. Tests pass a transport in memory and a fake executor.

    `executor` is None if the device does not train. `reach` is None on a network without routers. `memory` is a folder
    in RAM for small, short-lived models; with None they are written to disk. `offload` runs blocking work.
    A site of jobs has a `workload`, and each of its jobs has a `host`.
    """

    def __init__(
        self,
        peer: PeerFile,
        swarm: SwarmFile,
        identity: Identity,
        transport: Transport,
        executor: Executor | None,
        reach: Reachability | None = None,
        memory: Path | None = None,
        *,
        offload: Offload = trio.to_thread.run_sync,
        wall_clock: WallClock = SYSTEM_CLOCK,
        workload: Callable[[Daemon], Workload] | None = None,
        host: Host | None = None,
    ) -> None:
        self.host = host
        self._peer, self._swarm, self._identity = peer, swarm, identity
        self._transport, self._reach = transport, reach
        self._swarm_id = swarm_id(swarm)
        self._rng = random.Random(f"{identity.peer_id}/retries")
        self._started = trio.current_time()
        self._learning_scope = trio.CancelScope()  # around the learning; cancelled if another device uses our key
        self._links_scope = trio.CancelScope()
        self._links_over: trio.Event | None = None  # None: the links have not started
        self._network_over = trio.Event()

        # The state folder
        folder = peer.store.folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._incarnation = Incarnation(folder / "incarnation")  # counts the starts of this device
        self._address_book = AddressBook(folder / ADDRESS_BOOK_FILE)
        self.notices = Notices()
        self.notices.find_quarantined(folder)
        note_doubtful_matches(self.notices, peer.data)
        policy = host.policy if host else None
        self._access_control = AccessControl(swarm, identity, peer.swarm.card, peer.swarm.file.parent, folder, policy)
        self.store = ContentStore(
            folder / "content",
            max_bytes=peer.store.content_bytes,
            on_damaged=partial(note_damage, self.notices),
            memory=memory / "content" if memory is not None else None,
        )

        # The network, from the bottom up
        self._ip_of = transport.ip_of if isinstance(transport, Libp2pTransport) else None
        self._greeting = self._access_control.greeting(AGENT)
        only_measures = executor is not None and peer.train.measure_only
        membership = self._make_membership(trains=executor is not None and not only_measures)
        self._links = self._make_links(membership)
        self.node = self._make_node(membership, offload)
        self.node.only_measures = only_measures
        if executor is not None and not only_measures:
            self.node.announce_starting()
        self.state = self.node.state = self._make_state(wall_clock)
        self.admission = self._access_control.guard(
            self.node, transport, self.state, self._ip_of or _no_ip, peer.discovery
        )
        self.settings = self.admission.settings
        self.discovery = self._make_discovery()
        self._addresses = AddressPublisher(
            self.node, transport, reach, self.discovery, self._access_control, self.admission, self._address_book
        )
        self._search = (
            None
            if reach is None
            else MemberSearch(peer, reach, self.node, self.state, self.admission, self._access_control.secrets)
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

        # Learning
        if isinstance(executor, ProcessExecutor):
            executor.output.notice = partial(note_report, self.notices)
        may_train = executor is not None or (workload is not None and peer.train.enabled)
        self.pauses = host.pauses if host else TrainingPauses(folder, peer.when) if may_train else None
        training_class = VersionedTraining if peer.attack.attack is None else HostileTraining
        self.versions = VersionService(self.parts, self.state, self.admission, training_class)
        self.current = self._make_learning(executor)
        self.node.layouts = LayoutChecker(
            transport,
            self.notices,
            own=self.current.layout,
            is_linked=self._links.is_linked,
            on_mismatch=self.node.leave_out,
        )
        shared = self.versions.parts
        self.pool = PoolService(self.parts, shared.board, shared.files, executor, self.current.supervisor)
        self._alone = SoloBaselines(self.content, self.current.common, self.current.supervisor, self.notices)
        self.workload = workload(self) if workload else None

        # Output for users
        self.reporting = self._make_reporting(executor)
        self._history = MetricsHistory(
            folder / HISTORY_FILE,
            self.reporting.figures,
            self.reporting.status,
            self.members,
            self._findings,
            self.current.common,
            self.reporting.graph,
        )
        actions = page_actions(peer.swarm.file.parent, swarm, self.admission.ticket, self.pauses)
        self.page = Page(self._history.view, lambda: self._history.history.points, actions)

    # Start and stop --------------------------------------------------------------------------------------------

    async def run(  # noqa: ASYNC128  # `_run` calls `started`
        self, *, task_status: trio.TaskStatus[ControlAddress] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run until cancelled, or until another device turns out to use our key.

        Calls `started` with the control address once the control socket and the network are up.
        """
        try:
            await self._run(task_status)
        finally:
            self.close()

    def close(self) -> None:
        """Close the databases. `run` does that at its end."""
        self.state.close()
        self.store.close()

    async def run_until_done(self, on_done: Callable[[RunEnd], None]) -> bool:
        """Like `run`, but call `on_done` and stop at the end of the run. Returns whether that has happened."""

        async def stop_when_done() -> None:
            on_done(await self.versions.until_done(self.reporting.status))
            running.cancel()

        running = trio.CancelScope()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_when_done)
            with running:
                await self.run()
            nursery.cancel_scope.cancel()
        return running.cancel_called

    async def _run(self, task_status: trio.TaskStatus[ControlAddress]) -> None:
        async with trio.open_nursery() as nursery:
            serve = partial(serve_control, owner_routes=owner_routes(self), metrics_at=self._peer.net.metrics)
            control: ControlAddress = await nursery.start(
                serve, self._peer.control, self.reporting.status, self.reporting.metrics
            )
            self.reporting.http = control.http
            network = trio.CancelScope()
            try:
                await nursery.start(self._serve_network, network)
                network.shield = True  # the network outlives a cancellation until the trainer has saved
                log.info(
                    "daemon_started",
                    peer=self._identity.peer_id,
                    swarm=self._swarm.name,
                    swarm_id=self._swarm_id.hex()[:16],
                    addresses=list(self._transport.addresses()),
                    control=str(control.unix_socket),
                    http=control.http,
                    incarnation=self._incarnation.number,
                )
                task_status.started(control)
                with self._learning_scope:
                    await (self.workload or self.current).run()
            finally:
                with trio.CancelScope(shield=True):
                    await self._stop_links()
                network.cancel()
            await self._network_over.wait()
            nursery.cancel_scope.cancel()

    async def _serve_network(
        self, scope: trio.CancelScope, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        try:
            with scope:
                async with trio.open_nursery() as nursery:
                    await self._start_parts(nursery)
                    task_status.started()
        finally:
            self._network_over.set()

    async def _start_parts(self, nursery: trio.Nursery) -> None:
        """Start everything but the learning, from the bottom up."""
        await nursery.start(self._transport.run)
        if self._reach is not None:
            await nursery.start(self._reach.run)
            self._reach.listener = self._addresses.publish_addresses
        self._addresses.publish_addresses()
        await nursery.start(self._serve_links)
        await nursery.start(self.state.run)
        await nursery.start(self.node.run)
        if (wiring := self._peer.net.wiring) is not None:
            family = families.build(self._swarm.topology.name, self._swarm.topology.params)
            await nursery.start(WiredFamily(family, wiring).follow, self.node)

        # Admission: apply bans and new keys as they arrive
        access, update_names = self._access_control, self._addresses.update_discovery_names
        nursery.start_soon(access.follow, self.admission, self.node, self.state, self._apply_founder_changes)
        nursery.start_soon(access.tidy, self.admission, self.notices, partial(update_names, looks_back=True))
        nursery.start_soon(access.keep_room, self.admission, self.state, self.notices)
        nursery.start_soon(access.ask_for_keys, self.admission, self.node, self._transport, update_names)

        # Find the other members
        remembered = self._address_book.read()
        if self._search is not None:
            await nursery.start(self._search.run, [*self._peer.swarm.bootstrap, *remembered])
        self._links.add_addresses("bootstrap", self._peer.swarm.bootstrap)
        self._links.add_addresses("address_book", remembered)
        await nursery.start(self.discovery.run)
        self.discovery.bootstrap([*self._peer.swarm.bootstrap, *remembered])
        self._addresses.publish_addresses()
        await nursery.start(self.content.run)

        # Background tasks
        nursery.start_soon(self.current.poll_while_stuck)
        nursery.start_soon(self._addresses.keep_address_book)
        nursery.start_soon(self._publish_report)
        nursery.start_soon(self.versions.run)
        if self._swarm.task.name == SCRIPT_TASK:
            await nursery.start(self.pool.run)
        nursery.start_soon(self._history.run, self.node.offload)
        nursery.start_soon(self.reporting.watch_weights)
        if self.pauses is not None and self.current.learning is not None:
            nursery.start_soon(self.pauses.run, self.node, self.current.supervisor)
            nursery.start_soon(self._alone.run)
        await nursery.start(self.page.run)
        nursery.start_soon(self._addresses.follow_relays)

    async def _serve_links(  # noqa: ASYNC128  # `Links.run` calls `started`
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        self._links_over = trio.Event()
        try:
            with self._links_scope:
                await self._links.run(task_status=task_status)
        finally:
            self._links_over.set()

    async def _stop_links(self) -> None:
        """Announce that we go offline, and close the links while the transport runs. `Links` bounds the time."""
        if self._links_over is None:
            return
        if self._links.other_device is None:  # otherwise the member stays online, on the other device
            self.node.leave()
        self._links_scope.cancel()
        await self._links_over.wait()

    async def wait_for_key(self, fresh_transport: Callable[[], Transport]) -> None:
        """After `run` has returned, serve only the status until no other device uses our key."""
        other = self._links.other_device
        assert other is not None
        if (learning := self.current.learning) is not None:
            learning.progress.wait_for(Wait.KEY_IN_USE)
        addresses = [*self._address_book.read(), *self._peer.swarm.bootstrap]
        async with trio.open_nursery() as nursery:
            await nursery.start(serve_control, self._peer.control, self.reporting.status, self.reporting.metrics)
            fresh_key = partial(_key_use, self._identity, gives_way=True)
            await until_key_is_free(fresh_transport, self._greeting, fresh_key, other, addresses, self._rng)
            nursery.cancel_scope.cancel()
        log.info("key_is_free", was_at=other.address)

    # Building the parts ----------------------------------------------------------------------------------------

    def _make_membership(self, *, trains: bool) -> MembershipCore:
        return new_membership(
            self._identity,
            membership_config(self._swarm_id, self._swarm),
            self._incarnation.number,
            random.Random(f"{self._identity.peer_id}/membership/{self._incarnation.number}"),
            trains=trains,
            grants=self._access_control.grants,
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

    def _make_node(self, membership: MembershipCore, offload: Offload) -> Node:
        net, swarm = self._peer.net, self._swarm
        return Node(
            transport=self._transport,
            links=self._links,
            pace=TransferDeadlines(stall_s=net.timing.stall_s),
            membership=membership,
            family=families.build(swarm.topology.name, swarm.topology.params),
            seed=swarm.seed,
            store=self.store,
            uplink=self.host.uplink if self.host else Uplink(net.upload_bytes_per_s, net.upload_bytes_per_s_per_peer),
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
            is_linked=self._links.is_linked,
            is_member=self.node.membership.is_alive,
            has_no_links=self._links.has_no_links,
            relays=lambda: relays_in(self.node.membership),
        )
        return Discovery(
            self._transport,
            self._identity,
            self._access_control.names(0.0)[0],
            self._peer.discovery,
            members,
            ip_of=self._ip_of,
            on_found=self._links.add_addresses,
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

    def _make_learning(self, executor: Executor | None) -> CurrentLearning:
        return CurrentLearning(
            self.parts,
            self._swarm,
            executor,
            settings=self.settings,
            versions=self.versions,
            state=self.state,
            pauses=self.pauses,
            on_round=self._on_round,
            on_change=lambda: self.reporting.restart(self.current.learning, self.current.swarm),
        )

    def _make_reporting(self, executor: Executor | None) -> StatusReporter:
        return StatusReporter(
            self.parts,
            self._swarm,
            learning=self.current.learning,
            executor=executor,
            common=self.current.common,
            site_gain=self.current.gain,
            version=self.versions.status,
            reach=self._search.status if self._search is not None else None,
            discovery=self.discovery,
            pauses=self.pauses,
            jobs=self.workload.rows if self.workload else lambda: None,
            epsilon_left=lambda: self.workload.epsilon_left if self.workload else None,
            is_stopping=lambda: self.workload is not None and self.workload.is_stopping,
        )

    # Events from the parts -------------------------------------------------------------------------------------

    def _on_round(self) -> None:
        self.reporting.note_round()
        self._alone.note_round()
        self._history.note_round()
        self.versions.note_round()

    def _on_duplicate_key(self) -> None:
        """Stop, because another device used our key first, and both would sign conflicting entries."""
        assert self._links.other_device is not None
        note_key_in_use(self.notices, self._links.other_device, self._peer.swarm.file.parent)
        self._learning_scope.cancel()

    def _on_refusal(self) -> None:
        """Show the operator why members reject this device, and which ones it rejects."""
        note_outdated(self.notices, self._links.outdated, partial(member_name, self.node))
        is_liar = self._identity.public_key in self.state.liars()
        faults, folder = tuple(self._links.refused_by.values()), self._peer.swarm.file.parent
        note_refusals(self.notices, faults, len(self._links.peers()), self._identity.peer_id, folder, is_liar=is_liar)

    def _apply_founder_changes(self) -> None:
        """Apply the founders' latest decisions: new settings, new keys, or a move to another swarm."""
        note_newer_settings(self.notices, self.settings.unknown())
        self.current.look()
        self._addresses.update_discovery_names()
        note_deposed(self.notices, self.admission.members_yet_to_ban())
        note_disputed_settings(self.notices, self.admission.disputed_settings())
        note_move(self.notices, self._peer.swarm.file.parent, has_moved=bool(self.admission.successor()))

    def _on_incarnation_behind(self, seen: int) -> None:
        """Continue above `seen`. Members know a later start than our state folder, e.g. after a restore."""
        number = self._incarnation.renew(above=seen)
        log.warning("state_directory_is_older_than_this_peer", seen=seen, incarnation=number)
        self.node.membership.update_own(incarnation=number)

    # Operations that need several parts ------------------------------------------------------------------------

    def members(self) -> PeerList:
        metric, weights = self.reporting.metric, self.reporting.weights()
        changes = self.parts.outliers.typical()
        return peer_rows(
            self.node.membership, self.state, self._transport.path, self._started, metric, weights, changes
        )

    async def leave(self) -> PeerId | None:
        """Leave the swarm permanently. Returns a member that keeps our entries, or None if we are alone."""
        return await leave(self._identity.peer_id, self.admission.policy, self.state, self.node.membership.members())

    def _findings(self, status: Status) -> list[Finding]:
        """Run the checks of `murmuration doctor`, for the status page."""
        folder = self._peer.store.folder
        free_bytes = shutil.disk_usage(folder).free
        case = Evidence(
            peer=self._peer, status=status, interfaces=own_ips(), free_bytes=free_bytes, free_files=free_files(folder)
        )
        return findings(case)

    async def _publish_report(self) -> None:
        """Keep this device's name and figures up to date in the shared state."""
        await publish_report(
            self.state,
            name=self._peer.identity.name,
            report=self._report,
            num_members=lambda: len(self.node.membership.members()),
            rng=self._rng,
            news=self._news,
        )

    async def _news(self) -> None:
        """Return when there are figures that members should get at once: the final ones, or new ones for the gain."""

        def urgent() -> object:
            progress = self.current.supervisor().progress
            final = progress.state == "done" and progress.accuracy
            return (
                final,
                self._alone.own,
                self._alone.measured,
                self.reporting.is_apart,
                self.reporting.gradients.has_nan,
                self.current.gain.newest is None,
            )

        if self.current.learning is None:
            await trio.sleep_forever()
        before = urgent()
        while urgent() == before:  # noqa: ASYNC110  # there is no event, and polling is cheap
            await trio.sleep(LOOK_S)

    def _report(self) -> MemberReport:
        """Return the figures for other members. Figures from local data are withheld if the swarm hides such data."""
        status, public, learning = self.reporting.status(), self.content.newest_public, self.current.learning
        if learning is None or self.node.only_measures:
            return MemberReport()
        policy = Disclosure.for_swarm(self.current.swarm)
        held_out = policy.shareable(learning.progress.own_accuracy)
        mixed = learning.progress.mixed
        persons_in_loss = None if status.data is None else status.data.persons_in_loss
        report = MemberReport(
            round=status.round,
            accuracy=status.accuracy_mixed if status.has_common_test else None,
            loss=status.loss if policy.allows(Source.TRAINING_ERROR, persons_in_loss) else None,
            device=status.trainer.device,
            snapshot=None if public is None else (public.cid, OfferedModel(public.root.round, public.root.size_bytes)),
            standings=mixed.standings if mixed is not None else {},
            held_out=None if held_out is None else held_out.sums,
            alone=self._alone.own,
            alone_here=self._alone.measured,
            is_apart=self.reporting.is_apart,
            gradient_scale=self.reporting.gradients.scale,
            has_nan_steps=self.reporting.gradients.has_nan,
            log_loss=None if held_out is None else held_out.log_loss,
            histograms=held_out.histograms if held_out is not None and self.current.common.shares_histograms else (),
        )
        return policy.redact(report)


def owner_routes(daemon: Daemon) -> list[Route]:
    """Return all routes that only the device's owner may call."""
    of_swarm = [
        *admission_routes(daemon.admission, daemon.leave),
        *settings_routes(daemon.settings, daemon.current.pace, daemon.members),
    ]
    if daemon.host is not None:  # the members and settings of a job are fixed
        of_swarm = [route for route in of_swarm if "POST" not in (route.methods or ())]
    return [
        *training_routes(daemon.pauses, daemon.current.save),
        *of_swarm,
        *(daemon.workload.routes() if daemon.workload else ()),
        *version_routes(daemon.versions),
        *state_routes(daemon.state, daemon.members),
        *content_routes(daemon.content, daemon.store),
        *daemon.page.routes(),
    ]


def _key_use(identity: Identity, *, gives_way: bool = False) -> DuplicateKeyDetector:
    return DuplicateKeyDetector(
        secrets.token_bytes(INSTANCE_BYTES),
        time.time_ns() // 1_000_000,
        sign=None if gives_way else identity.sign,
        verify=partial(verify, identity.public_key),
    )


def _no_ip(_peer: PeerId) -> None:
    """Replace `ip_of` on a transport without IP addresses."""
