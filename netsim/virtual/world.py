"""A simulated world: one run of a scenario, in one process and in virtual time.

    population ── online peers ──▶ directory ── neighbours ──▶ protocol (shells around peer/core) ──▶ wire
                                       │                           │
    timeline, churn, batteries ────────┘                           └──▶ learning (aggregation/)     watch, measures

The scenario's timeline (`netsim.events`) calls `crash`, `start`, `leave`, `partition` and so on. Worlds of real
daemons have the same methods.
"""

import contextlib
import gc
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from aggregation.sites import Weighting
from netsim.distributions import draw
from netsim.distributions import registry as distributions
from netsim.results.run_folder import EventRecord
from netsim.scenario.measured_links import pair_latency
from netsim.scenario.network import GraphAt, graphs_over_time, is_physical, needs_routes
from netsim.scenario.peers import names_of
from netsim.scenario.reading import swarm_of
from netsim.scenario.scenario_file import ALONE, ONE_PLACE, Scenario
from netsim.scenario.upkeep import Upkeep
from netsim.virtual.event_queue import EventQueue
from netsim.virtual.gossip import GossipMembership
from netsim.virtual.invariants import InvariantChecker
from netsim.virtual.membership import Directory, Membership
from netsim.virtual.model_interface import RoundModels
from netsim.virtual.models.work import DeferredModels
from netsim.virtual.population import Population, distribution, key_of, population_of
from netsim.virtual.protocols import build_protocol
from netsim.virtual.schedule import EventSchedule
from netsim.virtual.tally import WeightTally
from netsim.virtual.waits import WaitMeter
from netsim.virtual.wire import Wire
from netsim.virtual.workload import Workload, has_work_limit, passes_of, samples_in
from netsim.virtual.world_access import Conserving, ExchangeProtocol, FrozenPeers, RoundTracker, WorldAccess
from peer.config.features import features_of
from peer.config.protocols import mixes_in_step
from peer.config.sites import may_reject
from peer.core.membership.view import MembershipConfig
from peer.core.messages import PeerId
from peer.core.rounds.early_stopping import IsolationDetector
from topology.graph import Graph
from topology.registry import ComponentSpec
from topology.samplers import registry as samplers

LOOK_S = 5.0  # between two checks of the batteries
YOUNG_OBJECTS = 20_000  # between two collections; Python's default is 700
BAN_S = 600.0
PROGRESS_EVERY_S = 60.0

MakeLearning = Callable[["World"], RoundModels]
MakeExchange = Callable[[ComponentSpec, WorldAccess], ExchangeProtocol]


