"""The oracle for a `LocalTask`: gradients and evaluation on a device's local data. Imports torch.

Local steps read batches in order. Some read a batch twice (SAM), so the newest one is kept. An indexable set is
shuffled by (seed, device, round), so a round gives the same bits after a crash. A stream continues across rounds,
because otherwise only its first samples would be used. After a crash it restarts from the beginning.

A batch may be computed in micro-batches (`train.micro_batch`). They shrink automatically if memory runs out.

Shapes: D exchanged parameters, M models, P batches for judging, C classes.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Subset, default_collate

from aggregation.param_space import ParamSpace
from aggregation.selectors import frozen_layers, hold_still
from aggregation.store import Store
from peer.config.disclosure import MIN_SUMMED
from peer.core.sources import Source
from peer.errors import Cause, TrainerError
from peer.evaluation.metrics import COMMON, HELD_OUT, EvaluationResult, Sums
from peer.train.batches import Answers, size_of, targets_of, with_other_targets
from peer.train.client.notices import NoticeHook, Topic, other_unit
from peer.train.client.settings import TrainConfig
from peer.train.conventions.checks import broken_conventions
from peer.train.conventions.outputs import Doubt
from peer.train.conventions.recognition import recognise
from peer.train.data.loaders import (
    BatchIndices,
    CachedBatches,
    Collate,
    batches_of,
    even_picks,
    is_float64,
    picked_loader,
    stream_loader,
    tensors_of,
    to_device,
)
from peer.train.data.splits import LocalSets, is_indexable, unwrapped
from peer.train.evaluation.measuring import MetricAccumulator, mixed_picks, samples_at_once, sees_whole_set
from peer.train.evaluation.micro_batches import in_micro_batches, micro_batches, terms_of
from peer.train.failures import describe_error
from peer.train.hardware import channels_last
from peer.train.hardware.precision import computing_in_bfloat16, uses_bfloat16
from peer.train.local_task import LocalStatistics, LocalTask, PersonBatches
from peer.train.models.frozen_statistics import FREE_ROUNDS, excess_of, next_usual_norm
from peer.train.oracles import batch_norm
from peer.train.oracles.base import (
    MAX_EVAL_SAMPLES,
    Accuracy,
    Batches,
    Count,
    GradientOracle,
    ProgressHook,
    f1_scores,
    ignore,
    labels_in,
)
from peer.train.oracles.binding import Binding
from peer.train.oracles.releases import MAX_SUMMARISED, Releases
from peer.train.out_of_memory import OUT_OF_MEMORY, is_out_of_memory

USUAL_NORM = "trainer.usual_norm"  # store key: the norm to which frozen statistics clip the gradient, [1]
SHORT_ROUND = 10  # steps; a shorter round fits to a random part of the samples, and compares them only sometimes
FITTED_IN_SHORT_ROUND = 256
MAX_EVALUATED, MAX_EVALUATED_ENTRIES = 256, 1 << 18  # in one batch of plain tensors
MAX_COMPARED = 4096  # held-out samples for choosing the best model
NOT_CUT = "batches without samples first cannot be cut; lower method.batch_size instead"


class LocalOracle(GradientOracle):
    """The oracle of one node. `sets` is its local data, and `common` is the common test set."""

    def __init__(
        self,
        model: nn.Module,
        space: ParamSpace,
        task: LocalTask,
        sets: LocalSets,
        common: Any | None,
        config: TrainConfig,
        device: torch.device,
        on_progress: ProgressHook,
        on_notice: NoticeHook = ignore,
    ) -> None:
        super().__init__(model, space, on_progress)
        batch_norm.allow_single_samples(model)
        self.task, self._sets, self._config, self._device = task, sets, config, device
        self._common = None if common is None else unwrapped(common)[0]
        self._on_notice = on_notice
        self.releases = Releases(sets, config.data.measured, self._report_unsaved)
        self._uses_bfloat16 = uses_bfloat16(config.train.precision, model, device, suits_task=task.suits_bfloat16)
        self.is_stream, self.split = sets.is_stream, sets.split
        held_out: Any = sets.held_out
        self.num_held_out = len(held_out) if is_indexable(held_out) else None
        self._still = [layer for _, layer in frozen_layers(model)]
        self._freezable = batch_norm.averaged_layers(model, space) if task.freezes_statistics else []
        self._is_frozen = False  # the statistics of those layers
        self._usual_norm: Tensor | None = None  # of their gradient, on the model's device, [1]
        self._stored_norm: Tensor | None = None  # gets that norm at the end of a round
        team = sets.loader
        usual = config.batch_size if sets.is_stream else task.batch_size_for(config.batch_size, len(sets.train))
        self.batch_size = (team.batch_size if team is not None else None) or usual
        self._collate: Collate = task.collate if team is None else team.collate_fn
        self._is_stacked = not task.has_own("collate") if team is None else team.collate_fn is default_collate
        self._at_once = config.train.micro_batch or self.batch_size
        self.doubt: Doubt | None = None  # about the meaning of the model's outputs
        if not task.is_recognised:
            self.doubt = recognise(task, model, sets.train, self._collate, self._at_once)
        if self.doubt:
            on_notice(Topic("outputs", self.doubt.do), self.doubt.says)
        if self._at_once < self.batch_size and not task.layout.has_samples_first:
            raise TrainerError(f"train.micro_batch: {NOT_CUT}")
        self._is_plain = self._is_stacked and not any(map(task.has_own, ("loss", "metric", "answers")))
        self._puts_channels_last = self._is_plain and channels_last.gains_from_it(model, device)
        tensors = tensors_of(sets.train) if self._is_plain and team is None else ()
        self._plain_at_once = evaluated_at_once(task, model, tensors, self.batch_size)
        self._binding = Binding(model, space)
        self._order = _Order()
        self._stream: Iterator[Any] | None = None
        self._stream_heads: dict[tuple[int, int, int], CachedBatches] = {}
        self._kept: dict[tuple[int, int, int], list[Any]] = {}  # batches of tiny samples
        self._sizes: dict[int, int] = {}
        self._has_reported_parts = False
        self._unlike: set[str] = set()
        self._held_out_losses: list[tuple[Tensor, float]] = []  # of the last two models
        self._at, self._batch = -1, None
        if sets.is_stream and not config.local_steps:
            raise TrainerError("data() returns a stream, which has no end: set method.local_steps")
        self.num_samples = self.batch_size * config.local_steps if sets.is_stream else len(sets.train)
        if self._at_once < self.batch_size:
            self._report_micro_batch("micro_batch")

    def label_counts(self) -> dict[int, int]:
        try:
            return dict(Counter(labels_in(self.task, self._sets.train).tolist()))
        except TrainerError:  # the samples have no labels
            return {}

    def begin_round(self, permutation: Callable[[int], torch.Generator], count: Count | None = None) -> int:
        self._newest = self._at = -1
        if self.releases.save_again():
            self.releases = Releases(self._sets, self._config.data.measured, self._report_unsaved)
            vars(self).pop("_statistics", None)
        if self.is_stream:
            usual = self._config.local_steps
            self._num_steps = usual if count is None else count(usual)
            self._order.seed = permutation(0).initial_seed()
            return self._num_steps
        batches = Batches.of(self._config, self.num_samples, self.batch_size, permutation, count)
        self._order.begin(batches, permutation(0).initial_seed())
        self._stream = None
        self._num_steps = len(batches)
        return self._num_steps

    def plan_freeze(self, store: Store, round: int) -> None:
        if self._freezable:
            self._is_frozen = round >= FREE_ROUNDS
            self._stored_norm = store.state(USUAL_NORM, store["x"][:, 0])
            self._usual_norm = self._stored_norm.to(self._device)

    def end_round(self) -> None:
        super().end_round()
        if self._stored_norm is not None and self._usual_norm is not None:
            self._stored_norm.copy_(self._usual_norm)

    @torch.no_grad()
    def _fit(self, x: Tensor) -> None:
        """Let the task fit buffers of the model `x` [D] to held-out samples, in place."""
        if (
            self._sets.unseen is None
            or not self.task.needs_unseen
            or not self._config.disclosure.allows(Source.HELD_OUT)
        ):
            return
        self._load_for_eval(x)
        unseen, count = self._sets.unseen, self._config.data.measured
        if self._num_steps < SHORT_ROUND:
            parts = list(self._some(unseen, count, FITTED_IN_SHORT_ROUND))
            self.task.fit(self._model, [parts[self._order.seed % len(parts)]] if parts else [])
        else:
            self.task.fit(self._model, self._some(unseen, count))
        self._space.read_buffers_(self._model, x)

    @torch.no_grad()
    def _compare(self, x: Tensor) -> None:
        """Report, once each, how the local samples differ from those that trained the model `x` [D]."""
        if not self.task.has_own("unlike") or (self._num_steps < SHORT_ROUND and self._order.seed % 4):
            return
        self._load_for_eval(x)
        for found in self.task.unlike(self._model, self._some(self._sets.train, self._config.data.measured)):
            topic, says = _from_line(found) if isinstance(found, str) else found
            if topic.name not in self._unlike:
                self._unlike.add(topic.name)
                self._on_notice(topic, says)

    def _look(self, x: Tensor, h: int, *, learns: bool) -> Tensor:
        if self._newest < 0:  # the first step of a round, so the model is the mixed one
            self._binding.begin_round()
            self._fit(x[0])
            self._compare(x[0])
            if self._statistics is not None:
                self._statistics.before_steps()
        self._on_progress("training", h, self._num_steps)
        while self._at < h:
            self._batch, self._at = self._next(), self._at + 1
            if self.relabel is not None:
                self._batch = with_other_targets(self._batch, self.relabel)

        def passed() -> Tensor:
            self._binding.load(x[0], self._gradient if learns else None)
            if self._newest < 0 or not self._model.training:
                self._model.train()
                for layer in self._still:  # they keep the pretrained statistics, which are the same on every device
                    hold_still(layer)
                for layer in self._freezable if self._is_frozen else ():
                    layer.eval()
            return self._accumulate(self._fastest(self._batch), learns=learns)

        loss = self._within_memory(passed, self._batch)
        if h == self._num_steps - 1 and self._statistics is not None:
            self._statistics.after_steps()
        return loss

    def _collect(self, x: Tensor, gradient: Tensor) -> None:
        if not self._binding.has(x, gradient):
            super()._collect(x, gradient)
        if (usual := self._usual_norm) is not None:
            norm = torch.linalg.vector_norm(gradient)
            usual.copy_(next_usual_norm(usual[0], norm, is_frozen=self._is_frozen))
            if self._is_frozen:
                gradient /= excess_of(norm, usual[0])

    @cached_property
    def _statistics(self) -> LocalStatistics | None:
        samples, persons = self.releases.training
        batches = PersonBatches(self._some(samples, MAX_SUMMARISED), persons)
        return self.task.statistics(self._model, batches, self.num_samples)

    def _within_memory[Found](self, compute: Callable[[], Found], batch: Any) -> Found:
        """Return `compute()`. If memory runs out, halve the micro-batch and try again."""
        before = self._at_once
        while True:
            try:
                found = compute()
                break
            except (RuntimeError, MemoryError, AssertionError, ValueError) as error:
                if self._end_shortcuts():
                    continue
                if not is_out_of_memory(error) or min(self._at_once, size_of(batch)) < 2:
                    raise
                if not self.task.layout.has_samples_first:
                    raise TrainerError(f"{describe_error(error)}; {NOT_CUT}", Cause(OUT_OF_MEMORY)) from error
            self._halve(batch)  # outside `except`, because the traceback keeps the tensors alive
        if self._at_once < before:
            self._report_micro_batch("memory_short")
        return found

    def _end_shortcuts(self) -> bool:
        """Compute batches as they are loaded from now on, and return whether that is new. `view` may need it."""
        had_some = self._puts_channels_last or self._plain_at_once > self.batch_size
        self._puts_channels_last = False
        self._plain_at_once = self.batch_size
        return had_some

    def _fastest(self, batch: Any) -> Any:
        return channels_last.converted(batch) if self._puts_channels_last else batch

    def _report_unsaved(self, error: str) -> None:
        self._on_notice("releases_not_saved", error)

    def _report_micro_batch(self, event: str) -> None:
        seen = "; batch normalisation sees no more of a batch" if batch_norm.normalises_batches(self._model) else ""
        self._on_notice(event, f"{self._at_once} samples are computed at once{seen}")

    def _halve(self, batch: Any) -> None:
        self._at_once //= 2
        while self._at_once >= size_of(batch):
            self._at_once //= 2
        if give_back := getattr(getattr(torch, self._device.type, None), "empty_cache", None):
            give_back()

    def _accumulate(self, batch: Any, *, learns: bool) -> Tensor:
        """Compute the loss and the gradients of a batch by accumulating its micro-batches."""
        chunks = list(micro_batches(batch, self._at_once)) if self._at_once < self.batch_size else [batch]
        terms = [terms_of(chunk, self._model) for chunk in chunks] if len(chunks) > 1 else [1.0]
        total = torch.zeros((), device=self._device)
        for chunk, count in zip(chunks, terms, strict=True):
            if not count:  # its mean loss would be NaN
                continue
            loss = self._computed(self.task.loss, chunk)
            if len(chunks) > 1:
                loss = loss * (count / sum(terms))
            if learns:
                loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
            total += loss.detach()
        return total

    def _next(self) -> Any:
        """Return the next batch, on the device."""
        for _ in range(2):  # a stream restarts at its end
            if self._stream is None:
                self._stream = batches_of(self._loader)
            for batch in self._stream:
                return to_device(batch, self._device, keeps_float64=is_float64(self._model))
            self._stream = None
        raise TrainerError("data() returns a stream without samples")

    @cached_property
    def _loader(self) -> DataLoader[Any]:
        train, workers = self._sets.train, self._config.train.workers
        is_pinned = self._device.type in ("cuda", "xpu")
        if self.is_stream:
            return stream_loader(train, self.batch_size, self._collate, workers=workers, is_pinned=is_pinned)
        return picked_loader(
            train, self._order, self._collate, is_stacked=self._is_stacked, workers=workers, is_pinned=is_pinned
        )

    def _load_for_eval(self, x: Tensor) -> None:
        """Load `x` [D] into the model, and switch it to evaluation mode."""
        self._space.unflatten_(self._model, x)
        self._model.eval()

    @torch.no_grad()
    def accuracy(self, x: Tensor) -> Accuracy:
        self._load_for_eval(x)
        self._fit_statistics()
        common = self._measured(self._common, COMMON)
        if common is None and self._common is not None:
            raise TrainerError(f"{self.task.config.test}: the common test set has no samples; name a file with some")
        return Accuracy(common, self.releases.counted(self._measured(self.releases.held_out.samples, HELD_OUT)))

    @torch.no_grad()
    def on_all_held_out(self, x: Tensor) -> EvaluationResult | None:
        """Evaluate `x` [D] without choosing the persons of a release. A real device must not publish the result."""
        self._load_for_eval(x)
        self._fit_statistics()
        return self._measured(self._sets.held_out, HELD_OUT)

    def warnings(self) -> list[str]:
        """Return the conventions that the task may break, for a trial."""
        found = broken_conventions(self.task, self._model, self._sets.train, self._collate, self._at_once)
        return [str(self.doubt), *found] if self.doubt else list(found)

    @property
    def sets(self) -> LocalSets:
        return self._sets

    @property
    def has_unmatched_samples(self) -> bool:
        return self._sets.has_unmatched_samples

    @property
    def has_own_statistics(self) -> bool:
        choice = self._config.train.statistics
        is_shared = choice == "shared" or (choice == "auto" and self.task.freezes_statistics)
        return not is_shared and bool(batch_norm.averaged_layers(self._model, self._space))

    def _fit_statistics(self) -> None:
        """Give the model the running statistics that suit the local data. `x` keeps the swarm's averages."""
        if not self.has_own_statistics:
            return
        choice, layers = self._config.train.statistics, batch_norm.averaged_layers(self._model, self._space)
        size = min(self.batch_size, self._at_once)
        batches = list(self._some(batch_norm.calibration_subset(self._sets.train), batch_norm.NUM_SAMPLES, size))
        batch_norm.fit_statistics(
            self._model, layers, batches, lambda _, batch: self._computed(self.task.loss, batch), choice
        )

    def _measured(self, samples: Any | None, name: str) -> EvaluationResult | None:
        if samples is None:
            return None
        measuring = MetricAccumulator(self.task)
        size = self._metric_size(samples) if sees_whole_set(self.task) else 0
        for batch in self._some(samples, self._config.data.measured, size):
            measuring.add(self._evaluated(measuring.look, batch))
        found = measuring.found(name)
        if found is not None and found.parts > 1 and not self._has_reported_parts:
            self._has_reported_parts = True
            self._on_notice("measured_in_parts", f"{name} is too large for {found.metric} at once: {found.parts} parts")
        return found

    @property
    def _evaluated_at_once(self) -> int:
        is_short = self._at_once < self.batch_size
        return self._at_once if is_short else self.task.evaluated_at_once or self._plain_at_once

    def _metric_size(self, samples: Any) -> int:
        """Return how many samples the task's custom metric gets at once."""
        if id(samples) not in self._sizes:
            for batch in self._some(samples, self.batch_size):
                look = partial(samples_at_once, self.task)
                self._sizes[id(samples)] = self._within_memory(partial(self._computed, look, batch), batch)
                break
        return self._sizes.get(id(samples), 1)

    def _computed[Found](self, look: Callable[[nn.Module, Any], Found], batch: Any) -> Found:
        if not self._uses_bfloat16:
            return look(self._model, batch)
        with computing_in_bfloat16(self._model, self._device):
            return look(self._model, batch)

    def _evaluated[Found](self, look: Callable[[nn.Module, Any], Found], batch: Any) -> Found:
        """Return `look(model, batch)`. The model is in evaluation mode, and computes chunks that fit into memory."""

        def in_chunks() -> Found:
            with in_micro_batches(self.task, self._model, batch, self._evaluated_at_once):
                return self._computed(look, self._fastest(batch))

        return self._within_memory(in_chunks, batch)

    def _some(self, samples: Any, count: int, part: int = 0) -> Iterator[Any]:
        """Yield batches of `count` evenly spaced samples, or of the first ones of a stream. Every call gives the same.

        If `part` is set, each batch has at most `part` samples from across the set. Otherwise batches are in order.
        """
        if not (self.task.evaluated_at_once and is_indexable(samples) and self._is_lasting(samples)):
            return self._loaded(samples, count, part)
        key = id(samples), count, part
        if key not in self._kept:
            self._kept[key] = list(self._loaded(samples, count, part))
        return iter(self._kept[key])

    def _is_lasting(self, samples: Any) -> bool:
        return any(samples is one for one in (*self._sets, self._common)) or samples is self.releases.held_out.samples

    def _loaded(self, samples: Any, count: int, part: int) -> Iterator[Any]:
        size = part or self._evaluated_at_once
        if is_indexable(samples):
            picks = (mixed_picks if part else even_picks)(len(samples), count, size)
            batches = batches_of(picked_loader(samples, picks, self._collate, is_stacked=self._is_stacked))
        else:
            batches = self._stream_heads.setdefault(
                (id(samples), count, part), CachedBatches(samples, count, size, self._collate)
            ).batches()
        for done, batch in enumerate(batches):
            self._on_progress("evaluating", done, 0)
            yield to_device(batch, self._device, keeps_float64=is_float64(self._model))

    @torch.no_grad()
    def answers(self, x: Tensor) -> Iterator[Answers]:
        """Yield the outputs for the training set. A stream contributes its first samples, enough for one round."""
        self._load_for_eval(x)
        if self.num_samples:
            for batch in self._some(self._sets.train, self.num_samples):
                yield self._evaluated(self.task.answers, batch)

    def evaluator(self, rng: torch.Generator) -> LocalTaskEvaluator:
        return LocalTaskEvaluator(self, rng)

    def evaluation_batches(self, rng: torch.Generator) -> list[Any]:
        """Return batches for judging models, drawn with `rng`. A stream contributes its next batches."""
        train = self._sets.train
        if self.is_stream:
            return [self._next() for _ in range(-(-MAX_EVAL_SAMPLES // self.batch_size))]
        chosen = torch.randperm(len(train), generator=rng)[:MAX_EVAL_SAMPLES].tolist()
        return list(self._some(Subset(train, chosen), MAX_EVAL_SAMPLES))

    def training_batches(self, count: int) -> Iterator[Any]:
        """Yield batches with up to `count` training samples."""
        return self._loaded(self._sets.train, count, 0)

    def all_batches(self) -> Iterator[Any]:
        """Yield batches with all training samples and all held-out samples. Neither set may be a stream."""
        for samples in (self._sets.train, self._sets.held_out):
            if samples is not None:
                yield from self._loaded(samples, len(samples), 0)

    def test_batches(self, count: int) -> tuple[str, list[Any]]:
        """Return the name of the common test set, or else of the held-out set, and up to `count` of its samples."""
        name, samples = (HELD_OUT, self.releases.held_out.samples) if self._common is None else (COMMON, self._common)
        return name, [] if samples is None else list(self._some(samples, count))

    @property
    def _tested(self) -> Any:
        if self._sets.held_out is None or not self._config.disclosure.allows(Source.HELD_OUT):
            return self._common
        return self.releases.held_out.samples

    @property
    def min_summed_rows(self) -> int:
        return MIN_SUMMED if self._tested is self._common else self.releases.min_rows(MIN_SUMMED)

    @torch.no_grad()
    def tested_answers(self, x: Tensor, *, on_common: bool = False) -> list[Answers]:
        self._load_for_eval(x)
        self._fit_statistics()
        found = []
        for batch in self._some(self._common if on_common else self._tested, self._config.data.measured):
            targets = targets_of(batch)
            has_one_target = targets is not None and targets.numel() == self.task.size_of(batch)
            if not has_one_target or not self.task.gives_answers(self._model, batch):
                return []
            found.append(self._evaluated(self.task.answers, batch))
        return found

    @torch.no_grad()
    def tested_parts(self, x: Tensor, count: int) -> list[Sums]:
        samples = self._tested
        if not is_indexable(samples):
            return []
        self._load_for_eval(x)
        self._fit_statistics()
        places = [
            place for pick in even_picks(len(samples), self._config.data.measured, count) for place in pick.numbers
        ]
        parts = [Subset(samples, places[first::count]) for first in range(count)]
        measured = (self._measured(part, HELD_OUT) for part in parts)
        return [one.sums for one in measured if one is not None and one.sums is not None]

    def held_out_losses(self, models_MD: Tensor) -> list[float]:
        """Return each model's loss on samples that this device never trains on, then the number of those."""
        batches = [] if self._sets.unseen is None else list(self._some(self._sets.unseen, MAX_COMPARED))
        found = []
        for x_D in models_MD:  # one of them is usually known from the last call
            known = next((loss for model, loss in self._held_out_losses if model.equal(x_D)), None)
            found.append((x_D.clone(), self.mean_loss(x_D, batches) if known is None else known))
        self._held_out_losses = found
        return [*(loss for _, loss in found), sum(map(self.task.size_of, batches))]

    def mean_loss(self, x: Tensor, batches: list[Any]) -> float:
        """Return the task's loss of the model `x` [D], or NaN without batches."""
        if not batches:
            return torch.nan
        weight_P = torch.tensor([self.task.size_of(batch) for batch in batches], dtype=torch.float64)
        loss_P = torch.tensor([float(loss) for loss in self.at(x, self.task.loss, batches)], dtype=torch.float64)
        return float((loss_P * weight_P).sum() / weight_P.sum())

    @torch.no_grad()
    def at[Found](self, x: Tensor, look: Callable[[nn.Module, Any], Found], batches: list[Any]) -> list[Found]:
        """Return `look(model, batch)` for each batch, with the model at `x` [D]."""
        self._load_for_eval(x)
        return [self._evaluated(look, batch) for batch in batches]


def evaluated_at_once(task: LocalTask, model: nn.Module, tensors: Sequence[Tensor], batch_size: int) -> int:
    """Return the batch size for evaluating samples in `tensors`. It exceeds `batch_size` only if no result changes."""
    if task.has_own("loss") or task.has_own("metric"):
        return batch_size
    if not tensors or not tensors[0].is_floating_point():  # few tokens can have a large output
        return batch_size
    if any(getattr(layer, "track_running_stats", None) is False for layer in model.modules()):
        return batch_size
    entries = sum(tensor.shape[1:].numel() for tensor in tensors)
    return max(batch_size, min(MAX_EVALUATED, MAX_EVALUATED_ENTRIES // max(1, entries)))


class LocalTaskEvaluator:
    """`aggregation.neighbourhood.Evaluator` for one node. Each round draws new samples."""

    def __init__(self, oracle: LocalOracle, rng: torch.Generator) -> None:
        self._oracle = oracle
        self._rng = rng

    @cached_property
    def _batches(self) -> list[Any]:
        return self._oracle.evaluation_batches(self._rng)

    def loss(self, models: Tensor) -> Tensor:
        """Return the task's loss of each model: [1, M, D] -> [1, M]; NaN on a device without data."""
        return torch.tensor([[self._oracle.mean_loss(x_D, self._batches) for x_D in models[0]]], dtype=torch.float64)

    def held_out_losses(self, models: Tensor) -> Tensor:
        """Return the loss of each model on held-out samples, then their number: [1, M, D] -> [1, M + 1]."""
        return torch.tensor([self._oracle.held_out_losses(models[0])], dtype=torch.float64)

    def per_class_f1(self, models: Tensor) -> Tensor:
        """Return the F1 scores, [1, M, D] -> [1, M, C]. A class without local samples gets 0. Without data, C is 0."""
        if not self._batches:
            return torch.empty(*models.shape[:2], 0, dtype=torch.float64)
        answers = self._oracle.task.answers
        return torch.stack([f1_of(self._oracle.at(x_D, answers, self._batches)) for x_D in models[0]]).unsqueeze(0)


def f1_of(answers: list[Answers]) -> Tensor:
    """Return the F1 score of each class, float64 [C]. Raises `TrainerError` unless each sample has one label."""
    if any(labels is None or labels.ndim != 1 or labels.is_floating_point() for _, labels in answers):
        raise TrainerError("this mixing rule needs a label for each sample")
    scores = torch.cat([scores.cpu() for scores, _ in answers])
    return f1_scores(scores, torch.cat([labels.cpu() for _, labels in answers if labels is not None]))


class _Order:
    """A sampler that yields the batches of the current round."""

    _batches: Batches | None = None
    seed = 0

    def begin(self, batches: Batches, seed: int) -> None:
        """Set the batches of the next round. `seed` seeds the augmentation of samples."""
        self._batches, self.seed = batches, seed

    def __iter__(self) -> Iterator[BatchIndices]:
        assert self._batches is not None, "a round has begun"
        for h in range(len(self._batches)):
            yield BatchIndices(self._batches[h].tolist(), seed=(self.seed + 1 + h) % 2**63)


def _from_line(line: str) -> tuple[Topic, str]:
    """Read the form "name: detail", which plug-ins use."""
    name, _, detail = line.partition(": ")
    return other_unit(name), detail
