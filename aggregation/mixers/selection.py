"""Mixing rules that select some of the vectors and average them: Krum, MDA and clustering."""

from dataclasses import fields, replace
from typing import Annotated

import msgspec

from aggregation import Component
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.averaging import Linear
from aggregation.mixers.base import CoefMixer, ids_with_self, ok_with_self, ranks
from aggregation.mixers.stats import Stats
from aggregation.neighbourhood import Ctx, Neighbourhood, Values
from aggregation.store import Store
from topology.parameters import Parameters
from topology.traits import Trait

# B nodes, K slots, M = K + 1 with the local vector first, L = min(M, 12) vectors searched, W width of the channel


Byzantine = Annotated[
    int,
    msgspec.Meta(
        ge=0,
        description="f, expected number of Byzantine vectors in a neighbourhood. Larger: resists more of"
        " them, but scores use fewer neighbours, and more nodes cannot mix (n < f+3).",
    ),
]


class Krum(CoefMixer, Component):
    """Pick the single vector, possibly the local one, that is closest to its n − f − 2 nearest others.

        x_i ← v_{j*},   j* = argmin_j s(j),   s(j) = Σ_{k ∈ N_j} ‖v_j − v_k‖²

    j and k run over the n vectors, the local one included. N_j are the n − f − 2 other vectors nearest to v_j. Ties go
    to the local vector, then to the smaller peer id. Mixing weights are not used. Assumption: at most f vectors are
    Byzantine, and n ≥ 2f+3. If honest vectors have the standard deviation σ per entry, the expected result is within
    η√W·σ of their mean, with η² = 2(n − f + (f(n−f−2) + f²(n−f−1)) / (n−2f−2)). With n < f+3 a node keeps its model.
    Only one vector is used, so the model is noisier than an average. Cost: O(K²·W).
    Source: [Blanchard et al. 2017, Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent].
    """

    class Config(Parameters, frozen=True):
        f: Byzantine = 1

    config: Config
    needs = frozenset({"gram"})

    def require(self, num_vectors: int) -> None:
        f = self.config.f
        self._demand(num_vectors >= 2 * f + 3, "n >= 2f+3", n=num_vectors, f=f)

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        return (krum_ranks(s, self.config.f)[:, 1:] == 0).double()


def krum_ranks(s: Stats, f: int) -> Tensor:
    """Return each vector's rank by Krum's score, int64 [B, M]. The local vector is first if n < f+3."""

    ok_BM = ok_with_self(s.meta)
    others_BMM = s.distance2()
    torch.diagonal(others_BMM, dim1=1, dim2=2).fill_(torch.inf)  # a vector is not its own neighbour
    counted_B1 = ok_BM.sum(dim=1, keepdim=True) - f - 2
    column_B1 = (counted_B1 - 1).clamp_min(0)[:, :, None].expand(-1, ok_BM.shape[1], 1)
    score_BM = others_BMM.sort(dim=2).values.cumsum(dim=2).gather(2, column_B1)[:, :, 0]
    score_BM.masked_fill_(~ok_BM, torch.inf)
    score_BM[:, 1:].masked_fill_(counted_B1 < 1, torch.inf)  # the local vector wins ties at infinity too
    return ranks(score_BM, ids_with_self(s.meta))


