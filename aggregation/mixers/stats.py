"""Statistics for coefficient rules (inner products of differences, and losses), and reading data in pieces."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from aggregation.errors import NeedsError, NotFiniteError, ShapeError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.neighbourhood import Ctx, Evaluator, Meta, Neighbourhood, pieces

# B nodes, K slots, M = K + 1 with the local vector first, W width of the channel, C columns of a piece

SCAN_ENTRIES = 1 << 17


class ScratchBuffer:
    """A reusable buffer for pieces. Allocating memory for each piece would cost more than a pass over it."""

    def __init__(self, dtype: torch.dtype, device: torch.device) -> None:
        self._flat = torch.empty(0, dtype=dtype, device=device)

    def view(self, *shape: int) -> Tensor:
        """Return an uninitialised tensor of this shape. It invalidates the previous one."""
        size = math.prod(shape)
        if self._flat.numel() < size:
            self._flat = self._flat.new_empty(size)
        return self._flat[:size].view(shape)


def hide(d_BC: Tensor, h: Neighbourhood, k: int, rows: slice, columns: slice) -> None:
    """Zero the missing entries of this piece of slot `k`, in place. They may be NaN, and 0 · NaN is NaN."""
    ok_B = h.meta.ok[rows, k]
    if not bool(ok_B.all()):
        d_BC.index_fill_(0, (~ok_B).nonzero()[:, 0].to(d_BC.device), 0.0)
    if h.cov is not None:
        d_BC.masked_fill_(~h.cov[rows, k, columns].to(d_BC.device), 0.0)


def arrived(h: Neighbourhood, k: int, rows: slice, columns: slice) -> Tensor:
    """Return which entries of this piece of slot `k` arrived: bool [B, C], or [B, 1] for complete messages."""
    ok_B1 = h.meta.ok[rows, k, None].to(h.own.device)
    return ok_B1 if h.cov is None else ok_B1 & h.cov[rows, k, columns].to(h.own.device)


def require_fitting(h: Neighbourhood) -> None:
    """Raise `ShapeError` for vectors that cannot be averaged."""
    if not h.own.is_floating_point():
        raise ShapeError(f"own must be of a floating dtype, got {h.own.dtype}")
    if h.own.requires_grad:
        raise ShapeError("own must not require gradients: mixing is no part of a graph; detach it")


def require_finite(h: Neighbourhood) -> None:
    """Raise `NotFiniteError` that names the first vector with NaN or infinity. Cost: reads everything.

    Call it after a checksum turned out not finite. It may find nothing, because sums of finite numbers can overflow.
    """
    for rows, columns in pieces(h, SCAN_ENTRIES):
        x_BC, v = h.own[rows, columns], h.v.rows(rows)
        if len(bad := (~torch.isfinite(x_BC).all(dim=1)).nonzero()):
            raise NotFiniteError(f"own vector of node {rows.start + int(bad[0])} holds NaN or infinity")
        for k in range(h.shape[1]):
            v_BC = v.slot(k, columns, x_BC.device).clone()
            hide(v_BC, h, k, rows, columns)
            if len(bad := (~torch.isfinite(v_BC).all(dim=1)).nonzero()):
                node = rows.start + int(bad[0])
                peer = int(h.meta.ids[node, k])
                raise NotFiniteError(f"slot {k} (peer {peer}) of node {node} holds NaN or infinity")


PROVIDED = frozenset({"gram", "norm", "own_norm", "loss"})
MIN_COLUMNS = 2048
"""Shorter pieces than this cost more in calls than in arithmetic."""
BLOCK = 1024
"""Squares of this many entries are summed first. `kernels.c` has the same number."""
BLOCK_ROWS = 12
"""MKL's float64 kernels process this many rows or columns at once."""
FEW_ROWS = 10
"""A diagonal block with at most this many rows is faster as one matrix-vector product per row."""


@dataclass(frozen=True)
class Stats:
    """Statistics of a batch of neighbourhoods, on the device of `meta`. Parts that the rule does not need are None.

    All products use differences from the local vector x. A difference is rounded once to the dtype of the data, by at
    most 2⁻²⁴ of its length in float32. It is exact for entries within a factor of 2 of each other. Products and sums
    are float64. So a distance ‖v_i − v_j‖ is off by at most 2⁻²⁴ (‖v_i − x‖ + ‖v_j − x‖). In contrast, distances from
    float32 norms around zero are wrong by 210 % for models within 1e-3 of each other, which a robust rule must still
    distinguish.
    """

    meta: Meta
    gram: Tensor | None = None
    """float64 [B, M, M]: inner products of v_i - x and v_j - x. Zero for index 0 (x itself) and slots not ok."""
    norm2: Tensor | None = None
    """float64 [B, K]: squared norms of v_j - x; zero for slots not ok."""
    own_norm2: Tensor | None = None
    """float64 [B]: squared norm of x itself."""
    loss: Tensor | None = None
    """float64 [B, M]: loss of each model on local data, the local model first. It is inf for slots that are not ok or
    not on the shortlist, and for a loss of NaN."""

    def distance2(self) -> Tensor:
        """Return ‖v_i − v_j‖², float64 [B, M, M]. It is infinite from and to slots that are not ok."""
        if self.gram is None:
            raise NeedsError("distances need 'gram'")
        d = torch.diagonal(self.gram, dim1=1, dim2=2)
        cross = self.gram + self.gram.transpose(1, 2)  # symmetric to the bit, so that mutually nearest vectors tie
        distance = (d[:, :, None] + d[:, None, :] - cross).clamp_min_(0.0)
        ok = torch.nn.functional.pad(self.meta.ok, (1, 0), value=True)
        return distance.masked_fill_(~(ok[:, :, None] & ok[:, None, :]), torch.inf)


