"""The inputs of a mixing rule: a batch of neighbourhoods, the metadata of their slots, and the context of the round.

A slot is the place of one neighbour's message. The daemon calls a rule with one node (B = 1, the constructors `single`)
and one slot per received message. The simulator calls the same rule with thousands of nodes, padded to the largest
neighbourhood.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import NamedTuple, Protocol

from aggregation.errors import NotFiniteError, ShapeError
from aggregation.lazy_torch import Tensor, torch
from aggregation.param_space import ParamSpace
from aggregation.seeding import Rng
from aggregation.sites import Weighting

# B nodes, K slots, W width of the channel, C columns of a piece, N nodes of a simulation


class Values(Protocol):
    """The vectors of B × K slots, each of width W.

    The daemon has K memory-mapped files, and the simulator has one matrix of all models. A rule reads both slot by slot
    and piece by piece. So mixing needs memory for one piece, not for K models.
    """

    @property
    def shape(self) -> tuple[int, int, int]:
        """(B, K, W)."""

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the vectors."""

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        """Return slot `k` of every node at `columns`: [B, C], on `device`. The caller must not write to it."""

    def rows(self, rows: Tensor | slice) -> Values:
        """Return the slots of the nodes `rows` (int64, or a slice, which copies nothing) only."""

    def columns(self, columns: slice) -> Values:
        """Return a narrower channel: W is the length of `columns`."""


class Dense:
    """Values stored in one tensor [B, K, W]."""

    def __init__(self, v_BKW: Tensor) -> None:
        if v_BKW.ndim != 3:
            raise ShapeError(f"expected [B, K, W], got {tuple(v_BKW.shape)}")
        self.tensor = v_BKW
        b, k, w = v_BKW.shape
        self.shape, self.dtype = (b, k, w), v_BKW.dtype

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        return self.tensor[:, k, columns].to(device)

    def rows(self, rows: Tensor | slice) -> Dense:
        return Dense(self.tensor[rows])

    def columns(self, columns: slice) -> Dense:
        return Dense(self.tensor[:, :, columns])


class VectorValues:
    """Values of one node (B = 1), one vector [W] per slot, such as a memory-mapped snapshot. Copies only pieces.

    C code reads short `vectors` directly, so `slot` of a subclass must return their values.
    """

    def __init__(self, vectors: Sequence[Tensor], width: int) -> None:
        self.vectors = tuple(vectors)
        shape, dtype = (width,), self.vectors[0].dtype if self.vectors else torch.float32
        self.shape, self.dtype = (1, len(self.vectors), width), dtype
        for vector in self.vectors:
            if vector.shape != shape:
                raise ShapeError(f"expected a vector of {width} entries, got {tuple(vector.shape)}")
            if vector.dtype != dtype:
                raise ShapeError(f"expected vectors of one dtype, got {dtype} and {vector.dtype}")

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        return self.vectors[k][None, columns].to(device)

    def rows(self, rows: Tensor | slice) -> Values:
        if (list(range(*rows.indices(1))) if isinstance(rows, slice) else rows.tolist()) == [0]:
            return self
        everything = torch.stack(self.vectors) if self.vectors else torch.empty(0, self.shape[2])
        return Dense(everything.expand(1, -1, -1)[rows])

    def columns(self, columns: slice) -> VectorValues:
        return VectorValues([v[columns] for v in self.vectors], len(range(*columns.indices(self.shape[2]))))


class Gathered:
    """The simulator's values: slots are the rows `ids` [B, K] of the matrix of all models, x [N, W].

    A slot without a neighbour may have any valid row number.
    """

    def __init__(self, x_NW: Tensor, ids_BK: Tensor) -> None:
        if x_NW.ndim != 2 or ids_BK.ndim != 2:
            raise ShapeError(f"expected [N, W] and [B, K], got {tuple(x_NW.shape)} and {tuple(ids_BK.shape)}")
        self.matrix = x_NW
        self.ids = ids_BK
        b, k = ids_BK.shape
        self.shape, self.dtype = (b, k, x_NW.shape[1]), x_NW.dtype

    def slot(self, k: int, columns: slice, device: torch.device) -> Tensor:
        return self.matrix[:, columns].index_select(0, self.ids[:, k].to(self.matrix.device)).to(device)

    def rows(self, rows: Tensor | slice) -> Gathered:
        return Gathered(self.matrix, self.ids[rows])

    def columns(self, columns: slice) -> Gathered:
        return Gathered(self.matrix[:, columns], self.ids)


def block(values: Values, columns: slice, device: torch.device) -> Tensor:
    """Return all slots at `columns`, [B, K, C], for rules that need them side by side. Cost: B·K·C memory."""
    b, k, w = values.shape
    if k == 0:
        return torch.empty(b, 0, len(range(*columns.indices(w))), device=device)
    return torch.stack([values.slot(j, columns, device) for j in range(k)], dim=1)


