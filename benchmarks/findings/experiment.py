"""The framework of experiments: variations of scenarios, figures read from their runs, claims, plots and pages.

The same results always give the same page.
"""

import functools
import math
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import numpy as np

from netsim.experiments.campaign import RunSpec, load_scenario, run_specs
from netsim.experiments.report import curves as series
from netsim.experiments.report import style
from netsim.experiments.report.curves import MeanEstimate, Vector, estimate
from netsim.results.run_folder import Run, TotalsRow, read_run
from netsim.scenario.scenario_file import Scenario
from peer.config.toml_text import toml_value

if TYPE_CHECKING:
    from matplotlib.figure import Figure


Value = float | None
OfRun = Callable[[Run], Value]
"""Reads a figure from a run. Returns None if the run lacks it."""

QUICK_SEEDS = 2
SHOWN_PATH = "PATH"
"""The placeholder for local paths on the page."""

PATH_KEYS = ("task.path",)


class Variation(msgspec.Struct, frozen=True):
    """A bundled scenario with other settings. It is one row of an experiment, with a run for each seed."""

    name: str
    scenario: str
    settings: Mapping[str, Any] = {}
    """Values by the path of their key, as `--set` takes them."""
    seeds: tuple[int, ...] = ()
    """Empty means the scenario's seeds."""

    def read(self, *, quick: bool = False) -> Scenario:
        """Return the scenario with these seeds, but without `settings`. `quick` keeps only the first two seeds."""
        scenario = _of_library(self.scenario)
        seeds = self.seeds or scenario.seeds
        return msgspec.structs.replace(scenario, seeds=seeds[:QUICK_SEEDS] if quick else seeds)

    def tasks(self, *, quick: bool = False) -> list[RunSpec]:
        """Return its runs. Raises `ConfigError` for a scenario that cannot be run."""
        return run_specs(self.read(quick=quick), {key: (value,) for key, value in self.settings.items()}, self.scenario)

    @property
    def command(self) -> str:
        """The command that repeats all its runs, with a placeholder for local paths."""
        shown = {key: SHOWN_PATH if key in PATH_KEYS else value for key, value in self.settings.items()}
        if self.seeds and self.seeds != _of_library(self.scenario).seeds:
            shown["seeds"] = list(self.seeds)
        options = [shlex.quote(f"{key}={_bare(value)}") for key, value in shown.items()]
        return " ".join(["murmuration sim", self.scenario, *(f"--set {option}" for option in options)])


_of_library = functools.cache(load_scenario)  # saves reading the file for each command and run


def _bare(value: object) -> str:
    """Return a value as TOML, but a plain word without quotes, which `--set` accepts too."""
    if isinstance(value, str) and value.replace("-", "").isalpha() and value not in ("true", "false", "inf", "nan"):
        return value
    return toml_value(value)


class MetricColumn(NamedTuple):
    """A column of the first table: the mean and confidence of a figure over each row's runs."""

    title: str
    of: OfRun
    digits: int = 3


class Claim(NamedTuple):
    """A figure, with one value per seed, whose mean should be between `low` and `high`."""

    what: str
    values: Sequence[Value]
    expected: str = ""
    """The value in the source or in an independent simulation."""
    low: float = -float("inf")
    high: float = float("inf")
    digits: int = 3
    remark: str = ""
    """An explanation that is shown only if the claim fails."""

    @property
    def measured(self) -> MeanEstimate:
        return estimate(self.values)

    @property
    def came_out(self) -> bool | None:
        """Whether the mean is in the band, or None if there is no band."""
        if self.low == -float("inf") and self.high == float("inf"):
            return None
        return bool(self.low <= self.measured.mean <= self.high)

    @property
    def verdict(self) -> str:
        """The table's word: yes if the whole confidence interval is in the band, uncertain if only the mean is."""
        if not self.came_out:
            return "" if self.came_out is None else "**no**"
        mean, half_width, _ = self.measured
        return "uncertain" if mean - half_width < self.low or mean + half_width > self.high else "yes"


