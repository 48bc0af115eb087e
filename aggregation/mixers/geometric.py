"""Robust mixing rules based on distances and directions: clipping, BALANCE, geometric median and flag aggregation."""

from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import CoefMixer, ids_with_self, ok_with_self, ranks
from aggregation.mixers.stats import Stats
from aggregation.neighbourhood import Ctx
from topology.parameters import Parameters

# B nodes, K slots, M = K + 1 with the local vector first, R dimensions of the subspace


class SelfCentredClipping(CoefMixer, Component):
    """Average with the given weights after shortening every difference to at most τ.

        x_i ← x_i + Σ_j w_ij min(1, τ_i / ‖v_j − x_i‖) (v_j − x_i)

    w_ij are the mixing weights, as in `linear`. τ_i is `tau`. With tau = 0 it adapts to the k received models: it is
    the distance of rank ⌈quantile · (k − f)⌉, so the f longest differences are always clipped. (Discounting only the
    longest one, a common heuristic, fails against two attackers.) With k ≤ f and an adaptive τ, the node keeps its
    model.

    No message moves the result by more than w_ij τ_i. Let δ_i = Σ_{j bad} w_ij, σ_i² = Σ_{j good} w_ij ‖x_j − x_i‖² and
    τ_i = σ_i/√δ_i. Then the result is within 2√δ_i σ_i of the average of the good models. So honest nodes converge if δ
    is small relative to the squared spectral gap. Cost: O(K·W).
    Source: [He, Karimireddy & Jaggi 2022, Byzantine-Robust Decentralized Learning via ClippedGossip].
    """

    class Config(Parameters, frozen=True):
        tau: Annotated[float, msgspec.Meta(ge=0)] = 0.0
        """Fixed radius, in units of the parameters. 0: adapt it to the received distances. Larger: faster mixing, more
        influence for an attacker. Smaller: safer, slower agreement."""
        f: Annotated[int, msgspec.Meta(ge=0)] = 1
        """Expected number of Byzantine neighbours. The adaptive radius ignores this many of the longest distances.
        Larger: safer, slower agreement, and no mixing with k <= f models."""
        quantile: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.5
        """Which of the k - f shortest distances is the adaptive radius; 1: the longest of them. Larger: faster mixing,
        more pull for an attacker who stays just inside. Smaller: safer."""

    config: Config
    needs = frozenset({"norm"})

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        assert s.norm2 is not None
        distance_BK = s.norm2.sqrt()
        radius_B1 = self._radius(distance_BK, s.meta.ok) if self.config.tau == 0 else self.config.tau
        return s.meta.w * (radius_B1 / distance_BK.masked_fill(distance_BK == 0, 1.0)).clamp_max(1.0)

    def _radius(self, distance_BK: Tensor, ok_BK: Tensor) -> Tensor:
        trusted_B1 = ok_BK.sum(dim=1, keepdim=True) - self.config.f
        rank_B1 = (self.config.quantile * trusted_B1 - 1e-9).ceil().long().clamp_min(1)
        if not ok_BK.shape[1]:
            return distance_BK
        ascending_BK = distance_BK.masked_fill(~ok_BK, torch.inf).sort(dim=1).values
        return ascending_BK.gather(1, rank_B1 - 1).masked_fill(trusted_B1 < 1, 0.0)


class Balance(CoefMixer, Component):
    """Average with the neighbours whose distance from the local model is below a shrinking share of its norm.

        x_i ← α x_i + (1 − α) 1/|A_i| Σ_{j ∈ A_i} v_j,   A_i = {j : ‖v_j − x_i‖ ≤ γ exp(−κ t/T) ‖x_i‖}

    t/T is the completed share of the run. If the number of rounds is unknown, t/T is 0 and the threshold stays at
    γ‖x_i‖. Mixing weights are not used, and all accepted models count the same. The rule is not translation invariant,
    because it uses the norm of the local model. It assumes no bound on the number of attackers: accepted models move
    the result by at most (1 − α) γ‖x_i‖. If none is accepted, for example because the threshold is below the honest
    spread, the node keeps its model. Cost: O(K·W).
    Source: [Fang et al. 2024, Byzantine-Robust Decentralized Federated Learning].
    """

    class Config(Parameters, frozen=True):
        gamma: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 0.3
        """Largest accepted difference at the start, as a share of the local model's norm. Larger: accepts more peers
        and more of an attack. Too small: every peer trains alone."""
        kappa: Annotated[float, msgspec.Meta(ge=0, le=1000)] = 1.0
        """How fast the threshold shrinks: it ends at exp(-kappa) times its start. Larger: safer late in the run, but
        may reject honest peers. 0: constant."""
        alpha: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.5
        """Weight of the local model against the mean of the accepted ones. Larger: slower agreement, less influence for
        an accepted attacker."""

    config: Config
    needs = frozenset({"norm", "own_norm"})

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        assert s.norm2 is not None
        assert s.own_norm2 is not None
        c = self.config
        threshold2_B = c.gamma**2 * s.own_norm2
        if ctx.frac is not None:
            threshold2_B = threshold2_B * (-2 * c.kappa * ctx.frac.to(threshold2_B.device)).exp()
        accepted_BK = s.meta.ok & (s.norm2 <= threshold2_B[:, None])
        return (1 - c.alpha) / accepted_BK.sum(dim=1, keepdim=True).clamp_min(1).double() * accepted_BK


