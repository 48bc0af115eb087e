"""Nearest-neighbour averaging (NNA), the mixing rule of MoNNA."""

from __future__ import annotations

from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import CoefMixer, ranks
from aggregation.mixers.stats import Stats
from aggregation.neighbourhood import Ctx
from topology.errors import BadParameterError
from topology.parameters import Parameters

# B nodes, K slots, M = K + 1 with the local vector first


class NearestNeighbours(CoefMixer, Component):
    """Drop the f vectors farthest from the local one, and take the mean of the rest.

        x_i ← 1/q Σ_{j ∈ N_i} v_j,   q = max(1, m − f)

    m counts the local vector and the received ones. N_i are the q vectors nearest to x_i in Euclidean distance, always
    including x_i. Ties go to the smaller peer id. Mixing weights are not used. Comparative gradient elimination (CGE)
    is the same rule, since x_i is the origin of all differences. With m ≤ f+1 a node keeps its model.

    Assumption: at most f of the m vectors are Byzantine. A kept attacker displaces an honest vector that is at least as
    far away. So for every m, the result is no farther from x_i than the farthest honest vector. An honest majority
    among the kept vectors needs m ≥ 2f+1. (MoNNA waits for m = n − f of n peers, so it needs n ≥ 3f+1.) Unusual honest
    vectors, such as stale ones or those with rare classes, are dropped first. Cost: O(K·W).
    Source: [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient Overhead].
    """

    class Config(Parameters, frozen=True):
        f: Annotated[int, msgspec.Meta(ge=0)] = 1
        """Expected number of Byzantine vectors in a neighbourhood. Larger: resists more of them, but mixes fewer
        vectors. Too small: an outlier enters the mean."""
        neighbours_per_f: Annotated[int, msgspec.Meta(ge=0)] = 0
        """Lets f follow the swarm: f is at least the number of online neighbours, divided by this and rounded down. 3
        gives the largest f that MoNNA allows. 0: f is fixed."""

        def __post_init__(self) -> None:
            if self.neighbours_per_f == 1:
                raise BadParameterError("neighbours_per_f = 1 would drop all neighbours; write 2 or more")

    config: Config
    needs = frozenset({"norm"})

    def require(self, num_vectors: int) -> None:
        f = self.config.f
        self._demand(num_vectors >= 2 * f + 1, "n >= 2f+1", n=num_vectors, f=f)

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:

        assert s.norm2 is not None
        place_BK = ranks(s.norm2.masked_fill(~s.meta.ok, torch.inf), s.meta.ids)
        kept_B1 = (1 + s.meta.ok.sum(dim=1, keepdim=True) - self._f(ctx, place_BK.device)).clamp_min(1)
        return (place_BK < kept_B1 - 1) / kept_B1.double()

    def _f(self, ctx: Ctx, device: torch.device) -> Tensor | int:
        """Return f, int64 [B, 1] if it follows the neighbours. Those count even if their models are late."""
        if not self.config.neighbours_per_f:
            return self.config.f
        return (ctx.neighbours[:, None].to(device) // self.config.neighbours_per_f).clamp_min(self.config.f)
