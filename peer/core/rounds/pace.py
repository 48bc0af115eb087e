"""Fits a round of hops to the measured speeds: how many local steps it has, and which members are leaves.

    local steps, transfers ─▶ SpeedMeter ─ coarse Speeds ─▶ all members ─▶ Pace ─▶ steps and plan of a round

Only the receiver can time a transfer, so it reports the time to the sender (`Arrival`). A member's line is as fast as
the slower of its two directions.

All members compute the same steps and leaves from the same speeds. A new time of a transfer applies `NOTICE_ROUNDS`
later, so that all change their plan in the same round. Speeds never enter a weight, so a false one costs only time.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, NamedTuple

import msgspec

from aggregation.sites import Weighting
from aggregation.step_counts.pacing import Pacing
from peer.core.messages import PeerId
from peer.core.sources import Source
from topology.families.hops import Hops

WINDOW = 8  # measurements; load and shared lines only make one longer, so the shortest counts
CHANGE = 1.5  # the factor by which a time must differ from the published one to replace it
MIN_STEP_S, MIN_TRANSFER_S = 1e-4, 0.02  # shorter times count as these, because they vary with the load
NOTICE_ROUNDS = 2  # no member can be further ahead when it gets the news
SHORT_S = 1.0  # local steps of this length are not worth shortening
SHORT_EXCHANGE_S = 0.5  # an exchange of this length is not worth more steps
PATIENCE = 2.0  # a device may train this many times as long as the median one
MAX_STRIDE = 16.0  # usual steps that one step of a slow device replaces
MAX_PULL = 2.0  # such a step moves the swarm's model at most as far as this many steps of all sites together


class Speeds(msgspec.Struct, frozen=True):
    """The times that a member publishes. 0 means unknown."""

    step_s: Annotated[float, Source.SPEED] = 0.0  # of a local step
    transfer_s: Annotated[float, Source.SPEED] = 0.0  # of one model, alone on the member's line
    from_round: Annotated[int, Source.PUBLIC] = 0  # the first one in which `transfer_s` and `is_relayed` apply
    is_relayed: Annotated[bool, Source.SPEED] = False


class _Times:
    """The last `WINDOW` measurements. `shortest_s` is 0 without any, and otherwise at least `least_s`."""

    def __init__(self, least_s: float) -> None:
        self.shortest_s = 0.0
        self._least_s = least_s
        self._times_s: deque[float] = deque(maxlen=WINDOW)

    def note(self, time_s: float) -> None:
        loses_shortest = not self._times_s or self._times_s[0] <= self.shortest_s
        self._times_s.append(time_s)
        if loses_shortest or time_s < self.shortest_s:
            self.shortest_s = max(self._least_s, min(self._times_s))


class SpeedMeter:
    """Measures the speeds of this device."""

    def __init__(self) -> None:
        self._steps = _Times(MIN_STEP_S)
        self._uploads = _Times(MIN_TRANSFER_S)
        self._downloads = _Times(MIN_TRANSFER_S)
        self._published = Speeds()

    @property
    def step_s(self) -> float:
        return self._steps.shortest_s

    def note_steps(self, num_steps: int, took_s: float) -> None:
        if num_steps > 0:
            self._steps.note(took_s / num_steps)

    def note_transfer(self, took_s: float, *, is_upload: bool) -> None:
        (self._uploads if is_upload else self._downloads).note(took_s)

    def speeds(self, round: int, *, is_relayed: bool = False) -> Speeds:
        """Return the speeds to publish in `round`. They seldom change."""
        old = self._published
        transfer_s = _coarse(max(self._uploads.shortest_s, self._downloads.shortest_s), old.transfer_s)
        has_same_line = transfer_s == old.transfer_s and is_relayed == old.is_relayed
        from_round = old.from_round if has_same_line else round + NOTICE_ROUNDS
        self._published = Speeds(_coarse(self._steps.shortest_s, old.step_s), transfer_s, from_round, is_relayed)
        return self._published


def is_mostly_relayed(links: Sequence[bool]) -> bool:
    """Return whether a member counts as relayed. `links` is true for each neighbour that it reaches through a relay."""
    return 2 * sum(links) >= len(links) > 0


def _coarse(measured_s: float, published_s: float) -> float:
    """Return the published time while it is close, and otherwise the nearest power of √2."""
    if published_s / CHANGE <= measured_s <= published_s * CHANGE:
        return published_s
    return float(f"{2 ** (round(2 * math.log2(measured_s)) / 2):.3g}")


class Tempo(NamedTuple):
    """What all members agree on in one round. Times are 0 while they are unknown."""

    hosts: Mapping[PeerId, PeerId]  # of each leaf
    step_s: float  # of the median member
    slowest_step_s: float
    exchange_s: float


class _Lines(NamedTuple):
    """The part of a `Tempo` that follows from the members' lines."""

    hosts: Mapping[PeerId, PeerId]
    exchange_s: float