@dataclass(frozen=True)
class Meta:
    """The metadata of the slots, taken from message headers. Every tensor is [B, K].

    A slot with `ok` False is empty: its weight is 0, and no rule may read its values. All tensors are on one torch
    device, where rules compute their coefficients. That may be the CPU while the models are on a GPU.
    """

    ids: Tensor
    """int64, >= 0: a number that identifies the peer, the same in every round."""
    ok: Tensor
    """bool: the slot contains an accepted message."""
    w: Tensor
    """float64: mixing weight. The `ok` slots of a row sum to at most 1, and the local model gets the rest."""
    age: Tensor
    """float64: rounds (or seconds) since the model was produced, >= 0."""
    steps: Tensor
    """int64: number of local steps that trained the model."""
    degree: Tensor
    """int64: number of neighbours its author had when it was published."""
    samples: Tensor
    """int64: size of its author's training set."""
    origin_version: Tensor
    """int64: the author's sequence number."""

    def __post_init__(self) -> None:
        if len({tensor.shape for tensor in vars(self).values()}) != 1 or self.ok.ndim != 2:
            shapes = {name: tuple(tensor.shape) for name, tensor in vars(self).items()}
            raise ShapeError(f"all of Meta must be [B, K], got {shapes}")
        if self.ok.dtype != torch.bool:
            raise ShapeError(f"ok must be bool, got {self.ok.dtype}")
        if self.w.dtype != torch.float64:
            raise ShapeError(f"w must be float64, got {self.w.dtype}")

    @property
    def shape(self) -> tuple[int, int]:
        """(B, K)."""
        b, k = self.ok.shape
        return b, k

    @classmethod
    def of(cls, ok: Tensor, **known: Tensor) -> Meta:
        """Build from `ok` [B, K] and the given fields. Other fields are 0, except that degree and samples are 1."""
        zero = torch.zeros(ok.shape, dtype=torch.int64)
        real, one = zero.double(), torch.ones_like(zero)
        blank = {"ids": zero, "w": real, "age": real, "steps": zero, "degree": one, "samples": one}
        return cls(ok=ok, **{**blank, "origin_version": zero, **known})

    @classmethod
    def single(
        cls,
        ids: Sequence[int],
        *,
        degree: Sequence[int] | None = None,
        age: Sequence[float] | None = None,
        steps: Sequence[int] | None = None,
        samples: Sequence[int] | None = None,
        origin_version: Sequence[int] | None = None,
    ) -> Meta:
        """Build for one node (B = 1) whose K slots are all present; each sequence has K entries."""
        whole = {"ids": ids, "degree": degree, "steps": steps, "samples": samples, "origin_version": origin_version}
        known = {name: torch.tensor([list(v)], dtype=torch.int64) for name, v in whole.items() if v is not None}
        if age is not None:
            known["age"] = torch.tensor([list(age)], dtype=torch.float64)
        return cls.of(torch.ones(1, len(ids), dtype=torch.bool), **known)

    def rows(self, rows: Tensor) -> Meta:
        """Return the nodes `rows` (int64) only."""
        return Meta(**{f.name: getattr(self, f.name)[rows] for f in fields(self)})

    def slots(self, slots: Tensor) -> Meta:
        """Return the slots `slots` (int64) only, in that order."""
        return Meta(**{f.name: getattr(self, f.name)[:, slots] for f in fields(self)})

    def only(self, which: Tensor) -> Meta:
        """Return a copy in which only the slots `which` [B, K] bool stay ok."""
        ok = self.ok & which.to(self.ok.device)
        return replace(self, ok=ok, w=self.w.masked_fill(~ok, 0.0))

    def weighed(self, w: Tensor) -> Meta:
        """Return a copy with the weights `w` [B, K]. Raises `NotFiniteError` if a used weight is not finite."""
        if not math.isfinite(w.sum()) and not bool(w.isfinite().logical_or(~self.ok).all()):
            raise NotFiniteError("w holds NaN or infinity")
        return replace(self, w=w)