class GeometricMedian(CoefMixer, Component):
    """Take the geometric median: the point with the least sum of distances to all vectors.

        x_i ← argmin_z Σ_j ‖z − v_j‖,   iterated: z ← Σ_j b_j v_j / Σ_j b_j,   b_j = 1 / max(‖z − v_j‖, ν)

    j runs over the n vectors, the local one included. Mixing weights are not used. ν keeps b finite if z equals a
    vector. z is always a combination Σ_j a_j v_j, and ‖z − v_j‖² = aᵀGa − 2(Ga)_j + G_jj. So a smoothed Weiszfeld
    iteration is one product with the Gram matrix G. It starts from the mean of the ⌊n/2⌋+1 vectors nearest to the
    medoid, which the honest vectors already bound. From the plain mean, the pull of a far outlier would shrink only by
    the factor f/(n − f) per iteration.

    The breakdown point is 1/2. With f Byzantine vectors and n ≥ 2f+1, the exact median is within 2(n−f)/(n−2f) · max_j
    ‖v_j − c‖ (j honest) of every point c. With n = 2 the result is the midpoint. Cost: O(K²·W), and O(K²) per
    iteration.
    Source: [Pillutla, Kakade & Harchaoui 2022, Robust Aggregation for Federated Learning].
    """

    class Config(Parameters, frozen=True):
        iterations: Annotated[int, msgspec.Meta(ge=0, le=10_000)] = 8
        """Weiszfeld iterations. Larger: closer to the exact median, at next to no cost. Few are enough: the start is
        robust already."""
        nu: Annotated[float, msgspec.Meta(ge=1e-30, le=1e30)] = 1e-6
        """Smallest distance that counts, in units of the parameters. Larger: smoother, towards the mean of all that
        lies within it. Smaller: closer to the exact median."""

    config: Config
    needs = frozenset({"gram"})

    @property
    def neighbours_to_protect(self) -> int:
        return 2

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:

        assert s.gram is not None
        ok_BM = ok_with_self(s.meta)
        square_BM = torch.diagonal(s.gram, dim1=1, dim2=2)
        a_BM = _central_half(s)
        for _ in range(self.config.iterations):
            ga_BM = (s.gram @ a_BM[:, :, None])[:, :, 0]
            distance2_BM = (a_BM * ga_BM).sum(dim=1, keepdim=True) - 2 * ga_BM + square_BM
            a_BM = 1.0 / distance2_BM.clamp_min(self.config.nu**2).sqrt()
            a_BM.masked_fill_(~ok_BM, 0.0)
            a_BM /= a_BM.sum(dim=1, keepdim=True)
        return a_BM[:, 1:]


def _central_half(s: Stats) -> Tensor:
    """Return the uniform mean of the ⌊n/2⌋+1 vectors nearest to the medoid, as coefficients [B, M]."""

    ok_BM, ids_BM = ok_with_self(s.meta), ids_with_self(s.meta)
    distance_BMM = s.distance2().sqrt()
    sum_BM = distance_BMM.masked_fill(~ok_BM[:, None, :], 0.0).sum(dim=2)
    medoid_B = ranks(sum_BM.masked_fill(~ok_BM, float("inf")), ids_BM).argmin(dim=1)
    from_medoid_BM = distance_BMM.gather(1, medoid_B[:, None, None].expand(-1, 1, ok_BM.shape[1]))[:, 0]
    half_B1 = ok_BM.sum(dim=1, keepdim=True) // 2 + 1
    return (ranks(from_medoid_BM, ids_BM) < half_B1) / half_B1.double()


SMOOTHING = 1e-7
"""The ε that keeps the weights ω finite, as in the reference implementation."""


