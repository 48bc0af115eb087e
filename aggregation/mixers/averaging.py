"""Mixing rules that average: the weighted mean, and variants for partial messages, variances and adapters."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Annotated, Any, Literal

import msgspec

from aggregation import Component
from aggregation.errors import SpaceError, build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import registry as mixers
from aggregation.mixers.base import CoefMixer, CoordMixer, FullMixer, combine
from aggregation.mixers.stats import Stats, require_finite, require_fitting
from aggregation.neighbourhood import Ctx, Neighbourhood
from aggregation.param_space import Segment
from aggregation.store import Store
from topology.errors import BadParameterError
from topology.parameters import Parameters

# B nodes, K slots, M = K + 1 with the local vector first, W width of the channel, C columns of a piece, R rank of an
# adapter, I inputs and O outputs of its layer, P and Q at most M·R


class Linear(CoefMixer, Component):
    """Take the weighted mean of the local model and the received models.

        x_i ← x_i + Σ_j w_ij (v_j − x_i)  =  (1 − Σ_j w_ij) x_i + Σ_j w_ij v_j

    w_ij are the mixing weights. The weight of a missing neighbour stays with the local model. If both ends of an edge
    miss each other, Metropolis weights stay symmetric and doubly stochastic, and the mean of all models is kept. If
    only one end misses the other, the mean drifts. Assumption: all peers are honest, because a single one can move the
    result arbitrarily (breakdown point 0). Cost: O(B·K·W).
    Source: [Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?].
    """

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        return s.meta.w


class CoverageMean(CoordMixer, Component):
    """Take the weighted mean of each coordinate over the local model and the messages that contain it.

        x_i[c] ← Σ_{m ∈ S_c} w_im v_m[c] / Σ_{m ∈ S_c} w_im,   S_c = {i} ∪ {j received : c ∈ cov_j}

    w_ij are the mixing weights, and w_ii = 1 − Σ_j w_ij. Use it for partitioned, subsampled and sparse models. `linear`
    leaves the weight of a missing entry with the local model, so sparse messages mix slowly. Here the senders of an
    entry share that weight. Complete messages give the same result as `linear`. A coordinate that no neighbour sent
    does not change. The mean of all models is not kept, because weights are renormalised. Assumption: all peers are
    honest (breakdown point 0). A single sender of a coordinate may have weight 1/2. Cost: O(B·K·W).
    Source: [Hegedűs, Danner & Jelasity 2021, Decentralized learning works: An empirical comparison of gossip learning
    and federated learning, subsampling and partitioned models].
    """

    def coord(self, z_MBC: Tensor, ok_MBC: Tensor, w_MB: Tensor, ctx: Ctx) -> Tensor:
        weight_MBC = w_MB[:, :, None].masked_fill(~ok_MBC, 0.0)
        total_BC = weight_MBC.sum(dim=0)
        share_MBC = weight_MBC / total_BC.masked_fill(total_BC == 0.0, 1.0)
        return (share_MBC.to(z_MBC.dtype) * z_MBC).sum(dim=0)


class VarianceCorrected(FullMixer):
    """Average, then rescale each weight tensor around its mean to the variance of the received tensors.

        b = c x_i + (1 − c) Σ_j p_j v_j,                      p_j = a_ij / Σ_k a_ik over the received
        σ*² = Σ_j p_j Var(v_j)
        x_i ← mean(b) + s (b − mean(b)),                      s = min(√(σ*² / Var(b)), h / ((1 − c) √(Σ_j p_j²)))
        x_i ← b + q (x_i − b)

    This rule is for peers that start from different initial models. The mean of n uncorrelated tensors of variance σ²
    has variance σ²/n. Signals then shrink from layer to layer, gradients vanish and learning stalls. If the models are
    correlated, s is near 1 and the correction is harmless.

    a_ij ≥ 0 are the coefficients of `rule`. With `linear` they are the mixing weights. With a robust rule such as
    `nna`, only the selected neighbours count. c is the local share, and q the strength. Mean and population variance
    are computed in float64, separately for each tensor with at least two axes. Buffers get b, and so do biases and
    norms unless `corrects` includes them. The target σ* depends only on the *received* tensors, so it follows their
    weight decay. A fused tensor (query, key and value) counts as one, so split it if its parts differ in scale.

    s is at most h times the scale for uncorrelated models, which is √n for uniform weights. So a huge, tiny or
    anticorrelated model cannot inflate the weights further. Any other defence is that of `rule`. A node that receives
    or selects nothing keeps x, and a constant tensor b is not rescaled. Missing entries count as the local ones.
    Cost: O(B·K·W) in two passes, memory for a piece, and the cost of `rule`.
    Source: [Tian, Al-Ars, Kitsak & Hofstee 2024, Vanishing Variance Problem in Fully Decentralized Neural-Network
    Systems, variance-corrected model averaging]; the upper bound of s is ours.
    """

    class Config(Parameters, frozen=True):
        rule: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "linear"})
        """Table with the `name` of a coefficient rule and its parameters. It selects and weighs the neighbours, and its
        share for the local model is ignored."""
        own_share: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.5
        """c, weight of the local model in the average. Larger: slower mixing, but more local progress is kept. 0:
        average only the neighbours."""
        strength: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
        """q, part of the correction that is applied. Smaller: weights shrink a little in each round while models are
        uncorrelated. 1: the whole."""
        headroom: Annotated[float, msgspec.Meta(ge=1, le=10)] = 1.0
        """h, largest scale in units of that of uncorrelated models. Larger: exact also where models happen to be
        anticorrelated (small tensors), more room for an attacker."""
        corrects: Literal["kernels", "parameters"] = "kernels"
        """Which tensors get their variance back. kernels: those of two or more axes. parameters: biases and norms, too,
        as in the authors' code for PyTorch."""

        def __post_init__(self) -> None:

            check_nested(mixers, self.rule)
            if not issubclass(mixers.piece(self.rule["name"]), CoefMixer):
                raise BadParameterError(f"rule must be a mixer by coefficients, got {self.rule['name']!r}")

    partial = True

    chunk_entries: int = 1 << 17
    """Entries (B·C) of a piece. Changes speed, not results."""

    def __init__(self, config: Config) -> None:

        self.config = config
        rule = build_nested(mixers, config.rule)
        assert isinstance(rule, CoefMixer)
        self._rule = rule

    def require(self, num_vectors: int) -> None:
        self._rule.require(num_vectors)

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:

        require_fitting(h)
        a_BK = self._rule.coefficients(h, ctx).masked_fill(~h.meta.ok, 0.0).clamp_min(0.0).double()
        share_BK = a_BK / a_BK.sum(dim=1, keepdim=True).clamp_min(1e-300)
        weight_BK = (1.0 - self.config.own_share) * share_BK
        if ctx.on_weights is not None:
            ctx.on_weights(weight_BK)
        out_BW = combine(h, weight_BK, self.chunk_entries)
        space = ctx.space
        for segment in space.kernels if self.config.corrects == "kernels" else space.spread:
            self._correct(out_BW[:, segment.span], h.columns(segment.span), share_BK.to(out_BW.device))
        return out_BW

    def _correct(self, b_BC: Tensor, h: Neighbourhood, share_BK: Tensor) -> None:
        """Scale one tensor b about its mean, in place."""
        mean_B, var_B = self._moments(lambda piece: b_BC[:, piece], b_BC)
        excess_B = torch.zeros_like(var_B)
        for k in range(h.shape[1]):
            _, received_B = self._moments(functools.partial(_slot, h, k), b_BC)
            # Subtract first, so that identical models give exactly 0 and a scale of exactly 1.
            excess_B += torch.where(share_BK[:, k] > 0, share_BK[:, k] * (received_B - var_B), 0.0)
        limit_B = self.config.headroom / ((1.0 - self.config.own_share) * share_BK.square().sum(dim=1).sqrt())
        ratio_B = 1.0 + torch.where(var_B > 0, excess_B / var_B, 0.0)
        scale_B = ratio_B.clamp_min(0.0).sqrt().minimum(limit_B)
        stretch_B1 = (self.config.strength * (scale_B - 1.0))[:, None]
        for piece in self._chunks(b_BC):
            wide_BC = b_BC[:, piece].to(torch.float64)
            b_BC[:, piece] = wide_BC + stretch_B1 * (wide_BC - mean_B[:, None])

    def _moments(self, read: Callable[[slice], Tensor], like_BC: Tensor) -> tuple[Tensor, Tensor]:
        """Return mean and population variance over the columns, float64 [B] each, from one pass over pieces."""
        num_seen = 0
        mean_B = m2_B = like_BC.new_zeros(len(like_BC), dtype=torch.float64)
        for piece in self._chunks(like_BC):
            z_BC = read(piece).to(torch.float64)
            num_new = z_BC.shape[1]
            new_mean_B = z_BC.mean(dim=1)
            apart_B = new_mean_B - mean_B
            num_both = num_seen + num_new
            mean_B = mean_B + apart_B * (num_new / num_both)
            m2_B = m2_B + (z_BC - new_mean_B[:, None]).square().sum(dim=1)
            m2_B = m2_B + apart_B.square() * (num_seen * num_new / num_both)
            num_seen = num_both
        return mean_B, m2_B / num_seen

    def _chunks(self, like_BC: Tensor) -> list[slice]:
        b, width = like_BC.shape
        columns = max(1, self.chunk_entries // max(1, b))
        return [slice(start, min(start + columns, width)) for start in range(0, width, columns)]


def _slot(h: Neighbourhood, k: int, piece: slice) -> Tensor:
    """Return slot k at `piece`, with local values for missing entries. Slots that are not ok are not masked."""
    v_BC = h.v.slot(k, piece, h.own.device)
    return v_BC if h.cov is None else v_BC.where(h.cov[:, k, piece].to(v_BC.device), h.own[:, piece])


FLOOR = 1e-6
"""Smallest singular value of A, relative to its largest. B is multiplied by the inverse."""
MIN_LEFT = 0.5
"""Share of each singular value of the local A that is kept even if the averaged adapters are unrelated."""
FILL = 1e-7
"""Weight, relative to P, with which the mean A fills rows that P leaves undetermined. Below float32 precision."""


class LoraSvd(FullMixer, Component):
    """Average the products B A of low-rank adapters, and keep the best product of the same rank.

        P = Σ_m w_m B_m A_m,                  m = i (w_ii = 1 − Σ_j w_ij) and the received
        x_i ← (B, A)  with  B A = P_r,         P_r = argmin ‖P − Q‖_F over Q of rank r   (Eckart–Young: truncated SVD)
        Ā = Σ_m w_m R_m A_m,  B̄ = Σ_m w_m B_m R_mᵀ,      R_m = argmin ‖R A_m − A_i‖_F over rotations R
        A = t A',  B = B' / t,  A' = (Ā V) Vᵀ,  B' = P V (Ā V)⁻¹,         t² = ‖B'‖ ‖Ā‖ / (‖A'‖ ‖B̄‖)

    The product of the mean factors is not the mean of the products, because the cross terms B_m A_n of unrelated
    adapters are noise. V [I, r] are the leading right singular vectors of P. P_r determines its factors only up to (B
    G⁻¹, G A). So A is chosen near the mean of all A, each rotated towards the local one first, and t splits the
    remaining scale between both factors. With a common A this is the plain mean, and identical adapters do not change.
    (Keeping the norm of the local A would inflate it in every round. With t = 1 it would shrink while B grows. Both
    diverge.)

    Singular values of Ā V are raised to at least half of those of A_i, so that unrelated A do not cancel. If P has a
    lower rank than r (adapters start with B = 0), the remaining rows come from Ā. Other tensors are averaged with the
    same weights. A model without adapters raises `SpaceError`. Partial messages are ignored, and a node that receives
    nothing keeps x. Assumption: all peers are honest (breakdown point 0). Cost: O(B ((I + O)(n r)² + (n r)³)) for n
    adapters A [r, I], B [O, r] of a layer. The full matrix P is never built.
    Source: [Lee et al. 2025, FedSVD: Adaptive Orthogonalization for Private Federated Learning with LoRA], the SVD of
    the mean product; decentralized, at every mixing, and the choice of factors is ours.
    """

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:

        if not ctx.space.adapters:
            raise SpaceError("lora-svd needs adapters: segments of kind lora_a and lora_b")
        h = self.usable(h)
        out_BW = Linear(Linear.Config())(h, ctx, st)
        w_BK = h.meta.w.masked_fill(~h.meta.ok, 0.0).to(h.own.device)
        w_BM = torch.cat([1.0 - w_BK.sum(dim=1, keepdim=True), w_BK], dim=1)
        for a, b in ctx.space.adapters:
            a_BMRI, b_BMOR = _stack(h, a), _stack(h, b)
            if not bool(a_BMRI.isfinite().all() & b_BMOR.isfinite().all()):
                require_finite(h)
            agree_B = (a_BMRI == a_BMRI[:, :1]).flatten(1).all(1) & (b_BMOR == b_BMOR[:, :1]).flatten(1).all(1)
            for segment, mixed in zip((a, b), _average(a_BMRI, b_BMOR, w_BM), strict=True):
                fresh_BC = mixed.flatten(1).to(out_BW.dtype)
                out_BW[:, segment.span] = torch.where(agree_B[:, None], h.own[:, segment.span], fresh_BC)
        return out_BW


def _stack(h: Neighbourhood, segment: Segment) -> Tensor:
    """Return one factor of all adapters, float64 [B, M, *shape]. The local one is first and also fills empty slots."""
    own_BC = h.own[:, segment.span]
    ok_BK = h.meta.ok.to(own_BC.device)
    received = [h.v.slot(k, segment.span, own_BC.device).where(ok_BK[:, k, None], own_BC) for k in range(h.shape[1])]
    stack_BMC = torch.stack([own_BC, *received], dim=1).to(torch.float64)
    return stack_BMC.reshape(*stack_BMC.shape[:2], *segment.shape)


def _average(a_BMRI: Tensor, b_BMOR: Tensor, w_BM: Tensor) -> tuple[Tensor, Tensor]:
    """Return A [B, R, I] and B [B, O, R] of the truncated average."""
    # P = L C Nᵀ: orthonormal L [O, P] and N [I, P] span all columns and rows, the core C [P, P] is small
    n_BIP, rows_BPQ = torch.linalg.qr(a_BMRI.flatten(1, 2).transpose(1, 2))
    weighted_BMOR = b_BMOR * w_BM[:, :, None, None]
    l_BOP, columns_BPQ = torch.linalg.qr(weighted_BMOR.permute(0, 2, 1, 3).flatten(2))
    core_BPQ = columns_BPQ @ rows_BPQ.transpose(1, 2)

    # each A in the basis N, rotated towards the local A; B gets the inverse rotation
    a_BMRQ = rows_BPQ.transpose(1, 2).reshape(*a_BMRI.shape[:3], rows_BPQ.shape[1])
    u_BMRR, _, wt_BMRR = torch.linalg.svd(a_BMRQ[:, :1] @ a_BMRQ.transpose(2, 3))
    turn_BMRR = u_BMRR @ wt_BMRR
    mean_BRQ = (w_BM[:, :, None, None] * (turn_BMRR @ a_BMRQ)).sum(dim=1)
    mean_b_BOR = (weighted_BMOR @ turn_BMRR.transpose(2, 3)).sum(dim=1)

    v_BQR = _leading_rows(core_BPQ, mean_BRQ)
    u_BRR, s_BR, wt_BRR = torch.linalg.svd(mean_BRQ @ v_BQR)
    s_BR = s_BR.maximum(MIN_LEFT * torch.linalg.svdvals(a_BMRQ[:, 0]))
    s_BR = s_BR.maximum(torch.where(s_BR[:, :1] > 0, FLOOR * s_BR[:, :1], 1.0))
    a_BRI = (u_BRR * s_BR[:, None]) @ wt_BRR @ (n_BIP @ v_BQR).transpose(1, 2)
    b_BOR = l_BOP @ (core_BPQ @ v_BQR) @ wt_BRR.transpose(1, 2) @ (u_BRR / s_BR[:, None]).transpose(1, 2)
    balance_B11 = _balance(a_BRI, b_BOR, mean_BRQ, mean_b_BOR)
    return a_BRI * balance_B11, b_BOR / balance_B11


def _balance(a_BRI: Tensor, b_BOR: Tensor, mean_a_BRQ: Tensor, mean_b_BOR: Tensor) -> Tensor:
    """Return t, [B, 1, 1], such that ‖t A‖ and ‖B / t‖ have the same ratio as the norms of the mean factors."""
    lengths = (torch.linalg.matrix_norm(z)[:, None, None] for z in (a_BRI, b_BOR, mean_a_BRQ, mean_b_BOR))
    a_B11, b_B11, mean_a_B11, mean_b_B11 = lengths
    above_B11, below_B11 = b_B11 * mean_a_B11, a_B11 * mean_b_B11
    return torch.where((above_B11 > 0) & (below_B11 > 0), (above_B11 / below_B11).sqrt(), 1.0)


def _leading_rows(core_BPQ: Tensor, mean_BRQ: Tensor) -> Tensor:
    """Return the leading right singular vectors of the core, [B, Q, R]. Rows of the mean A fill up a lower rank."""
    size_B11 = torch.linalg.matrix_norm(core_BPQ)[:, None, None]
    mean_size_B11 = torch.linalg.matrix_norm(mean_BRQ)[:, None, None].clamp_min(1e-300)
    fill_BRQ = mean_BRQ / mean_size_B11 * torch.where(size_B11 > 0, FILL * size_B11, 1.0)
    vt_BQQ: Tensor = torch.linalg.svd(torch.cat([core_BPQ, fill_BRQ], dim=1), full_matrices=False).Vh
    return vt_BQQ[:, : mean_BRQ.shape[1]].transpose(1, 2)
