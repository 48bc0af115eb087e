"""`LocalTask`: the base class of tasks that train on each device's local data.

A subclass implements `model` and `data`. The other methods have defaults for classification and regression. `data` gets
the `data.path` of peer.toml, and the files may have any format and size. For a public data set that the devices split
among them, use `peer.train.task.Task` instead.

Import torch inside methods, because the daemon imports tasks and must not load torch.

`collate` turns samples into a batch. `peer.train.batches` has the kinds of batch that the defaults support.

Shapes: N samples in a batch, C classes, D exchanged parameters.
"""

import hashlib
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, Protocol, runtime_checkable

import msgspec

from peer.config.column_map import SAME, ColumnMap, SwarmColumn
from peer.errors import TrainerError
from peer.evaluation.metrics import ACCURACY, Sums
from peer.quoting import without_controls
from peer.train.batches import (
    IGNORED,
    Answers,
    Outputs,
    Score,
    accuracy_of,
    are_labels,
    as_logits,
    default_loss,
    has_labels,
    output_of,
    parts_of,
    r2_of,
    size_of,
    targets_of,
    without_column,
)
from peer.train.client.notices import Topic
from topology.parameters import Parameters
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from torch import Tensor, nn

    from aggregation.param_space import ParamSpace
    from peer.evaluation.gain import Gain
    from peer.status.device import GainStatus


Labels = Literal["", "from 0", "from 1", "other"]
"""How labels number the model's outputs. "": from 0, and a negative label marks a sample without one. With "from 0" and
"from 1", any label without an output marks such a sample. "other": only the task's loss understands the labels."""


class Ask(Protocol):
    """Puts a question to the founder of a new swarm."""

    def __call__(self, question: str, proposed: str, parameter: str = "") -> str:
        """Return the answer, or the value that the founder has already given for the task's `parameter`."""


@runtime_checkable
class WithGiven(Protocol):
    """An `Ask` with the founder's parameters that no question has used so far."""

    left: dict[str, Any]


StartFile = Annotated[
    str,
    msgspec.Meta(
        description="File beside swarm.toml with the initial weights of the model, as"
        " `murmuration swarm new --from` writes it."
    ),
]
FileHash = Annotated[str, msgspec.Meta(description="SHA-256 of that file.", pattern="^([0-9a-f]{64})?$")]


class LocalConfig(Parameters, frozen=True, kw_only=True):
    """Parameters that all tasks on local data have."""

    test: str = ""
    """File beside swarm.toml with the common test set. Empty: each member evaluates on local data, so the results are
    not comparable."""
    test_sha256: FileHash = ""
    public: str = ""
    """File beside swarm.toml with samples that all members may see, for algorithms that compare models on them
    (`knfu`). Labels may be missing."""
    public_sha256: FileHash = ""
    start: StartFile = ""
    start_sha256: FileHash = ""


class RunningMetric(Protocol):
    """A metric that accumulates batches, like those of torchmetrics."""

    def update(self, outputs: "Tensor", targets: "Tensor") -> None:
        """Add a batch."""

    def compute(self) -> Any:
        """Return the metric of all batches as one number."""

    def reset(self) -> None:
        """Forget all batches."""


@dataclass(frozen=True)
class PersonBatches:
    """Batches, with a key for the person of each of their samples. `persons` is None if each sample is a person."""

    batches: Iterable[Any]
    persons: Any

    def __iter__(self) -> Iterator[Any]:
        return iter(self.batches)


class LocalStatistics(Protocol):
    """Statistics of a device's training samples, which a task applies to its model in each round."""

    def before_steps(self) -> None:
        """Prepare the model for this device's local steps."""

    def after_steps(self) -> None:
        """Move buffers of the model towards the statistics. Mixing then averages them."""


TrainingBatches = Callable[[int], Iterable[Any]]
"""Gives batches with up to a number of the site's training samples."""


class ColumnSummary(NamedTuple):
    """The facts about a table's columns that are compared when the data changes."""

    ranges: dict[str, tuple[float, float]]  # of its numbers; NaN without values
    misfits: dict[tuple[str, str], str]  # a sentence for each column and kind of cell that does not fit the swarm's


