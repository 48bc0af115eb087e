"""When a device trains and exchanges, and with which peers beyond a fixed graph.

- `Partnering` draws partners for each round, and `Meetings` times random pairs.
- `Solitude` detects that a device is alone, and `EarlyStopping` that its rounds alone no longer help.
- `KeepingPace` holds back local steps when exchanges fall behind.
- `CommonProgress` detects that the swarm's model has stopped improving, and `Resting` then spaces out the rounds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from peer.core.exchange import APART, ExchangeCore, Phase
from peer.core.messages import PeerId
from peer.core.timing import UnitTime
from topology.clocks import PoissonClock
from topology.families import position
from topology.graph import Graph


class Partners(NamedTuple):
    """The peers whose models this device mixes in one round, and the peers that get its model."""

    senders: tuple[PeerId, ...]
    receivers: tuple[PeerId, ...]


class Partnering:
    """Chooses the partners when each round has a different graph.

    `drawn(round)` samples them from the known members (`topology.samplers`). A membership change alters the samples and
    reaches each device in a different round. The device then samples the current round again, unless all awaited models
    have arrived or are in transit.

    Other devices may still be waiting in an earlier round. So the next model also goes to the receivers of up to
    `APART` earlier exchanges that were resampled or skipped. The core repeats offers after a lost message or a
    reconnection (`exchange.OwedOffers`).
    """

    def __init__(self, drawn: Callable[[int], Partners]) -> None:
        self._drawn = drawn
        self._round = -1  # the last round that began
        self._first = 0  # first round whose receivers have had no offer

    def begin(self, core: ExchangeCore) -> Partners:
        """Return the partners of the round that `core` begins."""
        if core.round > self._round:
            self._first = max(self._first, self._round + 1)
            self._round = core.round
        return Partners(self._drawn(core.round).senders, self._receivers(core))

    def change(self, core: ExchangeCore, near: Sequence[PeerId]) -> Partners | None:
        """Return the partners for the rest of the round after a membership change, or None to keep them.

        `near` are the neighbours in the graph, which are offered the final model.
        """
        if core.phase is Phase.DONE:
            return Partners(core.neighbours, (*near, *core.linked()))
        self._first = 0
        if core.phase not in (Phase.TRAINING, Phase.GATHERING) or core.is_resting or core.is_merging:
            self._round = -1
            return None
        self._round = core.round
        kept = tuple(peer for peer in core.neighbours if core.gets_model_of(peer))
        has_all = kept and kept == core.neighbours
        senders = kept if has_all else kept + self._drawn(core.round).senders
        return Partners(senders, core.receivers + self._receivers(core))

    def _receivers(self, core: ExchangeCore) -> tuple[PeerId, ...]:
        """Return the receivers of the core's round, and those of earlier exchanges that have had no offer."""
        recent = range(max(self._first, core.round - APART), core.round + 1)
        rounds = (one for one in recent if not core.rests_in(one))
        return tuple(dict.fromkeys(peer for one in rounds for peer in self._drawn(one).receivers))


PURPOSE = "meetings"


class Meetings:
    """Decides when this device proposes a pairwise exchange, and to which neighbour.

    Each edge e has a Poisson clock with rate λ_e per unit of `time`. By default all rates are equal, with Σ_e λ_e =
    rate · n / 2, so `rate` is the mean number of meetings per device and unit. When a clock ticks, the end with the
    smaller id proposes. The clock follows that end's time, so a slow device meets less often.

    Source: [Boyd, Ghosh, Prabhakar & Shah 2006, Randomized gossip algorithms].
    """

    def __init__(self, own_id: PeerId, *, rate: float, seed: int, time: UnitTime) -> None:
        self.time = time
        self.own_id = own_id
        self._rate = rate
        self._seed = seed
        self._clocks: dict[PeerId, PoissonClock[PeerId]] = {}
        self._next: dict[PeerId, float] = {}  # next tick, in units
        self._graph: Graph[PeerId] = Graph({})

    def set_graph(self, graph: Graph[PeerId], now: float) -> None:
        """Use this graph with equal rates. If the graph is unchanged, its edges keep their rates."""
        if graph != self._graph:
            self._graph = graph
            alike = self._rate * len(graph) / 2 / max(1, len(graph.edges))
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


