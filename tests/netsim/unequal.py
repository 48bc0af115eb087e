"""A task whose metric is the weight that the large site has had in the model.

The gradient is constant: the large site raises one parameter, and all small sites raise the other.
"""

from pathlib import Path

TASK = """
from pathlib import Path
import torch

def model():
    counts = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.constant_(counts.weight, 1e-6)
    return counts

def data(path):
    rows, kind = map(int, Path(path).read_text().split())
    return torch.utils.data.TensorDataset(torch.eye(2)[kind].repeat(rows, 1))

def loss(model, batch):
    return -model(batch[0]).mean()

def metric(model, batch):
    small, large = model(torch.eye(2))[:, 0]
    return large / (small + large)
"""
LARGE, SMALL, NUM_SITES = 160, 10, 5
BY_ROWS = 0.8  # the large site's share of the rows


def write_sites(folder: Path) -> list[Path]:
    """Write `task.py` and `test.csv`, and return a data file for each site. The first site is the large one."""
    (folder / "task.py").write_text(TASK)
    (folder / "test.csv").write_text("1 0")
    paths = [folder / f"site-{index}.txt" for index in range(NUM_SITES)]
    for index, path in enumerate(paths):
        path.write_text(f"{SMALL} 0" if index else f"{LARGE} 1")
    return paths