class SoloModel(Protocol):
    """The best model that a site has trained alone, with its answers to some test samples."""

    def compare(self, answers: "NDArray[Any]") -> "Gain | None":
        """Compare with the swarm's `answers`: probabilities [N, C] or amounts [N]. None if the samples cannot tell."""

    def gain(self, answers: "NDArray[Any]", data: str) -> "GainStatus | None":
        """Return the comparison as the status has it. `data` names the samples."""


class SoloTraining(NamedTuple):
    """The training of a `SoloModel` on a copy of the samples, so another thread may run it."""

    run: Callable[[], SoloModel]
    size: int  # cells times classes


class BatchLayout(NamedTuple):
    """Where a batch has its samples. By default, they are the first dimension of all its parts."""

    has_samples_first: bool = True
    part: int | None = None  # otherwise: the place in `parts_of` of a tensor with a dimension for the samples, if any
    dim: int = 0


class TaskTraits(NamedTuple):
    """What other code may ask about a kind of task. The defaults are safe for any task."""

    has_columns: bool = False  # its parameters are those of `TableTaskConfig`
    has_gain: bool = False  # a site can quickly fit a model alone, to compare the swarm's model with
    keeps_records_apart: bool = False  # in the loss of a batch, so one pass gives the gradient of each record
    trains_from_scratch: bool = False  # so steps may be stretched; a higher rate makes a pretrained model forget
    is_pretrained: bool = False  # a built-in task for texts or images, whose samples are slow to read


