"""A team's own file and data, as a scenario names them: a model with running statistics and dropout."""

from pathlib import Path
from typing import Any

import numpy as np

PATIENTS = """
import numpy as np
import torch
from torch import nn

def model(hidden=8):
    return nn.Sequential(
        nn.BatchNorm1d(6, affine=False), nn.Linear(6, hidden), nn.BatchNorm1d(hidden), nn.ReLU(), nn.Dropout(0.2),
        nn.Linear(hidden, 3),
    )

def data(path):
    table = torch.from_numpy(np.loadtxt(path, delimiter=","))
    return torch.utils.data.TensorDataset(table[:, 1:], table[:, 0].long())
"""


def write_patients(folder: Path, file: str = PATIENTS) -> dict[str, Any]:
    """Write both; return the tables `task` and `data` of a scenario, with absolute paths."""
    rng = np.random.default_rng(5)
    kinds = rng.integers(0, 3, size=240)
    scale = 10.0 ** np.arange(6)  # of columns that nobody has normalised
    values = (rng.normal(size=(3, 6))[kinds] * 2 + rng.normal(size=(240, 6)) + 3) * scale
    np.savetxt(folder / "patients.csv", np.column_stack([kinds, values]), delimiter=",")
    (folder / "patients.py").write_text(file)
    return {
        "task": {"name": "file", "file": str(folder / "patients.py")},
        "data": {"path": str(folder / "patients.csv"), "test": str(folder / "patients.csv")},
    }


LETTERS = """
from pathlib import Path
import torch
from peft import LoraConfig, get_peft_model
from transformers import DistilBertConfig, DistilBertForSequenceClassification

def model():
    config = DistilBertConfig(
        vocab_size=30, dim=16, n_layers=1, n_heads=2, hidden_dim=16, max_position_embeddings=12, num_labels=2
    )
    lora = LoraConfig(r=2, target_modules=["q_lin", "v_lin"], modules_to_save=["pre_classifier", "classifier"])
    return get_peft_model(DistilBertForSequenceClassification(config), lora)

def data(path):
    return [{"input_ids": [ord(c) - 96 for c in w], "labels": int(w[0] > "d")} for w in Path(path).read_text().split()]

def collate(samples):
    ids = torch.nn.utils.rnn.pad_sequence([torch.tensor(s["input_ids"]) for s in samples], batch_first=True)
    labels = torch.tensor([s["labels"] for s in samples])
    return {"input_ids": ids, "attention_mask": (ids > 0).long(), "labels": labels}
"""
"""A pretrained model's form, without its weights: dictionaries, text of any length, adapters on frozen layers."""


def write_letters(folder: Path) -> dict[str, Any]:
    """As `write_patients`."""
    rng = np.random.default_rng(5)
    words = ["".join(chr(97 + c) for c in rng.integers(0, 8, size=rng.integers(2, 10))) for _ in range(120)]
    (folder / "words.txt").write_text("\n".join(words))
    (folder / "letters.py").write_text(LETTERS)
    return {"task": {"name": "file", "file": str(folder / "letters.py")}, "data": {"path": str(folder / "words.txt")}}
