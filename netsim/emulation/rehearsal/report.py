"""The report of a rehearsal: its table, and each site's score and epoch over time. It is one self-contained page."""

import shlex
from collections.abc import Callable, Iterator, Sequence
from html import escape
from itertools import cycle, groupby

from netsim.demo.script import EXPORT
from netsim.emulation.rehearsal.results import (
    LOSS,
    Results,
    RunResult,
    Sample,
    distance_text,
    legend_of,
    mean_of,
    remarks_on,
    table_of,
)
from netsim.emulation.rehearsal.run import LOGS, VERSION_REPORT
from peer.evaluation.metrics import ACCURACY, format_metric
from peer.quoting import listed
from peer.versions.report.charts import XY, SvgChart, span
from peer.versions.report.html import document, facts_table, table

COLOURS = ("#2f8fd6", "#e0701a", "#12a37a", "#cc79a7", "#c9a400", "#8a7ce0")  # visible on light and dark screens
WIDEST, THINNEST = 5.0, 1.5  # sites often have the same curve, so each line is thinner than those below it
STYLE = """
a { color: var(--all); }
tr > :where(.n) + :not(.n) { padding-left: 24px; }
.sites span:not(.key) { margin-right: 1.2em; }
"""

Figure = Callable[[Sample], float | None]


def report_page(results: Results) -> str:
    """Return the page for at least one run."""
    head, rows, numeric = table_of(results)
    cells = [
        [f'<a href="#run-{number}">{escape(row[0])}</a>', *map(escape, row[1:])] for number, row in enumerate(rows)
    ]
    facts = [("command", shlex.join(results.command)), ("network", results.world), ("scenario", results.about.strip())]
    parts = [
        f"<h1>Rehearsal: {escape(results.scenario)}</h1>",
        f'<p class="conclusion">{escape(_conclusion(results))}</p>',
        table(list(map(escape, head)), cells, numeric),
        _paragraph(legend_of(results)),
        *(_section(number, run, results) for number, run in enumerate(results.runs)),
        "<h2>This rehearsal</h2>",
        facts_table(fact for fact in facts if fact[1]),
    ]
    return document(f"Rehearsal: {results.scenario}", f"<style>{STYLE}</style>" + "\n".join(parts))


def _conclusion(results: Results) -> str:
    last = results.runs[-1]
    if last.failure:
        return f"The run {results.title_of(last)} has ended without a result."
    flawed = [results.title_of(run) for run in results.runs if run.version and run.version.flaw]
    unready = f" The version is not ready in the run{'s' * (len(flawed) > 1)} {listed(flawed)}." if flawed else ""
    unknown = [run for run in results.runs if run.metric and any(site.score is None for site in run.sites)]
    unjudged = [f" In the run {results.title_of(run)}, the export has no score from some sites." for run in unknown[:1]]
    return "".join([_largest_change(results), unready, *unjudged])


def _largest_change(results: Results) -> str:
    distances = [(distance, run) for run in results.runs if (distance := results.distance_of(run)) is not None]
    if not distances or results.metric == LOSS:
        return f"The script has run to its end in {len(results.runs)} run{'s' * (len(results.runs) > 1)}."
    distance, run = max(distances, key=lambda pair: abs(pair[0]))
    change = distance_text(results.metric, distance)
    at_sites = [(one, name, run) for run in results.runs for name, one in results.changes_of(run).items() if one]
    mean = (
        f"The largest measured change of the export's {results.metric} is {change}, in the run {results.title_of(run)}."
    )
    if not at_sites:
        return mean
    largest, name, run = max(at_sites, key=lambda found: abs(found[0]))
    return f"{mean} At one site, it is {distance_text(results.metric, largest)}: {name}, in {results.title_of(run)}."


