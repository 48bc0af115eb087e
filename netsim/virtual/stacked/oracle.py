"""Mini-batches, gradients and evaluation of many peers on their local data.

Shapes: B rows, S steps, N samples of a mini-batch, D entries of a model, M models for each row, P samples for an
evaluation, C classes.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from aggregation.seeding import Rng, torch_seeded
from netsim.virtual.stacked.model import Descends, MiniBatches, StackedModel
from peer.train.oracles.base import MAX_EVAL_SAMPLES
from peer.train.task import Data

BLOCK_BYTES = 4 << 20  # of inputs that `descend` gathers at once
PIECE_SAMPLES = 32 * MAX_EVAL_SAMPLES  # rows x samples in one evaluation call

_default_generator = threading.Lock()  # held while torch's default generator is seeded for one oracle


def num_steps(num_samples: int, batch_size: int, *, epochs: int, steps: int) -> int:
    """Return the local steps of a round: `steps`, or the steps of `epochs` if that is 0. Without samples it is 0."""
    if not num_samples:
        return 0
    return steps or epochs * -(-num_samples // batch_size)


class RowsChunk(NamedTuple):
    """Some rows, with the indices of their samples."""

    rows: Tensor | None  # int64 [b]; None for all rows
    samples: Tensor  # int64 [b, N]


class RowBatches:
    """The mini-batches of one round for all rows, as indices into the shared set. `shards` has each row's indices.

    Each row gets the batches of `peer.train.oracles.base.Batches`, drawn from `rng(row, "batches of epoch e")`. Rows
    without samples take no steps. `steps` is one number for all rows, or one for each.
    """

    def __init__(
        self, shards: Sequence[Tensor], batch_size: int, *, epochs: int, steps: int | Sequence[int], rng: Rng
    ) -> None:
        sizes = [len(shard) for shard in shards]
        if isinstance(steps, int):
            steps = [num_steps(n, batch_size, epochs=epochs, steps=steps) for n in sizes]
        self.H = torch.tensor(steps, dtype=torch.int64)  # steps of each row, [B]
        width = min(batch_size, max(sizes, default=0))
        num_rows, most = len(sizes), int(self.H.max()) if sizes else 0
        order = _draw(sizes, self.H.tolist(), width, most, rng).view(num_rows, most, width)
        size_B = torch.tensor(sizes, dtype=torch.int64)
        if most:
            begin_B = (size_B.cumsum(0) - size_B).masked_fill(size_B == 0, 0)
            order += begin_B[:, None, None]
        chosen = order.transpose(0, 1).reshape(-1)
        self._index = torch.cat(list(shards)).index_select(0, chosen).view(most, num_rows, width)
        h_H1 = torch.arange(most)[:, None]
        per_epoch_B = (size_B + max(1, width) - 1).div(max(1, width), rounding_mode="floor").clamp_min(1)
        count_HB = (size_B - h_H1 % per_epoch_B * width).clamp_max(width)
        goes_on_HB = h_H1 < self.H
        self._are_full: list[bool] = (count_HB.eq(width) | ~goes_on_HB).all(dim=1).tolist()
        self._count = count_HB * goes_on_HB

    def whole(self, H: Tensor) -> tuple[Tensor, Tensor]:
        """Return all mini-batches, int64 [S, B, N], and each sample's weight in its row's mean, float32 [S, B, N].

        S is the largest of `H` [B]. The weight is 0 for padding, and for rows that have finished their `H` steps.
        """
        most = int(H.max()) if len(H) else 0
        index, count_SB1 = self._index[:most], self._count[:most].unsqueeze(2)
        goes_on_SB1 = (torch.arange(most)[:, None] < H).unsqueeze(2)
        filled_SBN = (torch.arange(index.shape[2]) < count_SB1) & goes_on_SB1
        return index, filled_SBN / count_SB1.clamp_min(1)

    def is_full(self, h: int) -> bool:
        """Return whether all rows that take step `h` have a full mini-batch."""
        return self._are_full[h]

    def pieces(self, h: int) -> list[RowsChunk]:
        """Return mini-batch `h` in pieces. The last piece that contains a row is the right one for it.

        The first piece has all rows, in the most common size. Rows that have finished get arbitrary samples.
        """
        index, counts = self._index[h], self._count[h]
        if self.is_full(h):
            return [RowsChunk(None, index)]
        nums = counts.bincount()
        nums[0] = 0
        common = int(nums.argmax())
        pieces = [RowsChunk(None, index[:, :common].contiguous())]
        for size in nums.nonzero()[:, 0].tolist():
            if size != common:
                rows = (counts == size).nonzero()[:, 0]
                pieces.append(RowsChunk(rows, index[rows, :size]))
        return pieces


def _draw(sizes: list[int], steps: list[int], width: int, most: int, rng: Rng) -> Tensor:
    """Return each row's indices into its shard in training order, [B · most · width].

    Each epoch is padded with zeros to full mini-batches.
    """
    begins: list[int] = []
    drawn: list[Tensor] = []
    for row, (size, num) in enumerate(zip(sizes, steps, strict=True)):
        if not num:
            continue
        begin, end = row * most * width, (row * most + num) * width
        room = -(-size // width) * width
        for epoch, at in enumerate(range(begin, end, room)):
            order = torch.randperm(size, generator=rng(row, f"batches of epoch {epoch}"))
            begins.append(at)
            drawn.append(order if size <= end - at else order[: end - at])
    if not drawn:
        return torch.zeros(len(sizes) * most * width, dtype=torch.int64)
    found = torch.cat(drawn)
    if len(found) == len(sizes) * most * width:
        return found
    lengths = np.fromiter(map(len, drawn), np.int64, len(drawn))
    shifts = np.asarray(begins) - (lengths.cumsum() - lengths)
    places = torch.from_numpy(np.repeat(shifts, lengths) + np.arange(len(found)))
    return torch.zeros(len(sizes) * most * width, dtype=torch.int64).index_copy_(0, places, found)


class Statistics:
    """Makes each mini-batch update a row's running statistics once, and only from that row's samples.

    The statistics are at `spans` in `x` [B, D]. A mini-batch is first computed for all rows, then again for the rows of
    another size. `is_new` is false for a second pass over it, such as SAM's, which must not update them.
    """

    def __init__(self, x: Tensor, spans: Sequence[slice], *, is_new: bool) -> None:
        self._x = x
        self._spans = spans
        self._is_new = is_new
        self._before = [x[:, span].clone() for span in spans]

    def of(self, rows: Tensor) -> Tensor:
        """Return copies of `rows` (int64) with their statistics from before this mini-batch."""
        own = self._x.index_select(0, rows)
        for span, before in zip(self._spans, self._before, strict=True):
            own[:, span] = before[rows]
        return own

    def moved(self, rows: Tensor, own: Tensor) -> None:
        """Copy the statistics of `rows` from `own`."""
        for span in self._spans:
            self._x[rows, span] = own[:, span]

    def settle(self) -> None:
        """Undo the updates if this was a second pass."""
        if not self._is_new:
            for span, before in zip(self._spans, self._before, strict=True):
                self._x[:, span] = before


class _Samples(NamedTuple):
    rows: Tensor | None
    inputs: Tensor
    targets: Tensor
    share: Tensor | None


class StackedOracle:
    """The `aggregation.steps.Oracle` of B peers for one round. `shards[b]` has row b's indices into `data`.

    The mini-batches equal those of daemons with the same generators. Several threads may use separate oracles on the
    same model and data.

    Dropout masks are seeded from the first row's generator. They are reproducible, but depend on which rows share an
    oracle, and differ from a daemon's. Calls with dropout run one at a time.
    """

    def __init__(
        self,
        model: StackedModel,
        data: Data,
        shards: Sequence[Tensor],
        *,
        batch_size: int,
        epochs: int,
        steps: int | Sequence[int],
        rng: Rng,
    ) -> None:
        self._model = model
        self._data = data
        self._rng = rng
        self.batches = RowBatches(shards, batch_size, epochs=epochs, steps=steps, rng=rng)
        self.H = self.batches.H  # steps of each row, int64 [B]
        self._gradient: Tensor | None = None
        self._num_calls = 0
        self._at = self._newest = -1
        self._samples: list[_Samples] = []
        self._whole: tuple[Tensor, Tensor] | None = None

    def __call__(self, x: Tensor, h: int) -> tuple[Tensor, Tensor]:
        """Return the gradient [B, D] and the loss [B] at `x` [B, D] on mini-batch `h`; see `Oracle`."""
        if self._gradient is None:
            self._gradient = torch.empty_like(x)
        with self._seeded():
            whole, *rest = self._mini_batch(x, h)
            statistics = self._statistics(x, h)
            g_BD, loss_B = self._model.gradient(x, whole.inputs, whole.targets, self._gradient, share=whole.share)
            for some in rest:
                assert some.rows is not None
                own = statistics.of(some.rows)
                g_bD, loss_b = self._model.gradient(own, some.inputs, some.targets)
                statistics.moved(some.rows, own)
                g_BD.index_copy_(0, some.rows, g_bD)
                loss_B.index_copy_(0, some.rows, loss_b)
            statistics.settle()
        return g_BD, loss_B

    def loss(self, x: Tensor, h: int) -> Tensor:
        """Return only the loss [B]; see `LossOracle`."""
        with self._seeded():
            whole, *rest = self._mini_batch(x, h)
            statistics = self._statistics(x, h)
            loss_B = self._model.loss(x, whole.inputs, whole.targets, share=whole.share)
            for some in rest:
                assert some.rows is not None
                own = statistics.of(some.rows)
                loss_b = self._model.loss(own, some.inputs, some.targets)
                statistics.moved(some.rows, own)
                loss_B.index_copy_(0, some.rows, loss_b)
            statistics.settle()
        return loss_B

    def descend(self, x: Tensor, H: Tensor, rate: Tensor) -> Tensor | None:
        """Run `H` [B] steps of x ← x − rate · gradient in place, and return the summed losses [B]. `rate` is [B, 1].

        Returns None and changes nothing if model or loss do not support it. `H` must not exceed `self.H`.
        """
        targets = self._data.targets
        if not isinstance(self._model, Descends) or (not targets.is_floating_point() and int(targets.min()) < 0):
            return None  # the loss may ignore negative targets
        return self._model.descend(x, rate, self._blocks(H))

    def _blocks(self, H: Tensor) -> Iterator[MiniBatches]:
        index, share = self.batches.whole(H)
        if not len(index):
            return
        sample_bytes = self._data.inputs[:1].numel() * self._data.inputs.element_size()
        num_steps = max(1, BLOCK_BYTES // (index[0].numel() * sample_bytes))
        for chosen, part in zip(index.split(num_steps), share.split(num_steps), strict=True):  # type: ignore[no-untyped-call]
            yield MiniBatches(gather(self._data.inputs, chosen), gather(self._data.targets, chosen), part)

    def _mini_batch(self, x: Tensor, h: int) -> list[_Samples]:
        """Return the samples of all rows, followed by those of rows with another batch size if necessary."""
        if h != self._at:
            self._samples = self._weighed(x, h) or [
                _Samples(rows, *self._gather(index), None) for rows, index in self.batches.pieces(h)
            ]
            self._at = h
        return self._samples

    def _weighed(self, x: Tensor, h: int) -> list[_Samples] | None:
        """Return one padded batch with weights, or None if all batches are full or the model cannot weigh samples."""
        if self.batches.is_full(h):
            return None
        if self._whole is None:
            self._whole = self.batches.whole(self.H)
        index, share = self._whole
        inputs, targets = self._gather(index[h])
        return [_Samples(None, inputs, targets, share[h])] if self._model.weighs(x, inputs, targets) else None

    def _statistics(self, x: Tensor, h: int) -> Statistics:
        is_new, self._newest = h > self._newest, max(h, self._newest)
        return Statistics(x, self._model.space.spans("buffer") if self._model.moves else (), is_new=is_new)

    def _gather(self, index: Tensor) -> tuple[Tensor, Tensor]:
        return gather(self._data.inputs, index), gather(self._data.targets, index)

    @contextlib.contextmanager
    def _seeded(self) -> Iterator[None]:
        if not self._model.draws:
            yield
            return
        self._num_calls += 1
        seed = self._rng(0, f"training, call {self._num_calls}").initial_seed()
        with _default_generator, torch_seeded(seed):
            yield


def gather(whole: Tensor, index: Tensor) -> Tensor:
    """Return `whole[index]`. For small samples this is four times as fast as torch's indexing."""
    return whole.index_select(0, index.reshape(-1)).view(*index.shape, *whole.shape[1:])


