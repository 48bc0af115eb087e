"""Errors of this package, and the helpers that check and build a component nested in another one's parameters.

All errors except `PacketError` mean a mistake of the caller, because received models are checked before they get here.
"""

from collections.abc import Mapping
from typing import Any

from topology.errors import BadParameterError
from topology.registry import Registry


class AggregationError(ValueError):
    """Base of all errors that this package raises on purpose. Each names the argument, its value and the condition."""


class SpaceError(AggregationError):
    """A model or a vector does not fit the ParamSpace."""


class ShapeError(AggregationError):
    """Tensors do not fit together (batch, slots, width), or have the wrong dtype or device."""


class ConditionError(AggregationError):
    """Numbers violate a rule's condition, for example f is too large for n, or a step size is unstable."""


class NotFiniteError(AggregationError):
    """A vector contains NaN or infinity."""


class NeedsError(AggregationError):
    """A rule needs something that the runtime does not provide, such as an evaluator."""


class PacketError(AggregationError):
    """A received packet is malformed. The runtime drops it and closes the link to its sender."""


def check_nested(registry: Registry[Any], table: Mapping[str, Any]) -> None:
    """Raise `ComponentError` unless a table such as `{ name = "krum", f = 2 }` is a valid component. Loads no torch."""
    registry.check(*_split(registry, table))


def build_nested[T](registry: Registry[T], table: Mapping[str, Any]) -> T:
    """Build the component that the table names."""
    return registry.build(*_split(registry, table))


def _split(registry: Registry[Any], table: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    name = table.get("name")
    if not isinstance(name, str):
        raise BadParameterError(f"each {registry.kind} needs a name, got {dict(table)}")
    return name, {key: value for key, value in table.items() if key != "name"}
