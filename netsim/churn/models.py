"""The built-in churn models: sessions of random length, and a daily cycle."""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from itertools import accumulate
from math import cos, isfinite, pi, sin, sqrt
from typing import Annotated, Any, Literal

import msgspec

from aggregation.errors import build_nested
from netsim.churn.base import AnyPopulation, Session
from netsim.distributions import Distribution, draw, uniform_of
from netsim.distributions import registry as distributions
from topology.errors import BadParameterError, ComponentError
from topology.parameters import Parameters

SHORTEST_MEAN_S = 1e-3

SessionTable = Annotated[
    dict[str, Any],
    msgspec.Meta(
        description="Length of each session in seconds: a distribution with a mean of 0.001 or more, e.g. { name = "
        '"exponential", mean = 600 }. Longer: fewer changes, more peers online.'
    ),
]
AbsenceTable = Annotated[
    dict[str, Any],
    msgspec.Meta(
        description="Time offline between two sessions in seconds: a distribution with a mean of 0.001 or more. "
        "Longer: fewer changes, fewer peers online."
    ),
]
Start = Annotated[
    Literal["present", "settled"],
    msgspec.Meta(
        description="State at 0 s. present: every peer begins a session. settled: the steady state, in which some "
        "peers are online and some are offline."
    ),
]


def durations(table: Mapping[str, Any], setting: str) -> Distribution:
    """Build the distribution of seconds for the setting `setting`.

    Raises `BadParameterError`, which names the setting.
    """
    try:
        found = build_nested(distributions, table)
    except ComponentError as error:
        raise BadParameterError(f"{setting}: {error}") from None
    if not found.mean >= SHORTEST_MEAN_S:
        raise BadParameterError(f"{setting}: expected a mean of {SHORTEST_MEAN_S:g} s or more, got {found.mean:g} s")
    return found


_HALVINGS = 53
_CELLS_PER_HALVING = 8
_NODES = tuple(  # of three points on [0, 1], and their weights: exact for polynomials up to degree 5
    (0.5 + 0.5 * x, weight) for x, weight in ((-sqrt(0.6), 5 / 18), (0.0, 8 / 18), (sqrt(0.6), 5 / 18))
)


class Residual:
    """The distribution of the time that remains of a duration X at a random moment.

    A random moment falls into long durations more often. That duration X* has the density x f(x) / E X. The remainder
    is U · X* with U uniform, and has the density P(X > x) / E X [Ross 1996, Stochastic Processes, §3.4 and §3.5]. X* =
    Q(w), where Q is the quantile function of X and the Lorenz curve at w is uniform:

        L(w) = ∫₀ʷ Q(u) du / E X

    L is tabulated by Gauss–Legendre quadrature, and Q is linear within a cell. Cells halve towards both ends of (0, 1)
    and stop where `uniform_of` stops, so no draw exceeds the longest possible duration. `mean_s` is the mean over that
    range. Cost: 2,500 quantiles once, then two hashes and a bisection for each draw.
    """

    def __init__(self, durations: Distribution) -> None:
        self._quantile = durations.quantile
        self._edges = list(_edges())
        parts = [
            sum(weight * self._quantile(low + x * (high - low)) for x, weight in _NODES) * (high - low)
            for low, high in zip(self._edges, self._edges[1:], strict=False)
        ]
        self._areas = [0.0, *accumulate(parts)]
        self.mean_s = self._areas[-1]

    def draw(self, seed: int, *names: int | str) -> float:
        """Return the draw that belongs to a seed and a tuple of names and numbers."""
        return uniform_of(seed, "age", *names) * self.biased(uniform_of(seed, "which", *names))

    def biased(self, share: float) -> float:
        """Return X* = Q(w) for L(w) = `share`."""
        area = share * self.mean_s
        cell = min(bisect_right(self._areas, area), len(self._areas) - 1) - 1
        low, high = self._edges[cell], self._edges[cell + 1]
        q_low, q_high = self._quantile(low), self._quantile(high)
        width = self._areas[cell + 1] - self._areas[cell]
        part = (area - self._areas[cell]) / width if width else 1.0
        # With Q linear, the area up to x in [0, 1] is q_low·x + (q_high − q_low)·x²/2. Solve that for x.
        x = part * (q_low + q_high) / (q_low + sqrt(q_low**2 + part * (q_high**2 - q_low**2))) if q_high else part
        return q_low + x * (q_high - q_low)


