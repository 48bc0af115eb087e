"""The report: one self-contained HTML page, and optionally its plots as files.

Plots are embedded as data URIs, because the element ids of several inline SVGs could collide.
"""

import base64
import re
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path

from netsim.experiments.report.conclusion import sentences, unequal_waits
from netsim.experiments.report.curves import (
    MeanEstimate,
    Pool,
    as_toml,
    column,
    drawn_pools,
    shown_value,
    thresholds,
    time_to,
)
from netsim.experiments.report.disaster_plots import DISASTER, GAP
from netsim.experiments.report.factors import UNSET
from netsim.experiments.report.fairness import methods_column, unequal_training
from netsim.experiments.report.figure import USUAL, figure_of, final_value, why_no_figure, with_figure
from netsim.experiments.report.graph_plots import graphs_left_out
from netsim.experiments.report.losses import loss_tables, missing_twins
from netsim.experiments.report.page_colours import in_page_colours
from netsim.experiments.report.panels import colours_of
from netsim.experiments.report.plots import plots_of_one, pool_plots
from netsim.experiments.report.replay import replay
from netsim.experiments.report.style import Plot, own_settings, png, svg
from netsim.results import influence
from netsim.results.disturbance import ENDINGS, with_ends
from netsim.results.pace import RETURN_HEADINGS, pace_warnings, return_rows
from netsim.results.remarks import remarks
from netsim.results.run_folder import RECORD, TUNING, TWINS, EventRecord, Run, read_run
from netsim.results.twins import has_one_model, with_twin
from netsim.scenario.scenario_file import FigureSettings
from peer.cli.formatting import bytes_, number, ratio, seconds, share
from peer.errors import ConfigError, StoreError
from peer.quoting import listed
from peer.system.atomic import plain_reason
from peer.versions.report.html import document, facts_table, table, tiles

MAX_LEADING_GRAPHS = 2


def figures(plots: Iterable[Plot]) -> str:
    """Return plots side by side, wrapped to the width of the page."""
    return f'<div class="plots">{"".join(map(_figure, plots))}</div>'


def _opening_and_rest(plots: Sequence[Plot]) -> tuple[str, list[str]]:
    """Return the figures that open the page: the first plot and its companions. Return the sections with the rest."""
    curves = [plot for plot in plots if not plot.name.startswith("graph")]
    graphs = [plot for plot in plots if plot.name.startswith("graph")]
    final = [plot for plot in graphs if not plot.name.startswith(("graph-before", "graph-strip"))]
    final = [plot for plot in final if plot.name != "graphs"] if len(final) <= MAX_LEADING_GRAPHS else []
    gap = [plot for plot in curves if plot.name == GAP]
    leading = curves[:1] + (gap if curves and curves[0].name == DISASTER else final)
    further = [plot for plot in curves if plot not in leading and plot.title != curves[0].title]
    sections = {"Curves": further, "Graphs": [plot for plot in graphs if plot not in leading]}
    rest = [f"<h2>{heading}</h2>\n{figures(shown)}" for heading, shown in sections.items() if shown]
    return f'<div class="plots lead">{"".join(map(_figure, leading))}</div>', rest


def _figure(plot: Plot) -> str:
    kind, content = ("png", png(plot.figure)) if plot.is_dense else ("svg+xml", in_page_colours(svg(plot.figure)))
    source = f"data:image/{kind};base64,{base64.b64encode(content).decode('ascii')}"
    return (
        f'<figure id="{escape(plot.name)}"><img alt="{escape(plot.title)}" src="{source}">'
        f"<figcaption>{escape(plot.caption)}</figcaption></figure>"
    )


def paragraph(about: object) -> str:
    """Return a paragraph, or an empty string if `about` is not a non-empty string."""
    return f"<p>{escape(' '.join(about.split()))}</p>" if isinstance(about, str) and about.strip() else ""


