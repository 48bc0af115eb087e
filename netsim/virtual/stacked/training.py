"""The local steps of many rows at once."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from aggregation.method import Method
from aggregation.neighbourhood import Ctx
from aggregation.steps.gradient_step import Direction, Oracle
from aggregation.steps.optimizers import SGD
from aggregation.store import Store

CHUNK_ROWS = 64  # small enough for the cache, and large enough to hide the cost of calling torch

OracleOf = Callable[[Tensor, Ctx], Oracle]
"""Returns this round's oracle for the rows int64 [b] and their context."""


@runtime_checkable
class DescentOracle(Protocol):
    """An oracle that can run gradient descent itself."""

    def descend(self, x: Tensor, H: Tensor, rate: Tensor) -> Tensor | None:
        """Run `H` [B] steps on `x` [B, D] in place, with rates [B, 1]. Return the summed losses [B], or None."""


class DelegatedSGD(SGD):
    """`SGD` without momentum and weight decay that lets the oracle run the whole round, if it can.

            x ← x − η_t·∇F(x; ξ_h),   H times

    The oracle updates x without storing the gradient, which gives the same up to rounding. Algorithms that correct the
    gradient still run step by step.
    """

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:
        if direction is None and isinstance(oracle, DescentOracle):
            x_BD = st["x"]
            loss_B = oracle.descend(x_BD, H, ctx.lr.to(x_BD)[:, None])
            if loss_B is not None:
                return loss_B.double() / H.clamp_min(1)
        return super().step(st, oracle, H, ctx, direction)


def delegated(method: Method) -> Method:
    """Return `method` with `DelegatedSGD` if its step is plain gradient descent, or else unchanged."""
    step = method.step
    if type(step) is not SGD or step.config.momentum or step.config.weight_decay:
        return method
    return replace(method, step=DelegatedSGD(step.config))


def train_rows(
    method: Method,
    st: Store,
    rows: Tensor,
    H: Tensor,
    oracle_of: OracleOf,
    ctx_of: Callable[[Tensor], Ctx],
    *,
    threads: int = 1,
    chunk_rows: int = CHUNK_ROWS,
) -> Tensor:
    """Run `H` [B] local steps on the distinct `rows` (int64 [B]) of `st`, and return the mean losses, float64 [B].

    Rows with similar numbers of steps share a chunk, because a chunk takes as long as its longest row. Chunks do not
    depend on `threads`, so neither do the results. Several threads call `oracle_of` and `ctx_of` at once. As in the
    trainer, a row whose model would not be finite stays unchanged, and its loss is NaN.
    """
    method = delegated(method)
    order = H.argsort(stable=True)
    loss_B = torch.full(H.shape, torch.nan, dtype=torch.float64)
    num_chunks = -(-len(rows) // chunk_rows)
    turn = threading.Lock()

    @_without_denormals()
    def train(places: Tensor) -> None:
        ids = rows[places]
        ctx = ctx_of(ids)
        with turn:
            sub = st.take(ids)
        loss_b = method.train(sub, oracle_of(ids, ctx), H[places], ctx)
        fine = finite_rows(sub["x"])
        if not bool(fine.all()):
            kept = fine.nonzero()[:, 0]
            ids, sub, loss_b = ids[kept], sub.take(kept), loss_b.masked_fill(~fine, torch.nan)
        with turn:
            for name in sorted(set(st) - set(sub)):  # created by another chunk meanwhile; zero for these rows
                sub[name] = st[name].new_zeros((len(ids), *st[name].shape[1:]))
            st.put(ids, sub)
        loss_B[places] = loss_b

    with _one_thread_per_operation():
        chunks = order.tensor_split(num_chunks) if num_chunks else ()
        if threads == 1 or num_chunks == 1:
            for places in chunks:
                train(places)
        else:
            with ThreadPoolExecutor(threads, thread_name_prefix="train-rows") as pool:
                for done in [pool.submit(train, places) for places in reversed(chunks)]:  # the longest first
                    done.result()
    return loss_B


def finite_rows(x: Tensor) -> Tensor:
    """Return which rows of `x` [B, D] are finite, [B] bool."""
    fine_B = x.sum(dim=1).isfinite()
    doubtful = (~fine_B).nonzero()[:, 0]  # a sum may overflow, too
    fine_B[doubtful] = x[doubtful].isfinite().all(dim=1)
    return fine_B


@contextlib.contextmanager
def _without_denormals() -> Iterator[None]:
    """Round numbers below 10⁻³⁸ to zero in this thread. The momentum of a dead unit ends there, and they are slow."""
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)


@contextlib.contextmanager
def _one_thread_per_operation() -> Iterator[None]:
    """Keep torch from splitting operations among threads, because the chunks already use them."""
    before = torch.get_num_threads()
    if before == 1:
        yield
        return
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)
