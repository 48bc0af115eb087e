"""The shell of the protocol `rounds`: sends offers and fetches snapshots as `ExchangeCore` decides.

    node ──links, messages, timers──▶ ExchangeCore ──Offer, Seen──▶ links
                                        │ ▲
                                  Want  │ │ Model (in the store)
                                        ▼ │
                                       Fetcher ──chunks──▶ ContentStore

Snapshots are files in the content store, named by the digest of their root block (`peer.node.node`).
`RoundExchange` is the usual shell. `HopExchange` extends it for rounds with several hops, and `StreamExchange` for
algorithms that send differences. `RoundPartners` draws the neighbours if they change from round to round.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import structlog
import trio

from aggregation.sites import Weighting
from peer.core.interface import Misbehaved
from peer.core.merge.messages import GroupMessage
from peer.core.messages import (
    Digest,
    FileHeader,
    FileRefused,
    FileRequest,
    Manifest,
    Message,
    Offer,
    OfferAck,
    PeerId,
    SumMessage,
    SumRequest,
    Working,
)
from peer.core.rounds.exchange import DRIFT_ROUNDS, ExchangeCore, Phase
from peer.core.rounds.hops import HopCore
from peer.core.rounds.partners import Partners, PartnerSelector
from peer.core.rounds.snapshots import KEPT, CheckModel, ExchangeEvent, ModelDropped, RoundReady
from peer.core.rounds.stream import DeltaOffer, FetchPlan, StreamCore, StreamDelta
from peer.core.uploads import UploadLimits
from peer.errors import FetchError, StoreError
from peer.identity import public_key_of
from peer.learning.pacer import Pacer
from peer.learning.protocols.merge import MergeShell
from peer.learning.shell import CoreShell
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.content.download import FetchSpec
from peer.node.node import Node
from peer.node.snapshot_cache import HeldSnapshot
from peer.state.schema import as_text, read
from peer.train.client.requests import CheckSnapshot, DifferenceFile, UpdateCopy
from topology.families.hops import HopPlan
from topology.graph import Digraph
from topology.registry import ComponentSpec
from topology.samplers import Affinity, Sampler, profile_of
from topology.samplers import registry as samplers

AHEAD = 3  # the partners of this many future rounds are dialed in advance
PROFILE = ("member", "classes")  # the entry of a member's document with its profile

PlanHops = Callable[[Mapping[PeerId, PeerId]], HopPlan[PeerId]]
"""Returns this device's hops among the current members, given the host of each leaf."""

log = structlog.get_logger()


def kept_snapshots(sampler: ComponentSpec) -> int:
    """Return how many of its snapshots a device keeps for its neighbours in a swarm with this sampler."""
    return DRIFT_ROUNDS if samplers.piece(sampler.name).changes else KEPT


