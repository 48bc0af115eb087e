"""Write the reference of scenarios and results from the declarations in the code: `python -m docs.tools.scenarios`.

A test fails if a committed page is stale.
"""

import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from aggregation.catalogue import entry_of
from docs.tools.reference import (
    CONVENTIONS,
    HEAD,
    file_tables,
    table_head,
    table_row,
    write_pages,
)
from netsim.churn import registry as churns
from netsim.results.run_folder import PEERS_COLUMN_DOCS, TOTALS_COLUMN_DOCS
from netsim.results.twins import FIGURE_DOCS
from netsim.scenario.scenario_file import Scenario
from peer.cli.methods import scenario_kinds
from peer.config.declarations import declared_settings
from peer.config.swarm_file import SwarmFile
from topology.registry import Registry


def scenario_page() -> str:
    """Return `docs/reference/scenario.md`."""
    of_swarms = {setting.section for setting in declared_settings(SwarmFile).values() if setting.section}
    shared = [name for name, setting in declared_settings(Scenario).items() if setting.section in of_swarms]
    lines = [
        HEAD,
        "# Scenarios",
        "",
        "This page lists the settings of a scenario. [Simulation](../research/simulation.md) shows how to run one.",
        "`murmuration sim --list` describes the bundled scenarios, and `murmuration sim NAME --show` prints one.",
        "A [rehearsal](../guides/rehearsal.md#your-own-scenario) runs a training script under a scenario.",
        "",
        CONVENTIONS,
        "",
        *file_tables("scenario.toml", Scenario, omit=shared),
        "### Tables of swarm.toml",
        "",
        "A scenario also has these tables of `swarm.toml`: "
        + ", ".join(f"[`{name}`](settings.md#{name})" for name in shared)
        + ".",
        f"Without a table `rounds`, `rounds.total` is {declared_settings(Scenario)['rounds'].default.total}.",
        "",
        "## Components",
        "",
        "These components exist only in scenarios, and [Components](components.md) lists all others.",
        "`murmuration methods NAME` shows the formula, the parameters and the source of each.",
        "",
    ]
    for registry in scenario_kinds():
        lines += _kind_text(registry)
    return "\n".join(lines)


def _kind_text(registry: Registry[Any]) -> Iterable[str]:
    """Yield a table of one kind of component."""
    yield from (f"### {registry.kind}", "", f"Entry points: `{registry.entry_point_group}`.", "")
    yield from table_head("name", "effect", "parameters")
    for name in registry.builtin_names():
        entry = entry_of(registry, name)
        yield table_row(f"`{name}`", entry.summary, ", ".join(one.name for one in entry.parameters))
    yield ""
    if registry is churns:  # the formula of a trace is its file format
        yield from ("#### trace", "", "```", *entry_of(churns, "trace").formula, "```", "")


TWINS_TEXT = """\
A run with events, churn, batteries or an attack has a *twin* without them, in the folder `twins` beside the runs.
`twin` in `run.json` names it. The two have the same method, seed, data and first weights.

The *gap* at a measurement is the twin's mean accuracy minus the run's. Both means cover the honest peers that are
online in the disturbed run. The twin is interpolated linearly to the run's measurements by time. If one of the two
has ended, it keeps its last values.

`results.csv` has the mean of each figure over the seeds, and half the width of its 95 % interval as `NAME_ci95`. It
leaves out the seeds that lack a figure. `twins` counts the seeds with a twin, and `recovered` those with a finite
`recovery_s`. GROUP is `connected`, `isolated` or `returned`. A peer has returned if it was offline at a measurement
since the first disturbance. It was isolated if it was always online, but outside the largest component of its
method's graph."""


def results_page() -> str:
    """Return `docs/reference/results.md`."""
    return "\n".join(
        [
            HEAD,
            "# Results",
            "",
            "`sim`, `sweep` and `emulate` leave a folder for each run, `NAME-HASH-sSEED`. From Python,",
            '`murmuration.results("runs")` reads them as data frames '
            "([simulation](../research/simulation.md#from-python)).",
            "",
            "The hash covers the settings, the files that they name, the code of plug-ins, and your modules that this "
            "code imports. It does not cover installed libraries.",
            "The seed covers torch, `random` and `numpy.random`, but no generator that your code makes without a seed.",
            "",
            "| file | content |",
            "|---|---|",
            "| `run.json` | the scenario with all defaults, seed, peers with their expected and real weights, "
            "graph before and after, events, waits, counters, plug-ins, what ran in C |",
            "| `totals.jsonl` | the swarm as a whole: a line for each measurement |",
            "| `peers.parquet` | each measured peer: a row for each measurement |",
            "| `graphs.jsonl` | the peers and edges that were added or removed: a line for each change |",
            "| `classes.jsonl` | with events, an attack or `measure.classes`: each peer's right answers in each class, "
            "a line for each measurement by time |",
            "| `metrics.jsonl` | with `measure.metrics`: each metric of each peer, a line for each measurement |",
            "| `by-time-*` | if those lines are by round: the same files, with the models that existed at each time |",
            "| `timing.json` | duration, machine, and the reason if the run was slow |",
            "| `same.json` | settings of a sweep that all give this run, if there are several |",
            "",
            "The same scenario and seed give the same bytes in all files but the last two.",
            "",
            "## totals.jsonl",
            "",
            "A value is `null` if no peer was measured.",
            "",
            *_columns(TOTALS_COLUMN_DOCS),
            "",
            "## peers.parquet",
            "",
            *_columns(PEERS_COLUMN_DOCS),
            "",
            "## Twins",
            "",
            TWINS_TEXT,
            "",
            *_columns(FIGURE_DOCS),
            "",
        ]
    )


def _columns(meanings: Mapping[str, str]) -> list[str]:
    return [*table_head("column", "meaning"), *(table_row(f"`{name}`", text) for name, text in meanings.items())]


PAGES: Mapping[str, Callable[[], str]] = {"scenario.md": scenario_page, "results.md": results_page}


if __name__ == "__main__":
    write_pages(PAGES, Path(sys.argv[1] if len(sys.argv) > 1 else "docs/reference"))
