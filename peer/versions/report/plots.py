"""The plots of a version: ROC, calibration and residuals from the sites' groups of rows, and the learning curve."""

import math
from collections.abc import Mapping, Sequence

from peer.evaluation.histograms import MIN_CLASS_ROWS, wilson_interval
from peer.status.history import Point
from peer.status.site_figures import MIN_ROWS, AnswerGroup, SetFigures, joined
from peer.versions.ledger import CATCH_UP_ROUNDS, MemberEvent
from peer.versions.report.charts import ALL, LOCAL, XY, SvgChart, span

MIN_GROUPS = 4
MAX_DOTS = 12
MAX_LANES = 16
MIN_ROUNDS = 5  # of the axis, so that its ticks are whole numbers
UNIT = (0.0, 1.0)
DIAGONAL = [(0.0, 0.0), (1.0, 1.0)]


def answer_plots(figures: SetFigures) -> list[str]:
    """Return the ROC and calibration curves of a classifier, or the residuals of amounts. Few rows give none."""
    groups = sorted(figures.groups, key=lambda group: group.answers / group.count)
    if len(groups) < MIN_GROUPS:
        return []
    if not figures.num_classes:
        return [_residuals(joined(groups, MAX_DOTS))]
    positives = sum(group.targets for group in groups)
    negatives = sum(group.count for group in groups) - positives
    if min(positives, negatives) < MIN_CLASS_ROWS:
        return []
    classes = " Each sample counts once for each class." if figures.num_classes > 2 else ""
    return [_roc(groups, classes), _calibration(joined(groups, MAX_DOTS), classes)]


def roc_points(groups: Sequence[AnswerGroup]) -> list[XY]:
    """Return the rates of false and true positives as the threshold falls. `groups` are sorted by their answers."""
    positives = sum(group.targets for group in groups)
    negatives = sum(group.count for group in groups) - positives
    points = [(0.0, 0.0)]
    for group in reversed(groups):
        false_rate, true_rate = points[-1]
        points.append((false_rate + (group.count - group.targets) / negatives, true_rate + group.targets / positives))
    return points


def _roc(groups: Sequence[AnswerGroup], classes: str) -> str:
    chart = SvgChart(UNIT, UNIT, "false positive rate", "true positive rate")
    chart.line(DIAGONAL, LOCAL, width=1, is_dashed=True)
    chart.line(roc_points(groups), ALL)
    caption = (
        f"ROC curve, from {len(groups)} groups of at least {MIN_ROWS} samples. Guessing gives the dashed line. "
        f"Groups cut the corners, so the curve of single samples usually lies above this one.{classes}"
    )
    return chart.figure(caption)


def _calibration(groups: Sequence[AnswerGroup], classes: str) -> str:
    chart = SvgChart(UNIT, UNIT, "predicted probability", "observed share")
    chart.line(DIAGONAL, LOCAL, width=1, is_dashed=True)
    for group in groups:
        observed = min(1.0, max(0.0, group.targets / group.count))
        chart.dot(group.answers / group.count, observed, wilson_interval(observed, group.count))
    return chart.figure(f"Calibration, with 95 % intervals. Correct probabilities lie on the dashed line.{classes}")


def _residuals(groups: Sequence[AnswerGroup]) -> str:
    dots = []
    for group in groups:
        mean = (group.targets - group.answers) / group.count
        spread = math.sqrt(max(0.0, group.squared_errors / group.count - mean * mean))
        dots.append((group.answers / group.count, mean, (mean - spread, mean + spread)))
    x_range = span([x for x, _, _ in dots])
    y_range = span([0.0, *(end for _, _, ends in dots for end in ends)])
    chart = SvgChart(x_range, y_range, "predicted value", "true minus predicted value")
    chart.line([(x_range[0], 0.0), (x_range[1], 0.0)], LOCAL, width=1, is_dashed=True)
    for dot in dots:
        chart.dot(*dot)
    return chart.figure(f"Residuals: mean and standard deviation in groups of at least {MIN_ROWS} samples.")


def online_spans(events: Sequence[MemberEvent], last_round: int) -> dict[str, list[XY]]:
    """Return the ranges of rounds in which each member was online."""
    spans: dict[str, list[XY]] = {}
    since: dict[str, int] = {}
    for event in events:
        round = min(event.round, last_round)
        if event.kind in ("joined", "online"):
            is_first = event.kind == "joined" and round <= CATCH_UP_ROUNDS  # no earlier round is recorded
            since.setdefault(event.peer, 0 if is_first else round)
        elif event.kind == "offline" and event.peer in since:
            spans.setdefault(event.peer, []).append((since.pop(event.peer), round))
    for peer, round in since.items():
        spans.setdefault(peer, []).append((round, last_round))
    return spans


def learning_curve(
    points: Sequence[Point], metric: str, marks: Mapping[int, str], lanes: Sequence[tuple[str, list[XY]]], site: str
) -> str:
    """Return the metric by round, above a bar for each member. `marks` are labels by round, and `site` has seen it."""
    local = [(point.round, point.accuracy) for point in points if point.accuracy is not None]
    common = [(point.round, point.mean) for point in points if point.mean is not None]
    lanes = lanes[:MAX_LANES]
    y_range = span([value for _, value in (*local, *common)])
    chart = SvgChart((0, max(MIN_ROUNDS, *marks)), y_range, "round", metric, num_lanes=len(lanes))
    chart.line(local, LOCAL, width=1.2)
    chart.line(common, ALL)
    for round, text in marks.items():
        chart.mark(round, text)
    for number, (name, spans) in enumerate(lanes):
        chart.lane(number, name, spans)
    keys = ["Green: all members, as they last reported." * bool(common), f"Grey: {site}." * bool(local)]
    return chart.figure(
        " ".join(filter(None, ["Learning curve.", *keys, f"Bars: the rounds in which {site} saw a site online."]))
    )