def swatch(colour: str) -> str:
    """Return a small coloured square that identifies a curve in a table."""
    return f'<span class="key" style="background:{colour}"></span>'


def _preformatted(text: str) -> str:
    return f"<pre>{escape(text)}</pre>"


MAX_MEMBERS = 20
MAX_EVENTS = 200
"""Most events that the page lists. The record has all of them."""

_TIMES = (("d", 86_400.0), ("h", 3_600.0), ("min", 60.0), ("s", 1.0))
_BYTES = (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3), ("B", 1.0))


@own_settings()
def write_report(
    folders: Sequence[Path],
    page: Path,
    *,
    png_folder: Path | None = None,
    group_by: str = "",
    names: Sequence[str] = (),
    panels: str = "",
    figure: FigureSettings | None = None,
) -> list[Path]:
    """Write the report on the runs in `folders` to `page`. Write the plots into `png_folder` and return their paths.

    A folder may also contain run folders. Several runs are pooled by scenario, or by the value of the key `group_by`.
    `figure` replaces that of the runs.
    Raises `ConfigError` for a folder that is not a run, and `StoreError` if writing fails.
    """
    runs = with_figure(read_runs(folders), figure)
    if names and len(runs) == 1:
        raise ConfigError("one run has no curves to be named: leave the names out")
    title, body, plots = _of_one(runs[0]) if len(runs) == 1 else _of_many(runs, group_by, names, panels)
    written = []
    try:
        if png_folder is not None:
            png_folder.mkdir(parents=True, exist_ok=True)
            for plot in plots:
                written.append(png_folder / f"{plot.name}.png")
                written[-1].write_bytes(png(plot.figure))
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(document(title, body), encoding="utf-8")
    except OSError as error:
        raise StoreError(f"cannot write {error.filename or page}: {plain_reason(error)}") from error
    return written


def read_runs(folders: Sequence[Path]) -> list[Run]:
    """Read the runs in `folders`, which may also contain run folders. Raises `ConfigError` for other folders."""
    runs = [read_run(folder) for folder in run_folders(folders)]
    for run in runs:
        if not run.totals:
            raise ConfigError(f"{run.folder}: nothing was measured in this run")
    return list(map(with_twin, runs))


def run_folders(folders: Sequence[Path]) -> list[Path]:
    """Return the run folders among and directly in `folders`, each once, sorted within a parent folder.

    A pattern such as `runs/*` also matches reports, and the folders of twins and of tuning. Those are skipped.
    """
    found: dict[Path, None] = {}
    for folder in [one for one in folders if one.suffix != ".html" and one.name not in (TWINS, TUNING)] or folders:
        inside = sorted(path.parent for path in folder.glob(f"*/{RECORD}") if not path.parent.name.endswith(".part"))
        is_many = bool(inside) and not (folder / RECORD).exists()
        found.update(dict.fromkeys(inside if is_many else [folder]))
    return list(found)


def _of_one(run: Run) -> tuple[str, str, list[Plot]]:
    plots = plots_of_one(run)
    run = run.by_time()
    record = run.record
    pools = [Pool(record.name, [run], {})]
    opening, rest = _opening_and_rest(plots)
    title = f"{record.name}, seed {record.seed}"
    body = [
        f"<h1>{escape(record.name)}</h1>",
        _conclusion(pools),
        *map(paragraph, _notes(run)),
        paragraph(record.scenario.get("about")),
        opening,
        tiles(_glance(run)),
        *_losses(pools),
        *_returns(pools),
        replay(pools),
        "<h2>Events</h2>",
        _events(run),
        *rest,
        *_weights(run),
        *_counters(run),
        "<h2>The scenario</h2>",
        _scenario(run),
        "<h2>To repeat this run</h2>",
        _preformatted(record.command or "(not recorded)"),
        facts_table(_facts(run)),
    ]
    return title, "\n".join(body), plots


