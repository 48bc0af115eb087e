"""The protocol `rounds` on the graph `hops` in the simulator: shells around `HopCore`.

The hops always follow the members that a peer knows, as in a daemon. So `topology.upkeep` does not change them.
Each peer measures its speeds, and all peers know the published ones at once.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property, partial

from aggregation.sites import UNWEIGHTED, Weighting
from netsim.virtual.exchanges.rounds import RoundPeer, RoundProtocol
from netsim.virtual.model_interface import version_of
from netsim.virtual.models.bases import BaseNames
from netsim.virtual.models.rounds import PlannedRounds
from netsim.virtual.sites import SiteSizes
from netsim.virtual.world_access import WorldAccess
from peer.config.features import pace_of
from peer.config.protocols import Rounds
from peer.config.sites import site_rule
from peer.core.messages import FileHeader, FileRequest, Message, PeerId, Working
from peer.core.rounds.deltas import base_is_coming
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.hops import HopCore
from peer.core.rounds.pace import Pace, SpeedMeter, Tempo, is_mostly_relayed
from peer.core.rounds.snapshots import ExchangeConfig, RoundReady
from topology.families.hops import Hops
from topology.hashing import position


class _Paced(dict[Weighting, Weighting]):
    """The results of `paced` in one round. `functools.cache` takes longer to set up than a round saves."""

    def __init__(self, paced: Callable[[Weighting], Weighting]) -> None:
        self._paced = paced

    def __missing__(self, site: Weighting) -> Weighting:
        return self.setdefault(site, self._paced(site))


class HopPeer(RoundPeer):
    """The shell of one peer."""

    __slots__ = ("_delayed", "_hosts", "_is_relayed", "_meter", "_steps_ahead_s")
    protocol: HopProtocol

    def __init__(self, protocol: HopProtocol, index: int, config: ExchangeConfig, interval_s: float) -> None:
        super().__init__(protocol, index, config, interval_s)
        self._hosts: Mapping[PeerId, PeerId] = {}  # of the leaves in the newest plan
        self._delayed: list[tuple[int, FileRequest]] = []  # until the next mix gives their base
        self._meter = SpeedMeter()  # outlasts a crash, as a daemon's published speeds do
        self._steps_ahead_s = 0.0  # the time of the local steps that began during an exchange
        population = self.world.population
        others = (other for other in range(len(population.names)) if other != index) if population.has_nats else ()
        self._is_relayed = is_mostly_relayed([population.needs_relay(index, other) for other in others])

    def make_core(self) -> HopCore:
        protocol = self.protocol
        self._interval_s = self.world.scenario.rounds.interval_s / protocol.num_pieces
        return HopCore(
            replace(self._config, whole_bytes=protocol.whole_bytes),
            first_gossip_step=self._gossip_step,
            is_authentic=self._is_authentic,
            rng=self.rng,
            site=partial(protocol.weighting, self.index),
            rows=protocol.rows,
            meter=None if protocol.pace is None else self._meter,
            lead=self._lead,
            members=self._members,
        )

    def receive(self, sender: int, message: Message) -> None:
        if type(message) is Working and self._is_training and self.core is not None:  # the core only records it
            self.core.receive_message(message, self.world.names[sender], self.world.queue.now)
        else:
            super().receive(sender, message)

    def stop(self) -> None:
        super().stop()
        self._ahead_at, self._steps_ahead_s = None, 0.0
        self._delayed.clear()

    def send(self, to: int, message: Message) -> None:
        if type(message) is FileRequest and self.protocol.bases is not None and self._base_is_coming(to):
            self._delayed.append((to, message))
        else:
            super().send(to, message)

    def _base_is_coming(self, author: int) -> bool:
        core, name = self.core, self.world.names[author]
        if not isinstance(core, HopCore) or (feed := core.delivery.feeds.of.get(name)) is None or feed.current is None:
            return False
        return base_is_coming(core, name, feed.current.round)

    def lacks_bytes(self, provider: int, model: FileHeader) -> int:
        bases = self.protocol.bases
        change_bytes = None if bases is None else bases.change_bytes(self.index, version_of(model.sha256))
        if change_bytes is not None and self.core is not None:
            self.core.delivery.counts.changes_received += 1
        return change_bytes or super().lacks_bytes(provider, model)

    def take_neighbours(self) -> None:
        if isinstance(self.core, HopCore):
            self._set_plan(self.core)
            self.act(self.world.queue.now)

    def _set_plan(self, core: HopCore) -> None:
        world, pace = self.world, self.protocol.pace
        members = world.directory.view(self.index)
        self._hosts = {} if pace is None else pace.tempo(members, core.round).hosts
        plan = self.protocol.family.plan(members, world.seed, self.name, self._hosts)
        core.set_plan(plan, world.queue.now)
        for other in plan.neighbours:
            world.wire.connect(self.index, world.index_of[other])

    def _follow_speeds(self, core: HopCore, pace: Pace) -> Tempo:
        """Publish the local speeds, and follow a change of the leaves."""
        self._publish_speeds()
        tempo = pace.tempo(self.world.directory.view(self.index), core.round)
        if tempo.hosts != self._hosts:
            self._set_plan(core)
        return tempo

    def _begin_round(self) -> None:
        core, pace = self.core, self.protocol.pace
        if isinstance(core, HopCore) and pace is not None and core.phase is Phase.TRAINING and not core.hop:
            tempo = self._follow_speeds(core, pace)
            paced = partial(pace.paced, tempo=tempo, step_s=self._meter.step_s, rows=self.protocol.rows)
            self.world.paces[self.index] = _Paced(paced).__getitem__
        super()._begin_round()

    def _trained(self) -> None:
        core, pace, world = self.core, self.protocol.pace, self.world
        if isinstance(core, HopCore) and pace is not None and not core.hop:
            steps = world.learning.num_steps(self.index, core.round)
            self._meter.note_steps(steps, self._steps_ahead_s or world.queue.now - self._began_at)
            self._follow_speeds(core, pace)
        if self.protocol.num_pieces > 1 and core is not None and core.has_local_steps:
            world.learning.train(self.index, core.round)  # a round without steps also sends the earlier ones
        super()._trained()

    def _begin_steps(self, core: ExchangeCore, now: float) -> None:
        """With pieces, start the next local steps in the first hop."""
        if self.protocol.num_pieces > 1 and core.has_local_steps_next and self._ahead_at is None:
            self._steps_ahead_s = self.world.training_time(self.index, core.gossip_step + 1)
            self._ahead_at = now + self._steps_ahead_s

    def _exchange(self, core: ExchangeCore, now: float) -> None:
        if core.hop == 0:  # so that the retries of one round do not change the jitter of later ones
            self.rng.state = position(self.world.seed, self.name, self.life, core.round)
        super()._exchange(core, now)

    def _mix(self, core: ExchangeCore, ready: RoundReady, now: float) -> None:
        self._publish_speeds()
        super()._mix(core, ready, now)
        delayed, self._delayed = self._delayed, []
        for to, request in delayed:
            self.send(to, request)

    def _publish_speeds(self) -> None:
        if self.protocol.pace is not None:
            self.protocol.pace.note(self.name, self._meter.speeds(self.round, is_relayed=self._is_relayed))

    def _count(self, core: ExchangeCore, ready: RoundReady) -> None:
        """Count which models of online neighbours are in the mean, at the end of a round."""
        assert isinstance(core, HopCore)
        if not core.has_hops:
            super()._count(core, ready)
        elif not ready.has_more_hops:
            self._count_arrived(core, set(core.neighbours) - core.missing)


class HopProtocol(RoundProtocol):
    """All peers of a world."""

    def __init__(self, world: WorldAccess, protocol: Rounds, family: Hops) -> None:
        super().__init__(world, protocol)
        self.family = family
        self.pace = pace_of(world.scenario)
        world.watch.in_step = True
        rule = site_rule(world.scenario)
        self._sites = None if rule is None else SiteSizes(world, rule, self._online)
        world.directory.view_changed = self._view_changed

    def _new_peer(self, index: int, interval_s: float, *, overlaps: bool) -> RoundPeer:  # noqa: ARG002  hops allow none
        return HopPeer(self, index, self._config, interval_s)

    def start(self, peer: int) -> None:
        """Start a peer, and link it to all that still count it as a neighbour. Not every source is mutual."""
        super().start(peer)
        name = self.world.names[peer]
        for other in self.peers if self.peers[peer].life > 1 else ():
            if other.core is not None and name in other.core.neighbours:
                self.world.wire.connect(other.index, peer)

    @cached_property
    def bases(self) -> BaseNames | None:
        """The bases of all peers, if they send changes."""
        learning = self.world.learning
        return learning.bases if isinstance(learning, PlannedRounds) else None

    @cached_property
    def num_pieces(self) -> int:
        learning = self.world.learning
        return learning.turns.count if isinstance(learning, PlannedRounds) else 1

    @property
    def whole_bytes(self) -> int:
        """As in `ExchangeConfig`."""
        learning = self.world.learning
        if not isinstance(learning, PlannedRounds) or not learning.turns.has_pieces:
            return 0
        return 2 * sum(piece.space.width for piece in learning.turns.pieces)

    def _online(self) -> list[int]:
        return [peer.index for peer in self.peers if peer.is_online]

    def rows(self) -> dict[PeerId, int]:
        return {self.world.names[peer]: self.world.learning.samples(peer) for peer in self._online()}

    def weighting(self, peer: int) -> Weighting:
        return UNWEIGHTED if self._sites is None else self._sites.weighting(peer)

    def _view_changed(self, peer: int) -> None:
        super()._view_changed(peer)
        self.world.queue.after(0.0, self.peers[peer].take_neighbours, owner=peer)  # waits while the peer is frozen
