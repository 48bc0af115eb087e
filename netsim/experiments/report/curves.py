"""The data behind reports: curves on a common grid, statistics over peers and seeds, and pools of runs.

Each run is measured at different times, so runs are compared on the union of these times. Counts that change by events
(peers, components) keep their value until the next measurement. Continuous figures (accuracy, distances, bytes) are
interpolated linearly, because steps would widen the confidence band by mere differences in timing. A run that has ended
keeps its last value.

Shapes: I instants, R runs, G points of a grid.
"""

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from aggregation.recipes import RECIPES, recipe_name
from netsim.experiments.report import factors
from netsim.experiments.report.factors import UNSET
from netsim.results.run_folder import Run, TotalsRow
from netsim.results.run_order import is_by_hash, requested_places
from netsim.results.twins import has_one_model
from netsim.scenario.reading import completed
from netsim.scenario.scenario_file import ALONE, BASELINES
from peer.config.toml_text import toml_key, toml_value
from peer.errors import ConfigError
from peer.monitoring.trackers import CurveRow, RunName, TensorBoard

Vector = npt.NDArray[np.float64]
GRID_POINTS = 400

_T_975 = (
    *(12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160, 2.145, 2.131),
    *(2.120, 2.110, 2.101, 2.093, 2.086, 2.080, 2.074, 2.069, 2.064, 2.060, 2.056, 2.052, 2.048, 2.045, 2.042),
)
_Z_975 = 1.959964


class Bands(NamedTuple):
    """Accuracy over peers at each instant: extremes, 10 % and 90 % quantile, mean. NaN if no peer was measured."""

    at_s: Vector
    mean: Vector
    low: Vector
    p10: Vector
    p90: Vector
    high: Vector


class MeanEstimate(NamedTuple):
    """A mean over runs, the half width of its 95 % confidence interval (NaN for one run), and the number of runs."""

    mean: float
    half_width: float
    num_runs: int


def column(totals: Sequence[TotalsRow], name: str) -> Vector:
    """Return a field of all rows; None becomes NaN."""
    values = [getattr(row, name) for row in totals]
    return np.array([np.nan if value is None else value for value in values], dtype=np.float64)


def common_grid(xs: Sequence[Vector], points: int = GRID_POINTS) -> Vector:
    """Return the union of the x values of several curves, or `points` evenly spaced values if the union is larger."""
    union = np.unique(np.concatenate(xs))
    return union if len(union) <= points else np.linspace(union[0], union[-1], points)


def stepped(x_I: Vector, y_I: Vector, grid_G: Vector) -> Vector:
    """Return the curve on the grid: the last value at or before each point, NaN before the first. `x_I` may repeat."""
    place_G = np.searchsorted(x_I, grid_G, side="right") - 1
    return np.where(place_G < 0, np.nan, y_I[np.maximum(place_G, 0)])


def straight(x_I: Vector, y_I: Vector, grid_G: Vector) -> Vector:
    """Interpolate the curve linearly on the grid: NaN before the first point, the last value after the last point.

    If several points have the same x, the last one counts.
    """
    is_last = np.append(np.diff(x_I) > 0, True)
    y_G: Vector = np.interp(grid_G, x_I[is_last], y_I[is_last], left=np.nan)
    return y_G


def t_quantile(degrees: int) -> float:
    """Return the 97.5 % quantile of Student's t, exact to 3 decimals; beyond 30 degrees by the expansion in 1/ν.

    Source: [Abramowitz & Stegun 1964, Handbook of mathematical functions, 26.7.5].
    """
    if degrees <= len(_T_975):
        return _T_975[degrees - 1]
    z = _Z_975
    return z + (z**3 + z) / (4 * degrees) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * degrees**2)


def mean_with_confidence(values_RG: npt.NDArray[np.float64]) -> tuple[Vector, Vector]:
    """Return the mean over runs at each point, and half the width of its 95 % interval; NaNs are left out.

        mean ± t(0.975, r−1) · s / √r,   s the sample standard deviation over the r runs that have a value

    The half width is NaN where fewer than two have one.
    """
    known_RG = np.isfinite(values_RG)
    count_G = known_RG.sum(axis=0)
    filled_RG = np.where(known_RG, values_RG, 0.0)
    with np.errstate(invalid="ignore", divide="ignore"):
        mean_G = filled_RG.sum(axis=0) / count_G
        variance_G = np.where(known_RG, (values_RG - mean_G) ** 2, 0.0).sum(axis=0) / (count_G - 1)
        t_G = np.array([t_quantile(count - 1) if count > 1 else np.nan for count in count_G.tolist()])
        return mean_G, t_G * np.sqrt(variance_G / count_G)