ABSENCE_S = 600.0  # enough for a reboot or an upgrade


class Solitude:
    """Decides whether a device is alone, so that its rounds need not wait for the deadline.

    A device is alone if it has never known another member that trains, or if none has trained for `ABSENCE_S`. A
    shorter absence does not count, because that member's models would be too old to mix when it reconnects.

    `expects_others` means that the device knows of members at its start. They count as offline since `now`.
    """

    def __init__(self, now: float, *, expects_others: bool) -> None:
        self.alone_from = now + ABSENCE_S if expects_others else -math.inf  # infinite while another member trains

    def note(self, now: float, *, others_train: bool) -> None:
        """Record a change of the members."""
        if others_train:
            self.alone_from = math.inf
        elif self.alone_from == math.inf:
            self.alone_from = now + ABSENCE_S

    def is_alone(self, now: float) -> bool:
        return now >= self.alone_from


PATIENCE_ALONE = 5  # rounds
PATIENCE_SHORT = 30  # short rounds


class EarlyStopping:
    """Detects that the metric has had no new best value for `PATIENCE_ALONE` rounds."""

    def __init__(self) -> None:
        self._best = -math.inf
        self._num_without = 0

    def round_ended(self, figure: float | None, rounds_without: int | None = None) -> None:
        """Record the metric after a round. None or NaN counts as no progress.

        `rounds_without` progress are known if the trainer keeps the best model. Its rounds are short.
        """
        if rounds_without is not None:
            self._num_without = 0 if rounds_without < PATIENCE_SHORT else self._num_without + 1
        elif figure is not None and figure > self._best + LEAST_RISE:
            self._best, self._num_without = figure, 0
        else:
            self._num_without += 1

    @property
    def improves(self) -> bool:
        return self._num_without < PATIENCE_ALONE


SOON_BEHIND, MOST_BEHIND = 2.0, 8.0
"""In exchanges. Random exchanges at 1.5 times the needed rate are seldom more than `MOST_BEHIND` behind."""


class KeepingPace:
    """Keeps local steps from running ahead of exchanges, for methods that would diverge (DADAO).

        behind ← behind + least        after each round of local steps
        behind ← max(0, behind − 1)    after each exchange, except one from an outdated copy
        a round may begin              if behind ≤ MOST_BEHIND and no running exchange is older than the last round
        the algorithm's time passes    only during local steps
        behind > SOON_BEHIND           starts extra exchanges, because a slow partner's edge clock is slow too

    `least` is the number of exchanges that the method needs per round. Its constants assume that exchanges take no
    time, which explains the third and fourth rule. Edge clocks keep running, so exchanges catch up when the network
    allows. Two exchanges from one copy count once, because a mean of three brings devices no closer than a mean of two.

    Without `is_needed`, nothing waits and the algorithm's time is `time`.

    Source: 2 χ₁ χ₂ ≤ 1 of [Nabli & Oyallon 2023, DADAO]. The handling of a network that is too slow is ours.
    """

    def __init__(self, own_id: PeerId, *, seed: int, time: UnitTime, is_needed: bool) -> None:
        self._own_id = own_id
        self._seed = seed
        self._time = time
        self._is_needed = is_needed
        self._least = 0.0
        self._behind = 0.0
        self._num_rounds = 0
        self._passed = 0.0  # units spent in finished rounds
        self._began_at: float | None = None  # start of the running round, in units
        self._last_began = -math.inf  # start of the newest round, in seconds

    def at(self, now: float) -> float:
        """Return the algorithm's time in units."""
        if not self._is_needed:
            return self._time.at(now)
        return self._passed + (0.0 if self._began_at is None else self._time.at(now) - self._began_at)

    def set_least(self, least: float) -> None:
        """Set the needed exchanges per round after a change of the graph. With 0, the device is not behind."""
        self._least = least
        if not least:
            self._behind = 0.0

    def may_begin(self, exchanges_since: float) -> bool:
        """Return whether a round may begin. `exchanges_since` is the start of the oldest running exchange."""
        return not self._is_needed or (self._behind <= MOST_BEHIND and exchanges_since >= self._last_began)

    def begins(self, now: float) -> None:
        self._began_at, self._last_began = self._time.at(now), now

    def trained(self, now: float) -> None:
        self._passed, self._began_at = self.at(now), None
        self._behind += self._least
        self._num_rounds += 1

    @property
    def is_behind(self) -> bool:
        """Whether extra exchanges are needed. Check this after each round of local steps."""
        return self._is_needed and self._behind > SOON_BEHIND

    def besides(self, neighbours: Sequence[PeerId]) -> list[PeerId]:
        """Choose partners for the extra exchanges among the linked neighbours."""
        if not neighbours:
            return []
        draw = partial(position, "besides", self._seed, self._own_id, self._num_rounds)
        return [neighbours[draw(k) % len(neighbours)] for k in range(math.ceil(self._behind - SOON_BEHIND))]

    def exchanged(self) -> None:
        """Count a committed exchange, if it was the first since its copy was made."""
        self._behind = max(0.0, self._behind - 1.0)


