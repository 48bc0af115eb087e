"""The default reading of a batch and of a model's outputs: targets, size, logits, loss and score.

There are two kinds of batch:

    pair       (inputs, targets)                    the model takes the inputs
    mapping    {"input_ids": ..., "labels": ...}    the model takes all entries and returns `.loss` and `.logits`,
                                                    like a model of the transformers library

Functions import torch themselves, because the daemon imports this file. Shapes: N samples in a batch, C classes.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from peer.errors import TrainerError
from peer.evaluation.metrics import Sums

if TYPE_CHECKING:
    from torch import Tensor, nn

LABELS = "labels"  # key of the targets in a mapping batch
FEATURES = "features"  # key of the cached outputs of a model's frozen layers

Outputs = Literal["", "logits", "probabilities", "log-probabilities", "margins", "amounts"]
"""The meaning of a model's outputs, or "" if it is unknown. Margins are the logits of the labels -1 and 1."""

SQUASHED = ("probabilities", "log-probabilities")

IGNORED = -100  # the label that torch's losses ignore
TINY = 1e-12  # the least probability whose logarithm is taken


class Answers(NamedTuple):
    """A model's outputs for a batch, and the batch's targets."""

    scores: Tensor  # [N, C] for classes; otherwise the model's raw output
    labels: Tensor | None  # [N] for classes; None if the batch has no targets


class Score(NamedTuple):
    """The mean `value` of a metric over `weight` samples or tokens. If `is_loss`, smaller is better."""

    value: float
    weight: float
    is_loss: bool = False


def default_loss(output: Tensor, targets: Tensor) -> Tensor:
    """Return cross-entropy for integer targets, else squared error. A single output is the logit of class 1."""
    from torch.nn import functional

    if are_labels(targets):
        return functional.cross_entropy(_two_classes(output), targets.long())
    output, targets = without_column(output), without_column(targets)
    if output.shape != targets.shape:  # torch would broadcast them
        raise TrainerError(f"the model returns {tuple(output.shape)} for targets {tuple(targets.shape)}")
    return functional.mse_loss(output, targets.to(output.dtype))


def as_logits(output: Tensor, outputs: Outputs) -> Tensor:
    """Return the logits [N, C, ...] of class scores. A single output is that of class 1, and gives two logits."""
    import torch

    if outputs not in SQUASHED:
        return _two_classes(output)
    output = output.float().unsqueeze(-1) if output.ndim == 1 else output.float()
    if output.shape[1] > 1 and outputs == "log-probabilities":
        return output
    chances = output if outputs == "probabilities" else output.exp()
    if chances.shape[1] == 1:
        chances = torch.cat([1 - chances, chances], dim=1)
    return chances.clamp_min(TINY).log()


def targets_of(batch: Any) -> Tensor | None:
    """Return the targets of a batch, or None. Labels in a pair have the shape [N]."""
    from torch import Tensor

    is_pair = isinstance(batch, tuple | list) and len(batch) == 2
    targets = batch.get(LABELS) if isinstance(batch, Mapping) else batch[1] if is_pair else None
    if not isinstance(targets, Tensor):
        return None
    return without_column(targets) if is_pair and are_labels(targets) else targets


def with_other_targets(batch: Any, change: Callable[[Tensor], Tensor]) -> Any:
    """Return a batch that has `targets_of`, with changed targets."""
    if isinstance(batch, Mapping):
        return {**batch, LABELS: change(batch[LABELS])}
    return [batch[0], change(batch[1])]


def has_labels(batch: Any) -> bool:
    """Return whether a batch has one label for each sample."""
    targets = targets_of(batch)
    return targets is not None and targets.ndim == 1 and are_labels(targets)


def accuracy_of(answers: Answers) -> Sums:
    """Count the correct labels and all labels. Negative labels are ignored."""
    assert answers.labels is not None
    known = answers.labels >= 0
    hits = (answers.scores.argmax(-1) == answers.labels) & known
    return Sums("mean", (float(hits.sum()), float(known.sum())))


def r2_of(squared_error: float, amounts: Tensor) -> Sums:
    """Return the sums of R², given the mean squared error on `amounts`."""
    amounts, count = amounts.cpu().double(), float(len(amounts))
    return Sums("r2", (squared_error * count, float(amounts.sum()), float(amounts.square().sum()), count))


def sums_of(found: Score | Sums) -> Sums:
    """Convert the result of a metric to `Sums`."""
    if isinstance(found, Sums):
        return found
    return Sums("loss" if found.is_loss else "parts", (found.value * found.weight, found.weight))


def size_of(batch: Any) -> int:
    """Return the number of samples in a batch."""
    if isinstance(batch, Mapping):
        parts = [part for part in batch.values() if _has_length(part)]
        batch = parts[0] if parts else None
    elif isinstance(batch, tuple | list) and batch and _has_length(batch[0]):
        batch = batch[0]
    if isinstance(batch, Mapping):
        return size_of(batch)
    return len(batch) if _has_length(batch) else 1


def parts_of(batch: Any) -> list[Tensor]:
    """Return the tensors in a nested batch, in order."""
    from torch import Tensor

    if isinstance(batch, Mapping | tuple | list):
        return [one for part in (batch.values() if isinstance(batch, Mapping) else batch) for one in parts_of(part)]
    return [batch] if isinstance(batch, Tensor) else []


def _has_length(value: Any) -> bool:
    is_scalar = hasattr(type(value), "ndim") and not value.ndim
    return hasattr(value, "__len__") and not isinstance(value, str) and not is_scalar


def output_of(model: nn.Module, batch: Any) -> Tensor:
    """Call the model on the inputs of a batch, in the default way."""
    if isinstance(batch, Mapping):
        output = model(**{key: value for key, value in batch.items() if key != LABELS})
        output = getattr(output, "logits", output)
    else:
        output = model(batch[0] if isinstance(batch, tuple | list) else batch)
    found: Tensor = output
    return found


def are_labels(targets: Tensor) -> bool:
    """Return whether targets are classes, and not amounts."""
    return not targets.is_floating_point() and not targets.is_complex()


def without_column(values: Tensor) -> Tensor:
    """Return [N, 1] as [N]."""
    return values.squeeze(-1) if values.ndim > 1 and values.shape[-1] == 1 else values


def _two_classes(output: Tensor) -> Tensor:
    """Expand the single logit of a binary classifier to two scores. Other outputs are unchanged."""
    import torch

    if output.ndim == 1:
        output = output.unsqueeze(-1)
    return torch.cat([torch.zeros_like(output), output], dim=1) if output.shape[1] == 1 else output
