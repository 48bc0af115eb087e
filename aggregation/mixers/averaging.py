"""Mixing rules that average: the weighted mean, and variants for partial messages and adapters."""

from aggregation import Component, vector_pool
from aggregation.errors import SpaceError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.mixers.base import CoefMixer, CoordMixer, FullMixer, Mixer
from aggregation.mixers.stats import Stats, require_finite, require_fitting
from aggregation.neighbourhood import Ctx, Neighbourhood, pieces
from aggregation.param_space import Segment
from aggregation.store import Store
from topology.traits import Trait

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

    traits = frozenset({Trait.TRUSTING, Trait.WEIGHTED, Trait.SYMMETRIC, Trait.LINEAR})

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        return s.meta.w


class ExactMean(Mixer):
    """The mean of `Linear` for models in half precision, with the same bits in any order and on any processor.

    The weights are rounded to multiples of 2^−24, and so are all float16 numbers. So float64 has the exact sum of
    entries up to 32. `method.changes` needs this (`aggregation.codecs.deltas`). The mean overwrites the local model.
    """

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:
        require_fitting(h)
        w_BK = h.meta.w.masked_fill(~h.meta.ok, 0.0)
        counts_BM = (torch.cat([(1.0 - w_BK.sum(dim=1, keepdim=True)).clamp_min(0.0), w_BK], dim=1) * 2**24).round()
        if kernels.exact_mean(h, counts_BM):
            return h.own
        for rows, columns in pieces(h, vector_pool.PIECE_ENTRIES):
            counts_MB1 = counts_BM[rows].T[:, :, None]
            sum_BC = counts_MB1[0] * h.own[rows, columns]
            for k, count_B1 in enumerate(counts_MB1[1:]):
                sum_BC += count_B1 * h.v.rows(rows).slot(k, columns, h.own.device).where(count_B1 > 0, 0.0)
            h.own[rows, columns] = sum_BC * counts_MB1.sum(dim=0).reciprocal()
        return h.own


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

    traits = frozenset({Trait.TRUSTING, Trait.WEIGHTED})

    def coord(self, z_MBC: Tensor, ok_MBC: Tensor, w_MB: Tensor, ctx: Ctx) -> Tensor:
        weight_MBC = w_MB[:, :, None].masked_fill(~ok_MBC, 0.0)
        total_BC = weight_MBC.sum(dim=0)
        share_MBC = weight_MBC / total_BC.masked_fill(total_BC == 0.0, 1.0)
        return (share_MBC.to(z_MBC.dtype) * z_MBC).sum(dim=0)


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

    traits = frozenset({Trait.TRUSTING, Trait.WEIGHTED})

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
