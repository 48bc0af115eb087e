"""Evaluation of a model, during training and in `murmuration evaluate`, and micro-batches. Imports torch.

A custom metric gets the whole set at once, because AUC or F1 cannot be averaged over batches. `samples_at_once` limits
its size. A larger set is evaluated in parts, and the result is their mean. The model itself always computes small
batches.

Shapes: N samples, C classes.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from peer.errors import TrainerError
from peer.evaluation.histograms import ranking_metrics
from peer.evaluation.metrics import ACCURACY, ClassRow, EvaluationResult, Sums, total
from peer.system.memory import memory_bytes
from peer.train.batches import Answers, accuracy_of, has_labels, sums_of
from peer.train.data.loaders import BatchIndices, bytes_of, even_picks
from peer.train.evaluation.scores import Scores
from peer.train.failures import summary_of
from peer.train.local_task import LocalTask
from peer.train.out_of_memory import is_out_of_memory

DEFAULT_METRICS = {"loss": "exp(-loss)", "r2": "R²"}  # their names, by the kind of sums

MAX_SCORES = 1 << 26
"""The number of scores that are ranked together (256 MiB). A larger set is ranked in parts."""


class AucAccumulator:
    """Collects a classifier's outputs on a set, and computes the area under the ROC curve."""

    def __init__(self) -> None:
        self._kept: list[Answers] = []
        self._found: list[tuple[float, int]] = []
        self._num_scores = 0

    def add(self, answers: Answers) -> None:
        """Add a batch: scores [N, C] and labels [N]."""
        scores, labels = answers
        assert labels is not None
        if self._num_scores and self._num_scores + scores.numel() > MAX_SCORES:
            self._rank()
        self._kept.append(Answers(scores.float().cpu(), labels.cpu()))
        self._num_scores += scores.numel()

    def auc(self) -> float | None:
        """Return the mean of `auc_of` over all parts, or None if it is undefined."""
        self._rank()
        weight = sum(count for _, count in self._found)
        return sum(value * count for value, count in self._found) / weight if weight else None

    @property
    def parts(self) -> int:
        return max(1, len(self._found))

    def _rank(self) -> None:
        if self._kept:
            scores, labels = (torch.cat(parts) for parts in zip(*self._kept, strict=True))
            value = auc_of(scores, labels)
            self._found += [] if value is None else [(value, len(labels))]
        self._kept, self._num_scores = [], 0


def auc_of(scores: Tensor, labels: Tensor) -> float | None:
    """Return the one-vs-rest AUC, averaged over the classes that have both positive and negative samples, or None.

    `scores` [N, C] are logits, and ties count half. Samples with negative `labels` [N] are ignored.
    """
    known = labels >= 0
    scores, labels = scores[known].double(), labels[known]
    if scores.isnan().any():
        return None
    # For two classes, the difference of the logits keeps the precision that probabilities near 1 lose.
    chances = scores - scores.flip(1) if scores.shape[1] == 2 else scores.log_softmax(1)
    found = []
    for number in sorted(set(labels.tolist())):
        is_of_class = labels == number
        inside = int(is_of_class.sum())
        outside = len(labels) - inside
        if not outside or number >= scores.shape[1]:
            continue
        _, places, counts = torch.unique(chances[:, number], return_inverse=True, return_counts=True)
        rank = (counts.cumsum(0) - (counts - 1) / 2).double()[places]
        found.append((float(rank[is_of_class].sum()) - inside * (inside + 1) / 2) / (inside * outside))
    return sum(found) / len(found) if found else None


class ClassTable:
    """Counts the samples, the predictions and the correct predictions of each class."""

    def __init__(self) -> None:
        self._counts = torch.zeros(3, 0, dtype=torch.int64)

    def add(self, answers: Answers) -> None:
        """Add a batch: scores [N, C] and labels [N]. Raises `TrainerError` for an unknown class."""
        scores, labels = answers
        assert labels is not None
        num_classes = scores.shape[1]
        if int(labels.max()) >= num_classes:
            raise TrainerError(f"a sample has label {int(labels.max())}, but the model knows {num_classes} classes")
        known = labels >= 0  # torch's losses also ignore negative labels
        labels, guessed = labels[known].cpu(), scores.argmax(-1)[known].cpu()
        parts = (labels, guessed, labels[labels == guessed])
        counts = torch.stack([torch.bincount(part, minlength=num_classes) for part in parts])
        self._counts = counts if not self._counts.shape[1] else self._counts + counts

    def rows(self, task: LocalTask) -> tuple[ClassRow, ...]:
        """Return a row for each class."""
        names = task.class_names(self._counts.shape[1])
        return tuple(
            ClassRow(
                name=names[number],
                samples=samples,
                precision=_share(hits, guessed),
                recall=_share(hits, samples),
                f1=_share(2 * hits, guessed + samples),
            )
            for number, (samples, guessed, hits) in enumerate(self._counts.T.tolist())
        )


def _share(part: int, whole: int) -> float | None:
    return part / whole if whole else None


MAX_SAMPLES = 10_000  # the most samples that a custom metric gets at once, because many metrics compare all pairs
MAX_BYTES = 1 << 30
"""The most memory for the samples and outputs of a custom metric. A small device allows `MEMORY_SHARE` of its RAM."""

MEMORY_SHARE = 1 / 16


class BatchResult(NamedTuple):
    """The result for one batch. `compared` has the outputs and targets for a `RunningMetric`."""

    samples: int
    sums: Sums | None = None
    answers: Answers | None = None
    compared: tuple[Tensor, Tensor] | None = None