class LocalTask(ABC):
    """A model, and a way to load each device's data. Draw all random numbers from torch's default generator."""

    traits: ClassVar[TaskTraits] = TaskTraits()

    metric_name = ACCURACY
    """The display name of `metric`."""

    running_metric: RunningMetric | None = None
    """Replaces `metric` if it is set."""

    classes: tuple[str, ...] = ()
    """Class names in the order of their labels. Empty if the task does not know them."""

    own_columns: ColumnMap = SAME
    """Maps the swarm's columns to the columns of this device's tables."""

    step: ClassVar[ComponentSpec] = ComponentSpec("adam", {"lr": 0.001})
    """The default local step of a new swarm."""

    fits_batches: ClassVar[bool] = True
    """Whether a new swarm derives its batch size and epochs from the founder's number of samples."""

    suits_bfloat16: ClassVar[bool] = False
    """Whether `train.precision = "auto"` may choose bfloat16, which has only two to three decimal digits."""

    freezes_statistics = False
    """Whether norm layers use the averaged statistics after a few rounds (`peer.train.models.frozen_statistics`)."""

    is_conventional: ClassVar[bool] = False
    """Whether the outputs are logits or amounts, and samples come first. If not, `peer.train.conventions` finds out."""

    outputs: Outputs = ""
    """The meaning of the model's outputs."""

    has_recorded_outputs = False
    """Whether `outputs` is the result of an earlier trial, and not the word of the task's author."""

    labels: Labels = ""
    """How the labels number the outputs."""

    trains_on_logits = False
    """Whether the model returns logits while it trains, and `outputs` only in evaluation mode."""

    layout = BatchLayout()
    """The layout of the batches that are being read."""

    is_recognised = False
    """Whether `peer.train.conventions` has tried the task, even if that has not shown the meaning of its outputs."""

    config: LocalConfig

    def __init__(self, config: LocalConfig) -> None:
        self.config = config

    @classmethod
    def step_for(cls, params: Mapping[str, Any]) -> ComponentSpec:  # noqa: ARG003  the interface
        """Return the default local step for a task with these parameters."""
        return cls.step

    @classmethod
    def step_count_for(cls, params: Mapping[str, Any]) -> ComponentSpec | None:  # noqa: ARG003  the interface
        """Return the default step count, which limits the local steps per round."""
        return None

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the parameters. Data loader processes rebuild the task from them."""
        return type(self), (self.config,)

    @classmethod
    def propose(cls, path: str, ask: Ask, test: str = "") -> dict[str, Any]:  # noqa: ARG003  the interface
        """Return the parameters of a new swarm for data like that in `path`. Use `ask` to consult the founder.

        `test` is the common test set, or "". It may have classes that the founder's data lacks. Raises `ConfigError` if
        the task cannot read the data.
        """
        return {}

    @classmethod
    def suited_to(cls, given: Mapping[str, Any]) -> Mapping[str, str]:  # noqa: ARG003  the interface
        """Return defaults that suit the parameters that the founder has `given`."""
        return {}

    @classmethod
    def completed(cls, params: Mapping[str, Any], path: str) -> Mapping[str, Any]:  # noqa: ARG003  the interface
        """Return `params`, with the values that the founder wants computed from the data in `path`."""
        return params

    @property
    def learns_statistics(self) -> bool:
        """Whether the model is useless until it has learned its buffers, if it has any."""
        return not self.config.start

    def columns(self) -> Mapping[str, SwarmColumn]:
        """Return the swarm's columns that the task reads from tables. Empty if it reads no tables."""
        return {}

    @abstractmethod
    def model(self) -> "nn.Module":
        """Return a new model. Its random weights are the same on every device, because all use the same seed."""

    def initial_model(self) -> "nn.Module":
        """Return `model()` with the weights from the `start` file, if the swarm has one."""
        return started(self.model(), self.config.start, self.config.start_sha256)

    @abstractmethod
    def data(self, path: str) -> Any:
        """Return the samples in `path`, which is a file, a folder or a glob pattern.

        Return a Dataset, a list or another sequence, an IterableDataset, or a DataLoader. A DataLoader's batch size and
        collate function override those of the swarm.
        """

    def groups(self, path: str) -> Iterable[Any] | None:  # noqa: ARG002  the interface
        """Return a name for each sample of `data`, such as its patient or week. A group is held out whole, or not."""
        return None

    def unlabelled(self, path: str) -> Any:
        """Return samples for prediction. Unlike in `data`, the targets may be missing."""
        return self.data(path)

    def unlabelled_batches(self, path: str) -> "Iterable[Tensor] | None":  # noqa: ARG002  the interface
        """Return the samples of `unlabelled` as batches in order, if that is faster and needs no growing memory."""
        return None

    def unlike(self, model: "nn.Module", batches: Iterable[Any]) -> Iterable[tuple[Topic, str] | str]:  # noqa: ARG002  the interface
        """Return a notice, or a line "name: detail", for each difference from the data that trained `model`."""
        return ()

    def column_summary(self, training_batches: TrainingBatches) -> ColumnSummary:  # noqa: ARG002  the interface
        """Return the facts about the columns of the loaded data. They are empty unless the task `has_columns`."""
        return ColumnSummary({}, {})

    def suffers_from_correlation(self, training_batches: TrainingBatches) -> bool:  # noqa: ARG002  the interface
        """Return whether the columns of the loaded data are too strongly correlated for this model."""
        return False

    def solo_training(self, training_batches: TrainingBatches, test_batches: list[Any]) -> SoloTraining:
        """Prepare the training of this site's model alone. Only a task that `has_gain` must implement this."""
        raise NotImplementedError

    def has_own(self, name: str) -> bool:
        """Return whether the task overrides or adds the method `name`."""
        return getattr(type(self), name, None) is not getattr(LocalTask, name, None)

    @property
    def processor(self) -> Any | None:
        """The tokenizer or image processor of a pretrained model. An export includes it."""
        return None

    def common_test(self) -> Any | None:
        """Return the common test set, or None. Raises `TrainerError` if its hash is wrong."""
        return self._shared(self.data, self.config.test, self.config.test_sha256)

    def public_samples(self) -> Any | None:
        """Return the samples that all members may see, or None. Raises `TrainerError` if their hash is wrong."""
        return self._shared(self.unlabelled, self.config.public, self.config.public_sha256)

    def _shared(self, read: Callable[[str], Any], path: str, sha256: str) -> Any | None:
        """Read a file that all members share. It already has the swarm's columns, so the column map does not apply."""
        if not path:
            return None
        read_hashed(Path(path), sha256)
        own, self.own_columns = self.own_columns, SAME
        try:
            return read(path)
        finally:
            self.own_columns = own

    def collate(self, samples: Any) -> Any:
        """Turn samples into a batch. Lists of numbers in mappings become tensors.

        A data set with `__getitems__` may return a finished batch, which passes through unchanged.
        """
        from torch.utils.data import default_collate

        if not isinstance(samples, list):
            return samples
        if samples and isinstance(samples[0], Mapping):
            samples = [{key: _as_tensor(value) for key, value in sample.items()} for sample in samples]
        return default_collate(samples)

    def loss(self, model: "nn.Module", batch: Any) -> "Tensor":
        """Return the mean loss of a batch as a differentiable scalar."""
        if isinstance(batch, Mapping):
            loss: Tensor = model(**batch).loss
            return loss
        targets = targets_of(batch)
        if targets is None:
            raise TrainerError(
                "data() gives no pairs of tensors (inputs, targets): write a function loss(model, batch)"
            )
        output = model(batch[0])
        if are_labels(targets):
            output = as_logits(output, "logits" if self.trains_on_logits and model.training else self.outputs)
        return default_loss(output, targets)

    def size_of(self, batch: Any) -> int:
        """Return the number of samples in a batch."""
        if self.layout.part is None:
            return size_of(batch)
        return int(parts_of(batch)[self.layout.part].shape[self.layout.dim])

    @property
    def needs_unseen(self) -> bool:
        """Whether `fit` needs held-out local samples, even if `data.test` provides a test set."""
        return False

    def fit(self, model: "nn.Module", batches: Iterable[Any]) -> None:  # noqa: B027  optional
        """Fit buffers of the mixed model to held-out samples. This runs before the local steps of each round."""

    def statistics(self, model: "nn.Module", batches: Iterable[Any], num_samples: int) -> LocalStatistics | None:  # noqa: ARG002
        """Return the statistics of the training set, if the model uses any. `batches` has some of its samples."""
        return None

    def batch_size_for(self, usual: int, num_samples: int) -> int:  # noqa: ARG002  the interface
        """Return the batch size of a site with `num_samples`. `usual` is `method.batch_size`."""
        return usual

    @property
    def evaluated_at_once(self) -> int:
        """The batch size without gradients, for tiny samples whose batches may stay in memory. 0: as in training."""
        return 0

    def sorted_places(self, written: Mapping[str, Any], space: "ParamSpace") -> "Tensor | None":  # noqa: ARG002
        """Return the permutation, int64 [D], that converts a model from before version 0.3.0. None: it needs none.

        Those versions used the task's parameters in the order `written`, and later ones sort them.
        """
        return None

    def answers(self, model: "nn.Module", batch: Any) -> Answers:
        """Return the model's outputs for a batch. Class scores are logits."""
        output, targets = output_of(model, batch), targets_of(batch)
        if self.outputs == "amounts":
            return Answers(output, targets.float() if targets is not None and are_labels(targets) else targets)
        if isinstance(batch, Mapping) and (self.is_conventional or output.ndim > 2):
            return Answers(output, targets)
        has_classes = bool(self.classes) or output.shape[1:].numel() > 1 if targets is None else are_labels(targets)
        if not has_classes:
            return Answers(output, targets)
        logits = as_logits(output, self.outputs)
        return Answers(logits, None if targets is None else self._class_numbers(targets, logits.shape[1]))

    def _class_numbers(self, labels: Tensor, num_classes: int) -> Tensor:
        """Return the number of each label's output. A sample without a label gets a negative one."""
        if self.outputs == "margins":
            return labels.clamp_min(0)
        if self.labels not in ("from 0", "from 1"):
            return labels
        numbers = labels.long() - int(self.labels == "from 1")
        return numbers.masked_fill(numbers >= num_classes, IGNORED)

    def class_names(self, count: int) -> tuple[str, ...]:
        """Return the names of `count` classes. A class without a name gets its label."""
        first = int(self.labels == "from 1")
        return (*self.classes, *(str(first + number) for number in range(len(self.classes), count)))

    def gives_answers(self, model: "nn.Module", batch: Any) -> bool:  # noqa: ARG002  the interface
        """Return whether `answers` suits this model. If not, only its loss is measured."""
        return not ((self.outputs == "amounts" or self.labels == "other") and has_labels(batch))

    def predictions(self, model: "nn.Module", batch: Any) -> list[dict[str, str | float]] | None:  # noqa: ARG002
        """Return a row of `murmuration predict` for each sample. None: the command derives it from `answers`."""
        return None

    def compared(self, model: "nn.Module", batch: Any) -> "tuple[Tensor, Tensor]":
        """Return the model's outputs and the targets on the CPU, as arguments for `running_metric`."""
        targets = targets_of(batch)
        if targets is None:
            raise TrainerError(
                "data() gives no pairs of tensors (inputs, targets): write a function metric(model, batch)"
            )
        return without_column(output_of(model, batch)).cpu(), without_column(targets).cpu()

    def metric(self, model: "nn.Module", batch: Any) -> Score | Sums:
        """Score the model on a batch: by accuracy for one label a sample, by R² for one amount, else by the loss.

        An override gets the whole test set as one batch, up to the limits in `peer.train.evaluation.measuring`.
        """
        if has_labels(batch) and self.gives_answers(model, batch):
            return accuracy_of(self.answers(model, batch))
        targets = targets_of(batch)
        if targets is not None and self._has_amounts(batch, targets):
            return r2_of(float(self.loss(model, batch)), targets)
        weight = self.size_of(batch) if targets is None else float((targets != IGNORED).sum())
        return Score(float(self.loss(model, batch)), weight, is_loss=True)

    def _has_amounts(self, batch: Any, targets: Tensor) -> bool:
        """Return whether each sample has one amount, whose loss is the squared error."""
        is_one_amount = targets.is_floating_point() and without_column(targets).ndim == 1
        return is_one_amount and not isinstance(batch, Mapping) and not self.has_own("loss")


