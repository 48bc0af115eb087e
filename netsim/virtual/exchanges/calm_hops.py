"""Plays the *calm* rounds of hops without the cores, because these have nothing to decide there.

In a calm round, each peer gets every sum from its first source. The time of a sum then follows from the latencies:

    requested and published ──offer──▶ a free download ──file request──▶ a free upload ──transfer──▶ arrived

Models, times and transfers are those of `HopCore` (tests/netsim/conformance/test_calm_hops.py). The small messages are
counted but not built, and no request is repeated. The cores still get the reports of work, so they can play any round.

`CalmProtocol` predicts from the last rounds whether the next one is calm. If a core would have decided otherwise in it,
`NotCalmError` ends the run. The caller then repeats the run with the cores, so a wrong prediction costs only time.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain

import msgspec

from netsim.events import registry as happenings
from netsim.scenario.reading import graph_moves
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.exchanges.hops import HopPeer, HopProtocol
from netsim.virtual.exchanges.rounds import BOUNDS
from netsim.virtual.model_interface import ReceivedSlot, Version, version_of
from netsim.virtual.world_access import WorldAccess
from peer.config.protocols import Rounds
from peer.core.messages import Arrival, FileHeader, FileRequest, PeerId, SumOffer, SumRequest
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.hops import HopCore
from peer.core.rounds.snapshots import ExchangeConfig, RoundReady
from topology.families.hops import Hops, Part

MARGIN = 3.0  # a calm exchange must have room for this many times the duration of an earlier one
COUNTERS = ("offers_sent", "offers_received", "requests_sent", "models_served", "models_received", "models_admitted")


class NotCalmError(Exception):
    """A round was played as calm, but the cores might have played it differently."""


def may_be_calm(scenario: Scenario) -> bool:
    """Return whether rounds wait for all sums, and only the built-in events of the timeline can disturb them."""
    return (
        scenario.rounds.quorum == 1
        and scenario.rounds.interval_s <= scenario.rounds.deadline_s / 3  # no report of work expires in a pause
        and scenario.world.membership == "directory"
        and (scenario.churn, scenario.battery.who, scenario.attack.attack, scenario.links.jitter_s) == (None,) * 4
        and all(happenings.is_builtin(one.event.name) for one in scenario.timeline)
        and not graph_moves(scenario)
    )


class _Slots:
    """Starts at most `count` actions at once, in the order of their arrival."""

    def __init__(self, count: int) -> None:
        self._num_free = count
        self._waiting: deque[Callable[[], None]] = deque()

    def join(self, start: Callable[[], None]) -> None:
        if self._num_free:
            self._num_free -= 1
            start()
        else:
            self._waiting.append(start)

    def leave(self) -> None:
        if self._waiting:
            self._waiting.popleft()()
        else:
            self._num_free += 1


class _Sum(msgspec.Struct, frozen=True):
    """The sum that a peer publishes before one hop."""

    version: Version
    size_bytes: int
    weight: float
    header: tuple[int, int, int, int]  # steps, degree, samples and seq


_NO_SUM = _Sum(0, 0, 0.0, (0, 0, 0, 0))


class _Fetch:
    """Brings the sum of one part to `receiver`, once in each round. Its `hop` has `num_sharing` parts."""

    def __init__(self, receiver: CalmPeer, hop: int, part: Part[PeerId], num_sharing: int) -> None:
        world = receiver.world
        self.source = source = receiver.protocol.peers[world.index_of[part.sources[0]]]
        self.hop = hop
        self.most_models = part.most_models
        self.sum = _NO_SUM
        self._receiver = receiver
        self._num_sharing = num_sharing
        self._queue, self._wire, self._learning = world.queue, world.wire, world.learning
        self._latency_s = world.wire.latency_s(source.index, receiver.index)
        self._is_timed = receiver.protocol.pace is not None
        self._is_mutual = receiver.name in source.neighbours
        self._sent = (SumRequest, FileRequest, Arrival) if self._is_timed else (SumRequest, FileRequest)
        self._offered_at = 0.0

    def offer(self, offered: _Sum) -> None:
        """Begin with a sum that is both published and requested."""
        self.sum = offered
        self._offered_at = max(self._receiver.requested_at + self._latency_s, self._queue.now) + self._latency_s
        if (downloads := self._receiver.downloads) is None:
            self._queue.at(self._offered_at + self._latency_s, self._serve)
        else:
            self._queue.at(self._offered_at, downloads.join, partial(self._queue.after, self._latency_s, self._serve))

    def _serve(self) -> None:
        self.source.check_kept(self.sum.version)
        self._learning.hold(self.sum.version)
        self.source.uploads.join(self._transfer)

    def _transfer(self) -> None:
        self._wire.transfer(self.source.index, self._receiver.index, self.sum.size_bytes, self._arrive)

    def _arrive(self, has_arrived: bool) -> None:
        assert has_arrived
        source, receiver, now = self.source, self._receiver, self._queue.now
        self._wire.count(receiver.index, source.index, *self._sent)
        self._wire.count(source.index, receiver.index, SumOffer)
        source.uploads.leave()
        if receiver.downloads is not None:
            receiver.downloads.leave()
        if self._is_timed:
            alone_s = (now - self._offered_at) / self._num_sharing
            receiver.meter.note_transfer(alone_s, is_upload=False)
            if self._is_mutual:
                self._queue.at(now + self._latency_s, self._note_upload, alone_s)
        receiver.note_arrival(self.hop)

    def _note_upload(self, alone_s: float) -> None:
        self.source.meter.note_transfer(alone_s, is_upload=True)


class _Round:
    """One round of all peers, from the end of the first local steps. Sums and requests are by peer and hop."""

    def __init__(self, now: float, num_peers: int, *, is_calm: bool) -> None:
        self.is_calm = is_calm
        self.began_at = self.ended_at = now
        self.num_open = num_peers  # that do not have the mean of all yet
        self._sums: dict[tuple[int, int], _Sum] = {}
        self._requests: defaultdict[tuple[int, int], list[_Fetch]] = defaultdict(list)

    def request(self, fetch: _Fetch) -> None:
        key = fetch.source.index, fetch.hop
        if key in self._sums:
            fetch.offer(self._sums[key])
        else:
            self._requests[key].append(fetch)

    def publish(self, peer: int, hop: int, new: _Sum) -> None:
        self._sums[peer, hop] = new
        for fetch in self._requests.pop((peer, hop), ()):
            fetch.offer(new)


class CalmPeer(HopPeer):
    """The shell of one peer. In a calm round, its core stays in the phase TRAINING."""

    __slots__ = ("_cap", "_fetches", "_hop", "_num_due", "_weight", "downloads", "requested_at", "uploads")
    protocol: CalmProtocol

    def __init__(self, protocol: CalmProtocol, index: int, config: ExchangeConfig, interval_s: float) -> None:
        super().__init__(protocol, index, config, interval_s)
        self.uploads = _Slots(BOUNDS.num_places)
        self.downloads: _Slots | None = None  # if a round has more sums than a core requests at once
        self.requested_at = 0.0
        self._fetches: list[list[_Fetch]] = []  # of each hop, until the core plays a round
        self._num_due: list[int] = []  # the sums that each hop still lacks, during a calm round
        self._hop = 0
        self._weight = 0.0  # of the models in the local sum
        self._cap = 1.0  # of the weight of one model

    @property
    def _core(self) -> HopCore:
        assert isinstance(self.core, HopCore)
        return self.core

    @property
    def neighbours(self) -> tuple[PeerId, ...]:
        return self._core.neighbours

    def is_settled(self, num_online: int) -> bool:
        """Return whether this peer has a plan with all online peers and no leaves, and good links to its sources."""
        core, wire = self._core, self.world.wire
        if self._hosts or not core.has_hops or len(core.plan.members) != num_online or not core.hears_all_sources():
            return False
        others = [self.world.index_of[name] for name in core.neighbours]
        if core.neighbours != core.plan.neighbours or not wire.links[self.index].issuperset(others):
            return False
        return all(wire.latency_s(self.index, other) < self._config.report_every_s for other in others)

    def check_kept(self, version: Version) -> None:
        if version not in self._own:
            raise NotCalmError("a sum was dropped before its request arrived")

    def late_by(self, now: float) -> float:
        return 0.0 if self._num_due else super().late_by(now)  # `CalmProtocol` limits the time of a calm round

    def _set_plan(self, core: HopCore) -> None:
        self.protocol.note_new_plan(core.round)
        super()._set_plan(core)

    def _upload(self, to: int, model: FileHeader) -> None:
        self.check_kept(version_of(model.sha256))  # the core does not know that calm sums have displaced its own
        super()._upload(to, model)

    def _exchange(self, core: ExchangeCore, now: float) -> None:
        if core.hop or not self.protocol.is_calm(core.round):
            self._fetches = []
            super()._exchange(core, now)
            return
        site = self.protocol.weighting(self.index)
        self._weight = site.counted(self.world.learning.samples(self.index))
        self._cap = site.cap or 1.0
        self._hop = 0
        self._publish_sum(core)
        self._request_sums(self._core, now)

    def _request_sums(self, core: HopCore, now: float) -> None:
        if not self._fetches:
            self._plan_fetches(core)
        self.requested_at = now
        self._num_due = list(map(len, self._fetches))
        oldest = self.round - max(1, self._config.max_age_rounds)
        for fetch in chain.from_iterable(self._fetches):
            if core.round_of(fetch.source.name) < oldest:
                raise NotCalmError("a source seems to lag")
            self.protocol.rounds[self.round].request(fetch)

    def _plan_fetches(self, core: HopCore) -> None:
        hops, most = core.plan.hops, self._config.max_requests
        self._fetches = [[_Fetch(self, hop, part, len(parts)) for part in parts] for hop, parts in enumerate(hops)]
        self.downloads = _Slots(most) if sum(map(len, hops)) > most else None

    def _publish_sum(self, core: ExchangeCore) -> None:
        learning, version = self.world.learning, self._take_snapshot(core)
        header = self.steps_done, self._degree, learning.samples(self.index), self._seq
        new = _Sum(version, learning.size_of(version), self._weight, header)
        self.protocol.rounds[self.round].publish(self.index, self._hop, new)

    def note_arrival(self, hop: int) -> None:
        """Count a sum of `hop`, and mix the next hops as far as their sums have arrived."""
        self._num_due[hop] -= 1
        if not self._num_due[self._hop]:
            self._publish_speeds()
        while self._num_due and not self._num_due[self._hop]:
            self._mix_sums(self._core, self.world.queue.now)

    def _mix_sums(self, core: HopCore, now: float) -> None:
        if not self._hop and core.round_to_catch_up(now) is not None:
            raise NotCalmError("a peer would catch up")
        learning, received = self.world.learning, self._weigh(self._fetches[self._hop])
        self._hop += 1
        is_last = self._hop == len(self._fetches)
        learning.mix(self.index, self.round, self._degree, received, last=is_last, catching_up=False)
        for slot in received:
            learning.release(slot.version)
        if is_last:
            self._end_calm_round(core, now)
        else:
            self._publish_sum(core)

    def _weigh(self, fetches: list[_Fetch]) -> list[ReceivedSlot]:
        """Add the weights of the fetched sums to the local one, and return the sums with their shares."""
        weights = {fetch: min(fetch.sum.weight, self._cap * fetch.most_models) for fetch in fetches}
        self._weight += sum(weights.values())
        received = []
        for fetch, weight in weights.items():
            share = weight / self._weight if self._weight else 1 / len(fetches)
            received.append(ReceivedSlot(fetch.source.index, fetch.sum.version, 0, *fetch.sum.header, share))
        return sorted(received)

    def _end_calm_round(self, core: HopCore, now: float) -> None:
        self.protocol.num_calm_sums += sum(map(len, self._fetches))
        self._num_due = []
        self._is_training = False
        self._count_arrived(core, set(core.neighbours))
        core.rest()
        ready = core.next_event()
        assert isinstance(ready, RoundReady)
        self.protocol.note_end(ready, is_whole=True)
        self._mixed(core, ready, now)
        self.act(now)

    def _mix(self, core: ExchangeCore, ready: RoundReady, now: float) -> None:
        if not ready.has_more_hops:
            self.protocol.note_end(ready, is_whole=not self._core.missing)
        super()._mix(core, ready, now)


class CalmProtocol(HopProtocol):
    """All peers of a world whose scenario `may_be_calm`."""

    peers: Sequence[CalmPeer]

    def __init__(self, world: WorldAccess, protocol: Rounds, family: Hops) -> None:
        super().__init__(world, protocol, family)
        self.rounds: dict[int, _Round] = {}  # the newest ones
        self.num_calm_sums = 0
        self._newest = -1
        self._unsettled_at = 0.0  # the last time that a plan changed, or a peer missed a model

    def _new_peer(self, index: int, interval_s: float, *, overlaps: bool) -> CalmPeer:  # noqa: ARG002  hops allow none
        return CalmPeer(self, index, self._config, interval_s)

    def counters(self) -> Counter[str]:
        counted = super().counters()
        counted.update(dict.fromkeys(COUNTERS if self.num_calm_sums else (), self.num_calm_sums))
        return counted

    def is_calm(self, round: int) -> bool:
        """Return how all peers play `round`. The first peer that has done its local steps decides it."""
        if round > self._newest:
            self._newest = round
            self.rounds = {number: one for number, one in self.rounds.items() if number >= round - 2}
            self.rounds[round] = self._predict(round)
        return round in self.rounds and self.rounds[round].is_calm

    def _predict(self, round: int) -> _Round:
        """Judge a round by the one before the last, which all peers must have ended."""
        world, config, now = self.world, self._config, self.world.queue.now
        online, earlier = self._online(), self.rounds.get(round - 2)
        if earlier is None or earlier.num_open or earlier.began_at <= self._unsettled_at:
            return _Round(now, len(online), is_calm=False)
        timeout_s = min(config.max_wait_s + config.deadline_s, config.request_timeout_s)
        ends_by = min(now + timeout_s, world.next_event_at(earlier.began_at, round + 1))
        is_calm = (
            now + MARGIN * (earlier.ended_at - earlier.began_at) < ends_by
            and not world.wire.loss
            and (self.pace is None or not self.pace.tempo(world.directory.view(online[0]), round).hosts)
            and (earlier.is_calm or all(self.peers[peer].is_settled(len(online)) for peer in online))
        )
        new = _Round(now, len(online), is_calm=is_calm)
        if is_calm:
            world.queue.at(math.nextafter(ends_by, 0.0), _check_ended, new, "it lasts until a timeout or an event")
        return new

    def note_end(self, ready: RoundReady, *, is_whole: bool) -> None:
        """Record that a peer ends a round. It `is_whole` if the mean lacks no model."""
        if is_whole and ready.next_round == ready.round + 1 and ready.round in self.rounds:
            self.rounds[ready.round].num_open -= 1
            self.rounds[ready.round].ended_at = self.world.queue.now
        else:
            self._unsettle(ready.round, "a peer has missed a model")

    def note_new_plan(self, round: int) -> None:
        """Record that a peer in `round` gets a new plan."""
        self._unsettle(round, "a plan has changed")

    def _unsettle(self, round: int, cause: str) -> None:
        self._unsettled_at = self.world.queue.now
        for number, one in self.rounds.items():
            if number >= round:
                _check_ended(one, cause)


def _check_ended(round: _Round, cause: str) -> None:
    if round.is_calm and round.num_open:
        raise NotCalmError(cause)