def _of_many(
    runs: Sequence[Run], group_by: str, curve_names: Sequence[str], panels: str
) -> tuple[str, str, list[Plot]]:
    pools = drawn_pools(runs, curve_names, group_by, panels)
    names = list(dict.fromkeys(run.record.name for run in runs))
    title = f"{', '.join(names[:4])}{', …' if len(names) > 4 else ''}: {len(runs)} runs"
    plots = pool_plots(pools)
    opening, rest = _opening_and_rest(plots)
    body = [
        f"<h1>{escape(title)}</h1>",
        _conclusion(pools),
        *map(paragraph, unequal_waits(pools)),
        paragraph(runs[0].record.scenario.get("about")) if len(names) == 1 else "",
        opening,
        "<h2>Results</h2>",
        paragraph(_how_pooled(group_by)) if len(runs) > len(pools) else "",
        _outcomes(pools),
        *map(paragraph, unequal_training(pools)),
        *_losses(pools),
        *_returns(pools),
        replay(pools),
        *map(paragraph, graphs_left_out(pools)),
        *_work(pools),
        *_warnings(pools),
        *_same(pools),
        *_what_differs(pools),
    ]
    first = pools[0].runs[0]
    if first.record.events:
        body += [f"<h2>Events ({escape(pools[0].label)}, seed {first.record.seed})</h2>", _events(first)]
    body += rest
    body += ["<h2>The scenario</h2>" if len(pools) == 1 else "<h2>The first scenario</h2>", _scenario(first)]
    body += ["<h2>The runs</h2>", _runs(pools)]
    return title, "\n".join(body), plots


def _losses(pools: Sequence[Pool]) -> list[str]:
    parts = [paragraph(line) for line in missing_twins(pools)]
    for head, rows, about in loss_tables(pools):
        cells = [list(map(escape, row)) for row in rows]
        parts += [paragraph(about), table(list(map(escape, head)), cells, numeric=range(1, len(head)))]
    return ["<h2>Losses</h2>", *parts] if parts else []


def _how_pooled(group_by: str) -> str:
    what = f"the same {group_by}" if group_by else "one scenario under different seeds"
    return (
        f"Runs of {what} are one row and one curve: the mean, ± half the width of its 95 % confidence "
        "interval over the runs (Student's t). A run that has ended counts with its last value."
    )


def _scenario(run: Run) -> str:
    settings = dict(run.record.scenario)
    settings.pop("baselines", None)  # it belongs to the whole study, so a variant's run has only its default
    text = _preformatted(as_toml(settings))
    return f"<details><summary>All settings, with their defaults</summary>{text}</details>"


def _conclusion(pools: Sequence[Pool]) -> str:
    headline, *details = sentences(pools)
    marked = re.sub(r"[\d.]+ %|(?<=\()[\d.e+-]+(?=\))", r"<em>\g<0></em>", escape(headline))
    return f'<p class="conclusion">{marked}</p>{paragraph(" ".join(details))}{paragraph(why_no_figure(pools))}'


def _glance(run: Run) -> list[tuple[str, str]]:
    first, last, is_virtual = run.totals[0], run.totals[-1], run.record.live is None
    return [
        (ratio(last.accuracy_mean), f"mean accuracy at the end (from {ratio(first.accuracy_mean)})"),
        *([] if has_one_model(run) else [(ratio(last.accuracy_min), "accuracy of the worst peer")]),
        (f"{last.num_alive} of {len(run.record.peers)}", "peers online at the end"),
        (str(last.largest_component), f"of them in the largest of {_count(last.num_components, 'component')}"),
        (bytes_(last.bytes_sent), f"sent in {seconds(run.record.outcome.at_s)}{' of virtual time' * is_virtual}"),
    ]


