"""The interface of attacks, and what an attacker can see."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from aggregation.errors import ConditionError, ShapeError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx, Meta
from aggregation.store import Store

CHUNK_ENTRIES = 1 << 17

# N nodes, K slots, W width of the channel, F attackers, R receivers of an attacker, C columns of a piece


@dataclass(frozen=True)
class AttackView:
    """The attackers' knowledge of one channel in one round. All tensors are read-only."""

    channel: str
    x: Tensor
    """[N, W]: the honest message of each node, including the attackers."""
    byzantine: Tensor
    """int64 [F]: rows of the attackers, in ascending order."""
    dst: Tensor
    """int64 [F, R]: rows of the receivers of each attacker; any row where `ok` is False."""
    ok: Tensor
    """bool [F, R]: which receivers exist."""
    hoods: Meta | None = None
    """[N, K]: the senders (`ids`) and mixing weights (`w`) of each node."""
    outputs: Callable[[Tensor], Tensor] | None = None
    """Runs the actual rule: maps the attackers' vectors [F, R, W] to the mixed models of all nodes, [N, D]."""

    def __post_init__(self) -> None:
        n, rows = len(self.x), self.byzantine.tolist()
        if self.x.ndim != 2:
            raise ShapeError(f"x must be [N, W], got {tuple(self.x.shape)}")
        if self.byzantine.ndim != 1 or rows != sorted({row for row in rows if 0 <= row < n}):
            raise ShapeError(f"byzantine must be different rows of {n} nodes in ascending order, got {rows}")
        if self.dst.ndim != 2 or len(self.dst) != len(rows) or self.dst.shape != self.ok.shape:
            shapes = tuple(self.dst.shape), tuple(self.ok.shape)
            raise ShapeError(f"dst and ok must be [F, R] with F = {len(rows)}, got {shapes}")
        if bool(((self.dst < 0) | (self.dst >= n)).any()):
            raise ShapeError(f"dst must be rows of {n} nodes, got {self.dst.tolist()}")
        if self.hoods is not None and self.hoods.shape[0] != n:
            raise ShapeError(f"hoods must be of {n} nodes, got {self.hoods.shape}")

    @property
    def honest(self) -> Tensor:
        """int64 [H]: rows of the honest nodes."""
        is_honest = torch.ones(len(self.x), dtype=torch.bool)
        is_honest[self.byzantine] = False
        return is_honest.nonzero()[:, 0]

    def pieces(self) -> Iterator[slice]:
        """Cut the width so that a piece of all nodes fits into the cache."""
        n, w = self.x.shape
        columns = max(1, CHUNK_ENTRIES // max(1, n))
        return (slice(start, min(start + columns, w)) for start in range(0, w, columns))

    def moments(self) -> tuple[Tensor, Tensor]:
        """Return mean μ and unbiased standard deviation σ of the honest vectors, per coordinate, [W] of x's dtype.

        Sums are in float64, and σ is zero if only one node is honest. Raises `ConditionError` if none is honest, and
        `ShapeError` for a channel of masks or whole numbers.
        """
        self.require_floating()
        if len(self.byzantine) == len(self.x):
            raise ConditionError(f"needs f < n to have an honest node; got n = f = {len(self.x)}")
        mean_W, std_W = self.x.new_zeros(self.x.shape[1]), self.x.new_zeros(self.x.shape[1])
        honest = self.honest.to(self.x.device)
        for piece in self.pieces():
            x_HC = self.x[:, piece].index_select(0, honest).double()
            mean_W[piece] = x_HC.mean(dim=0)
            std_W[piece] = x_HC.std(dim=0) if len(honest) > 1 else 0.0
        return mean_W, std_W

    def require_floating(self) -> None:
        """Raise `ShapeError` for a channel of masks or whole numbers."""
        if not self.x.is_floating_point():
            raise ShapeError(
                f"channel {self.channel!r} must be of a floating dtype for this attack, got {self.x.dtype}"
            )

    def own(self) -> Tensor:
        """Return the attackers' honest messages, [F, R, W], read-only."""
        return self.x[self.byzantine.to(self.x.device)][:, None, :].expand(-1, self.dst.shape[1], -1)

    def to_all(self, v_W: Tensor) -> Tensor:
        """Return one vector [W] as the message of every attacker to every receiver, [F, R, W], read-only."""
        return v_W.expand(*self.dst.shape, -1)


class Attack(ABC):
    """Builds the attackers' messages. It keeps state in the store and draws random numbers from `ctx.rng`."""

    @abstractmethod
    def craft(self, view: AttackView, ctx: Ctx, st: Store) -> Tensor:
        """Return the message of each attacker to each of its receivers, [F, R, W], in the dtype of `view.x`.

        The rows of `ctx` and `st` are the attackers. The result is only read, so it may be a view of one vector.
        """

    def labels(self, y: Tensor, num_classes: int) -> Tensor:
        """Return the labels that attackers train on in place of `y` (any shape, int64)."""
        return y
