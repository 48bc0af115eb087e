"""The figures that a site publishes about a version, and their sum over all sites. Imports no torch.

Every figure is a sum over at least `MIN_ROWS` rows. For curves, a site sorts its rows by the model's answer, and sends
sums over groups of neighbouring rows.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec

from peer.config.disclosure import MIN_SUMMED
from peer.core.messages import Count, Word
from peer.core.run.course import Course
from peer.core.run.needs import FewMarks
from peer.core.run.position import Steps
from peer.core.sources import Source
from peer.evaluation.histograms import (
    BIN_WIDTH,
    NUM_BINS,
    Z_95,
    Histogram,
    IntervalEstimate,
    RankingMetrics,
    ranking_metrics,
    wilson_interval,
)
from peer.evaluation.metrics import ACCURACY, AUC, COMMON, R2, EvaluationResult, Sums, total
from peer.status.device import GainStatus, PrivacyStatus
from peer.status.script_flaws import common_flaw
from peer.status.versions import CommonFigure, VersionFlaw

MIN_ROWS = MIN_SUMMED
MAX_GROUPS = 20
MIN_SITE_GROUPS = 3  # fewer hardly show how the model orders the rows of a site
MIN_RESOLVED = 0.8  # the share of all rows that must be at sites with that many groups
MIN_MEDIAN_SITES = 3
MIN_RANKED_GROUPS = 10  # fewer would understate the AUC clearly
NEAR_CHANCE, CLEARLY_WORSE, FAR_WORSE = 0.05, 0.02, 0.2  # differences of a metric from 0 to 1

MISSING_IDEAS = {
    "sam": (
        "gives no second gradient, so it has only the gossip steps of DFedSAM",
        "Call optimizer.step(closure), as torch's LBFGS needs it. The Trainer of transformers cannot do that.",
    ),
    "momentum": (
        "has an optimizer without momentum, so it has only the mixing rule of MoNNA",
        "Give the optimizer momentum, which leaves attackers less room to hide.",
    ),
}
"""The parts of a method that a script can lack: the words after "The script", and the remedy."""


class AnswerGroup(msgspec.Struct, frozen=True, array_like=True):
    """Sums over rows with similar answers. A classifier's answer is a probability, and its target is 0 or 1."""

    count: Annotated[int, msgspec.Meta(ge=1, le=2**53)]
    answers: float
    targets: float
    squared_errors: float

    @property
    def is_possible(self) -> bool:
        return math.isfinite(self.answers + self.targets + self.squared_errors)

    def as_histogram(self) -> Histogram:
        """Return the rows of a classifier's group, as if all had its mean answer."""
        chance = min(1 - 1e-9, max(1e-9, self.answers / self.count))
        place = math.floor(math.log(chance / (1 - chance)) / BIN_WIDTH) + NUM_BINS // 2
        inside = min(self.count, max(0, round(self.targets)))
        return Histogram(min(NUM_BINS - 1, max(0, place)), (inside,), (self.count - inside,))


class SetFigures(msgspec.Struct, frozen=True, array_like=True):
    """The evaluation of a model on one set."""

    metric: Word
    value: float
    loss: float  # lower is better
    rows: Count  # 0: a script has measured `value` on rows that it does not count
    sums: Sums | None = None
    error: float | None = None  # the standard error of `sums.mean`
    auc: float | None = None
    num_classes: Count = 0  # 0: the answers are amounts
    groups: Annotated[tuple[AnswerGroup, ...], msgspec.Meta(max_length=MAX_GROUPS)] = ()

    @property
    def ranked(self) -> RankingMetrics | None:
        """AUC and average precision of two unequal classes. They come from the groups, so they are slightly low."""
        if self.num_classes != 2 or len(self.groups) < MIN_RANKED_GROUPS:
            return None
        return ranking_metrics(((group.as_histogram(),), 1.0) for group in self.groups)

    @property
    def interval(self) -> IntervalEstimate | None:
        """The 95 % interval, if the figures allow one."""
        sums = self.sums
        if sums is None or sums.mean is None:
            return None
        first, *rest = sums.terms
        if self.metric == ACCURACY and 0 <= self.value <= 1:
            return IntervalEstimate(self.value, *wilson_interval(self.value, sums.terms[-1]))
        if self.error is None:
            return None
        margin = Z_95 * self.error * sums.terms[-1]
        lowest = -math.inf if sums.kind == "parts" else 0.0
        ends = [Sums(sums.kind, (max(lowest, first + side), *rest)).value for side in (-margin, margin)]
        known = sorted(end for end in ends if end is not None)
        return IntervalEstimate(self.value, *known) if known else None


