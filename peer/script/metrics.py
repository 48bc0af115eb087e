"""Reads the result of a script's `evaluate` or `test`: one number, or nested dictionaries. Imports torch."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, NamedTuple, SupportsFloat

from torch import nn

from peer.core.versions.metrics import MAX_NAME
from peer.errors import TrainerError
from peer.quoting import escape_unprintable

Evaluate = Callable[[nn.Module], SupportsFloat | Mapping[str, Any]]
"""Scores a model. It runs in evaluation mode, without gradients."""

Function = Literal["evaluate", "test"]

NO_NUMBER = (TypeError, ValueError, RuntimeError)  # torch raises the last one for a tensor with several values
MAX_DEPTH = 4  # of nested dictionaries
MEANS = " avg"  # the end of the keys under which scikit-learn's report has the means of its classes


class Metrics(NamedTuple):
    """The result of one call. `score` is its number, or else the first entry of its dictionary."""

    score: float
    by_name: dict[str, float]  # empty after a single number
    left_out: tuple[str, ...] = ()  # the keys whose values are no numbers

    @property
    def name(self) -> str:
        """The name of `score`, or ""."""
        return next(iter(self.by_name), "")


def metrics_in(result: object, function: Function = "evaluate") -> Metrics:
    """Return the metrics in the result of `function`. Raises `TrainerError` unless it has a score."""
    if isinstance(result, Metrics):
        return result
    if (score := _number(result)) is not None:
        return Metrics(score, {})
    if not (isinstance(result, Mapping) and result):
        raise TrainerError(
            f"`{function}` has returned {_described(result)}; "
            "return one number, such as the accuracy, or a dictionary of numbers"
        )
    entries = list(result.items())
    if function == "test":  # it chooses nothing, and a post may have room only for the first entries
        entries.sort(key=lambda entry: isinstance(entry[1], Mapping) * (1 if str(entry[0]).endswith(MEANS) else 2))
    numbers = {name: _number(value) for key, inner in entries for name, value in _flattened((str(key),), inner)}
    by_name = {name: value for name, value in numbers.items() if value is not None}
    key, first = entries[0]
    if not by_name or (function == "evaluate" and _number(first) is None):
        found = f"{_described(first)} as its first entry, {_name_of((str(key),))!r}"
        raise TrainerError(f"`{function}` has returned {found}; put a number first")
    return Metrics(next(iter(by_name.values())), by_name, tuple(name for name in numbers if name not in by_name))


def _flattened(keys: tuple[str, ...], value: object) -> Iterator[tuple[str, object]]:
    if isinstance(value, Mapping) and value and len(keys) < MAX_DEPTH:
        for key, inner in value.items():
            yield from _flattened((*keys, str(key)), inner)
    else:
        yield _name_of(keys), value


def _name_of(keys: tuple[str, ...]) -> str:
    """Each key of a long name keeps its start, so that the figures of one class keep different names."""
    texts = [escape_unprintable(key) for key in keys]
    if len(name := "/".join(texts)) > MAX_NAME:
        name = "/".join(text[: (MAX_NAME + 1) // len(texts) - 1] for text in texts)
    return name or "metric"


def _number(value: Any) -> float | None:
    try:
        return float(value)
    except NO_NUMBER:
        return None


def _described(value: object) -> str:
    if isinstance(value, Mapping) and not value:
        return "an empty dictionary"
    return "nothing" if value is None else f"a {type(value).__name__}"
