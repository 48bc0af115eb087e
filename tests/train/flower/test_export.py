"""The arrays of a Flower app in an export."""

from __future__ import annotations

from pathlib import Path

import torch

from peer.export.writing import prepare_export, write_file
from peer.script.files import ScriptFiles, ScriptLayout
from peer.stored.model import StoredModel
from peer.stored.script_model import ScriptWeights


def test_arrays_keep_their_names_types_and_order(tmp_path: Path) -> None:
    files = ScriptFiles(tmp_path, b"")
    files.open(has_checkpoint=False)
    tensors = (("array_000", (2,), "weight"), ("array_001", (), "weight"))
    files.write_layout(ScriptLayout(tensors, arrays=(("train.weight", "float64"), ("a/count", "int64"))))
    task = ScriptWeights(tmp_path)
    model = task.model()
    task.space.unflatten_(model, torch.tensor([0.5, 1.5, 6.9999]))
    ready = prepare_export(StoredModel(task, model, task.space, 1), "state-dict", merge=False)
    write_file(ready, tmp_path / "model.pt", ())
    found = [(name, tensor.dtype, tensor.tolist()) for name, tensor in torch.load(tmp_path / "model.pt").items()]
    assert found == [("train.weight", torch.float64, [0.5, 1.5]), ("a/count", torch.int64, 7)]