class SiteFigures(msgspec.Struct, frozen=True, array_like=True):
    """One site's figures for one model. Those that the swarm hides, or that describe too few rows, are None."""

    held_out: Annotated[SetFigures | None, Source.HELD_OUT] = None
    common: Annotated[SetFigures | None, Source.MODEL] = None  # on the common test set
    gain: Annotated[GainStatus | None, Source.HELD_OUT] = None
    steps: Annotated[Count | None, Source.SIZE] = None  # local steps that the site has done
    privacy: Annotated[PrivacyStatus | None, Source.PUBLIC] = None
    software: Annotated[dict[Word, Word], msgspec.Meta(max_length=8), Source.PUBLIC] = {}
    has_local_statistics: Annotated[bool, Source.PUBLIC] = (
        False  # its operator has chosen local statistics for batch normalisation
    )
    has_unmatched_rows: Annotated[bool, Source.PUBLIC] = False  # an earlier model may have trained on its held-out rows
    missing_idea: Annotated[Word, Source.PUBLIC] = ""  # of the method, which this site's script does not allow
    is_far_worse: Annotated[bool, Source.LOCAL_MODEL] = False  # than the site's last model, before or after mixing
    script_flaw: Annotated[Word, Source.HELD_OUT_SCORE] = ""  # a key of `SCRIPT_FLAWS`
    missed_epochs: Annotated[float, Source.PUBLIC] = 0.0  # that its script has skipped in this run
    course: Annotated[Course | None, Source.SIZE] = None  # of its training, if that has had outages or repeats
    epochs: Annotated[Steps, Source.PUBLIC] = 0.0  # the length of a script's run
    rounds: Annotated[Count, Source.PUBLIC] = 0  # of another task since the last version; its `course` counts these
    statistics_flaw: Annotated[Word, Source.HELD_OUT_SCORE] = ""  # a further key of `SCRIPT_FLAWS`, about BatchNorm
    first_step: Annotated[Count | None, Source.SIZE] = None  # `steps` when the training for this version began
    run_start: Annotated[Count, Source.PUBLIC] = 0  # as `ScriptRun.first_version`
    released: Annotated[FewMarks, Source.PUBLIC] = frozenset()  # sites that the run has needed, and has gone on without
    ended: Annotated[FewMarks, Source.PUBLIC] = frozenset()  # offline sites whose steps are all in the model

    @property
    def main(self) -> SetFigures | None:
        return self.held_out or self.common


def loss_of(measured: EvaluationResult) -> float | None:
    """Return the figure by which models are compared. Lower is better."""
    if measured.better != "higher" and measured.value is not None:
        return measured.value if measured.better == "lower" else 0.0
    for loss in (measured.log_loss, measured.loss):
        if loss is not None:
            return loss
    return None if measured.value is None else 1.0 - measured.value


def pooled(sites: Sequence[SiteFigures]) -> SetFigures | None:
    """Return the figures on the held-out rows of all sites. Without such rows, return those on the common test set."""
    parts = [site.held_out for site in sites if site.held_out]
    if not parts:
        return next((site.common for site in sites if site.common), None)
    first = parts[0]
    parts = [part for part in parts if _form(part) == _form(first)]
    sums = total(part.sums for part in parts if part.sums)
    weights = [max(1, part.rows) for part in parts]
    value = sums.value if sums else _mean([part.value for part in parts], weights)
    if value is None:
        return None
    return SetFigures(
        metric=first.metric,
        value=value,
        loss=_mean([part.loss for part in parts], weights),
        rows=sum(part.rows for part in parts),
        sums=sums,
        error=_pooled_error(parts),
        num_classes=first.num_classes,
        groups=_pooled_groups(parts),
    )


def _pooled_groups(parts: Sequence[SetFigures]) -> tuple[AnswerGroup, ...]:
    """Return the groups of all sites. Small sites alone give none, because a curve would only show how they differ."""
    resolved_rows = sum(part.rows for part in parts if len(part.groups) >= MIN_SITE_GROUPS)
    if resolved_rows < MIN_RESOLVED * sum(part.rows for part in parts):
        return ()
    return tuple(group for part in parts for group in part.groups if group.is_possible)


