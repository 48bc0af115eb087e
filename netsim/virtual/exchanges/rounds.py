"""The protocol `rounds` in the simulator: shells around `ExchangeCore`.

    train ──(modelled time)──▶ publish ─▶ gather ─▶ mix ─▶ train ...

Checking and mixing take no time. A peer that crashes loses its core and keeps its checkpoint, which is the model from
the start of its round. As in the daemon, snapshots that arrive during local steps are checked afterwards.
"""

import hashlib
from collections import Counter, deque
from collections.abc import Set
from functools import partial

from aggregation.sites import lead_in_rows
from netsim.scenario.network import may_split
from netsim.virtual.exchanges.merges import SimGroupMerge, SimSecretMerge
from netsim.virtual.exchanges.shell import ModelProvider, Peer, Peers, transfer_model
from netsim.virtual.model_interface import ReceivedSlot, Version, name_of, version_of
from netsim.virtual.world_access import WorldAccess
from peer.config.components import codec_name
from peer.config.features import features_of
from peer.config.net_settings import PROFILES, ProfileName
from peer.config.protocols import Rounds, mixes_in_step
from peer.config.sites import is_trusting, rule_by_rows
from peer.core.interface import Misbehaved
from peer.core.merge.group import GroupConfig
from peer.core.merge.messages import GroupMessage
from peer.core.merge.secret_member import MergeReply, MergeRequest, SecretConfig
from peer.core.messages import FileHeader, FileRefused, FileRequest, Manifest, Message, Offer, PeerId
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.partners import Partners, PartnerSelector
from peer.core.rounds.snapshots import (
    KEPT,
    CheckModel,
    ExchangeConfig,
    ExchangeEvent,
    MixSlot,
    ModelDropped,
    RoundReady,
)
from peer.core.rounds.stream import DeltaOffer, FetchPlan, StreamCore, StreamDelta
from peer.core.timers import Backoff
from peer.core.uploads import Upload, UploadLimits, UploadSlots

SIGNATURE = bytes(64)
SEQ_PER_LIFE = 2**32
BOUNDS = UploadLimits()
INITIAL = bytes(32)  # the digest of the public copy that all peers start from
PROFILE: ProfileName = "wan"
REDIAL_S = 2.0


