"""Gives a script's optimizer the gradient of SAM, if the script calls `optimizer.step(closure)`. Imports torch.

The closure runs twice: at the weights x, and at the worst point x + ε near them (`aggregation.steps.sam`). The
optimizer then moves x by the second gradient.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from peer.script.observer.optimizers import Closure, wrap_closures


class Ball(NamedTuple):
    """The parameters of `aggregation.steps.sam.SAM` that a script uses."""

    rho: float
    adaptive: bool


class SecondGradient:
    """Wraps the closure of each step of an optimizer of `model`, until `remove`."""

    def __init__(self, model: nn.Module, ball: Ball) -> None:
        self.ball = ball
        self.was_used = False
        self._model = model
        self._hook = wrap_closures(self._wrapped)

    def remove(self) -> None:
        self._hook.remove()

    def _wrapped(self, optimizer: torch.optim.Optimizer, closure: Closure) -> Closure:
        own = set(self._model.parameters())
        trained = [one for group in optimizer.param_groups for one in group["params"] if one in own]
        if not trained or isinstance(closure, _Twice) or isinstance(optimizer, torch.optim.LBFGS):
            return closure
        self.was_used = True
        return _Twice(closure, trained, list(self._model.buffers()), self.ball)


@dataclass
class _Twice:
    """A closure that leaves the gradient at x + ε, and returns the loss at x."""

    closure: Closure
    parameters: list[nn.Parameter]
    buffers: list[Tensor]
    ball: Ball

    def __call__(self) -> Any:
        accumulated = [None if one.grad is None else one.grad.clone() for one in self.parameters]
        loss = self.closure()
        moved = [one for one in self.parameters if one.grad is not None and not one.grad.is_sparse]
        statistics = [one for one in self.buffers if one.ndim <= 1]  # only the first pass may update them
        before = [one.detach().clone() for one in (*moved, *statistics)]
        try:
            self._climb(moved)
            torch.clear_autocast_cache()  # an outer block of autocast keeps its casts of the weights
            for parameter, gradient in zip(self.parameters, accumulated, strict=True):
                parameter.grad = gradient
            self.closure()
        finally:
            with torch.no_grad():
                for tensor, values in zip((*moved, *statistics), before, strict=True):
                    tensor.copy_(values)
            torch.clear_autocast_cache()
        return loss

    @torch.no_grad()
    def _climb(self, parameters: list[nn.Parameter]) -> None:
        gradients = [one.grad for one in parameters if one.grad is not None]
        if self.ball.adaptive:
            gradients = [one.abs() * gradient for one, gradient in zip(parameters, gradients, strict=True)]
        norms = [torch.linalg.vector_norm(one.float()) for one in gradients]
        if not norms:
            return
        norm = torch.linalg.vector_norm(torch.stack([one.to(norms[0].device) for one in norms]))
        factor = self.ball.rho / (norm + 1e-12)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            climb = gradient * factor.to(gradient.device)
            parameter.add_(climb * parameter.abs() if self.ball.adaptive else climb)
