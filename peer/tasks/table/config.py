"""The parameters of the task `table`."""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated

import msgspec

from peer.config.column_map import Meaning, key
from peer.readers.fit import Usual, usual_by_quantiles, usual_by_scale
from peer.readers.meaning import Inputs
from peer.train.local_task import LocalConfig

Width = Annotated[int, msgspec.Meta(ge=1, le=65_536)]
Number = Annotated[float, msgspec.Meta(ge=-1e39, le=1e39)]
Scale = tuple[Number, Annotated[float, msgspec.Meta(gt=0, le=1e39)]]
MAX_INPUT = 1e18  # the square of a larger number overflows single precision
MARGIN = 2.0  # with a ridge, the numbers of a row may be this much longer than usual, in standard deviations
ROUNDED = "rounded"  # the value of `scales` that `swarm new` replaces


class TableTaskConfig(LocalConfig, frozen=True, kw_only=True):
    """The agreed columns, and the size of the model."""

    target: Annotated[str, msgspec.Meta(min_length=1)]
    """Column to predict."""
    classes: tuple[str, ...] = ()
    """The values of `target`. Empty: an amount, not a class."""
    numbers: tuple[str, ...] = ()
    """Columns with numbers."""
    dates: tuple[str, ...] = ()
    """Columns with dates."""
    categories: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    """Columns with categories, and their names. Others count as one more."""
    spares: Annotated[int, msgspec.Meta(ge=0, le=1024)] = 0
    """Further inputs of each column with categories, for those that are not named. A hash of its name gives a category
    the same input on all devices."""
    missing: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    """Further words or numbers that mean a missing value, by column: `{ age = ["999"] }`."""
    labels: dict[str, dict[str, str]] = msgspec.field(default_factory=dict)
    """The category or class that each code means, by column: `{ smoker = { 1 = "never" } }`."""
    units: dict[str, str] = msgspec.field(default_factory=dict)
    """The unit of each column that has one, such as `kg`, `%`, `fraction` or `days`. Other units are converted."""
    time_zones: dict[str, str] = msgspec.field(default_factory=dict)
    """The zone to which each column's times are converted, such as `Asia/Tokyo`. With `local`, all keep their clock."""
    zero_or_one: tuple[str, ...] | None = None
    """The columns in `numbers` in which the founder has only 0 and 1. `join` reads yes and no there as 1 and 0."""
    factors: dict[str, Annotated[float, msgspec.Meta(gt=0)]] = msgspec.field(default_factory=dict)
    """The model gets a column's numbers times this factor, if they are too large or too small for single precision."""
    person: str = ""
    """Column that identifies a person. All rows of a person are trained on, or all are held out. The model does not see
    it, and a table may lack it."""
    hidden: tuple[Width, ...] = (64, 64)
    """Units of each hidden layer. Empty: a linear model."""
    with_linear: bool = False
    """Whether a linear model learns beside the perceptron. Each counts by its loss on held-out rows, so small and large
    tables need no other settings."""
    embeds: bool = False
    """Whether the perceptron gets trained vectors for ranks, categories and the parts of dates. The device then keeps
    the best model so far. Needs `with_linear` and `quantiles`."""
    quantiles: dict[str, tuple[Number, ...]] = msgspec.field(default_factory=dict)
    """Rising values of each column with numbers or dates, between which `embeds` interpolates ranks. `swarm new` takes
    rounded quantiles of the founder's rows."""
    correlated: dict[str, Scale] = msgspec.field(default_factory=dict)
    """Rough mean and deviation of each column with numbers or dates, times its factor. `swarm new` records them
    if columns are strongly correlated. A model `with_linear` then also has ridge regressions."""
    mean: float = 0.0
    """Approximate mean of an amount."""
    spread: Annotated[float, msgspec.Meta(gt=0)] = 1.0
    """Approximate standard deviation of an amount."""
    scales: dict[str, Scale] = msgspec.field(default_factory=dict)
    """Fixed mean and standard deviation of each column with numbers or dates (days since 1970), as `[privacy]` needs
    them. Empty: they are learned."""
    spreads: Annotated[float, msgspec.Meta(ge=1, le=10)] = 1.0
    """Numbers are divided by this many of the standard deviations in `scales`. With 2, they vary like categories."""
    sends_scales: bool = True
    """Whether `scales` are sent and mixed with the model. Rules that measure the length of models need false."""
    ridge: Annotated[float, msgspec.Meta(ge=0, le=1e3)] = 0.0
    """Above 0: a linear model whose loss has the penalty ridge/2 · ‖weights‖², as DADAO needs it. Needs `scales` that
    are not sent. Larger: converges sooner, but predictions stay closer to the middle."""

    @property
    def inputs(self) -> Inputs:
        return Inputs(*(getattr(self, name) for name in Inputs._fields))

    @property
    def target_meaning(self) -> Meaning:
        return self.inputs.meaning(self.target, self.classes)

    def meaning_of_numbers(self, name: str) -> Meaning:
        """Return the meaning of a column in `numbers`. Quantiles and scales may show that it is no flag."""
        meaning = self.inputs.meaning(name)
        mean = self.scales.get(name, (0, 1))[0]
        if meaning.is_flag is None and not ({*meaning.quantiles} <= {0, 1} and 0 <= mean <= 1):
            return meaning._replace(is_flag=False)
        return meaning

    @property
    def usual(self) -> dict[str, Usual]:
        """The usual size of the numbers in each column for which the swarm has quantiles or a scale."""
        found = {
            name: usual_by_scale(*self.scales[name])
            if self.scales
            else usual_by_quantiles(self.quantiles.get(name, ()))
            for name in self.numbers
        }
        found[self.target] = usual_by_scale(self.mean, self.spread)
        return {name: sizes for name, sizes in found.items() if sizes is not None}

    def as_input(self, name: str, values: Iterable[float]) -> tuple[float, ...]:
        """Return some numbers of a column as the model gets them."""
        factor = self.factors.get(name, 1.0)
        return tuple(min(max(value * factor, -MAX_INPUT), MAX_INPUT) for value in values)

    @property
    def radius(self) -> float:
        """With `ridge`, the greatest length of an encoded row. K normalised numbers usually have the length √K."""
        num_numbers = len(self.numbers) + len(self.dates)
        numbers = math.sqrt(num_numbers) + MARGIN if num_numbers else 0.0
        return math.sqrt(numbers**2 + len(self.categories))

    @property
    def smoothness(self) -> float:
        """With `ridge`, a bound L on the curvature of the loss, for any rows.

        In the model's outputs, cross-entropy has a curvature of at most ½, and the squared error has 2. The bias
        adds 1 to the squared length of a row.
        """
        return (0.5 if self.classes else 2.0) * (self.radius**2 + 1) + self.ridge

    def __post_init__(self) -> None:
        if not (self.numbers or self.dates or self.categories):
            raise ValueError("numbers, dates, categories: name a column to learn from; task 'text' learns from texts")
        if name := _repeated([self.target, *self.numbers, *self.dates, *self.categories], key):
            raise ValueError(f"column {name!r} is named twice")
        for column, names in [(self.target, self.classes), *self.categories.items()]:
            if name := _repeated(names, str.strip):
                raise ValueError(f"{column}: {name!r} is named twice")
        if len(self.classes) == 1:
            raise ValueError("classes: name at least two")
        scaled = (*self.numbers, *self.dates)
        if others := [name for name in self.scales if name not in scaled]:
            raise ValueError(f"scales: {others[0]!r} is not a column in `numbers` or `dates`")
        if self.scales and (missing := [name for name in scaled if name not in self.scales]):
            raise ValueError(f"scales: give [mean, standard deviation] also for {', '.join(map(repr, missing))}")
        if self.ridge and (self.hidden or self.with_linear):
            raise ValueError("ridge: the model must be linear; write hidden = [], and leave with_linear out")
        if self.ridge and self.sends_scales:
            raise ValueError("ridge: write sends_scales = false, because mixed scales would change the loss")
        if scaled and not self.scales and not self.sends_scales:
            raise ValueError("scales: give them, because with sends_scales = false they cannot be learned")
        if others := [name for name in self.factors if name in self.dates]:
            raise ValueError(f"factors: {others[0]!r} has dates")
        if self.correlated and (missing := [name for name in scaled if name not in self.correlated]):
            raise ValueError(f"correlated: give [mean, standard deviation] also for {', '.join(map(repr, missing))}")
        if self.embeds:
            self._check_network(scaled)

    def _check_network(self, scaled: Sequence[str]) -> None:
        if self.scales or not self.sends_scales or not self.with_linear:
            raise ValueError("embeds: needs with_linear = true and no `scales`; write embeds = false to use those")
        if missing := [name for name in scaled if name not in self.quantiles]:
            raise ValueError(f"quantiles: give some rising values also for {', '.join(map(repr, missing))}")
        for name, values in self.quantiles.items():
            if list(values) != sorted(set(values)):
                raise ValueError(f"quantiles: the values of {name!r} must rise")


def _repeated(names: Iterable[str], normalised: Callable[[str], str]) -> str:
    """Return the first name that occurs twice, or ""."""
    seen: set[str] = set()
    for name in names:
        if normalised(name) in seen:
            return name
        seen.add(normalised(name))
    return ""
