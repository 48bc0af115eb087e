"""The three kinds of mixing rules, and the pass over the data that most of them share.

Most rules, robust ones included, only compute *coefficients* a for x + Σ_j a_j (v_j − x), usually from the Gram matrix
of the differences. Such a rule declares its `needs` and implements `coef`. This module reads the large vectors piece by
piece, so the same code serves 10⁴ nodes and 10⁹ parameters.

Differences are taken before products. v_j − x is nearly exact for close models, so identical models stay identical to
the bit. Statistics are summed in float64. The result is a running mean over the slots, in the dtype of x (float32).
Each slot rounds once, so the error is at most K/2 units in the last place of the largest intermediate vector. The size
of pieces and batches changes no bit, but the order of the slots may change the last bits. **Callers sort slots by
peer.**

`kernels.py` does the common passes in C, with the same bits.

Components take torch from `aggregation.lazy_torch`, so that a device without torch can check a swarm file.
"""

from abc import ABC, abstractmethod
from dataclasses import replace
from typing import ClassVar, Literal

from aggregation import vector_pool
from aggregation.errors import ConditionError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.mixers.stats import ScratchBuffer, Stats, arrived, hide, require_finite, require_fitting, stats_of
from aggregation.neighbourhood import Ctx, Meta, Neighbourhood, pieces
from aggregation.store import Store

# B nodes, K slots, M = K + 1 with the local vector first, W width of the channel, C columns of a piece

Need = Literal["gram", "norm", "own_norm", "loss"]


class Mixer(ABC):
    """A rule that turns a batch of neighbourhoods into new vectors. It changes nothing except `st`.

    Rules of other packages subclass the first of these that fits: `CoefMixer`, `CoordMixer`, `FullMixer`.
    """

    domain: ClassVar[Literal["real", "sign", "rank"]] = "real"
    """The values that its guarantees assume: real numbers, signs in {-1, 0, 1}, or a permutation of 0 .. size - 1 in
    each segment."""

    @property
    def neighbours_to_protect(self) -> int:
        """The neighbours that a rule whose f follows their number needs for f ≥ 1. With fewer, `status` warns.

        It is 0 for other rules. A rule with a fixed f has `require` instead.
        """
        return 0

    @abstractmethod
    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:
        """Mix `h.own` [B, W] with `h.v` [B, K, W], and return a new tensor [B, W] in the dtype of `h.own`.

        `st` stores the rule's state, if it has any. A neighbourhood that is too small for the rule's guarantee is no
        error, because the number of messages varies in a swarm. Each rule documents its result for that case. Raises
        `NotFiniteError` for NaN or infinity in a slot that is ok.
        """

    def require(self, num_vectors: int) -> None:  # noqa: B027  optional hook
        """Raise `ConditionError` unless the guarantee holds for `num_vectors` vectors, the local one included.

        Checks of scenarios and swarm files use this, and so does `aggregate`.
        """

    def _demand(self, holds: bool, condition: str, **values: object) -> None:
        """Raise `ConditionError` with the condition and the values unless `holds`. A helper for `require`."""
        if not holds:
            given = ", ".join(f"{name} = {value}" for name, value in values.items())
            raise ConditionError(f"{type(self).__name__} needs {condition}; got {given}")


class CoefMixer(Mixer):
    """A rule of the form x + Σ_j a_j (v_j − x). A subclass provides the coefficients a.

    Affine, and translation invariant unless `needs` has "own_norm" or "loss".

    Slots that are not ok get a_j = 0, and their values are never used, so they may be NaN. Entries missing in `cov`
    count as equal to the local ones, so their weight stays with x.
    Cost: one pass over B·K·W entries, or two if `needs` is not empty. Memory for one piece, not for K models.
    """

    needs: frozenset[Need] = frozenset()
    """The statistics that `coef` reads. A composition sets this on the instance. If it is empty, the rule is linear,
    and a simulator may replace it by one sparse product."""

    chunk_entries: int = 1 << 18
    """Entries (B·C) of a piece, which should fit into the cache. Changes speed, not results."""

    @abstractmethod
    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        """Return a, [B, K]. Its values at slots that are not ok are ignored."""

    def shortlist(self, s: Stats, ctx: Ctx) -> Tensor | None:
        """Return the slots whose "loss" `coef` will read, bool [B, K], or None for all. `s` has all other statistics.

        Evaluating a model is by far the most expensive step, so a slot on no node's shortlist is not evaluated.
        """
        return None

    def coefficients(self, h: Neighbourhood, ctx: Ctx) -> Tensor:
        """Compute the statistics in `needs` and return a, [B, K]. Rules that build on this one call it."""
        if not self.needs:
            return self.coef(Stats(h.meta), ctx)
        stats = stats_of(
            h, self.needs, ctx, chunk_entries=self.chunk_entries, shortlist=lambda s: self.shortlist(s, ctx)
        )
        return self.coef(stats, ctx)

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:

        require_fitting(h)
        a_BK = self.coefficients(h, ctx)
        if ctx.on_weights is not None:
            ctx.on_weights(a_BK)
        return combine(h, a_BK, self.chunk_entries)


