"""The gallery's cases. Each is a script, its data, and its sites."""

import importlib
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Literal, NamedTuple

import torch

from benchmarks.gallery.data import DataSet, Sources, Split, clothes, digits, divided, letters, masks, questions
from benchmarks.gallery.site import Site

VALIDATED = 0.15  # of a site's rows


class Case(NamedTuple):
    """`score` names a function of the script. `rows` are those of all sites, and a round is an epoch."""

    script: str
    score: str
    data: Callable[[Sources], DataSet]
    rows: int
    split: Split
    sites: int
    rounds: int
    width: int
    batch_size: int = 32
    upload_mbit_s: float = 0.0  # a slow line lets rounds grow
    statistics: Literal["shared", "frozen", "local"] = "shared"

    @property
    def module(self) -> ModuleType:
        return importlib.import_module(f"benchmarks.gallery.scripts.{self.script}")

    def sites_in(self, folder: Path, data: DataSet, seed: int) -> list[Site]:
        """Return the sites of a run."""
        torch.manual_seed(seed)
        sites = []
        for number, (inputs, targets) in enumerate(divided(data.train, self.rows, self.sites, self.split)):
            held = round(VALIDATED * len(inputs))
            rows, validation = (inputs[held:], targets[held:]), (inputs[:held], targets[:held])
            options = (self.rounds, self.batch_size, self.width, self.statistics)
            sites.append(Site(folder, number, seed, rows, validation, *options))
        return sites


CASES = {
    "perceptron-two": Case("perceptron", "val_loss", clothes, 7000, "classes", sites=2, rounds=8, width=128),
    "perceptron-alike": Case("perceptron", "val_loss", clothes, 4000, "alike", sites=4, rounds=40, width=64),
    "perceptron-large": Case("perceptron", "val_loss", clothes, 3000, "home", sites=4, rounds=8, width=1000),
    "convnet": Case("convnet", "accuracy", clothes, 3000, "classes", sites=4, rounds=40, width=8),
    "resnet-alike": Case("resnet", "accuracy", clothes, 2000, "alike", sites=2, rounds=40, width=8),
    "resnet-slow-line": Case("resnet", "accuracy", clothes, 8000, "home", 4, 8, 8, batch_size=128, upload_mbit_s=0.5),
    "resnet-cameras": Case("resnet", "accuracy", clothes, 2400, "cameras", 4, 40, 8, statistics="local"),
    "language-alike": Case("language", "val_loss", letters, 1400, "alike", 2, 8, 64, batch_size=16),
    "language-parts": Case("language", "val_loss", letters, 450, "in order", 4, 40, 32, batch_size=8),
    "language-large": Case("language", "val_loss", letters, 320, "in order", 2, 8, 208, batch_size=8),
    "gan": Case("gan", "distance", digits, 1400, "alike", sites=2, rounds=40, width=64, batch_size=16),
    "unet": Case("unet", "dice", masks, 1600, "unequal", sites=4, rounds=8, width=8, batch_size=16),
    "lora": Case("lora", "accuracy", questions, 400, "home", sites=2, rounds=8, width=8, batch_size=16),
    "moving-average": Case("moving_average", "accuracy", clothes, 4000, "classes", sites=2, rounds=40, width=128),
    "early-stopping": Case("early_stopping", "val_loss", clothes, 3000, "home", sites=4, rounds=40, width=256),
    "autoencoder": Case("autoencoder", "mse", clothes, 3000, "unequal", sites=2, rounds=40, width=128),
}
CASES |= {f"{name}-frozen": one._replace(statistics="frozen") for name, one in CASES.items() if one.script == "resnet"}
