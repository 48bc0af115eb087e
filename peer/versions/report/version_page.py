"""Builds the report of a version from the ledger and the history of one device. It needs no daemon and no torch.

All figures about other sites come from their signed evaluations, so every member's report has the same ones. Only the
learning curve and the record of the local training are this device's own view.
"""

import time
from collections.abc import Mapping, Sequence
from html import escape

from peer.config.components import SCRIPT_TASK
from peer.config.disclosure import Disclosure
from peer.config.protocols import is_secret
from peer.config.swarm_file import SwarmFile, read_canonical, swarm_id
from peer.config.toml_text import toml_value
from peer.core.messages import PeerId
from peer.core.sources import Source
from peer.core.versions.lineage import maker_of
from peer.core.versions.log import Version
from peer.evaluation.metrics import ACCURACY, format_metric
from peer.quoting import listed, short_id
from peer.status.device import GainStatus
from peer.status.history import Point
from peer.status.site_figures import MIN_ROWS, SetFigures, SiteFigures, on_common_test
from peer.status.versions import SiteRow
from peer.versions.ledger import CATCH_UP_ROUNDS, MemberEvent, SavedVersions
from peer.versions.origin import JobFacts, origin_of
from peer.versions.report.html import document, facts_table, table, tiles
from peer.versions.report.methods import methods_paragraph
from peer.versions.report.metrics import metrics_section
from peer.versions.report.plots import answer_plots, learning_curve, online_spans

UNKNOWN = "-"
ABOUT_COMMAND = (
    "Other sites may have other commands. Paths are shortened, and values that look like secrets are masked. "
    "Read the command before you hand this page on."
)
MAX_EVENTS = 60
REASONS = {
    "no progress": "the held-out loss had stopped improving",
    "last round": "all rounds were done",
    "finish": "a founder ended the training",
}
EVENTS = {
    "joined": "was first seen",
    "offline": "went offline",
    "online": "reconnected",
    "new data": "loaded new data",
    "restart": "was restarted",
}


