"""The tables of a disaster's cost: the figures of `netsim.results.twins`, with intervals over the seeds."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from netsim.experiments.report.curves import MeanEstimate, Pool, estimate
from netsim.experiments.report.figure import figure_of
from netsim.experiments.report.style import time_unit
from netsim.results.twins import GROUPS

RECOVERY = "recovery_s"
FIGURES = (
    "deepest_loss",
    "final_loss",
    RECOVERY,
    *(f"{name}_{part}" for name in (*GROUPS, "victims_classes") for part in ("accuracy", "twin", "loss")),
)

_OF_THE_EVENT = {
    "deepest_loss": "deepest loss",
    "final_loss": "final loss",
    RECOVERY: "recovery",
    "victims_classes_accuracy": "victims' classes",
    "victims_classes_twin": "in the twin",
}
_OF_GROUPS = {
    f"{name}_{part}": title for name in GROUPS for part, title in (("accuracy", name), ("twin", "in the twin"))
}


class Losses(NamedTuple):
    """The figures of a pool's runs that have a twin. `RECOVERY` has only the runs that have recovered."""

    num_pairs: int
    figures: dict[str, MeanEstimate]


class TextTable(NamedTuple):
    """A table of plain text, with a sentence that explains it. Its first column has the pools."""

    head: list[str]
    rows: list[list[str]]
    about: str


def losses_of(pool: Pool, margin: float) -> Losses:
    """Return the figures of a pool, with this `margin` of recovery."""
    by_run = [run.comparison.figures(margin) for run in pool.runs if run.comparison]
    return Losses(len(by_run), {name: estimate([figures[name] for figures in by_run]) for name in FIGURES})


def loss_tables(pools: Sequence[Pool]) -> list[TextTable]:
    """Return the tables of the pools that have twins. They leave out the columns that no pool has."""
    margin = figure_of(pools).margin
    found = [(pool.label, losses) for pool in pools if (losses := losses_of(pool, margin)).num_pairs]
    about_event = (
        "Losses are points of accuracy below the undisturbed twin, for the same peers."
        f" A run has recovered when its loss stays within {100 * margin:g} points."
    )
    about_groups = (
        "Accuracy of the peers that stayed connected, were isolated for a time, or were offline and returned."
    )
    tables = [
        _table("against the twin", _OF_THE_EVENT, found, about_event),
        _table("at the end, %", _OF_GROUPS, found, about_groups),
    ]
    return [table for table in tables if table.rows and len(table.head) > 1]


def _table(corner: str, titles: dict[str, str], found: Sequence[tuple[str, Losses]], about: str) -> TextTable:
    names = [name for name in titles if name == RECOVERY or any(losses.figures[name].num_runs for _, losses in found)]
    rows = [[label, *(_cell(name, losses) for name in names)] for label, losses in found]
    return TextTable([corner, *(titles[name] for name in names)], rows, about)


def _cell(name: str, losses: Losses) -> str:
    """Return a mean with its interval. If only some runs have the figure, add how many."""
    value = losses.figures[name]
    if not value.num_runs:
        return "never" if name == RECOVERY else "-"
    unit = time_unit(value.mean)
    text = f"{_interval(value, 1 / unit.size)} {unit.symbol}" if name == RECOVERY else _interval(value, 100.0)
    return text if value.num_runs == losses.num_pairs else f"{text} (in {value.num_runs} of {losses.num_pairs})"


def _interval(value: MeanEstimate, factor: float) -> str:
    mean = f"{factor * value.mean:z.1f}"
    return mean if math.isnan(value.half_width) else f"{mean} ± {factor * value.half_width:.1f}"


def missing_twins(pools: Sequence[Pool]) -> list[str]:
    """Return a sentence if disturbed runs lack their twins, although their scenario has not turned them off."""
    runs = [run for pool in pools for run in pool.runs if run.comparison is None]
    is_old = [run for run in runs if "twins" not in run.record.scenario]
    if any(run.record.events or run.record.scenario.get("churn") for run in is_old):
        return ["Runs of releases before 0.12.0 have no twins. To measure their losses, run them into a new --out."]
    if num_missing := sum(bool(run.record.twin and run.record.scenario.get("twins")) for run in runs):
        return [
            f"The folder twins beside the runs lacks a whole twin for {num_missing} of them, from the same release."
        ]
    return []
