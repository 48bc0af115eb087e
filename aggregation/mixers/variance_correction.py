"""Variance-corrected averaging, which keeps the scale of models that started differently."""

import functools
from collections.abc import Callable
from typing import Annotated, Any, Literal

import msgspec

from aggregation.errors import build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import registry as mixers
from aggregation.mixers.base import CoefMixer, FullMixer, combine
from aggregation.mixers.stats import require_fitting
from aggregation.neighbourhood import Ctx, Neighbourhood
from aggregation.store import Store
from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, M = K + 1 with the local vector first, W width of the channel, C columns of a piece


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

    traits = frozenset({Trait.WRAPS_RULE})

    class Config(Parameters, frozen=True):
        rule: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": "linear"})
        """Table with the `name` of a coefficient rule and its parameters. It selects and weighs the neighbours, and its
        share for the local model is ignored."""
        own_share: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.5
        """c, weight of the local model in the average. Larger: slower mixing, but more local progress is kept. 0:
        average only the neighbours."""
        strength: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
        """q, part of the correction that is applied. Smaller: weights shrink a little in each round while models are
        uncorrelated. 1: the whole. 0: no correction."""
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

    @property
    def neighbours_to_protect(self) -> int:
        return self._rule.neighbours_to_protect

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
            b_BC[:, piece] = (wide_BC - mean_B[:, None]).mul_(stretch_B1).add_(wide_BC)

    def _moments(self, read: Callable[[slice], Tensor], like_BC: Tensor) -> tuple[Tensor, Tensor]:
        """Return mean and population variance over the columns, float64 [B] each, from one pass over pieces."""
        num_seen = 0
        mean_B = m2_B = like_BC.new_zeros(len(like_BC), dtype=torch.float64)
        for piece in self._chunks(like_BC):
            z_BC = read(piece).to(torch.float64, copy=True)
            num_new = z_BC.shape[1]
            new_mean_B = z_BC.mean(dim=1)
            apart_B = new_mean_B - mean_B
            num_both = num_seen + num_new
            mean_B = mean_B + apart_B * (num_new / num_both)
            m2_B = m2_B + z_BC.sub_(new_mean_B[:, None]).square_().sum(dim=1)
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
