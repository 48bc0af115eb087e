"""The protocol `pairs` in the simulator: shells around `PairCore`.

Peers run their local steps without a pause, and exchange at random times. Each edge of the graph has a Poisson clock.
When it ticks, the peer with the smaller number proposes an exchange if it is free. Vectors are sent as transfers.
"""

import math
from typing import cast

from aggregation.algorithms import Algorithm
from aggregation.algorithms import registry as algorithms
from aggregation.algorithms.pairwise import Fitted, fit_to_graph
from netsim.virtual.exchanges.event_shell import EventPeer, EventPeers
from netsim.virtual.model_interface import PairModels, Version, name_of, version_of
from netsim.virtual.world_access import WorldAccess
from peer.config.protocols import Pairs
from peer.config.traits import traits_in
from peer.core.messages import Message, PeerId
from peer.core.pairs.churn import Churn
from peer.core.pairs.messages import (
    Aborted,
    Accept,
    Committed,
    ExchangeId,
    FreezeVectors,
    PairEvent,
    PairJournal,
    PairMisbehaved,
    Propose,
)
from peer.core.pairs.protocol import PairCore
from peer.core.step_throttle import StepThrottle
from peer.core.timers import AGREE_UNITS, UnitTime
from topology.clocks import PoissonClock
from topology.disruption import within
from topology.registry import ComponentSpec
from topology.traits import Trait


