"""A team's own file and data, and a swarm that was founded with them."""

import hashlib
from pathlib import Path

SOURCE = """
import os
from pathlib import Path

Path(os.environ.get("MARK", os.devnull)).touch()  # tells that it ran

import torch
from torch import nn

def model(hidden=4):
    return nn.Sequential(nn.Linear(2, hidden), nn.ReLU(), nn.Linear(hidden, 2))

def data(path):
    rows = torch.tensor([[float(cell) for cell in line.split(",")] for line in Path(path).read_text().split()])
    return torch.utils.data.TensorDataset(rows[:, :2], rows[:, 2].long())
"""
SHA256 = hashlib.sha256(SOURCE.encode()).hexdigest()
LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/0")
FOUND = ("swarm", "new", "clinic", "--task", "patients.py", "--data", "patients.csv", "--yes", *LISTEN)


def write_clinic(folder: Path) -> None:
    """Write the team's file, and data for two devices and for the test set."""
    (folder / "patients.py").write_text(SOURCE)
    rows = [f"{number % 7},{number % 5},{int(number % 7 > number % 5)}" for number in range(120)]
    for place, name in enumerate(("patients.csv", "other.csv", "test.csv")):
        (folder / name).write_text("\n".join(rows[40 * place : 40 * place + 40]))


def write_modules(folder: Path) -> None:
    """Write a team's file whose model is in a package beside it, and a module that it does not import."""
    (folder / "clinic_nets").mkdir()
    files = {
        "patients.py": f"{SOURCE}\nfrom clinic_nets import Net\n\ndef model():\n    return Net(2, Net.classes)\n",
        "clinic_nets/__init__.py": "from .small import Net\n",
        "clinic_nets/small.py": "import torch, clinic_sizes as s\nclass Net(torch.nn.Linear): classes = s.CLASSES",
        "clinic_sizes.py": "CLASSES = 2\n",
        "private.py": "PASSWORD = 1\n",
    }
    for name, source in files.items():
        (folder / name).write_text(source)
