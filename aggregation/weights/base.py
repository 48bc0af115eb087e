"""The interface of weight factors, and how factors become mixing weights."""

from typing import Protocol

from aggregation.lazy_torch import Tensor
from aggregation.neighbourhood import Ctx, Meta
from aggregation.store import Store

# B nodes, K slots


class Weights(Protocol):
    """A factor of the weight of each slot."""

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        """Return the factor, float64 [B, K], >= 0. Its values at slots that are not ok are ignored."""


def follows_scores(weights: Weights) -> bool:
    """Return whether the factor depends on contribution scores, so that the method needs a score."""
    return bool(getattr(weights, "follows_scores", False))


def is_discount(weights: Weights) -> bool:
    """Return whether the factors are discounts instead of shares of 1, so that one neighbour may have the factor 1."""
    return bool(getattr(weights, "is_discount", False))


def weigh(weights: Weights, meta: Meta, st: Store | None, ctx: Ctx, *, catching_up: bool = False) -> Meta:
    """Return `meta` with the mixing weights `w` that follow from the factors of `weights`.

    Slots that are not ok get 0, and the local model gets the remainder to 1. Discounts, such as `age` alone, may sum to
    s ≥ 1 in a row. The local model then counts as one more slot of factor 1, and the row is divided by 1 + s. So mixing
    is always a convex combination. Only shares that sum to exactly 1 leave nothing to the local model.

    Sites that count by their rows in the mix (`ctx.sites`) then multiply each weight, also the local one, by the rows.

    `catching_up` means that the node was offline for so long that its neighbours would reject its model as too old. The
    local model then gets no weight, and the row is divided by s. With an empty neighbourhood it stays unchanged.
    """
    w_BK = weights.factor(meta, st, ctx).masked_fill(~meta.ok, 0.0)
    sum_B1 = w_BK.sum(dim=1, keepdim=True)
    if catching_up:
        return meta.weighed(_by_rows(w_BK / sum_B1.masked_fill(sum_B1 == 0.0, 1.0), meta, ctx))
    is_whole_B1 = sum_B1 < 1.0 if is_discount(weights) else sum_B1 <= 1.0
    return meta.weighed(_by_rows(w_BK / (1.0 + sum_B1).masked_fill(is_whole_B1, 1.0), meta, ctx))


def _by_rows(w_BK: Tensor, meta: Meta, ctx: Ctx) -> Tensor:
    """Return w_ij n_j / Σ_k w_ik n_k for the nodes that mix by rows, unless none of their models has rows."""
    if not any(site.cap for site in ctx.sites):
        return w_BK
    cap_B1 = w_BK.new_tensor([[site.cap] for site in ctx.sites])
    own_B1 = w_BK.new_tensor([[site.rows] for site in ctx.sites]).minimum(cap_B1)
    counted_BK = w_BK * meta.samples.to(w_BK).minimum(cap_B1)
    own_weight_B1 = (1.0 - w_BK.sum(dim=1, keepdim=True)).clamp_min(0.0)
    total_B1 = own_weight_B1 * own_B1 + counted_BK.sum(dim=1, keepdim=True)
    return (counted_BK / total_B1).where(total_B1 > 0, w_BK)


def among(w_BK: Tensor, is_counted_BM: Tensor) -> Tensor:
    """Return the weights if only some models count. The local one is first in `is_counted_BM`, bool [B, 1 + K]."""
    counted_BK = w_BK * is_counted_BM[:, 1:]
    own_B1 = (1.0 - w_BK.sum(dim=1, keepdim=True)).clamp_min(0.0) * is_counted_BM[:, :1]
    return (counted_BK / (own_B1 + counted_BK.sum(dim=1, keepdim=True))).nan_to_num()


def with_kept_shares(w_BK: Tensor, kept_BK: Tensor) -> Tensor:
    """Return the weights after each slot has kept its share. All models of the mix divide the rest.

    A mix in which the local model has no weight stays as it is, because there is nothing to return to.
    """
    kept_w_BK = w_BK * kept_BK
    own_B1 = 1.0 - w_BK.sum(dim=1, keepdim=True)
    scaled_BK = kept_w_BK / (own_B1 + kept_w_BK.sum(dim=1, keepdim=True))
    is_changed_B1 = (kept_BK < 1).any(dim=1, keepdim=True) & (own_B1 > 1e-9)
    return scaled_BK.where(is_changed_B1, w_BK)