def _edges() -> list[float]:
    halves = range(_HALVINGS, 1, -1)
    below = [2.0**-k * (1 + i / _CELLS_PER_HALVING) for k in halves for i in range(_CELLS_PER_HALVING)]
    return [*below, 0.5, *(1 - u for u in reversed(below))]


class Renewal(AnyPopulation):
    """Sessions and absences alternate, and their lengths are independent.

        online, offline, online, …  of lengths S₀, A₁, S₁, A₂, …;   share of time online → E S / (E S + E A)

    This is an alternating renewal process. With a settled start it is stationary: a peer is online at 0 s with the
    probability above, and the rest of that session or absence has the density P(X > x) / E X. That needs finite means.
    Cost of a session: two hashes.
    Source: [Yao, Leonard, Wang & Loguinov 2006, Modeling Heterogeneous User Churn and Local Resilience of Unstructured
    P2P Networks]; the share of time by the renewal reward theorem [Ross 1996, Stochastic Processes, §3.6].
    """

    class Config(Parameters, frozen=True):
        """Lengths of sessions and absences."""

        session: SessionTable
        absence: AbsenceTable
        start: Start = "present"

        def __post_init__(self) -> None:
            durations(self.session, "session")
            durations(self.absence, "absence")

    def __init__(self, config: Config) -> None:
        self.config = config
        self._session = durations(config.session, "session")
        self._absence = durations(config.absence, "absence")
        self._left: dict[bool, Residual] = {}
        if config.start == "settled":
            for setting, law in (("session", self._session), ("absence", self._absence)):
                if not isfinite(law.mean):
                    raise BadParameterError(f"{setting}: a settled start needs a finite mean; give start = 'present'")
            self._left = {True: Residual(self._session), False: Residual(self._absence)}

    @property
    def availability(self) -> float:
        """The long-run share of time that a peer is online; nan if both means are infinite."""
        session_s, absence_s = self._session.mean, self._absence.mean
        return (
            session_s / (session_s + absence_s) if isfinite(session_s) else 1.0 if isfinite(absence_s) else float("nan")
        )

    def presence(self, peer: str, index: int, *, seed: int, until_s: float) -> Iterator[Session]:  # noqa: ARG002
        start_s, session_s = self._first(peer, seed)
        turn = 0
        while start_s < until_s:
            if session_s > 0:
                yield start_s, start_s + session_s
            turn += 1
            start_s += session_s + draw(self._absence, seed, "absence", peer, turn)
            session_s = draw(self._session, seed, "session", peer, turn)

    def _first(self, peer: str, seed: int) -> Session:
        """Return the start and the length of the first session."""
        session_s = draw(self._session, seed, "session", peer, 0)
        if not self._left:
            return 0.0, session_s
        is_online = uniform_of(seed, "there", peer) < self.availability
        left_s = self._left[is_online].draw(seed, "left", peer)
        return (0.0, left_s) if is_online else (left_s, session_s)


_ITERATIONS = 200  # Newton needs 5, bisection 60; this bounds unusual input
_PRECISION = 1e-13


class DailyCycle:
    """A clock Λ that runs faster and slower with the time of day.

        λ(t) = 1 + a · sin(2π (t / P − peak + ¼)),   Λ(t) = ∫₀ᵗ λ,   amplitude a in [0, 1], period P seconds

    A wait of A units ends at the t with Λ(t) = Λ(now) + A. For exponential A this gives the Poisson process of
    intensity λ(t) / E A [Devroye 1986, Non-Uniform Random Variate Generation, §VI.1.3].
    """

    def __init__(self, amplitude: float, period_s: float, peak: float) -> None:
        self.amplitude = amplitude
        self.period_s = period_s
        self._shift = peak - 0.25

    def wait_s(self, now_s: float, amount: float) -> float:
        """Return the seconds from now until Λ has grown by `amount`, ≥ 0."""
        periods, rest = divmod(amount / self.period_s, 1.0)
        begin = now_s / self.period_s - self._shift
        return self.period_s * (periods + self._part(begin % 1.0, rest))

    def _part(self, begin: float, rest: float) -> float:
        """Solve x + a/2π · (cos 2π·begin − cos 2π(begin + x)) = rest for x, all in periods; 0 ≤ rest < 1."""
        depth = self.amplitude / (2 * pi)
        offset = depth * cos(2 * pi * begin) - rest
        low, high, x = 0.0, 1.0, rest
        for _ in range(_ITERATIONS):
            excess = x - depth * cos(2 * pi * (begin + x)) + offset
            if excess > 0:
                high = x
            else:
                low = x
            slope = 1 + self.amplitude * sin(2 * pi * (begin + x))
            newton = x - excess / slope if slope > 0 else -1.0
            following = newton if low < newton < high else (low + high) / 2  # where λ is 0, Newton leaves the bracket
            if abs(following - x) < _PRECISION:
                return following
            x = following
        return x