class MetricAccumulator:
    """Accumulates the evaluation of one set. With `by_class`, the result has a row for each class."""

    def __init__(self, task: LocalTask, *, by_class: bool = False) -> None:
        self._task, self._by_class = task, by_class
        self._running = task.running_metric
        if self._running is not None:
            self._running.reset()
        self._given = ""
        self._samples = self._batches = 0
        self._sums: list[Sums] = []
        self._ranking, self._table, self._scores = AucAccumulator(), ClassTable(), Scores()

    def look(self, model: nn.Module, batch: Any) -> BatchResult:
        """Evaluate `model` on a batch. This changes no state, so it can be retried. Pass the result to `add`."""
        task, count = self._task, self._task.size_of(batch)
        if self._running is not None:
            return BatchResult(count, None, self._answers(model, batch), task.compared(model, batch))
        if task.has_own("metric"):
            return BatchResult(count, sums_of(task.metric(model, batch)), self._answers(model, batch))
        if not (has_labels(batch) and task.gives_answers(model, batch)):
            return BatchResult(count, sums_of(task.metric(model, batch)))
        answers = task.answers(model, batch)
        return BatchResult(count, accuracy_of(answers), answers)

    def _answers(self, model: nn.Module, batch: Any) -> Answers | None:
        """Return the class scores for a task with a custom metric, or None if they are unavailable."""
        if not self._by_class or isinstance(batch, Mapping) or not has_labels(batch):
            return None
        try:
            return self._task.answers(model, batch) if self._task.gives_answers(model, batch) else None
        except Exception:  # the custom metric may call this model in an unusual way
            return None

    def add(self, seen: BatchResult) -> None:
        self._samples += seen.samples
        self._batches += 1
        if seen.compared is not None:
            assert self._running is not None
            outputs, targets = seen.compared
            self._given = f"outputs {tuple(outputs.shape)} and targets {tuple(targets.shape)}"
            self._call_metric(self._running.update, outputs, targets)
        if seen.sums is not None:
            self._sums.append(seen.sums)
        if seen.answers is not None and seen.answers.scores.ndim == 2:
            assert seen.answers.labels is not None
            self._ranking.add(seen.answers)
            self._scores.add(seen.answers.scores, seen.answers.labels)
            if self._by_class:
                self._table.add(seen.answers)

    def _call_metric(self, method: Callable[..., Any], *given: Tensor) -> Any:
        try:
            return method(*given)
        except Exception as error:  # such as a binary metric that gets two scores per sample
            name, summary = self._task.metric_name, summary_of(error)
            raise TrainerError(f"{name} does not take {self._given}: {summary}", summary.cause) from error

    def found(self, data: str) -> EvaluationResult | None:
        """Return the evaluation of the set called `data`, or None if it had no samples."""
        if not self._samples:
            return None
        task = self._task
        sums = total(self._sums)
        if self._running is not None:
            sums = Sums("parts", (_number(self._call_metric(self._running.compute)) * self._samples, self._samples))
        assert sums is not None
        is_unnamed = task.metric_name == ACCURACY
        has_loss = sums.kind == "loss" or (sums.kind == "r2" and is_unnamed)  # a table's errors are rescaled
        is_in_parts = self._running is None and sums.kind == "parts"
        histograms = self._scores.histograms
        return EvaluationResult(
            data=data,
            samples=self._samples,
            metric=DEFAULT_METRICS.get(sums.kind, ACCURACY) if is_unnamed else task.metric_name,
            value=sums.value,
            loss=sums.mean if has_loss else None,
            classes=self._table.rows(task),
            auc=self._ranking.auc(),
            sums=sums,
            parts=max(self._ranking.parts, self._batches if is_in_parts else 1),
            log_loss=self._scores.log_loss,
            ranked=ranking_metrics([(histograms, 1.0)]),
            histograms=() if self._by_class else histograms,  # only training shares them
        )


def sees_whole_set(task: LocalTask) -> bool:
    """Return whether `task` has a custom metric that needs all samples at once."""
    return task.has_own("metric") and task.running_metric is None


def samples_at_once(task: LocalTask, model: nn.Module, batch: Any) -> int:
    """Return how many samples like those in `batch` a custom metric may get at once."""
    taken = [bytes_of(batch)]
    hook = model.register_forward_hook(lambda *found: taken.append(bytes_of(found[-1])))
    try:
        task.metric(model, batch)
    except Exception as error:  # the metric may need more samples, but the output size is known by now
        if is_out_of_memory(error):
            raise
    finally:
        hook.remove()
    most = min(MAX_BYTES, memory_bytes() * MEMORY_SHARE)
    return int(max(1, min(MAX_SAMPLES, most * task.size_of(batch) / max(1, sum(taken)))))


def mixed_picks(num_samples: int, count: int, size: int) -> list[BatchIndices]:
    """Return `count` samples in parts of at most `size`. Each part spans the set, because sets are often sorted."""
    numbers = [number for pick in even_picks(num_samples, count, size) for number in pick.numbers]
    parts = -(-len(numbers) // size)
    return [BatchIndices(numbers[part::parts], seed=0) for part in range(parts)]


def _number(value: Any) -> float:
    if (isinstance(value, Tensor) and value.numel() != 1) or isinstance(value, Mapping | tuple | list):
        raise TrainerError("metric: compute() returns several numbers; use a metric that gives one")
    return float(value)