class VersionPage:
    """The report of `version`. `genesis` is the swarm file, and `own_id` the device that writes it."""

    def __init__(
        self,
        saved: SavedVersions,
        version: Version,
        genesis: SwarmFile,
        own_id: PeerId,
        job: JobFacts | None = None,
    ) -> None:
        self._origin = origin_of(saved, version, job)
        self._steps = saved.steps(version)
        self._saved = saved
        self._version = version
        self._row = saved.row(version)
        self._figures = saved.figures(version)
        self._overall = saved.overall(version)
        self._common = on_common_test(self._figures.values())
        self._swarm = read_canonical(version.settings)
        self._genesis = genesis
        self._own_id = own_id
        self._names = {site.peer: site.name for site in self._row.sites}
        self._own_name = self._names.get(own_id, short_id(own_id))

    def html(
        self, points: Sequence[Point], events: Sequence[MemberEvent], *, has_curve: bool = True, of_sites: str = ""
    ) -> str:
        """Return the page. `points` and `events` are this device's history. A job's fetched result has no curve.

        `of_sites` is a figure with the curves that a job's sites have sent.
        """
        title = f"{self._swarm.name}, {self._version.title}"
        sections = [
            f"<h1>{escape(title)}</h1>",
            self._summary(),
            self._sites(),
            metrics_section(self._row.metrics),
            self._gains(),
            self._curves(
                points, [event for event in events if event.at_s <= self._version.made_s], has_curve, of_sites
            ),
            self._method(),
            self._training(),
            self._settings(),
        ]
        return document(title, "\n".join(filter(None, sections)))

    def _summary(self) -> str:
        row = self._row.headline
        overall = self._common or self._overall
        sites = _counted(sum(site.share > 0 for site in row.sites), "site")
        conclusion = f"One model from {sites}."
        entries = [(str(len(row.sites)), "sites"), (f"{row.round:,}", "rounds")]
        if rows := sum(site.rows for site in row.sites if site.share):
            entries.insert(1, (f"{rows:,}", "training samples"))
        if overall is not None:
            value = escape(f"{overall.metric} {format_metric(overall.metric, overall.value)}")
            if row.auc is not None:
                value = f"AUC {row.auc.value:.3f}</em> and <em>{value}"
            conclusion = f"One model from {sites} has <em>{value}</em> {self._tested_on(overall)}."
            if overall.interval is not None:
                entries.insert(0, (_interval(overall), f"95 % interval of {overall.metric}"))
        if row.auc is not None:
            entries.insert(0, (f"{row.auc.low:.2f} to {row.auc.high:.2f}", "95 % interval of AUC"))
        if (epsilon := self._epsilon()) is not None:
            entries.append((f"{epsilon:.3g}", "ε, the largest of all sites"))
        reason = "data or members kept changing" if self._version.is_interim else REASONS[self._version.reason]
        made = f"The members agreed on it on {_time(row.made_s)}, because {reason}."
        target = self._swarm.task.params.get("target")
        predicts = f"It predicts the column “{target}”." if isinstance(target, str) else ""
        notes = _paragraph(predicts, made, self._lineage(), self._left_out())
        return f'<p class="conclusion">{conclusion}</p>{self._warnings()}{notes}{tiles(entries)}'

    def _warnings(self) -> str:
        warnings = [note.replace("`", "") for note in self._saved.notes(self._version)]
        if self._row.members < len(self._row.sites):
            warnings.insert(0, f"This {'partial ' * self._row.is_partial}version has {self._row.attendance}.")
        if local := [name for peer, name in self._names.items() if self._figures_of(peer).has_local_statistics]:
            warnings.append(
                f"Batch normalisation uses local statistics at {listed(local)}. "
                "The model gives other answers there, and their figures are valid only there."
            )
        return "".join(f"<p><strong>{escape(warning)}</strong></p>" for warning in warnings)

    def _figures_of(self, peer: str) -> SiteFigures:
        return self._figures.get(PeerId(peer), SiteFigures())

    def _lineage(self) -> str:
        """Name the version that training has continued from, and the current one if that is another."""
        log = self._saved.log
        sentences = []
        if (parent := log.parents.get(self._version.number)) is not None:
            sentences.append(f"Its training continued from version {parent}.")
        if (first := maker_of(log, self._version)) != self._version:
            sentences.append(f"It has the model of {first.title}, because further training gave no better one.")
        if self._saved.current is not None and not self._row.is_current:
            sentences.append(f"The swarm's current version is {self._saved.current.number or 'provisional'}.")
        return " ".join(sentences)

    def _tested_on(self, overall: SetFigures) -> str:
        if overall is self._common:
            return f"on the {overall.rows:,} samples of the common test set"
        if self._row.is_median:
            return "at the median site, which a few hostile sites cannot move far"
        return f"on {overall.rows:,} held-out samples" if overall.rows else "in the mean of the sites' scripts"

    def _left_out(self) -> str:
        policy = Disclosure.for_swarm(self._swarm)
        if policy.has_noisy_size:
            return "The numbers of samples have noise. The report has no scores, because no noise would cover them."
        if reason := policy.why_hidden:
            return f"This report has no sizes and no figures from the sites' own samples, because {reason}."
        return "" if self._overall else f"No site could measure it on at least {MIN_ROWS} samples."

    def _epsilon(self) -> float | None:
        return max((site.epsilon for site in self._row.sites if site.epsilon is not None), default=None)

    def _about_tested_rows(self) -> str:
        if self._swarm.task.name == SCRIPT_TASK:
            return "The tested samples are the validation set of each site's script."
        if any(site.has_unmatched_rows for site in self._figures.values()):
            return "The tested samples are held out."
        return "No site has trained on its tested samples."

    def _sites(self) -> str:
        overall = self._overall
        metric = overall.metric if overall else "metric"
        sizes = ("training samples", "share", "local steps", "tested samples")
        head = ("site", *sizes, metric, "95 % interval", "AUC", "ε", "")
        rows = [self._site_cells(site) for site in self._row.sites]
        if overall is not None:
            total = sum(site.rows for site in self._row.sites)
            rows.append(
                [
                    "all sites" + " (median)" * self._row.is_median,
                    _count(total),
                    "100 %",
                    UNKNOWN,
                    *_measured_cells(overall),
                    UNKNOWN,
                    "",
                ]
            )
        used = [place for place in range(len(head)) if any(row[place] not in (UNKNOWN, "") for row in rows)]
        numeric = [number for number, place in enumerate(used) if 0 < place < len(head) - 1]
        cells = ([escape(row[place]) for place in used] for row in rows)
        notes = ["The share is a site's weight in the merge."]
        if self._row.is_held_out:
            notes.append(self._about_tested_rows())
            notes.append("They also decided which model is the best, so new samples may give a slightly lower figure.")
        if overall is not None and (ranked := overall.ranked) is not None:
            constant = format_metric(ACCURACY, ranked.constant_accuracy)
            notes.append(f"The classes are unequal, so always answering the common one has the accuracy {constant}.")
            notes.append(
                "The likeliest class is seldom the rare one, so choose a threshold on its probability instead."
            )
            notes.append("The AUC of all sites comes from groups of samples, so it is slightly too low.")
            notes.append("A site has no AUC in this table if too few of its tested samples have the rare class.")
        if self._row.is_held_out and self._common is not None:
            notes.insert(0, "This table shows the sites' held-out samples, not the common test set.")
        return f"<h2>Sites</h2>{table([head[place] for place in used], cells, numeric)}{_paragraph(*notes)}"

    def _site_cells(self, site: SiteRow) -> list[str]:
        figures = self._figures_of(site.peer)
        measured = figures.held_out if self._row.is_held_out else figures.common
        remarks = ["offline at the merge" * (not site.is_present), "has not signed yet" * (not site.has_signed)]
        if site.has_signed and measured is None and self._row.is_held_out:
            remarks.append(f"has no figure, which needs {MIN_ROWS} held-out samples")
        return [
            site.name,
            _count(site.rows),
            format_metric(ACCURACY, site.share),
            _count(self._steps.get(PeerId(site.peer))),
            *_measured_cells(measured),
            UNKNOWN if site.epsilon is None else site.spent,
            "; ".join(filter(None, remarks)),
        ]

    def _gains(self) -> str:
        if Disclosure.for_swarm(self._swarm).why_hidden:
            return ""
        gains = {self._names.get(peer, short_id(peer)): one.gain for peer, one in self._figures.items() if one.gain}
        if not gains:
            reason = "No site has a model of its own to compare with, so the gain of each site is not measured."
            if self._origin.job_id:
                reason = "The same job with --alone shows the gain. The report of the site's folder compares both jobs."
            return f"<h2>Gain of each site</h2>{_paragraph(reason)}"
        head = ("site", "metric", "together", "alone", "gain", "rows", "model alone", "result")
        rows = ([escape(cell) for cell in (name, *_gain_cells(gain))] for name, gain in sorted(gains.items()))
        tested = " or ".join(sorted({gain.data.replace(" here", " at the site") for gain in gains.values()}))
        note = f"Each site compares this version with a model from its own samples alone, on {tested}."
        if any(gain.alternative and abs(gain.together - gain.alone) <= gain.margin for gain in gains.values()):
            note += (
                " Few samples show only a large gain. “murmuration evaluate DIR FILE” compares on a larger test file."
            )
        return f"<h2>Gain of each site</h2>{table(head, rows, range(2, 6))}{_paragraph(note)}"

    def _curves(self, points: Sequence[Point], events: Sequence[MemberEvent], has_curve: bool, of_sites: str) -> str:
        version = self._version
        earlier = [
            one for one in self._saved.log.versions.values() if one.number <= version.number or not version.number
        ]
        marks = {one.round: f"v{one.number}" for one in earlier}
        marks.setdefault(version.round, "provisional")
        spans = online_spans(events, version.round)
        lanes = [(name, spans.get(peer, [])) for peer, name in self._names.items()]
        joined = (event.round for event in events if (event.peer, event.kind) == (self._own_id, "joined"))
        first_round = next(joined, 0) - CATCH_UP_ROUNDS  # a new device has skipped the rounds before
        is_shown = may_show_curve(self._saved, version, self._own_id)
        shown_points = [point for point in points if first_round <= point.round <= version.round and is_shown]
        plots, note = self._answer_plots()
        if has_curve:
            metric = self._row.metric if shown_points else ""
            plots.append(learning_curve(shown_points, metric, marks, lanes, self._own_name))
        elif not of_sites:
            note += _paragraph("This device had no part in the training, so it has no learning curve.")
        return f'<h2>Curves</h2>{of_sites}{note}<div class="plots">{"".join(plots)}</div>{self._events(events)}'

    def _answer_plots(self) -> tuple[list[str], str]:
        """Return the plots of the model's answers, and a paragraph if the tested rows are too few for them."""
        if self._common and (plots := answer_plots(self._common)):
            return plots, _paragraph("These answers are those to the common test set.")
        if self._overall and (plots := answer_plots(self._overall)):
            return plots, ""
        if any(site.main and site.main.groups for site in self._figures.values()):
            return [], _paragraph(
                "Plots of the model's answers need more tested samples at each site, and of each class."
            )
        return [], ""

    def _events(self, events: Sequence[MemberEvent]) -> str:
        rows = [
            (
                _time(event.at_s),
                f"{event.round:,}",
                escape(self._names.get(event.peer, short_id(event.peer))),
                EVENTS[event.kind],
            )
            for event in events[-MAX_EVENTS:]
        ]
        note = _paragraph(
            f"These are the events that {self._own_name} has seen, with the times of its records."
            f" It begins these records {CATCH_UP_ROUNDS} rounds after each start."
        )
        return f"<h2>Joins and outages</h2>{table(('time', 'round', 'site', 'event'), rows, [1])}{note}" if rows else ""

    def _method(self) -> str:
        swarm = self._swarm
        method = swarm.method
        chosen = "earlier, better models of the sites" if self._version.is_earlier else "the sites' models"
        step = "the script's own optimizer" if swarm.task.name == SCRIPT_TASK else f"the step {method.step.name}"
        facts = [
            ("SHA-256 of the model", self._row.hash),
            ("CID", self._row.cid),
            ("swarm id", swarm_id(self._genesis).hex()),
            ("task", swarm.task.name),
            ("recipe", self._genesis.recipe or "none"),
            ("method", f"{method.algorithm.name}, with {step} and the mixer {method.mixer.name}"),
            ("exchange", f"protocol {swarm.protocol.name}, on the graph {swarm.topology.name}"),
            ("version", f"the merge of {chosen}, after round {self._version.round:,}"),
            ("privacy", self._privacy()),
            ("signed by", ", ".join(site.name for site in self._row.sites if site.has_signed)),
            *_software(self._figures, self._names),
        ]
        paper = methods_paragraph(self._saved, self._version, self._origin, self._own_name, self._privacy())
        return f"<h2>Model and method</h2>{facts_table(facts)}<h2>For a paper's methods</h2>{_paragraph(paper)}"

    def _training(self) -> str:
        note = _paragraph(ABOUT_COMMAND) if any(one.command for one in self._origin.programs) else ""
        return f"<h2>Training at this site</h2>{facts_table(self._origin.facts(self._version.number))}{note}"

    def _settings(self) -> str:
        settings = "\n".join(f"{path} = {toml_value(value)}" for path, value in self._origin.settings.items())
        return f"<h2>Settings</h2>{_paragraph(self._origin.about_settings)}<pre>{escape(settings)}</pre>"

    def _privacy(self) -> str:
        privacy = self._swarm.privacy
        if privacy.epsilon:
            return f"at most ε = {privacy.epsilon:g} at δ = {privacy.delta:g}, for each {privacy.unit} at one site"
        epsilon = self._epsilon()
        if epsilon is not None:
            return f"ε = {epsilon:.3g} at δ = {privacy.delta:g}, for all data of one site; the largest of all sites"
        if privacy.is_on:
            return "noise was added, but no site has reported its ε"
        secret = "; the merge was secret" if is_secret(self._swarm.protocol) else ""
        return f"no noise, so there is no ε{secret}"


