"""Reads the result of a script's `evaluate` or `test`: one number, or a dictionary of numbers. Imports torch."""

from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple, SupportsFloat

from torch import nn

from peer.core.versions.metrics import MAX_NAME
from peer.errors import TrainerError
from peer.quoting import escape_unprintable

Evaluate = Callable[[nn.Module], SupportsFloat | Mapping[str, SupportsFloat]]
"""Scores a model. It runs in evaluation mode, without gradients."""

Function = Literal["evaluate", "test"]

NO_NUMBER = (TypeError, ValueError, RuntimeError)  # torch raises the last one for a tensor with several values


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
    numbers = {escape_unprintable(str(key))[:MAX_NAME] or "metric": _number(value) for key, value in result.items()}
    name, score = next(iter(numbers.items()))
    if score is None:
        found = _described(next(iter(result.values())))
        raise TrainerError(f"`{function}` has returned {found} as its first entry, {name!r}; put a number first")
    by_name = {name: value for name, value in numbers.items() if value is not None}
    return Metrics(score, by_name, tuple(name for name in numbers if name not in by_name))


def _number(value: Any) -> float | None:
    try:
        return float(value)
    except NO_NUMBER:
        return None


def _described(value: object) -> str:
    if isinstance(value, Mapping) and not value:
        return "an empty dictionary"
    return "nothing" if value is None else f"a {type(value).__name__}"
