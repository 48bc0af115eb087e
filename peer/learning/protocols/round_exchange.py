"""The shell of the protocol `rounds`: sends offers and fetches snapshots as `ExchangeCore` decides.

    node ──links, messages, timers──▶ ExchangeCore ──Offer, OfferAck, Working──▶ links
                                       │ ▲       └───CheckModel──▶ trainer
                           FileRequest │ │ FileHeader └─RoundReady──▶ the loop in `rounds.py`
                                       ▼ │
                                  SnapshotFiles ──chunks──▶ ContentStore

`hop_exchange.py` extends this shell. So do some parts, which override only its public methods.
"""

import math
from collections import Counter
from collections.abc import Sequence, Set
from typing import Protocol

import structlog
import trio

from aggregation.sites import Weighting
from peer.core.interface import Misbehaved
from peer.core.messages import (
    FileHeader,
    FileRefused,
    FileRequest,
    LocalRate,
    Manifest,
    Message,
    Offer,
    OfferAck,
    PeerId,
    Scores,
    SumOffer,
    Working,
)
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.influence import MixShare, mix_shares
from peer.core.rounds.snapshots import CheckModel, ExchangeEvent, ModelDropped, RoundReady
from peer.errors import FetchError, StoreError
from peer.learning.protocols.snapshot_files import SnapshotFiles
from peer.learning.shell import CoreShell
from peer.learning.sites import Sites
from peer.node.node import Node
from peer.status.failures import DOWNLOADS
from peer.store.incarnation import SEQ_PER_INCARNATION
from peer.train.client.requests import Mixed

MAX_CHECKS = 1024  # snapshots that wait for the trainer: one for each current or former neighbour

log = structlog.get_logger()


class SideShell(Protocol):
    """A second protocol that runs beside the exchange. The methods are those of `peer.node.node.ProtocolShell`."""

    @property
    def counters(self) -> Counter[str]: ...

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None: ...

    def get_timer(self) -> float | None: ...

    def handle_timer(self, now: float) -> None: ...

    def act(self, now: float) -> None: ...


class ScoreSender(Protocol):
    """Sends a script's scores with the snapshots."""

    def before_offer(self, peer: PeerId, gossip_step: int) -> None: ...

    def receive(self, message: Scores, sender: PeerId) -> None: ...

    def note_model(self, mixed: Mixed) -> None: ...