class RoundPeer(Peer[ExchangeCore]):
    """The shell of one peer. Its rounds take at least `interval_s`."""

    __slots__ = (
        "_ahead_at",
        "_began_at",
        "_config",
        "_degree",
        "_gossip_step",
        "_held",
        "_interval_s",
        "_is_training",
        "_may_split",
        "_overlaps",
        "_own",
        "_partnering",
        "_places",
        "_public",
        "_reported_at",
        "_requests",
        "_sent",
        "_seq",
        "_stream",
        "_trained_at",
        "_unchecked",
        "_uploads",
        "_ways",
        "merge",
        "steps_done",
    )

    def __init__(
        self,
        protocol: Peers[RoundPeer],
        index: int,
        config: ExchangeConfig,
        interval_s: float,
        *,
        overlaps: bool = False,
    ) -> None:
        super().__init__(protocol, index)
        self._gossip_step = 0  # that the checkpoint begins
        self.merge: SimGroupMerge | SimSecretMerge | None = None
        self.steps_done = 0
        self._config = config
        self._interval_s = interval_s
        self._overlaps = overlaps
        self._may_split = may_split(self.world.scenario)
        self._seq = 0
        self._began_at = self._trained_at = self._reported_at = 0.0
        self._ahead_at: float | None = None  # the end of local steps that started before mixing
        self._degree = 0  # as published last
        self._is_training = False
        self._unchecked: list[CheckModel] = []
        self._own: deque[Version] = deque()
        self._held: set[Version] = set()
        self._places = UploadSlots(BOUNDS)
        self._uploads: list[tuple[Upload, int, FileHeader]] = []  # waiting for a place
        self._stream: StreamCore | None = None
        self._public = self._sent = INITIAL  # digests of the public copy: in the checkpoint, and as last sent
        self._ways: dict[PeerId, FetchPlan] = {}
        self._requests: dict[int, tuple[int, int]] = {}  # the id of the last one to each peer, and that peer's `life`
        self._partnering = PartnerSelector(lambda round: Partners(*self.world.directory.exchange(index, round)))

    # Start and stop -------------------------------------------------------------------------------------------------

    def make_core(self) -> ExchangeCore:
        return ExchangeCore(
            self._config,
            first_gossip_step=self._gossip_step,
            is_authentic=self._is_authentic,
            rng=self.rng,
            lead=self._lead,
            members=self._members,
        )

    def _members(self) -> Set[PeerId] | None:
        """Return the other members that a daemon would know. The directory also lists those without a path."""
        world = self.world
        if not self._may_split or len(world.names) > world.scenario.limits.max_members:  # n sides of n peers
            return None
        others = set(world.directory.view(self.index)) - {self.name}
        if world.scenario.world.membership == "gossip":
            return others
        return {name for name in others if world.wire.can_reach(self.index, world.index_of[name])}

    def _lead(self, others: Set[PeerId], mates: Set[PeerId]) -> float:
        world, own_side = self.world, {self.name, *mates}
        theirs, ours = (
            [world.learning.samples(world.index_of[name]) for name in side] for side in (others - own_side, own_side)
        )
        return lead_in_rows(rule_by_rows(world.scenario), theirs, ours)

    def _is_authentic(self, manifest: Manifest, sender: PeerId) -> bool:
        return self.world.authors[sender] == manifest.author

    def start(self) -> None:
        super().start()
        self._seq = max(self._seq, self.life * SEQ_PER_LIFE)
        self._stream = StreamCore(INITIAL) if self.world.learning.difference_bytes else None

    def stop(self) -> None:
        """Lose the core and the received snapshots."""
        super().stop()
        self._stream = None
        self._ways.clear()
        for version in [*self._own, *sorted(self._held)]:
            self.world.learning.release(version)
        self._is_training = False
        self._drop_steps()
        self._unchecked.clear()
        self._own.clear()
        self._held.clear()
        waiting, self._uploads = self._uploads, []
        self._places = UploadSlots(BOUNDS)
        for _, to, model in waiting:
            self.world.learning.release(version_of(model.sha256))
            self.protocol.peers[to].transfer_broke(self.index, model.request_id)
        if self.merge is not None:
            self.merge.stop()

    @property
    def is_done(self) -> bool:
        has_merged = self.merge is None or self.merge.is_done
        return self.core is not None and self.core.phase is Phase.DONE and has_merged

    def late_by(self, now: float) -> float:
        """Measure against the end of the local steps plus the deadline, or against the interval."""
        core, deadline_s = self.core, self._config.deadline_s / self._config.gossip_steps
        if core is not None and core.phase is Phase.DONE:
            return 0.0
        closes_at = None if core is None else core.closes_at
        return now - max(self._trained_at + deadline_s, self._began_at + self._interval_s, closes_at or 0.0)

    def counters(self) -> Counter[str]:
        return super().counters() if self._stream is None else super().counters() + self._stream.counters

    # Neighbours -----------------------------------------------------------------------------------------------------

    def take_neighbours(self) -> None:
        """Update the neighbours from the members."""
        directory = self.world.directory
        if self.core is None:
            return
        around = directory.neighbours(self.index)
        if directory.changes_by_round:
            if partners := self._partnering.change(self.core, around):
                self._exchange_with(self.core, *partners)
            return
        self._exchange_with(self.core, around, None)
        if self._stream is not None:
            self._stream.keep(self.core.neighbours)

    def _draw_neighbours(self, core: ExchangeCore) -> None:
        """Switch to the partners of this round, if they change from round to round."""
        directory = self.world.directory
        if not directory.changes_by_round:
            return
        if core.is_merging:  # the final mixing steps follow the graph, not the sampler
            around = directory.neighbours(self.index)
            self._exchange_with(core, around, around)
        else:
            self._exchange_with(core, *self._partnering.begin(core))

    def _exchange_with(
        self, core: ExchangeCore, senders: tuple[PeerId, ...], receivers: tuple[PeerId, ...] | None
    ) -> None:
        now = self.world.queue.now
        core.set_neighbours(senders, now, receivers=receivers)
        for other in dict.fromkeys((*senders, *(receivers or ()))):
            self.world.wire.connect(self.index, self.world.index_of[other])
        self.act(now)

    # Rounds ---------------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        self._begin_round()
        self._join_merge()
        if self._config.max_wait_s:
            self.later(self.world.queue.now + self._config.report_every_s, self._keep_reporting)

    def _keep_reporting(self) -> None:
        """Keep the neighbours waiting during local steps, and while this peer waits for others."""
        core, now = self.core, self.world.queue.now
        if core is None or core.phase is Phase.DONE:
            return
        if (due := self._reported_at + self._config.report_every_s) > now:  # the start of a round was a report too
            self.later(due, self._keep_reporting)
            return
        if self._is_training or core.phase is Phase.GATHERING:
            self._report_work(core, now)
        self.later(now + self._config.report_every_s, self._keep_reporting)

    def _report_work(self, core: ExchangeCore, now: float) -> None:
        self._reported_at = now
        core.report_work()
        self.act(now)

    def _begin_round(self) -> None:
        core, now = self.core, self.world.queue.now
        if core is None or core.phase is not Phase.TRAINING:
            return
        self._is_training = True
        if not core.skips_exchange:
            self._draw_neighbours(core)
        if core.reports_work and not core.hop:
            self._report_work(core, now)
        self._trained_at = now
        if not core.has_local_steps:
            self._trained()
            return
        self._began_at = now
        if self._ahead_at is None:
            self._trained_at = now + self.world.training_time(self.index, core.gossip_step)
        else:
            self._trained_at, self._ahead_at = max(now, self._ahead_at), None
        self.later(self._trained_at, self._trained)

    def _trained(self) -> None:
        """End the local steps, and begin the exchange."""
        core, learning, now = self.core, self.world.learning, self.world.queue.now
        assert core is not None
        round = core.round
        if core.has_local_steps and (steps := learning.num_steps(self.index, round)):
            learning.train(self.index, round)
            self.steps_done += steps
        self._degree = len(core.neighbours)
        self._exchange(core, now)

    def _exchange(self, core: ExchangeCore, now: float) -> None:
        """Publish, and check the snapshots that have arrived during the local steps."""
        if core.skips_exchange:
            core.rest()
        else:
            took_time = now > self._began_at  # otherwise rounds without a deadline would stop the clock
            core.publish(self._publish(core), now, is_alone=took_time and self.world.isolation.is_alone(now))
            self._begin_steps(core, now)
        self.act(now)
        self._is_training = False
        waiting, self._unchecked = self._unchecked, []
        for check in waiting:
            self._check(core, check, now)
            self.act(now)

    def _begin_steps(self, core: ExchangeCore, now: float) -> None:
        """With `overlaps`, start the next local steps while models are being transferred."""
        next_round = (core.gossip_step + 1) // self._config.gossip_steps
        if self._overlaps and core.has_local_steps_next and self.world.learning.num_steps(self.index, next_round):
            self.world.learning.begin_training(self.index)
            self._ahead_at = now + self.world.training_time(self.index, core.gossip_step + 1)

    def _drop_steps(self) -> None:
        """Discard local steps that started before mixing."""
        if self._overlaps:
            self.world.learning.drop_training(self.index)
            self._ahead_at = None

    def _take_snapshot(self, core: ExchangeCore) -> Version:
        """Return a snapshot of the current model, and drop the oldest one."""
        learning = self.world.learning
        version = learning.publish(self.index, core.gossip_step)
        self._own.append(version)
        if len(self._own) > core.num_kept:
            learning.release(self._own.popleft())
        self._seq += 1
        return version

    def _publish(self, core: ExchangeCore) -> Manifest:
        """Return the manifest of a new snapshot. Its digest is its version number."""
        world, config, learning = self.world, self._config, self.world.learning
        version = self._take_snapshot(core)
        manifest = Manifest(
            world.swarm,
            learning.space_hash,
            world.authors[self.name],
            self._seq,
            core.gossip_step,
            self.steps_done,
            learning.samples(self.index),
            self._degree,
            learning.size_of(version),
            name_of(version),
            codec=config.codec,
            signature=SIGNATURE,
        )
        if self._stream is not None:  # a copy that is made again after a crash gets the same digest
            self._sent = hashlib.sha256(self._public + core.gossip_step.to_bytes(8)).digest()
            self._stream.move(manifest, self._sent, StreamDelta(self._public, self._sent, learning.difference_bytes))
        return manifest

    def _mix(self, core: ExchangeCore, ready: RoundReady, now: float) -> None:
        world = self.world
        received = [
            ReceivedSlot(
                world.index_of[slot.peer],
                version_of(slot.manifest.sha256),
                slot.age_rounds,
                slot.manifest.steps,
                slot.manifest.degree,
                slot.manifest.samples,
                slot.manifest.seq,
                None if slot.summand is None else slot.summand.share,
            )
            for slot in sorted(ready.slots, key=_author)
        ]
        world.watch.mixed(self.index, ready, received)
        if not core.skips_exchange:
            self._count(core, ready)
        skips_rounds = ready.next_gossip_step > ready.gossip_step + 1
        if skips_rounds:
            self._drop_steps()
        self._public = hashlib.sha256(self._sent).digest() if skips_rounds else self._sent
        round, step = divmod(ready.gossip_step, self._config.gossip_steps)
        is_last = step == self._config.gossip_steps - 1 and not core.is_merging and not ready.has_more_hops
        world.learning.mix(self.index, round, self._degree, received, last=is_last, catching_up=ready.catches_up)
        self._mixed(core, ready, now)

    def _mixed(self, core: ExchangeCore, ready: RoundReady, now: float) -> None:
        """Go on with the next hop or round, or publish the final model."""
        world = self.world
        core.mixed()
        if self._may_split:
            for name, side in core.attendance.sides_to_pass_on(core.linked(), core.gossip_step):
                self.send(world.index_of[name], side)
        self._gossip_step = core.gossip_step
        self.round = core.round
        self._trained_at = now  # for `late_by`, if the run stops before the next exchange begins
        if not ready.has_more_hops:
            world.round_done(self.index, self.round)
        if core.phase is Phase.TRAINING:
            next_at = max(now, self._began_at + self._interval_s) if core.has_local_steps else now
            self.later(next_at, self._begin_round)
        else:
            if not isinstance(self.merge, SimSecretMerge):
                core.publish_final(self._publish(core), now)
            if world.directory.changes_by_round:
                self.take_neighbours()
            self._join_merge()

    def _count(self, core: ExchangeCore, ready: RoundReady) -> None:
        """Count which models of online neighbours have arrived."""
        self._count_arrived(core, {slot.peer for slot in ready.slots})

    def _count_arrived(self, core: ExchangeCore, arrived: set[PeerId]) -> None:
        tally = self.world.tally
        due, in_time = tally.due.data, tally.arrived.data  # numpy is slow with single entries
        for name in core.neighbours:
            if self.protocol.peers[other := self.world.index_of[name]].is_online:
                due[other] += 1
                in_time[other] += name in arrived
        tally.unmixed[self.index] = 0 if arrived else tally.unmixed[self.index] + 1

    def _join_merge(self) -> None:
        """Join the merge, if there is one and the rounds are over."""
        if self.merge is not None and self.core is not None and self.core.phase is Phase.DONE:
            members = sorted({*self.world.directory.members, self.index})
            self.merge.begin([self.world.names[peer] for peer in members], self._gossip_step, self.world.queue.now)

    def merged(self) -> None:
        """Publish the mean of the merge for late peers."""
        assert self.core is not None
        now = self.world.queue.now
        self.core.publish_final(self._publish(self.core), now)
        self.act(now)
        self.world.check_done(self.index)

    # Messages and events --------------------------------------------------------------------------------------------

    def deliver(self, core: ExchangeCore, message: Message, sender: int, now: float) -> None:
        """Pass a message to the merge or to the core."""
        if self.merge is not None and isinstance(message, GroupMessage | MergeRequest | MergeReply):
            self.merge.deliver(message, sender, now)
            return
        if self._stream is not None and isinstance(message, DeltaOffer):
            message = self._stream.receive(message, self.world.names[sender])
        core.receive_message(message, self.world.names[sender], now)

    def do(self, core: ExchangeCore, event: ExchangeEvent, now: float) -> None:
        match event:
            case CheckModel():
                self._arrived(core, event, now)
            case ModelDropped(manifest=manifest):
                version = version_of(manifest.sha256)
                self._held.remove(version)
                self.world.learning.release(version)
            case RoundReady():
                self._mix(core, event, now)
            case Misbehaved(peer=peer, kind=kind):
                self.punish(peer, kind)

    def _arrived(self, core: ExchangeCore, check: CheckModel, now: float) -> None:
        """Check a received snapshot, or queue it until the local steps end."""
        if any(one.manifest == check.manifest for one in self._unchecked):
            return  # its author has become a neighbour again, and one check answers both requests
        version = version_of(check.manifest.sha256)
        self.world.learning.hold(version)
        self._held.add(version)
        if self._is_training:
            self._unchecked.append(check)
        else:
            self._check(core, check, now)

    def _check(self, core: ExchangeCore, check: CheckModel, now: float) -> None:
        version = version_of(check.manifest.sha256)
        reason = self.world.learning.verdict(self.index, version)
        self.world.watch.checked(self.index, self.world.index_of[check.peer], version, reason)
        if self._stream is not None and not reason and (way := self._ways.pop(check.peer, None)) is not None:
            self._stream.arrived(check.peer, way, way.state)
        core.checked(check.peer, check.manifest, reason, now)

    def send(self, to: int, message: Message) -> None:
        """Send a `FileHeader` as a transfer, and all other messages over the wire."""
        if type(message) is FileHeader:
            self._upload(to, message)
            return
        if type(message) is FileRequest:
            self._requests[to] = message.request_id, self.protocol.peers[to].life
        if self._stream is not None:
            if type(message) is Offer:
                message = self._stream.offer(message)
            elif type(message) is FileRequest:
                peer = self.world.names[to]
                self._ways[peer] = self._stream.way(peer, message, self.world.learning.model_bytes)
        self.world.wire.send(self.index, to, message)

    # Transfers ------------------------------------------------------------------------------------------------------

    def _upload(self, to: int, model: FileHeader) -> None:
        """Answer a `FileRequest` when an upload place is free, as `peer/net/content/protocol.py` does."""
        place = self._places.join(to, is_guest=False)
        if place is None:
            self.world.wire.send(self.index, to, FileRefused(model.request_id, "busy"))
            return
        self.world.learning.hold(version_of(model.sha256))
        self._uploads.append((place, to, model))
        self._begin_uploads()

    def _begin_uploads(self) -> None:
        ready = [upload for upload in self._uploads if not self._places.num_before(upload[0])]
        for upload in ready:
            self._uploads.remove(upload)
            _, to, model = upload
            size_bytes = self.protocol.peers[to].lacks_bytes(self.index, model)
            over = partial(self._uploaded, *upload, self.life)
            transfer_model(self.world, version_of(model.sha256), size_bytes, self.index, to, over)

    def _uploaded(self, place: Upload, to: int, model: FileHeader, life: int, has_arrived: bool) -> None:
        if life == self.life:
            self._places.leave(place)
            self._begin_uploads()
        if has_arrived:
            self.protocol.peers[to].receive(self.index, model)
        else:
            self.protocol.peers[to].transfer_broke(self.index, model.request_id)

    def link_up(self, other: int) -> None:
        """Announce the local side. Fail a request to an earlier process of `other`, if the round would wait for it."""
        core = self.core if self._may_split else None
        if core and (side := core.attendance.side_for(self.world.names[other], self.name, core.gossip_step)):
            self.send(other, side)
        super().link_up(other)
        if other in self._requests and self.core is not None and self.core.reports_work:
            request_id, life = self._requests[other]
            if life != self.protocol.peers[other].life:
                self.core.fetch_failed(self.world.names[other], request_id, self.world.queue.now)
                self.act(self.world.queue.now)

    def lacks_bytes(self, provider: int, model: FileHeader) -> int:
        """Return how many bytes this peer must fetch for a model of `provider`."""
        way = self._ways.get(self.world.names[provider])
        return model.size_bytes if way is None else max(1, way.size_bytes)

    def transfer_broke(self, provider: int, request_id: int) -> None:
        """Report a failed fetch to the core."""
        if self.core is not None:
            now, name = self.world.queue.now, self.world.names[provider]
            if self._stream is not None:
                self._stream.failed(name)
            self.core.fetch_failed(name, request_id, now)
            self.act(now)