def stats_of(
    h: Neighbourhood,
    needs: frozenset[str],
    ctx: Ctx | None = None,
    *,
    chunk_entries: int = 1 << 18,
    shortlist: Callable[[Stats], Tensor | None] | None = None,
) -> Stats:
    """Compute the statistics in `needs`, with one pass over the data and one evaluation per slot for "loss".

    Cost: O(B·K²·W) for "gram", O(B·K·W) for "norm", O(B·W) for "own_norm". `shortlist` gets all statistics except the
    losses (see `CoefMixer.shortlist`). Raises `NotFiniteError` for NaN or infinity in a slot that is ok.
    """
    if unknown := needs - PROVIDED:
        raise NeedsError(f"no runtime provides {', '.join(sorted(unknown))}")
    stats = Stats(h.meta, **_products(h, needs, chunk_entries, h.own.dtype)) if needs - {"loss"} else Stats(h.meta)
    if "loss" not in needs:
        return stats
    return replace(stats, loss=_losses(h, ctx, None if shortlist is None else shortlist(stats)))


def _products(
    h: Neighbourhood, needs: frozenset[str], chunk_entries: int, dtype: torch.dtype
) -> dict[str, Tensor | None]:
    """Return the parts of `Stats` that are sums over entries, from differences that are rounded to `dtype`."""
    if needs & {"gram", "norm", "own_norm"} == {"norm"} and (norm2_BK := kernels.lengths(h, BLOCK)) is not None:
        return {"norm2": norm2_BK}
    sums = _sums(h, needs, chunk_entries, dtype)
    if not all(bool(torch.isfinite(part).all()) for part in sums.values()):
        require_finite(h)
        if dtype != torch.float64:  # a difference of finite numbers may be too long for float32
            return _products(h, needs, chunk_entries, torch.float64)
    home = {need: part.to(h.meta.ok.device) for need, part in sums.items()}
    gram_BMM = _symmetric(home["gram"]) if "gram" in home else None
    if gram_BMM is not None and "norm" in home:
        home["norm"] = torch.diagonal(gram_BMM, dim1=1, dim2=2)[:, 1:].clone()
    return {"gram": gram_BMM, "norm2": home.get("norm"), "own_norm2": home.get("own_norm")}


