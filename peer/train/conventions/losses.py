"""Finds out from the operations of a team's loss what it does with the model's outputs and with the labels.

Shapes: N samples, C classes.
"""

import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook

from peer.train.batches import targets_of
from peer.train.conventions.copies import copy_of
from peer.train.conventions.graph import Node, inputs_of, name_of, saved_by, signs_in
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
    """An operation of a loss that gets the model's output. `signs` are those of `signs_in`."""

    node: Node
    signs: set[int]

    @property
    def name(self) -> str:
        return name_of(self.node)

    @property
    def target(self) -> Tensor | None:
        """The values with which the operation compares the output, on the CPU."""
        target = saved_by(self.node, "target")
        return None if target is None else target.detach().cpu()


class LossGraph:
    """The operations of the task's loss on `batch`. It has none if the loss fails, or never calls the model.

    With `label`, all samples get that label.
    """

    def __init__(self, task: LocalTask, model: nn.Module, batch: Any, label: int | None = None) -> None:
        self._call = task, model, batch
        self._outputs: dict[Node, Tensor] = {}
        self._uses: list[Use] = []

        def note_output(layer: nn.Module, _inputs: Any, found: Any) -> None:
            output = getattr(found, "logits", found) if layer is model else None
            if isinstance(output, Tensor) and output.grad_fn is not None:
                self._outputs[output.grad_fn] = output.detach().clone()

        with Attempt():
            batch = copy_of(batch)  # a loss may change it
        if label is not None:
            if batch is self._call[-1] or (targets := targets_of(batch)) is None:
                return
            targets.detach().fill_(label)
        loss = None
        with Attempt(), warnings.catch_warnings(action="ignore"), register_module_forward_hook(note_output):
            loss = task.loss(model, batch)
        signs = signs_in(loss, self._outputs) if isinstance(loss, Tensor) else {}
        for node in signs:
            given = signs.get(inputs_of(node)[0]) if name_of(node) in (*SCORING, *ERRORS) else None
            if given and not self._ranks_a_part(node):
                self._uses.append(Use(node, given))

    def _ranks_a_part(self, node: Node) -> bool:
        """Return whether `node` ranks only some outputs of a sample, such as the weights of a mixture."""
        if name_of(node) not in RANKING:
            return False
        if (ranked := saved_by(node, "self")) is None and (ranked := saved_by(node, "result")) is None:
            return False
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
        targets = [use.target.flatten() for use in self._uses if use.name in CLASSIFYING and use.target is not None]
        return [one.long() for one in targets if one.equal(one.long().to(one))]

    def error_targets(self) -> list[Tensor]:
        """Return the targets [N] of each squared or absolute error of one output a sample."""
        found = []
        for use in self._uses:
            if use.name in ERRORS and use.target is not None:
                found.append(use.target.flatten())
            elif use.name in ERRORS and (difference := _difference_in(use.node)) is not None:
                (sign, *_) = use.signs
                outputs = [one.flatten() for one in self._outputs.values() if one.numel() == len(difference)]
                found += [(output - sign * difference).cpu() for output in outputs]
        return found

    def estimates(self, labels_N: Tensor) -> bool:
        """Return whether the loss takes the squared or absolute error between the output and the label."""
        targets = self.error_targets()
        if any(one.shape == labels_N.shape and _is_about(one, labels_N) for one in targets):
            return True
        return bool(targets) and all(
            any(_is_about(one, label) for one in LossGraph(*self._call, label).error_targets()) for label in (0, 1)
        )

    def labels_like(self, labels_N: Tensor, num_classes: int) -> Labels | None:
        """Return how the loss turns `labels_N` into classes, or None if its operations do not show that."""
        if not self.classes:
            return None
        labels: Labels | None = ""
        if not any(labels_N.equal(one) for one in self.classes):
            labels = self._by_single_labels(labels_N, num_classes)
        ignored = [saved_by(use.node, "ignore_index") or 0 for use in self._uses]
        is_ignoring = any(num_classes <= label < 2**63 for label in ignored)  # autograd saves it without a sign
        return "from 0" if labels == "" and (is_ignoring or labels_N.max() >= num_classes) else labels

    def _by_single_labels(self, labels_N: Tensor, num_classes: int) -> Labels | None:
        """Give all samples the same label, for each label in turn. Sorting, masking and mixing then do not matter."""
        labels = sorted(set(labels_N.tolist()))
        known = [label for label in labels if label >= 0]  # a loss may give the others any class, and the weight 0
        found = {
            label: classes
            for label in (known if len(known) > 1 else labels)
            if (classes := frozenset(LossGraph(*self._call, label).single_classes(num_classes)))
        }
        if not found:
            return self._by_order(labels_N, num_classes)
        if len(found) > 1 and len(set(found.values())) == 1:  # such as pseudo-labels, which ignore the labels
            return None
        if all(label in classes for label, classes in found.items()):
            return ""
        return "from 1" if all(label - 1 in classes for label, classes in found.items()) else "other"

    def single_classes(self, num_classes: int) -> Iterator[int]:
        """Yield the class of each operation that compares all its samples with the same one."""
        for use in self._uses:
            target = use.target if use.name in CLASSIFYING and use.signs == {1} else None
            if target is not None and target.shape[1:].numel() == 1:
                classes = list(set(_within(target.flatten(), num_classes).tolist()))
                if len(classes) == 1 and classes[0] == int(classes[0]):
                    yield int(classes[0])

    def _by_order(self, labels_N: Tensor, num_classes: int) -> Labels | None:
        """Compare labels and classes sample by sample, for a loss that needs several labels in its batch."""
        compared = [_within(one, num_classes) for one in self.classes]
        if any(_within(labels_N, num_classes).equal(one) for one in compared):
            return ""
        whole = [one for one in self.classes if len(one) == len(labels_N)]
        if any(_within(labels_N - 1, num_classes).equal(one) and one.any() for one in compared):
            return "from 1"
        known_N = labels_N >= 0
        if len(set(labels_N[known_N].tolist())) > 1 and any(one[known_N].equal(labels_N[known_N]) for one in whole):
            return ""
        pairs = [set(zip(labels_N.tolist(), one.tolist(), strict=True)) for one in whole]
        has_one_class_each = any(len(one) == len(set(labels_N.tolist())) for one in pairs)  # so the order is unchanged
        return "other" if has_one_class_each else None


def _is_about(values_N: Tensor, goal: Tensor | int) -> bool:
    return bool(len(values_N) and ((values_N - goal).abs() < 0.01).all())


def _difference_in(node: Node) -> Tensor | None:
    """Return the difference whose square or magnitude `node` takes, or None if it takes another value."""
    first, *others = inputs_of(node)
    if name_of(first) not in ("Sub", "Rsub") or any(one is not first for one in others):
        return None
    difference = saved_by(node, "self")
    return None if difference is None else torch.flatten(difference.detach())


def _within(labels_N: Tensor, num_classes: int) -> Tensor:
    return labels_N[(labels_N >= 0) & (labels_N < num_classes)]