def estimate(values: Sequence[float | None]) -> MeanEstimate:
    """Return the mean of one figure over runs; None and NaN are left out."""
    known = np.array([value for value in values if value is not None and np.isfinite(value)])
    if not len(known):
        return MeanEstimate(np.nan, np.nan, 0)
    mean, half = mean_with_confidence(known[:, None])
    return MeanEstimate(float(mean[0]), float(half[0]), len(known))


def bands_over_peers(at_s: Vector, value: Vector, chosen: npt.NDArray[np.bool_] | None = None) -> Bands:
    """Return mean and bands over the chosen rows at each instant of a long table, whose rows are in order of time."""
    starts = np.flatnonzero(np.diff(at_s, prepend=-np.inf))
    counted = np.isfinite(value) if chosen is None else np.isfinite(value) & chosen
    rows = np.full((len(starts), 5), np.nan)
    for place, (begin, end) in enumerate(pairwise([*starts, len(at_s)])):
        values = value[begin:end][counted[begin:end]]
        if len(values):
            low, p10, p90, high = np.quantile(values, (0.0, 0.1, 0.9, 1.0))
            rows[place] = values.mean(), low, p10, p90, high
    return Bands(at_s[starts], *rows.T)


def time_to(at_s: Vector, value: Vector, threshold: float) -> float | None:
    """Return the first instant at which the value was measured to be at least `threshold`, or None."""
    reached = np.flatnonzero(value >= threshold)
    return float(at_s[reached[0]]) if len(reached) else None


def thresholds(finals: Sequence[float]) -> list[float]:
    """Return up to three accuracy thresholds: 50, 80 and 95 % of the best final accuracy, rounded down."""
    best = max((value for value in finals if np.isfinite(value)), default=0.0)
    step = 0.05 if best >= 0.3 else 0.01
    rounded = {round(np.floor(share * best / step + 1e-9) * step, 10) for share in (0.5, 0.8, 0.95)}
    return sorted(value for value in rounded if value > 0)


IS_NO_SETTING = ("name", "about", "seeds", "figure", "twins")
"""Keys that do not distinguish experiments."""


def plain(value: Any) -> Any:
    """Return a scenario in the form of its file: a component's name and parameters in one table, and no unset keys."""
    if isinstance(value, Mapping):
        if set(value) == {"name", "params"} and isinstance(value["params"], Mapping):
            value = {"name": value["name"], **value["params"]}
        return {str(key): plain(entry) for key, entry in value.items() if entry is not None}
    if isinstance(value, list | tuple):
        return [plain(entry) for entry in value if entry is not None]
    return value


def as_toml(scenario: Mapping[str, Any]) -> str:
    """Return a scenario as TOML: scalars and lists, then tables, then tables that repeat."""
    table = plain(scenario)
    lines = [f"{toml_key(key)} = {toml_value(value)}" for key, value in table.items() if not _is_section(value)]
    for key, value in table.items():
        if isinstance(value, dict):
            lines += _section(f"[{toml_key(key)}]", value)
        elif _is_section(value):
            for entry in value:
                lines += _section(f"[[{toml_key(key)}]]", entry)
    return "\n".join(lines) + "\n"


def flat(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings by the paths of their keys, as `--set` takes them: "links.loss", "timeline[0].at_s"."""
    table = {key: value for key, value in plain(completed(scenario)).items() if key not in IS_NO_SETTING}
    table.get("measure", {}).pop("adaptive", None)  # it follows from every_rounds
    return dict(_leaves(table, ""))


def differing(scenarios: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the key paths whose values differ between the scenarios, in order of appearance."""
    tables = [flat(scenario) for scenario in scenarios]
    paths = dict.fromkeys(path for table in tables for path in table)
    return [path for path in paths if any(table.get(path) != tables[0].get(path) for table in tables)]


def _is_section(value: Any) -> bool:
    return isinstance(value, dict) or (
        isinstance(value, list) and bool(value) and all(isinstance(entry, dict) for entry in value)
    )


def _section(head: str, table: Mapping[str, Any]) -> Iterator[str]:
    yield ""
    yield head
    yield from (f"{toml_key(key)} = {toml_value(value)}" for key, value in table.items())


def _leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict) and value:
        for key, entry in value.items():
            yield from _leaves(entry, f"{path}.{key}" if path else key)
    elif _is_section(value):
        for place, entry in enumerate(value):
            yield from _leaves(entry, f"{path}[{place}]")
    else:
        yield path, value