class RoundPartners:
    """Draws the partners of each round with the swarm's sampler.

    Every member computes the same draw from the members, the seed and the round (`topology.samplers`). Links are opened
    in advance, so that no round waits for a handshake. The node keeps `kept_snapshots` for slower partners.

    The sampler `affinity` also needs the members' profiles, which spread in the shared state. A new profile changes the
    draw in the same way as a new member.
    """

    def __init__(self, node: Node, sampler: Sampler, seed: int, *, kept_snapshots: int = DRIFT_ROUNDS) -> None:
        node.snapshot_cache.kept_own = max(node.snapshot_cache.kept_own, kept_snapshots)
        self._node = node
        self._sampler = sampler
        self._seed = seed
        self._members: list[PeerId] = []
        self._graph = node.graph
        self._drawn: dict[int, Digraph[PeerId]] = {}
        self._selector = PartnerSelector(self._draw)
        self._read_at: trio.Event | None = None  # `SharedState.changed` when the profiles were read
        self._needs_labels = isinstance(sampler, Affinity)

    @property
    def needs_labels(self) -> bool:
        """Whether `publish_profile` is due."""
        return self._needs_labels

    def note_new_data(self) -> None:
        """Make `publish_profile` due again, if the sampler uses profiles."""
        self._needs_labels = isinstance(self._sampler, Affinity)

    def publish_profile(self, counts: Mapping[int, int]) -> None:
        """Publish the main classes of the local data. `counts` has the samples by class, and is not published."""
        self._needs_labels = False
        if self._node.state is not None:
            profile = profile_of(counts)
            self._node.state.put({PROFILE: as_text(profile)})
            log.info("profile_published", classes=list(profile))

    def read_profiles(self) -> bool:
        """Pass the profiles in the shared state to the sampler. Return whether they have changed."""
        state = self._node.state
        sampler = self._sampler
        if not isinstance(sampler, Affinity) or state is None or state.changed is self._read_at:
            return False
        self._read_at = state.changed
        texts = {peer: state.documents.entries(public_key_of(peer)).get(PROFILE) for peer in self._members}
        profiles = {peer: read(*PROFILE, text) for peer, text in texts.items() if text is not None}
        if profiles == sampler.profiles:
            return False
        sampler.profiles = profiles
        self._drawn = {}
        log.info("profiles_changed", num_known=len(profiles), num_members=len(self._members))
        return True

    def of(self, round: int) -> Partners:
        """Return the partners of `round`, and open links to the partners of the next rounds."""
        found = [self._draw(number) for number in range(round, round + AHEAD + 1)]
        self._node.expect([peer for partners in found for peer in (*partners.senders, *partners.receivers)])
        return found[0]

    def begin(self, core: ExchangeCore) -> Partners:
        self.of(core.round)
        return self._selector.begin(core)

    def change(self, core: ExchangeCore, near: Sequence[PeerId]) -> Partners | None:
        """Return the new partners after the members have changed, or None if they stay the same."""
        if core.phase is not Phase.DONE:  # no further round needs links
            self.of(core.round)
        return self._selector.change(core, near)

    def _draw(self, round: int) -> Partners:
        members = self._node.membership.learners()
        graph = self._node.graph
        own = self._node.membership.own_id
        if members != self._members or graph is not self._graph:
            self._members = members
            self._graph = graph
            self._drawn = {}
            self._read_at = None
            self.read_profiles()
        if own not in members:
            return Partners((), ())
        if round not in self._drawn:
            for old in [known for known in self._drawn if known < round - DRIFT_ROUNDS]:
                del self._drawn[old]
            self._drawn[round] = self._sampler.draw(members, seed=self._seed, round=round, graph=graph)
        return Partners(self._drawn[round].senders(own), self._drawn[round].receivers(own))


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
            if round < core.round and core.owes_offer(peer):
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


class HopExchange(RoundExchange):
    """The shell for the graph `hops`. Without `pacer`, speeds change neither the steps nor the plan."""

    core: HopCore

    def __init__(self, node: Node, core: HopCore, sites: Sites, plan: PlanHops, pacer: Pacer | None = None) -> None:
        self._plan = plan
        self._pacer = pacer
        self._hosts: Mapping[PeerId, PeerId] = {}  # of the leaves in the newest plan
        super().__init__(node, core, sites)

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:  # noqa: ARG002  the plan has them
        self._set_plan(now)

    def _set_plan(self, now: float) -> None:
        if self._pacer is not None:
            self._hosts = self._pacer.tempo(self.core.round).hosts
        plan = self._plan(self._hosts)
        self.core.set_plan(plan, now)
        self._node.expect(plan.neighbours if self._hosts else (), needs_all=bool(self._hosts))

    def _follow_speeds(self) -> None:
        if self._pacer is not None and not self.core.hop:
            self._pacer.publish(self.core.round)
            if self._pacer.tempo(self.core.round).hosts != self._hosts:
                self._set_plan(trio.current_time())

    def begin_round(self) -> None:
        self._follow_speeds()
        self._node.flush()

    def paced(self, site: Weighting) -> Weighting:
        return site if self._pacer is None else self._pacer.paced(site, self.core.round, self._sites.rows)

    def note_steps(self, num_steps: int, took_s: float) -> None:
        if self._pacer is not None:
            self._pacer.meter.note_steps(num_steps, took_s)

    def mixed(self) -> None:
        if self._pacer is not None:
            self._pacer.publish(self.core.round)
        super().mixed()

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        self._follow_speeds()
        super().publish(manifest, is_alone=is_alone)
        cache = self._node.snapshot_cache
        cache.kept_own = max(cache.kept_own, self.core.num_kept + 1)  # the next one is stored before it is published

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        super().receive_message(message, sender, now)
        if isinstance(message, SumRequest | Working):
            self._wake_loop()

    def _send(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, SumMessage | Working):  # every version that knows this graph reads them
            self._node.links.send(peer, message)
        else:
            super()._send(peer, message)


