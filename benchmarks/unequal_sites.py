"""Sixteen simulated sites of 20 to 2,000 images, beside one device with all of them.

    python -m benchmarks.unequal_sites --mnist FOLDER [--seeds 3] [--rounds 200] [--alpha 1.0]

FOLDER has MNIST's `t10k` files. Each site draws its shares of the labels from a Dirichlet distribution. A perceptron
trains with the settings that `swarm new` writes, and each site's final model is tested on 2,000 other images.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import tomllib
from pathlib import Path

import numpy as np

from benchmarks.fedavg import TESTS, read_mnist
from benchmarks.real_data import learned, new_swarm

SIZES = np.geomspace(20, 2000, 16).round().astype(int)
TASK = """
import numpy as np
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))

def data(path):
    arrays = np.load(path)
    images = nn.functional.avg_pool2d(torch.tensor(arrays["x"]) / 255.0, 2)
    return torch.utils.data.TensorDataset(images.flatten(1), torch.tensor(arrays["y"]))
"""


def write_sites(mnist: Path, folder: Path, alpha: float, rng: np.random.Generator) -> None:
    """Write a file for each site, in random order of size, `all.npz` and `test.npz`."""
    images, labels = read_mnist(mnist)
    test, left = np.split(rng.permutation(len(labels)), [TESTS])
    sites = []
    for size in SIZES:  # the small ones first, because the last one has little choice
        chance = rng.dirichlet([alpha] * 10)[labels[left]] + 1e-9
        sites.append(rng.choice(left, size, replace=False, p=chance / chance.sum()))
        left = np.setdiff1d(left, sites[-1])
    files = {f"site-{place:02}": sites[number] for place, number in enumerate(rng.permutation(len(sites)))}
    for stem, rows in {**files, "all": np.concatenate(sites), "test": test}.items():
        np.savez(folder / stem, x=images[rows], y=labels[rows])


def worst_sites(folder: Path, seed: int, rounds: int) -> dict[str, float]:
    """Return the accuracy of the worst site in each setting."""
    (folder / "task.py").write_text(TASK)
    settings = new_swarm(folder / "founder", folder / "all.npz", ["--task", str(folder / "task.py")])
    default = tomllib.loads((folder / "founder" / "swarm.toml").read_text())["topology"]
    common = {**settings, "task": {"name": "file", "file": str(folder / "task.py")}, "seeds": [seed]}
    sites = {"data.path": f"{folder}/site-*.npz", "data.how": "groups", "peers.count": len(SIZES)}
    runs = {
        "one place": {"data.path": str(folder / "all.npz"), "peers.count": 1},
        "default graph": {**sites, "topology.family": default},
        "ring": {**sites, "topology.family": {"name": "ring"}},
    }
    return {name: learned(folder / "test.npz", {**common, **run}, rounds).worst for name, run in runs.items()}


def main() -> None:
    """Print a line for each seed, and one JSON line with the means."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mnist", type=Path, required=True, help="folder with MNIST's t10k files")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--alpha", type=float, default=1.0, help="a small value gives each site few labels")
    given = parser.parse_args()
    results = []
    for seed in range(1, given.seeds + 1):
        with tempfile.TemporaryDirectory(prefix="unequal-sites-") as folder:
            write_sites(given.mnist, Path(folder), given.alpha, np.random.default_rng(seed))
            results.append(worst_sites(Path(folder), seed, given.rounds))
        print(seed, ", ".join(f"{name} {100 * worst:.1f} %" for name, worst in results[-1].items()), flush=True)
    print(json.dumps({name: statistics.fmean(one[name] for one in results) for name in results[0]}))


if __name__ == "__main__":
    main()