class MultiKrum(CoefMixer, Component):
    """Take the mean of the q vectors with the lowest Krum scores.

        x_i ← 1/q Σ_{j: s(j) among the q lowest} v_j,   s(j) = Σ_{k ∈ N_j} ‖v_j − v_k‖²

    As in `krum`, N_j are the n − f − 2 other vectors nearest to v_j, and n includes the local vector. Scores are
    computed once. Ties go to the local vector, then to the smaller peer id. q is `keep` (at most n), or n − f by
    default, and q = 1 is Krum. Mixing weights are not used. Assumption: at most f vectors are Byzantine, and n ≥ 2f+3.
    With q ≤ n − f, no kept vector is farther out than the honest ones. With n < f+3 a node keeps its model.
    Cost: O(K²·W).
    Source: [Blanchard et al. 2017, Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent].
    """

    class Config(Parameters, frozen=True):
        f: Byzantine = 1
        keep: Annotated[int, msgspec.Meta(ge=0)] = 0
        """How many vectors are averaged, q; 0: n - f. Larger: less noise. More than n - f: Byzantine vectors must get
        in."""

    config: Config
    needs = frozenset({"gram"})

    def require(self, num_vectors: int) -> None:
        f, keep = self.config.f, self.config.keep
        self._demand(num_vectors >= 2 * f + 3, "n >= 2f+3", n=num_vectors, f=f)
        self._demand(keep <= num_vectors - f, "keep <= n-f", keep=keep, n=num_vectors, f=f)

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        num_B1 = 1 + s.meta.ok.sum(dim=1, keepdim=True)
        kept_B1 = num_B1.clamp_max(self.config.keep) if self.config.keep else num_B1 - self.config.f
        kept_B1 = kept_B1.masked_fill(num_B1 < self.config.f + 3, 1)
        return (krum_ranks(s, self.config.f)[:, 1:] < kept_B1) / kept_B1.double()


MOST = 12
"""Largest number of vectors whose subsets are all searched. The 2¹² subsets take 32 KB per node."""

ROWS = 1024
"""Nodes searched at a time: 32 MB."""


class MinimumDiameter(CoefMixer, Component):
    """Take the mean of the n − f vectors that have the least diameter.

        x_i ← 1/|S*| Σ_{j ∈ S*} v_j,   S* = argmin_{S: |S| = n − f} max_{j,k ∈ S} ‖v_j − v_k‖

    S is any subset of the n vectors, and need not contain the local one. Among subsets of equal diameter, the one whose
    last member sorts first wins (the local vector first, then peers by id). Mixing weights are not used. The search
    over all subsets is exact. If n > 12, the vectors farthest from the local one are dropped first, until 12 remain.
    They count towards the f. Assumption: at most f vectors are Byzantine, and n ≥ 2f+1. S* then contains an honest
    vector and is no wider than the honest set. So every kept vector is within the honest diameter of an honest vector.
    With n ≤ f+1 a node keeps its model. Cost: O(K²·W), and O(2ⁿ) for n ≤ 12.
    Source: [El-Mhamdi et al. 2021, Collaborative Learning in the Jungle], minimum-diameter averaging.
    """

    class Config(Parameters, frozen=True):
        f: Annotated[int, msgspec.Meta(ge=0)] = 1
        """Expected number of Byzantine vectors in a neighbourhood. Larger: resists more of them, but averages fewer
        vectors. Too small: an outlier enters the mean."""

    config: Config
    needs = frozenset({"gram"})

    def require(self, num_vectors: int) -> None:
        f = self.config.f
        self._demand(num_vectors >= 2 * f + 1, "n >= 2f+1", n=num_vectors, f=f)
        self._demand(num_vectors <= MOST, f"n <= {MOST} (all subsets are searched)", n=num_vectors)

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        index_BL = _nearest(s)
        ok_BL = torch.nn.functional.pad(s.meta.ok, (1, 0), value=True).gather(1, index_BL)
        dropped_B = 1 + s.meta.ok.sum(dim=1) - ok_BL.sum(dim=1)
        size_B = (ok_BL.sum(dim=1) - (self.config.f - dropped_B).clamp_min(0)).clamp_min(1)
        distance_BLM = s.distance2().gather(1, index_BL[:, :, None].expand(-1, -1, s.meta.shape[1] + 1))
        distance_BLL = distance_BLM.gather(2, index_BL[:, None, :].expand(-1, index_BL.shape[1], -1))
        blocks = zip(torch.split(distance_BLL, ROWS), torch.split(size_B, ROWS), strict=True)
        member_BL = torch.cat([_least_diameter(distance, size) for distance, size in blocks])
        a_BM = distance_BLM.new_zeros(len(index_BL), s.meta.shape[1] + 1)
        return a_BM.scatter_(1, index_BL, member_BL / size_B[:, None].double())[:, 1:]


