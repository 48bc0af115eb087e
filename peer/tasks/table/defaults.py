"""Chooses the model of a new table swarm, and computes its constants from the founder's rows. Imports pyarrow."""

from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np

from peer.config.column_map import on_one_line
from peer.tasks.table.config import ROUNDED, TableTaskConfig
from peer.tasks.table.proposal import propose_columns
from peer.tasks.table.rows import TableRows
from peer.tasks.table.statistics import (
    CORRELATED_CELLS,
    FilledCells,
    condition_of,
    quantiles_of,
    rounded_scale,
    sampled,
    summary_of,
)
from peer.train.local_task import Ask, note

Params = Mapping[str, Any]

MAX_EMBEDDED = 256  # columns; the network has about 2,000 parameters for each, and short rounds send them often
MANY_NAMES, MANY_SPARES = 20, 64  # other sites probably have further names, such as their own districts
CORRELATED = 100.0  # from this `condition_of` on, the linear part needs many rounds
HIDDEN = [128, 128]  # of the network
COLUMNS = (
    "target",
    "classes",
    "numbers",
    "dates",
    "categories",
    "spares",
    "missing",
    "person",
    "labels",
    "units",
    "time_zones",
)


def proposed(path: str, ask: Ask, test: str) -> dict[str, Any]:
    """Return the columns and the model for data like that in `path`."""
    params = {**propose_columns(path, ask, test), "with_linear": True}
    width = sum(len(params.get(content, ())) for content in ("numbers", "dates", "categories"))
    if any(len(names) >= MANY_NAMES for names in params.get("categories", {}).values()):
        params["spares"] = max(MANY_SPARES, params["spares"])
    return {**params, "embeds": True} if width <= MAX_EMBEDDED else params


def completed(params: Params, path: str) -> Params:
    """Return `params` with a model that suits them all, and with the constants that this model lacks."""
    if not params.get("embeds") or _needs_perceptron(params):
        params = _without_network(params)
    if params.get("ridge"):
        params = {"hidden": [], "scales": ROUNDED, "sends_scales": False, **params, "with_linear": False}
    lacks_quantiles = params.get("embeds") and "quantiles" not in params
    if not (lacks_quantiles or params.get("scales") == ROUNDED):
        return params
    try:
        config = msgspec.convert({name: params[name] for name in COLUMNS if name in params}, TableTaskConfig)
    except msgspec.ValidationError:  # the check of the swarm file explains it
        return {name: value for name, value in params.items() if name != "scales"}
    names = (*config.numbers, *config.dates)
    has_targets = bool(config.person) or not config.classes  # persons are read only with the targets
    *inputs, targets = sampled(TableRows(config, path, with_targets=has_targets), len(names))
    if not lacks_quantiles:
        return {**params, "scales": _announced(dict(zip(names, map(rounded_scale, inputs), strict=True)))}
    quantiles = dict(zip(names, map(quantiles_of, inputs), strict=True))
    return {"hidden": HIDDEN, **params, "quantiles": quantiles, **_target_scale(params, targets)}


def with_correlated(params: Params, path: str) -> Params:
    """Return valid `params` with the scales for ridge regressions, if columns are strongly correlated."""
    fields = TableTaskConfig.__struct_fields__  # a plug-in may have more
    config = msgspec.convert({name: params[name] for name in fields if name in params}, TableTaskConfig)
    names = (*config.numbers, *config.dates)
    if len(names) < 2 or config.scales or not config.with_linear:
        return params
    rows = TableRows(config, path, with_targets=bool(config.person))
    first_NK = np.empty((0, len(names)))
    for chunk in rows:
        first_NK = np.concatenate([first_NK, chunk.inputs[:, : len(names)]])
        if first_NK.size >= CORRELATED_CELLS:
            break
    if condition_of(first_NK[: CORRELATED_CELLS // len(names)]) < CORRELATED:
        return params
    *inputs, _ = sampled(rows, len(names))
    return {**params, "correlated": dict(zip(names, map(rounded_scale, inputs), strict=True))}


def _needs_perceptron(params: Params) -> bool:
    """Return whether the founder has chosen what only the plain perceptron offers."""
    return (
        bool(params.get("scales") or params.get("ridge")) or not params.get("with_linear") or params.get("hidden") == []
    )


def _without_network(params: Params) -> Params:
    has_its_layers = "quantiles" in params and params.get("hidden") == HIDDEN
    gone = ("embeds", "quantiles", *(["hidden"] if has_its_layers else []))
    return {name: value for name, value in params.items() if name not in gone}


def _announced(scales: dict[str, list[float]]) -> dict[str, list[float]]:
    if scales:
        note("Members will see these scales (mean ± spread). Noise does not protect them:")
    for name, (mean, spread) in scales.items():
        note(f"  {on_one_line(name)}: {mean:g} ± {spread:g}")
    return scales


def _target_scale(params: Params, targets: FilledCells) -> Params:
    """Return the mean and the spread of an amount without its far cells, if those dominate the proposed spread."""
    variance = float(summary_of(targets.values[:, None]).variance[0])
    if params.get("classes") or not 0 < 100 * variance < params.get("spread", 0) ** 2:
        return {}
    return dict(zip(("mean", "spread"), rounded_scale(targets), strict=True))
