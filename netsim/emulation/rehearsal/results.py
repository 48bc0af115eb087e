"""The content of a rehearsal's results.json, and its table. Times are seconds since a run's first step.

A site has *missed* the epochs that its loop has skipped, and has *repeated* those that it has trained twice. Neither
count has the steps of an isolated site that later drops its model. A run's time ends with its version.
"""

import statistics
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from netsim.emulation.rehearsal.plans import UNDISTURBED
from peer.evaluation.metrics import ACCURACY, format_metric
from peer.quoting import listed
from peer.status.device import Notice
from peer.status.versions import VersionRow

OFFLINE, FROZEN, CUT_OFF = "offline", "frozen", "cut off"
LOSS = "training loss"
NO_EVALUATE = (
    "The script has no `evaluate`, so the figures are each site's last training loss. That does not measure the"
    " export. Pass `evaluate` to murmuration.join."
)
EPOCHS = '"0.5 at west" means half an epoch at the site west.'
MEANS = (
    'The columns "export" and "last models" are means over all sites. A last model is the one that a script ends with.'
    " A mean needs the scores of all sites."
)
DISTANCE = "The distance is the sites' mean change from the undisturbed run. Single runs also differ by chance."
WAITS = (
    "A rehearsal shortens the wait for a missing site. A return that is timed by epochs or rounds comes early."
    " If no event brings the site back, the wait expires early."
)
OTHER_LENGTH = 0.5  # epochs by which a loop must differ from the undisturbed one for a remark


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """A site at one time. All figures are None while it is offline."""

    at_s: float
    epochs: float | None = None
    score: float | None = None
    loss: float | None = None


class FaultSpan(msgspec.Struct, frozen=True, kw_only=True):
    """A time in which `sites` were offline, frozen, or cut off from all others."""

    kind: str
    sites: tuple[str, ...]
    from_s: float
    until_s: float
    has_ended: bool = False

    @property
    def is_cut(self) -> bool:
        return self.kind == CUT_OFF

    def __str__(self) -> str:
        verb = "were" if len(self.sites) > 1 else "was"
        end = f"to {self.until_s:.0f} s" if self.has_ended else "s to the end"
        return f"{listed(self.sites)} {verb} {self.kind} from {self.from_s:.0f} {end}."


class Waits(msgspec.Struct, frozen=True, kw_only=True):
    """The waits of one run for its missing sites."""

    sites: tuple[str, ...] = ()  # that have waited
    seconds: float = 0.0  # in which any of them has waited
    early_returns: tuple[str, ...] = ()  # a sentence for each event that came before its time
    has_expired: bool = False  # the run has gone on without a site that it needed

    @property
    def cell(self) -> str:
        words = [f"{self.seconds:.0f} s"] * bool(self.sites) + ["early return"] * bool(self.early_returns)
        return ", ".join(words + ["expired"] * self.has_expired) or "-"

    @property
    def sentences(self) -> list[str]:
        waited = [f"{listed(self.sites)} waited for {self.seconds:.0f} s in all."] if self.sites else []
        expired = ["The wait expired, so the run went on without the missing sites."] * self.has_expired
        return [*waited, *self.early_returns, *expired]


class SiteResult(msgspec.Struct, frozen=True, kw_only=True):
    """One site at the end of a run."""

    name: str
    is_online: bool
    score: float | None  # of the export, by this site's `evaluate`; None: the site has not judged it
    loss: float | None  # of its last round with steps
    epochs: float  # the position of its loop
    missed_epochs: float
    repeated_epochs: float
    version: str  # the hash of the version that it would export; "": it has none
    notices: tuple[Notice, ...]
    samples: tuple[Sample, ...]
    last_model_scores: tuple[float | None, ...] = ()  # of its script's last model, by each site's `evaluate` in turn


class RunResult(msgspec.Struct, frozen=True, kw_only=True):
    """One run. `folder` has its export and logs, and is relative to results.json."""

    variant: str
    seed: int
    folder: str
    seconds: float
    metric: str  # the name of the sites' scores; "": the script has no `evaluate`
    sites: tuple[SiteResult, ...]
    outages: tuple[FaultSpan, ...]
    version: VersionRow | None  # None: the method has no common model, or the run has failed
    exported_by: str  # the site; "": there is no export
    warnings: tuple[str, ...]
    failure: str = ""  # why the run has ended early
    last_lines: tuple[str, ...] = ()  # of a script that has failed
    waits: Waits = Waits()

    def figure_of(self, site: SiteResult) -> float | None:
        """Return the site's score, or else its training loss."""
        return None if self.failure else site.score if self.metric else site.loss