class Flag(CoefMixer, Component):
    """Flag aggregation: move along the neighbours' directions, projected onto the subspace that fits most of them.

        x_i ← x_i + m_i/(k+1) · 1/r · Y Yᵀ Σ_j û_j,   û_j = (v_j − x_i) / ‖v_j − x_i‖
        Y ← top r left singular vectors of [ω_j û_j | λ/(p(p−1)) ω_jl (û_j − û_l), j ≠ l]
        ω_j ← (|1 − ‖Yᵀû_j‖²| + ε)^(−1/4),   ω_jl ← (|1 − ‖Yᵀ(û_j − û_l)‖²| + ε)^(−1/4)

    j and l run over the k received models, and p of these differ from the local model. The others have no direction and
    add nothing. Y [W, r] is fitted by reweighted least squares, starting from ω = 1. m_i is the median of ‖v_j − x_i‖,
    and gives the unit vectors a length again. The columns are û L, where L Lᵀ is the k×k matrix of the weights: ω² on
    the diagonal plus a Laplacian of the pairs. With the cosines C and Lᵀ C L = V Λ Vᵀ, Y = û L V Λ^(−1/2), so only k×k
    matrices are factorised. Mixing weights are not used.

    Assumption: most of the k differences are honest and share a direction. Lengths do not matter, so the result is
    within m_i of x_i. r = 1 is the most robust, because a larger r lets attackers occupy dimensions. A node that
    receives nothing keeps its model. Cost: O(K²·W), and O(K³) per iteration.
    Source: [Almasi, Mishra, Vamanan & Ravi 2024, Flag Aggregator: Scalable Distributed Training under Failures and
    Augmented Losses using Convex Optimization].
    """

    class Config(Parameters, frozen=True):
        r: Annotated[int, msgspec.Meta(ge=1)] = 1
        """Dimensions of the subspace. Larger: keeps more of the neighbours' differences, and more of an attack. 1 is
        the most robust."""
        iterations: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 5
        """Rounds of fitting and reweighting. Larger: closer to the robust fit, O(K^3) each. 1: the plain leading
        singular vectors."""
        pairwise: Annotated[float, msgspec.Meta(ge=0, le=1000)] = 0.0
        """Lambda, weight of the differences between neighbours in the fit. Larger: the subspace also spans their
        disagreement. 0: only the directions themselves."""

    config: Config
    needs = frozenset({"gram"})

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        """Return m/(k+1)/r · c_j/‖u_j‖, where Y Yᵀ Σ û_j = Σ c_j û_j."""
        assert s.gram is not None
        length_BK = torch.diagonal(s.gram, dim1=1, dim2=2)[:, 1:].sqrt()
        if not length_BK.shape[1]:
            return length_BK
        per_length_BK = 1.0 / length_BK.masked_fill(length_BK == 0, torch.inf)
        cosine_BKK = s.gram[:, 1:, 1:] * per_length_BK[:, :, None] * per_length_BK[:, None, :]
        num_B1 = s.meta.ok.sum(dim=1, keepdim=True)
        ascending_BK = length_BK.masked_fill(~s.meta.ok, torch.inf).sort(dim=1).values
        median_B1 = ascending_BK.gather(1, (num_B1 - 1).clamp_min(0) // 2).masked_fill(num_B1 == 0, 0.0)
        scale_B1 = median_B1 / (num_B1 + 1) / self.config.r
        return scale_B1 * self._projected_sum(cosine_BKK) * per_length_BK

    def _projected_sum(self, cosine_BKK: Tensor) -> Tensor:
        """Return c [B, K] with Y Yᵀ Σ_j û_j = Σ_j c_j û_j for the fitted Y."""
        factor_BKK = self._factor(cosine_BKK, None)
        for iteration in range(self.config.iterations):
            value_BK, vector_BKK = torch.linalg.eigh(factor_BKK.transpose(1, 2) @ cosine_BKK @ factor_BKK)
            value_BR, vector_BKR = value_BK[:, -self.config.r :], vector_BKK[:, :, -self.config.r :]
            beyond_BR = value_BR <= 1e-12 * value_BR[:, -1:]  # r beyond the rank: there is no such dimension
            per_root_BR = 1.0 / value_BR.masked_fill(beyond_BR, torch.inf).sqrt()
            basis_BKR = factor_BKK @ vector_BKR * per_root_BR[:, None, :]
            inner_BRK = basis_BKR.transpose(1, 2) @ cosine_BKK
            if iteration + 1 < self.config.iterations:
                factor_BKK = self._factor(cosine_BKK, inner_BRK)
        return torch.matmul(basis_BKR, inner_BRK.sum(dim=2, keepdim=True))[:, :, 0]

    def _factor(self, cosine_BKK: Tensor, inner_BRK: Tensor | None) -> Tensor:
        """Return L [B, K, K] with L Lᵀ the matrix of all weights, given Yᵀû. With None, all ω are 1."""
        if inner_BRK is None:
            inner_BRK = cosine_BKK.new_zeros(len(cosine_BKK), 1, cosine_BKK.shape[1])
        weight2_BK = _weight2(inner_BRK.square().sum(dim=1))
        if self.config.pairwise == 0:
            return torch.diag_embed(weight2_BK.sqrt())
        directed_BK = torch.diagonal(cosine_BKK, dim1=1, dim2=2) > 0
        num_B11 = directed_BK.sum(dim=1)[:, None, None].double()
        difference_BRKK = inner_BRK[:, :, :, None] - inner_BRK[:, :, None, :]
        between2_BKK = _weight2(difference_BRKK.square().sum(dim=1))
        between2_BKK *= (self.config.pairwise / (num_B11 * (num_B11 - 1)).clamp_min(1)) ** 2
        between2_BKK.masked_fill_(~(directed_BK[:, :, None] & directed_BK[:, None, :]), 0.0)
        laplacian_BKK = torch.diag_embed(between2_BKK.sum(dim=2)) - between2_BKK
        factor: Tensor = torch.linalg.cholesky(torch.diag_embed(weight2_BK) + 2 * laplacian_BKK)  # pairs come twice
        return factor


def _weight2(inside: Tensor) -> Tensor:
    """Return ω² of a column whose projection onto the subspace has the squared length `inside`."""
    return ((1.0 - inside).abs() + SMOOTHING) ** -0.5
