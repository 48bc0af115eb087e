"""The protocol `modest` in the simulator: shells around `ModestCore`.

Training takes its modelled time, and averaging takes none. As in the daemon (`peer/learning/protocols/modest.py`), a
header announces a model, and the receiver fetches the model if it needs it.
"""

import dataclasses
from collections.abc import Sequence
from functools import partial

from netsim.virtual.exchanges.shell import Peer, Peers, fetch
from netsim.virtual.model_interface import Version, name_of, version_of
from netsim.virtual.wire import size_of
from netsim.virtual.world_access import WorldAccess
from peer.core.messages import Message, PeerId
from peer.core.modest.messages import (
    AggregateModels,
    CancelTraining,
    HeaderAck,
    ModelHeader,
    ModelRef,
    ModestConfig,
    ModestEvent,
    RoundProgress,
    SampleServed,
    SendModel,
    TrainModel,
    ViewDelta,
)
from peer.core.modest.protocol import ModestCore
from peer.core.modest.work import Deliveries
from peer.learning.protocols.transfers import MAX_TRIES

FOUNDER = PeerId("founder")
FAILED_DIAL_S = 1.0  # assumed time until a dial to an unreachable peer fails


class ModestPeer(Peer[ModestCore]):
    """The shell of one peer. `round` is the round of its newest averaged model."""

    __slots__ = ("_deliveries", "_held", "_members", "_saved", "_training", "has_trained")

    protocol: ModestProtocol

    def __init__(self, protocol: ModestProtocol, index: int) -> None:
        super().__init__(protocol, index)
        self.has_trained = False  # since it adopted the last mean
        self._training: int | None = None
        self._members: frozenset[PeerId] = frozenset()  # as the core knows them
        self._held: set[Version] = set()
        self._saved = protocol.first_model  # the newest mean, which a daemon keeps on its disk

    def make_core(self) -> ModestCore:
        core = ModestCore(self.protocol.config, self.name, rng=self.rng, now=self.world.queue.now, first_idx=self.round)
        self._deliveries = Deliveries(core.timeouts.delivery_s)
        self._members = frozenset(self.world.directory.view(self.index))
        return core

    def view_changed(self) -> None:
        """Pass changes of the swarm's members to the core."""
        before, self._members = self._members, frozenset(self.world.directory.view(self.index))
        core, now = self.core, self.world.queue.now
        if core is not None and core.is_member and before != self._members:
            core.add_members(sorted(self._members - before))
            core.suspect_members(sorted(before - self._members), now)
            core.check_progress(now)
            self.act(now)

    def link_down(self, other: int) -> None:
        """Links also close when the graph changes, so only a failed dial shows that a member is lost."""
        super().link_down(other)
        core, name, now = self.core, self.world.names[other], self.world.queue.now
        if core is None:
            return
        core.check_member(name)
        for model in self._deliveries.lost(name):
            core.send_failed(name, model, now)
        self.later(now + FAILED_DIAL_S, partial(self._dialed, other))
        self.act(now)

    def _dialed(self, other: int) -> None:
        world = self.world
        if self.core is not None and not (
            self.protocol.peers[other].is_online and world.wire.can_reach(self.index, other)
        ):
            self.core.lose_member(world.names[other], world.queue.now)
            self.act(world.queue.now)

    def begin(self) -> None:
        core, world, first = self.core, self.world, self._saved
        assert core is not None
        members = [world.names[i] for i in sorted(world.directory.members)]
        if not self.holds(version_of(first.digest)):  # a newer mean has replaced it while the peer waited
            first = self.protocol.first_model
        self._hold(first)
        if world.queue.now == 0.0:
            core.start(members, first, world.queue.now)
        else:
            if first is not self.protocol.first_model:
                core.check_progress(world.queue.now)
            core.join(members, first, world.queue.now)
        self.act(world.queue.now)

    def leave(self) -> None:
        if self.core is not None:
            self.core.leave(self.world.queue.now)
            self.act(self.world.queue.now)

    def stop(self) -> None:
        if self.core is not None and self.core.newest is not None:
            self._saved = self.core.newest
        super().stop()
        self._training = None
        for version in sorted(self._held - {version_of(self._saved.digest)}):
            self._held.remove(version)
            self.world.learning.release(version)

    @property
    def is_done(self) -> bool:
        """Whether any peer has finished the last round."""
        return 0 < self.protocol.total_rounds <= self.protocol.newest_round

    def late_by(self, now: float) -> float:  # noqa: ARG002  overrides
        """Return 0, because MoDeST has no deadlines. The scenario's results show whether it makes progress."""
        return 0.0

    def deliver(self, core: ModestCore, message: Message, sender: int, now: float) -> None:
        """Pass a message to the core; a model only after it is fetched."""
        name = self.world.names[sender]
        match message:
            case ModelHeader(ref=model, view=view):
                self.world.wire.send(self.index, sender, HeaderAck(model.digest))
                core.receive_message(ViewDelta(view), name, now)
                if core.wants(model, name):
                    core.fetch_begins(model, name, now)
                    providers = [self.protocol.peers[sender]] * MAX_TRIES
                    over = partial(self._fetched, model, sender)
                    fetch(self.world, version_of(model.digest), providers, self.index, over)
            case HeaderAck():
                self._deliveries.seen(message, name)
            case _:
                core.receive_message(message, name, now)

    def holds(self, version: Version) -> bool:
        return version in self._held

    def _fetched(self, ref: ModelRef, sender: int, is_here: bool) -> None:
        """Check a fetched model and pass it to the core, or report that the fetch failed."""
        if self.core is None:
            return
        now, name = self.world.queue.now, self.world.names[sender]
        reason = self.world.learning.verdict(self.index, version_of(ref.digest)) if is_here else ""
        if is_here and not reason:
            self._hold(ref)
            self.core.receive_model(ref, (), name, now)
        else:
            self.core.fetch_failed(ref, name, now)
        self.act(now)
        if reason:
            self.world.punish(self.index, sender, reason)

    def get_timer(self, core: ModestCore) -> float | None:
        timers = (core.get_timer(), self._deliveries.get_timer())
        return min((due for due in timers if due is not None), default=None)

    def handle_timer(self, core: ModestCore, now: float) -> None:
        for peer, model in self._deliveries.late(now):
            core.send_failed(peer, model, now)
        core.handle_timer(now)

    def act(self, now: float) -> None:
        """Also release the models that the core no longer needs."""
        super().act(now)
        if len(self._held) > 2 and self.core is not None:
            wanted = {version_of(ref.digest) for ref in self.core.models_in_use()}
            for version in sorted(self._held - wanted):
                self._held.discard(version)
                self.world.learning.release(version)

    def do(self, core: ModestCore, event: ModestEvent, now: float) -> None:
        world, learning = self.world, self.world.learning
        match event:
            case TrainModel(round=round, start_from=ref):
                self._training = round
                world.tally.due[self.index] += 1
                learning.adopt(self.index, version_of(ref.digest))
                duration_s = world.training_time(self.index, round)
                sends_at = now + max(duration_s, world.scenario.rounds.interval_s)
                self.later(sends_at, partial(self._trained, round, duration_s))
            case CancelTraining():
                self._training = None
            case AggregateModels(round=round, refs=refs):
                version = learning.average(
                    self.index, [version_of(ref.digest) for ref in refs], [ref.rows for ref in refs]
                )
                world.tally.arrived[[world.index_of[ref.author] for ref in refs]] += 1
                self._held.add(version)
                core.aggregated(round, ModelRef(round, "aggregated", self.name, name_of(version)), now)
            case SendModel(to=to):
                self.protocol.announce(self.index, world.index_of[to], self._deliveries.begin(event, now))
            case RoundProgress(round=round, model=ref):
                self.round = max(self.round, round)
                if self._training is None:
                    learning.adopt(self.index, version_of(ref.digest))
                    self.has_trained = False
                self.protocol.progress(round)
            case SampleServed(is_restart=True):
                world.counters["rounds_restarted"] += 1

    def _trained(self, round: int, duration_s: float) -> None:
        core, now = self.core, self.world.queue.now
        if core is None or self._training != round:
            return
        self._training = None
        if self.world.scenario.method.site_weights == "rows":
            order = (self.protocol.peers[self.world.index_of[name]] for name in core.view.ordered(round))
            self.world.sample_orders[self.index] = [peer.index for peer in order if peer.is_online]
        self.world.learning.train(self.index, round)
        self.world.sample_orders.pop(self.index, None)
        self.has_trained = True
        self.world.counters["node_rounds"] += 1
        version = self.world.learning.publish(self.index, round)
        self._held.add(version)
        rows = self.world.learning.rows_in_mean(self.index)
        model = ModelRef(round, "trained", self.name, name_of(version), trained_s=int(duration_s + 0.5), rows=rows)
        core.trained(round, model, now)
        self.act(now)

    def _hold(self, ref: ModelRef) -> None:
        version = version_of(ref.digest)
        if version not in self._held:
            self._held.add(version)
            self.world.learning.hold(version)


