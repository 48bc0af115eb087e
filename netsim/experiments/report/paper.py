"""Material for a paper: figures as PDF and SVG in column width, and tables with paired tests as LaTeX and CSV."""

import importlib.util
import io
import math
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from netsim.experiments.report.curves import MeanEstimate, Pool, Vector, comparable, estimate, is_undefined
from netsim.experiments.report.fairness import method_of, methods_column, unequal_training
from netsim.experiments.report.figure import figure_of
from netsim.experiments.report.losses import RECOVERY, TextTable, loss_tables, losses_of
from netsim.experiments.report.plots import plots_of_one, pool_plots
from netsim.experiments.report.style import PlotStyle, pdf, svg, using_style
from netsim.results.run_folder import Run
from peer.errors import StoreError
from peer.evaluation.tables import write_table
from peer.system.atomic import plain_reason

MEASURES = ("accuracy_mean", "accuracy_min")
"""Fields of the last row of totals that are compared."""


class PairedComparison(NamedTuple):
    """A pool minus another, over their common seeds. Runs with one seed share model and split, so they pair.

    `p_t` is from Student's paired test, and `p_wilcoxon` from the signed rank test, which assumes no normal
    distribution. `p_holm` is `p_t` corrected for all comparisons of a measure. They are NaN with too few pairs or
    without scipy.
    """

    name: str
    other: str
    measure: str
    difference: MeanEstimate
    p_t: float
    p_wilcoxon: float
    p_holm: float


def has_tests() -> bool:
    """Return whether scipy is installed. Without it, differences have no p values."""
    return importlib.util.find_spec("scipy") is not None


def comparisons(pools: Sequence[Pool]) -> list[PairedComparison]:
    """Compare each pool with the first one of its scenario. That is the same method in each, if they all have it."""
    pairs = []
    for group in comparable(pools).values():
        first = next((pool for pool in group if pool.curve == pools[0].curve), group[0])
        pairs += [(first, pool) for pool in group if pool is not first]
    found: list[PairedComparison] = []
    for measure in MEASURES:
        rows = []
        for first, pool in pairs:
            differences = _differences(first, pool, measure)
            p_t, p_wilcoxon = _p_values(differences)
            rows.append(
                PairedComparison(pool.label, first.label, measure, estimate(differences), p_t, p_wilcoxon, np.nan)
            )
        corrected = holm([row.p_t for row in rows])
        found += [row._replace(p_holm=p) for row, p in zip(rows, corrected, strict=True)]
    return found


def holm(p_values: Sequence[float]) -> list[float]:
    """Return p values corrected for their number; NaNs are left out.

        p'_(k) = max over j ≤ k of min(1, (m − j + 1) p_(j)),   p_(1) ≤ … ≤ p_(m)

    Source: [Holm 1979, A simple sequentially rejective multiple test procedure].
    """
    corrected = [np.nan] * len(p_values)
    known = sorted((p, place) for place, p in enumerate(p_values) if np.isfinite(p))
    largest = 0.0
    for rank, (p, place) in enumerate(known):
        largest = max(largest, min(1.0, (len(known) - rank) * p))
        corrected[place] = largest
    return corrected


def _differences(first: Pool, second: Pool, measure: str) -> list[float]:
    """Return second − first for each common seed, in order. If a seed has several runs, the first one counts."""
    values = []
    for pool in (first, second):
        of_seed: dict[int, float | None] = {}
        for run in pool.runs:
            of_seed.setdefault(
                run.record.seed, None if is_undefined(run, measure) else getattr(run.totals[-1], measure)
            )
        values.append({seed: value for seed, value in of_seed.items() if value is not None})
    return [values[1][seed] - values[0][seed] for seed in sorted(values[0].keys() & values[1].keys())]


def _p_values(differences: Sequence[float]) -> tuple[float, float]:
    values: Vector = np.array(differences, dtype=np.float64)
    if len(values) < 2 or not has_tests() or np.ptp(values) == 0.0:
        return np.nan, np.nan
    from scipy import stats  # type: ignore[import-untyped]  # it has none

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about pairs without a difference, which the approximation allows for
        return float(stats.ttest_1samp(values, 0.0).pvalue), float(stats.wilcoxon(values).pvalue)