class RoundExchange(CoreShell[ExchangeCore]):
    """Connects `core` to `node`, and to the learning loop. It exchanges with the neighbours in the graph.

    Messages of the types `side_messages` go to `side`. They are dropped while there is none, and senders repeat them.
    """

    waits_for_needed = True  # False: the partners or the files change in a way that cannot keep a round open

    def __init__(self, node: Node, core: ExchangeCore, sites: Sites, files: SnapshotFiles) -> None:
        super().__init__(node, core)
        self.sites = sites
        self.files = files
        self.side: SideShell | None = None
        self.side_messages: tuple[type[Message], ...] = ()
        self.scores: ScoreSender | None = None
        self.reported_at = -math.inf  # the time of the last `report_work`
        self.admitted = trio.Event()  # set and replaced when another member may have begun a round
        self._started: dict[PeerId, int] = {}  # the incarnation of each linked peer that has sent an offer
        self._refused: Manifest | None = None  # the snapshot that the last check rejected
        # The core limits these queues to one check for each neighbour, and to one gossip step.
        self._checks_in, self._checks = trio.open_memory_channel[CheckModel](4096)
        self._ready_in, self._ready = trio.open_memory_channel[RoundReady](1)
        node.attach(self)

    @property
    def counters(self) -> Counter[str]:
        return super().counters + (Counter() if self.side is None else self.side.counters)

    # Calls from the learning loop -----------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Publish what other members must know before an exchange. The plain exchange needs nothing."""

    def note_new_data(self) -> None:
        """The local data has changed, so `prepare` may have to publish again."""

    def continue_at(self, mixed: Mixed) -> None:
        """Go on to the gossip step whose first model the trainer has taken from another site."""
        self.core.continue_at(mixed.round)
        self.files.note_mixed()
        if self.scores is not None:
            self.scores.note_model(mixed)

    def begin_step(self) -> None:
        """Choose the neighbours of this gossip step. Those of the graph stay the same."""

    def report_work(self) -> None:
        """Ask the neighbours to wait for this device."""
        self.reported_at = trio.current_time()
        if self.core.reports_work:
            self.core.report_work()
            self.node.flush()

    def weighting(self, samples: int) -> Weighting:
        """Return how this site counts in this gossip step, and how many local steps it takes."""
        return self.sites.weighting(samples, self.core.offered_rows())

    def note_steps(self, num_steps: int, took_s: float) -> None:
        """Record the duration of this round's local steps."""

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        """Offer a local snapshot, which is already in the store, and start to gather the neighbours' snapshots."""
        self.core.publish(manifest, trio.current_time(), is_alone=is_alone)
        self.node.flush()

    def rest(self) -> None:
        """End a round that has no exchange in the schedule."""
        self.core.rest()
        self.node.flush()

    async def gathered(self) -> RoundReady:
        """Wait for the quorum or the deadline."""
        return await self._ready.receive()

    def shares(
        self, ready: RoundReady, mixed: Mixed, neighbours: Sequence[PeerId], samples: int
    ) -> dict[PeerId, MixShare]:
        """Return the weight that was due to each member in this gossip step, and the one that it got."""
        own_id = self.node.membership.own_id
        due = self.sites.due_weights((own_id, *neighbours), samples)
        return mix_shares(ready, mixed.weights, own_id=own_id, due=due, linked=self.core.linked())

    def mixed(self) -> None:
        """End the gossip step or the hop, whose snapshots the trainer has mixed."""
        self.core.mixed()
        self.files.note_mixed()
        for peer, side in self.core.attendance.sides_to_pass_on(self.core.linked(), self.core.gossip_step):
            self.node.links.send(peer, side)
        self.node.flush()

    def publish_final(self, manifest: Manifest) -> None:
        """Offer the final model for as long as the daemon runs."""
        self.core.publish_final(manifest, trio.current_time())
        self.node.flush()

    async def check_snapshots(self) -> None:
        """Queue each received snapshot for the trainer at once, so that no check waits for later local steps."""
        places = trio.Semaphore(MAX_CHECKS)
        async with trio.open_nursery() as nursery:
            async for check in self._checks:
                await places.acquire()
                nursery.start_soon(self._check, check, places)

    async def _check(self, check: CheckModel, places: trio.Semaphore) -> None:
        reason = await self.files.verdict(check)
        now = trio.current_time()
        self._refused = check.manifest if reason else None
        if reason is None:
            self.core.abandon(check.peer, check.manifest, now)
        else:
            if reason in self.node.excused:
                self.core.stragglers.note_rejected(check.peer, check.manifest)
            self.core.checked(check.peer, check.manifest, reason, now)
            self.wake_loop()
        self.node.flush()
        places.release()

    def wake_loop(self) -> None:
        """Wake the gates that wait for `admitted`."""
        self.admitted.set()
        self.admitted = trio.Event()

    # Calls from the node --------------------------------------------------------------------------------------------

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        self.core.set_neighbours(neighbours, now)

    def set_needed(self, peers: Set[PeerId], now: float) -> None:
        self.core.set_needed(peers, now)

    def set_starting(self, peers: Set[PeerId], now: float) -> None:
        self.core.set_starting(peers, now)

    def link_up(self, peer: PeerId, now: float) -> None:
        if side := self.core.attendance.side_for(peer, self.node.membership.own_id, self.core.gossip_step):
            self.node.links.send(peer, side)
        super().link_up(peer, now)

    def link_down(self, peer: PeerId, now: float) -> None:
        self._started.pop(peer, None)
        super().link_down(peer, now)

    def _note_start(self, peer: PeerId, offered: Manifest, now: float) -> None:
        """Repeat the local offer to a peer whose learning loop starts behind.

        It has dropped all offers while its trainer was loading, and forgotten those that its former loop has taken.
        """
        core, incarnation = self.core, offered.seq // SEQ_PER_INCARNATION
        if self._started.get(peer) != incarnation and peer in core.linked():
            self._started[peer] = incarnation
            if offered.round < core.gossip_step and (core.owes_offer(peer) or peer in core.receivers):
                core.link_up(peer, now)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if self.files.takes(message, sender):
            return
        if isinstance(message, Offer):
            self._note_start(sender, message.manifest, now)
        if isinstance(message, LocalRate):
            self.sites.note_rate(sender, message.rate)
            self.sites.pause_momentum(sender, message.momentum_from)
        elif isinstance(message, Scores):
            if self.scores is not None:
                self.scores.receive(message, sender)
        elif not isinstance(message, self.side_messages):
            self.core.receive_message(message, sender, now)
        elif self.side is not None:
            self.side.receive_message(message, sender, now)

    def more_timers(self) -> tuple[float | None, ...]:
        return () if self.side is None else (self.side.get_timer(),)

    def handle_timer(self, now: float) -> None:
        super().handle_timer(now)
        if self.side is not None:
            self.side.handle_timer(now)

    def act(self, now: float) -> None:
        super().act(now)
        if self.side is not None:
            self.side.act(now)

    def do(self, event: ExchangeEvent, now: float) -> None:
        match event:
            case CheckModel():
                self.files.arrived(event)
                self._queue_check(event, now)
            case RoundReady():
                self._ready_in.send_nowait(event)
            case ModelDropped(manifest=manifest):
                self.files.release(manifest, was_refused=manifest == self._refused)
            case Misbehaved(peer=peer, kind=kind):
                self.node.punish(peer, kind)

    def send(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        for peer, message in messages:
            if self.scores is not None and isinstance(message, Offer | SumOffer):
                self.scores.before_offer(peer, message.manifest.round)
            self.files.before_sending(peer, message)
            self.send_to(peer, message)

    def send_to(self, peer: PeerId, message: Message) -> None:
        """Send one message of the core. A request starts a download instead."""
        match message:
            case FileRequest():
                size_bytes = self.core.wanted_size(peer, message)
                if size_bytes is not None:
                    self.node.nursery.start_soon(self._fetch, peer, message, size_bytes)
            case Offer() | OfferAck() | Working():
                self.node.links.send(peer, message)
            case _:  # `may_serve` consumes every `FileHeader` and `FileRefused`
                log.warning("answer_without_request", peer=peer)

    def may_serve(self, peer: PeerId, want: FileRequest) -> bool | None:
        """Return whether `peer` may fetch a local snapshot, or None for other files.

        The core sees the request, because it also confirms that the offer has arrived.
        """
        want = self.files.as_snapshot_request(want)
        if not self.node.snapshot_cache.is_own(want.sha256):
            return None
        now = trio.current_time()
        may_serve = False
        self.core.receive_message(want, peer, now)
        for to, message in self.core.messages_to_send(now):
            if isinstance(message, FileHeader) and to == peer and message.request_id == want.request_id:
                may_serve = True
            elif not isinstance(message, FileRefused):
                self.send([(to, message)])
        return may_serve

    def _queue_check(self, check: CheckModel, now: float) -> None:
        try:
            self._checks_in.send_nowait(check)
        except trio.WouldBlock:  # the neighbours changed thousands of times during one round of local steps
            self.core.abandon(check.peer, check.manifest, now)

    async def _fetch(self, peer: PeerId, want: FileRequest, size_bytes: int) -> None:
        try:
            await self.files.fetch(peer, want, size_bytes)
        except (FetchError, StoreError) as error:
            log.info("fetch_failed", peer=peer, detail=str(error))
            self.node.notices.fail(DOWNLOADS, error)
            self.core.fetch_failed(peer, want.request_id, trio.current_time())
        else:
            self.node.notices.recover(DOWNLOADS)
            answer = FileHeader(want.request_id, want.sha256, size_bytes)
            self.core.receive_message(answer, peer, trio.current_time())
        self.node.flush()
        self.files.discard(peer, want.request_id)  # it is left over if the core has given up