def may_show_curve(saved: SavedVersions, version: Version, own_id: PeerId) -> bool:
    """Return whether the metric of the device `own_id` in each round may be published."""
    own = saved.figures(version).get(own_id, SiteFigures())
    return own.main is not None and Disclosure.for_swarm(read_canonical(version.settings)).allows(Source.LOCAL_MODEL)


def _software(figures: Mapping[PeerId, SiteFigures], names: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return a row for each package. Sites are named only if their versions differ."""
    users: dict[str, dict[str, list[str]]] = {}
    for peer, site in figures.items():
        for package, version in site.software.items():
            users.setdefault(package, {}).setdefault(version, []).append(names.get(peer, short_id(peer)))
    rows = []
    for package, by_version in users.items():
        named = [f"{version} ({', '.join(sites)})" for version, sites in by_version.items()]
        rows.append((package, "; ".join(named if len(named) > 1 else by_version)))
    return rows


def _measured_cells(figures: SetFigures | None) -> list[str]:
    if figures is None:
        return [UNKNOWN] * 4
    value = figures.auc
    if value is None and (ranked := figures.ranked) is not None:
        value = ranked.auc.value
    auc = UNKNOWN if value is None else f"{value:.3f}"
    return [_count(figures.rows), format_metric(figures.metric, figures.value), _interval(figures), auc]


def _gain_cells(gain: GainStatus) -> list[str]:
    metric = gain.metric
    difference = gain.together - gain.alone
    result = "better together" if difference > 0 else "better alone"
    if abs(difference) <= gain.margin:
        result = "no clear difference"
    change = f"{100 * difference:+.1f} points" if metric == ACCURACY else f"{difference:+.3f}"
    alone = gain.alternative or "its last model before it first mixed"
    return [
        metric,
        *(
            format_metric(metric, value) if metric == ACCURACY else f"{value:.3f}"
            for value in (gain.together, gain.alone)
        ),
        change,
        f"{gain.rows:,}",
        alone,
        result,
    ]


def _interval(figures: SetFigures) -> str:
    interval = figures.interval
    if interval is None:
        return UNKNOWN
    if figures.metric == ACCURACY:
        return f"{100 * interval.low:.0f} to {100 * interval.high:.0f}\N{NO-BREAK SPACE}%"
    return f"{interval.low:.3g} to {interval.high:.3g}"


def _count(number: int | None) -> str:
    return f"{number:,}" if number else UNKNOWN


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _time(at_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at_s))


def _paragraph(*sentences: str) -> str:
    return f"<p>{escape(' '.join(filter(None, sentences)))}</p>"