def _facts(run: Run) -> list[tuple[str, str]]:
    record, last = run.record, run.totals[-1]
    at_s, mean = column(run.totals, "at_s"), column(run.totals, "accuracy_mean")
    bad = sum(peer.is_byzantine for peer in record.peers)
    holders = sum(peer.samples > 0 for peer in record.peers)
    versions = record.versions
    reached = [
        f"{100 * threshold:.0f} % after {seconds(when)}"
        for threshold in thresholds([last.accuracy_mean or 0.0])
        if (when := time_to(at_s, mean, threshold)) is not None
    ]
    facts = [
        ("seed", str(record.seed)),
        ("settings that give this run", "; ".join(run.same)),
        ("ended by", f"{record.outcome.reason}, at {seconds(record.outcome.at_s)}"),
        (
            "accuracy at the end",
            f"{ratio(last.accuracy_min)} to {ratio(last.accuracy_max)}, mean {ratio(last.accuracy_mean)}, standard "
            f"deviation {ratio(last.accuracy_std)}; mean of all models {ratio(last.accuracy_merged)}",
        ),
        ("mean accuracy reached", ", ".join(reached)),
        ("consensus distance", number(last.consensus)),
        ("rounds", f"{last.round_min} to {last.round_max}, median {last.round_median}; {last.node_rounds:,} in all"),
        ("peers", f"{len(record.peers)}, {holders} with data" + (f", {bad} Byzantine" if bad else "")),
        ("messages", f"{last.messages_sent:,}; {last.transfers_broken:,} transfers broke in the middle"),
        (
            "computed with",
            f"murmuration {versions.murmuration}, Python {versions.python}, torch {versions.torch}, "
            f"numpy {versions.numpy}" + (f", libp2p {record.live.libp2p}" if record.live is not None else ""),
        ),
    ]
    if (num_relayed := record.counters.get("links_relayed")) is not None:
        facts.append(("links at the end", f"{record.counters['links_direct']} direct, {num_relayed} through a relay"))
    if (live := record.live) is not None:
        cores = f"{live.cores} cores, load {live.load_mean:g} (at most {live.load_max:g})"
        facts.append(("run by", f"real daemons, as {live.world}, from {live.began}, on {live.machine}: {cores}"))
    elif run.timing is not None:
        timing = run.timing
        cost = (
            f"{seconds(timing.wall_s)}, {timing.events_per_s:,.0f} events/s, {bytes_(timing.peak_rss_bytes)} of memory"
        )
        facts.append(("computed in", f"{cost}, on {timing.machine}"))
    facts += [("computed in C", ", ".join(versions.in_c)), *versions.plug_ins.items()]
    facts.append(("scenario hash", record.scenario_hash))
    return [(name, value) for name, value in facts if value]


def _events(run: Run) -> str:
    events = with_ends(run.record)
    if not events:
        return "<p>No event was on the timeline.</p>"
    rows = [[escape(cell) for cell in _event_cells(event, run)] for event in events[:MAX_EVENTS]]
    more = len(events) - len(rows)
    rest = f"<p>And {more} more, which are in {RECORD}.</p>" if more > 0 else ""
    return table(("at", "event", "what", "peers", "until"), rows, numeric=(0,)) + rest


def _event_cells(event: EventRecord, run: Run) -> tuple[str, ...]:
    names = listed([run.record.peers[peer].name for peer in event.peers], MAX_MEMBERS)
    return seconds(event.at_s), event.name, event.text, names, _end_of(event)


def _end_of(event: EventRecord) -> str:
    if event.name in (*ENDINGS, "join"):
        return ""
    return "the end of the run" if event.ends_at_s is None else seconds(event.ends_at_s)


def _weights(run: Run) -> list[str]:
    members = influence.members(run.record)
    if all(one.weights.got is None for one in members):
        return []
    rows = [
        (escape(one.name), f"{one.peer.samples:,}", share(one.weights.due), share(one.weights.got))
        for one in members[:MAX_MEMBERS]
    ]
    more = len(members) - len(rows)
    rest = f"<p>And {more} more, which are in {RECORD}.</p>" if more > 0 else ""
    return [
        "<h2>Who is in the model</h2>",
        table(("peer", "samples", "expected", "weight"), rows, numeric=(1, 2, 3)),
        rest,
    ]


