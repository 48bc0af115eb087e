"""Finds out whether a model returns logits, probabilities, their logarithms or amounts. The evidence is:

    the targets, and `classes`    whether a sample has one class
    the model's operations        whether the outputs stay between 0 and 1 for any weights, as after a sigmoid
    the loss's operations         whether it compares the outputs with classes, and how it numbers them

Without evidence, scores count as logits, and a doubt names the remedy. Shapes: N samples, C outputs.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from peer.train.batches import Outputs, output_of, targets_of
from peer.train.conventions.graph import LOGARITHMS, SLACK, bounds_of
from peer.train.conventions.losses import CLASSIFYING, RANKING, SCORING, LossGraph
from peer.train.failures import Attempt
from peer.train.local_task import Labels, LocalTask

_REMEDY = 'If that is wrong, write outputs = "{}" in the task\'s file, or define predict(model, batch).'


class Doubt(NamedTuple):
    """Why a finding may be wrong, and the remedy."""

    says: str
    do: str

    def __str__(self) -> str:
        return f"{self.says} {self.do}"


class Finding(NamedTuple):
    """The meaning of a model's outputs."""

    outputs: Outputs
    doubt: Doubt | None = None
    labels: Labels = ""
    is_proven: bool = False  # by operations, so every site finds the same, whichever samples it has
    is_classifier: bool = False  # by the operations of the loss
    has_all_classes: bool = False  # the loss shows `labels`, and the samples have each class and no other label


def outputs_of(task: LocalTask, model: nn.Module, batch: Any, targets: Sequence[Tensor | None]) -> Finding:
    """Judge the model on `batch`. `targets` are those of many samples."""
    own = targets_of(batch)
    if isinstance(batch, Mapping) and own is not None and own.ndim > 1 and not own.is_floating_point():
        return Finding("logits")  # of tokens
    if (output := tried_output(model, batch)) is None:
        return Finding("")
    if own is None:
        return _without_targets(task, batch, output)
    if output.ndim > 2 and own.is_floating_point():
        return Finding("amounts")
    if output.ndim > 2 or not (task.has_own("loss") or own.is_floating_point()):
        return scores_of(output)._replace(is_classifier=True)
    num_outputs = output.shape[1:].numel()
    rows = [one.cpu().flatten() for one in targets if one is not None]
    if len({len(row) for row in rows}) != 1 or not len(rows[0]) or own.is_complex():  # such as sequences
        return Finding("")
    every = torch.stack(rows).double()
    loss = LossGraph(task, model, batch)
    if every.shape[1] > 1:
        is_one_class = every.shape[1] == num_outputs and _are_chances(every) and _is_near(every.sum(1), 1.0, 0.02)
        return _of_classes(output, loss) if is_one_class else Finding("amounts")
    if not every.equal(every.round()):
        is_soft_label = num_outputs == 1 and bool(task.classes) and _are_chances(every)
        return _of_classes(output, loss) if is_soft_label else Finding("amounts")
    return _for_labels(task, output, loss, own.cpu().flatten(), set(every.flatten().tolist()))


def tried_output(model: nn.Module, batch: Any) -> Tensor | None:
    """Return the model's output, or None if only the team's loss knows how to call the model or to read the result."""
    output = None
    with Attempt():
        output = output_of(model, batch)
    return output if isinstance(output, Tensor) and not output.is_nested else None


def scores_of(output: Tensor) -> Finding:
    """Return the kind of class scores that the model's own operations make."""
    values = output.detach().cpu().double()  # some GPUs have no float64
    are_chances, are_negative = _are_chances(values), bool((values <= SLACK).all())
    if not (are_chances or are_negative):
        return Finding("logits", is_proven=bool(values.isfinite().all()))
    if (bounds := bounds_of(output.grad_fn)) is not None:
        if are_chances and bounds.may_be_probabilities:
            return Finding("probabilities", is_proven=True)
        if are_negative and bounds[:2] == LOGARITHMS[:2]:
            return Finding("log-probabilities", is_proven=True)
        if bounds.has_both_signs:
            return Finding("logits", is_proven=True)
    has_several = output.ndim > 1 and output.shape[1] > 1
    if has_several and are_negative:  # both readings give the same probabilities
        return Finding("log-probabilities" if _is_near(values.logsumexp(1), 0.0, SLACK) else "logits")
    if has_several and _is_near(values.sum(1), 1.0, SLACK):
        return Finding("probabilities")
    other = "probabilities" if are_chances else "log-probabilities"
    why = f"The model's operations do not show whether it returns {other}, so its outputs count as logits."
    return Finding("logits", Doubt(why, _REMEDY.format(other)))


