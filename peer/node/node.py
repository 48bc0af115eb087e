"""`Node`, the daemon's event loop. It connects the network and three state machines.

                        ┌─▶ membership (which members are online) ─┐
    Links, Probes ──────┼─▶ shared state (signed documents)        ├──▶ flush ──▶ Links, Probes
    timers              └─▶ shell (the exchange of models)        ─┘

The state machines make the decisions. The node feeds them, sends their messages, and keeps links to the neighbours
that the swarm's graph assigns. It also serves the content store: members may fetch any file unless the shell objects,
and other peers only public files.

A member is *starting* from the start or the loss of its trainer until that takes part in the rounds. It reports both
changes on its links, so that members which train already do not wait for it. It stays in the graph meanwhile.

Call `Node.flush` after every change to a state machine. Everything runs in one trio thread, so no locks are needed.
"""

import math
import random
from collections.abc import Callable, Iterable, Sequence, Set
from itertools import islice
from typing import Protocol

import structlog
import trio

from peer.core.membership.view import (
    MAX_LOST_DIALED,
    BadRecord,
    IncarnationBehind,
    MembershipConfig,
    MembershipCore,
    ViewChanged,
)
from peer.core.messages import FileRequest, Grants, Message, PeerId, PeerRecord, Records
from peer.identity import Identity, is_authentic, peer_id_of, verify
from peer.net.content.download import Fetcher
from peer.net.content.protocol import ContentServer, TransferDeadlines, Uplink
from peer.net.links import LinkDown, Links, LinkUp, MessageReceived
from peer.net.probes import MemberRpc, Probes
from peer.net.transport import FaultLog, Offload, Transport
from peer.node.layouts import LayoutChecker
from peer.node.snapshot_cache import SnapshotCache
from peer.state.shared_state import SharedState
from peer.status.notices import Notices
from peer.store.content import ContentStore
from topology.errors import ComponentError
from topology.families.base import Family
from topology.graph import Graph

INVALID_MODEL = ("bad_file", "wrong_shape", "not_finite", "norm_too_large", "negative_variance", "bad_weight")
DIVERGED = ("not_finite", "norm_too_large")  # an honest script can cause these
INVALID_S = 600.0  # for so long, an invalid model explains a missing link; its ban and the next dial take less

log = structlog.get_logger()


VIEW_PAUSE_S = 0.05  # minimum time between two computations of the graph, so that a burst of changes stays cheap
MAX_PUBLIC = 4096  # public files; beyond this, the oldest one becomes private again


class ProtocolShell(Protocol):
    """The interface between the node and an exchange protocol. `peer.learning` has the implementations.

    The node calls `act` after each event that it passes on. A shell that changes its state machine for another reason
    must call `Node.flush` afterwards. `now` is trio's clock.
    """

    def link_up(self, peer: PeerId, now: float) -> None:
        """A link to `peer` has opened. `Node.attach` also calls this for each existing link."""

    def link_down(self, peer: PeerId, now: float) -> None:
        """The link to `peer` has closed, or dialing it failed."""

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        """The swarm's graph now assigns these neighbours. The node keeps links to them open."""

    def set_starting(self, peers: Set[PeerId], now: float) -> None:
        """These linked members are starting now."""

    def set_needed(self, peers: Set[PeerId], now: float) -> None:
        """These sites stay in the graph while they are absent, and the open round waits for them."""

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        """Handle a message that belongs neither to membership nor to the shared state."""

    def get_timer(self) -> float | None:
        """Return the time at which `handle_timer` is next needed, or None."""

    def handle_timer(self, now: float) -> None:
        """Run the timers that are due."""

    def act(self, now: float) -> None:
        """Handle the state machine's pending events and send its messages."""

    def may_serve(self, peer: PeerId, want: FileRequest) -> bool | None:
        """Return whether `peer` may fetch a file; None if it is not part of this exchange, so that any member may."""