def _notes(run: Run) -> list[str]:
    slow = [f"warning: {line}" for line in pace_warnings(run.record)]
    return [*slow, *remarks(run.record), *influence.warnings(run.record)]


def _returns(pools: Sequence[Pool]) -> list[str]:
    """Return the planned and the real time of each return of a real daemon."""
    rows = [
        [escape(f"{pool.label}, seed {run.record.seed}"), *map(escape, row)]
        for pool in pools
        for run in pool.runs
        for row in return_rows(run.record)
    ]
    shown = table(("run", *RETURN_HEADINGS), rows[:MAX_EVENTS], numeric=(2, 3, 4))
    return ["<h2>Returns of real daemons</h2>", shown] if rows else []


def _warnings(pools: Sequence[Pool]) -> list[str]:
    """Return the warnings of the first run that has some, for each scenario."""
    firsts = ((pool, next(filter(None, map(_notes, pool.runs)), [])) for pool in pools)
    return [paragraph(f"{pool.label}: {line}") for pool, lines in firsts for line in lines]


def _counters(run: Run) -> list[str]:
    counters = run.record.counters
    if not counters:
        return []
    rows = [(escape(name.replace("_", " ")), f"{value:,}") for name, value in counters.items()]
    return ["<h2>Counters</h2>", table(("", ""), rows, numeric=(1,))]


def _outcomes(pools: Sequence[Pool]) -> str:
    levels = thresholds([pool.final("accuracy_mean").mean for pool in pools])
    count = "{:.1f}" if any(len(pool.runs) > 1 for pool in pools) else "{:.0f}"
    head = [
        "", "runs", "accuracy, %", "worst peer, %", "mean of models, %",
        *(f"{100 * level:.0f} % after" for level in levels), "sent", "online at the end", "components",
    ]  # fmt: skip
    rows = [
        [
            swatch(colour) * (len(pools) > 1) + escape(pool.label),
            str(len(pool.runs)),
            _estimate(pool.final("accuracy_mean"), 100, "{:.1f}"),
            _estimate(pool.final("accuracy_min"), 100, "{:.1f}"),
            _estimate(pool.final("accuracy_merged"), 100, "{:.1f}"),
            *(_duration(pool.time_to(level), len(pool.runs)) for level in levels),
            _in_units(pool.final("bytes_sent"), _BYTES),
            _estimate(pool.final("num_alive"), 1, count),
            _estimate(pool.final("num_components"), 1, count),
        ]
        for colour, pool in zip(colours_of(pools), pools, strict=True)
    ]
    numeric = range(1, len(head) + (figure_of(pools).y != USUAL.y))
    if methods := methods_column(pools):
        head.append("method")
        for row, method in zip(rows, methods, strict=True):
            row.append(escape(method))
    if (figure := figure_of(pools)).y != USUAL.y:
        head.insert(2, escape(figure.y))
        for row, pool in zip(rows, pools, strict=True):
            row.insert(2, f"{final_value(pool, figure):.2g}")
    return table(head, rows, numeric=numeric)


def _work(pools: Sequence[Pool]) -> list[str]:
    if len(pools) < 2 or not any(pool.gradients.num_runs for pool in pools):
        return []
    rows = [
        [
            swatch(colour) + escape(pool.label),
            _estimate(pool.gradients, 1, "{:,.0f}"),
            _estimate(pool.final("round_median"), 1, "{:,.0f}"),
            _in_units(pool.final("bytes_sent"), _BYTES),
            _in_units(pool.final("at_s"), _TIMES),
            _estimate(pool.waiting, 100, "{:.0f}"),
            _estimate(pool.waiting_cut_off, 100, "{:.0f}"),
            escape(", ".join(dict.fromkeys(run.record.outcome.reason for run in pool.runs))),
        ]
        for colour, pool in zip(colours_of(pools), pools, strict=True)
    ]
    head = ("", "gradients of samples", "rounds", "sent", "time", "waiting, %", "waiting while cut off, %", "ended by")
    return ["<h2>Work</h2>", table(head, rows, numeric=range(1, 7))]


