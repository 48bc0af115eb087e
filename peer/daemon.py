"""The daemon: builds all parts of a device, connects them, and starts and stops them in order.

    part              module                      job
    Network           peer.network                links, members, admission, the shared state and files
    CurrentLearning   peer.runner                 the loop of local steps, exchange and mix
    VersionService    peer.versions               versions of the model, on which all members agree
    PoolService       peer.pooling                the values that scripts pool before they join
    Executor          peer.train.client.process   the trainer process, which alone imports torch
    StatusReporter    peer.monitoring.device_status   the status document and the metrics
    MemberReporter    peer.reporter               this device's figures for the other members
    Workload          peer.jobs                   in a swarm of jobs, a further `Daemon` for each job
    control           peer.control                HTTP for the command line, Prometheus and the status page

    Network ─ CurrentLearning ─ Executor
       │             │
       └─────────────┴──▶ StatusReporter ──▶ control

Start: lock the state folder (`peer.launch`), open the control socket, start the network, then start learning.
Stop (by cancellation): the trainer saves while the network still runs, then the device leaves, then the network stops.

A device with `train.enabled = false` has no executor, and only connects and relays. If a founder changes the swarm's
settings, only the learning restarts. If another device runs with the same key, everything but the control socket
stops. The daemon starts again when the other device is gone.
"""

import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

import structlog
import trio
from starlette.routing import Route

from peer.attacker import HostileTraining
from peer.config.components import SCRIPT_TASK
from peer.config.peer_file import PeerFile
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.control.handlers import (
    admission_routes,
    content_routes,
    page_actions,
    settings_routes,
    state_routes,
    training_routes,
    version_routes,
    wait_routes,
)
from peer.control.page import Page
from peer.control.server import ControlAddress, serve_control
from peer.core.messages import PeerId
from peer.identity import Identity
from peer.learning.gain import SoloBaselines
from peer.learning.pauses import TrainingPauses
from peer.monitoring.device_status import StatusReporter, peer_rows
from peer.monitoring.diagnostics import Evidence, findings
from peer.monitoring.metrics_history import MetricsHistory
from peer.monitoring.notice_texts import (
    note_doubtful_matches,
    note_report,
)
from peer.net.nat.reachability import Reachability
from peer.net.transport import Offload, Transport, own_ips
from peer.network import Host, Network
from peer.node.access_control import leave
from peer.node.layouts import LayoutChecker
from peer.pooling.service import PoolService
from peer.reporter import MemberReporter
from peer.runner import CurrentLearning
from peer.state.shared_state import SYSTEM_CLOCK, WallClock
from peer.status.device import Finding, Status
from peer.status.jobs import JobRow
from peer.status.members import PeerList
from peer.status.waiting import Wait
from peer.store.state_files import HISTORY_FILE
from peer.system.atomic import free_files
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import Executor
from peer.versions.completion import RunEnd
from peer.versions.service import VersionService
from peer.versions.training import VersionedTraining

log = structlog.get_logger()


class Workload(Protocol):
    """The work of a daemon in a swarm of jobs. It runs and stops like the learning."""

    is_stopping: bool  # it was cancelled, and its job saves
    epsilon_left: float | None  # of the site's limit, if it has one

    def routes(self) -> Sequence[Route]: ...

    def rows(self) -> tuple[JobRow, ...]: ...

    async def run(self) -> None: ...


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
        self._started = trio.current_time()
        self._learning_scope = trio.CancelScope()  # around the learning; cancelled if another device uses our key
        self._network_over = trio.Event()

        self.network = network = Network(
            peer,
            swarm,
            identity,
            transport,
            reach,
            memory,
            has_trainer=executor is not None,
            offload=offload,
            wall_clock=wall_clock,
            host=host,
            stop_learning=self._learning_scope.cancel,
        )
        self.parts = network.parts
        self.notices = network.notices
        self.node = network.node
        self.state = network.state
        self.store = network.store
        self.content = network.content
        self.admission = network.admission
        self.settings = network.settings

        # Learning
        folder = peer.store.folder
        note_doubtful_matches(self.notices, peer.data)
        if executor is not None:
            executor.configure({"defers_snapshots": True})  # only a daemon can ask for the files later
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
            is_linked=network.links.is_linked,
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
        self.reporter = MemberReporter(self.parts, self.current, self.reporting, self._alone, self._history.history)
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
                    swarm_id=swarm_id(self._swarm).hex()[:16],
                    addresses=list(self.parts.transport.addresses()),
                    control=str(control.unix_socket),
                    http=control.http,
                    incarnation=self.parts.incarnation.number,
                )
                task_status.started(control)
                with self._learning_scope:
                    await (self.workload or self.current).run()
            finally:
                with trio.CancelScope(shield=True):
                    await self.network.stop_links()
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
        await self.network.start(nursery, self.current.look)
        nursery.start_soon(self.current.poll_while_stuck)
        nursery.start_soon(self.network.addresses.keep_address_book)
        nursery.start_soon(self.reporter.publish, self.state)
        nursery.start_soon(self.versions.run)
        if self._swarm.task.name == SCRIPT_TASK:
            await nursery.start(self.pool.run)
        nursery.start_soon(self._history.run, self.node.offload)
        nursery.start_soon(self.reporting.watch_training)
        if self.pauses is not None and self.current.learning is not None:
            nursery.start_soon(self.pauses.run, self.node, self.current.supervisor)
            nursery.start_soon(self._alone.run)
        await nursery.start(self.page.run)
        nursery.start_soon(self.network.addresses.follow_relays)

    async def wait_for_key(self, fresh_transport: Callable[[], Transport]) -> None:
        """After `run` has returned, serve only the status until no other device uses our key."""
        if (learning := self.current.learning) is not None:
            learning.progress.wait_for(Wait.KEY_IN_USE)
        async with trio.open_nursery() as nursery:
            await nursery.start(serve_control, self._peer.control, self.reporting.status, self.reporting.metrics)
            await self.network.wait_for_key(fresh_transport)
            nursery.cancel_scope.cancel()

    # Building the parts ----------------------------------------------------------------------------------------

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
            reach=self.network.search.status if self.network.search is not None else None,
            discovery=self.network.discovery,
            pauses=self.pauses,
            jobs=self.workload.rows if self.workload else lambda: None,
            epsilon_left=lambda: self.workload.epsilon_left if self.workload else None,
            is_stopping=lambda: self.workload is not None and self.workload.is_stopping,
        )

    # Operations that need several parts ------------------------------------------------------------------------

    def _on_round(self) -> None:
        self.reporting.note_round()
        self._alone.note_round()
        self._history.note_round()
        self.versions.note_round()

    def members(self) -> PeerList:
        metric, weights = self.reporting.metric, self.reporting.weights()
        changes = self.parts.outliers.typical()
        return peer_rows(
            self.node.membership, self.state, self.parts.transport.path, self._started, metric, weights, changes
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
        *(daemon.workload.routes() if daemon.workload else wait_routes(daemon.versions)),
        *version_routes(daemon.versions),
        *state_routes(daemon.state, daemon.members),
        *content_routes(daemon.content, daemon.store),
        *daemon.page.routes(),
    ]