def note(line: str) -> None:
    """Write a line about the data to the daemon's log, or to the terminal of a command."""
    sys.stderr.write(f"{without_controls(line)}\n")


@contextmanager
def as_in_training(model: "nn.Module") -> Iterator[None]:
    """Compute in training mode and with gradients, as a detector's loss must. The model learns nothing."""
    import torch

    for layer in model.modules():
        layer.training = not hasattr(layer, "running_mean") and "Dropout" not in type(layer).__name__
    try:
        with torch.enable_grad():
            yield
    finally:
        model.eval()


def _as_tensor(value: Any) -> Any:
    import torch

    is_numbers = isinstance(value, list) and value and isinstance(value[0], int | float | list)
    return torch.tensor(value) if is_numbers else value


# Files of a task ----------------------------------------------------------------------------------------------------


def read_hashed(path: Path, sha256: str) -> bytes:
    """Read a file and verify its hash, unless `sha256` is empty. Raises `TrainerError`."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise TrainerError(f"{path}: cannot be read: {error.strerror}") from error
    if sha256:
        check_hash(path, hashlib.sha256(content).hexdigest(), sha256)
    return content


def check_hash(path: Path, found: str, agreed: str) -> None:
    """Raise `TrainerError` if the hash of a file differs from the one that the swarm agreed on."""
    if found != agreed:
        raise TrainerError(
            f"{path}: has changed: its SHA-256 is {found[:16]}…, the swarm agreed on {agreed[:16]}…; put the old file"
            " back, or create a new swarm with the new one"
        )


def started(model: "nn.Module", start: str, sha256: str) -> "nn.Module":
    """Load the initial weights from the file `start` into `model`, unless `start` is empty. Return the model."""
    if start:
        from peer.train.tensors import take_values

        take_values(model, read_hashed(Path(start), sha256), Path(start).name)
    return model
