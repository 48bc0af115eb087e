"""The factors of an experiment: the choices in which its scenarios differ. They name curves and panels.

A factor may span many settings. A component has a name and parameters, and a recipe sets several components.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Any, NamedTuple

from peer.config.toml_text import toml_value
from peer.errors import ConfigError

UNSET = "not set"
ONE_PANEL = "none"
MAX_PANELS = 12
WORLD = "run_in"
METHODS = ("variant", "recipe", "method.algorithm", "method.mixer", "protocol", "method", "name")
"""The keys whose values are curves rather than panels, most likely first."""


class Factor(NamedTuple):
    """The key path of a choice, and its value in each scenario, as a legend shows it."""

    key: str
    levels: Sequence[str]


def factors_of(settings: Sequence[Mapping[str, Any]]) -> list[Factor]:
    """Return the factors of scenarios, methods first. `settings` has the same key paths for each scenario."""
    paths = list(settings[0])
    components = [path.removesuffix(".name") for path in paths if path.endswith(".name")]
    found = [_of_component(key, settings) for key in components if not _within(key, components)]
    found += [
        Factor(path, [_level(path, table[path]) for table in settings])
        for path in paths
        if not _within(path, components)
    ]
    for key in ("variant", "recipe"):
        if whole := next((one for one in found if one.key == key), None):
            found = [one for one in found if one is whole or not determines(whole.levels, one.levels)]
    return sorted(found, key=lambda one: (_rank(one.key), one.key not in components))


def is_method(factor: Factor) -> bool:
    """Return whether a factor chooses among methods, and not among their circumstances."""
    return _rank(factor.key) < METHODS.index("method")


def determines(levels: Sequence[str], others: Sequence[str]) -> bool:
    """Return whether scenarios that are equal in `levels` are also equal in `others`."""
    return len(set(zip(levels, others, strict=True))) == len(set(levels))


def split(factors: Sequence[Factor], key: str = "", *, joins_worlds: bool = False) -> list[tuple[str, str]]:
    """Return the curve and the panel of each scenario, or nothing if all belong into one panel.

    The factor with the path `key` gives the panels. By default the first factor gives the curves, and the others give
    the panels, if that makes a grid. With `joins_worlds`, simulated and real runs of one setting share a panel.
    Raises `ConfigError` if the scenarios do not differ in `key`.
    """
    if key == ONE_PANEL:
        return []
    chosen = [one for one in factors if f"{one.key}.".startswith(f"{key}.") or key == f"{one.key}.name"]
    if key and not chosen:
        keys = ", ".join(one.key for one in factors)
        raise ConfigError(f"--panels {key}: the runs do not differ in it; choose one of {keys}, {ONE_PANEL}")
    of_curves = next((one for one in factors if joins_worlds and one.key == WORLD), factors[0])
    of_panels = chosen if key else [one for one in factors if not determines(of_curves.levels, one.levels)]
    if not of_panels:
        return []
    panels = _joined(of_panels)
    curves = _joined([one for one in factors if one not in of_panels]) or [""] * len(panels)
    pairs = list(zip(curves, panels, strict=True))
    is_grid = len(set(panels)) <= MAX_PANELS and 2 * len(set(panels)) <= len(pairs)
    return pairs if len(set(pairs)) == len(pairs) and (key or is_grid) else []


def by_value(text: str) -> list[Any]:
    """Return a sort key that compares the numbers in a text by value: 0.05 before 0.1, 8 before 16."""
    parts = re.split(r"(\d+(?:\.\d+)?(?:e-?\d+)?)", text)
    return [float(part) if place % 2 else part for place, part in enumerate(parts)]


def _joined(factors: Sequence[Factor]) -> list[str]:
    return [", ".join(levels) for levels in zip(*(factor.levels for factor in factors), strict=True)]


def _within(path: str, components: Sequence[str]) -> bool:
    return any(path.startswith(f"{key}.") for key in components)


def _rank(key: str) -> int:
    return next((place for place, first in enumerate(METHODS) if f"{key}.".startswith(f"{first}.")), len(METHODS))


def _of_component(key: str, settings: Sequence[Mapping[str, Any]]) -> Factor:
    """Name each choice of a component by its name, and by the parameters that differ between equal names."""
    name, levels = f"{key}.name", []
    paths = [path for path in settings[0] if _within(path, [key])]
    for table in settings:
        alike = [other for other in settings if other[name] == table[name]]
        shown = [
            _level(path.removeprefix(f"{key}."), table[path])
            for path in paths
            if table[path] != UNSET
            and (any(other[path] != table[path] for other in alike) or path == "topology.family.path")
        ]
        if table[name] == UNSET:
            shown = [f"no {key.rpartition('.')[2]}"]
        elif table[name] != "file" or not shown:
            shown.insert(0, str(table[name]))
        levels.append(", ".join(shown))
    return Factor(key, levels)


def _level(path: str, value: Any) -> str:
    """Return a setting as a legend shows it. Recipes, files and backends need no key."""
    if path in ("variant", "recipe", WORLD):
        return str(value) or f"no {path}"
    if path.rpartition(".")[2] in ("path", "file") and isinstance(value, str) and value not in ("", UNSET):
        return PurePath(value).name
    key = path.removeprefix("method.").removeprefix("topology.family.")
    return f"{key} = {value if isinstance(value, str) else toml_value(value)}"
