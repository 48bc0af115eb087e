"""Finds out whether a model returns logits, probabilities, their logarithms or amounts.

    the targets           show whether a sample has one class
    random weights        drive logits far beyond 0 and 1, but not probabilities
    the loss's gradient   shows whether a larger output means a likelier class, and where two classes meet

None of these depends on how well the model is trained. Shapes: N samples, C outputs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from peer.train.failures import Attempt
from peer.train.local_task import LocalTask, Outputs, output_of, targets_of

SPREAD = 3.0  # of the random weights
NUM_DRAWS = 6
MAX_DRAWN = 1 << 22  # weights, from the model's end
MIN_AGREEING = 0.6  # the share of the samples whose loss must fall most with the score of their class
BELOW_ZERO = -0.25  # the loss of class 0 lowers such a logit, and raises such an estimate of the label

_REMEDY = "If that is wrong, write outputs = {} in the task's file, or define predict(model, batch)."


class Finding(NamedTuple):
    """The meaning of a model's outputs. `doubt` says why it may be wrong, and names the remedy."""

    outputs: Outputs
    doubt: str = ""


def outputs_of(task: LocalTask, model: nn.Module, batch: Any, targets: Sequence[Tensor | None]) -> Finding:
    """Judge the model on `batch`. `targets` are those of many samples. Exceptions from the team's code propagate."""
    own = targets_of(batch)
    if isinstance(batch, Mapping) and own is not None and own.ndim > 1 and not own.is_floating_point():
        return Finding("logits")  # of tokens
    output = output_of(model, batch)
    if own is None:
        return _without_targets(task, model, batch, output)
    if output.ndim > 2 or (not task.has_own("loss") and not own.is_floating_point()):
        return Finding("amounts" if own.is_floating_point() else _kind_of_scores(model, batch, output))
    num_outputs = output.shape[1:].numel()
    every = torch.cat([one.reshape(1, -1) for one in targets if one is not None]).double()
    if every.shape[1] > 1:
        is_one_class = every.shape[1] == num_outputs and _are_chances(every) and _is_near(every.sum(1), 1.0)
        return Finding(_kind_of_scores(model, batch, output) if is_one_class else "amounts")
    values = set(every.flatten().tolist())
    if num_outputs == 1 and -1 in values and values <= {-1, 1} and task.has_own("loss"):
        return Finding("margins")
    if not all(value.is_integer() for value in values):
        is_soft_label = num_outputs == 1 and bool(task.classes) and _are_chances(every)
        return Finding(_kind_of_scores(model, batch, output) if is_soft_label else "amounts")
    if max(values) >= max(2, num_outputs) or (own.is_floating_point() and min(values) < 0):
        why = f"the targets reach {max(values):g}, and the model has {num_outputs} outputs"
        return _as_amounts(why) if num_outputs > 1 and not own.is_floating_point() else Finding("amounts")
    return _by_gradient(task, model, batch, output, own.flatten().long())


def _without_targets(task: LocalTask, model: nn.Module, batch: Any, output: Tensor) -> Finding:
    inputs = batch[0] if isinstance(batch, tuple | list) else batch
    if not task.classes and (output.shape[1:].numel() == 1 or output.shape == getattr(inputs, "shape", None)):
        return Finding("amounts")
    doubt = ""
    if not task.classes and output.ndim == 2 and not task.has_own("predict"):
        doubt = "The batches have no clear targets, so the outputs count as class scores. " + _REMEDY.format(
            '"amounts"'
        )
    return Finding(_kind_of_scores(model, batch, output), doubt)


def _as_amounts(why: str) -> Finding:
    return Finding(
        "amounts", f"The outputs count as amounts and not as class scores, because {why}. " + _REMEDY.format('"logits"')
    )


def _by_gradient(task: LocalTask, model: nn.Module, batch: Any, output: Tensor, labels_N: Tensor) -> Finding:
    """Check that the loss treats the outputs as scores of the classes."""
    kind = _kind_of_scores(model, batch, output)
    num_outputs = output.shape[1:].numel()
    chances = (1 + 0.1 * torch.rand(output.shape).to(output)) / (1.1 * max(2, num_outputs))
    neutral = {"probabilities": chances, "logits": torch.full_like(output, BELOW_ZERO) + 0.1 * chances}
    gradient = _gradient_at(task, model, batch, neutral.get(kind, chances.log()))
    if gradient is None:
        return Finding(kind)
    gradient_NC = gradient.reshape(len(labels_N), -1)
    counts_N = (labels_N >= 0) & gradient_NC.isfinite().all(1) & gradient_NC.any(1)
    gradient_NC, labels_N = gradient_NC[counts_N], labels_N[counts_N]
    raised_N = gradient_NC.argmin(1) if num_outputs > 1 else (gradient_NC[:, 0] < 0).long()
    if num_outputs == 1 and kind == "logits" and raised_N.all() and not labels_N.all():  # as the squared error does
        return Finding("probabilities")
    if not len(labels_N) or (raised_N == labels_N).float().mean() >= MIN_AGREEING:
        return Finding(kind)
    return _as_amounts("the loss does not raise the output of a sample's class")


def _gradient_at(task: LocalTask, model: nn.Module, batch: Any, output: Tensor) -> Tensor | None:
    """Return the gradient of the loss if the model returned `output`, or None if the loss does not use the model so."""
    output = output.detach().requires_grad_()

    def replace(_model: nn.Module, _inputs: Any, found: Any) -> Any:
        return output.clone() if isinstance(found, Tensor) and found.shape == output.shape else None

    with model.register_forward_hook(replace), torch.enable_grad(), Attempt():
        return torch.autograd.grad(task.loss(model, batch), output, allow_unused=True)[0]
    return None


def _kind_of_scores(model: nn.Module, batch: Any, output: Tensor) -> Outputs:
    if output.max() > 1 or (output.min() < 0 < output.max()):
        return "logits"
    found = [output]
    for _ in range(NUM_DRAWS):
        with random_weights(model), Attempt():
            found.append(output_of(model, batch))
    scores = torch.cat(found).double()
    values = scores[scores.isfinite()]
    if len(found) == 1 or values.min() == values.max():
        return "logits"
    if _are_chances(values):
        return "probabilities"
    is_single = output.shape[1:].numel() == 1
    are_logarithms = values.max() <= 0 and (is_single or _is_near(output.double().logsumexp(1), 0.0))
    return "log-probabilities" if are_logarithms else "logits"


@contextlib.contextmanager
def random_weights(model: nn.Module) -> Iterator[None]:
    """Give the last trained parameters large random values in this block. The memory of their own stays untouched."""
    own, room = [], MAX_DRAWN
    for parameter in reversed([one for one in model.parameters() if one.requires_grad]):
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


def _are_chances(values: Tensor) -> bool:
    return bool(((values >= 0) & (values <= 1 + 1e-6)).all())


def _is_near(values: Tensor, goal: float) -> bool:
    return bool(((values - goal).abs() < 0.02).all())