def _author(slot: MixSlot) -> bytes:
    return slot.manifest.author


class RoundProtocol(Peers[RoundPeer]):
    """All peers of a world."""

    def __init__(self, world: WorldAccess, protocol: Rounds) -> None:
        super().__init__(world)
        self._config = config = config_of(world, protocol)
        interval_s = world.scenario.rounds.interval_s
        overlaps = protocol.config.overlap > 0
        self.peers = [self._new_peer(index, interval_s, overlaps=overlaps) for index in world.everybody()]
        if protocol.config.group:
            self._end_with_merge(config.deadline_s, is_secret=protocol.config.secret)

    def _new_peer(self, index: int, interval_s: float, *, overlaps: bool) -> RoundPeer:
        return RoundPeer(self, index, self._config, interval_s, overlaps=overlaps)

    def _end_with_merge(self, deadline_s: float, *, is_secret: bool) -> None:
        config = GroupConfig(patience_s=deadline_s)
        secret_config = SecretConfig(self.world.scenario.rounds.start_members, deadline_s)
        merges: list[ModelProvider] = []
        for shell in self.peers:
            if is_secret:
                shell.merge = SimSecretMerge(self.world, shell.index, secret_config, shell.rng, merges, shell.merged)
            else:
                shell.merge = SimGroupMerge(self.world, shell.index, config, shell.rng, merges, shell.merged)
            merges.append(shell.merge)
        self.world.directory.view_changed = self._view_changed

    def _view_changed(self, peer: int) -> None:
        merge = self.peers[peer].merge
        if merge is not None and merge.core is not None:
            self.world.queue.after(0.0, merge.view_changed, owner=peer)  # waits while the peer is frozen

    def neighbours_changed(self, peer: int) -> None:
        self.peers[peer].take_neighbours()

    def dial(self, peer: int) -> None:
        """Dial each unlinked neighbour at a random time within `REDIAL_S`."""
        shell = self.peers[peer]
        if shell.core is not None:
            for other in shell.core.neighbours:
                self.world.wire.connect(peer, self.world.index_of[other], shell.rng.uniform(0.0, REDIAL_S))