COLUMNS = (
    ("accuracy_mean", "accuracy (%)", 100.0, 1),
    ("accuracy_min", "worst peer (%)", 100.0, 1),
    ("accuracy_merged", "mean of models (%)", 100.0, 1),
    ("bytes_sent", "sent (MB)", 1e-6, 1),
    ("at_s", "time (s)", 1.0, 0),
)
"""Fields of the last row of totals, with their title, factor and fewest decimals in LaTeX. CSV has the raw values."""

_LATEX = {
    **{char: f"\\{char}" for char in "&%$#_{}"},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "±": r"$\pm$",
    "²": r"\textsuperscript{2}",
}


def write_paper(pools: Sequence[Pool], folder: Path, look: PlotStyle, drawn: Sequence[Pool] = ()) -> list[Path]:
    """Write the figures and tables of pools into a folder, and return the files. Raises `StoreError`, `ConfigError`.

    A single run gets its detailed figures, and tables only if it has a twin. `drawn` replaces the pools in the figures.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        return [*_figures(drawn or pools, folder, look), *_tables(pools, folder)]
    except OSError as error:
        raise StoreError(f"cannot write {error.filename or folder}: {plain_reason(error)}") from error


def latex(text: str) -> str:
    """Escape text for LaTeX."""
    return "".join(_LATEX.get(char, char) for char in text)


def _figures(pools: Sequence[Pool], folder: Path, look: PlotStyle) -> Iterator[Path]:
    with using_style(look):
        for plot in plots_of_one(run) if (run := _only(pools)) else pool_plots(pools):
            for kind, content in (("pdf", pdf(plot.figure)), ("svg", svg(plot.figure))):
                path = folder / f"{plot.name}.{kind}"
                path.write_bytes(content)
                yield path


def _tables(pools: Sequence[Pool], folder: Path) -> Iterator[Path]:
    if (run := _only(pools)) and run.comparison is None:
        return
    tables = {"results.csv": _results_csv(pools), "results.tex": _results_tex(pools)}
    if len(pools) > 1:
        found = comparisons(pools)
        tables |= {"tests.csv": _tests_csv(found), "tests.tex": _tests_tex(found)}
    for name, text in tables.items():
        (folder / name).write_text(text, encoding="utf-8")
        yield folder / name


def _only(pools: Sequence[Pool]) -> Run | None:
    return pools[0].runs[0] if len(pools) == 1 and len(pools[0].runs) == 1 else None


def result_rows(pools: Sequence[Pool]) -> list[dict[str, Any]]:
    """Return the rows of `results.csv`. They have the figures against the twins if any run has one."""
    has_twins = any(run.comparison for pool in pools for run in pool.runs)
    rows = []
    for pool in pools:
        row: dict[str, Any] = {"name": pool.label, "runs": len(pool.runs)}
        row |= _with_intervals({name: pool.final(name) for name, _, _, _ in COLUMNS})
        if has_twins:
            losses = losses_of(pool, figure_of(pools).margin)
            row |= {"twins": losses.num_pairs, "recovered": losses.figures[RECOVERY].num_runs}
            row |= _with_intervals(losses.figures)
        rows.append(row | {"method": method_of(pool)})
    return rows


def _with_intervals(figures: Mapping[str, MeanEstimate]) -> dict[str, float]:
    pairs = (((name, value.mean), (f"{name}_ci95", value.half_width)) for name, value in figures.items())
    return dict(chain.from_iterable(pairs))


def _results_csv(pools: Sequence[Pool]) -> str:
    rows = result_rows(pools)
    return _csv(list(rows[0]), (list(row.values()) for row in rows))


def _results_tex(pools: Sequence[Pool]) -> str:
    columns = [_column(pools, name, factor, digits) for name, _, factor, digits in COLUMNS]
    head = ["", *(latex(title) for _, title, _, _ in COLUMNS)]
    if methods := methods_column(pools):
        head.append("method")
        columns.append(list(map(latex, methods)))
    rows = ([latex(pool.label), *cells] for pool, *cells in zip(pools, *columns, strict=True))
    about = "Means over the runs, with half the width of their 95 % confidence intervals (Student's t)."
    notes = [f"{{\\footnotesize {latex(line)}}}\n" for line in unequal_training(pools)]
    return "\n\\medskip\n".join([_tabular(about, head, rows), *map(_text_tex, loss_tables(pools)), *notes])


def _text_tex(table: TextTable) -> str:
    rows = (
        [latex(label), *(re.sub(r"^-(?=\d)", "$-$", latex(cell)) for cell in cells)] for label, *cells in table.rows
    )
    return _tabular(table.about, list(map(latex, table.head)), rows)


def _column(pools: Sequence[Pool], name: str, factor: float, digits: int) -> list[str]:
    """Return the cells of one figure. It gets more decimals if its smallest mean would have fewer than two digits."""
    values = [pool.final(name) for pool in pools]
    if sizes := [factor * value.mean for value in values if 0 < value.mean < math.inf]:
        digits = max(digits, 1 - math.floor(math.log10(min(sizes))))
    return [_shown(value, factor, digits) for value in values]


def _tests_csv(found: Sequence[PairedComparison]) -> str:
    head = ["name", "less", "measure", "pairs", "difference", "ci95", "p_t", "p_wilcoxon", "p_holm"]
    return _csv(
        head,
        (
            [
                *(one.name, one.other, one.measure, one.difference.num_runs, one.difference.mean),
                *(one.difference.half_width, one.p_t, one.p_wilcoxon, one.p_holm),
            ]
            for one in found
        ),
    )


def _tests_tex(found: Sequence[PairedComparison]) -> str:
    titles = {name: title for name, title, _, _ in COLUMNS}
    has_one_reference = len({one.other for one in found}) == 1
    reference = " ".join(found[0].other.split()) if has_one_reference else "the first method of each scenario"
    rows = (
        [
            latex(one.name if has_one_reference else f"{one.name} less {one.other}"),
            latex(titles[one.measure].replace("(%)", "(points)")),
            str(one.difference.num_runs),
            _shown(one.difference, 100.0, 2),
            *(_probability(p) for p in (one.p_t, one.p_wilcoxon, one.p_holm)),
        ]
        for one in found
    )
    about = (
        f"Less {reference}, seed by seed: mean difference with 95 % confidence, p of Student's"
        " paired test, of Wilcoxon's signed rank test, and the first one after Holm's correction."
    )
    return _tabular(about, ["", "measure", "pairs", "difference", "$p$ ($t$)", "$p$ (Wilcoxon)", "$p$ (Holm)"], rows)


def _tabular(about: str, head: Sequence[str], rows: Iterator[list[str]]) -> str:
    lines = [" & ".join(cells) + r" \\" for cells in (head, *rows)]
    inner = [r"\toprule", lines[0], r"\midrule", *lines[1:], r"\bottomrule"]
    begin = rf"\begin{{tabular}}{{l{'r' * (len(head) - 1)}}}"
    return "\n".join([f"% {about}", r"% \usepackage{booktabs}", begin, *inner, r"\end{tabular}", ""])


def _shown(value: MeanEstimate, factor: float, digits: int) -> str:
    if not value.num_runs:
        return "--"
    mean = f"${factor * value.mean:.{digits}f}"
    return f"{mean}$" if math.isnan(value.half_width) else f"{mean} \\pm {factor * value.half_width:.{digits}f}$"


def _probability(p: float) -> str:
    return "--" if math.isnan(p) else "$<0.001$" if p < 0.001 else f"{p:.3f}"


def _csv(head: Sequence[str], rows: Iterator[list[object]]) -> str:
    known = [["" if isinstance(cell, float) and math.isnan(cell) else cell for cell in row] for row in rows]
    text = io.StringIO()
    write_table([{name: [row[place] for row in known] for place, name in enumerate(head)}], text)
    return text.getvalue()