def _same(pools: Sequence[Pool]) -> list[str]:
    """List the requested settings that share their runs with other settings."""
    shared = [(pool, dict.fromkeys(line for run in pool.runs for line in run.same)) for pool in pools]
    rows = [[escape(pool.label), "<br>".join(map(escape, same))] for pool, same in shared if same]
    if not rows:
        return []
    return ["<h2>Settings that give the same run</h2>", table(("in the table", "asked for"), rows)]


def _what_differs(pools: Sequence[Pool]) -> list[str]:
    paths = list(pools[0].settings)
    if "variant" in paths:  # variants differ in too many settings for a column each
        return _variant_settings([pool for pool in pools if not pool.is_baseline])
    if len(pools) == 1 or (len(paths) <= 2 and not any("…" in pool.label for pool in pools)):
        return []  # the labels show the differences
    rows = [
        [
            swatch(colour) + escape(pool.label),
            *(escape(shown_value(pool.settings.get(path, UNSET))) for path in paths),
        ]
        for colour, pool in zip(colours_of(pools), pools, strict=True)
    ]
    return ["<h2>Differences</h2>", table(["", *map(escape, paths)], rows)]


def _variant_settings(pools: Sequence[Pool]) -> list[str]:
    paths = dict.fromkeys(path for pool in pools for path in pool.settings if path != "variant")
    values = {path: [pool.settings.get(path, UNSET) for pool in pools] for path in paths}
    rows = [
        [escape(path), *(escape(shown_value(value)) for value in row)]
        for path, row in values.items()
        if any(value != row[0] for value in row)
    ]
    head = ["", *(escape(pool.label) for pool in pools)]
    return ["<h2>Settings in which the variants differ</h2>", table(head, rows)] if rows else []


def _runs(pools: Sequence[Pool]) -> str:
    rows = [
        [
            escape(run.record.name),
            str(run.record.seed),
            escape(ratio(run.totals[-1].accuracy_mean)),
            escape(seconds(run.record.outcome.at_s)),
            escape(run.record.outcome.reason),
            f"<code>{escape(run.record.command)}</code>",
            f"<code>{escape(run.record.scenario_hash[:12])}</code>",
        ]
        for pool in pools
        for run in pool.runs
    ]
    return table(("scenario", "seed", "accuracy", "ended at", "by", "to repeat it", "hash"), rows, numeric=(1, 2, 3))


def _estimate(estimate: MeanEstimate, factor: float, form: str) -> str:
    if not estimate.num_runs:
        return "-"
    mean = form.format(factor * estimate.mean)
    is_known = estimate.num_runs > 1
    return f"{mean} ± {form.format(factor * estimate.half_width)}" if is_known else mean


def _duration(estimate: MeanEstimate, num_runs: int) -> str:
    """Return a time as mean ± confidence. If only some runs reached the threshold, add how many."""
    if not estimate.num_runs:
        return "never"
    if estimate.num_runs < num_runs:
        return f"{_in_units(estimate._replace(num_runs=1), _TIMES)} (in {estimate.num_runs} of {num_runs})"
    return _in_units(estimate, _TIMES)


def _in_units(estimate: MeanEstimate, units: Sequence[tuple[str, float]]) -> str:
    """Return a figure with one decimal, in the largest unit that makes it at least 2, or else in the smallest unit."""
    name, size = next((unit for unit in units if estimate.mean >= 2 * unit[1]), units[-1])
    return f"{_estimate(estimate, 1 / size, '{:.1f}')} {name}"


def _count(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