class VariationRuns(Mapping[str, list[Run]]):
    """The runs of an experiment by the name of their variation, in the order of the seeds."""

    def __init__(self, runs: Mapping[str, list[Run]]) -> None:
        self._runs = runs

    def __getitem__(self, name: str) -> list[Run]:
        return self._runs[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._runs)

    def __len__(self) -> int:
        return len(self._runs)

    def metrics(self, name: str, of: OfRun) -> list[Value]:
        """Return a figure of each run of a variation."""
        return [of(run) for run in self[name]]

    def paired(self, names: Sequence[str], of: OfRun, combine: Callable[..., float]) -> list[Value]:
        """Return `combine(figure of the first, of the second, ...)` for each seed, or None if a figure is missing."""
        columns = [self.metrics(name, of) for name in names]
        return [None if None in row else combine(*row) for row in zip(*columns, strict=True)]

    def differences(self, one: str, other: str, of: OfRun | None = None) -> list[Value]:
        """Return a figure (by default the final accuracy) of `one` minus that of `other`, for each seed."""
        return self.paired([one, other], of or accuracy, lambda a, b: a - b)

    def ratios(self, above: tuple[str, OfRun], below: tuple[str, OfRun]) -> list[Value]:
        """Return a figure of one variation divided by one of another, for each seed; None if either is missing or 0."""
        pairs = zip(self.metrics(*above), self.metrics(*below), strict=True)
        return [a / b if a and b else None for a, b in pairs]


class Experiment(msgspec.Struct, frozen=True, kw_only=True):
    """One question, with the runs and claims that answer it. `variations` may depend on the command line."""

    name: str
    title: str
    setup: str
    variations: tuple[Variation, ...]
    columns: tuple[MetricColumn, ...]
    claims: Callable[[VariationRuns], list[Claim]]
    picture: Callable[[VariationRuns], Figure] | None = None
    needs: str = ""
    """A missing input that prevents the experiment from running."""

    def tasks(self, *, quick: bool = False) -> list[RunSpec]:
        """Return all runs."""
        return [task for variation in self.variations for task in variation.tasks(quick=quick)]

    def read(self, out: Path, *, quick: bool = False) -> VariationRuns:
        """Read the finished runs. Raises `ConfigError` if one is missing."""
        return VariationRuns(
            {
                variation.name: [read_run(out / task.folder) for task in variation.tasks(quick=quick)]
                for variation in self.variations
            }
        )


def final(name: str) -> OfRun:
    """Return the figure `name` of the last row of totals."""

    def read(run: Run) -> Value:
        value = getattr(run.totals[-1], name)
        return None if value is None else float(value)

    return read


accuracy = final("accuracy_mean")
worst = final("accuracy_min")


def at_round(name: str, round: int) -> OfRun:
    """Return the figure `name` in the first row where the median peer has begun `round`."""

    def read(run: Run) -> Value:
        value = next((getattr(row, name) for row in run.totals if row.round_median >= round), None)
        return None if value is None else float(value)

    return read


def at_time(name: str, at_s: float) -> OfRun:
    """Return the figure `name` as it was last measured up to `at_s`."""

    def read(run: Run) -> Value:
        rows = [row for row in run.by_time().totals if row.at_s <= at_s]
        value = getattr(rows[-1], name) if rows else None
        return None if value is None else float(value)

    return read


def when_reached(name: str, threshold: float, of: Callable[[TotalsRow], float]) -> OfRun:
    """Return `of(row)` for the first row where the figure `name` reaches `threshold`, or None if it never does."""

    def read(run: Run) -> Value:
        for row in run.by_time().totals:
            value = getattr(row, name)
            if value is not None and value >= threshold:
                return float(of(row))
        return None

    return read


def megabytes_until(name: str, threshold: float) -> OfRun:
    """Return the megabytes that all peers have sent until the figure `name` reaches `threshold`."""
    return when_reached(name, threshold, lambda row: row.bytes_sent / 1e6)