class PairPeer(EventPeer[PairCore]):
    """The shell of one peer."""

    __slots__ = ("_began_with", "_churn", "_has_agreed", "_held", "_is_waiting", "num_starts", "pace")

    protocol: PairProtocol

    def __init__(self, protocol: PairProtocol, index: int) -> None:
        super().__init__(protocol, index, PairJournal())
        self._has_agreed = False
        self.pace = protocol.make_pace(self.name)
        self._is_waiting = False  # for the exchanges to catch up
        self._began_with: Version | None = None
        self._held: dict[ExchangeId, list[Version]] = {}  # the copies of open exchanges
        self._churn = Churn()
        self.num_starts = 0

    def make_core(self) -> PairCore:
        now = self.world.queue.now
        return PairCore(self.protocol.config, self.name, life=self.life, rng=self.rng, now=now, journal=self.journal)

    def start(self) -> None:
        self.pace = self.protocol.make_pace(self.name)
        self.num_starts += 1
        super().start()

    def stop(self) -> None:
        super().stop()
        self._is_waiting = False
        kept = {ExchangeId(one.initiator, one.nonce) for one in self.journal.prepared}
        for key in [key for key in self._held if key not in kept]:
            self._release(key)
        self._forget_beginning()

    @property
    def at(self) -> float:
        return self.pace.at(self.world.queue.now)

    @property
    def is_done(self) -> bool:
        """Whether the peer has kept exchanging for long enough after its last local steps."""
        return self._has_agreed

    # Local steps ----------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the next round of local steps when the exchanges have caught up."""
        if self.core is None:
            return
        now = self.world.queue.now
        if self.has_trained:
            self.later(now + AGREE_UNITS * self.protocol.unit_s, self._agreed)
            return
        self._is_waiting = True
        self.keep_pace()
        if self.pace.is_behind:
            for peer in self.pace.extra_partners(self.world.linked_neighbours(self.index)):
                self.core.meet(peer, now)
            self.act(now)

    def keep_pace(self) -> None:
        """Start the waiting local steps, if they may begin now."""
        if self._is_waiting and self.core is not None and self.pace.may_begin(self.core.exchanges_since):
            self._is_waiting = False
            now, duration_s = self.world.queue.now, self.training_time()
            pause_s = max(0.0, self.world.scenario.rounds.interval_s - duration_s)
            if self.protocol.reports_churn:
                self._report_churn()
            self.pace.begins(now)
            if pause_s:
                self.later(now + pause_s, self._begin_steps)
            else:
                self._begin_steps()
            self.trained_at = now + pause_s + duration_s
            self.later(self.trained_at, self._trained)

    def _report_churn(self) -> None:
        """Let the algorithm repair its state if a member has left, returned or restarted, as a daemon does."""
        world, peers = self.world, self.protocol.peers
        lives = {name: peers[world.index_of[name]].num_starts for name in world.directory.view(self.index)}
        if self.round and self._churn.is_due(lives):
            self.protocol.learning.churn(self.index, self.round, self.at)
        self._churn.note(lives)

    def _begin_steps(self) -> None:
        learning = self.protocol.learning
        if self.protocol.gradients_at == "start" and learning.num_steps(self.index):
            self._began_with = learning.freeze(self.index, self.round, self.at)

    def _trained(self) -> None:
        learning = self.protocol.learning
        if learning.num_steps(self.index):
            learning.steps(self.index, self.round, self.at, self._began_with)
        self._forget_beginning()
        self.round += 1
        self.trained_at = math.inf
        self.pace.trained(self.world.queue.now)
        self.begin()
        self.world.round_done(self.index, self.round)

    def _agreed(self) -> None:
        self._has_agreed = True
        self.world.check_done(self.index)

    def _forget_beginning(self) -> None:
        if self._began_with is not None:
            self.protocol.learning.release(self._began_with)
            self._began_with = None

    # Meetings -------------------------------------------------------------------------------------------------------

    def meet(self, other: int) -> None:
        """Propose an exchange to `other`, if there is a link."""
        if self.core is not None and other in self.world.wire.links[self.index]:
            now = self.world.queue.now
            self.core.meet(self.world.names[other], now)
            self.act(now)

    def receive(self, sender: int, message: Message) -> None:
        core, name = self.core, self.world.names[sender]
        if core is not None and isinstance(message, Propose | Accept) and core.wants(message, name):
            self.request(sender, message, message.vectors)
            if isinstance(message, Accept):
                core.answered(message, name, self.world.queue.now)
        else:
            super().receive(sender, message)

    def missed(self, core: PairCore, message: Propose | Accept, sender: int, now: float) -> None:
        if isinstance(message, Accept):
            core.abandon(ExchangeId(self.name, message.nonce), now)
        else:
            core.decline(message, self.world.names[sender])

    def admits(self, message: Propose | Accept, sender: int) -> bool:
        if reason := self.protocol.learning.verdict(self.index, version_of(message.vectors)):
            self.punish(self.world.names[sender], reason)
        return not reason

    def holds(self, version: Version) -> bool:
        return any(version in held for held in self._held.values())

    def act(self, now: float) -> None:
        """Also start local steps that waited for an exchange."""
        super().act(now)
        self.keep_pace()

    def do(self, core: PairCore, event: PairEvent, now: float) -> None:
        match event:
            case FreezeVectors():
                self._freeze(core, event, now)
            case Committed():
                own, theirs = version_of(event.own), version_of(event.theirs)
                self.protocol.learning.meet(self.index, self.round, self.at, own, theirs)
                self._release(event.id)
                if event.is_fresh:
                    self.pace.exchanged()
            case Aborted():
                self._release(event.id)
            case PairMisbehaved(peer=peer, kind=kind):
                self.punish(peer, kind)

    def _freeze(self, core: PairCore, event: FreezeVectors, now: float) -> None:
        learning = self.protocol.learning
        own = learning.freeze(self.index, self.round, self.at)
        held = self._held[event.id] = [own]
        if event.theirs:
            theirs = version_of(event.theirs)
            learning.hold(theirs)
            held.append(theirs)
        if not core.frozen(event.id, name_of(own), now):
            self._release(event.id)

    def _release(self, key: ExchangeId) -> None:
        for version in self._held.pop(key, ()):
            self.protocol.learning.release(version)


def fit_to_world(algorithm: ComponentSpec, world: WorldAccess, config: Pairs.Config) -> Fitted[PeerId]:
    """Fit rates and algorithm to the largest component of the graph. All other edges get its highest rate."""
    graph = world.directory.whole
    if not graph.edges:
        return Fitted({}, algorithm)
    nodes = max(graph.components(), key=len)
    largest = within(graph, nodes)
    traits = traits_in(world.scenario.method, "algorithm")
    fit = fit_to_graph(algorithm, traits, largest, config.rate, is_optimal=config.rates == "optimal")
    others = dict.fromkeys((edge for edge in graph.edges if edge[0] not in largest), max(fit.rates.values()))
    return Fitted({**fit.rates, **others}, fit.algorithm, fit.needed)


