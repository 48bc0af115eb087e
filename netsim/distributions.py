"""Distributions of times, sizes and rates, and draws from them that are pure functions of a seed and some names."""

from hashlib import blake2b
from math import exp, expm1, fsum, gamma, inf, isfinite, log, log1p, pi, sqrt
from pathlib import Path
from statistics import NormalDist
from typing import Annotated, Protocol

import msgspec

from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.registry import Registry

LARGEST = 1e15
"""Upper limit of parameters. Whole numbers of bytes up to this are exact in a float."""


class Distribution(Protocol):
    """The distribution of a non-negative number, such as seconds, bytes or joules.

    It is defined by its quantile function Q(u) = inf {x : P(X ≤ x) ≥ u} and has no random generator. `draw` gets u from
    a hash, so results do not depend on the order of draws.
    """

    @property
    def mean(self) -> float:
        """The expected value, which may be inf."""

    @property
    def least(self) -> float:
        """The infimum of the values. If it equals `mean`, the distribution is constant."""

    def quantile(self, u: float) -> float:
        """Return Q(u), finite and ≥ 0, for u in [2⁻⁵³, 1 − 2⁻⁵³], the range of `uniform_of`."""


_STEP = 2.0**-52


def uniform_of(seed: int, *parts: int | str) -> float:
    """Return the number in (0, 1) that belongs to a seed and a tuple of names and numbers.

    u = (⌊h / 2¹²⌋ + ½) · 2⁻⁵² for a 64-bit hash h: 2⁵² equally spaced floats, symmetric about ½. Numbers are hashed as
    i12; and strings as s3:abc, so that 1 and "1" differ and names do not run together. This encoding takes two thirds
    of the time of that in `topology.families`.
    """
    data = f"i{seed};" + "".join([f"i{p};" if type(p) is int else _text(p) for p in parts])
    digest = blake2b(data.encode("utf-8", "surrogatepass"), digest_size=8, person=b"netsim/uniform").digest()
    return ((int.from_bytes(digest) >> 12) + 0.5) * _STEP


def draw(distribution: Distribution, seed: int, *names: int | str) -> float:
    """Draw by inversion [Devroye 1986, §II.2]. `names` identify the draw, e.g. purpose, peer and turn."""
    return distribution.quantile(uniform_of(seed, *names))


def _text(part: int | str) -> str:
    if not isinstance(part, str):
        raise TypeError(f"names are int or str, not {type(part).__name__}")
    return f"s{len(part)}:{part}"


class Constant:
    """One value, always.

        Q(u) = value,   E X = value

    Source: the degenerate distribution, a baseline for the effect of any spread.
    """

    class Config(Parameters, frozen=True):
        """The value."""

        value: Annotated[float, msgspec.Meta(ge=0, le=LARGEST)]
        """The value, in the drawn unit (s, bytes/s, J)."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.mean = config.value
        self.least = config.value

    def quantile(self, u: float) -> float:  # noqa: ARG002  the interface
        return self.mean


class Uniform:
    """Every value between two bounds is as likely as any other.

        Q(u) = low + u · (high − low),   E X = (low + high) / 2

    Source: [Devroye 1986, Non-Uniform Random Variate Generation, §II.2].
    """

    class Config(Parameters, frozen=True):
        """The bounds."""

        low: Annotated[float, msgspec.Meta(ge=0, le=LARGEST)]
        """Lower bound, in the drawn unit (s, bytes/s, J)."""
        high: Annotated[float, msgspec.Meta(ge=0, le=LARGEST)]
        """Upper bound, in the same unit, at least `low`."""

        def __post_init__(self) -> None:
            if self.high < self.low:
                raise BadParameterError(f"high must be at least low = {self.low:g}, got {self.high:g}")

    def __init__(self, config: Config) -> None:
        self.config = config
        self.least = config.low
        self._width = config.high - config.low
        self.mean = config.low + self._width / 2

    def quantile(self, u: float) -> float:
        return self.least + u * self._width


_STANDARD = NormalDist()
_inverse_normal = _STANDARD.inv_cdf


class Normal:
    """A normal distribution, truncated at 0.

        Q(u) = mean + std · Φ⁻¹(p + u · (1 − p)),   p = Φ(−mean / std)
        E X  = mean + std · φ(mean / std) / (1 − p)

    Φ and φ are the standard normal distribution and its density. p is the truncated share: 2 % at mean = 2 std, a half
    at mean = 0. The mean of the draws exceeds `mean` by the last term.
    Source: [Johnson, Kotz & Balakrishnan 1994, Continuous Univariate Distributions, vol. 1, §13.10].
    """

    class Config(Parameters, frozen=True):
        """Mean and standard deviation before truncation."""

        mean: Annotated[float, msgspec.Meta(ge=0, le=LARGEST)]
        """Mean before truncation, in the drawn unit."""
        std: Annotated[float, msgspec.Meta(gt=0, le=LARGEST)]
        """Standard deviation before truncation."""

    least = 0.0

    def __init__(self, config: Config) -> None:
        self.config = config
        at_zero = config.mean / config.std
        self._below = _STANDARD.cdf(-at_zero)
        self._kept = _STANDARD.cdf(at_zero)
        self._mean = config.mean
        self._std = config.std
        self.mean = config.mean + config.std * exp(-(min(at_zero, 40.0) ** 2) / 2) / sqrt(2 * pi) / self._kept

    def quantile(self, u: float) -> float:
        # Start from the nearer end, because 1 − p would lose the digits of a small p.
        z = _inverse_normal(self._below + u * self._kept) if u < 0.5 else -_inverse_normal((1 - u) * self._kept)
        return max(self._mean + self._std * z, 0.0)


class Lognormal:
    """The logarithm of the value has a normal distribution.

        Q(u) = median · exp(sigma · Φ⁻¹(u)),   E X = median · exp(sigma² / 2)

    Φ is the standard normal distribution. About 95 % of draws are between median · e^(−2 sigma) and
    median · e^(2 sigma). It fits latencies between hosts, step times of different devices and session lengths.
    Source: [Limpert, Stahel & Abbt 2001, Log-normal Distributions across the Sciences].
    """

    class Config(Parameters, frozen=True):
        """Median and spread."""

        median: Annotated[float, msgspec.Meta(gt=0, le=LARGEST)]
        """The median, in the drawn unit."""
        sigma: Annotated[float, msgspec.Meta(ge=0, le=20)]
        """Standard deviation of the natural logarithm, without unit. Larger: a heavier tail and a higher mean. 0:
        always the median."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.mean = config.median * exp(config.sigma**2 / 2)
        self.least = 0.0 if config.sigma else config.median
        self._median = config.median
        self._sigma = config.sigma

    def quantile(self, u: float) -> float:
        return self._median * exp(self._sigma * _inverse_normal(u))


