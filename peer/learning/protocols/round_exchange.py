"""The shell of the protocol `rounds`: sends offers and fetches snapshots as `ExchangeCore` decides.

    node ──links, messages, timers──▶ ExchangeCore ──Offer, Seen──▶ links
                                        │ ▲
                                  Want  │ │ Model (in the store)
                                        ▼ │
                                       Fetcher ──chunks──▶ ContentStore

Snapshots are files in the content store, named by the digest of their root block (`peer.node.node`).
`hop_exchange.py` and `stream_exchange.py` extend this shell.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import structlog
import trio

from aggregation.sites import Weighting
from peer.core.interface import Misbehaved
from peer.core.merge.messages import GroupMessage
from peer.core.messages import (
    FileHeader,
    FileRefused,
    FileRequest,
    Manifest,
    Message,
    Offer,
    OfferAck,
    PeerId,
    Working,
)
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.snapshots import CheckModel, ExchangeEvent, ModelDropped, RoundReady
from peer.core.rounds.stream import FetchPlan
from peer.errors import FetchError, StoreError
from peer.learning.protocols.merge import MergeShell
from peer.learning.protocols.round_partners import RoundPartners
from peer.learning.shell import CoreShell
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.content.download import FetchSpec
from peer.node.node import Node
from peer.node.snapshot_cache import HeldSnapshot
from peer.train.client.requests import CheckSnapshot

log = structlog.get_logger()


class FetchedFiles(NamedTuple):
    """The files of one fetch: a whole snapshot, or the differences that `way` lists."""

    held: tuple[HeldSnapshot, ...]
    way: FetchPlan | None = None


class RoundExchange(CoreShell[ExchangeCore]):
    """Connects `core` to `node`, and to the learning loop in `rounds.py`.

    The loop reads snapshots to check from `checks`, and rounds to mix from `rounds_ready`. Without `partners`, the
    device exchanges with its neighbours in the graph.
    """

    def __init__(self, node: Node, core: ExchangeCore, sites: Sites, partners: RoundPartners | None = None) -> None:
        super().__init__(node, core)
        self._sites = sites
        self._partners = partners
        self._graph: tuple[PeerId, ...] = ()
        self.reported_at = -math.inf  # the time of the last `report_work`
        self.merge: MergeShell[Any] | None = None  # set after the last round, if the swarm merges
        self._fetched: dict[tuple[PeerId, int], FetchedFiles] = {}
        self._started: set[PeerId] = set()  # linked peers that have sent an offer
        self._refused: Manifest | None = None  # the snapshot that the last check rejected
        self.admitted = trio.Event()  # set and replaced when another member may have begun a round
        # The core limits these queues to one check for each neighbour, and to one round.
        self._checks_in, self.checks = trio.open_memory_channel[CheckModel](4096)
        self._rounds_in, self.rounds_ready = trio.open_memory_channel[RoundReady](1)
        node.attach(self)

    # Calls from the learning loop -----------------------------------------------------------------------------------

    def begin_round(self) -> None:
        """Switch to the partners of this round, if they change from round to round."""
        core = self.core
        now = trio.current_time()
        if self._partners is None or core.skips_exchange:
            return
        if core.is_merging:  # the final mixing steps follow the graph, not the sampler
            core.set_neighbours(self._graph, now, self._graph)
        else:
            senders, receivers = self._partners.begin(core)
            core.set_neighbours(senders, now, receivers)
        self._node.flush()

    def report_work(self) -> None:
        """Ask the neighbours to wait for this device."""
        self.reported_at = trio.current_time()
        if self.core.reports_work:
            self.core.report_work()
            self._node.flush()

    def paced(self, site: Weighting) -> Weighting:
        """Return `site` with the local steps that suit the members' speeds."""
        return site

    def note_steps(self, num_steps: int, took_s: float) -> None:
        """Record the duration of this round's local steps."""

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        """Offer this round's snapshot, which is already in the store, and start to gather the neighbours' snapshots."""
        self.core.publish(manifest, trio.current_time(), is_alone=is_alone)
        self._node.flush()

    def rest(self) -> None:
        """End a round that has no exchange in the schedule."""
        self.core.rest()
        self._node.flush()

    def publish_final(self, manifest: Manifest) -> None:
        """Offer the final model for as long as the daemon runs."""
        now = trio.current_time()
        self.core.publish_final(manifest, now)
        if self._partners is not None:
            self._change_partners(self._partners, now)
        self._node.flush()

    async def verdict(self, check: CheckModel, supervisor: TrainerSupervisor) -> str | None:
        """Have the trainer check a snapshot. Return the reason to reject it, "" to admit it, or None if unchecked."""
        verdict = await supervisor.attempt(CheckSnapshot(self.received_file(check.manifest), check.manifest))
        return "crashes_trainer" if verdict is None else verdict.reason

    def checked(self, check: CheckModel, reason: str | None) -> None:
        """Pass the result of `verdict` to the core."""
        now = trio.current_time()
        self._refused = check.manifest if reason else None
        if reason is None:
            self.core.abandon(check.peer, check.manifest, now)
        else:
            self.core.checked(check.peer, check.manifest, reason, now)
            self._wake_loop()
        self._node.flush()

    def _wake_loop(self) -> None:
        self.admitted.set()
        self.admitted = trio.Event()

    def mixed(self) -> None:
        self.core.mixed()
        self._node.flush()

    def received_file(self, manifest: Manifest) -> Path:
        """Return the path of a received snapshot. It is valid from `CheckModel` until `ModelDropped`."""
        return self._node.snapshot_cache.path(manifest)

    # Calls from the node --------------------------------------------------------------------------------------------

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        self._graph = tuple(neighbours)
        if self._partners is None:
            self.core.set_neighbours(neighbours, now)
        else:
            self._change_partners(self._partners, now)

    def _change_partners(self, partners: RoundPartners, now: float) -> None:
        """Update the partners in the middle of a round or after the last round."""
        if found := partners.change(self.core, self._graph):
            self.core.set_neighbours(found.senders, now, found.receivers)

    def link_down(self, peer: PeerId, now: float) -> None:
        self._started.discard(peer)
        super().link_down(peer, now)

    def _note_start(self, peer: PeerId, round: int, now: float) -> None:
        """Repeat the local offer to a peer that starts behind. It dropped all offers while its trainer was loading."""
        core = self.core
        if peer in core.linked():
            self._started.add(peer)
            if round < core.gossip_step and core.owes_offer(peer):
                core.link_up(peer, now)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if isinstance(message, Offer) and sender not in self._started:
            self._note_start(sender, message.manifest.round, now)
        if not isinstance(message, GroupMessage):
            self.core.receive_message(message, sender, now)
        elif self.merge is not None:
            self.merge.receive_message(message, sender, now)

    def more_timers(self) -> tuple[float | None, ...]:
        return () if self.merge is None else (self.merge.get_timer(),)

    def handle_timer(self, now: float) -> None:
        super().handle_timer(now)
        if self.merge is not None:
            self.merge.handle_timer(now)

    def act(self, now: float) -> None:
        if self._partners is not None and self._partners.read_profiles():
            self._change_partners(self._partners, now)
        super().act(now)
        if self.merge is not None:
            self.merge.act(now)

    def do(self, event: ExchangeEvent, now: float) -> None:
        match event:
            case CheckModel():
                self._arrived(event, self._fetched.pop((event.peer, event.request_id)))
                self._check(event, now)
            case RoundReady():
                self._rounds_in.send_nowait(event)
            case ModelDropped(manifest=manifest):
                self._release(manifest)
            case Misbehaved(peer=peer, kind=kind):
                self._node.punish(peer, kind)

    def send(self, messages: Sequence[tuple[PeerId, Message]]) -> None:
        for peer, message in messages:
            self._send(peer, message)

    def may_serve(self, peer: PeerId, want: FileRequest) -> bool | None:
        """Return whether `peer` may fetch a local snapshot, or None for other files.

        The core sees the request, because it also confirms that the offer has arrived.
        """
        if not self._node.snapshot_cache.is_own(want.sha256):
            return None
        now = trio.current_time()
        may_serve = False
        self.core.receive_message(want, peer, now)
        for to, message in self.core.messages_to_send(now):
            if isinstance(message, FileHeader) and to == peer and message.request_id == want.request_id:
                may_serve = True
            elif not isinstance(message, FileRefused):
                self._send(to, message)
        return may_serve

    def _arrived(self, check: CheckModel, fetched: FetchedFiles) -> None:
        """Keep the fetched files until the check."""
        self._node.snapshot_cache.put(check.manifest, fetched.held[0])

    def _release(self, manifest: Manifest) -> None:
        self._node.snapshot_cache.release(manifest, was_refused=manifest == self._refused, nursery=self._node.nursery)

    def _check(self, check: CheckModel, now: float) -> None:
        try:
            self._checks_in.send_nowait(check)
        except trio.WouldBlock:  # the neighbours changed thousands of times during one round of local steps
            self.core.abandon(check.peer, check.manifest, now)

    def _send(self, peer: PeerId, message: Message) -> None:
        match message:
            case FileRequest():
                size_bytes = self.core.wanted_size(peer, message)
                if size_bytes is not None:
                    self._node.nursery.start_soon(self._fetch, peer, message, size_bytes)
            case Offer() | OfferAck():
                self._node.links.send(peer, message)
            case Working():
                if self._sites.reads_reports(peer):
                    self._node.links.send(peer, message)
            case _:  # `may_serve` consumes every Model and Refuse
                log.warning("answer_without_request", peer=peer)

    async def _fetch(self, peer: PeerId, want: FileRequest, size_bytes: int) -> None:
        try:
            fetched = await self._fetch_snapshot(peer, want, size_bytes)
        except (FetchError, StoreError) as error:
            log.info("fetch_failed", peer=peer, detail=str(error))
            self.core.fetch_failed(peer, want.request_id, trio.current_time())
        else:
            self._fetched[peer, want.request_id] = fetched
            answer = FileHeader(want.request_id, want.sha256, size_bytes)
            self.core.receive_message(answer, peer, trio.current_time())
        self._node.flush()
        late = self._fetched.pop((peer, want.request_id), FetchedFiles(()))  # left over if the core has given up
        for held in late.held:
            self._node.snapshot_cache.drop(held, self._node.nursery)

    async def _fetch_snapshot(self, peer: PeerId, want: FileRequest, size_bytes: int) -> FetchedFiles:
        """Fetch the snapshot that the core wants from `peer`. Raises `FetchError`, `StoreError`."""
        stored = await self._node.fetcher.fetch(
            FetchSpec(want.sha256, want.request_id, size_bytes, durable=False), [peer]
        )
        return FetchedFiles((await self._node.snapshot_cache.hold(stored),))