def _nearest(s: Stats) -> Tensor:
    """Return the vectors to search, as indices [B, L] into M: the local one, then the nearest slots sorted by id."""

    assert s.gram is not None
    num_slots = min(s.meta.shape[1], MOST - 1)
    norm2_BK = torch.diagonal(s.gram, dim1=1, dim2=2)[:, 1:].masked_fill(~s.meta.ok, torch.inf)
    left_out_BK = ranks(norm2_BK, s.meta.ids) >= num_slots
    slots_BK = ranks(left_out_BK.double(), s.meta.ids).argsort(dim=1)[:, :num_slots]
    return torch.nn.functional.pad(slots_BK + 1, (1, 0))


def _least_diameter(distance_BLL: Tensor, size_B: Tensor) -> Tensor:
    """Return the members, bool [B, L], of the subset of `size_B` vectors with the least diameter.

    Subset u contains vector i if bit i of u is set. The table of diameters doubles with each i: a subset that ends with
    i has the diameter of the subset without i, or the longest distance from i if that is larger.
    """
    num = distance_BLL.shape[1]
    diameter_BU = distance_BLL.new_zeros(len(size_B), 1)
    bits_U = size_B.new_zeros(1)
    for i in range(num):
        furthest_BU = distance_BLL[:, i, i, None]
        for j in range(i):
            furthest_BU = torch.cat([furthest_BU, furthest_BU.maximum(distance_BLL[:, i, j, None])], dim=1)
        diameter_BU = torch.cat([diameter_BU, diameter_BU.maximum(furthest_BU)], dim=1)
        bits_U = torch.cat([bits_U, bits_U + 1])
    subset_B = diameter_BU.masked_fill_(bits_U != size_B[:, None], torch.inf).argmin(dim=1)
    return (subset_B[:, None] >> torch.arange(num, device=subset_B.device)) & 1 == 1