class StreamExchange(RoundExchange):
    """The shell for algorithms with public copies: it fetches differences, and the trainer mixes the copies.

        ExchangeCore ──Want──▶ StreamCore picks a way ──▶ differences, or the whole copy ──▶ trainer updates the copy

    `initial` is the digest of the copy that all members start from. The trainer keeps one file for each neighbour's
    copy, and the files that are being mixed. After a restart, each copy is fetched whole once.
    """

    def __init__(self, node: Node, core: ExchangeCore, sites: Sites, initial: Digest) -> None:
        self.stream = StreamCore(initial)
        self._moved: tuple[Digest, StreamDelta] | None = None  # the local copy for the next offer
        self._unchecked: dict[Manifest, FetchedFiles] = {}
        self._mixed: dict[Manifest, Path] = {}  # copies that the core may still mix
        self._newest: dict[PeerId, Path] = {}
        super().__init__(node, core, sites)

    @property
    def counters(self) -> Counter[str]:
        return super().counters + self.stream.counters

    async def keep_difference(self, difference: DifferenceFile) -> None:
        """Add the trainer's difference to the store for the next offer. Raises `StoreError`."""
        digest = await self._node.snapshot_cache.add_difference(difference.path)
        self._moved = difference.state, StreamDelta(difference.base, digest, difference.size_bytes)

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        self._move(manifest)
        super().publish(manifest, is_alone=is_alone)

    def publish_final(self, manifest: Manifest) -> None:
        self._move(manifest)
        super().publish_final(manifest)

    def _move(self, manifest: Manifest) -> None:
        assert self._moved is not None, "a snapshot comes with its difference"
        self.stream.move(manifest, *self._moved)

    def received_file(self, manifest: Manifest) -> Path:
        """Return the path of the copy that was rebuilt for this snapshot."""
        return self._mixed[manifest]

    # Calls from the node --------------------------------------------------------------------------------------------

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        super().set_neighbours(neighbours, now)
        for peer in self.stream.keep(neighbours):
            self._replace(peer, None)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        super().receive_message(
            self.stream.receive(message, sender) if isinstance(message, DeltaOffer) else message, sender, now
        )

    def may_serve(self, peer: PeerId, want: FileRequest) -> bool | None:
        if self._node.snapshot_cache.is_own(want.sha256) and not self.stream.may_fetch_whole(peer):
            self._node.punish(peer, "too_many_requests")
            return False
        meant = self.stream.resolve_request(want)
        given = super().may_serve(peer, meant)
        return given if meant is want else None

    def _send(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, Offer):
            self._node.links.send(peer, self.stream.offer(message))
        else:
            super()._send(peer, message)

    # Copies of neighbours -------------------------------------------------------------------------------------------

    async def _fetch_snapshot(self, peer: PeerId, want: FileRequest, size_bytes: int) -> FetchedFiles:
        way = self.stream.way(peer, want, size_bytes)
        try:
            if way.steps is None:
                return (await super()._fetch_snapshot(peer, want, size_bytes))._replace(way=way)
            return FetchedFiles(await self._fetch_differences(peer, want, way.steps), way)
        except (FetchError, StoreError):
            self.stream.failed(peer)
            raise

    async def _fetch_differences(
        self, peer: PeerId, want: FileRequest, steps: Sequence[StreamDelta]
    ) -> tuple[HeldSnapshot, ...]:
        """Fetch differences in parallel, up to the sender's limit for one peer."""
        places = trio.CapacityLimiter(UploadLimits().num_places_per_peer)
        found: dict[int, HeldSnapshot] = {}
        errors: list[FetchError | StoreError] = []

        async def fetch(place: int, step: StreamDelta) -> None:
            wanted = FetchSpec(step.sha256, want.request_id, step.size_bytes, durable=False)
            try:
                async with places:
                    found[place] = await self._node.snapshot_cache.hold(await self._node.fetcher.fetch(wanted, [peer]))
            except (FetchError, StoreError) as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for place, step in enumerate(steps):
                nursery.start_soon(fetch, place, step)
        if errors:
            self._drop(tuple(found.values()))
            raise errors[0]
        return tuple(found[place] for place in range(len(steps)))

    def _arrived(self, check: CheckModel, fetched: FetchedFiles) -> None:
        self._unchecked[check.manifest] = fetched

    async def verdict(self, check: CheckModel, supervisor: TrainerSupervisor) -> str | None:
        """Have the trainer update the neighbour's copy. If the result has a wrong digest, fetch the whole copy."""
        fetched = self._unchecked.pop(check.manifest, None)
        if fetched is None:  # dropped while it waited
            return None
        try:
            reason = await self._follow(check, fetched, supervisor)
            if reason is None:
                log.warning("copy_strayed", peer=check.peer)
                whole = await self._fetch_snapshot(
                    check.peer, FileRequest(0, check.manifest.sha256), check.manifest.size_bytes
                )
                reason = await self._follow(check, whole, supervisor)
        except (FetchError, StoreError) as error:
            log.warning("copy_not_followed", peer=check.peer, detail=str(error))
            return None
        return reason

    async def _follow(self, check: CheckModel, fetched: FetchedFiles, supervisor: TrainerSupervisor) -> str | None:
        """Apply the fetched files. Return the reason to reject them, "" on success, or None for a wrong digest."""
        peer = check.peer
        manifest = check.manifest
        way = fetched.way
        assert way is not None
        paths = tuple(one.path for one in fetched.held)
        base, steps = (paths[0], ()) if way.steps is None else (self._newest.get(peer), paths)
        request = UpdateCopy(f"{peer}-{manifest.seq}", base, steps)
        try:
            answer = await supervisor.attempt(request)
        finally:
            self._drop(fetched.held)
        if answer is None:
            return "crashes_trainer"
        if answer.reason:
            return answer.reason
        if not self.stream.arrived(peer, way, answer.sha256):
            return None
        self._mixed[manifest] = answer.path
        self._replace(peer, answer.path)
        return ""

    def _release(self, manifest: Manifest) -> None:
        path = self._mixed.pop(manifest, None)
        if path is not None:
            self._remove_unless_used(path)
        if (unchecked := self._unchecked.pop(manifest, None)) is not None:
            self._drop(unchecked.held)

    def _replace(self, peer: PeerId, path: Path | None) -> None:
        """Replace the newest copy of a neighbour; None removes it."""
        old = self._newest.pop(peer, None)
        if path is not None:
            self._newest[peer] = path
        if old is not None:
            self._remove_unless_used(old)

    def _remove_unless_used(self, path: Path) -> None:
        if path not in self._mixed.values() and path not in self._newest.values():
            self._node.nursery.start_soon(self._remove, path)

    async def _remove(self, path: Path) -> None:
        try:
            await self._node.offload(partial(path.unlink, missing_ok=True))
        except OSError as error:
            log.info("copy_not_removed", path=str(path), error=str(error))

    def _drop(self, held: Sequence[HeldSnapshot]) -> None:
        for one in held:
            self._node.snapshot_cache.drop(one, self._node.nursery)
