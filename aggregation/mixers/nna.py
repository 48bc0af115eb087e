"""Nearest-neighbour averaging (NNA), the mixing rule of MoNNA."""

from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import CoefMixer, ranks
from aggregation.mixers.stats import Stats
from aggregation.neighbourhood import Ctx
from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, M = K + 1 with the local vector first

GATE = 2.0  # in distances of the farthest vector that NNA keeps


class NearestNeighbours(CoefMixer, Component):
    """Drop the f vectors farthest from the local one, and take the mean of the rest.

        x_i ← 1/q Σ_{j ∈ N_i} v_j,   q = max(1, m − f)

    m counts the local vector and the received ones. N_i are the q vectors nearest to x_i in Euclidean distance, always
    including x_i. Ties go to the smaller peer id. Mixing weights are not used. Comparative gradient elimination (CGE)
    is the same rule, since x_i is the origin of all differences. With m ≤ f+1 a node keeps its model.

    Assumption: at most f of the m vectors are Byzantine. A kept attacker displaces an honest vector that is at least as
    far away. So for every m, the result is no farther from x_i than the farthest honest vector. An honest majority
    among the kept vectors needs m ≥ 2f+1. (MoNNA waits for m = n − f of n peers, so it needs n ≥ 3f+1.) Unusual honest
    vectors, such as stale ones or those with rare classes, are dropped first.

    The `gate` is ours, and the paper's proof does not cover it. Let r be the distance of the farthest vector in N_i.
    Of the f other vectors, it drops only those beyond 2r. It clips the rest to the distance r, and adds them to the
    mean. The bound above still holds. Cost: O(K·W).
    Source: [Farhadkhani et al. 2023, Robust Collaborative Learning with Linear Gradient Overhead].
    """

    traits = frozenset({Trait.HAS_GATE})

    class Config(Parameters, frozen=True):
        f: Annotated[int, msgspec.Meta(ge=0)] = 1
        """Expected number of Byzantine vectors in a neighbourhood. Larger: resists more of them, but mixes fewer
        vectors. Too small: an outlier enters the mean."""
        neighbours_per_f: Annotated[int, msgspec.Meta(ge=0)] = 0
        """Lets f follow the swarm: f is at least the number of online neighbours, divided by this and rounded down. 3
        gives the largest f that MoNNA allows. 0: f is fixed."""
        gate: bool = False
        """Our addition to the paper's rule: clip the f farthest vectors, and drop only those that are very far. Honest
        sites with unusual data then count, but so do attackers that stay near."""

        def __post_init__(self) -> None:
            if self.neighbours_per_f == 1:
                raise BadParameterError("neighbours_per_f = 1 would drop all neighbours; write 2 or more")

    config: Config
    needs = frozenset({"norm"})

    @property
    def neighbours_to_protect(self) -> int:
        return 0 if self.config.f else self.config.neighbours_per_f

    def require(self, num_vectors: int) -> None:
        f = self.config.f
        self._demand(num_vectors >= 2 * f + 1, "n >= 2f+1", n=num_vectors, f=f)

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:

        assert s.norm2 is not None
        place_BK = ranks(s.norm2.masked_fill(~s.meta.ok, torch.inf), s.meta.ids)
        kept_B1 = (1 + s.meta.ok.sum(dim=1, keepdim=True) - self._f(ctx, place_BK.device)).clamp_min(1)
        is_near_BK = place_BK < kept_B1 - 1
        if self.config.gate and is_near_BK.any():
            return _gated(s.norm2.masked_fill(~s.meta.ok, torch.inf).double().sqrt(), is_near_BK)
        return is_near_BK / kept_B1.double()

    def _f(self, ctx: Ctx, device: torch.device) -> Tensor | int:
        """Return f, int64 [B, 1] if it follows the neighbours. Those count even if their models are late."""
        if not self.config.neighbours_per_f:
            return self.config.f
        return (ctx.neighbours[:, None].to(device) // self.config.neighbours_per_f).clamp_min(self.config.f)


def _gated(distance_BK: Tensor, is_near_BK: Tensor) -> Tensor:
    """Return the coefficients of the mean of the near vectors and the clipped ones. Empty slots are infinitely far."""
    radius_B1 = distance_BK.masked_fill(~is_near_BK, 0.0).amax(dim=1, keepdim=True)
    passes_BK = is_near_BK | (distance_BK < GATE * radius_B1)
    length_BK = (radius_B1 / distance_BK).where(distance_BK > radius_B1, 1.0)
    return length_BK * passes_BK / (1 + passes_BK.sum(dim=1, keepdim=True))
