"""Fills in the settings that a swarm file's recipe implies."""

import copy
from collections.abc import Mapping
from typing import Any

import msgspec

from aggregation.algorithms import registry as algorithms
from aggregation.recipes import RECIPES, recipe
from peer.config.declarations import Section
from peer.config.protocols import protocol_for
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.errors import ConfigError, UnknownSettingError
from topology.errors import ComponentError, UnknownComponentError
from topology.registry import ComponentSpec

PLAIN = "d-psgd"
"""The recipe of files that name none."""

DEFAULT = "hops"
"""The recipe of a new swarm."""

Places = Mapping[str, str]
"""Path of a further setting in a swarm file -> its path in another kind of file, if that differs."""

IN_SWARM: Places = {}


def with_recipe(given: Mapping[str, Any], *, places: Places | None = None) -> dict[str, Any]:
    """Return parsed TOML with its recipe expanded. Settings in the file override the recipe.

    The recipe's further settings are added only if `places` is given, which is for scenarios and new swarm files.
    Raises `ConfigError` for an unknown recipe, or one whose required parameters are missing.
    """
    name, method = given.get("recipe", ""), given.get("method", {})
    if not name or not isinstance(name, str) or not isinstance(method, Mapping):
        return dict(given)
    try:
        chosen = recipe(name)
        whole = {**method, **{part: _changed(spec, method.get(part)) for part, spec in recipe_parts(name).items()}}
        missing = [path for path in chosen.to_give if not _has(whole, path)]
        if missing:
            raise ConfigError(f"recipe = {name!r} depends on the problem: set method.{', method.'.join(missing)}")
        protocol = _changed(_protocol(chosen.protocol, whole.get("algorithm")), given.get("protocol"))
    except ComponentError as error:
        kind = UnknownSettingError if isinstance(error, UnknownComponentError) else ConfigError
        raise kind(f"recipe: {error}") from error
    table = {**given, "method": whole, "protocol": protocol}
    if places is not None:
        for path, value in chosen.further.items():
            _set_unless_given(table, given, places.get(path, path).split("."), value)
    return table


def without_recipe(table: Mapping[str, Any], *, places: Places | None = None) -> dict[str, Any]:
    """Undo `with_recipe`: remove from expanded tables everything that their recipe implies."""
    name = table.get("recipe") or PLAIN
    table = whole = copy.deepcopy(dict(table))
    if places is not None:
        for path in {path for one in RECIPES.values() for path in one.further}:
            _unset(whole, places.get(path, path).split("."), recipe(name).further.get(path, _default(path)))
    method, parts = table["method"], recipe_parts(name)
    own = {key: value for key, value in method.items() if key not in parts or value != parts[key]}
    left = {**table, "method": own}
    if table["protocol"] == _protocol(recipe(name).protocol, method.get("algorithm")):
        del left["protocol"]
    return left


def implied_by_recipe(swarm: SwarmFile) -> frozenset[str]:
    """Return the paths of the settings that have the recipe's value, such as "method.mixer"."""
    if not swarm.recipe:
        return frozenset()
    method = {key: getattr(swarm.method, key) for key in swarm.method.__struct_fields__}
    table = {
        "recipe": swarm.recipe,
        "method": {key: _plain(value) for key, value in method.items() if value is not None},
        "protocol": _plain(swarm.protocol),
    }
    own = without_recipe(table)
    implied = {f"method.{key}" for key in set(table["method"]) - set(own["method"])}
    return frozenset(implied | (set(table) - set(own)))


def recipe_parts(name: str) -> dict[str, Any]:
    """Return the recipe's entries for the table `method`."""
    parts = msgspec.structs.asdict(recipe(name).composition)
    return {key: _plain(part) for key, part in parts.items() if part is not None}


def _plain(part: ComponentSpec | int) -> Any:
    return {"name": part.name, **part.params} if isinstance(part, ComponentSpec) else part


def _changed(theirs: Any, own: object) -> Any:
    """Apply the file's entry `own` to the recipe's component. With a name it replaces it, otherwise it updates it."""
    if own is None:
        return theirs
    return {**theirs, **own} if isinstance(own, Mapping) and isinstance(theirs, Mapping) and "name" not in own else own


def _default(path: str) -> Any:
    """Return the default of a setting, or None for a parameter of a component."""
    section, _, name = path.rpartition(".")
    sections: dict[str, type[Section]] = {"": SwarmFile, "method": MethodSettings, "rounds": RoundSettings}
    fields = msgspec.structs.fields(sections[section]) if section in sections else ()
    return next((_plain(field.default) for field in fields if field.name == name), None)


def _set_unless_given(table: dict[str, Any], given: Mapping[str, Any], steps: list[str], value: Any) -> None:
    """Set the value at a path, unless the file sets it or replaces the component that contains it."""
    *parents, last = steps
    for step in parents:
        table[step] = table = dict(table.get(step, {}))
        inner = given.get(step, {})
        if not isinstance(inner, Mapping) or (step != parents[0] and "name" in inner):
            return
        given = inner
    if last not in given:
        table[last] = copy.deepcopy(value)


def _unset(table: dict[str, Any], steps: list[str], value: Any) -> None:
    """Remove the value at a path if it equals `value`."""
    *parents, last = steps
    for step in parents:
        table = table.get(step, {})
    if last in table and table[last] == value:
        del table[last]


def _has(method: Mapping[str, Any], path: str) -> bool:
    part, _, parameter = path.partition(".")
    spec = method[part]
    return not isinstance(spec, Mapping) or parameter in spec


def _protocol(own: ComponentSpec | None, algorithm: object) -> dict[str, Any]:
    """Return the recipe's protocol `own`, or else the protocol that can carry the algorithm's messages."""
    if own is None and isinstance(algorithm, Mapping) and algorithms.is_builtin(str(algorithm.get("name"))):
        own = protocol_for(
            ComponentSpec(algorithm["name"], {key: algorithm[key] for key in algorithm if key != "name"})
        )
    protocol: dict[str, Any] = _plain(own or ComponentSpec("rounds"))
    return protocol


def steps_without_hops(name: str, method: MethodSettings) -> int:
    """Return the gossip steps of a fitted recipe on another graph than hops. The fit has replaced them by hops."""
    if name not in RECIPES or method.gossip_steps > 1:
        return method.gossip_steps
    return recipe(name).composition.gossip_steps