USUAL_PATIENCE = 200  # rounds without progress, if the settings give no number
SURELY = 3.0  # standard errors by which a trend must rise
LEAST_RISE = 0.0005  # 0.05 percentage points
EARLY = 5  # for this multiple of the patience, a falling loss counts as progress
LEAST_FIGURES = 15  # needed for a trend (members share a figure once a minute, which may be many rounds)


class CommonProgress:
    """Detects whether the swarm's shared metric still improves.

    Progress means that a line fitted to the last `patience` rounds rises clearly above the noise. So one lucky value
    neither proves nor hides progress. More patience reveals slower progress.
    """

    def __init__(self, patience: int) -> None:
        self._patience = patience or USUAL_PATIENCE
        self._figures: deque[tuple[int, float]] = deque()
        self._flat_since: int | None = None
        self._began: int | None = None

    def note(self, round: int, figure: float, jump: float = 0.0) -> None:
        """Record a value that was measured after `round`. It replaces values of that round and later ones.

        `jump` is the part of the change that is due to a different set of members, and so is not progress.
        """
        if jump:
            self._figures = deque((earlier, value + jump) for earlier, value in self._figures)
        figures = self._figures
        while figures and figures[-1][0] >= round:
            figures.pop()
        figures.append((round, figure))
        self._began = round if self._began is None else min(self._began, round)
        while len(figures) > LEAST_FIGURES and figures[1][0] <= round - self._patience:
            figures.popleft()
        is_known = len(figures) >= LEAST_FIGURES and figures[0][0] <= round - self._patience
        if not is_known or rises([value for _, value in figures], LEAST_RISE):
            self._flat_since = None
        elif self._flat_since is None:
            self._flat_since = figures[0][0]

    def begin_anew(self) -> None:
        """Discard all values, after a change of members, data or settings."""
        self._figures.clear()
        self._flat_since = self._began = None

    @property
    def is_measured(self) -> bool:
        return bool(self._figures)

    @property
    def is_early(self) -> bool:
        """Whether few rounds have passed since the last change of members, data or settings."""
        return self._began is None or self._figures[-1][0] - self._began < EARLY * self._patience

    @property
    def rounds_without(self) -> int:
        """The number of rounds without progress. It is 0 while the metric rises or has too few values."""
        return 0 if self._flat_since is None else self._figures[-1][0] - self._flat_since