class PairProtocol(EventPeers[PairPeer]):
    """All peers of a world, and the clocks of the edges."""

    learning: PairModels

    def __init__(self, world: WorldAccess, spec: Pairs) -> None:
        super().__init__(world)
        algorithm, config = world.scenario.method.algorithm, spec.config
        self.learning = cast(PairModels, world.learning)
        self.gradients_at = config.gradients_at
        self.config = spec.core(world.scenario.method)
        has_versions = world.scenario.rounds.versions or world.scenario.stop.version
        self.reports_churn = has_versions and algorithms.piece(algorithm.name).on_churn is not Algorithm.on_churn
        self._uniform = config.rate * len(world.names) / max(1, 2 * len(world.directory.whole.edges))
        self._time = UnitTime(0.0, self.unit_s)
        self._fit = fit_to_world(algorithm, world, config)
        self._ticking: set[tuple[int, int]] = set()
        self._clocks: dict[tuple[int, int], PoissonClock[str]] = {}
        self.peers = [PairPeer(self, index) for index in world.everybody()]

    def make_pace(self, name: PeerId) -> StepThrottle:
        """Return the pacing of a peer that starts. It delays local steps and keeps the algorithm's time."""
        is_needed = Trait.PACED in traits_in(self.world.scenario.method, "algorithm")
        return StepThrottle(name, seed=self.world.seed, time=self._time, is_needed=is_needed)

    def neighbours_changed(self, peer: int) -> None:
        shell = self.peers[peer]
        if not shell.is_online:
            return
        neighbours = [self.world.index_of[name] for name in self.world.directory.neighbours(peer)]
        if self._fit.needed:
            shell.pace.set_least(self._fit.needed * math.fsum(self._rate(peer, other) for other in neighbours))
            shell.keep_pace()
        for other in neighbours:
            self.world.wire.connect(peer, other)
            edge = (peer, other) if peer < other else (other, peer)
            if edge not in self._ticking and self._plan_tick(edge):
                self._ticking.add(edge)

    def imbalance(self) -> float:
        """See `Conserving`. The sum includes offline peers, and exchanges that only one side has applied."""
        journals = [shell.last_journal() for shell in self.peers]
        committed = {
            ExchangeId(name, nonce)
            for name, journal in zip(self.world.names, journals, strict=True)
            for _, nonce in journal.unconfirmed
        }
        return self.learning.imbalance(
            [
                (version_of(one.own), version_of(one.theirs))
                for journal in journals
                for one in journal.prepared
                if ExchangeId(one.initiator, one.nonce) in committed
            ]
        )

    # Clocks ---------------------------------------------------------------------------------------------------------

    def _rate(self, one: int, other: int) -> float:
        """Return the exchanges of an edge per unit of time. Edges outside the whole graph get the uniform rate."""
        names = self.world.names
        return self._fit.rates.get((names[min(one, other)], names[max(one, other)]), self._uniform)

    def _plan_tick(self, edge: tuple[int, int]) -> bool:
        clock, queue = self._clocks.get(edge), self.world.queue
        if clock is None:
            rate = self._rate(*edge) / self.unit_s
            if not rate > 0:
                return False
            ends = self.world.names[edge[0]], self.world.names[edge[1]]
            clock = self._clocks[edge] = PoissonClock(rate, self.world.seed, ends, "meetings")
        queue.at(clock.after(queue.now), self._tick, edge)
        return True

    def _tick(self, edge: tuple[int, int]) -> None:
        """Start an exchange on an edge. The clock stops if the edge is gone or the proposer is offline."""
        peer, other = edge
        if not self.peers[peer].is_online or self.world.names[other] not in self.world.directory.neighbours(peer):
            self._ticking.discard(edge)
            return
        self._plan_tick(edge)
        if peer not in self.world.frozen:
            self.peers[peer].meet(other)