def _sums(h: Neighbourhood, needs: frozenset[str], chunk_entries: int, dtype: torch.dtype) -> dict[str, Tensor]:
    b, k, _ = h.shape
    shapes = {"gram": (b, k, k), "norm": (b, k), "own_norm": (b,)}
    sums = {
        need: torch.zeros(shape, dtype=torch.float64, device=h.own.device)
        for need, shape in shapes.items()
        if need in needs
    }
    if "own_norm" in sums:
        wide = ScratchBuffer(torch.float64, h.own.device)
        for rows, columns in pieces(h, max(MIN_COLUMNS, chunk_entries // 2)):
            x_BC = h.own[rows, columns]
            sums["own_norm"][rows] += torch.linalg.vector_norm(wide.view(*x_BC.shape).copy_(x_BC), dim=1).square()
    entries = max(MIN_COLUMNS, 2 * chunk_entries // max(4, k))
    if "gram" in sums:
        for rows, d_BKC in _differences(h, entries, dtype):
            _add_products(sums["gram"][rows], d_BKC)
    elif "norm" in sums and (norm2_BK := kernels.lengths(h, BLOCK)) is not None:
        sums["norm"] = norm2_BK
    elif "norm" in sums:
        for rows, d_BKC in _differences(h, entries // BLOCK * BLOCK, dtype):
            _add_lengths(sums["norm"][rows], d_BKC)
    return sums


def _differences(h: Neighbourhood, entries: int, dtype: torch.dtype) -> Iterator[tuple[slice, Tensor]]:
    """Yield the rows of each piece, and v_j − x as float64 [B, K, C], rounded to `dtype`. Missing entries are zero."""
    k, gaps = h.shape[1], h.cov is not None or not bool(h.meta.ok.all())
    narrow, wide = ScratchBuffer(dtype, h.own.device), ScratchBuffer(torch.float64, h.own.device)
    for rows, columns in pieces(h, entries) if k else ():
        d_BKC = wide.view(rows.stop - rows.start, k, columns.stop - columns.start)
        if dtype != h.own.dtype or not kernels.differences(h, (rows, columns), d_BKC):
            x_BC, v = h.own[rows, columns].to(dtype), h.v.rows(rows)
            d_BC = narrow.view(*x_BC.shape)
            for j, wide_BC in enumerate(d_BKC.unbind(1)):
                torch.sub(v.slot(j, columns, x_BC.device), x_BC, out=d_BC)
                if gaps:
                    hide(d_BC, h, j, rows, columns)
                wide_BC.copy_(d_BC)
        yield rows, d_BKC


def _add_lengths(sum_BK: Tensor, d_BKC: Tensor) -> None:
    """Add the squares of `d_BKC`, which is overwritten. The order is fixed, so pieces and C code change no bit.

    The second half of a block is added to the first, until one number remains. The blocks are then added in order.
    """
    whole = d_BKC.shape[2] // BLOCK * BLOCK
    d_BKC.square_()
    sums = [sum_BK[:, :, None]]
    for blocks in (torch.unflatten(d_BKC[:, :, :whole], 2, (whole // BLOCK, BLOCK)), d_BKC[:, :, None, whole:]):
        width = blocks.shape[3] if blocks.numel() else 0
        while width > 1:
            half = 1 << (width - 1).bit_length() - 1  # a short block counts as filled with zeros
            blocks[..., : width - half].add_(blocks[..., half:width])
            width = half
        if width:
            sums.append(blocks[..., 0])
    sum_BK.copy_(torch.cat(sums, dim=2).cumsum(dim=2)[:, :, -1])


def _add_products(sum_BKK: Tensor, d_BKC: Tensor) -> None:
    """Add the products on and below the diagonal. That is half the work, in shapes that are fast in BLAS."""
    b, k, _ = d_BKC.shape
    for top in range(0, k, BLOCK_ROWS):
        end = min(top + BLOCK_ROWS, k)
        row_by_row = b == 1 and end - top <= FEW_ROWS
        left = top if row_by_row else end
        if left:
            sum_BKK[:, top:end, :left].baddbmm_(d_BKC[:, top:end], d_BKC[:, :left].transpose(1, 2))
        for i in range(top, end) if row_by_row else ():
            sum_BKK[0, i, top : i + 1] += torch.mv(d_BKC[0, top : i + 1], d_BKC[0, i])


def _symmetric(sum_BKK: Tensor) -> Tensor:
    """Return the Gram matrix [B, M, M]: mirror the lower half, and add a zero row and column for the local vector."""
    lower_BKK = sum_BKK.tril()
    whole_BKK = lower_BKK + lower_BKK.tril(-1).transpose(1, 2)
    return torch.nn.functional.pad(whole_BKK, (1, 0, 1, 0))


def _losses(h: Neighbourhood, ctx: Ctx | None, asked_BK: Tensor | None) -> Tensor:
    """Return `Stats.loss`. Evaluates slot by slot, so that only one model per node is in memory."""
    if ctx is None or ctx.eval is None:
        raise NeedsError("this rule needs 'loss', and the runtime gives no evaluator (ctx.eval is None)")
    ok_BK = h.meta.ok
    asked_BK = ok_BK if asked_BK is None else asked_BK & ok_BK
    b, k, w = h.shape
    loss_BM = torch.full((b, k + 1), torch.inf, dtype=torch.float64, device=ok_BK.device)
    loss_BM[:, 0] = _loss(ctx.eval, h.own, ok_BK.device)
    for j in asked_BK.any(dim=0).nonzero()[:, 0].tolist():
        usable_BW = asked_BK[:, j, None].to(h.own.device)
        if h.cov is not None:
            usable_BW = usable_BW & h.cov[:, j].to(h.own.device)
        model_BW = torch.where(usable_BW, h.v.slot(j, slice(0, w), h.own.device), h.own)
        loss_BM[:, j + 1] = _loss(ctx.eval, model_BW, ok_BK.device).masked_fill_(~asked_BK[:, j], torch.inf)
    return loss_BM


def _loss(evaluator: Evaluator, model_BW: Tensor, device: torch.device) -> Tensor:
    loss_BM = evaluator.loss(model_BW[:, None, :])
    if loss_BM.shape != (len(model_BW), 1):
        raise ShapeError(f"an evaluator must return a loss per model {(len(model_BW), 1)}, got {tuple(loss_BM.shape)}")
    loss_B = loss_BM[:, 0].to(device, torch.float64, copy=True)
    return loss_B.masked_fill_(torch.isnan(loss_B), torch.inf)