def rises(figures: Sequence[float], least: float) -> bool:
    """Return whether the least-squares line rises significantly, and by more than `least` in total."""
    number = len(figures)
    if number < 3:
        return False
    mean, middle = math.fsum(figures) / number, (number - 1) / 2
    times = range(number)
    spread = number * (number * number - 1) / 12  # sum of squared deviations of the times
    slope = sum((time - middle) * figure for time, figure in zip(times, figures, strict=True)) / spread
    rest = sum((figure - mean - slope * (time - middle)) ** 2 for time, figure in zip(times, figures, strict=True))
    noise = math.sqrt(rest / (number - 2) / spread)
    return slope * number > least and slope > SURELY * noise


GROWTH = 1.5
LEAST_LOSS = 0.001  # share of the highest loss, because smaller gains continue for days while the model overfits
LEAST_PAUSE_S = 1.0  # the first pause if rounds have no interval


class Resting:
    """Spaces out the rounds once the model stops improving, to save power, traffic and disk.

    After `patience` rounds without progress, each pause is `GROWTH` times the last, up to `max_s`. Progress or a change
    of members, data or settings ends the pauses. A device that begins a round wakes its neighbours
    (`peer.learning.rounds`), so the swarm stays in step. This is the Trickle timer of RFC 6206, applied to rounds.

    The `common` metric decides, so all devices agree. Early on, a falling local loss also counts, because it shows slow
    learning long before the accuracy does. Later it shows only overfitting. Without a common metric, the local accuracy
    and loss decide.

    `is_private` means that the pauses must not reveal how good the model is on this device's data.
    """

    def __init__(
        self,
        *,
        patience: int,
        interval_s: float,
        max_s: float,
        common: CommonProgress | None = None,
        is_private: bool = False,
    ) -> None:
        self.is_private = is_private
        self._common = common
        self._interval_s, self._max_s = interval_s, max_s
        self._accuracies: deque[float] = deque(maxlen=patience)
        self._losses: deque[float] = deque(maxlen=patience)
        self._patience = patience
        self._num_rounds = 0  # since the last change
        self._scale = 0.0  # of the loss
        self.rest_s = 0.0  # from the start of one round to the next, or 0 for the normal interval

    def round_ended(self, accuracy: float | None, loss: float | None, rounds_without: int | None = None) -> None:
        """Record the metrics of a round. None or NaN means unknown.

        If the trainer keeps the best model, its `rounds_without` progress decide. They already cover all sites.
        """
        self._num_rounds += 1
        _note(self._accuracies, accuracy)
        _note(self._losses, None if loss is None else -loss)
        if self._losses:  # for a classifier the scale is at least 1, even if all losses here were smaller
            self._scale = max(self._scale, -self._losses[-1], 1.0 if self._accuracies else 0.0)
        if self._is_better() if rounds_without is None else min(rounds_without, self._num_rounds) < self._patience:
            self.rest_s = 0.0
        else:
            longer_s = GROWTH * max(self.rest_s, self._interval_s, LEAST_PAUSE_S)
            self.rest_s = min(self._max_s, longer_s)

    def _is_better(self) -> bool:
        """Return whether the model improves, or there are too few values to know."""
        loss_falls = rises(self._losses, LEAST_LOSS * self._scale)
        if self._common is not None and self._common.is_measured:
            return not self._common.rounds_without or (loss_falls and self._common.is_early)
        is_known = self._patience in (len(self._accuracies), len(self._losses))
        return not is_known or rises(self._accuracies, LEAST_RISE) or loss_falls

    def stir(self) -> None:
        """End the pauses and start measuring again, because something has changed."""
        if self._common is not None:
            self._common.begin_anew()
        self._accuracies.clear()
        self._losses.clear()
        self._num_rounds = 0
        self.rest_s = 0.0


def _note(figures: deque[float], figure: float | None) -> None:
    if figure is not None and math.isfinite(figure):
        figures.append(figure)