@dataclass(frozen=True)
class Neighbourhood:
    """The neighbourhoods of one channel."""

    own: Tensor
    """[B, W] float32: the local vectors."""
    v: Values
    """K slots of each node, of width W, read piece by piece."""
    meta: Meta
    cov: Tensor | None = None
    """[B, K, W] bool: which entries of a slot arrived; None when all did."""

    def __post_init__(self) -> None:
        b, k, w = self.v.shape
        if self.own.shape != (b, w) or self.meta.ok.shape != (b, k):
            raise ShapeError(f"own {tuple(self.own.shape)}, slots {(b, k, w)}, meta {self.meta.shape} do not fit")
        if k and self.v.dtype != self.own.dtype:
            raise ShapeError(f"slots must have the local dtype, {self.own.dtype}; got {self.v.dtype}")
        if self.cov is not None and (tuple(self.cov.shape) != (b, k, w) or self.cov.dtype != torch.bool):
            raise ShapeError(f"cov must be bool {(b, k, w)}, got {self.cov.dtype} {tuple(self.cov.shape)}")

    @classmethod
    def dense(cls, own: Tensor, v_BKW: Tensor, meta: Meta, cov: Tensor | None = None) -> Neighbourhood:
        """Build from one tensor [B, K, W]."""
        return cls(own, Dense(v_BKW), meta, cov)

    @classmethod
    def single(cls, own: Tensor, vectors: Sequence[Tensor], meta: Meta) -> Neighbourhood:
        """Build for one node from its local vector [W] and K vectors [W], which may be memory-mapped."""
        return cls(own.unsqueeze(0), VectorValues(vectors, own.shape[0]), meta)

    @property
    def shape(self) -> tuple[int, int, int]:
        """(B, K, W)."""
        return self.v.shape

    def rows(self, rows: Tensor) -> Neighbourhood:
        """Return the nodes `rows` (int64) only."""
        cov = None if self.cov is None else self.cov[rows]
        return Neighbourhood(self.own[rows], self.v.rows(rows), self.meta.rows(rows), cov)

    def columns(self, columns: slice) -> Neighbourhood:
        """Return a narrower channel."""
        cov = None if self.cov is None else self.cov[:, :, columns]
        return Neighbourhood(self.own[:, columns], self.v.columns(columns), self.meta, cov)


CUDA_FACTOR = 256
"""Pieces are this much larger on a GPU, where the number of calls dominates the cost."""


