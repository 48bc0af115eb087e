"""The parts of `statistics="frozen"`, which makes batch normalisation work on non-IID data. Imports torch.

A site that normalises by its own batches does not train the function that the export computes. So after a few rounds,
all sites normalise by the averaged statistics (FixBN, Zhong et al. 2023). Such a layer no longer damps large steps, so
each site then clips its gradient to the usual norm from before.
"""

import sys
from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase  # other libraries' layers derive from no public class
from torch.utils.hooks import RemovableHandle

STATISTICS = ("running_mean", "running_var")  # the buffers of a norm layer
FREE_ROUNDS = 3  # before the freeze
NEW_SHARE = 0.1  # of each step in the running mean of the norms


def layers_with_statistics(model: nn.Module) -> dict[str, _NormBase]:
    """Return the norm layers that have running statistics, by name."""
    layers = model.named_modules()
    return {name: one for name, one in layers if isinstance(one, _NormBase) and one.running_mean is not None}


class StatisticsFreezer:
    """Makes the norm layers of `model` use their running statistics, also after `model.train()`."""

    def __init__(self, model: nn.Module) -> None:
        self.layers = list(layers_with_statistics(model).values())
        self._hooks: list[RemovableHandle] = []

    @property
    def is_frozen(self) -> bool:
        return bool(self._hooks)

    def freeze(self) -> None:
        if not self.is_frozen:
            self._hooks = [layer.register_forward_pre_hook(_use_running_statistics) for layer in self.layers]
            _compile_again()

    def release(self) -> None:
        """Leave the model as its author has built it."""
        while self._hooks:
            self._hooks.pop().remove()


def _use_running_statistics(layer: nn.Module, _inputs: object) -> None:
    layer.training = False


def _compile_again() -> None:
    """Compiled code does not notice a new hook."""
    if "torch._dynamo" in sys.modules:  # the import would take a second
        torch.compiler.reset()


def gradient_norm(parameters: Iterable[Tensor]) -> Tensor:
    """Return the norm of all dense gradients, float32. All ranks of a sharded model must call this together."""
    gradients = [one.grad for one in parameters if one.grad is not None and not one.grad.is_sparse]
    norm = nn.utils.get_total_norm(gradients)
    return (norm.full_tensor() if hasattr(norm, "full_tensor") else norm).float()


def next_usual_norm(usual: Tensor | None, norm: Tensor, *, is_frozen: bool) -> Tensor:
    """Return the usual norm after a step with `norm`. 0 means that it is unknown. No value leaves its device.

    It follows the norms until the freeze. Later it changes only if it is unknown.
    """
    usual = torch.zeros_like(norm) if usual is None else usual.to(norm)
    followed = usual if is_frozen else torch.lerp(usual, norm, NEW_SHARE)
    return torch.where(norm.isfinite(), torch.where(usual > 0, followed, norm), usual)


def excess_of(norm: Tensor, usual: Tensor) -> Tensor:
    """Return the number by which to divide a gradient, at least 1. An overflow stays visible to a loss scaler."""
    return (norm / usual).nan_to_num(nan=1.0, posinf=1.0).clamp_min(1.0)