def joined(groups: Sequence[AnswerGroup], max_groups: int) -> list[AnswerGroup]:
    """Add up neighbouring groups, so that at most `max_groups` of about equal size remain."""
    if len(groups) <= max_groups:
        return list(groups)
    total = sum(group.count for group in groups)
    parts: dict[int, list[AnswerGroup]] = {}
    before = 0
    for group in groups:
        parts.setdefault(max_groups * before // total, []).append(group)
        before += group.count
    return [
        AnswerGroup(
            sum(group.count for group in part),
            sum(group.answers for group in part),
            sum(group.targets for group in part),
            sum(group.squared_errors for group in part),
        )
        for part in parts.values()
    ]


def median_site(sites: Sequence[SiteFigures]) -> SetFigures | None:
    """Return the figures of the site in the middle, which few liars cannot move far. None: there are too few sites."""
    parts = [site.main for site in sites if site.main and math.isfinite(site.main.value)]
    ranked = sorted(parts, key=lambda part: part.value)
    return ranked[(len(ranked) - 1) // 2] if len(ranked) >= MIN_MEDIAN_SITES else None


def on_common_test(sites: Iterable[SiteFigures]) -> SetFigures | None:
    """Return the figures on the common test set. Honest sites agree on them, and the median withstands a few others."""
    parts = [site.common for site in sites if site.common and math.isfinite(site.common.value)]
    return sorted(parts, key=lambda part: part.value)[(len(parts) - 1) // 2] if parts else None


def common_figure(sites: Iterable[SiteFigures]) -> CommonFigure | None:
    """Return `on_common_test` for the status."""
    if (found := on_common_test(sites)) is None:
        return None
    interval, ranked = found.interval, found.ranked
    return CommonFigure(
        metric=found.metric,
        value=found.value,
        low=interval.low if interval else None,
        high=interval.high if interval else None,
        rows=found.rows,
        auc=ranked.auc if ranked else None,
    )


def is_far_worse(figures: SetFigures, local: float) -> bool:
    """Return whether a model is far worse than one that had the value `local` on the same rows."""
    if not figures.rows:  # a script's score has an unknown unit, so its trainer judges it
        return False
    chance_margin = 1 / math.sqrt(figures.rows)
    return figures.metric in (ACCURACY, AUC, R2) and figures.value < local - FAR_WORSE - chance_margin


def is_near_chance(figures: SetFigures) -> bool:
    """Return whether a model is hardly better than guessing. A metric of the team's own has no known chance level."""
    if figures.ranked is not None:
        return figures.ranked.auc.value < 0.5 + NEAR_CHANCE
    if figures.metric == ACCURACY and figures.num_classes > 1:
        chance = 1 / figures.num_classes
        return figures.value < chance + min(chance, NEAR_CHANCE)
    return figures.value < {AUC: 0.5 + NEAR_CHANCE, R2: NEAR_CHANCE / 5}.get(figures.metric, -math.inf)


def flaw_of(stated: SetFigures | None, sites: Sequence[SiteFigures]) -> VersionFlaw:
    """Return why a version with the `stated` figures is no success, or ""."""
    flaw = common_flaw([site.script_flaw for site in sites])
    if flaw != "diverged" and stated is not None and is_near_chance(stated):  # the cause is of more use than its effect
        return "near chance"
    if flaw:
        return flaw
    measured = [site for site in sites if site.main]
    num_worse = sum(site.is_far_worse for site in measured)
    if num_worse and 2 * num_worse >= len(measured):
        return "far worse"
    return "worse than alone" if len(sites) > 1 and all(_is_better_alone(site.gain) for site in sites) else ""


def _is_better_alone(gain: GainStatus | None) -> bool:
    """Only the common test set counts, because a site's held-out rows favour its own model."""
    return gain is not None and gain.data == COMMON and gain.alone - gain.together > max(gain.margin, CLEARLY_WORSE)


def favours_earlier_models(sites: Sequence[SiteFigures], *, is_robust: bool) -> bool:
    """Return whether earlier models may have trained on the tested rows. If sites may be hostile, half must say so."""
    num_unmatched = sum(site.has_unmatched_rows for site in sites)
    return 2 * num_unmatched >= max(1, len(sites)) if is_robust else num_unmatched > 0


def _form(figures: SetFigures) -> object:
    sums = figures.sums
    return figures.metric, sums and (sums.kind, len(sums.terms))


def _mean(values: Sequence[float], weights: Sequence[int]) -> float:
    return sum(value * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)


def _pooled_error(parts: Sequence[SetFigures]) -> float | None:
    known = [(part.error, part.sums.terms[-1]) for part in parts if part.sums and part.error is not None]
    count = sum(count for _, count in known)
    if len(known) < len(parts) or count <= 0:
        return None
    return math.hypot(*(error * count for error, count in known)) / count
