"""The `predict.py` of an exported table model. `program_for` copies it, with the model's settings for the constants."""

from __future__ import annotations

import argparse
import functools
import json
import os
import pprint
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from peer.config.column_map import ColumnMap
from peer.errors import ConfigError
from peer.evaluation.exports import FILES, ONNX
from peer.evaluation.metrics import short
from peer.evaluation.tables import Cells, by_column, share_column, write_table
from peer.export.bundle import bundle
from peer.readers.fit import Usual
from peer.readers.meaning import Inputs
from peer.readers.plain import encoded_rows, row_ids
from peer.tasks.table.model import table_model
from peer.tasks.table.network import NetworkBlend

if TYPE_CHECKING:
    from peer.tasks.table.task import TableTask

ABOUT = """Applies the model in this folder to each row of a table. Needs only {package}.

    python predict.py new.csv > answers.csv

    from predict import predict
    predict("new.csv")  # or a data frame, or a list of rows as dictionaries

README.md lists the columns. Murmuration wrote this file from its own source (Apache License 2.0).
"""

COLUMNS: dict[str, str] = {}
VALUES: dict[str, dict[str, str]] = {}
INPUTS: dict[str, Any] = {}
USUAL: dict[str, Any] = {}
CLASSES: tuple[str, ...] = ()
ARCHITECTURE: dict[str, Any] = {}
WEIGHTS = ""
BATCH_SIZE = 1


def program_for(task: TableTask, form: str) -> str:
    """Return the program for a model in the format `form`. It reads tables as this device does."""
    config, is_onnx = task.config, form == ONNX
    constants = {
        "COLUMNS": dict(task.own_columns.columns),
        "VALUES": {name: dict(values) for name, values in task.own_columns.values.items()},
        "INPUTS": config.inputs._asdict(),
        "USUAL": {name: tuple(sizes) for name, sizes in task.usual.items()},
        "CLASSES": config.classes,
        **({} if is_onnx else {"ARCHITECTURE": task.architecture}),
        "WEIGHTS": FILES[form],
        "BATCH_SIZE": task.evaluated_at_once,
    }
    given = {
        name: f"{name} = {pprint.pformat(value, width=110, sort_dicts=False)}" for name, value in constants.items()
    }
    given["outputs"] = f"outputs = {'_by_onnxruntime' if is_onnx else '_by_torch'}"
    given["new_model"] = f"new_model = {(NetworkBlend if config.embeds else table_model).__name__}"
    about = ABOUT.format(package="onnxruntime" if is_onnx else "torch")
    return bundle(__name__, [*constants, "main"], given, about) + '\n\nif __name__ == "__main__":\n    main()\n'


def encode(data: Any) -> list[list[float]]:
    """Return the model's input for each row: numbers, days since 1970, then the codes of categories."""
    usual = {name: Usual(*sizes) for name, sizes in USUAL.items()}
    return encoded_rows(data, Inputs(**INPUTS), ColumnMap(COLUMNS, VALUES), usual)


def predict(data: Any) -> list[dict[str, str | float]]:
    """Return `label`, its probability `share` and those of all classes, or the amount `value`.

    `data` is a path, a data frame, or a list of rows as dictionaries. Raises `ConfigError` for an invalid cell.
    """
    rows = encode(data)
    found = [one for begin in range(0, len(rows), BATCH_SIZE) for one in outputs(rows[begin : begin + BATCH_SIZE])]
    if not CLASSES:
        return [{"value": short(amount)} for amount in found]
    return list(map(_answer, found))


def _answer(shares: list[float]) -> dict[str, str | float]:
    of_each = {share_column(name): short(share) for name, share in zip(CLASSES, shares, strict=True)}
    return {"label": CLASSES[shares.index(max(shares))], "share": short(max(shares)), **of_each}


@functools.cache
def load_model() -> nn.Module:
    """Return the model. It takes the result of `encode` as a tensor, and returns scores [rows, classes] or amounts."""
    file = Path(__file__).with_name(WEIGHTS)
    model = new_model(**ARCHITECTURE)
    model.load_state_dict(torch.load(file, weights_only=True) if file.suffix == ".pt" else _tensors_in(file))
    return model.eval()


def _tensors_in(file: Path) -> dict[str, Tensor]:
    """Read a safetensors file: the length of a JSON header, the header, and the values."""
    content = file.read_bytes()
    start = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:start])
    header.pop("__metadata__", None)
    tensors = {}
    for name, entry in header.items():
        begin, end = (start + offset for offset in entry["data_offsets"])
        dtype = {"F32": torch.float32, "I64": torch.int64}[entry["dtype"]]
        values = torch.frombuffer(bytearray(content[begin:end]), dtype=dtype) if end > begin else torch.empty(0)
        tensors[name] = values.reshape(entry["shape"])
    return tensors


@torch.no_grad()
def _by_torch(rows: list[list[float]]) -> list[Any]:
    """Return the probabilities of all classes, or the amount, for each encoded row."""
    scores = load_model()(torch.tensor(rows, dtype=torch.float32))
    return list((scores.softmax(-1) if CLASSES else scores).tolist())


@functools.cache
def _session() -> Any:
    import onnxruntime

    return onnxruntime.InferenceSession(Path(__file__).with_name(WEIGHTS), providers=["CPUExecutionProvider"])


def _by_onnxruntime(rows: list[list[float]]) -> list[Any]:
    """Return the probabilities of all classes, or the amount, for each encoded row."""
    import numpy as np

    (scores,) = _session().run(None, {"input": np.array(rows, dtype=np.float32)})
    if not CLASSES:
        return list(scores.tolist())
    weights = np.exp(scores - scores.max(axis=1, keepdims=True))
    return list((weights / weights.sum(axis=1, keepdims=True)).tolist())


outputs = _by_torch
new_model: Callable[..., nn.Module] = table_model


def main() -> None:
    """Write the answers for a table to standard output, as CSV."""
    parser = argparse.ArgumentParser(
        description="Apply the model to each row of a table, and print the answers as CSV."
    )
    parser.add_argument("data", nargs="?", help="a CSV, JSON or Parquet file, or a folder; default: standard input")
    parser.add_argument("--id", metavar="COLUMN", help="copy this column of the table to the end of each answer")
    given = parser.parse_args()
    if given.data is None and sys.stdin.isatty():
        parser.error("name a file, or send one to standard input")
    try:
        answers = _piped_answers(given.id) if given.data is None else _answers_to(given.data, given.id)
        write_table([answers], sys.stdout)
        sys.stdout.flush()
    except BrokenPipeError:  # the reader of the output has closed it
        os._exit(1)
    except KeyboardInterrupt:
        parser.exit(130, f"{parser.prog}: interrupted\n")
    except (ConfigError, OSError) as error:
        parser.exit(2, f"{parser.prog}: {error}\n")


def _answers_to(path: str | Path, id_column: str | None) -> Cells:
    answers = predict(path)
    cells = by_column(answers)
    if id_column is None or not answers:
        return cells
    if id_column in cells:
        raise ConfigError(f"--id {id_column}: the answers have a column of this name; rename it in the table")
    ids = row_ids(path, id_column, Inputs(**INPUTS), ColumnMap(COLUMNS, VALUES))
    if len(ids) != len(answers):
        raise ConfigError(f"--id {id_column}: the table has {len(ids)} ids, but {len(answers)} rows with inputs")
    return {**cells, id_column: ids}


def _piped_answers(id_column: str | None) -> Cells:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "input")
        file.write_bytes(sys.stdin.buffer.read())
        return _answers_to(file, id_column)