def config_of(world: WorldAccess, protocol: Rounds) -> ExchangeConfig:
    """Return the configuration of all cores."""
    scenario, learning, timing = world.scenario, world.learning, PROFILES[PROFILE]
    # If the graph changes each round, distant peers can drift several rounds apart.
    num_more = len(world.names).bit_length() if world.directory.changes_by_round else 0
    return ExchangeConfig(
        world.swarm,
        learning.space_hash,
        max_model_bytes=max(scenario.limits.model_max_bytes, learning.model_bytes),
        codec=codec_name(scenario.method),
        total_rounds=scenario.rounds.total,
        gossip_steps=scenario.method.gossip_steps,
        exchanges=protocol.schedule.exchanges,
        merge_steps=protocol.config.merge,
        quorum=scenario.rounds.quorum,
        counts_rows=bool(features_of(scenario).rows),
        deadline_s=scenario.rounds.deadline_s,
        max_wait_s=scenario.rounds.max_wait_s,
        max_age_rounds=scenario.rounds.max_age_rounds,
        weighs_sides=scenario.rounds.max_wait_s > 0 or may_split(scenario),  # the C code runs neither
        is_robust=not is_trusting(scenario.method),
        in_step=mixes_in_step(scenario.method),
        request_timeout_s=timing.request_timeout_s + timing.stall_s,
        fetch_retry=Backoff(timing.dial_backoff_s, timing.dial_backoff_max_s),
        kept_snapshots=KEPT + num_more,
    )
