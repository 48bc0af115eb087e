"""Converts a model to ONNX, and checks that onnxruntime gives the same outputs. Imports torch.

torch follows the model through a few of this device's samples. The file gets their shapes, and none of their values.

torch cannot convert a model whose Python code branches on its inputs.
"""

import contextlib
import io
import json
import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.evaluation.exports import EXPORT_MARK
from peer.train.batches import LABELS
from peer.train.data.splits import is_indexable, unwrapped
from peer.train.local_task import LocalTask

INPUT, OUTPUT = "input", "output"  # a model that takes a dictionary keeps the names of its inputs
SIZES = (2, 5, 1)  # the samples in the batch that torch follows, then in the batches that check the result
TOLERANCE = 1e-3  # relative to the largest output
MAX_BYTES = 1536 * 1024**2  # ONNX keeps larger weights in a second file
OPSET = 20  # fixed, so that a new torch does not raise the version that a runtime needs
INSTEAD = "use --as safetensors"

Batch = dict[str, Tensor]


def example_batches(task: LocalTask, settings: DataSettings) -> list[Batch]:
    """Return the model's inputs for batches of `SIZES` samples. Raises `TrainerError` if there are none."""
    given = task.common_test() if settings.path is None else task.data(str(settings.path))
    if given is None:
        raise TrainerError(f"ONNX needs a few samples, and this device has none; set data.path, or {INSTEAD}")
    samples, loader = unwrapped(given)
    collate = task.collate if loader is None else loader.collate_fn
    single = map(samples.__getitem__, range(len(samples))) if is_indexable(samples) else samples
    first = cycle(list(islice(single, sum(SIZES))))
    return [_inputs_of(collate(list(islice(first, size)))) for size in SIZES]


def _inputs_of(batch: Any) -> Batch:
    if isinstance(batch, Mapping):
        inputs = {name: value for name, value in batch.items() if name != LABELS}
    else:
        inputs = {INPUT: batch[0] if isinstance(batch, tuple | list) else batch}
    if not all(isinstance(value, Tensor) for value in inputs.values()):
        raise TrainerError(f"ONNX takes only tensors, and the model takes other inputs; {INSTEAD}")
    return inputs


class _Scores(nn.Module):
    """Calls a model with the inputs `names`, and returns one tensor."""

    def __init__(self, model: nn.Module, names: Sequence[str]) -> None:
        super().__init__()
        self.model, self._names = model, list(names)
        has_cache = getattr(getattr(model, "config", None), "use_cache", False) and hasattr(model, "generate")
        self._options = {"use_cache": False} if has_cache else {}

    def forward(self, inputs: list[Tensor]) -> Any:
        if self._names == [INPUT]:
            output = self.model(inputs[0])
        else:
            output = self.model(**dict(zip(self._names, inputs, strict=True)), **self._options)
        return getattr(output, "logits", output)


def write_onnx(model: nn.Module, batches: Sequence[Batch], classes: Sequence[str], path: Path) -> None:
    """Write `model` to `path`. Raises `TrainerError` if torch cannot convert it, or if its outputs would change."""
    scores = _Scores(model, list(batches[0])).eval()
    model.eval()  # the wrapper does not call an override
    try:
        with _quiet():
            program: Any = torch.onnx.export(
                scores,
                (list(batches[0].values()),),
                input_names=list(batches[0]),
                output_names=[OUTPUT],
                dynamic_shapes=([_free_sizes([batch[name] for batch in batches]) for name in batches[0]],),
                opset_version=OPSET,
                dynamo=True,
                verbose=False,
            )
    except Exception as error:  # torch has many kinds, and wraps the cause
        raise TrainerError(f"torch cannot convert this model to ONNX ({_cause(error)}); {INSTEAD}") from error
    for node in program.model.graph.all_nodes():
        node.metadata_props.clear()  # stack traces with the paths of this machine
    program.model.graph.metadata_props.clear()
    program.model.metadata_props.update({"classes": json.dumps(list(classes)), EXPORT_MARK: "1"})
    program.save(path, external_data=is_large(model))
    _check(scores, batches[1:], path)


def is_large(model: nn.Module) -> bool:
    """Return whether the weights need a second file."""
    return sum(tensor.nbytes for tensor in (*model.parameters(), *model.buffers())) > MAX_BYTES


def _free_sizes(examples: Sequence[Tensor]) -> dict[int, Any]:
    """Return the dimensions that may change: the batch, the length of token sequences, and all that vary."""
    first = examples[0]
    free = [axis for axis in range(1, first.ndim) if len({one.shape[axis] for one in examples}) > 1]
    free += [1] if first.ndim == 2 and not first.is_floating_point() else []
    return {0: "batch", **dict.fromkeys(free, torch.export.Dim.AUTO)}


@torch.no_grad()
def _check(scores: _Scores, batches: Sequence[Batch], path: Path) -> None:
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4  # errors are raised too
    try:
        session = onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"])
        names = [one.name for one in session.get_inputs()]
        found = [session.run([OUTPUT], {name: batch[name].numpy() for name in names})[0] for batch in batches]
    except Exception as error:  # its errors have no common base
        raise TrainerError(f"onnxruntime cannot run the converted model ({_cause(error)}); {INSTEAD}") from error
    for batch, output in zip(batches, map(torch.tensor, found), strict=True):
        expected = scores(list(batch.values()))
        expected = (expected if isinstance(expected, Tensor) else expected[0]).double()
        limit = TOLERANCE * float(expected.nan_to_num(0, 0, 0).abs().max().clamp_min(1))
        if output.shape != expected.shape or not output.double().allclose(expected, 0, limit, equal_nan=True):
            raise TrainerError(f"the model gives other outputs after torch has converted it to ONNX; {INSTEAD}")


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Hide the exporter's warnings, and the graph that it prints when it fails."""
    level = logging.root.manager.disable
    logging.disable()
    try:
        with warnings.catch_warnings(action="ignore"), contextlib.redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(level)


def _cause(error: BaseException) -> str:
    while error.__cause__ is not None:
        error = error.__cause__
    return (str(error).strip() or type(error).__name__).splitlines()[0][:200]
