"""Pre-aggregations: linear maps that are applied to all vectors of a neighbourhood before a robust rule."""

from abc import ABC, abstractmethod
from functools import lru_cache
from typing import Annotated, ClassVar

import msgspec

from aggregation import Component
from aggregation.errors import ConditionError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import SELF, Need, ids_with_self, ok_with_self, ranks
from aggregation.mixers.stats import Stats
from aggregation.neighbourhood import Ctx
from topology.parameters import Parameters
from topology.registry import Registry

# B nodes, K slots, M = K + 1 with the local vector first


class Premix(ABC):
    """A pure map z'_i = Σ_j A_ij z_j on the local vector and the slots. It sees only Gram matrices.

    So maps compose with each other and with any rule on the Gram matrix (mixer `premixed`) without building vectors.
    """

    keeps_slots: ClassVar[bool] = True
    """Whether z'_j keeps the weight and the id of the peer in slot j. If not, all outputs get the same weight."""

    needs: ClassVar[frozenset[Need]] = frozenset({"gram"})
    """The statistics that `matrix` reads. For the first map of a chain, "gram" is the most expensive."""

    @abstractmethod
    def matrix(self, s: Stats, ctx: Ctx) -> Tensor:
        """Return A, float64 [B, M, M]. `s` has the statistics in `needs`, and "gram" includes "norm".

        The first row is the local vector and sums to 1. Every other row sums to 1, or is zero if it gives no output.
        Columns of slots that are not ok are zero.
        """

    def require(self, num_vectors: int) -> int:
        """Return the number of outputs for `num_vectors` inputs, the local vector included.

        Raises `ConditionError` if that number violates the map's condition.
        """
        return num_vectors


class Shortening(Premix):
    """A map that clips every difference from the local vector to one radius. A subclass provides the radius."""

    needs: ClassVar[frozenset[Need]] = frozenset({"norm"})

    @abstractmethod
    def radius(self, length_BK: Tensor, ok_BK: Tensor) -> Tensor:
        """Return the radius, float64 [B, 1] or [B, K]. The length of a slot that is not ok is zero."""

    def shares(self, s: Stats) -> Tensor:
        """Return the share of each difference that remains, float64 [B, K]."""
        assert s.norm2 is not None
        length_BK = s.norm2.sqrt()
        return (self.radius(length_BK, s.meta.ok) / length_BK).nan_to_num_(1.0).clamp_max_(1.0)  # 0 / 0 is not clipped

    def matrix(self, s: Stats, ctx: Ctx) -> Tensor:
        ok_BK = s.meta.ok.double()
        share_BK = self.shares(s).mul_(ok_BK)
        matrix_BMM = torch.diag_embed(torch.nn.functional.pad(share_BK, (1, 0), value=1.0))
        torch.sub(ok_BK, share_BK, out=matrix_BMM[:, 1:, 0])
        return matrix_BMM


class Clipping(Shortening, Component):
    """Clip each vector to a distance of at most τ from the local vector.

        z'_j = x_i + min(1, τ / ‖z_j − x_i‖) (z_j − x_i)

    x_i is the local vector. It is the centre, because models have no other natural origin. Followed by `linear`, this
    is self-centred clipping. It bounds the effect of each vector on any rule, for any number of attackers, but it
    removes no vector. Cost: O(K²).
    Source: static clipping of gradients as in [Guerraoui, Gupta & Pinot 2024, Robust Machine Learning: Distributed
    Methods for Safe AI], here about the local model.
    """

    class Config(Parameters, frozen=True):
        tau: Annotated[float, msgspec.Meta(gt=0)] = 2.0
        """Radius around the local model, in units of the parameters. Larger: honest vectors pass unchanged, and so do
        attackers. Smaller: safer, slower agreement."""

    config: Config

    def radius(self, length_BK: Tensor, ok_BK: Tensor) -> Tensor:
        return torch.full_like(length_BK, self.config.tau)


class AdaptiveClipping(Shortening, Component):
    """Adaptive robust clipping: shorten the k longest differences to the length of the next longest.

        z'_j = x_i + min(1, C / ‖z_j − x_i‖) (z_j − x_i),   C the (k+1)-th longest,   k = ⌊2 f (n − f) / n⌋

    x_i is the local vector, and n counts it and the received vectors. For n < 2f+1, f is lowered to ⌊n/2⌋.
    Assumption: at most f of the n vectors are Byzantine, and n ≥ 2f+1. The following rule keeps its guarantee for the
    same f. Since k ≥ f, the f longest differences are always clipped, so honest vectors bound all lengths. Clipping
    alone removes no vector. Cost: O(K²).
    Source: [Allouah et al. 2025, Adaptive Gradient Clipping for Robust Federated Learning].
    """

    class Config(Parameters, frozen=True):
        f: Annotated[int, msgspec.Meta(ge=0)] = 1
        """Byzantine vectors to expect in a neighbourhood. Larger: clips more of them, honest ones among them. 0: clips
        nothing."""

    config: Config

    def require(self, num_vectors: int) -> int:
        if num_vectors < 2 * self.config.f + 1:
            raise ConditionError(f"arc needs n >= 2f+1; got n = {num_vectors}, f = {self.config.f}")
        return num_vectors

    def radius(self, length_BK: Tensor, ok_BK: Tensor) -> Tensor:
        length_BM = torch.nn.functional.pad(length_BK, (1, 0))
        k_B1 = _num_clipped(self.config.f, length_BM.shape[1], length_BM.device).take(ok_BK.sum(dim=1, keepdim=True))
        return length_BM.sort(dim=1, descending=True).values.gather(1, k_B1)