class CoordMixer(Mixer):
    """A rule that treats each coordinate separately and knows which ones arrived: median, trimmed mean, votes.

    A subclass implements `coord` for one piece of the width. So it needs memory for K+1 pieces, not for K models.
    By default, `coord` gets the differences to the local model (`of_differences`). A rule that does not weigh them by
    `w_MB` must also report its weights to `ctx.on_weights`, as the median does.
    """

    of_differences: ClassVar[bool] = True
    """Whether `coord` gets v_j - x (zeros in the local row) and its result is added to x. This is exact for equal
    models and translation invariant. Use False if zero has a meaning, as for signs, votes and counts."""

    chunk_entries: int = 1 << 20
    """Entries (M·B·C) of a piece, for M ≥ 16. It should fit into the cache. Changes speed, not results."""

    @abstractmethod
    def coord(self, z_MBC: Tensor, ok_MBC: Tensor, w_MB: Tensor, ctx: Ctx) -> Tensor:
        """Return the mixed piece [B, C] from the M = K+1 values of each coordinate, the local value first.

        z_MBC may be overwritten but must not be kept, because its memory is reused. ok_MBC is bool, and has the shape
        [M, B, 1] if messages are complete. Values that are not ok are zero. w_MB are the weights, float64.
        """

    def __call__(self, h: Neighbourhood, ctx: Ctx, st: Store | None = None) -> Tensor:

        require_fitting(h)
        device = h.own.device
        ok_KB = h.meta.ok.t().to(device)
        w_KB = h.meta.w.t().to(device).masked_fill(~ok_KB, 0.0)
        w_MB = torch.cat([1.0 - w_KB.sum(dim=0, keepdim=True), w_KB])
        ok_MB = torch.nn.functional.pad(ok_KB, (0, 0, 1, 0), value=True)
        out_BW = vector_pool.empty_like(h.own)
        checked = torch.zeros((), dtype=torch.float64, device=device)
        scratch = ScratchBuffer(h.own.dtype, device)
        for rows, columns in pieces(h, max(1, self.chunk_entries // max(16, len(ok_MB)))):
            z_MBC = self._values(h, rows, columns, scratch)
            checked += z_MBC.sum()
            ok_MBC = ok_MB[:, rows, None]
            if h.cov is not None:
                cov_KBC = h.cov[rows, :, columns].transpose(0, 1).to(device)
                ok_MBC = ok_MBC & torch.nn.functional.pad(cov_KBC, (0, 0, 0, 0, 1, 0), value=True)
            mixed_BC = self.coord(z_MBC, ok_MBC, w_MB[:, rows], ctx)
            out_BW[rows, columns] = mixed_BC + h.own[rows, columns] if self.of_differences else mixed_BC
        if not bool(torch.isfinite(checked)):
            require_finite(h)
        return out_BW

    def _values(self, h: Neighbourhood, rows: slice, columns: slice, scratch: ScratchBuffer) -> Tensor:
        """Return this piece of all vectors, [M, B, C], with zeros for missing entries."""

        x_BC = h.own[rows, columns]
        v = h.v.rows(rows)
        k = h.shape[1]
        z_MBC = scratch.view(k + 1, *x_BC.shape)
        z_MBC[0] = 0.0 if self.of_differences else x_BC
        for j in range(k):
            v_BC = v.slot(j, columns, x_BC.device)
            if self.of_differences:
                torch.sub(v_BC, x_BC, out=z_MBC[j + 1])
            else:
                z_MBC[j + 1] = v_BC
        if h.cov is not None or not bool(h.meta.ok[rows].all()):
            for j in range(k):
                hide(z_MBC[j + 1], h, j, rows, columns)
        return z_MBC


class FullMixer(Mixer):
    """A rule that needs more than coefficients or coordinates: segments, factorisations, votes, data.

    It gets the whole neighbourhood and `ctx.space`, and manages its memory itself. It should read pieces and slots one
    after the other if the mathematics allows it.
    """

    partial: ClassVar[bool] = False
    """Whether it can use incomplete slots (`cov`). If not, such slots count as empty."""

    def usable(self, h: Neighbourhood) -> Neighbourhood:
        """Return `h` without incomplete slots, unless the rule is `partial`. A rule calls this first.

        Such slots become not ok, and their weight stays with the local model.
        """

        if h.cov is None or self.partial:
            return h
        ok_BK = h.meta.ok & h.cov.all(dim=2).to(h.meta.ok.device)
        meta = replace(h.meta, ok=ok_BK, w=h.meta.w.masked_fill(~ok_BK, 0.0))
        return replace(h, meta=meta, cov=None)


SLACK = 1e-9
"""Rounding tolerance for the coefficients of a mean, which may sum to slightly more than 1."""


def combine(h: Neighbourhood, a_BK: Tensor, chunk_entries: int) -> Tensor:
    """Return x + Σ_j a_j (v_j − x), [B, W], as a new tensor. Slots that are not ok count as a_j = 0.

    Nearly always this is a mean (a_j ≥ 0, Σ a_j ≤ 1). It is then a running mean that writes only the result:

        m_0 = x,   m_k = m_{k−1} + a_k/S_k · (v_k − m_{k−1}),   S_k = 1 − Σ_j a_j + Σ_{j≤k} a_j

    Otherwise the scaled differences are summed and added to x. Each entry gets the same operations in any piece or
    batch. Slots without weight in any row are not read. Raises `NotFiniteError` if a value that is read is NaN or
    infinite. An overflow of finite inputs is returned without an error.
    """
    if (mean_BW := kernels.mean(h, a_BK)) is not None:
        return mean_BW
    device = h.own.device
    a_BK = a_BK.double().masked_fill(~h.meta.ok.to(a_BK.device), 0.0)
    slots = (a_BK != 0).any(dim=0).nonzero()[:, 0].tolist()
    out_BW = vector_pool.empty_like(h.own)
    if not slots:
        return out_BW.copy_(h.own)
    share_BK = _running_shares(a_BK)
    is_mean = share_BK is not None
    share_BK = (a_BK if share_BK is None else share_BK).to(device, h.own.dtype)
    gaps = {k for k in slots if h.cov is not None or not bool(h.meta.ok[:, k].all())}
    checked = torch.zeros((), dtype=torch.float64, device=device)
    for rows, columns in reversed(list(pieces(h, chunk_entries))):  # the end may still be in the cache
        x_BC = h.own[rows, columns]
        mix_BC = out_BW[rows, columns]
        v = h.v.rows(rows)
        share_KB1 = share_BK[rows].t()[:, :, None].unbind(0)
        mix_BC.copy_(x_BC) if is_mean else mix_BC.zero_()
        for k in slots:
            v_BC = v.slot(k, columns, device)
            if k in gaps:
                v_BC = torch.where(arrived(h, k, rows, columns), v_BC, x_BC)  # as if it were x
            if is_mean:
                mix_BC.lerp_(v_BC, share_KB1[k])
            else:
                mix_BC.addcmul_(v_BC - x_BC, share_KB1[k])
        if not is_mean:
            mix_BC += x_BC
        checked += mix_BC.sum()
    if not bool(torch.isfinite(checked)):
        require_finite(h)
    return out_BW


def _running_shares(a_BK: Tensor) -> Tensor | None:
    """Return a_k / S_k in [0, 1], or None if a row is not a mean. Slots of weight 0 change no bit of other shares."""
    sum_BK = a_BK.cumsum(dim=1)  # in the order of the slots
    own_B1 = 1.0 - sum_BK[:, -1:]
    if not bool((a_BK >= 0).all()) or bool((own_B1 < -SLACK).any()):
        return None
    so_far_BK = own_B1.clamp_min(0.0) + sum_BK
    return (a_BK / so_far_BK.masked_fill(so_far_BK == 0.0, 1.0)).clamp_max_(1.0)


SELF = -(2**63)
"""The id of the local node among candidates. It is the smallest id, so the local node wins every tie."""


def ranks(key: Tensor, ids: Tensor) -> Tensor:
    """Return each entry's place, int64 from 0, in ascending order of (key, id) along the last dimension.

    Ties go by peer, so the order of the slots does not matter unless ids are equal. `ids` is broadcast to the key.
    """
    by_id = ids.argsort(dim=-1, stable=True).expand_as(key)
    order = by_id.gather(-1, key.gather(-1, by_id).argsort(dim=-1, stable=True))
    return order.argsort(dim=-1)


def ids_with_self(meta: Meta) -> Tensor:
    """Return the ids, int64 [B, M], with `SELF` first."""
    return torch.nn.functional.pad(meta.ids, (1, 0), value=SELF)


def ok_with_self(meta: Meta) -> Tensor:
    """Return which vectors are present, bool [B, M]. The local one is first and always present."""
    return torch.nn.functional.pad(meta.ok, (1, 0), value=True)