LABEL_LENGTH = 72
TITLES = {
    "a2cid2": "A²CiD²",
    "d-psgd": "D-PSGD",
    "dadao": "DADAO",
    "dfedsam-mgs": "DFedSAM-MGS",
    "modest": "MoDeST",
    "monna": "MoNNA",
    "vc-average": "variance correction",
}
"""The main recipes as their papers spell them."""


def is_undefined(run: Run, field: str) -> bool:
    """Return whether a field of the totals has no meaning for this run: one model has no worst peer."""
    if field == "accuracy_merged":
        return bool(run.record.scenario.get("variant") == ALONE)
    return field == "accuracy_min" and has_one_model(run)


class Pool(NamedTuple):
    """Runs that are averaged into one curve. `settings` distinguishes them from the other pools, by key path.

    In figures with several panels, `panel` is the title of the pool's panel, and `curve` its name in the legend.
    """

    label: str
    runs: Sequence[Run]
    settings: dict[str, Any]
    curve: str = ""
    panel: str = ""
    rank: tuple[int, int] = (0, 0)  # the places of its curve and its panel
    is_ordered: bool = True  # False: the order in which the scenarios were requested is unknown
    has_one_panel: bool = False  # the user has asked for that, however many curves there are

    @property
    def variant(self) -> str:
        return str(self.runs[0].record.scenario.get("variant", ""))

    @property
    def world(self) -> str:
        return _world(self.runs[0])

    @property
    def is_baseline(self) -> bool:
        return self.variant in BASELINES

    @property
    def gradients(self) -> MeanEstimate:
        return estimate([run.record.gradients for run in self.runs])

    @property
    def waiting(self) -> MeanEstimate:
        return estimate([run.record.waits.total for run in self.runs if run.record.waits])

    @property
    def waiting_cut_off(self) -> MeanEstimate:
        return estimate([run.record.waits.cut_off for run in self.runs if run.record.waits])

    def final(self, name: str) -> MeanEstimate:
        """Return the last value of a field of the totals, over the runs."""
        return estimate([None if is_undefined(run, name) else getattr(run.totals[-1], name) for run in self.runs])

    def time_to(self, threshold: float) -> MeanEstimate:
        """Return when the mean accuracy reached a threshold, over the runs that reached it."""
        return estimate(
            [
                time_to(column(r.totals, "at_s"), column(r.totals, "accuracy_mean"), threshold)
                for r in map(Run.by_time, self.runs)
            ]
        )


def pools_of(runs: Sequence[Run], group_by: str = "", panels: str = "", *, joins_worlds: bool = False) -> list[Pool]:
    """Pool the runs with the same scenario and world, or the runs with the same value at the key path `group_by`.

    Pools that differ in one numeric key are sorted by it. Others keep the order of their first runs, unless that is the
    order of their hashes: then they get the order of their sweep. `factors.split` explains the other options.
    Raises `ConfigError` for a key that no scenario has.
    """
    settings = {id(run): flat(_scenario_with_world(run)) for run in runs}
    if group_by and not any(group_by in table for table in settings.values()):
        known = sorted({path for table in settings.values() for path in table})
        near = [path for path in known if path.startswith(group_by) or path.endswith(f".{group_by}")]
        raise ConfigError(f"--group-by {group_by}: no scenario has it; known: {', '.join((near or known)[:12])}")
    pooled: dict[str, list[Run]] = {}
    for run in runs:
        key = toml_value(settings[id(run)].get(group_by, UNSET)) if group_by else run.record.scenario_hash + _world(run)
        if not group_by and run.record.scenario.get("variant"):  # two studies may have equal baselines
            key += run.record.name
        pooled.setdefault(key, []).append(run)
    members = list(pooled.values())
    firsts = [settings[id(one[0])] for one in members]
    paths = [group_by] if group_by else differing([_scenario_with_world(one[0]) for one in members])
    is_ordered = True
    if len(paths) == 1 and all(_is_number(first.get(paths[0])) for first in firsts):
        members.sort(key=lambda one: float(settings[id(one[0])][paths[0]]))
    elif is_by_hash(runs):
        places = requested_places([one[0] for one in members])
        is_ordered = places is not None
        keys: Sequence[Any] = places or [factors.by_value(toml_value(dict(sorted(first.items())))) for first in firsts]
        members = [members[place] for place in sorted(range(len(members)), key=keys.__getitem__)]
    tables = [{path: _value_at(settings[id(one[0])], path) for path in paths} for one in members]
    pools = _labelled(members, tables, panels, joins_worlds)
    return [pool._replace(is_ordered=is_ordered, has_one_panel=panels == factors.ONE_PANEL) for pool in pools]