class UpdateClustering(CoefMixer, Component):
    """Average with the neighbours whose recent update points the same way as the local update.

        D_i = x_i − φ_i,   D_j = v_j − φ_i
        A_i = {j received : ⟨D_i, D_j⟩ > θ ‖D_i‖ ‖D_j‖}
        x_i ← x_i + Σ_{j ∈ A_i} w_ij (v_j − x_i) / (1 − Σ_{j ∉ A_i} w_ij),   φ_i ← φ_i + ρ (x_i − φ_i)

    This gives each cluster of peers its own model, without naming the clusters. The anchor φ_i follows the local model
    slowly, so D_i is the progress of about the last 1/ρ rounds. Updates of single rounds (ρ = 1) are noisy, and point
    against each other when a cluster nears its optimum. The neighbours' updates are measured from the same anchor, so
    only models need to be sent. θ is the threshold. The weights of rejected neighbours are redistributed in proportion.

    In the first mix, the weighted mean of all models serves as the anchor. After a common start, that is the start plus
    the mean update. (A single neighbour is then rejected, because the two updates are opposite.) Without a store, every
    mix is a first one. A node with D_i = 0, or one that accepts no neighbour, keeps its model. There is no defence
    against attackers, because a copied update is accepted.
    State: the anchor and the number of mixes. Cost: O(B·K²·W) for the Gram matrix.
    Source: [Sattler, Müller & Samek 2020, Clustered Federated Learning]: cosine similarity of updates;
    a threshold and a slow anchor at each node in place of the server's bipartition of updates from one model.
    """

    traits = frozenset({Trait.PERSONAL, Trait.COMMON_START})

    class Config(Parameters, frozen=True):
        threshold: Annotated[float, msgspec.Meta(ge=-1, lt=1)] = 0.3
        """θ, smallest cosine between updates that are averaged. Larger: smaller, purer clusters, less data behind each
        model. -1: all except exact opposites."""
        pace: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.3
        """How fast the anchor follows, rho. Larger: quicker to see that peers part, more misled by noise. 1: updates of
        single rounds."""

    config: Config
    needs = frozenset({"gram"})

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:
        anchor_BW = self._anchor(h, ctx, st)
        mixed_BW = super().__call__(_with_anchor(h, anchor_BW), ctx, st)
        if st is not None:
            st.state("update_clustering.anchor", h.own).copy_(anchor_BW.lerp(mixed_BW, self.config.pace))
            st.state("update_clustering.num_mixes", ctx.t).add_(1)
        return mixed_BW

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        """Return the weights of the accepted slots, [B, K + 1]. The last slot is the anchor and gets 0."""

        assert s.gram is not None
        norm2_BM = s.gram.diagonal(dim1=1, dim2=2)
        own2_B1 = norm2_BM[:, -1:]  # the anchor's difference from x is −D_i
        along_BK = -s.gram[:, -1, 1:-1]  # ⟨v_j − x, D_i⟩
        inner_BK = along_BK + own2_B1
        other2_BK = (norm2_BM[:, 1:-1] + 2 * along_BK + own2_B1).clamp_min(0.0)
        accepted_BK = (inner_BK > self.config.threshold * (own2_B1 * other2_BK).sqrt()) & (own2_B1 > 0)
        w_BK = s.meta.w[:, :-1].masked_fill(~s.meta.ok[:, :-1], 0.0)
        kept_BK = w_BK.masked_fill(~accepted_BK, 0.0)
        share_B1 = 1.0 - (w_BK - kept_BK).sum(dim=1, keepdim=True)
        a_BK = kept_BK / share_B1.masked_fill(~kept_BK.any(dim=1, keepdim=True), 1.0)
        return torch.nn.functional.pad(a_BK, (0, 1))

    def _anchor(self, h: Neighbourhood, ctx: Ctx, st: Store | None) -> Tensor:
        if st is not None and bool((st.state("update_clustering.num_mixes", ctx.t) > 0).all()):
            return st.state("update_clustering.anchor", h.own)

        mean_BW = Linear(Linear.Config())(h, ctx)
        if st is None:
            return mean_BW
        is_first_B = (st["update_clustering.num_mixes"] == 0).to(mean_BW.device)
        return mean_BW.where(is_first_B[:, None], st.state("update_clustering.anchor", h.own))


def _with_anchor(h: Neighbourhood, anchor_BW: Tensor) -> Neighbourhood:
    """Append the anchor as a slot of weight 0, so that the same pass computes its inner products."""
    pad = torch.nn.functional.pad
    known = {f.name: pad(getattr(h.meta, f.name), (0, 1)) for f in fields(h.meta)}
    known["ok"] = pad(h.meta.ok, (0, 1), value=True)
    cov = None if h.cov is None else pad(h.cov, (0, 0, 0, 1), value=True)
    return replace(h, v=_Appended(h.v, anchor_BW), meta=replace(h.meta, **known), cov=cov)


class _Appended:
    """`Values` with one more slot at the end."""

    def __init__(self, values: Values, last_BW: Tensor) -> None:
        self._values = values
        self._last = last_BW

    @property
    def shape(self) -> tuple[int, int, int]:
        b, k, w = self._values.shape
        return b, k + 1, w

    @property
    def dtype(self) -> torch.dtype:
        return self._last.dtype

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        if k == self._values.shape[1]:
            return self._last[:, columns].to(device)
        return self._values.slot(k, columns, device)

    def rows(self, rows: Tensor | slice) -> Values:
        return _Appended(self._values.rows(rows), self._last[rows])

    def columns(self, columns: slice) -> Values:
        return _Appended(self._values.columns(columns), self._last[:, columns])