class Node:
    """One device in the swarm. Membership runs from the start; models are exchanged once a shell is attached."""

    def __init__(
        self,
        *,
        transport: Transport,
        links: Links,
        pace: TransferDeadlines,
        membership: MembershipCore,
        family: Family,
        seed: int,
        store: ContentStore,
        on_incarnation_behind: Callable[[int], None],
        uplink: Uplink | None = None,
        offload: Offload = trio.to_thread.run_sync,
        notices: Notices | None = None,
        excused: tuple[str, ...] = (),
    ) -> None:
        self.notices = notices or Notices()
        self.links = links
        self.store = store
        self.offload = offload
        links.knows = membership.is_alive
        self.server = ContentServer(
            store, self._permit, is_guest=self._is_guest, pace=pace, uplink=uplink, offload=offload
        )
        self.server.register(transport)
        self.fetcher = Fetcher(transport, store, pace=pace, offload=offload, on_misbehaviour=self.punish)
        self.public: dict[bytes, None] = {}  # digests of the files that non-members may fetch, oldest first
        self.membership = membership
        self.probes = Probes(
            transport,
            links.reach,
            may_talk=lambda peer: not links.is_banned(peer),
            on_message=self._receive_probe,
            on_unreachable=self._note_unreachable,
            on_misbehaviour=self.punish,
        )
        self.questions = MemberRpc(transport, links.reach, may_ask=membership.is_alive, on_misbehaviour=self.punish)
        self.snapshot_cache = SnapshotCache(store, offload)
        self.faults = FaultLog("peer_misbehaved")
        self.view_changed = trio.Event()  # set and replaced each time the neighbours are recomputed
        self.state: SharedState | None = None  # set this before `run`
        self.layouts: LayoutChecker | None = None  # the same
        self.excused = excused  # faults of members that cost only the model, and not the link
        self.graph: Graph[PeerId] = Graph({})  # of all members that train; not updated while this device does not
        self.starting: frozenset[PeerId] = frozenset()  # the linked members that are starting
        self.needed: frozenset[PeerId] = frozenset()  # the sites without which no round ends
        self.kept: frozenset[PeerId] = frozenset()  # those of them that stay in the graph while they are absent
        self.is_starting = False
        self.only_measures = False  # its trainer takes no step
        self._informed: set[PeerId] = set()  # the linked members that take this device for starting
        self._invalid_at: dict[PeerId, float] = {}  # when a member's model has last failed the check
        self._shell: ProtocolShell | None = None
        self._neighbours: tuple[PeerId, ...] = ()
        self._expected: tuple[PeerId, ...] = ()  # see `expect`
        self._needs_all_expected = False
        self._family = family
        self._seed = seed
        self._on_incarnation_behind = on_incarnation_behind
        self._wake = trio.Event()  # the next timer may have changed
        self._graph_outdated = trio.Event()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self.probes.run)
                nursery.start_soon(self._follow_links)
                nursery.start_soon(self._follow_timers)
                nursery.start_soon(self._follow_view)
                self.flush()
                task_status.started()
        finally:
            self.snapshot_cache.close()

    @property
    def nursery(self) -> trio.Nursery:
        """The nursery for tasks that end with the node. The node must be running."""
        assert self._nursery is not None, "the node does not run"
        return self._nursery

    def attach(self, shell: ProtocolShell) -> None:
        """Attach a shell and start to exchange models. Call this once the trainer has reported the model's shape."""
        self._shell = shell
        now = trio.current_time()
        for peer in self.links.peers():
            if not self._is_mismatched(peer):
                shell.link_up(peer, now)
        shell.set_starting(self.starting, now)
        self._recompute_neighbours()
        self.flush()

    def detach(self) -> None:
        """Detach the shell. Until the next `attach`, offers get no answer and their senders repeat them."""
        self._shell = None
        self.snapshot_cache.close()

    def follow_graph(self, family: Family) -> None:
        """Switch to another graph family."""
        self._family = family
        self._graph_outdated.set()

    def need(self, sites: frozenset[PeerId], *, keeps_graph: bool) -> None:
        """Keep links to these sites. With `keeps_graph`, their absence changes no neighbour and no weight."""
        kept = sites if keeps_graph else frozenset()
        if (sites, kept) != (self.needed, self.kept):
            self.needed, self.kept = sites, kept
            self._recompute_neighbours()
            self.flush()

    def learners(self) -> list[PeerId]:
        """Return the members of the graph: those that train, and those that the open round waits for."""
        learners = self.membership.learners()
        return sorted({*learners, *self.kept, self.membership.own_id}) if self.kept else learners

    def announce_training(self, trains: bool) -> None:
        """Report whether this device is in the graph. A site that only measures never is."""
        self.membership.update_own(trains=trains and not self.only_measures)
        self.flush()

    def begin_measuring(self) -> None:
        """Leave the graph for good, because the local script has no samples."""
        self.only_measures = True
        self.announce_training(False)
        self.announce_ready()

    def announce_starting(self) -> None:
        """Report on all links, also on later ones, that the local trainer cannot take part yet."""
        self.is_starting = True
        for peer in self.links.peers():
            self._report_start(peer)

    def announce_ready(self) -> None:
        """Report that the local trainer takes part. A further call repeats the reports that a full link has dropped."""
        self.is_starting = False
        for peer in sorted(self._informed):
            if self.links.send(peer, Records((), is_starting=False)):
                self._informed.remove(peer)

    def _report_start(self, peer: PeerId) -> None:
        self._informed.add(peer)
        self.links.send(peer, Records((), is_starting=True))

    def leave(self) -> None:
        """Announce to all members that this device leaves."""
        self.membership.leave()
        self.flush()

    # Events and timers -----------------------------------------------------------------------------------------

    async def _follow_links(self) -> None:
        async for event in self.links.events:
            now = trio.current_time()
            match event:
                case LinkUp(peer=peer):
                    self._forget_layout(peer)
                    self.membership.link_up(peer, now)
                    if self.state is not None:
                        self.state.link_up(peer, now)
                    if self._shell is not None:
                        self._shell.link_up(peer, now)
                    self._note_trainer(peer, is_starting=False)
                    if self.is_starting:
                        self._report_start(peer)
                case LinkDown(peer=peer):
                    self.membership.link_down(peer, now, has_broken=event.has_broken)
                    self._forget_layout(peer)
                    if self.state is not None:
                        self.state.link_down(peer, now)
                    if self._shell is not None:
                        self._shell.link_down(peer, now)
                    self._note_trainer(peer, is_starting=False)
                    self._informed.discard(peer)
                case MessageReceived(peer=peer, message=Records(records=(), is_starting=bool(is_starting))):
                    self._note_trainer(peer, is_starting=is_starting and self.links.is_linked(peer))
                case MessageReceived(peer=peer, message=message) if self.membership.handles(message):
                    self.membership.receive_message(message, peer, now)
                case MessageReceived(peer=peer, message=message) if self.state is not None and self.state.handles(
                    message
                ):
                    self.state.receive_message(message, peer, now)
                case MessageReceived(peer=peer) if self.layouts is not None and peer in self.layouts.mismatched:
                    self.nursery.start_soon(self.layouts.remind, peer)
                case MessageReceived(peer=peer, message=message):
                    # Without a shell, an offer is dropped. Its sender will repeat it.
                    if self._shell is not None:
                        self._shell.receive_message(message, peer, now)
            self.flush()

    def _note_trainer(self, peer: PeerId, *, is_starting: bool) -> None:
        if is_starting != (peer in self.starting):
            self.starting ^= {peer}
            if self._shell is not None:
                self._shell.set_starting(self.starting, trio.current_time())

    def _receive_probe(self, peer: PeerId, message: Message) -> None:
        now = trio.current_time()
        if self.membership.handles(message):
            self.membership.receive_message(message, peer, now)
        elif self._shell is not None and self.membership.is_alive(peer):
            self._shell.receive_message(message, peer, now)
        self.flush()

    def _note_unreachable(self, peer: PeerId) -> None:
        if self.links.is_linked(peer):  # a link has opened during the dial, and no further `LinkUp` would follow
            return
        now = trio.current_time()
        self.membership.unreachable(peer, now)
        if self._shell is not None:
            self._shell.link_down(peer, now)
        self.flush()

    async def _follow_timers(self) -> None:
        while True:
            self._wake = trio.Event()
            with trio.move_on_at(self._next_timer()):
                await self._wake.wait()
            now = trio.current_time()
            self.membership.handle_timer(now)
            if self.state is not None:
                self.state.handle_timer(now)
            if self._shell is not None:
                self._shell.handle_timer(now)
            self.flush()

    async def _follow_view(self) -> None:
        while True:
            await self._graph_outdated.wait()
            self._graph_outdated = trio.Event()
            self._recompute_neighbours()
            self.flush()
            await trio.sleep(VIEW_PAUSE_S)

    def _next_timer(self) -> float:
        parts = (self.membership, self.state, self._shell)
        timers = [part.get_timer() for part in parts if part is not None]
        return min((timer for timer in timers if timer is not None), default=float("inf"))

    def flush(self) -> None:
        """Handle the pending events of all state machines, send their messages, and reschedule the timer."""
        now = trio.current_time()
        while (event := self.membership.next_event()) is not None:
            match event:
                case ViewChanged():
                    self._graph_outdated.set()
                case IncarnationBehind(seen=seen):
                    self._on_incarnation_behind(seen)
                case BadRecord(peer=peer, kind=kind):
                    self.punish(peer, kind)
        for peer, message in self.membership.messages_to_send(now):
            self.send_to_member(peer, message)
        if self.state is not None:
            self.state.act(now)
        if self._shell is not None:
            self._shell.act(now)
        self._wake.set()

    def send_to_member(self, peer: PeerId, message: Message) -> None:
        """Send a message to any member: over the link if there is one, otherwise over a short-lived probe stream."""
        if self.links.is_linked(peer):
            self.links.send(peer, message)
        else:
            self.probes.send(peer, message, self.membership.addresses_of(peer))

    # Neighbours and links --------------------------------------------------------------------------------------

    def linked_neighbours(self) -> list[PeerId]:
        """Return the neighbours that have an open link, in the graph's order."""
        graph = self.graph
        own_id = self.membership.own_id
        near = graph.neighbours(own_id) if own_id in graph else ()
        return [peer for peer in near if self.links.is_linked(peer)]

    def ready_neighbours(self) -> list[PeerId]:
        """Return the linked neighbours that are not starting, in the graph's order."""
        return [peer for peer in self.linked_neighbours() if self.is_ready(peer)]

    def is_ready(self, peer: PeerId) -> bool:
        """Return whether a member has an open link, and is not starting."""
        return self.links.is_linked(peer) and peer not in self.starting

    def expect(self, partners: Iterable[PeerId], *, needs_all: bool = False) -> None:
        """Also keep links to these members, because exchanges with them are due soon.

        They get the links that the graph's neighbours leave. With `needs_all`, it is the other way round.
        """
        expected = tuple(dict.fromkeys(partners))
        if (expected, needs_all) != (self._expected, self._needs_all_expected):
            self._expected = expected
            self._needs_all_expected = needs_all
            self._want_links()

    def _recompute_neighbours(self) -> None:
        learners = self.learners()
        own = self.membership.own_id
        neighbours: tuple[PeerId, ...] = ()
        if own in learners:
            try:
                graph = self.graph = self._family.build(learners, self._seed)
            except ComponentError as error:  # for example, a graph file with fewer nodes than the swarm has members
                log.warning("graph_stays_as_it_was", reason=str(error))
                neighbours = tuple(peer for peer in self._neighbours if peer in learners)
            else:
                neighbours = graph.neighbours(own)
                self.membership.watchers_of = lambda peer: graph.neighbours(peer) if peer in graph else ()
        self._neighbours = neighbours
        if self._shell is not None:
            self._shell.set_neighbours(neighbours, trio.current_time())
            self._shell.set_needed(self.kept, trio.current_time())
        self._want_links()
        self.view_changed.set()
        self.view_changed = trio.Event()

    def _want_links(self) -> None:
        """Choose the links to keep: neighbours, upcoming partners, lost members, and a few spare members."""
        members = self.membership.members()
        most = self.links.settings.max_links // 2
        neighbours = [peer for peer in self._neighbours if peer in members]
        expected = [peer for peer in self._expected if peer in members]
        sites = [peer for peer in sorted(self.needed) if peer in members]
        needed = expected if self._needs_all_expected else neighbours
        partners = list(dict.fromkeys([*needed, *neighbours, *expected, *sites]))[: max(most, len(needed))]
        lost = islice(self.membership.lost().items(), MAX_LOST_DIALED)
        wanted = {peer: members[peer].addresses for peer in partners}
        wanted |= {peer: record.addresses for peer, record in lost}
        spares = members.spares(partners, most - len(partners))
        self.links.set_wanted(wanted, {peer: members[peer].addresses for peer in spares})

    def punish(self, peer: PeerId, kind: str) -> None:
        """Disconnect a peer that violated the protocol, and ban it for a while. Another model is no violation."""
        if kind == "wrong_space" and self.layouts is not None:
            self.nursery.start_soon(self.layouts.explain, peer)
            return
        is_excused = kind in self.excused and peer in self.membership.known()
        ban_s = 0.0 if is_excused else self.links.settings.ban_s
        self.faults.note(kind, peer, ban_s=ban_s)
        if kind in INVALID_MODEL and peer in self.membership.known():
            self._invalid_at[peer] = trio.current_time()
        if self._nursery is not None and not is_excused:
            self._nursery.start_soon(self.links.drop, peer, kind, ban_s)

    def has_sent_invalid_model(self, peer: PeerId) -> bool:
        """Return whether a member's model has failed the check lately."""
        return trio.current_time() < self._invalid_at.get(peer, -math.inf) + INVALID_S

    def leave_out(self, peer: PeerId) -> None:
        """Continue the exchanges without a member whose model differs, as if it were offline."""
        if self._shell is not None:
            self._shell.link_down(peer, trio.current_time())
        self.flush()

    def _forget_layout(self, peer: PeerId) -> None:
        if self.layouts is not None:
            self.layouts.forget(peer)

    def _is_mismatched(self, peer: PeerId) -> bool:
        return self.layouts is not None and peer in self.layouts.mismatched

    # Content ---------------------------------------------------------------------------------------------------

    def _permit(self, peer: PeerId, want: FileRequest) -> str:
        """Return the reason to reject this request for a file, or "" to allow it."""
        if self.links.is_banned(peer):
            return "banned"
        if want.sha256 in self.public:
            return ""
        may_serve = self._shell.may_serve(peer, want) if self._shell is not None else None
        if may_serve is not None:
            return "" if may_serve else "unknown"
        return "not_a_member" if self._is_guest(peer) else ""

    def _is_guest(self, peer: PeerId) -> bool:
        return not self.links.is_linked(peer) and peer not in self.membership.members()

    def make_public(self, digest: bytes) -> None:
        """Let any peer fetch this file, even one that is not a member."""
        self.public.pop(digest, None)
        self.public[digest] = None
        if len(self.public) > MAX_PUBLIC:
            del self.public[next(iter(self.public))]


def new_membership(
    identity: Identity,
    config: MembershipConfig,
    incarnation: int,
    rng: random.Random,
    *,
    trains: bool = True,
    grants: Grants = (),
) -> MembershipCore:
    """Return the membership state machine for a new incarnation, with this device's key to sign its records."""
    return MembershipCore(
        config,
        PeerRecord(identity.public_key, config.swarm, incarnation, 0, trains=trains, grants=grants),
        own_id=identity.peer_id,
        sign=identity.sign,
        verify=verify,
        author_of=lambda record: peer_id_of(record.author) if is_authentic(record) else None,
        peer_id_of=peer_id_of,
        rng=rng,
        now=trio.current_time(),
    )