class StackedEvaluator:
    """The `aggregation.neighbourhood.Evaluator` of B rows, on up to `MAX_EVAL_SAMPLES` local samples of each.

    The samples are drawn on first use, and equal those of `peer.train.oracles.base.LocalEvaluator`.
    """

    def __init__(self, model: StackedModel, data: Data, shards: Sequence[Tensor], rng: Rng) -> None:
        self._model = model
        self._data = data
        self._shards = shards
        self._rng = rng

    def loss(self, models: Tensor) -> Tensor:
        """Return the task's loss of each model on the row's samples: [B, M, D] -> float64 [B, M]."""

        def score(x: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
            return self._model.loss(x, inputs, targets, training=False).double()

        return self._evaluate(models, score)

    def per_class_f1(self, models: Tensor) -> Tensor:
        """Return the F1 score of each model and class, [B, M, D] -> float64 [B, M, C]; 0 for absent classes.

        The targets must be labels, and the model must return C scores for each sample.
        """

        def score(x: Tensor, inputs: Tensor, targets: Tensor) -> Tensor:
            output_BPC = self._model.outputs_of_own(x, inputs)
            classes = torch.arange(output_BPC.shape[-1])
            guessed_BPC = output_BPC.argmax(dim=-1)[..., None] == classes
            true_BPC = targets[..., None] == classes
            hits_BC = (guessed_BPC & true_BPC).sum(dim=1).double()
            return 2 * hits_BC / (guessed_BPC.sum(dim=1) + true_BPC.sum(dim=1)).clamp_min(1)

        return self._evaluate(models, score)

    def _evaluate(self, models: Tensor, score: Callable[[Tensor, Tensor, Tensor], Tensor]) -> Tensor:
        scores_BM: Tensor | None = None
        for rows, index in self._chunks:
            inputs, targets = gather(self._data.inputs, index), gather(self._data.targets, index)
            part = [score(models[rows, m], inputs, targets) for m in range(models.shape[1])]
            if not part:
                break
            scores = torch.stack(part, dim=1)
            if scores_BM is None:
                scores_BM = scores.new_full((len(models), *scores.shape[1:]), torch.nan)
            scores_BM[rows] = scores
        if scores_BM is None:
            return torch.full(models.shape[:2], torch.nan, dtype=torch.float64)
        return scores_BM

    @cached_property
    def _chunks(self) -> list[tuple[Tensor, Tensor]]:
        """Groups of rows [b] with the same number of samples, and their indices [b, P]. A group fits in the cache."""
        return list(self._drawn())

    def _drawn(self) -> Iterator[tuple[Tensor, Tensor]]:
        by_size: dict[int, list[int]] = {}
        for row, shard in enumerate(self._shards):
            by_size.setdefault(min(len(shard), MAX_EVAL_SAMPLES), []).append(row)
        for size, rows in sorted(by_size.items()):
            if not size:
                continue  # these rows get NaN
            num = max(1, PIECE_SAMPLES // size)
            for start in range(0, len(rows), num):
                piece = rows[start : start + num]
                yield torch.tensor(piece), torch.stack([self._samples(row) for row in piece])

    def _samples(self, row: int) -> Tensor:
        shard = self._shards[row]
        return shard[torch.randperm(len(shard), generator=self._rng(row, "samples to judge by"))[:MAX_EVAL_SAMPLES]]
