"""The interface of local steps, and the loop that all gradient-based steps share.

    for h in 0 .. H−1:   g ← gradient,   d ← update(direction(g)),   x ← x − η_t·d

`schedule.py` defines the learning rate η_t of round t. Without a schedule it is lr·decay^t.

If an algorithm transforms gradients (`direction`), weight decay is added before that. An estimate of the average
gradient without the decay would lead to another optimum. Weight decay never affects buffers (running statistics).

Nodes of a batch may do different numbers of steps. The loop computes all rows until the last node is done. When a node
has done its H steps, its rows of the store are saved, and they are restored at the end. So no update needs a mask, and
later values in such a row, even infinite ones, are discarded.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Annotated, ClassVar, Protocol

import msgspec

from aggregation.lazy_torch import Tensor
from aggregation.neighbourhood import Ctx
from aggregation.steps.schedule import RateConfig
from aggregation.store import Store

# B nodes, D entries of the model

Direction = Callable[["Tensor"], "Tensor"]
"""Maps a gradient [B, D] to the direction to follow instead (`Algorithm.direction`). It may change state, so a step
calls it exactly once for each move of x. The step must not write to its argument or its result."""


class Oracle(Protocol):
    """Computes the gradient of each node's local loss."""

    def __call__(self, x: Tensor, h: int) -> tuple[Tensor, Tensor]:
        """Return the gradient [B, D] and the loss [B] at `x` [B, D], on mini-batch number `h` of this round.

        The same `h` means the same mini-batch, so a step may evaluate one batch at two points (SAM). Gradients are zero
        at buffers. The first call with each `h` may update the running statistics in `x`. The oracle writes nothing
        else. The next call may overwrite the result.
        """


class LossOracle(Oracle, Protocol):
    """An oracle that can skip the gradient, for steps that need only losses."""

    def loss(self, x: Tensor, h: int) -> Tensor:
        """Return the loss [B] at `x` [B, D] on mini-batch `h`. The rules of `Oracle` apply."""


def loss_at(oracle: Oracle, x: Tensor, h: int) -> Tensor:
    """Return the loss [B] at `x`. A `LossOracle` saves the cost of the gradient."""
    only_loss = getattr(oracle, "loss", None)
    loss_B: Tensor = oracle(x, h)[1] if only_loss is None else only_loss(x, h)
    return loss_B


class LocalStep(Protocol):
    """A local optimizer over a batch of nodes, with all its state in the Store (so that it can be checkpointed).

    An optional attribute `moments` lists the entries that a new swarm can start with: float32 [B, D] or int64 [B].
    An optional attribute `passes` is the number of gradients in a step, if it is not 1.
    """

    def rate(self, t: Tensor) -> Tensor:
        """Return the learning rate, float64 [B], in the local rounds `t` [B]. The runtime puts it into `ctx.lr`."""

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:
        """Do `H` [B] int64 steps on `st["x"]`, in place; return the mean loss over them, float64 [B] (0 for H = 0).

        After a node's last step, its rows of the store do not change while other nodes continue. Without `direction`,
        the step follows the plain gradients.
        """


PIECE_ENTRIES = 1 << 18
GPU_CHUNKS = 32  # at most, because each call of a GPU has a fixed cost


class GradientConfig(RateConfig, frozen=True):
    """Parameters that all gradient-based steps have."""

    weight_decay: Annotated[float, msgspec.Meta(ge=0, le=10)] = 0.0
    """wd, pull towards zero per step and unit of learning rate."""


