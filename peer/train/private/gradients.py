"""The gradient of each record, which must depend on no other record.

Opacus computes them for whole batches. That is right only if model, loss and collate function keep records apart, which
is known for the built-in tasks. A team's code may weigh classes, pad or normalise within a batch. So its records pass
the model one at a time.

Shapes: N records, U records or persons, D exchanged parameters.
"""

import warnings
from collections.abc import Sequence
from typing import Any

import torch
from opacus import GradSampleModule  # type: ignore[import-untyped]  # it has no stubs
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from aggregation.selectors import frozen_layers, hold_still
from peer.errors import TrainerError
from peer.train.local_task import LocalTask

MAX_ENTRIES = 1 << 22  # of the gradients that are computed at once


def clipped_sums(parts: Sequence[Tensor], clip: float) -> list[Tensor]:
    """Return the sum of the rows of each part [U, *]. The rows of one unit together are shortened to the norm `clip`.

    A unit whose gradient is not finite counts as zero.
    """
    device = parts[0].device
    norm_U = torch.stack([part.norm(dim=1).to(device) for part in parts]).norm(dim=0)
    is_finite_U = norm_U.isfinite()
    factor_U: Tensor = clip / norm_U[is_finite_U].clamp_min(clip)
    with torch.autocast(device.type, enabled=False):  # a rounded sum could differ by more than `clip`
        return [factor_U.to(part) @ part[is_finite_U.to(part.device)] for part in parts]


def clipped_sum(gradients_UD: Tensor, clip: float) -> Tensor:
    """Return the result [D] of `clipped_sums` for whole gradients, in float64 on the CPU."""
    return clipped_sums([gradients_UD.cpu().double()], clip)[0]


def trained_layers(model: nn.Module) -> list[nn.Module]:
    """Return the layers that have trained parameters of their own."""
    return [layer for layer in model.modules() if any(one.requires_grad for one in layer.parameters(recurse=False))]


class BatchGradients:
    """The gradients of a built-in task, for up to `at_once` records at a time."""

    def __init__(self, model: nn.Module, space: ParamSpace, task: LocalTask) -> None:
        self.at_once = max(1, MAX_ENTRIES // space.width)
        self._model = model
        self._space = space
        self._task = task
        self._layers = nn.ModuleList(trained_layers(model))

    def load(self, x_D: Tensor) -> None:
        """Put the model `x_D` into the module."""
        self._space.unflatten_(self._model, x_D)
        self._model.eval()

    def of(self, batch: Any) -> Tensor:
        """Return the gradients [N, D] of a batch."""
        self._layers.train()  # Opacus skips other layers, and reading a batch may reset the mode
        hooked = GradSampleModule(self._layers, loss_reduction="mean")
        try:
            with warnings.catch_warnings(action="ignore"):  # torch warns of hooks on a layer whose input is constant
                self._task.loss(self._model, batch).backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
            parameters: dict[str, Any] = dict(self._model.named_parameters())
            found = {name: one.grad_sample.flatten(1) for name, one in parameters.items() if one.requires_grad}
        finally:
            hooked.to_standard_module()
            self._model.zero_grad(set_to_none=True)
        first = next(iter(found.values()))
        gradients_ND: Tensor = first.new_zeros(len(first), self._space.width)
        for segment in self._space.segments:
            if segment.name in found:
                gradients_ND[:, segment.span] = found[segment.name]
        return gradients_ND

    def check(self) -> None:
        """Do nothing, because the frozen layers of built-in models are in evaluation mode."""


class SingleGradients:
    """The gradients of a team's model. Raises `TrainerError` with the name of a layer that learns without noise."""

    at_once = 1

    def __init__(self, model: nn.Module, space: ParamSpace, task: LocalTask) -> None:
        self._model = model
        self._space = space
        self._task = task
        self._frozen = [layer for _, layer in frozen_layers(model)]
        self._before: dict[str, Tensor] = {}
        for name, layer in model.named_modules():
            if getattr(layer, "track_running_stats", False) and layer not in self._frozen:
                raise TrainerError(
                    f"privacy.epsilon: the layer {name!r} ({type(layer).__name__}) learns statistics that no noise"
                    " hides; use GroupNorm or LayerNorm, or freeze the layer"
                )

    def load(self, x_D: Tensor) -> None:
        """Put the model `x_D` into the module."""
        self._space.unflatten_(self._model, x_D)
        self._model.train()
        for layer in self._frozen:
            hold_still(layer)
        self._before = {name: tensor.detach().clone() for name, tensor in self._tensors().items()}

    def _tensors(self) -> dict[str, Tensor]:
        return {**dict(self._model.named_parameters()), **dict(self._model.named_buffers())}

    def of(self, batch: Any) -> Tensor:
        """Return the gradient [1, D] of a batch with one record."""
        self._model.zero_grad(set_to_none=True)
        self._task.loss(self._model, batch).backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        return self._space.gradients(self._model)[None]

    def check(self) -> None:
        """Raise `TrainerError` if records have changed the model since `load`. The caller must discard the model."""
        for name, tensor in self._tensors().items():
            if name not in self._before or not tensor.equal(self._before[name]):
                raise TrainerError(
                    f"privacy.epsilon: the model changes {name!r} when it sees a record, which no noise hides; use a"
                    " layer that learns only by gradients"
                )