def _without_targets(task: LocalTask, batch: Any, output: Tensor) -> Finding:
    inputs = batch[0] if isinstance(batch, tuple | list) else batch
    if not task.classes and (output.shape[1:].numel() == 1 or output.shape == getattr(inputs, "shape", None)):
        return Finding("amounts")
    found = scores_of(output)._replace(is_proven=False)  # the loss may still treat logits as probabilities
    if task.classes or output.ndim != 2 or task.has_own("predict"):
        return found
    why = "The batches have no clear targets, so the outputs count as class scores."
    return found._replace(doubt=Doubt(why, _REMEDY.format("amounts")))


def _for_labels(task: LocalTask, output: Tensor, loss: LossGraph, targets_N: Tensor, values: set[float]) -> Finding:
    """Judge a model whose samples each have one whole number. `values` are those of many samples."""
    num_outputs = output.shape[1:].numel()
    num_classes = max(2, num_outputs)
    found = _of_classes(output, loss)
    if found.outputs == "amounts":
        return found
    if num_outputs == 1 and -1 in values and values <= {-1, 1} and task.has_own("loss") and found.outputs == "logits":
        return Finding("margins")
    labels = loss.labels_like(targets_N.long(), num_classes)
    if labels == "other":
        return _with_other_labels(task, found)
    if labels is not None:
        first = int(labels == "from 1")
        return found._replace(labels=labels, has_all_classes=values == set(range(first, first + num_classes)))
    is_named = len(task.classes) == num_classes
    if max(values) >= num_classes or (targets_N.is_floating_point() and min(values) < 0):
        if num_outputs > 1 and (loss.has(*RANKING) or (is_named and not targets_N.is_floating_point())):
            return _with_other_labels(task, found._replace(is_proven=found.is_proven and found.is_classifier))
        if num_outputs > 1 and not targets_N.is_floating_point():
            return _as_amounts(f"the targets reach {max(values):g}, and the model has {num_outputs} outputs")
        return Finding("amounts")
    if num_outputs == 1:
        return _of_two_classes(found, loss, targets_N)
    if loss.has(*SCORING) or found.outputs != "logits" or is_named or max(values) == num_classes - 1:
        return found
    return _as_amounts(f"the loss does not treat them as scores, and the labels do not reach {num_classes - 1}")


def _of_classes(output: Tensor, loss: LossGraph) -> Finding:
    """Return the kind of class scores. The loss decides where the model's operations do not."""
    if loss.prefers_small_outputs:
        return _as_amounts("the loss lowers the output of a sample's class")._replace(is_proven=True)
    found = scores_of(output)._replace(is_classifier=loss.has(*RANKING))
    if not found.doubt:
        return found
    if loss.has("BinaryCrossEntropy", "Log") and _are_chances(output) and not loss.has("Sigmoid", "Softmax"):
        return Finding("probabilities")
    return Finding("logits") if loss.has(*RANKING, "Sigmoid") and not loss.has("BinaryCrossEntropy") else found


def _of_two_classes(found: Finding, loss: LossGraph, labels_N: Tensor) -> Finding:
    """Return where two classes meet on one output. An estimate of the label is a probability, and not a logit."""
    if found.outputs != "logits" or loss.has(*CLASSIFYING, "Sigmoid"):
        return found
    if loss.estimates(labels_N):
        return Finding("probabilities")
    if loss.has(*SCORING) or any((one < -0.5).any() for one in loss.error_targets()):
        return found
    why = "The loss does not show where the two classes meet, so the output counts as a logit, with the limit 0."
    return Finding("logits", Doubt(why, _REMEDY.format("probabilities")))


def _with_other_labels(task: LocalTask, found: Finding) -> Finding:
    effects = {
        "the metric is exp(-loss)": not task.has_own("metric"),
        "`predict` prints those numbers": not (task.classes or task.has_own("predict")),
    }
    if harms := " and ".join(effect for effect, applies in effects.items() if applies):
        doubt = f"The labels are not the numbers of the model's outputs, so {harms}."
        found = found._replace(doubt=Doubt(doubt, "Number the labels from 0 in data(), or define metric and classes."))
    return found._replace(labels="other")


def _as_amounts(why: str) -> Finding:
    doubt = f"The outputs count as amounts and not as class scores, because {why}."
    return Finding("amounts", Doubt(doubt, _REMEDY.format("logits")))


def _are_chances(values: Tensor) -> bool:
    return bool(((values >= 0) & (values <= 1 + SLACK)).all())


def _is_near(values: Tensor, goal: float, tolerance: float) -> bool:
    return bool(((values - goal).abs() < tolerance).all())