def drawn_pools(runs: Sequence[Run], names: Sequence[str] = (), group_by: str = "", panels: str = "") -> list[Pool]:
    """Return the pools of a figure. Simulated and real runs share a panel, unless `names` label the methods."""
    return named(pools_of(runs, group_by, panels, joins_worlds=not names), names)


def _value_at(settings: dict[str, Any], path: str) -> Any:
    """Return a setting. A list of tables has paths only for its entries, so it appears as […]."""
    return settings.get(path, "[…]" if any(other.startswith(f"{path}[") for other in settings) else UNSET)


def named(pools: Sequence[Pool], names: Sequence[str]) -> list[Pool]:
    """Apply `names`: one for each pool, or one for each curve of the legend, and then perhaps one for each panel.

    Pools with a name each share one panel. Raises `ConfigError` for another number of names, or if they may
    be in another order than the curves.
    """
    if not names:
        return list(pools)
    if len(names) == len(pools):
        if len(pools) > 1 and not pools[0].is_ordered:
            raise ConfigError(
                "--name: the order of these runs was not recorded, so a name could label the wrong curve; repeat their "
                "`sweep`, which skips finished runs and records the order"
            )
        _check_order([pool.label for pool in pools], names)
        return [
            pool._replace(label=name, curve="", panel="", rank=(0, 0)) for pool, name in zip(pools, names, strict=True)
        ]
    curves, panels = curves_and_panels(pools)
    if not pools[0].panel or len(names) not in (len(curves), len(curves) + len(panels)):
        then = f"; and then, if you like, the panels: {'; '.join(panels)}" * bool(pools[0].panel)
        listed = "; ".join(curves)
        raise ConfigError(f"{len(names)} names for {len(curves)} curves: name each, in this order: {listed}{then}")
    _check_order(curves, names)
    new = [*names, *panels][: len(curves) + len(panels)]
    pairs = [(new[pool.rank[0]], new[len(curves) + pool.rank[1]]) for pool in pools]
    return [
        pool._replace(label=f"{curve}, {panel}", curve=curve, panel=panel)
        for pool, (curve, panel) in zip(pools, pairs, strict=True)
    ]


def _check_order(labels: Sequence[str], names: Sequence[str]) -> None:
    """Raise `ConfigError` if a name is the setting of another curve than the one that it would label."""
    words = [{word for word in re.split(r", | = ", label.casefold()) if word[:1].isalpha()} for label in labels]
    for label, own, name in zip(labels, words, names, strict=False):
        if name.casefold() not in own and any(name.casefold() in other for other in words):
            raise ConfigError(
                f"--name {name!r} would label {label!r}; name the curves in this order: {'; '.join(labels)}"
            )


def curves_and_panels(pools: Sequence[Pool]) -> tuple[list[str], list[str]]:
    """Return the names in the legend and the titles of the panels, in the order in which they are drawn."""
    if not pools[0].panel:
        return [pool.label for pool in pools], [""]
    curves, panels = {pool.rank[0]: pool.curve for pool in pools}, {pool.rank[1]: pool.panel for pool in pools}
    return [curves[place] for place in sorted(curves)], [panels[place] for place in sorted(panels)]


def comparable(pools: Sequence[Pool]) -> dict[str, list[Pool]]:
    """Return the pools by their panel, or by their study. Only the pools of one such group may be compared."""
    groups: dict[str, list[Pool]] = {}
    for pool in pools:
        groups.setdefault(pool.panel or (pool.runs[0].record.name if pool.variant else ""), []).append(pool)
    return groups if 1 < len(groups) < len(pools) else {"": list(pools)}


