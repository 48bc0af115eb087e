"""The interface of outer optimizers.

A peer keeps an anchor φ, its model after the previous round. Local steps and mixing lead from φ to x. The progress
D̄ = x − φ is a negative pseudo-gradient, which the outer optimizer may smooth, scale or delay:

    φ ← φ + step(D̄),   x ← φ

It works after any algorithm and any mixing rule, robust ones included. On a complete graph it is the server optimizer
of federated learning. `aggregation.method` keeps φ as "outer.phi" in the store.
"""

from abc import ABC, abstractmethod
from typing import Protocol

from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.store import Store

# B nodes, D entries of the model


class Outer(Protocol):
    """An optimizer over the progress of rounds, with all its state in the Store. `moments` is as in `LocalStep`."""

    def step(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        """Return the change of the anchor, [B, D] float32, for the progress `D` [B, D] of this round."""


def row_norms(v_BD: Tensor, space: ParamSpace) -> Tensor:
    """Return the norm of each row without running statistics, float64 [B]."""
    parts = [torch.linalg.vector_norm(v_BD[:, span], dim=1, dtype=torch.float64) for span in space.parameters]
    return torch.stack(parts).square().sum(dim=0).sqrt()


class TrainedOuter(ABC):
    """The base of the built-in outer optimizers. It applies the progress of buffers unchanged.

    Momentum or per-coordinate step sizes could push a running variance below zero, and its square root would be NaN.
    """

    @abstractmethod
    def increment(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        """Return the change of the anchor, [B, D], as a new tensor. Its values at buffers are ignored."""

    def step(self, st: Store, D: Tensor, ctx: Ctx) -> Tensor:
        add_BD = self.increment(st, D, ctx)
        for span in ctx.space.spans("buffer"):
            add_BD[:, span] = D[:, span]
        return add_BD
