"""The tasks `file` and `script`, and the questions that tasks put to the founder of a swarm."""

import inspect
import json
from annotationlib import Format
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast, get_args

import msgspec

from peer.errors import TrainerError
from peer.evaluation.metrics import Sums, name_of
from peer.train.batches import Outputs, Score, output_of, targets_of
from peer.train.failures import Attempt, describe_error
from peer.train.local_task import FileHash, Labels, LocalConfig, LocalTask, TaskTraits, as_in_training
from peer.train.team.modules import Modules
from peer.train.team.running import UserFile, task_module
from topology.parameters import Parameters

if TYPE_CHECKING:
    from torch import Tensor, nn


NEEDED = ("model", "data")
PARAMETERS = {"groups": ["path"], "predict": ["model", "batch"]}  # a file may use these names for other purposes


class FileTask(LocalTask):
    """A task defined by the functions in a Python file.

        model(**params)          the model
        data(path)               its samples: a Dataset, an IterableDataset, a list or a DataLoader

    These two are required. The others are optional:

        inputs(path)             samples for prediction, if `data` needs their targets
        groups(path)             a name for each sample, such as its patient or week; groups are held out whole
        collate(samples)         a batch; default: torch's
        loss(model, batch)       default: `model(**batch).loss`, cross-entropy for whole numbers, else squared error
        predict(model, batch)    for each sample a text, a number, or a dictionary of columns; default: its class
                                 or its amounts
        metric(model, batch)     larger is better; default: accuracy, R² or exp(-loss). The batch is the whole test
                                 set. Or a metric of torchmetrics, such as `metric = BinaryAUROC()`
        metric_name              the display name, such as "AUC"
        outputs                  "logits", "probabilities", "log-probabilities", "margins" or "amounts"; default: as
                                 found in a trial
        statistics               "frozen" makes BatchNorm work at sites with unlike data
        classes                  names of the classes, a list
        tokenizer, processor     converts text or images to numbers; `murmuration export` includes it
    """

    traits = TaskTraits(trains_from_scratch=True)

    class Config(LocalConfig, frozen=True, kw_only=True):
        """The file, and the arguments of `model`."""

        file: Annotated[str, msgspec.Meta(min_length=1)]
        """The Python file, beside swarm.toml."""
        sha256: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{64})?$")] = ""
        """SHA-256 of the file: all members run the same."""
        modules: Modules = msgspec.field(default_factory=dict)
        params: dict[str, Any] = msgspec.field(default_factory=dict)
        """Keyword arguments of `model`."""
        outputs: Outputs = ""
        """What the model returns, as the trial of `swarm new` has found it. Empty: each device finds it out."""
        labels: Labels = ""
        """How the labels number the outputs, as the trial has found it. Empty: each device finds it out."""
        trains_on_logits: bool = False
        """Whether the trial has found that the model returns logits while it trains, whatever `outputs` is."""

    config: Config

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._module = task_module(UserFile(Path(config.file), config.sha256, config.modules), NEEDED, config.params)
        self._gives_answers: bool | None = None
        self._needs_training_mode = False
        self.classes = tuple(map(str, getattr(self._module, "classes", ())))
        self.outputs = _declared_outputs(self._module) or config.outputs
        self.has_recorded_outputs = bool(config.outputs) and not _declared_outputs(self._module)
        statistics = getattr(self._module, "statistics", None)  # the name may have another purpose
        self.freezes_statistics = isinstance(statistics, str) and statistics == "frozen"
        self.labels = config.labels
        self.trains_on_logits = config.trains_on_logits
        metric = getattr(self._module, "metric", None)
        if all(hasattr(metric, name) for name in ("update", "compute", "reset")):
            self.running_metric = metric
        if metric is not None:
            self.metric_name = str(getattr(self._module, "metric_name", name_of(metric)))

    def has_own(self, name: str) -> bool:
        if name in PARAMETERS:
            own = getattr(self._module, name, None)
            if not inspect.isfunction(own):
                return False
            return list(inspect.signature(own, annotation_format=Format.FORWARDREF).parameters) == PARAMETERS[name]
        return hasattr(self._module, name)

    def model(self) -> nn.Module:
        model: nn.Module = self._module.model(**self.config.params)
        return model

    def data(self, path: str) -> Any:
        return self._module.data(path)

    def groups(self, path: str) -> Iterable[Any] | None:
        return self._module.groups(path) if self.has_own("groups") else None

    def unlabelled(self, path: str) -> Any:
        own = getattr(self._module, "inputs", None)
        if own is not None:
            return own(path)
        try:
            return self._module.data(path)
        except Exception as error:
            name = Path(self.config.file).name
            raise TrainerError(
                f"{describe_error(error)}; if these rows lack the value to predict, define inputs(path) in {name}"
            ) from error

    @property
    def processor(self) -> Any | None:
        found = [getattr(self._module, name, None) for name in ("processor", "tokenizer")]
        return next((one for one in found if hasattr(one, "save_pretrained")), None)

    def collate(self, samples: list[Any]) -> Any:
        own = getattr(self._module, "collate", None)
        return super().collate(samples) if own is None else own(samples)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        own = getattr(self._module, "loss", None)
        if own is None:
            return super().loss(model, batch)
        if "training" not in vars(model):  # the simulator's stand-in for a model, which has no modes
            return cast("Tensor", own(model, batch))
        if not model.training and not self._needs_training_mode:
            with Attempt():
                return cast("Tensor", own(model, batch))
            self._needs_training_mode = True
        if model.training:
            return cast("Tensor", own(model, batch))
        with as_in_training(model):
            return cast("Tensor", own(model, batch)).detach()

    def gives_answers(self, model: nn.Module, batch: Any) -> bool:
        """Try the default call of the model once, because a team's loss may call it in any other way."""
        if self._gives_answers is None and self.has_own("loss"):
            shape = None
            with Attempt():
                shape = output_of(model, batch).shape
            targets = targets_of(batch)
            is_flat = shape is not None and len(shape) <= 2
            self._gives_answers = is_flat and (targets is None or bool(shape and shape[:1] == targets.shape[:1]))
        return self._gives_answers is not False and super().gives_answers(model, batch)

    def metric(self, model: nn.Module, batch: Any) -> Score | Sums:
        own = getattr(self._module, "metric", None)
        return super().metric(model, batch) if own is None else Score(float(own(model, batch)), self.size_of(batch))

    def predictions(self, model: nn.Module, batch: Any) -> list[dict[str, str | float]] | None:
        if not self.has_own("predict"):
            return None
        found, count = self._module.predict(model, batch), self.size_of(batch)
        found = found.tolist() if hasattr(found, "tolist") else found
        rows = [] if isinstance(found, str | Mapping) or not isinstance(found, Iterable) else list(map(_row, found))
        if len(rows) != count or any(row.keys() != rows[0].keys() for row in rows):
            raise TrainerError(
                f"predict() must return a list with one answer for each of the batch's {count} samples:"
                " texts, numbers, or dictionaries with the same keys"
            )
        return rows


