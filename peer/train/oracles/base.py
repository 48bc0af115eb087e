"""Oracles give the method its view of a task: gradients, losses and predictions at a flat vector. Imports torch.

`ModelOracle` is for tasks on a public set, and `peer.train.oracles.local` for tasks on local data.

Shapes: B nodes, M models, D exchanged parameters, N samples, P public samples, C classes.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from aggregation.neighbourhood import Evaluator
from aggregation.param_space import ParamSpace
from aggregation.store import Store
from peer.config.disclosure import MIN_SUMMED
from peer.errors import TrainerError
from peer.evaluation.metrics import ACCURACY, COMMON, EvaluationResult, Sums
from peer.status.device import PrivacyStatus
from peer.train.batches import Answers
from peer.train.client.settings import TrainConfig
from peer.train.data.loaders import to_device
from peer.train.data.splits import is_indexable, labels_of, unwrapped
from peer.train.evaluation.measuring import MAX_SAMPLES
from peer.train.evaluation.micro_batches import micro_batching
from peer.train.local_task import LocalTask
from peer.train.oracles.batch_norm import allow_single_samples
from peer.train.task import Data, Task

MAX_EVAL_SAMPLES = 512
"""Local samples for judging received models. They measure accuracy to about 2 points, and cost one small batch."""


class LocalEvaluator:
    """`Evaluator` for one node. It judges received models on local training samples, never on test data.

    Each round draws new samples, so an attacker cannot fit a model to them.
    """

    def __init__(self, model: nn.Module, space: ParamSpace, task: Task, data: Data, rng: torch.Generator) -> None:
        self._model = model
        self._space = space
        self._task = task
        self._data = data
        self._rng = rng

    @cached_property
    def _samples(self) -> Data:
        """The samples are drawn on first use, because most mixing rules never need them."""
        chosen = torch.randperm(len(self._data.targets), generator=self._rng)[:MAX_EVAL_SAMPLES]
        chosen = chosen.to(self._data.targets.device)
        return Data(self._data.inputs[chosen], self._data.targets[chosen])

    def loss(self, models: Tensor) -> Tensor:
        """Return the task's loss of each model: [1, M, D] -> [1, M]."""
        return self._evaluate(models, lambda output: self._task.loss(output, self._samples.targets).cpu().double())

    def per_class_f1(self, models: Tensor) -> Tensor:
        """Return the F1 scores of a classifier, [1, M, D] -> [1, M, C]. A class without local samples gets 0."""
        return self._evaluate(models, lambda output: f1_scores(output.cpu(), self._samples.targets.cpu()))

    @torch.no_grad()
    def _evaluate(self, models: Tensor, score: Callable[[Tensor], Tensor]) -> Tensor:
        scores = []
        for x_D in models[0]:
            self._space.unflatten_(self._model, x_D)
            self._model.eval()
            scores.append(score(self._model(self._samples.inputs)))
        return torch.stack(scores).unsqueeze(0)


def f1_scores(scores_NC: Tensor, labels_N: Tensor) -> Tensor:
    """Return the F1 score of each class, float64 [C]."""
    classes = torch.arange(scores_NC.shape[-1])
    guessed_NC = scores_NC.argmax(dim=-1)[:, None] == classes
    true_NC = labels_N[:, None] == classes
    hits_C = (guessed_NC & true_NC).sum(dim=0).double()
    return 2 * hits_C / (guessed_NC.sum(dim=0) + true_NC.sum(dim=0)).clamp_min(1)


EVALUATION_BATCH = 1024
ProgressHook = Callable[[str, int, int], None]
"""(stage, done, total): a heartbeat during a long call. It may raise to interrupt the call."""
Count = Callable[[int], int]
"""Maps the usual number of local steps to the number for this round (`aggregation.step_counts`)."""


def ignore(*_: object) -> None:
    """Do nothing. This is the default for hooks."""


