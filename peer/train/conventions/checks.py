"""Warns in a trial of the conventions that a team's task breaks, and that only its author can mend."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from peer.train.batches import has_labels, sums_of
from peer.train.conventions.recognition import TRIED, some_of, tried_batch, undisturbed
from peer.train.data.loaders import Collate
from peer.train.failures import Attempt
from peer.train.local_task import LocalTask

WORSE_BY = 10.0  # large random weights multiply an error by more than this
NUM_DRAWS = 4
SPREAD = 3.0  # of the random weights
MAX_DRAWN = 1 << 22  # weights, from the model's end
_ERRORS = re.compile(
    r"(mean |val\w* )?(r?ms[lp]?e|s?map?e|[wc]er|[a-z ]*(error|loss)( rate)?|perplexity)", re.IGNORECASE
)


def broken_conventions(task: LocalTask, model: nn.Module, samples: Any, collate: Collate, at_once: int) -> list[str]:
    """Return a warning with its remedy for each. The model computes at most `at_once` samples."""
    if task.is_conventional:
        return []
    with undisturbed(model):
        some = some_of(samples, max(1, min(TRIED, at_once // 2)))
        return list(_warnings(task, model, some, collate)) if some else []


def _warnings(task: LocalTask, model: nn.Module, some: list[Any], collate: Collate) -> Iterator[str]:
    batch = tried_batch(model, some, collate)
    if _is_error(task, model, batch):
        yield (
            "The metric seems to be an error, but larger values count as better, so a version may be the worst model."
            " Let metric() return the negative error."
        )
    if task.has_own("loss") and _is_sum(task, model, some[: TRIED // 2], collate):
        yield (
            "The loss is a sum over the batch, so its figures depend on the batch size, and sites are not comparable."
            " Let loss() return the mean."
        )
    if (count := _num_classes(task, model, batch)) not in (0, len(task.classes)):
        yield f"`classes` has {len(task.classes)} names, but the model scores {count} classes. List one name for each."


def _is_error(task: LocalTask, model: nn.Module, batch: Any) -> bool:
    """Return whether a smaller metric is better, by its name or by its values for a useless model."""
    if task.running_metric is not None:
        return getattr(task.running_metric, "higher_is_better", None) is False
    value = _metric_of(task, model, batch) if task.has_own("metric") else 0.0
    if not value > 0:
        return False
    if _ERRORS.fullmatch(task.metric_name.replace("_", " ")) and not task.metric_name.lower().startswith("neg"):
        return True
    useless = []
    for _ in range(NUM_DRAWS):
        with _random_weights(model):
            useless.append(_metric_of(task, model, batch))
    return sorted(useless)[1] > max(1.0, 2 * value) and max(useless) > WORSE_BY * value


def _metric_of(task: LocalTask, model: nn.Module, batch: Any) -> float:
    """Return the team's metric, or 0 if it fails or is declared as a loss."""
    with Attempt():
        sums = sums_of(task.metric(model, batch))
        return 0.0 if sums.kind == "loss" else sums.value or 0.0
    return 0.0


@contextlib.contextmanager
def _random_weights(model: nn.Module) -> Iterator[None]:
    """Give the last trained parameters large random values in this block. The memory of their own stays untouched."""
    own, room = [], MAX_DRAWN
    plain = [one for one in model.parameters() if type(one) is nn.Parameter and one.layout == torch.strided]
    for parameter in reversed([one for one in plain if one.requires_grad]):
        if room > 0:
            own.append((parameter, parameter.data))
        room -= parameter.numel()
    try:
        for parameter, values in own:
            parameter.data = (SPREAD * torch.randn(values.shape)).to(values)
        yield
    finally:
        for parameter, values in own:
            parameter.data = values


def _is_sum(task: LocalTask, model: nn.Module, some: list[Any], collate: Collate) -> bool:
    with Attempt():
        once, twice = (float(task.loss(model, tried_batch(model, part, collate))) for part in (some, some + some))
        return once != 0 and abs(twice / once - 2) < 0.01
    return False


def _num_classes(task: LocalTask, model: nn.Module, batch: Any) -> int:
    """Return the number of classes that the model scores, or 0 if there is nothing to compare it with."""
    with Attempt():
        if task.classes and has_labels(batch) and task.gives_answers(model, batch):
            return task.answers(model, batch).scores.shape[1]
    return 0