class Exponential:
    """Memoryless times: the remaining time does not depend on the time that has passed.

        Q(u) = −mean · ln(1 − u),   E X = mean

    It fits the times between independent arrivals. Most analyses of churn use it for sessions and absences.
    Source: [Devroye 1986, Non-Uniform Random Variate Generation, §II.2].
    """

    class Config(Parameters, frozen=True):
        """The mean."""

        mean: Annotated[float, msgspec.Meta(gt=0, le=LARGEST)]
        """Mean and standard deviation, in the drawn unit."""

    least = 0.0

    def __init__(self, config: Config) -> None:
        self.config = config
        self.mean = config.mean

    def quantile(self, u: float) -> float:
        return -self.mean * log1p(-u)


class Weibull:
    """Lifetimes whose hazard rate is a power of their age.

        Q(u) = scale · (−ln(1 − u))^(1 / shape),   E X = scale · Γ(1 + 1 / shape)

    With shape < 1, a long session is likely to continue, as measured in peer-to-peer networks. shape = 1 is
    exponential, and shape > 1 models wear.
    Source: [Stutzbach & Rejaie 2006, Understanding Churn in Peer-to-Peer Networks].
    """

    class Config(Parameters, frozen=True):
        """Scale and shape."""

        scale: Annotated[float, msgspec.Meta(gt=0, le=LARGEST)]
        """1/e = 37 % of the draws exceed this, for every shape."""
        shape: Annotated[float, msgspec.Meta(ge=0.05, le=1000)]
        """Exponent, without unit. Smaller: a heavier tail; larger: all nearly `scale`."""

    least = 0.0

    def __init__(self, config: Config) -> None:
        self.config = config
        self.mean = config.scale * gamma(1 + 1 / config.shape)
        self._scale = config.scale
        self._power = 1 / config.shape

    def quantile(self, u: float) -> float:
        return float(self._scale * (-log1p(-u)) ** self._power)