_SETTLING_CYCLES = 10
"""A settled process starts this many mean cycles (session and absence) before 0 s. The number is our choice."""


class Diurnal(AnyPopulation):
    """Sessions and absences alternate, and peers return more often at the peak of the day.

        λ(t) = 1 + amplitude · sin(2π (t / period_s − peak + ¼));   offline at t: back at t' with ∫ λ over (t, t') = A

    A is the drawn absence. If it is exponential, an offline peer returns at the intensity λ(t) / E A, as in a Poisson
    process. λ has the mean 1 over a period, so absences of many periods keep their length. A settled process starts ten
    to eleven mean cycles before 0 s, which erases the initial state unless the tails are heavy. Cost of a session: two
    hashes and five steps of Newton's method.
    Source: [Lewis & Shedler 1979, Simulation of nonhomogeneous Poisson processes by thinning] for the intensity, by
    inversion here; daily cycles of peers as in [Bhagwan, Savage & Voelker 2003, Understanding Availability].
    """

    class Config(Parameters, frozen=True):
        """Lengths of sessions and absences, and the daily cycle."""

        session: SessionTable
        absence: AbsenceTable
        amplitude: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.8
        """Swing of the arrival rate around its mean, as a share of the mean. 0: the time of day has no effect. 1: no
        peer arrives at the lowest point."""
        period_s: Annotated[float, msgspec.Meta(ge=1, le=1e9)] = 86400.0
        """Length of the cycle in seconds: a day has 86400."""
        peak: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.25
        """Time of the highest arrival rate, as a share of the period. With a period of a day, 0.25 is six hours after
        the run begins."""
        spread: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
        """Share of the period over which the peaks of the peers are spread evenly around `peak`, like time zones. 0:
        all peers have the same day. 1: the swarm as a whole has no daily cycle."""
        start: Start = "present"

        def __post_init__(self) -> None:
            durations(self.session, "session")
            durations(self.absence, "absence")

    def __init__(self, config: Config) -> None:
        self.config = config
        self._session = durations(config.session, "session")
        self._absence = durations(config.absence, "absence")
        self._cycle_s = self._session.mean + self._absence.mean
        if config.start == "settled" and not isfinite(self._cycle_s):
            raise BadParameterError(
                "a settled start needs sessions and absences of finite means; give start = 'present'"
            )

    def presence(self, peer: str, index: int, *, seed: int, until_s: float) -> Iterator[Session]:  # noqa: ARG002
        day = self._day(peer, seed)
        start_s = self._origin_s(peer, seed)
        turn = 0
        while (begin_s := max(start_s, 0.0)) < until_s:
            end_s = start_s + draw(self._session, seed, "session", peer, turn)
            if end_s > begin_s:
                yield begin_s, end_s
            turn += 1
            start_s = end_s + day.wait_s(end_s, draw(self._absence, seed, "absence", peer, turn))

    def _day(self, peer: str, seed: int) -> DailyCycle:
        config = self.config
        shift = config.spread * (uniform_of(seed, "zone", peer) - 0.5) if config.spread else 0.0
        return DailyCycle(config.amplitude, config.period_s, config.peak + shift)

    def _origin_s(self, peer: str, seed: int) -> float:
        """Return the start of the first session. With a settled start it is before 0 s and differs between peers."""
        if self.config.start == "present":
            return 0.0
        return -self._cycle_s * (_SETTLING_CYCLES + uniform_of(seed, "origin", peer))