class Batches:
    """The mini-batches of one round. Each epoch is a permutation of the samples, and its last batch may be smaller.

    `permutation(epoch)` returns a fresh generator, so batches can be read in any order. There are `steps` batches, or
    `epochs` whole epochs if `steps` is 0. `count` then adjusts that number. An empty set has no batches.
    """

    def __init__(
        self,
        num_samples: int,
        batch_size: int,
        *,
        epochs: int,
        steps: int,
        permutation: Callable[[int], torch.Generator],
        count: Count | None = None,
    ) -> None:
        self._num_samples = num_samples
        self._batch_size = batch_size
        self._per_epoch = -(-num_samples // batch_size)
        self._steps = (steps or epochs * self._per_epoch) if num_samples else 0
        if self._steps and count is not None:
            self._steps = count(self._steps)
        self._permutation = permutation
        self._epoch = -1
        self._order = torch.empty(0, dtype=torch.int64)

    @classmethod
    def of(
        cls,
        config: TrainConfig,
        num_samples: int,
        size: int,
        permutation: Callable[[int], torch.Generator],
        count: Count | None,
    ) -> Batches:
        epochs, steps = config.local_epochs, config.local_steps
        return cls(num_samples, size, epochs=epochs, steps=steps, permutation=permutation, count=count)

    def __len__(self) -> int:
        return self._steps

    def __getitem__(self, h: int) -> Tensor:
        """Return the sample indices of batch `h`, int64."""
        epoch, place = divmod(h, self._per_epoch)
        if epoch != self._epoch:
            self._epoch = epoch
            self._order = torch.randperm(self._num_samples, generator=self._permutation(epoch))
        return self._order[place * self._batch_size : (place + 1) * self._batch_size]


class Accuracy(NamedTuple):
    """A model's evaluation on the common test set and on local held-out data. A missing set gives None."""

    common: EvaluationResult | None
    own: EvaluationResult | None = None


class GradientOracle(ABC):
    """`aggregation.steps.Oracle` for one node, and the trainer's other access to the device's data."""

    num_samples: int
    batch_size: int
    missing_idea = ""  # as in `SiteFigures`

    @property
    def has_unmatched_samples(self) -> bool:
        """Whether an earlier model may have trained on held-out samples, in an earlier version of the data."""
        return False

    @property
    def has_own_statistics(self) -> bool:
        """Whether `accuracy` uses running statistics that were recalibrated on local data."""
        return False

    def __init__(self, model: nn.Module, space: ParamSpace, on_progress: ProgressHook) -> None:
        self._model = model
        self._space = space
        self._on_progress = on_progress
        self._gradient: Tensor | None = None
        self._newest = -1
        self.after_gradient: Callable[[], None] = ignore  # called once for each batch, while the model has its gradient
        self.relabel: Callable[[Tensor], Tensor] | None = None  # gives the labels on which an attacker trains

    @abstractmethod
    def begin_round(self, permutation: Callable[[int], torch.Generator], count: Count | None = None) -> int:
        """Prepare the batches of the next round and return their number. The arguments are as in `Batches`."""

    def plan_freeze(self, store: Store, round: int) -> None:  # noqa: B027  optional
        """Call this before the steps of `round`. It applies a task's frozen statistics, whose state is in `store`."""

    @abstractmethod
    def accuracy(self, x: Tensor) -> Accuracy:
        """Evaluate the model `x` [D]."""

    @abstractmethod
    def evaluator(self, rng: torch.Generator) -> Evaluator:
        """Return an evaluator for received models. It draws local samples with `rng`."""

    def privacy_status(self) -> PrivacyStatus | None:
        """Return the privacy loss of the gradients so far, or None if they have no noise."""
        return None

    def label_counts(self) -> dict[int, int]:
        """Return the number of training samples of each class, or nothing if the labels are unknown."""
        return {}

    @property
    def min_summed_rows(self) -> int:
        """The rows of `tested_answers` that a published sum needs, so that it covers enough persons."""
        return MIN_SUMMED

    def tested_answers(self, x: Tensor, *, on_common: bool = False) -> list[Answers]:  # noqa: ARG002  the interface
        """Return the outputs for the held-out set, or else for the common test set. Nothing if they are unknown."""
        return []

    def tested_parts(self, x: Tensor, count: int) -> list[Sums]:  # noqa: ARG002  the interface
        """Return the metric's sums for `count` equal parts of the same set. Nothing if it cannot be split."""
        return []

    def answers(self, x: Tensor) -> Iterator[Answers]:  # noqa: ARG002  the interface
        """Yield the outputs of the model `x` [D] for all training samples, in order, batch by batch."""
        raise TrainerError("the samples of this device are not known to the trainer")

    @abstractmethod
    def _look(self, x: Tensor, h: int, *, learns: bool) -> Tensor:
        """Return the scalar loss of `x` [1, D] on batch `h`. If `learns`, also leave its gradient in the model."""

    def __call__(self, x: Tensor, h: int) -> tuple[Tensor, Tensor]:
        """Return the gradient [1, D] and the loss [1] at `x` [1, D] on batch `h`; see `Oracle`."""
        if self._gradient is None:
            self._gradient = self._space.empty(self._model)
        loss = self._look(x, h, learns=True)
        self._collect(x[0], self._gradient)
        if h > self._newest:
            self.after_gradient()
        self._keep_statistics(x, h)
        return self._gradient.to(x.device).unsqueeze(0), loss.to(x.device).reshape(1)

    def _collect(self, x: Tensor, gradient: Tensor) -> None:  # noqa: ARG002  for subclasses
        """Copy the module's gradients at `x` [D] into `gradient` [D]."""
        self._space.gradients(self._model, out=gradient)

    def end_round(self) -> None:
        """Free the gradients until the next local steps, because mixing needs the memory."""
        self.after_gradient = ignore
        if self._gradient is not None:
            self._space.clear_gradients(self._model)
            self._gradient = None

    @torch.no_grad()
    def loss(self, x: Tensor, h: int) -> Tensor:
        """Return the loss [1] at `x` [1, D] on batch `h`; see `LossOracle`."""
        loss = self._look(x, h, learns=False)
        self._keep_statistics(x, h)
        return loss.to(x.device).reshape(1)

    def _keep_statistics(self, x: Tensor, h: int) -> None:
        if h > self._newest:  # a second pass over the same batch must not update the running statistics again
            self._newest = h
            self._space.read_buffers_(self._model, x[0])


class ModelOracle(GradientOracle):
    """The oracle for a `Task`. `data` is this device's share of a public set, and `test` is the common test set."""

    def __init__(
        self,
        model: nn.Module,
        space: ParamSpace,
        task: Task,
        data: Data,
        on_progress: ProgressHook,
        *,
        test: Data | None = None,
        config: TrainConfig | None = None,
    ) -> None:
        super().__init__(model, space, on_progress)
        allow_single_samples(model)
        self.num_samples = len(data.targets)
        self.batch_size = 1 if config is None else config.batch_size
        self._task, self._data, self._test, self._config = task, data, test, config
        self._batches: Batches | None = None

    def begin_round(self, permutation: Callable[[int], torch.Generator], count: Count | None = None) -> int:
        config = self._config
        assert config is not None, "only without a trainer"
        batches = Batches.of(config, self.num_samples, config.batch_size, permutation, count)
        self.begin(batches)
        return len(batches)

    def label_counts(self) -> dict[int, int]:
        targets = self._data.targets
        return {} if targets.ndim != 1 or targets.is_floating_point() else dict(Counter(targets.long().tolist()))

    @torch.no_grad()
    def tested_answers(self, x: Tensor, *, on_common: bool = False) -> list[Answers]:  # noqa: ARG002  its only set
        assert self._test is not None, "only without a trainer"
        self._space.unflatten_(self._model, x)
        self._model.eval()
        batches = zip(*(torch.split(part, EVALUATION_BATCH) for part in self._test), strict=True)
        return [Answers(self._model(inputs), targets) for inputs, targets in batches]

    def tested_parts(self, x: Tensor, count: int) -> list[Sums]:
        assert self._test is not None, "only without a trainer"
        parts = [Data(*(tensor[first::count] for tensor in self._test)) for first in range(count)]
        return [Sums("parts", (self.evaluate(x, part), 1)) for part in parts]

    def begin(self, batches: Batches) -> None:
        self._batches = batches
        self._newest = -1

    def _look(self, x: Tensor, h: int, *, learns: bool) -> Tensor:
        assert self._batches is not None, "call `begin` first"
        self._on_progress("training", h, len(self._batches))
        self._space.clear_gradients(self._model, self._gradient if learns else None)
        self._space.unflatten_(self._model, x[0])
        self._model.train()
        chosen = self._batches[h].to(self._data.targets.device)
        inputs, targets = self._data.inputs[chosen], self._data.targets[chosen]
        loss = self._task.loss(self._model(inputs), targets if self.relabel is None else self.relabel(targets))
        if learns:
            loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        return loss.detach()

    @torch.no_grad()
    def answers(self, x: Tensor) -> Iterator[Answers]:
        self._space.unflatten_(self._model, x)
        self._model.eval()
        for inputs, targets in zip(*(torch.split(part, EVALUATION_BATCH) for part in self._data), strict=True):
            yield Answers(self._model(inputs), targets)

    def accuracy(self, x: Tensor) -> Accuracy:
        assert self._test is not None, "only without a trainer"
        value, count = self.evaluate(x, self._test), len(self._test.targets)
        sums = Sums("mean" if self._task.metric_name == ACCURACY else "parts", (value * count, count))
        return Accuracy(
            EvaluationResult(data=COMMON, samples=count, metric=self._task.metric_name, value=value, sums=sums)
        )

    def evaluator(self, rng: torch.Generator) -> LocalEvaluator:
        return LocalEvaluator(self._model, self._space, self._task, self._data, rng)

    @torch.no_grad()
    def evaluate(self, x: Tensor, data: Data) -> float:
        """Return the task's metric of the model at `x` [D] over `data`."""
        self._space.unflatten_(self._model, x)
        self._model.eval()
        total, size = 0.0, metric_batch(self._task)
        for done, (inputs, targets) in enumerate(zip(*(torch.split(part, size) for part in data), strict=True)):
            self._on_progress("evaluating", done, -(-len(data.targets) // size))
            with micro_batching(self._model, EVALUATION_BATCH):
                total += self._task.metric(self._model(inputs), targets) * len(targets)
        return total / max(1, len(data.targets))


def metric_batch(task: Task) -> int:
    """Return how many samples the metric gets at once. Accuracy can be averaged over small batches."""
    return EVALUATION_BATCH if task.metric_name == ACCURACY else MAX_SAMPLES


AT_ONCE = 256
MAX_LABELS = 2048  # at most this number of samples is read to estimate a device's class shares
Scores = Callable[[nn.Module], Tensor]
"""Computes a model's logits [P, C] for the public samples, which all members have and none trains on."""


def scores_on(inputs: Tensor) -> Scores:
    """Return `Scores` for the samples `inputs` of a public set."""
    return lambda model: torch.cat([model(chunk) for chunk in torch.split(inputs, AT_ONCE)])


def scores_on_file(task: LocalTask, count: int, device: torch.device) -> Scores:
    """Return `Scores` for the first `count` samples in `task.public`, which repeat if there are fewer.

    Raises `TrainerError` if the task has no such file.
    """
    samples = task.public_samples()
    if samples is None:
        raise TrainerError("the algorithm compares models on public samples: name a file of them with task.public")
    samples, loader = unwrapped(samples)
    if not is_indexable(samples) or not len(samples):
        raise TrainerError("task.public: data() must return a list or a Dataset with samples, not a stream")
    collate = task.collate if loader is None else loader.collate_fn
    starts = range(0, count, AT_ONCE)
    chunks = [[samples[k % len(samples)] for k in range(start, min(start + AT_ONCE, count))] for start in starts]
    batches = [to_device(collate(chunk), device) for chunk in chunks]
    return lambda model: torch.cat([task.answers(model, batch).scores for batch in batches])


def shares_of_labels(labels: Tensor, classes: int) -> Tensor:
    """Return the share [C] of each class in `labels` [N]. Without labels, all shares are equal."""
    if labels.is_floating_point() or labels.ndim != 1 or (len(labels) and int(labels.max()) >= classes):
        raise TrainerError(f"the algorithm needs a label below algorithm.classes = {classes} for each sample")
    counted = torch.bincount(labels.cpu(), minlength=classes).float()
    return counted / counted.sum() if len(labels) else torch.full((classes,), 1.0 / classes)


def labels_in(task: LocalTask, samples: object) -> Tensor:
    """Return the labels of local samples, or of an evenly spaced subset of a large set. Raises `TrainerError`."""
    labels = None
    if is_indexable(samples):
        count = len(samples)  # type: ignore[arg-type]  # as just seen
        chosen = {round(k) for k in np.linspace(0, count - 1, min(count, MAX_LABELS))}
        labels = labels_of(task, [samples[k] for k in sorted(chosen)])  # type: ignore[index]  # ditto
    if labels is None:
        raise TrainerError("the algorithm compares devices by the labels of their samples, and these have none")
    return torch.from_numpy(labels)


class PublicSamples:
    """`aggregation.neighbourhood.Public` for one node. `shares` [C] are its class shares."""

    def __init__(self, model: nn.Module, space: ParamSpace, scores: Scores, shares: Tensor) -> None:
        self._model = model
        self._space = space
        self._scores = scores
        self._shares = shares

    @torch.no_grad()
    def probabilities(self, x: Tensor) -> Tensor:
        """Return the class probabilities for the public samples, [1, P, C]."""
        scores = self._at(x)
        if scores.ndim != 2 or scores.shape[1] != len(self._shares):
            raise TrainerError(
                f"the model gives scores {tuple(scores.shape[1:])} for each sample: set algorithm.classes to that"
                f" number, it is {len(self._shares)}; `swarm new` takes"
                f" --set method.algorithm.classes={scores.shape[-1]}"
            )
        return scores.softmax(dim=1)[None].to(x)

    def distil(self, x: Tensor, targets: Tensor) -> Tensor:
        """Return the gradient [1, D] of the cross-entropy with `targets` [1, P, C]."""
        self._model.zero_grad(set_to_none=True)
        scores = self._at(x)
        loss = -(targets[0].to(scores) * scores.log_softmax(dim=1)).sum(dim=1).mean()
        loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        return self._space.gradients(self._model).to(x)[None]

    def label_shares(self) -> Tensor:
        return self._shares[None]

    def _at(self, x: Tensor) -> Tensor:
        self._space.unflatten_(self._model, x[0])
        self._model.eval()
        return self._scores(self._model)


class PublicOfRows:
    """`aggregation.neighbourhood.Public` for B nodes that share one module. Each entry of `nodes` loads one node."""

    def __init__(self, nodes: Sequence[Callable[[], PublicSamples]]) -> None:
        self._nodes = nodes

    def probabilities(self, x: Tensor) -> Tensor:
        return torch.cat([node().probabilities(row) for node, row in zip(self._nodes, torch.split(x, 1), strict=True)])

    def distil(self, x: Tensor, targets: Tensor) -> Tensor:
        rows = zip(self._nodes, torch.split(x, 1), torch.split(targets, 1), strict=True)
        return torch.cat([node().distil(row, target) for node, row, target in rows])

    def label_shares(self) -> Tensor:
        return torch.cat([node().label_shares() for node in self._nodes])