class Pareto:
    """A power law: the share of values above x falls as x^(−shape), from `least` on, and up to `most` if given.

        Q(u) = least · (1 − u · (1 − (least / most)^shape))^(−1 / shape)
        E X  = least · shape / (shape − 1)  without `most`, inf for shape ≤ 1

    Without `most` the inner factor of u is 1. With it the mean is finite for every shape. Few values make up most of
    the sum: sizes of files, lifetimes of peers.
    Source: [Crovella & Bestavros 1997, Self-Similarity in World Wide Web Traffic]; the mean of the bounded law by
    integration.
    """

    class Config(Parameters, frozen=True):
        """Lower bound, exponent and upper bound."""

        least: Annotated[float, msgspec.Meta(gt=0, le=LARGEST)]
        """Smallest value, in the drawn unit."""
        shape: Annotated[float, msgspec.Meta(ge=0.1, le=1000)]
        """Exponent of the tail, without unit. Smaller: more and larger outliers; at 1 or below the mean is infinite
        unless `most` is set."""
        most: Annotated[float, msgspec.Meta(gt=0, le=LARGEST)] | None = None
        """Largest value, in the same unit, above `least`. Not set: there is none."""

        def __post_init__(self) -> None:
            if self.most is not None and self.most <= self.least:
                raise BadParameterError(f"most must be above least = {self.least:g}, got {self.most:g}")

    def __init__(self, config: Config) -> None:
        self.config = config
        self.least = config.least
        self._most = inf if config.most is None else config.most
        self._power = -1 / config.shape
        # least / most as a logarithm, so that shape = 1 and its neighbourhood lose no digits.
        ratio = inf if config.most is None else log(config.most / config.least)
        self._inside = -expm1(-config.shape * ratio)
        self.mean = config.least * _mean(config.shape, ratio)

    def quantile(self, u: float) -> float:
        return min(self.least * exp(self._power * log1p(-u * self._inside)), self._most)


def _mean(shape: float, ratio: float) -> float:
    """Return the mean in units of the least value; `ratio` = ln(most / least)."""
    excess = shape - 1
    if ratio == inf:
        return shape / excess if excess > 0 else inf
    integral = -expm1(-excess * ratio) / excess if excess else ratio
    return shape * integral / -expm1(-shape * ratio)


class Empirical:
    """Measured values, with linear interpolation between them.

        Q(u) = x_⌊h⌋ + (h − ⌊h⌋) · (x_⌊h⌋₊₁ − x_⌊h⌋),   h = u · (n − 1)
        E X  = (Σ x_i − (x_0 + x_n₋₁) / 2) / (n − 1)

    x_0 ≤ … ≤ x_n₋₁ are the values, and no draw is outside their range. The two ends have half the weight of the others
    in the mean. Cost O(n log n) once, O(1) for a draw.
    Source: [Hyndman & Fan 1996, Sample Quantiles in Statistical Packages, definition 7].
    """

    class Config(Parameters, frozen=True):
        """The values, or a file with them."""

        values: Annotated[
            tuple[Annotated[float, msgspec.Meta(ge=0, le=LARGEST)], ...], msgspec.Meta(max_length=100_000)
        ] = ()
        """Measured values in any order, in the drawn unit. Set either this or `file`."""
        file: str = ""
        """CSV file with one column of values, with or without a heading. Set either this or `values`."""

        def __post_init__(self) -> None:
            if bool(self.values) == bool(self.file):
                raise BadParameterError(f"give either values or file, got {'both' if self.file else 'neither'}")

    def __init__(self, config: Config) -> None:
        self.config = config
        self._values = sorted(_read(Path(config.file)) if config.file else config.values)
        self._last = len(self._values) - 1
        self.least, most = self._values[0], self._values[-1]
        self.mean = self.least
        if self.least < most:
            self.mean = (fsum(self._values) - (self.least + most) / 2) / self._last

    def quantile(self, u: float) -> float:
        place = u * self._last
        below = int(place)
        if below >= self._last:
            return self._values[self._last]
        low = self._values[below]
        return low + (place - below) * (self._values[below + 1] - low)


def _read(path: Path) -> list[float]:
    try:
        lines = path.read_text(encoding="utf-8-sig").splitlines()
    except OSError as error:
        raise BadParameterError(f"{path}: cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError as error:
        raise BadParameterError(f"{path}: not a text in UTF-8: {error.reason} at byte {error.start}") from None
    values: list[float] = []
    for number, line in enumerate(lines, start=1):
        text = line.strip().strip('"')
        value = _number(text)
        if value is not None and 0 <= value <= LARGEST:
            values.append(value)
        elif text and not (number == 1 and value is None):
            raise BadParameterError(f"{path}:{number}: expected one number from 0 to {LARGEST:g}, got {text!r}")
    if not values:
        raise BadParameterError(f"{path}: no value in it")
    return values


def _number(text: str) -> float | None:
    try:
        value = float(text)
    except ValueError:
        return None
    return value if isfinite(value) else -1.0


registry: Registry[Distribution] = Registry(
    "distribution",
    "murmuration.distributions",
    {
        "constant": "netsim.distributions:Constant",
        "empirical": "netsim.distributions:Empirical",
        "exponential": "netsim.distributions:Exponential",
        "lognormal": "netsim.distributions:Lognormal",
        "normal": "netsim.distributions:Normal",
        "pareto": "netsim.distributions:Pareto",
        "uniform": "netsim.distributions:Uniform",
        "weibull": "netsim.distributions:Weibull",
    },
)