class Pace:
    """The published speeds of all members. `max_growth` and `has_leaves` are the swarm's settings.

    With `has_strides`, a slow device does fewer steps at a higher rate. `family` is None without hops, and only
    the steps of slow devices change then.
    """

    def __init__(self, family: Hops | None, *, max_growth: float, has_leaves: bool, has_strides: bool = True) -> None:
        self._family = family
        self._max_growth = max_growth
        self._has_leaves = has_leaves
        self._has_strides = has_strides
        self._speeds: dict[PeerId, deque[Speeds]] = {}  # the newest last
        self._members: Sequence[PeerId] = ()  # for which the following results are valid
        self._lines: dict[int, _Lines] = {}  # of the last rounds that were asked for
        self._steps_s: list[float] | None = None  # in rising order

    def note(self, member: PeerId, speeds: Speeds) -> None:
        """Record the speeds that a member has published. Only the results that they change are computed again."""
        if member not in self._speeds:
            self._speeds[member] = deque([Speeds()], maxlen=NOTICE_ROUNDS + 2)
        known = self._speeds[member]
        if speeds == known[-1]:
            return
        if speeds.step_s != known[-1].step_s:
            self._steps_s = None
        before = {round: _line_in(known, round) for round in self._lines}
        if speeds.from_round == known[-1].from_round:
            known.pop()
        known.append(speeds)
        self._lines = {round: one for round, one in self._lines.items() if _line_in(known, round) == before[round]}

    def keep_only(self, members: Sequence[PeerId]) -> None:
        self._speeds = {member: self._speeds[member] for member in members if member in self._speeds}

    def tempo(self, members: Sequence[PeerId], round: int) -> Tempo:
        if members is not self._members and members != self._members:
            self._lines = {}
            self._steps_s = None
        self._members = members
        if self._steps_s is None:
            published_s = (self._speeds[member][-1].step_s for member in members if member in self._speeds)
            self._steps_s = sorted(filter(None, published_s)) or [0.0]
        if round not in self._lines:
            self._lines = {other: one for other, one in self._lines.items() if abs(other - round) <= NOTICE_ROUNDS}
            self._lines[round] = self._lines_in(members, round)
        lines, steps_s = self._lines[round], self._steps_s
        return Tempo(lines.hosts, steps_s[len(steps_s) // 2], steps_s[-1], lines.exchange_s)

    def _lines_in(self, members: Sequence[PeerId], round: int) -> _Lines:
        if self._family is None:
            return _Lines({}, 0.0)
        lines = {member: _line_in(self._speeds.get(member, ()), round) for member in members}
        lines_s = {member: transfer_s for member, (transfer_s, _) in lines.items() if transfer_s}
        relayed = {member for member, (transfer_s, is_relayed) in lines.items() if transfer_s and is_relayed}
        hosts = self._family.hosts(len(members), lines_s, relayed) if self._has_leaves else {}
        return _Lines(hosts, self._family.exchange_s(len(members), lines_s, hosts))

    def paced(
        self, site: Weighting, tempo: Tempo, step_s: float, rows: Callable[[], Mapping[PeerId, int]]
    ) -> Weighting:
        """Return `site` with the steps of a device whose step takes `step_s`. `rows()` has the sizes of all sites.

        The steps do not grow if one step of any device outlasts the exchange, because all would wait for that device.
        """
        counts_by_rows = site.rows if site.cap else site.typical
        if self._max_growth == 1 and self._has_strides and not step_s:  # else all might wait long for this device
            return msgspec.structs.replace(site, pacing=Pacing(is_probe=True))
        if not self._max_growth or not tempo.step_s or not counts_by_rows:
            return site
        pacing = Pacing()
        if tempo.exchange_s > max(SHORT_EXCHANGE_S, tempo.slowest_step_s):
            pacing = Pacing(filling=math.ceil(tempo.exchange_s / tempo.step_s), growth=self._max_growth)
        if self._has_strides and step_s > PATIENCE * tempo.step_s:
            smallness = sum(map(site.counted, rows().values())) / site.counted(site.rows)
            slowness = max(1.0, min(step_s / (PATIENCE * tempo.step_s), MAX_PULL * smallness, MAX_STRIDE))
            affordable = int(max(SHORT_S, tempo.exchange_s) / step_s)
            pacing = msgspec.structs.replace(pacing, slowness=slowness, affordable=affordable)
        return msgspec.structs.replace(site, pacing=pacing)


def _line_in(published: Sequence[Speeds], round: int) -> tuple[float, bool]:
    """Return a member's `transfer_s` and `is_relayed` in a round."""
    due = next((speeds for speeds in reversed(published) if speeds.from_round <= round), Speeds())
    return due.transfer_s, due.is_relayed
