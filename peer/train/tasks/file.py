"""The tasks `file` and `script`, and the questions that tasks put to the founder of a swarm."""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import msgspec

from peer.errors import TrainerError
from peer.evaluation.metrics import Sums, name_of
from peer.train.failures import describe_error
from peer.train.local_task import FileHash, LocalConfig, LocalTask, Score, TaskTraits, size_of, targets_of
from peer.train.team.modules import Modules
from peer.train.team.running import UserFile, task_module
from topology.parameters import Parameters

if TYPE_CHECKING:
    from torch import Tensor, nn


NEEDED = ("model", "data")


class FileTask(LocalTask):
    """A task defined by the functions in a Python file.

        model(**params)          the model
        data(path)               its samples: a Dataset, an IterableDataset, a list or a DataLoader

    These two are required. The others are optional:

        inputs(path)             samples for prediction, if `data` needs their targets
        collate(samples)         a batch; default: torch's
        loss(model, batch)       default: `model(**batch).loss`, cross-entropy for whole numbers, else squared error
        predict(model, batch)    for each sample a text, a number, or a dictionary of columns; default: its class
                                 or its amounts
        metric(model, batch)     larger is better; default: accuracy, R² or exp(-loss). The batch is the whole test
                                 set. Or a metric of torchmetrics, such as `metric = BinaryAUROC()`
        metric_name              the display name, such as "AUC"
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

    config: Config

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._module = task_module(UserFile(Path(config.file), config.sha256, config.modules), NEEDED, config.params)
        self._gives_answers: bool | None = None
        self._needs_training_mode = False
        self.classes = tuple(map(str, getattr(self._module, "classes", ())))
        metric = getattr(self._module, "metric", None)
        if all(hasattr(metric, name) for name in ("update", "compute", "reset")):
            self.running_metric = metric
        if metric is not None:
            self.metric_name = str(getattr(self._module, "metric_name", name_of(metric)))

    def has_own(self, name: str) -> bool:
        return hasattr(self._module, name)

    def model(self) -> nn.Module:
        model: nn.Module = self._module.model(**self.config.params)
        return model

    def data(self, path: str) -> Any:
        return self._module.data(path)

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
            with _Attempt():
                return cast("Tensor", own(model, batch))
            self._needs_training_mode = True
        if model.training:
            return cast("Tensor", own(model, batch))
        with _as_in_training(model):
            return cast("Tensor", own(model, batch)).detach()

    def gives_answers(self, model: nn.Module, batch: Any) -> bool:
        """Try the default call of the model once, because a team's loss may call it in any other way."""
        if self._gives_answers is None and self.has_own("loss"):
            suits = False
            with _Attempt():
                scores, targets = self.answers(model, batch).scores, targets_of(batch)
                suits = scores.ndim <= 2 and (targets is None or len(scores) == len(targets))
            self._gives_answers = suits
        return self._gives_answers is not False

    def metric(self, model: nn.Module, batch: Any) -> Score | Sums:
        own = getattr(self._module, "metric", None)
        return super().metric(model, batch) if own is None else Score(float(own(model, batch)), size_of(batch))

    def predictions(self, model: nn.Module, batch: Any) -> list[dict[str, str | float]] | None:
        own = getattr(self._module, "predict", None)
        if not _takes_model_and_batch(own):
            return None
        found, count = self._module.predict(model, batch), size_of(batch)
        found = found.tolist() if hasattr(found, "tolist") else found
        rows = [] if isinstance(found, str | Mapping) or not isinstance(found, Iterable) else list(map(_row, found))
        if len(rows) != count or any(row.keys() != rows[0].keys() for row in rows):
            raise TrainerError(
                f"predict() must return a list with one answer for each of the batch's {count} samples:"
                " texts, numbers, or dictionaries with the same keys"
            )
        return rows


class _Attempt:
    """Ignores an error of the team's code in its block, unless memory has run out."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _at: object) -> bool:
        return isinstance(error, Exception) and not isinstance(error, MemoryError) and "memory" not in str(error)


@contextmanager
def _as_in_training(model: nn.Module) -> Iterator[None]:
    """Evaluate a loss that needs gradients or the training mode, as a detector's does. The model learns nothing."""
    import torch

    for layer in model.modules():
        layer.training = not hasattr(layer, "running_mean") and "Dropout" not in type(layer).__name__
    try:
        with torch.enable_grad():
            yield
    finally:
        model.eval()


def _takes_model_and_batch(function: Any) -> bool:
    """Return whether the parameters are `model` and `batch`. A file may have a `predict` for another purpose."""
    return inspect.isfunction(function) and list(inspect.signature(function).parameters) == ["model", "batch"]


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
        """`swarm new --flower` writes these parameters. A script has none."""

        flower: str = ""
        """The strategy of the Flower app that all members run."""
        run_config: str = ""
        """The app's run config, as for `--run-config`."""
        shares_metrics: bool = False
        """Whether the ServerApp of each site gets the metrics of all sites."""
        start: str = ""
        """File beside swarm.toml with the app's initial arrays."""
        start_sha256: FileHash = ""

        def __post_init__(self) -> None:
            if bool(self.flower) != bool(self.start) or ((self.run_config or self.shares_metrics) and not self.flower):
                raise ValueError("a script brings its own model and settings; only `swarm new --flower` sets these")

    def __init__(self, config: Config) -> None:  # noqa: ARG002  the interface of tasks
        raise TrainerError("task 'script' has no model of its own; it is trained by murmuration run DIR -- COMMAND")
