"""Computes a site's figures for a version (`site_figures.py`). Imports torch.

Shapes: N samples, C classes, P pairs of an answer and its target, D exchanged parameters.
"""

import contextlib
import math
import platform
import statistics
from collections.abc import Sequence

import msgspec
import torch
from torch import Tensor

from peer.config.disclosure import Disclosure
from peer.core.sources import Source
from peer.errors import TrainerError
from peer.evaluation.metrics import ACCURACY, HELD_OUT, EvaluationResult, Sums
from peer.release import VERSION
from peer.status.device import GainStatus
from peer.status.site_figures import MAX_GROUPS, MIN_ROWS, AnswerGroup, SetFigures, SiteFigures, loss_of
from peer.train.batches import Answers
from peer.train.oracles.base import GradientOracle

NUM_PARTS = 10  # of a set, whose spread gives the standard error
MIN_PARTS = 5
UNFIT = (TrainerError, ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


def site_figures(oracle: GradientOracle, x_D: Tensor, policy: Disclosure, *, is_brief: bool) -> SiteFigures:
    """Evaluate a model. Held-out rows count only if `policy` allows it. `is_brief` leaves out the details."""
    measured = oracle.accuracy(x_D)
    own = measured.own if policy.allows(Source.HELD_OUT) else None
    held_out = _figures_of(own) if own is not None and policy.allows(Source.HELD_OUT, own.num_persons) else None
    common = _figures_of(measured.common)
    if own is not None and held_out is not None and not is_brief:
        held_out = _with_details(held_out, own.auc, oracle, x_D)
    if own is None and measured.common is not None and common is not None and not is_brief:
        common = _with_details(common, measured.common.auc, oracle, x_D)
    elif common is not None and not is_brief:  # small sites have too few held-out rows for curves
        with contextlib.suppress(*UNFIT):
            num_classes, groups = answer_groups(oracle.tested_answers(x_D, on_common=True))
            common = msgspec.structs.replace(common, num_classes=num_classes, groups=groups)
    software = {"Murmuration": VERSION, "Python": platform.python_version(), "PyTorch": str(torch.__version__)}
    return SiteFigures(
        held_out,
        common,
        software=software,
        missing_idea=oracle.missing_idea,
        has_local_statistics=oracle.has_own_statistics,
        has_unmatched_rows=held_out is not None and oracle.has_unmatched_samples,
    )


def gain_over_alone(together: SetFigures | None, alone: Sums | None) -> GainStatus | None:
    """Compare the figures of a version with the sums of the site's model alone, on the same held-out rows."""
    if together is None or together.interval is None or alone is None or alone.value is None:
        return None
    interval = together.interval
    return GainStatus(
        together=together.value,
        alone=alone.value,
        members=1,
        rows=together.rows,
        metric=together.metric,
        data=HELD_OUT,
        margin=(interval.high - interval.low) / math.sqrt(2),  # as if the two models' errors were independent
    )


def _figures_of(measured: EvaluationResult | None) -> SetFigures | None:
    """Return the figures, unless they describe too few rows. A script counts no rows, and has 0 samples."""
    if measured is None or measured.value is None or 0 < measured.samples < MIN_ROWS:
        return None
    loss = loss_of(measured)
    if loss is None or not math.isfinite(measured.value + loss):
        return None
    return SetFigures(measured.metric[:64], measured.value, loss, measured.samples, measured.sums)


def _with_details(figures: SetFigures, auc: float | None, oracle: GradientOracle, x_D: Tensor) -> SetFigures:
    """Add the standard error, the AUC and the groups for curves, as far as the team's code allows them."""
    if figures.metric != ACCURACY:
        with contextlib.suppress(*UNFIT):  # a custom metric may need more rows than a part has
            figures = msgspec.structs.replace(figures, error=standard_error(oracle.tested_parts(x_D, NUM_PARTS)))
    with contextlib.suppress(*UNFIT):  # only the team's loss may know how to call the model
        answers = oracle.tested_answers(x_D)
        num_classes, groups = answer_groups(answers, oracle.min_summed_rows)
        auc = auc if num_classes and _num_in_rarest_class(answers) >= oracle.min_summed_rows else None
        figures = msgspec.structs.replace(figures, auc=auc, num_classes=num_classes, groups=groups)
    return figures


def _num_in_rarest_class(batches: Sequence[Answers]) -> int:
    labels_N = torch.cat([labels.cpu() for _, labels in batches if labels is not None])
    sizes_C = labels_N[labels_N >= 0].bincount()
    return int(sizes_C[sizes_C > 0].min())


def standard_error(parts: Sequence[Sums]) -> float | None:
    """Return the standard error of the mean over equal parts of a set, or None if there are too few."""
    means = [part.mean for part in parts if part.mean is not None and math.isfinite(part.mean)]
    if len(means) < max(MIN_PARTS, len(parts)):
        return None
    return statistics.stdev(means) / math.sqrt(len(means))


def answer_groups(batches: Sequence[Answers], min_rows: int = MIN_ROWS) -> tuple[int, tuple[AnswerGroup, ...]]:
    """Return the number of classes, or 0 for amounts, and the sums over groups of at least `min_rows` rows.

    Two classes give one pair for each row. More classes give a pair for each row and class.
    """
    labelled = [(scores, labels) for scores, labels in batches if labels is not None and scores.ndim <= 2]
    if not labelled:
        return 0, ()
    scores = torch.cat([scores.cpu().double() for scores, _ in labelled])
    labels = torch.cat([labels.cpu() for _, labels in labelled])
    if labels.is_floating_point():
        is_one_amount = scores.numel() == labels.numel() == len(labels)
        return 0, _grouped(scores.flatten(), labels.double().flatten(), min_rows) if is_one_amount else ()
    if scores.ndim != 2 or labels.ndim != 1:
        return 0, ()
    num_classes = scores.shape[1]
    chances_NC = scores[labels >= 0].softmax(1)
    targets_NC = (labels[labels >= 0, None] == torch.arange(num_classes)).double()
    if num_classes == 2:
        return 2, _grouped(chances_NC[:, 1], targets_NC[:, 1], min_rows)
    return num_classes, _grouped(chances_NC.flatten(), targets_NC.flatten(), min_rows * num_classes)


def _grouped(answers_P: Tensor, targets_P: Tensor, min_pairs: int) -> tuple[AnswerGroup, ...]:
    num_groups = min(MAX_GROUPS, len(answers_P) // min_pairs)
    if not num_groups or not bool((answers_P + targets_P).isfinite().all()):
        return ()
    groups = []
    for places in answers_P.argsort().tensor_split(num_groups):
        answers = answers_P[places]
        targets = targets_P[places]
        errors = (answers - targets).square().sum()
        groups.append(AnswerGroup(len(places), float(answers.sum()), float(targets.sum()), float(errors)))
    return tuple(groups)
