"""Partners beyond a fixed graph: `PartnerSelector` draws them for each round, and `EdgeClocks` times random pairs."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from peer.core.messages import PeerId
from peer.core.rounds.delivery import MAX_DRIFT
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.timers import UnitTime
from topology.clocks import PoissonClock
from topology.graph import Graph


class Partners(NamedTuple):
    """The peers whose models this device mixes in one round, and the peers that get its model."""

    senders: tuple[PeerId, ...]
    receivers: tuple[PeerId, ...]


class PartnerSelector:
    """Chooses the partners when each round has a different graph.

    `drawn(step)` samples them from the known members (`topology.samplers`). A membership change alters the samples and
    reaches each device in a different round. The device then samples the current round again, unless all awaited models
    have arrived or are in transit.

    Other devices may still be waiting in an earlier round. So the next model also goes to the receivers of up to
    `MAX_DRIFT` earlier gossip steps that were resampled or skipped. The core repeats offers after a lost message or a
    reconnection (`delivery.OwedOffers`).
    """

    def __init__(self, drawn: Callable[[int], Partners]) -> None:
        self._drawn = drawn
        self._last = -1  # the last gossip step that began
        self._first = 0  # the first gossip step whose receivers have had no offer

    def begin(self, core: ExchangeCore) -> Partners:
        """Return the partners of the gossip step that `core` begins."""
        if core.gossip_step > self._last:
            self._first = max(self._first, self._last + 1)
            self._last = core.gossip_step
        return Partners(self._drawn(core.gossip_step).senders, self._receivers(core))

    def change(self, core: ExchangeCore, near: Sequence[PeerId]) -> Partners | None:
        """Return the partners for the rest of the round after a membership change, or None to keep them.

        `near` are the neighbours in the graph, which are offered the final model.
        """
        if core.phase is Phase.DONE:
            return Partners(core.neighbours, (*near, *core.linked()))
        self._first = 0
        if core.phase not in (Phase.TRAINING, Phase.GATHERING) or core.skips_exchange or core.is_merging:
            self._last = -1
            return None
        self._last = core.gossip_step
        kept = tuple(peer for peer in core.neighbours if core.gets_model_of(peer))
        has_all = kept and kept == core.neighbours
        senders = kept if has_all else kept + self._drawn(core.gossip_step).senders
        return Partners(senders, core.receivers + self._receivers(core))

    def _receivers(self, core: ExchangeCore) -> tuple[PeerId, ...]:
        """Return the receivers of the core's gossip step, and those of earlier ones that have had no offer."""
        recent = range(max(self._first, core.gossip_step - MAX_DRIFT), core.gossip_step + 1)
        steps = (one for one in recent if not core.schedule.skips_exchange(one))
        return tuple(dict.fromkeys(peer for one in steps for peer in self._drawn(one).receivers))


PURPOSE = "meetings"


class EdgeClocks:
    """Decides when this device proposes a pairwise exchange, and to which neighbour.

    Each edge e has a Poisson clock with rate λ_e per unit of `time`. By default all rates are equal, with Σ_e λ_e =
    rate · n / 2, so `rate` is the mean number of meetings per device and unit. When a clock ticks, the end with the
    smaller id proposes. The clock follows that end's time, so a slow device meets less often.

    Source: [Boyd, Ghosh, Prabhakar & Shah 2006, Randomized gossip algorithms].
    """

    def __init__(self, own_id: PeerId, *, rate: float, seed: int, time: UnitTime) -> None:
        self.time = time
        self.own_id = own_id
        self.rate = rate
        self._seed = seed
        self._clocks: dict[PeerId, PoissonClock[PeerId]] = {}
        self._next: dict[PeerId, float] = {}  # next tick, in units
        self._graph: Graph[PeerId] = Graph({})

    def set_graph(self, graph: Graph[PeerId], now: float) -> None:
        """Use this graph with equal rates. If the graph is unchanged, its edges keep their rates."""
        if graph != self._graph:
            self._graph = graph
            alike = self.rate * len(graph) / 2 / max(1, len(graph.edges))
            self.set_rates(dict.fromkeys(graph.edges, alike), now)

    def set_rates(self, rates: Mapping[tuple[PeerId, PeerId], float], now: float) -> None:
        """Set λ_e for each edge. An edge is the sorted pair of its ends."""
        clocks = {edge[1]: self._clock(edge, rate) for edge, rate in rates.items() if edge[0] == self.own_id}
        at = self.time.at(now)
        self._next = {
            peer: self._next[peer] if clock is self._clocks.get(peer) else clock.after(at)
            for peer, clock in clocks.items()
            if clock is not None
        }
        self._clocks = {peer: clock for peer, clock in clocks.items() if clock is not None}

    def _clock(self, edge: tuple[PeerId, PeerId], rate: float) -> PoissonClock[PeerId] | None:
        known = self._clocks.get(edge[1])
        if known is not None and known.rate == rate:
            return known
        return PoissonClock(rate, self._seed, edge, PURPOSE) if rate > 0 else None

    def get_timer(self) -> float | None:
        return self.time.when(min(self._next.values())) if self._next else None

    def due(self, now: float) -> list[PeerId]:
        """Return the neighbours whose clocks have ticked, earliest first."""
        at = self.time.at(now)
        due = sorted((time, peer) for peer, time in self._next.items() if self.time.when(time) <= now)
        for time, peer in due:
            self._next[peer] = self._clocks[peer].after(max(at, time))
        return [peer for _, peer in due]