@lru_cache(maxsize=64)
def _num_clipped(f: int, most: int, device: torch.device) -> Tensor:
    """Return k, the number of differences that ARC clips, for n = 1 … `most` vectors."""
    lowered = [(n, min(f, n // 2)) for n in range(1, most + 1)]
    return torch.tensor([2 * f * (n - f) // n for n, f in lowered], device=device)


class Bucketing(Premix, Component):
    """Replace the vectors by the means of random buckets of s vectors.

        z'_b = 1/|G_b| Σ_{j ∈ G_b} z_j,   G_b = {π(bs + 1), …, π(bs + s)},   b = 0 … ⌈n/s⌉ − 1

    π is a random permutation of the n vectors, the local one included. It is drawn for each node and round, and does
    not depend on the order of the slots. The last bucket may be smaller. The bucket with the local vector becomes the
    new local vector, so self-centred rules start from it. All buckets get the same weight. Bucketing divides the
    variance by s, but f Byzantine vectors spoil up to f of the ⌈n/s⌉ buckets. So the following rule needs the same f
    for fewer vectors: f < n/(2s). Cost: O(K²).
    Source: [Karimireddy, He & Jaggi 2022, Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing].
    """

    class Config(Parameters, frozen=True):
        s: Annotated[int, msgspec.Meta(ge=1)] = 2
        """Vectors per bucket. Larger: less spread by honest differences, but each attacker spoils a larger share of the
        buckets. 1: only the order changes."""

    config: Config
    keeps_slots: ClassVar[bool] = False
    needs: ClassVar[frozenset[Need]] = frozenset()

    def require(self, num_vectors: int) -> int:
        return -(-num_vectors // self.config.s)

    def matrix(self, s: Stats, ctx: Ctx) -> Tensor:

        ok_BM = ok_with_self(s.meta)
        num_buckets_B1 = -(-ok_BM.sum(dim=1, keepdim=True) // self.config.s)
        bucket_BM = ranks(_draws(s, ctx), ids_with_self(s.meta)) // self.config.s
        bucket_BM = (bucket_BM - bucket_BM[:, :1]).remainder(num_buckets_B1).masked_fill(~ok_BM, SELF)
        member_BMM = bucket_BM[:, None, :] == torch.arange(ok_BM.shape[1], device=ok_BM.device)[:, None]
        return member_BMM / member_BMM.sum(dim=2, keepdim=True).clamp_min(1).double()


def _draws(s: Stats, ctx: Ctx) -> Tensor:
    """Return a random number per vector, float64 [B, M], infinite for slots that are not ok.

    A node's j-th number belongs to its j-th peer by id, so the order and the padding of slots do not matter.
    """

    ok_BM = ok_with_self(s.meta)
    num = ok_BM.shape[1]
    rows = [torch.rand(num, generator=ctx.rng(b, "bucketing"), dtype=torch.float64) for b in range(len(ok_BM))]
    draw_BM = torch.stack(rows).to(ok_BM.device) if rows else ok_BM.double()
    place_BM = ranks((~ok_BM).double(), ids_with_self(s.meta))
    return draw_BM.gather(1, place_BM).masked_fill(~ok_BM, torch.inf)


class NearestNeighbourMixing(Premix, Component):
    """Nearest-neighbour mixing: replace each vector by the mean of the n − f nearest vectors, itself included.

        z'_i = 1/q Σ_{j ∈ N_i} z_j,   q = max(1, n − f)

    n counts the local vector and the received ones, and all of them are replaced. N_i are the q vectors nearest to z_i.
    Ties go to the local vector, then to the smaller peer id. Assumption: at most f of the n vectors are Byzantine, and
    n ≥ 2f+1. A following rule with robustness κ then has robustness 8f/(n−f) · (1 + κ), which makes standard rules
    optimal for heterogeneous data. With n ≤ f+1 nothing changes. Cost: O(K² log K) after the Gram matrix.
    Source: [Allouah et al. 2023, Fixing by Mixing: A Recipe for Optimal Byzantine ML under Heterogeneity].
    """

    class Config(Parameters, frozen=True):
        f: Annotated[int, msgspec.Meta(ge=0)] = 1
        """Byzantine vectors to expect in a neighbourhood. Larger: safe against more of them, fewer vectors in each
        mean. Smaller than the truth: every mean holds an outlier."""

    config: Config

    def require(self, num_vectors: int) -> int:
        if num_vectors < 2 * self.config.f + 1:
            raise ConditionError(f"nnm needs n >= 2f+1; got n = {num_vectors}, f = {self.config.f}")
        return num_vectors

    def matrix(self, s: Stats, ctx: Ctx) -> Tensor:

        ok_BM = ok_with_self(s.meta)
        distance_BMM = s.distance2()
        torch.diagonal(distance_BMM, dim1=1, dim2=2).fill_(-1.0)  # itself first, also before its copies
        kept_B11 = (ok_BM.sum(dim=1) - self.config.f).clamp_min(1)[:, None, None]
        near_BMM = ranks(distance_BMM, ids_with_self(s.meta)[:, None, :]) < kept_B11
        return (near_BMM & ok_BM[:, :, None]) / kept_B11.double()


registry: Registry[Premix] = Registry(
    "pre-aggregation",
    "murmuration.premix",
    {
        "arc": "aggregation.mixers.premix:AdaptiveClipping",
        "bucketing": "aggregation.mixers.premix:Bucketing",
        "clipping": "aggregation.mixers.premix:Clipping",
        "nnm": "aggregation.mixers.premix:NearestNeighbourMixing",
    },
)
