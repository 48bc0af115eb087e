"""Tasks without Python on data that differs from device to device, with the models that they have by default.

Each device lacks kinds that the others have; all are measured on all kinds. The devices' trainers run in one process,
every one mixes with all others. Models come from Hugging Face.
"""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.train.pretrained import KINDS, write_digits, write_sentences
from tests.train.sites import accuracies, site
from tests.train.tasks.test_table_task import wine
from topology.registry import ComponentSpec

SOURCE = "own claim"
SEEN, UNSEEN = slice(4), slice(4, None)
"""Words of each kind, to train on and to measure on."""

pytestmark = pytest.mark.slow


def learned(task: ComponentSpec, files: list[Path], folder: Path, rounds: int, **changes: Any) -> list[list[float]]:
    """Return how good all devices' models are: at first, then after each round."""
    return list(accuracies([site(task, file, folder / file.stem, **changes) for file in files], rounds))


def test_a_table(figures, tmp_path):
    task, files = wine(tmp_path)
    seeds = (1, 2, 3)
    last = [min(learned(task, files, tmp_path / str(seed), 20, seed=seed)[-1]) for seed in seeds]
    alone = [learned(task, [file], tmp_path / "alone", 20)[-1][0] for file in files]
    claim = "table: accuracy on three kinds of wine, of which each of 3 devices has two"
    figures.check(claim, min(last), low=0.93, seeds=seeds, source=SOURCE)
    figures.check("the same: the best device alone", max(alone), high=0.85, source=SOURCE)


def test_text_with_adapters(figures, tmp_path):
    names = list(KINDS)
    files = [write_sentences(tmp_path / f"{n}.csv", names[n : n + 2], seed=n, words=SEEN) for n in range(3)]
    test = write_sentences(tmp_path / "test.csv", names, count=48, seed=9, words=UNSEEN)
    task = ComponentSpec("text", {"classes": names, "test": str(test)})
    found = learned(task, files, tmp_path, 4, local_steps=5)
    claim = "text: accuracy on four kinds of sentences, of which each of 3 devices has two"
    figures.check(claim, min(found[-1]), low=0.95, source=SOURCE)


def test_language_with_adapters(figures, tmp_path):
    names = list(KINDS)
    files = [write_sentences(tmp_path / f"{n}.csv", names[2 * n : 2 * n + 2], seed=n) for n in range(2)]
    test = write_sentences(tmp_path / "test.csv", names, count=48, seed=9)
    task = ComponentSpec("language", {"block": 32, "test": str(test)})
    first, *_, last = learned(task, files, tmp_path, 2, local_steps=5)
    figures.check("language: perplexity of four kinds of sentences at first", 1 / max(first), low=200, source=SOURCE)
    claim = "the same after 2 rounds, 2 devices with two kinds each"
    figures.check(claim, 1 / min(last), high=90, source=SOURCE)


def test_images_with_a_new_last_layer(figures, tmp_path):
    order = np.random.RandomState(0).permutation(1797)
    files = [write_digits(tmp_path / str(n), order[:400], only=range(n, 10, 2)) for n in range(2)]
    test = shutil.make_archive(str(tmp_path / "test"), "zip", write_digits(tmp_path / "test", order[400:600]))
    task = ComponentSpec("images", {"classes": list(map(str, range(10))), "size": 64, "test": test})
    found = learned(task, files, tmp_path / "state", 10)
    claim = "images: accuracy on ten digits, of which each of 2 devices has five, after 10 passes"
    figures.check(claim, min(found[-1]), low=0.8, source=SOURCE)
