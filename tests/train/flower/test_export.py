"""The arrays of a Flower app in an export."""

from pathlib import Path

import torch

from peer.export.script_folder import prepare_script
from peer.inference.script_model import ScriptWeights, StoredScript
from peer.script.files import ScriptFiles, ScriptLayout


def test_arrays_keep_their_names_types_and_order(tmp_path: Path) -> None:
    files = ScriptFiles(tmp_path, b"")
    files.open(has_checkpoint=False)
    tensors = (("array_000", (2,), "weight"), ("array_001", (), "weight"))
    files.write_layout(ScriptLayout(tensors, arrays=(("train.weight", "float64"), ("a/count", "int64"))))
    weights = ScriptWeights(tmp_path)
    stored = StoredScript(weights, torch.tensor([0.5, 1.5, 6.9999]).numpy(), weights.space, 1)
    prepare_script(stored, "state-dict").write_file(tmp_path / "model.pt")
    found = [(name, tensor.dtype, tensor.tolist()) for name, tensor in torch.load(tmp_path / "model.pt").items()]
    assert found == [("train.weight", torch.float64, [0.5, 1.5]), ("a/count", torch.int64, 7)]