class ModestProtocol(Peers[ModestPeer]):
    """All peers of a world. Samples are drawn from all members, and the links of the graph show who is lost."""

    def __init__(self, world: WorldAccess, config: ModestConfig) -> None:
        super().__init__(world)
        self.config = dataclasses.replace(config, total_rounds=self.total_rounds)
        self.first_model = ModelRef(0, "aggregated", FOUNDER, name_of(world.learning.publish(0, 0)))
        self.newest_round = 0
        self.peers = [ModestPeer(self, index) for index in world.everybody()]
        world.directory.view_changed = self._view_changed

    def stop(self, peer: int, *, says_goodbye: bool) -> None:
        if says_goodbye:
            self.peers[peer].leave()
        super().stop(peer, says_goodbye=says_goodbye)

    def _view_changed(self, peer: int) -> None:
        self.world.queue.after(0.0, self.peers[peer].view_changed, owner=peer)  # waits while the peer is frozen

    def measured(self, peers: Sequence[int]) -> list[int]:
        """Return the peer with the newest model, because the swarm has only one model."""
        best = max(
            peers, key=lambda peer: (self.peers[peer].round, not self.peers[peer].has_trained, -peer), default=None
        )
        return [] if best is None else [best]

    def progress(self, round: int) -> None:
        """Note that a peer has the mean for `round`, so all earlier rounds are done."""
        if round - 1 > self.newest_round:
            self.newest_round = round - 1
            self.world.all_in_round(self.newest_round)

    def announce(self, sender: int, to: int, header: ModelHeader) -> None:
        """Send the header of a model as a transfer, because headers differ in size."""

        def over(has_arrived: bool) -> None:
            if has_arrived:
                self.peers[to].receive(sender, header)

        self.world.wire.transfer(sender, to, size_of(header), over)