class GradientStep(ABC):
    """A local optimizer that uses one gradient per step. A subclass implements `update`."""

    config: GradientConfig
    decays_gradient: ClassVar[bool] = True
    """Whether weight decay is added to the gradient. False: it is decoupled, and added to the update."""
    _is_decayed = False

    def __init__(self, config: GradientConfig) -> None:
        self.config = config

    def rate(self, t: Tensor) -> Tensor:
        """Return η_t, [B] float64."""
        return self.config.rate(t)

    def begin(self, st: Store, ctx: Ctx) -> None:  # noqa: B027  optional hook
        """Prepare a round, for example by resetting momentum."""

    def gradient(self, st: Store, oracle: Oracle, h: int, ctx: Ctx) -> tuple[Tensor, Tensor]:
        """Return the gradient [B, D] to follow and the loss [B] at x, on mini-batch `h`."""
        return oracle(st["x"], h)

    @abstractmethod
    def update(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Return d [B, D] for x ← x − η·d, zero at buffers. Must not write to the gradient `g`."""

    def end(self, st: Store, H: Tensor, ctx: Ctx) -> None:  # noqa: B027  optional hook
        """Complete the round of `H` [B] steps; rows with H = 0 stay as they are."""

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:
        x_BD = st["x"]
        loss_B = x_BD.new_zeros(H.shape)
        num_steps = int(H.max()) if len(H) else 0
        spent = FinishedRows(st, H)
        self.begin(st, ctx)
        for h in range(num_steps):
            spent.save_finished(h)
            g_BD, now_B = self.gradient(st, oracle, h, ctx)
            self.follow(st, g_BD, ctx, direction)
            add_losses(loss_B, now_B, H.le(h))
        spent.restore_finished()
        self.end(st, H, ctx)
        return loss_B.cpu().double() / H.clamp_min(1)

    def follow(self, st: Store, g: Tensor, ctx: Ctx, direction: Direction | None = None) -> None:
        """Move x once, in place, by the update for the gradient `g` [B, D]."""
        x_BD, rate_B1 = st["x"], as_column(ctx.lr, st["x"])
        self._is_decayed = direction is not None and self.decays_gradient
        if direction is not None:
            g = direction(self._with_decay(st, g, ctx) if self.decays_gradient else g)
        update_BD = self.update(st, g, ctx)
        for columns in pieces_of(x_BD):
            x_BD[:, columns] -= rate_B1 * update_BD[:, columns]

    def decayed(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Return g + wd·x, [B, D], unless the decay is in `g` already; buffers are not pulled to zero."""
        return g if self._is_decayed else self._with_decay(st, g, ctx)

    def _with_decay(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        if not self.config.weight_decay:
            return g
        g_BD = g.clone()
        for span in ctx.space.trained:
            g_BD[:, span] += self.config.weight_decay * st["x"][:, span]
        return g_BD


def as_column(values_B: Tensor, x_BD: Tensor) -> Tensor:
    """Return `values_B` from the CPU as factors for the rows of `x_BD`.

    One value stays on the CPU as a scalar, because a copy would wait until the GPU has finished its work.
    """
    if len(values_B) == 1 and not x_BD.is_cpu:
        return values_B[0].to(x_BD.dtype)
    return values_B.to(x_BD.dtype).to(x_BD.device)[:, None]


def widened(values: Tensor) -> Tensor:
    """Return `values` in float64 for a long sum, unless they are on a GPU. Some lack float64, and all sum in trees."""
    return values.double() if values.is_cpu else values


def add_losses(sum_B: Tensor, loss_B: Tensor, is_done_B: Tensor) -> None:
    """Add `loss_B` to `sum_B` in place, except in the rows `is_done_B`. That mask is on the CPU."""
    loss_B = loss_B.to(sum_B)
    sum_B += loss_B.masked_fill(is_done_B.to(sum_B.device), 0.0) if is_done_B.any() else loss_B


def pieces_of(x_BD: Tensor) -> Iterator[slice]:
    """Yield columns that cover `x_BD`, so that temporaries fit into a CPU's cache, or take little of a GPU's memory."""
    b, width = x_BD.shape
    columns = max(1, PIECE_ENTRIES // max(1, b))
    if not x_BD.is_cpu:
        columns = max(columns, width // GPU_CHUNKS + 1)
    for start in range(0, width, columns):
        yield slice(start, min(start + columns, width))


class FinishedRows:
    """Saves the rows of nodes that have done all their steps, and restores them later."""

    def __init__(self, st: Store, H: Tensor) -> None:
        self._st = st
        self._H = H
        self._rows: list[tuple[Tensor, Store]] = []

    def save_finished(self, h: int) -> None:
        """Save the rows of the nodes that have exactly `h` steps to do. Call it before each step `h`."""
        ids = self._H.eq(h).nonzero()[:, 0]
        if len(ids):
            self._rows.append((ids, self._st.take(ids)))

    def restore_finished(self) -> None:
        """Restore the saved rows."""
        for ids, rows in self._rows:
            for name in set(self._st) - set(rows):  # a tensor created since then is zero in these rows
                rows[name] = self._st[name].new_zeros((len(ids), *self._st[name].shape[1:]))
            self._st.put(ids, rows)