def _declared_outputs(module: Any) -> Outputs:
    """Return the file's `outputs`. The name may also have another purpose, such as a number or a folder."""
    given: Any = getattr(module, "outputs", "")
    return cast(Outputs, given) if isinstance(given, str) and given in get_args(Outputs) else ""


def _row(answer: Any) -> dict[str, str | float]:
    """Convert one answer of a team's `predict` to columns."""
    columns = answer if isinstance(answer, Mapping) else {"text" if isinstance(answer, str) else "value": answer}
    return {str(name): _cell(value) for name, value in columns.items()}


def _cell(value: Any) -> str | float:
    """Return a number, with the precision of float32, or a text. Lists become JSON."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, float):
        return float(f"{value:.7g}")
    return value if isinstance(value, str | int) else json.dumps(value, ensure_ascii=False, default=_plain)


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)


class ScriptTask:
    """The model of a script that calls `murmuration.join`: `murmuration run DIR -- python train.py`.

    Members mix their models if these have the same layout. Each script chooses its loss, data and optimizer.
    """

    class Config(Parameters, frozen=True):
        """`swarm new --flower` writes these parameters. A script has only a start, and only after `--from`."""

        flower: str = ""
        """The strategy of the Flower app that all members run."""
        run_config: str = ""
        """The app's run config, as for `--run-config`."""
        shares_metrics: bool = False
        """Whether the ServerApp of each site gets the metrics of all sites."""
        start: str = ""
        """File beside swarm.toml with the app's initial arrays, or with the script's first weights."""
        start_sha256: FileHash = ""

        def __post_init__(self) -> None:
            if (self.flower and not self.start) or ((self.run_config or self.shares_metrics) and not self.flower):
                raise ValueError("a script brings its own model and settings; only `swarm new --flower` sets these")

    def __init__(self, config: Config) -> None:  # noqa: ARG002  the interface of tasks
        raise TrainerError("task 'script' has no model of its own; it is trained by murmuration run DIR -- COMMAND")