@contextlib.contextmanager
def _rare_collections() -> Iterator[None]:
    """Keep the garbage collector from scanning the whole world again and again. Messages have no cycles."""
    thresholds = gc.get_threshold()
    gc.set_threshold(YOUNG_OBJECTS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


class Batteries:
    """The batteries of the peers that `battery.who` selects. A peer crashes within `LOOK_S` of running empty.

    charge = capacity − idle_w · (time online) − train_w · (time training) − joules_per_mb · (megabytes in and out)
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._settings = world.scenario.battery
        self._left_j: dict[int, float] = {}
        self._since_s: dict[int, float] = {}
        self._bytes: dict[int, int] = {}
        self._is_looking = False
        if self._settings.who is not None:
            capacity = distributions.build(self._settings.capacity_j.name, self._settings.capacity_j.params)
            for peer in world.choose(self._settings.who, -1, among=world.everybody()):
                self._left_j[peer] = draw(capacity, world.seed, "battery", peer)
                self._bytes[peer] = 0

    def is_empty(self, peer: int) -> bool:
        return self._left_j.get(peer, 1.0) <= 0.0

    def start(self, peer: int) -> None:
        if peer in self._left_j:
            self._since_s[peer] = self._world.queue.now
            if not self._is_looking:
                self._is_looking = True
                self._world.queue.after(LOOK_S, self._look)

    def stop(self, peer: int) -> None:
        if peer in self._since_s:
            self._settle(peer)
            del self._since_s[peer]

    def train(self, peer: int, duration_s: float) -> None:
        if peer in self._left_j:
            self._left_j[peer] -= self._settings.train_w * duration_s

    def _settle(self, peer: int) -> None:
        world = self._world
        now, moved = world.queue.now, world.wire.bytes_in[peer] + world.wire.bytes_out[peer]
        used_j = self._settings.idle_w * (now - self._since_s[peer])
        used_j += self._settings.joules_per_mb * (moved - self._bytes[peer]) / 1e6
        self._left_j[peer] -= used_j
        self._since_s[peer], self._bytes[peer] = now, moved

    def _look(self) -> None:
        for peer in sorted(self._since_s):
            self._settle(peer)
        empty = [peer for peer in sorted(self._since_s) if self._left_j[peer] <= 0.0]
        if empty:
            self._world.note("battery", f"{len(empty)} batteries are empty", empty)
            self._world.counters["batteries_empty"] += len(empty)
            self._world.crash(empty)
        self._is_looking = bool(self._since_s)
        if self._is_looking:
            self._world.queue.after(LOOK_S, self._look)


class World:
    """One run. `make_learning(world)` returns the models, and `build_protocol` runs the world to its end.

    `identities` maps peer ids to public keys; by default they are made up. `make_exchange` builds the protocol.
    `WorldAccess` describes the methods that the shells use.
    """

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        make_learning: MakeLearning,
        *,
        identities: Mapping[PeerId, bytes] | None = None,
        make_exchange: MakeExchange = build_protocol,
    ) -> None:
        self.scenario = scenario
        self.seed = seed
        self.swarm = swarm_of(scenario)
        self.queue = EventQueue()
        self.authors = dict(identities or {name: key_of(name) for name in names_of(scenario.peers.count)})
        self.names: tuple[PeerId, ...] = tuple(sorted(self.authors))
        self.index_of = {name: i for i, name in enumerate(self.names)}
        self.counters: Counter[str] = Counter()
        self.sample_orders: dict[int, list[int]] = {}
        self.paces: dict[int, Callable[[Weighting], Weighting]] = {}
        self.tally = WeightTally(len(self.names), may_reject=may_reject(scenario.method, features_of(scenario)))
        self.waits = WaitMeter(scenario.rounds.interval_s)
        self.events: list[EventRecord] = []
        self.stop_reason = ""
        self._upkeep = upkeep = Upkeep(scenario.topology, self.names, seed, is_physical=is_physical(scenario))
        self.wire = Wire(
            self.queue,
            len(self.names),
            seed=seed,
            latency=distribution(scenario.links.latency_s),
            jitter=distribution(scenario.links.jitter_s) if scenario.links.jitter_s is not None else None,
            loss=scenario.links.loss,
            silence_s=scenario.links.silence_s,
        )
        self.directory = self._membership()
        self.frozen = FrozenPeers(self.queue, self.wire)
        self.population: Population = population_of(scenario, seed, self.names, upkeep.network, upkeep.positions)
        self._is_online = [False] * len(self.names)
        self._waiting: set[int] = set()  # online peers that have not started to learn
        self.isolation = IsolationDetector(0.0, expects_others=False)
        self._founder: int | None = None  # the first peer that was online
        self._slowness = [1.0] * len(self.names)
        self.steps_changed: Callable[[int], None] = lambda _: None  # only the C exchange caches them
        self._step_time = distribution(scenario.world.step_s)
        self._step_s = self._step_time.mean if self._step_time.least == self._step_time.mean else None
        self.progress = RoundTracker(len(self.names))
        self._at_round: list[tuple[int, Callable[[], None]]] = []
        self._on_round: list[Callable[[int], None]] = []
        in_step = mixes_in_step(scenario.method)
        self.watch = InvariantChecker(f"{scenario.name}, seed {seed}", self.queue, self.names, in_step=in_step)
        if self.population.is_limited:
            self.wire.limit(self.population.up_bytes_s, self.population.down_bytes_s)
        if self.population.has_nats:
            self.wire.relay(self.population.needs_relay)
        if measured := pair_latency(scenario.links, self.population.nodes):
            self.wire.use_latencies(measured)
        if needs_routes(scenario):
            self._route(upkeep.network)
        self._moves = graphs_over_time(scenario, upkeep.family, self.names, seed)
        self._num_watches = 0  # events of `while_running` in the queue
        self._passes = passes_of(scenario)
        self.workload = Workload(scenario, self.queue, lambda: sum(self.wire.bytes_out), self.stop)
        self.learning = make_learning(self)
        cohort = getattr(self.learning, "cohort", None)  # a task's loader may have its own batch size
        self._batch_size: int = getattr(cohort, "batch_size", scenario.method.batch_size)
        self.attack(is_on=scenario.attacks_at_once)
        self.batteries = Batteries(self)
        self.protocol = make_exchange(scenario.protocol, self)
        self.wire.endpoints = self.protocol.peers
        self._plan()

    def _membership(self) -> Membership:
        topology = self.scenario.topology
        sampler = self.sampler = samplers.build(topology.sampler.name, topology.sampler.params)
        if self.scenario.world.membership == "gossip":
            settings = self.scenario.membership
            config = MembershipConfig(
                self.swarm,
                probe_interval_s=settings.probe_interval_s,
                probe_timeout_s=settings.probe_timeout_s,
                indirect_probes=settings.indirect_probes,
                suspicion_mult=settings.suspicion_mult,
                max_members=max(self.scenario.limits.max_members, len(self.authors)),
            )
            return GossipMembership(
                self.queue,
                self.wire,
                self.authors,
                config,
                self._upkeep,
                sampler,
                seed=self.seed,
                changed=self._neighbours_changed,
            )
        return Directory(
            self.queue,
            self.names,
            self._upkeep,
            sampler,
            seed=self.seed,
            detection_s=self.scenario.world.detection_s,
            changed=self._neighbours_changed,
        )

    # Running --------------------------------------------------------------------------------------------------------

    def play(self) -> None:
        """Run until all peers are done, a stop rule applies, or no event is left."""
        self.check_sums()
        with _rare_collections():
            self.queue.run(self.scenario.stop.time_s or math.inf)
        if not self.stop_reason:
            self.stop_reason = "time" if len(self.queue) else "nothing left to happen"
        self._check_progress()
        self.check_sums()

    def stop(self, reason: str) -> None:
        """End the run after this event."""
        if not self.stop_reason:
            self.stop_reason = reason
            self.queue.stop()

    def _plan(self) -> None:
        schedule = EventSchedule(
            self.scenario, self.seed, self, self.queue, names=self.names, churns=self.population.churns
        )
        schedule.plan_arrivals()
        self.queue.at(0.0, self.directory.settle)
        self.queue.at(0.0, self._begin_all)
        schedule.plan_events(self.when_round)
        self.queue.at(PROGRESS_EVERY_S, self._look)
        if first := next(self._moves, None):
            self._move(first)

    def while_running(self, delay_s: float, action: Callable[[], None]) -> None:
        """Call `action` later, unless only such calls and the check of progress would keep the run alive."""
        if len(self.queue) > 1 + self._num_watches:
            self._num_watches += 1
            self.queue.after(delay_s, self._watched, action)

    def _watched(self, action: Callable[[], None]) -> None:
        self._num_watches -= 1
        action()

    def check_sums(self) -> None:
        """Check that the protocol's conserved sum has not changed."""
        if isinstance(self.protocol, Conserving):
            self.watch.balance(self.protocol.imbalance())

    def _check_progress(self) -> None:
        now, frozen_s = self.queue.now, self.frozen.frozen_s
        begun = (peer for peer in self.online() if peer not in self._waiting)
        self.watch.progress({peer: self.protocol.late_by(peer, now) - frozen_s(peer) for peer in begun})

    def _look(self) -> None:
        self._check_progress()
        self.workload.check()
        if len(self.queue):
            self.queue.after(PROGRESS_EVERY_S, self._look)

    # The physical network -------------------------------------------------------------------------------------------

    def _route(self, graph: Graph[PeerId]) -> None:
        neighbours = [{self.index_of[other] for other in graph.neighbours(name)} for name in self.names]
        self.wire.route(neighbours, lambda peer: self._is_online[peer] and peer not in self.frozen)

    def _move(self, state: GraphAt) -> None:
        assert isinstance(self.directory, Directory)
        if later := next(self._moves, None):  # first, because the events of this move must not keep the run alive
            self.while_running(max(0.0, later.at_s - self.queue.now), lambda: self._move(later))
        self.population.positions.update(state.positions)
        self.directory.move(state.graph)
        if self.wire.routes is not None:
            self._route(state.graph)
            self._paths_changed(has_new=True)

    def _paths_changed(self, *, has_new: bool) -> None:
        if self.wire.routes is not None:
            self.wire.break_unreachable()
            if has_new and self.queue.now > 0.0:
                self._dial_all()

    # Online peers ---------------------------------------------------------------------------------------------------

    def online(self) -> list[int]:
        return [peer for peer, online in enumerate(self._is_online) if online]

    def is_online(self, peer: int) -> bool:
        return self._is_online[peer]

    def everybody(self) -> list[int]:
        return list(range(len(self.names)))

    def linked_neighbours(self, peer: int) -> list[PeerId]:
        links = self.wire.links[peer]
        return [name for name in self.directory.neighbours(peer) if self.index_of[name] in links]

    def round_of(self, peer: int) -> int:
        """Return a peer's current round, or its last one if it is offline."""
        return int(self.progress.rounds[peer])

    def _begin_all(self) -> None:
        """Start all waiting peers that are ready."""
        for peer in sorted(self._waiting):
            self._begin_if_ready(peer)

    def _begin_if_ready(self, peer: int) -> None:
        """Start a waiting peer if it knows enough members or resumes from a checkpoint."""
        needed = min(self.scenario.rounds.start_members, len(self.names))
        if peer in self._waiting and (self.round_of(peer) or self.directory.knows(peer) >= needed):
            self._waiting.remove(peer)
            self._count_waits(peer)
            self.protocol.begin(peer)

    def _count_waits(self, peer: int) -> None:
        """Count a peer's waits from now on, if they cost it a part of a variant's budget."""
        is_compared = self.scenario.variant and has_work_limit(self.scenario)
        if is_compared and self.learning.samples(peer) and not self.progress.is_done[peer]:
            self.waits.start(peer, self.queue.now)

    def _neighbours_changed(self, peer: int) -> None:
        if self._is_online[peer] and peer not in self.frozen:
            self.protocol.neighbours_changed(peer)
            if self.queue.now > 0.0:
                self._begin_if_ready(peer)

    # Actions of the timeline ----------------------------------------------------------------------------------------

    def start(self, peers: Iterable[int]) -> None:
        """Bring peers online, for the first time or from their checkpoints."""
        for peer in peers:
            if peer and self.scenario.variant == ONE_PLACE:
                continue
            if self._is_online[peer] or self.batteries.is_empty(peer):
                continue
            self._is_online[peer] = True
            self._waiting.add(peer)
            self.progress.count(peer, +1)
            self._note_arrival(peer)
            self.directory.start(peer)
            self.batteries.start(peer)
            self.protocol.start(peer)
            if self.queue.now > 0.0:
                self._begin_all()

        self._paths_changed(has_new=True)

    def _note_arrival(self, peer: int) -> None:
        """Count an arrival. A peer expects other members at its start, unless no other peer has ever been online."""
        self.counters["arrivals"] += 1
        self._founder = peer if self._founder is None else self._founder
        if peer != self._founder or self.isolation.alone_from > -math.inf:
            self.isolation = IsolationDetector(self.queue.now, expects_others=True)
        self._note_isolation()

    def _note_isolation(self) -> None:
        self.isolation.note(self.queue.now, others_train=self.progress.num_there > 1)

    def crash(self, peers: Iterable[int]) -> None:
        """Stop peers without a goodbye, as by kill -9 or a power cut."""
        self._go(peers, says_goodbye=False)

    def leave(self, peers: Iterable[int]) -> None:
        """Stop peers after a goodbye."""
        self._go(peers, says_goodbye=True)

    def _go(self, peers: Iterable[int], *, says_goodbye: bool) -> None:
        for peer in peers:
            if not self._is_online[peer]:
                continue
            if peer in self.frozen:
                self.frozen.end(peer)
            self._is_online[peer] = False
            self._waiting.discard(peer)
            self.progress.count(peer, -1)
            self._note_isolation()
            self.counters["departures" if says_goodbye else "crashes"] += 1
            self.protocol.stop(peer, says_goodbye=says_goodbye)
            self.directory.stop(peer, says_goodbye=says_goodbye)
            self.wire.stop(peer, says_goodbye=says_goodbye)
            self.batteries.stop(peer)
            self.workload.drop_steps(peer)
            self.waits.stop(peer, self.queue.now)
            self.watch.forget(peer)
        self._paths_changed(has_new=False)
        self.look_at_rounds()

    def freeze(self, peers: Iterable[int]) -> None:
        """Suspend peers, as by SIGSTOP."""
        for peer in peers:
            if self._is_online[peer] and peer not in self.frozen:
                self.counters["standstills"] += 1
                self.frozen.begin(peer)
                self.waits.stop(peer, self.queue.now)
                self.directory.mute(peer)
        self._paths_changed(has_new=False)

    def thaw(self, peers: Iterable[int]) -> None:
        """Resume frozen peers."""
        for peer in peers:
            if peer in self.frozen:
                self.frozen.end(peer)
                self._count_waits(peer)
                self.directory.unmute(peer)
                self.protocol.neighbours_changed(peer)
        self._paths_changed(has_new=False)
        self._dial_all()

    def partition(self, groups: Sequence[Iterable[int]]) -> None:
        """Separate the groups from each other. Peers in no group form one more group."""
        sides = [0] * len(self.names)
        for number, group in enumerate(groups, start=1):
            for peer in group:
                sides[peer] = number
        self.wire.partition(sides)
        self._dial_all()  # this may reconnect peers of an earlier partition

    def heal(self) -> None:
        """End the partition, and let neighbours dial each other again."""
        self.wire.partition(None)
        self._dial_all()

    def _dial_all(self) -> None:
        for peer in self.online():
            if peer not in self.frozen:
                self.protocol.dial(peer)

    def slow(self, peers: Iterable[int], factor: float) -> None:
        """Set the duration of these peers' local steps to `factor` times the initial one."""
        for peer in peers:
            self._slowness[peer] = factor
            self.steps_changed(peer)

    def lose(self, share: float) -> None:
        """Set the share of lost messages. A negative share restores the scenario's value."""
        self.wire.loss = self.scenario.links.loss if share < 0 else share

    def throttle(self, peers: Iterable[int], factor: float) -> None:
        """Set the capacity of these peers' access links to `factor` times the initial one."""
        for peer in peers:
            self.wire.set_capacity(
                peer, self.population.up_bytes_s[peer] * factor, self.population.down_bytes_s[peer] * factor
            )

    def forget_data(self, peers: Iterable[int]) -> None:
        """Remove the peers' training sets. They keep mixing and forwarding models."""
        for peer in peers:
            self.learning.forget_data(peer)
            self.waits.stop(peer, self.queue.now)
            self.counters["data_losses"] += 1
            self.steps_changed(peer)

    def attack(self, *, is_on: bool) -> Sequence[int]:
        """Let the attackers begin or end their attack, and return them."""
        if self.population.attackers and isinstance(self.learning, DeferredModels):
            self.learning.set_attack(is_on=is_on)
        return self.population.attackers

    def choose(self, who: ComponentSpec, number: int, *, among: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return the peers that a target selects for entry `number` of the timeline; by default among online peers."""
        is_whole = self.queue.now == 0.0 or among is not None
        graph = self._upkeep.network if is_whole else self._upkeep.struck(self.directory.graph)
        return self.population.hit_by(who, number, graph, self.online() if among is None else among, seed=self.seed)

    def split(self, how: str, shares: Sequence[float], number: int) -> list[tuple[int, ...]]:
        return self.population.parts(how, shares, number, seed=self.seed)

    def after(self, delay_s: float, verb: Callable[..., None], *args: object) -> None:
        self.queue.after(delay_s, verb, *args)

    def note(self, name: str, text: str, peers: Sequence[int] = (), for_s: float = 0.0) -> None:
        """Write an event into the record of the run."""
        now = self.queue.now
        ends_at_s = now + for_s if for_s else None
        self.events.append(EventRecord(at_s=now, name=name, text=text, peers=list(peers), ends_at_s=ends_at_s))

    def all_counters(self) -> Counter[str]:
        """Return the counters of the world, the wire and the cores."""
        counted = Counter(self.counters)
        counted.update(self.protocol.counters())
        counted.update(
            messages_sent=self.wire.num_messages,
            messages_lost=self.wire.num_lost,
            transfers_broken=self.wire.num_broken,
        )
        if self.population.has_nats:
            links = [(one, other) for one, others in enumerate(self.wire.links) for other in others if one < other]
            num_relayed = sum(self.population.needs_relay(*link) for link in links)
            counted.update(links_direct=len(links) - num_relayed, links_relayed=num_relayed)
        return counted

    # Calls from the protocol ----------------------------------------------------------------------------------------

    def training_time(self, peer: int, round: int) -> float:
        steps = self.learning.num_steps(peer, round // self.scenario.method.gossip_steps)  # `round` counts exchanges
        if not steps and self.scenario.variant == ALONE:  # it waits for no exchange, and must not stop the clock
            return self.scenario.rounds.deadline_s
        duration_s = self._time_of(steps, peer, round)
        self.batteries.train(peer, duration_s)
        self.workload.begin_steps(peer, self._gradients(peer, steps), duration_s)
        self.waits.begin_steps(peer, self.queue.now, duration_s)
        return duration_s

    def step_time(self, peer: int, round: int) -> float:
        """Return how long a local step of `round` takes, in seconds."""
        return self._time_of(1, peer, round)

    def _time_of(self, steps: int, peer: int, round: int) -> float:
        step_s = self._step_s
        if step_s is None:
            step_s = draw(self._step_time, self.seed, "step", peer, round)
        return self.step_units(peer, steps) * step_s * self._slowness[peer] / self.population.speed[peer]

    def step_units(self, peer: int, steps: int) -> float:
        usual = self.scenario.world.step_samples
        return self._gradients(peer, steps) / usual if usual else steps

    def _gradients(self, peer: int, steps: int) -> float:
        return self._passes * samples_in(steps, self.learning.samples(peer), self._batch_size)

    def punish(self, peer: int, culprit: int, kind: str) -> None:
        """Count a fault, and ban the link between the two peers for `BAN_S`."""
        self.counters[f"fault_{kind}"] += 1
        self.wire.ban(peer, culprit, BAN_S)
        self.queue.after(BAN_S, self.protocol.dial, peer)

    def when_round(self, round: int, action: Callable[[], None]) -> None:
        self._at_round.append((round, action))
        self._at_round.sort(key=lambda entry: entry[0])

    def on_round(self, action: Callable[[int], None]) -> None:
        """Call `action(round)` each time the median peer begins a round."""
        self._on_round.append(action)

    def round_done(self, peer: int, round: int) -> None:
        self.counters["node_rounds"] += 1
        self.progress.move(peer, round)
        self.check_done(peer)

    def check_done(self, peer: int) -> None:
        if not self.progress.is_done[peer] and self.protocol.is_done(peer):
            self.progress.end(peer)
            self.waits.stop(peer, self.queue.now)
        if self.progress.has_news:
            self.look_at_rounds()

    def all_in_round(self, round: int) -> None:
        self.progress.move_all(round, are_done=self.protocol.is_done(0))
        self.look_at_rounds()

    def look_at_rounds(self) -> None:
        while self.progress.follow_median(self._is_online):
            reached = self.progress.reached
            while self._at_round and self._at_round[0][0] <= reached:
                self.after(0.0, self._at_round.pop(0)[1])
            for action in self._on_round:
                self.queue.at(self.queue.now, action, reached)
        if self.progress.are_all_done:
            self.queue.at(self.queue.now, self._stop_if_done)

    def _stop_if_done(self) -> None:
        if self.progress.are_all_done:
            self.stop("rounds")

    @property
    def online_rounds(self) -> list[int]:
        return [self.round_of(peer) for peer in self.online()]
