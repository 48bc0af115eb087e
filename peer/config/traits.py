"""The traits of a method's components (`topology.traits`), without importing a plug-in.

A plug-in may load torch, which a daemon must not. So `swarm new`, `swarm set` and the simulator read its class, and
record its traits in `method.traits`. A plug-in without a record has no traits.
"""

import contextlib
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from typing import Any, Literal

from msgspec.structs import replace

from aggregation import algorithms, codecs, mixers, steps, weights
from peer.config.swarm_file import MethodSettings
from peer.errors import ConfigError
from topology.errors import ComponentError
from topology.registry import Registry
from topology.traits import Trait, Traits, declared_traits

Part = Literal["algorithm", "codec", "mixer", "step", "weights"]

REGISTRIES: Mapping[Part, Registry[Any]] = {
    "algorithm": algorithms.registry,
    "codec": codecs.registry,
    "mixer": mixers.registry,
    "step": steps.registry,
    "weights": weights.registry,
}


def traits_in(method: MethodSettings, part: Part) -> Traits:
    """Return the traits of one component. A component that is not set has none."""
    spec = getattr(method, part)
    return frozenset() if spec is None else _traits_by_name(part, spec.name, method.traits)


def rule_traits(method: MethodSettings) -> Traits:
    """Return the traits of the rule that weighs the neighbours: the mixer, or the rule that it wraps."""
    if Trait.WRAPS_RULE not in traits_in(method, "mixer"):
        return traits_in(method, "mixer")
    return _traits_by_name("mixer", _wrapped_rule(method), method.traits)


def has_personal_models(method: MethodSettings) -> bool:
    """Return whether each site learns a whole model that no other member has."""
    return any(
        Trait.PERSONAL in found for found in (rule_traits(method), *(traits_in(method, one) for one in REGISTRIES))
    )


def with_recorded_traits(method: MethodSettings, parts: Collection[str] = REGISTRIES) -> MethodSettings:
    """Import the plug-ins among `parts`, and return the settings with their traits. Raises `ConfigError`."""
    records = {record for record in method.traits if record.partition("/")[0] not in parts}
    for part, name, kind in plug_ins(method, parts):
        try:
            records.update(f"{part}/{name}/{trait}" for trait in declared_traits(kind))
        except ComponentError as error:
            raise ConfigError(f"method.{part}: {error}") from error
    return replace(method, traits=tuple(sorted(records)))


def plug_ins(method: MethodSettings, parts: Collection[str] = REGISTRIES) -> Iterator[tuple[Part, str, type]]:
    """Import the plug-ins among `parts`, and yield the part, the name and the class of each."""
    named = [(part, spec.name) for part in REGISTRIES if (spec := getattr(method, part))]
    named.append(("mixer", _wrapped_rule(method)))
    for part, name in named:
        if part in parts and not REGISTRIES[part].is_builtin(name):
            with contextlib.suppress(ComponentError):  # the checks of the settings report it
                yield part, name, REGISTRIES[part].piece(name)


def _wrapped_rule(method: MethodSettings) -> str:
    rule = method.mixer.params.get("rule")
    return str(rule.get("name")) if isinstance(rule, Mapping) else MethodSettings().mixer.name


@cache
def _traits_by_name(part: Part, name: str, records: tuple[str, ...]) -> Traits:
    if REGISTRIES[part].is_builtin(name):
        return declared_traits(REGISTRIES[part].piece(name))
    return frozenset(trait for trait in Trait if f"{part}/{name}/{trait}" in records)
