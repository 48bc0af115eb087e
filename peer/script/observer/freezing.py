"""Applies `statistics="frozen"` in one process of a script: it holds the layers, and clips the steps. Imports torch."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from peer.core.run.position import UsualNorm
from peer.script.observer.optimizers import Closure, wrap_closures
from peer.train.models.frozen_statistics import StatisticsFreezer, excess_of, gradient_norm, next_usual_norm

Norms = tuple[UsualNorm, ...]


class ScriptFreezer:
    """Measures the gradients of the optimizers of `model` until `freeze`, and then clips them until `release`.

    Each set of trained parameters has its own norm, because a GAN has two, and a script may unfreeze layers.
    """

    def __init__(self, model: nn.Module) -> None:
        self.layers = StatisticsFreezer(model)
        self._parameters = set(map(id, model.parameters()))
        self._usual: dict[int, Tensor] = {}  # by the number of trained entries
        self._hooks = []
        if self.layers.layers:
            self._hooks = [register_optimizer_step_pre_hook(self._before_step), wrap_closures(self._wrapped)]

    @property
    def norms(self) -> Norms:
        """The norms that are known."""
        known = (UsualNorm(entries, float(norm)) for entries, norm in self._usual.items())
        return tuple(one for one in known if one.norm > 0)

    def freeze(self, norms: Norms) -> None:
        self._usual = {one.entries: torch.tensor(one.norm, dtype=torch.float32, device="cpu") for one in norms}
        self.layers.freeze()

    def release(self) -> None:
        """Remove all hooks, so that the script's last lines can pickle the model, or train it."""
        self.layers.release()
        while self._hooks:
            self._hooks.pop().remove()

    def _before_step(self, optimizer: Optimizer, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        if not any(map(callable, (named.get("closure"), *arguments[1:2]))):
            self._clip(optimizer)

    def _wrapped(self, optimizer: Optimizer, closure: Closure) -> Closure:
        def clipping() -> Any:
            loss = closure()
            self._clip(optimizer)
            return loss

        return closure if isinstance(optimizer, torch.optim.LBFGS) else clipping  # its search needs true gradients

    @torch.no_grad()
    def _clip(self, optimizer: Optimizer) -> None:
        listed = [one for group in optimizer.param_groups for one in group["params"]]
        trained = [one for one in listed if one.requires_grad and id(one) in self._parameters]
        if not trained:
            return
        entries, is_frozen = sum(one.numel() for one in trained), self.layers.is_frozen
        norm = gradient_norm(trained)
        if (scale := getattr(optimizer, "grad_scale", None)) is not None:  # a fused step unscales the gradients itself
            norm = norm / scale.to(norm.device)
        self._usual[entries] = usual = next_usual_norm(self._usual.get(entries), norm, is_frozen=is_frozen)
        if is_frozen:
            dense = [one for one in trained if one.grad is not None and not one.grad.is_sparse]
            nn.utils.clip_grads_with_norm_(dense, 1.0, excess_of(norm, usual))
