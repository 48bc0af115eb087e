"""Finds out from the operations of a team's loss what it does with the model's outputs and with the labels.

Shapes: N samples, C classes.
"""

from __future__ import annotations

import warnings
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook

from peer.train.conventions.graph import Node, inputs_of, name_of, operations_of, signs_of
from peer.train.failures import Attempt
from peer.train.local_task import Labels, LocalTask

CLASSIFYING = ("NllLoss", "MultiMarginLoss", "BinaryCrossEntropy", "BinaryCrossEntropyWithLogits")
"""Operations that compare scores with classes."""
RANKING = (*CLASSIFYING, "LogSoftmax", "Softmax", "Logsumexp")
"""Operations for which a larger input means a likelier class."""
SCORING = (*RANKING, "Sigmoid", "LogSigmoid", "Softplus", "SoftMarginLoss", "Relu", "Clamp", "ClampMin", "Log", "Log1P")
"""Operations of losses for classes, also of those that are written by hand."""
ERRORS = ("MseLoss", "SmoothL1Loss", "HuberLoss", "Pow", "Abs", "Mul")


class Use(NamedTuple):
    """An operation of a loss that gets the model's output. `signs` are those of `signs_of`."""

    node: Node
    signs: set[int]

    @property
    def name(self) -> str:
        return name_of(self.node)


class LossGraph:
    """The operations of the task's loss on `batch`. It has none if the loss fails, or never calls the model."""

    def __init__(self, task: LocalTask, model: nn.Module, batch: Any) -> None:
        self._outputs: dict[Node, Tensor] = {}
        self._uses: list[Use] = []

        def note_output(layer: nn.Module, _inputs: Any, found: Any) -> None:
            output = getattr(found, "logits", found) if layer is model else None
            if isinstance(output, Tensor) and output.grad_fn is not None:
                self._outputs[output.grad_fn] = output.detach().clone()

        with Attempt(), warnings.catch_warnings(action="ignore"), register_module_forward_hook(note_output):
            for node in operations_of(task.loss(model, batch)):
                signs = signs_of(inputs_of(node)[0], self._outputs) if name_of(node) in (*SCORING, *ERRORS) else None
                if signs and not self._ranks_a_part(node):
                    self._uses.append(Use(node, signs))

    def _ranks_a_part(self, node: Node) -> bool:
        """Return whether `node` ranks only some outputs of a sample, such as the weights of a mixture."""
        if name_of(node) not in RANKING:
            return False
        ranked: Tensor = node._saved_self if hasattr(node, "_saved_self") else node._saved_result
        return all(ranked.shape[1:].numel() < output.shape[1:].numel() for output in self._outputs.values())

    def has(self, *names: str) -> bool:
        """Return whether one of these operations gets the output."""
        return any(use.name in names for use in self._uses)

    @property
    def prefers_small_outputs(self) -> bool:
        """Whether a smaller output means a likelier class, as with distances."""
        return {sign for use in self._uses if use.name in RANKING for sign in use.signs} == {-1}

    @property
    def classes(self) -> list[Tensor]:
        """The classes [N] with which operations compare the output. Mixed or smoothed targets are left out."""
        targets = [use.node._saved_target.flatten() for use in self._uses if use.name in CLASSIFYING]
        return [one.long() for one in targets if one.equal(one.long().to(one))]

    def error_targets(self) -> list[Tensor]:
        """Return the targets [N] of each squared or absolute error of one output a sample."""
        found = []
        for use in self._uses:
            if use.name in ERRORS and hasattr(use.node, "_saved_target"):
                found.append(use.node._saved_target.flatten())
            elif use.name in ERRORS and (difference := _difference_in(use.node)) is not None:
                (sign, *_) = use.signs
                outputs = [one.flatten() for one in self._outputs.values() if one.numel() == len(difference)]
                found += [output - sign * difference for output in outputs]
        return found

    def labels_like(self, labels_N: Tensor, num_classes: int) -> Labels | None:
        """Return how the loss turns `labels_N` into classes, or None if its operations do not show that."""
        compared = [_within(one, num_classes) for one in self.classes]
        if any(_within(labels_N, num_classes).equal(one) for one in compared):
            ignored = [getattr(use.node, "_saved_ignore_index", -1) for use in self._uses]
            is_ignoring = any(num_classes <= label < 2**63 for label in ignored)  # autograd saves it without a sign
            return "from 0" if is_ignoring or labels_N.max() >= num_classes else ""
        if any(_within(labels_N - 1, num_classes).equal(one) for one in compared):
            return "from 1"
        whole = [one for one in self.classes if len(one) == len(labels_N)]
        known_N = labels_N >= 0  # a loss may give the others any class, and the weight 0
        if len(set(labels_N[known_N].tolist())) > 1 and any(one[known_N].equal(labels_N[known_N]) for one in whole):
            return ""
        return "other" if whole else None


def _difference_in(node: Node) -> Tensor | None:
    """Return the difference whose square or magnitude `node` takes, or None if it takes another value."""
    first, *others = inputs_of(node)
    if name_of(first) not in ("Sub", "Rsub") or any(one is not first for one in others):
        return None
    return torch.flatten(node._saved_self.detach())


def _within(labels_N: Tensor, num_classes: int) -> Tensor:
    return labels_N[(labels_N >= 0) & (labels_N < num_classes)].cpu()