def _section(number: int, run: RunResult, results: Results) -> str:
    parts = [f'<h2 id="run-{number}">{escape(results.title_of(run))}</h2>']
    if run.failure:
        parts.append(_paragraph(f"Cause: {run.failure}."))
    if run.last_lines:
        parts.append("<pre>{}</pre>".format(escape("\n".join(run.last_lines))))
    notices = [f"Notice at {site.name}: {one.says} {one.do}" for site in run.sites for one in site.notices]
    course = " ".join([*map(str, run.outages), *run.waits.sentences])
    parts += map(_paragraph, [course, *remarks_on(run, results), *notices])
    if not run.failure and any(site.last_model_scores for site in run.sites):
        parts.append(_models_table(run))
    if any(site.samples for site in run.sites):
        keys = (
            f'<span class="key" style="background:{colour}"></span><span>{escape(site.name)}</span>'
            for site, colour in zip(run.sites, cycle(COLOURS))
        )
        parts.append(f'<p class="sites">{"".join(keys)}</p>')
        parts.append(f'<div class="plots">{"".join(_charts(run, results))}</div>')
    files = {
        "export": EXPORT if run.exported_by else "",
        "version": VERSION_REPORT if run.version else "",
        "logs": LOGS,
    }
    links = (f'<a href="{escape(run.folder)}/{file}">{name}</a>' for name, file in files.items() if file)
    return "\n".join([*parts, f"<p>Files: {', '.join(links)}</p>"])


def _models_table(run: RunResult) -> str:
    """Return each site's score of the export and of each script's last model."""
    models: dict[str, Sequence[float | None]] = {"export": [site.score for site in run.sites]}
    models |= {f"last model of {site.name}": site.last_model_scores for site in run.sites if site.last_model_scores}
    rows = [
        [escape(name), *(format_metric(run.metric, score) for score in (*scores, mean_of(scores)))]
        for name, scores in models.items()
    ]
    head = ["model", *(f"at {escape(site.name)}" for site in run.sites), "mean"]
    return table(head, rows, range(1, len(head)))


def _charts(run: RunResult, results: Results) -> Iterator[str]:
    shaded = " Outages are shaded." * bool(run.outages)
    if results.metric == LOSS:
        caption = f"The training loss of each site's last round.{shaded}"
        yield _chart(run, results.runs, lambda sample: sample.loss, LOSS, caption)
    else:
        unit, factor = (", %", 100) if results.metric == ACCURACY else ("", 1)
        apart = " A cut-off site fits its local data, so its score can rise." * any(one.is_cut for one in run.outages)
        caption = f"Each site's evaluate, on its newest model.{shaded}{apart}"
        yield _chart(run, results.runs, lambda one: one.score and factor * one.score, results.metric + unit, caption)
    caption = f"The position of each site's loop. It jumps over missed epochs.{shaded}"
    yield _chart(run, results.runs, lambda sample: sample.epochs, "epoch", caption)


def _chart(run: RunResult, all_runs: Sequence[RunResult], figure: Figure, label: str, caption: str) -> str:
    """All runs have the same vertical axis."""
    values = (figure(sample) for other in all_runs for site in other.sites for sample in site.samples)
    chart = SvgChart((0.0, max(1.0, run.seconds)), span([one for one in values if one is not None]), "seconds", label)
    for outage in run.outages:
        chart.shade(outage.from_s, outage.until_s)
    for place, (site, colour) in enumerate(zip(run.sites, cycle(COLOURS))):
        width = max(THINNEST, WIDEST - place * (WIDEST - THINNEST) / (min(len(run.sites), len(COLOURS)) - 1))
        for points in _stretches(site.samples, figure):
            chart.line(points, colour, width=round(width, 1))
    return chart.figure(caption)


def _stretches(samples: Sequence[Sample], figure: Figure) -> Iterator[list[XY]]:
    """Yield the points between the gaps of a curve."""
    for _, stretch in groupby(samples, lambda sample: figure(sample) is None):
        if points := [(sample.at_s, value) for sample in stretch if (value := figure(sample)) is not None]:
            yield points


def _paragraph(text: str) -> str:
    """Return a paragraph, with code between backticks. An empty text gives none."""
    pieces = (f"<code>{piece}</code>" if place % 2 else piece for place, piece in enumerate(escape(text).split("`")))
    return f"<p>{''.join(pieces)}</p>" if text else ""