def pieces(h: Neighbourhood, entries: int) -> Iterator[tuple[slice, slice]]:
    """Cut [B, W] into (rows, columns) of at most `entries` entries. Prefers whole rows, which read fastest."""
    b, _, w = h.shape
    entries *= CUDA_FACTOR if h.own.is_cuda else 1
    columns = max(1, min(w, entries))
    rows = max(1, entries // columns)
    for top in range(0, b, rows):
        for left in range(0, w, columns):
            yield slice(top, min(top + rows, b)), slice(left, min(left + columns, w))


class Reach(NamedTuple):
    """How far an honest member can move each weight in one round (`aggregation.stages.reach`)."""

    of_slots: Tensor  # float64 [B, K]
    is_local: bool = False  # it rests on the local optimizer, and other members may have other ones


class Outliers(NamedTuple):
    """Each slot's change as a multiple of the usual one, and whether its model looks broken. Both are [B, K]."""

    ratio: Tensor  # NaN if the slot is empty, or if no model has changed
    is_outlier: Tensor


@dataclass(frozen=True)
class Inbox:
    """All channels of one mixing event."""

    meta: Meta
    channels: Mapping[str, Values]
    cov: Mapping[str, Tensor] = field(default_factory=dict)
    shares: Tensor | None = None
    """float64 [B, K]: replaces the mixing weights, if the slots are sums of several members' models."""
    has_other_base: Tensor | None = None
    """bool [B]: a slot could not be fetched as a change (`aggregation.codecs.deltas`). None: all could."""
    reach: Callable[[], Reach] | None = None
    """None: the models are not judged."""
    sent: Tensor | None = None
    """float16 [B, P]: the local parameters as the receivers have got them. None: they are rounded again, if need be."""
    is_catching_up: bool = False
    """The received models replace the local one. See `aggregation.weights.base.weigh`."""
    kept: Tensor | None = None
    """float64 [B, K]: the share of its weight that a stage leaves to each slot."""
    outliers: Outliers | None = None
    """The findings of `aggregation.stages.bound`."""
    is_empty: Tensor | None = None
    """bool [B, K]: the slot's author has no values of this piece (`aggregation.stages.pieces`)."""
    counted: Tensor | None = None
    """bool [B, 1 + K]: the models that share the whole weight, with the local one first. None: all."""

    def first(self, name: str) -> Tensor:
        """Return the first entry of channel `name` in each slot, [B, K]; NaN where the message came without it."""
        return block(self.channels[name], slice(0, 1), self.meta.ok.device)[:, :, 0]

    def neighbourhood(self, name: str, own: Tensor) -> Neighbourhood:
        """Return the neighbourhoods of channel `name` around `own` [B, W]."""
        return Neighbourhood(own, self.channels[name], self.meta, self.cov.get(name))


class Evaluator(Protocol):
    """Evaluates models on the local validation data of each node."""

    def loss(self, models: Tensor) -> Tensor:
        """Return the loss of each model: [B, M, W] -> [B, M]."""

    def per_class_f1(self, models: Tensor) -> Tensor:
        """Return the F1 score of each model and class: [B, M, W] -> [B, M, classes]."""


class HeldOutEvaluator(Protocol):
    """An `Evaluator` of nodes that have samples which they never train on."""

    def held_out_losses(self, models: Tensor) -> Tensor:
        """Return the loss of each model, then the number of samples: [B, M, W] -> [B, M + 1]. NaN without samples."""


class Public(Protocol):
    """P unlabelled samples of C classes that all peers have, for distillation."""

    def probabilities(self, x: Tensor) -> Tensor:
        """Return the class probabilities of each model `x` [B, D] on the samples, [B, P, C], in the dtype of `x`."""

    def distil(self, x: Tensor, targets: Tensor) -> Tensor:
        """Return the gradient [B, D] at `x` [B, D] of the mean over samples of KL(targets ‖ probabilities(x)).

        `targets` is [B, P, C]; the gradient is zero at buffers. The next call may overwrite the result.
        """

    def label_shares(self) -> Tensor:
        """Return the share of each class in the labels that each node trains on, [B, C]; rows sum to 1."""


class Embedded(Protocol):
    """The embeddings of each node's training samples: the inputs of `ParamSpace.last_layer`."""

    def class_sums(self, x: Tensor) -> Tensor:
        """Return the number of samples of each class, and the sum of their embeddings: float64 [B, C, 1 + E].

        The first call fixes the earlier layers to those of `x` [B, D]. They must not change afterwards.
        """


@dataclass(frozen=True)
class Ctx:
    """The context that every hook gets besides the state. Tensors are [B], in the order of the rows."""

    t: Tensor
    """int64: local round."""
    now: Tensor
    """float64: seconds, virtual or monotonic."""
    lr: Tensor
    """float64: learning rate in force, from `LocalStep.rate`."""
    neighbours: Tensor
    """int64: current number of neighbours, as published in `Meta.degree`.

    It is known in `mix`, `catch_up`, `finish` and `on_view`. In earlier hooks, any use of it raises `NeedsError`.
    """
    space: ParamSpace
    rng: Rng
    eval: Evaluator | None = None
    public: Public | None = None
    embedded: Embedded | None = None
    frac: Tensor | None = None
    """float64: t / T where the number of rounds is known."""
    nodes: Sequence[str] = ()
    """The peer id of each row, where it is known."""
    sites: Sequence[Weighting] = ()
    """How each row's site counts. Empty: sizes are ignored."""
    on_weights: Callable[[Tensor], None] | None = None
    """A mixing rule calls it with the weights [B, K] that it has really given to the slots."""
    stride: Tensor | None = None
    """int64: the number of usual steps that each local step replaces (`stretched`). None: one."""

    @classmethod
    def single(
        cls,
        *,
        t: int,
        lr: float,
        neighbours: int,
        space: ParamSpace,
        rng: Rng,
        now: float = 0.0,
        frac: float | None = None,
        eval: Evaluator | None = None,  # noqa: A002  the name of the field
        public: Public | None = None,
        embedded: Embedded | None = None,
        node: str = "",
        site: Weighting | None = None,
    ) -> Ctx:
        """Build for one node (B = 1)."""
        return cls(
            t=torch.tensor([t]),
            now=_real(now),
            lr=_real(lr),
            neighbours=torch.tensor([neighbours]),
            space=space,
            rng=rng,
            eval=eval,
            public=public,
            embedded=embedded,
            frac=None if frac is None else _real(frac),
            nodes=(node,),
            sites=() if site is None else (site,),
        )

    def stretched(self, factors: Sequence[float]) -> Ctx:
        """Return the context of local steps that are longer by each row's factor (`Weighting.shortened`)."""
        factor_B = self.lr.new_tensor(factors)
        stride_B = factor_B.round().long()
        return replace(self, lr=self.lr * factor_B, stride=stride_B if stride_B.gt(1).any() else None)

    def rows(self, rows: Tensor) -> Ctx:
        """Return the nodes `rows` (int64) only."""
        index = rows.tolist()
        return replace(
            self,
            t=self.t[rows],
            now=self.now[rows],
            lr=self.lr[rows],
            stride=None if self.stride is None else self.stride[rows],
            neighbours=self.neighbours[rows],
            rng=lambda row, purpose: self.rng(index[row], purpose),
            frac=None if self.frac is None else self.frac[rows],
            nodes=self.nodes and [self.nodes[row] for row in index],
            sites=self.sites and [self.sites[row] for row in index],
            on_weights=None,
        )


def _real(value: float) -> Tensor:
    return torch.tensor([value], dtype=torch.float64)