class Results(msgspec.Struct, frozen=True, kw_only=True):
    """All runs so far."""

    scenario: str
    about: str
    command: tuple[str, ...]
    world: str
    runs: tuple[RunResult, ...] = ()

    @property
    def metric(self) -> str:
        return next((run.metric for run in self.runs if run.metric), LOSS)

    def title_of(self, run: RunResult) -> str:
        has_seeds = len({other.seed for other in self.runs}) > 1
        return f"{run.variant}, seed {run.seed}" if has_seeds else run.variant

    def undisturbed(self, seed: int) -> RunResult | None:
        return next((run for run in self.runs if (run.variant, run.seed) == (UNDISTURBED, seed)), None)

    def changes_of(self, run: RunResult) -> dict[str, float | None]:
        """Return each site's figure minus the undisturbed one. None: a figure is missing."""
        calm = self.undisturbed(run.seed)
        if calm is None or calm is run:
            return {}
        pairs = zip(run.sites, map(run.figure_of, run.sites), map(calm.figure_of, calm.sites), strict=True)
        return {site.name: None if own is None or other is None else own - other for site, own, other in pairs}

    def distance_of(self, run: RunResult) -> float | None:
        """Return the mean of `changes_of`."""
        return mean_of(list(self.changes_of(run).values()))


class Table(NamedTuple):
    """Cells of plain text. The columns `numeric` are aligned to the right."""

    head: list[str]
    rows: list[list[str]]
    numeric: range


def table_of(results: Results) -> Table:
    """Return a row for each run."""
    names = [site.name for site in results.runs[0].sites]
    rows = [
        [
            results.title_of(run),
            *(format_metric(results.metric, run.figure_of(site)) for site in run.sites),
            "no result" if run.failure else distance_text(results.metric, results.distance_of(run)),
            f"{run.seconds:.0f} s",
            _by_site([(site.name, site.missed_epochs) for site in run.sites]),
            _by_site([(site.name, site.repeated_epochs) for site in run.sites]),
            *_means_of(run, results.metric),
            run.waits.cell,
            _readiness(run),
        ]
        for run in results.runs
    ]
    head = ["variant", *names, "distance", "time", "missed epochs", "repeated epochs", "export", "last models"]
    return Table([*head, "wait", "version"], rows, range(1, len(names) + 3))


def _readiness(run: RunResult) -> str:
    if run.version is None:
        return "-"
    return "not ready" if run.version.flaw else "ready" if run.version.number else "provisional"


def _means_of(run: RunResult, metric: str) -> tuple[str, str]:
    """Return the sites' mean score of the export, and that of each script's last model."""
    if run.failure:
        return "-", "-"
    sites: dict[str, list[str]] = {}
    for site in run.sites:
        sites.setdefault(format_metric(metric, mean_of(site.last_model_scores)), []).append(site.name)
    known = [
        text if len(sites) == 1 else f"{text} from {listed(names)}" for text, names in sites.items() if text != "-"
    ]
    return format_metric(metric, mean_of([site.score for site in run.sites])), ", ".join(known) or "-"


def mean_of(figures: Sequence[float | None]) -> float | None:
    """Return None if a site's figure is missing, because the others would hide a model's loss on its data."""
    known = [figure for figure in figures if figure is not None]
    return statistics.fmean(known) if known and len(known) == len(figures) else None


def legend_of(results: Results) -> str:
    """Return the sentences that explain the table."""
    if all(run.failure for run in results.runs):
        return "No run has ended with a model."
    waits = [WAITS] * any(run.waits.early_returns or run.waits.has_expired for run in results.runs)
    if results.metric == LOSS:
        return " ".join([NO_EVALUATE, *waits])
    figures = f"Each site has measured the export with its own `evaluate` ({results.metric}). {MEANS} {EPOCHS}"
    distance = [DISTANCE] * any(results.undisturbed(run.seed) for run in results.runs)
    return " ".join([figures, *distance, *waits])


def distance_text(metric: str, distance: float | None) -> str:
    """Return a distance with its sign. That of an accuracy is in points."""
    if distance is None:
        return "-"
    return f"{100 * distance:+z.1f} points" if metric == ACCURACY else f"{distance:+z.2g}"


def _by_site(epochs: Sequence[tuple[str, float]]) -> str:
    return ", ".join(f"{round(number, 1):g} at {name}" for name, number in epochs if round(number, 1)) or "-"


def remarks_on(run: RunResult, results: Results) -> Iterator[str]:
    """Yield what a user must know beside the run's row."""
    yield from run.warnings
    if run.failure:
        return
    version, calm = run.version, results.undisturbed(run.seed)
    if version is None:
        yield f"This method has no common model. Each site has measured its own, and {run.exported_by} has exported."
    elif version.advice or version.is_partial or version.unlearned_note or not version.number:
        yield f"{version.outcome}: {version.attendance}.{version.unlearned_note}{version.advice}"
    if len({site.version for site in run.sites if site.is_online}) > 1:
        yield f"The sites have ended with different versions. The export is that of {run.exported_by}."
    if unjudged := [site.name for site in run.sites if run.metric and site.score is None]:
        yield f"The export has no score from {listed(unjudged)}, so it may be poor on that data."
    for site, usual in zip(run.sites, calm.sites if calm else run.sites, strict=True):
        if site.is_online and abs(site.epochs - usual.epochs) > OTHER_LENGTH:
            yield f"The loop of {site.name} has ended after {site.epochs:.1f} epochs, instead of {usual.epochs:.1f}."