def numeric_axis(pools: Sequence[Pool]) -> str:
    """Return the key if three or more pools differ in exactly one numeric key, otherwise an empty string."""
    keys = list(pools[0].settings)
    if len(pools) < 3 or len(keys) != 1 or not all(_is_number(pool.settings[keys[0]]) for pool in pools):
        return ""
    return keys[0]


def shown_value(value: Any) -> str:
    """Return a setting as text."""
    return value if isinstance(value, str) else toml_value(value)


def _world(run: Run) -> str:
    """Return the backend of a real run, or "virtual time"."""
    return run.record.live.world if run.record.live is not None else "virtual time"


def _scenario_with_world(run: Run) -> dict[str, Any]:
    """Return the scenario of a run, with its world as an extra key.

    If the variant is named after another recipe than the one that ran, it also gets that one's name.
    """
    scenario = {**run.record.scenario, factors.WORLD: _world(run)}
    variant, recipe = scenario.get("variant", ""), scenario.get("recipe", "")
    named_after = set(map(recipe_name, re.split(r"[\s,()]+", variant))).intersection(RECIPES)
    if recipe and named_after and recipe not in named_after and TITLES.get(recipe, recipe) not in variant:
        scenario["variant"] = f"{variant} ({TITLES.get(recipe, recipe)})"
    return scenario


def _labelled(
    members: Sequence[Sequence[Run]], settings: Sequence[dict[str, Any]], panels: str, joins_worlds: bool
) -> list[Pool]:
    names = [one[0].record.name for one in members]
    found = factors.factors_of(settings)
    methods = [one for one in found if factors.is_method(one) and not factors.determines(names, one.levels)]
    are_studies = len(set(names)) > 1 and bool(methods)
    if are_studies:
        cells = [f"{name}\0{level}" for name, level in zip(names, methods[0].levels, strict=True)]
        further = [one for one in found if not factors.determines(cells, one.levels)]
        found = [methods[0], *further, factors.Factor("name", names)]
    elif len(set(names)) > 1 or not found:
        is_enough = len(set(names)) == len(members) and len(settings[0]) > 2
        kept = [one for one in found if len(set(names)) == len(members) or not factors.determines(names, one.levels)]
        found = [factors.Factor("name", names), *([] if is_enough else kept)]
    labels = []
    for levels in zip(*(factor.levels for factor in found), strict=True):
        label = ", ".join(levels)
        labels.append(label if len(label) <= LABEL_LENGTH else label[: LABEL_LENGTH - 1] + "…")
    if len(set(labels)) < len(labels):
        hashes = [one[0].record.scenario_hash[:8] for one in members]
        labels = [f"{label} [{digits}]" for label, digits in zip(labels, hashes, strict=True)]
    pools = [Pool(label, one, table) for label, one, table in zip(labels, members, settings, strict=True)]
    key = panels or "name" * (are_studies and len(set(names)) <= factors.MAX_PANELS)
    pairs = factors.split(found, key, joins_worlds=joins_worlds)
    if not pairs:
        return pools
    curves, titles = (sorted(set(texts), key=factors.by_value) for texts in zip(*pairs, strict=True))
    if are_studies and not panels:  # in the order of the file, so that the first method is the reference
        ordered = sorted(zip(pools, pairs, strict=True), key=lambda one: one[0].is_baseline)
        curves = list(dict.fromkeys(curve for _, (curve, _) in ordered))
    return [
        pool._replace(curve=curve, panel=panel, rank=(curves.index(curve), titles.index(panel)))
        for pool, (curve, panel) in zip(pools, pairs, strict=True)
    ]


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def write_event_files(runs: Sequence[Run], folder: Path) -> None:
    """Write each run's totals as event files for TensorBoard and Weights & Biases (`wandb sync`).

    Steps are rounds, and the wall time is the run's clock. Raises `ConfigError` if tensorboardX is missing.
    """
    for run in runs:
        name, rows = RunName(run.folder.name, run.record.name), []
        for row in run.totals:
            values = {key: getattr(row, key) for key in row.__struct_fields__ if key != "at_s"}
            rows.append(
                CurveRow(row.round_median, row.at_s, {key: one for key, one in values.items() if one is not None})
            )
        with contextlib.closing(TensorBoard(folder, name, continues=False)) as tracker:
            tracker.write(rows)