def largest_share(run: Run) -> float:
    """Return the size of the largest component at the end, as a share of the online peers."""
    last = run.totals[-1]
    return last.largest_component / max(1, last.num_alive)


def mnist_task(path: str) -> dict[str, Any]:
    """Return the settings of a task on MNIST, which is not bundled. `path` is the folder of its files, or empty."""
    return {"task": {"name": "mnist-mlp"}, "task.path": path or SHOWN_PATH}


def mnist_needs(path: str) -> str:
    """Return `Experiment.needs` for an experiment on MNIST."""
    return "" if path else "it needs MNIST's files: give their folder as `--mnist PATH`"


MAX_BANDS = 5
"""Most curves that get confidence bands, because more bands hide each other."""


SMALLEST = 1e-6
"""Smaller values are rounding errors between equal models, and are left off a logarithmic axis."""


def curves_over_rounds(title: str, runs: Mapping[str, Sequence[Run]], *, field: str = "accuracy_mean") -> Figure:
    """Return curves of accuracy in percent over the rounds of the median peer."""
    return curves(title, runs, x="round_median", y=field, x_label="round", y_label="accuracy in %", scale=100.0)


def curves(
    title: str,
    runs: Mapping[str, Sequence[Run]],
    *,
    x: str,
    y: str,
    x_label: str,
    y_label: str,
    scale: float = 1.0,
    log: bool = False,
    x_scale: float = 1.0,
    longest: float = float("inf"),
) -> Figure:
    """Plot the mean curve of each variation. Up to `MAX_BANDS` curves on a linear axis get 95 % confidence bands.

    `x` and `y` are fields of the totals, which are multiplied by `x_scale` and `scale`. `longest` limits x.
    """
    figure, (axes,) = style.new_figure(title)
    for place, (name, several) in enumerate(runs.items()):
        grid, mean, half = _mean_curve(several, x, y, longest, SMALLEST if log else -np.inf)
        color = style.PALETTE[place % len(style.PALETTE)]
        dash = style.DASHES[place // len(style.PALETTE) % len(style.DASHES)]
        axes.plot(x_scale * grid, scale * mean, dash, color=color, linewidth=1.6, label=style.plot_text(name))
        if np.isfinite(half).any() and len(runs) <= MAX_BANDS and not log:
            axes.fill_between(
                x_scale * grid, scale * (mean - half), scale * (mean + half), color=color, alpha=0.12, linewidth=0
            )
    style.labels(axes, x_label, y_label)
    if log:
        style.log_axis(axes)
    style.legend(figure, axes, num_columns=3)
    return figure


def _mean_curve(runs: Sequence[Run], x: str, y: str, longest: float, least: float) -> tuple[Vector, Vector, Vector]:
    pairs = []
    for run in runs if x == "round_median" else map(Run.by_time, runs):
        xs, ys = series.column(run.totals, x), series.column(run.totals, y)
        known = np.isfinite(ys) & (xs <= longest) & (ys > least)
        pairs.append((xs[known], ys[known]))
    grid = series.common_grid([xs for xs, _ in pairs])
    mean, half = series.mean_with_confidence(np.array([series.stepped(xs, ys, grid) for xs, ys in pairs]))
    return grid, mean, half


def scatter(
    title: str, points: Mapping[str, tuple[float, float]], *, x_label: str, y_label: str, log: tuple[bool, bool]
) -> Figure:
    """Plot labelled points (x, y). `log` selects a logarithmic scale for each axis."""
    figure, (axes,) = style.new_figure(title)
    for place, (name, (x, y)) in enumerate(points.items()):
        axes.plot([x], [y], "o", color=style.PALETTE[place % len(style.PALETTE)], markersize=6)
        axes.annotate(
            style.plot_text(name),
            (x, y),
            xytext=(6, 4 if place % 2 == 0 else -11),
            textcoords="offset points",
            fontsize=8,
            color=style.INK,
        )
    axes.margins(x=0.14, y=0.12)
    if log[0]:
        axes.set_xscale("log")
    if log[1]:
        axes.set_yscale("log")
    style.labels(axes, x_label, y_label)
    return figure


IMAGES = Path("images/experiments")
TABLES = Path("experiments")
"""The folders of the plots and of the experiments' pages."""


def page(experiment: Experiment, runs: VariationRuns) -> str:
    """Return the page of one experiment: its setup, results, claims and commands."""
    claims = experiment.claims(runs)
    verdicts = [claim.verdict for claim in claims]
    lines = [
        f"<!-- Made by `python -m benchmarks.findings --only {experiment.name}`: change the code. -->",
        f"# {experiment.title}",
        "",
        experiment.setup,
        "",
        "benchmarks/README.md has the finding, and explains the tables.",
        "",
        *_rows(experiment, runs),
        "",
        f"Claims: {verdicts.count('yes')} reproduced, {verdicts.count('uncertain')} uncertain, "
        f"{verdicts.count('**no**')} not reproduced.",
        "",
        *_claims(claims),
    ]
    for claim in claims:
        if claim.came_out is False and claim.remark:
            lines += ["", f"*{claim.what}*: {claim.remark}"]
    lines += ["", "Each command repeats all seeds of its row:", "", "```sh"]
    for variation in experiment.variations:
        lines += [f"# {variation.name}", variation.command]
    return "\n".join([*lines, "```", ""])


def write(experiment: Experiment, runs: VariationRuns, docs: Path) -> Path:
    """Write the experiment's page and plot below the folder `docs`, and return the path of the page."""
    if experiment.picture is not None:
        (docs / IMAGES).mkdir(parents=True, exist_ok=True)
        with style.own_settings():
            (docs / IMAGES / f"{experiment.name}.png").write_bytes(style.png(experiment.picture(runs)))
    path = docs / TABLES / f"{experiment.name}.md"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(page(experiment, runs), encoding="utf-8")
    return path


def shown(value: MeanEstimate, digits: int) -> str:
    """Return a mean with its confidence: "0.741 ± 0.020"."""
    if not value.num_runs:
        return "-"
    text = f"{value.mean:.{digits}f}"
    return text if math.isnan(value.half_width) else f"{text} ± {value.half_width:.{digits}f}"


def _rows(experiment: Experiment, runs: VariationRuns) -> Iterator[str]:
    columns = experiment.columns
    yield "| " + " | ".join(["variation", "runs", *(column.title for column in columns)]) + " |"
    yield "|---" * (len(columns) + 2) + "|"
    for variation in experiment.variations:
        several = runs[variation.name]
        cells = [mean_shown(runs.metrics(variation.name, column.of), column.digits) for column in columns]
        yield "| " + " | ".join([variation.name, str(len(several)), *cells]) + " |"


def mean_shown(values: Sequence[Value], digits: int) -> str:
    """Return the mean over runs with its confidence. If some runs lack the figure, add how many have it."""
    value = estimate(values)
    text = shown(value, digits)
    return text if value.num_runs in (0, len(values)) else f"{text} ({value.num_runs} of {len(values)})"


def _claims(claims: Sequence[Claim]) -> Iterator[str]:
    yield "| claim | expected | accepted | measured | reproduced |"
    yield "|---|---|---|---|---|"
    for claim in claims:
        measured = mean_shown(claim.values, claim.digits)
        yield f"| {claim.what} | {claim.expected} | {band(claim)} | {measured} | {claim.verdict} |"


def band(claim: Claim) -> str:
    """Return the accepted range, e.g. "≥ 0.90"."""
    low, high, digits = claim.low, claim.high, claim.digits
    if math.isinf(low) and math.isinf(high):
        return ""
    if math.isinf(high):
        return f"≥ {low:.{digits}f}"
    if math.isinf(low):
        return f"≤ {high:.{digits}f}"
    return f"{low:.{digits}f}" if low == high else f"{low:.{digits}f} … {high:.{digits}f}"
