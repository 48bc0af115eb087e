"""A small language model is taught new texts over the network: by a byte for each gradient, and by averaging adapters.

The model is a tiny GPT-2 that has learned sentences about food and sport. Four devices have sentences about weather and
money, and train LoRA adapters, one step in each round; every one hears all others.
"""

from pathlib import Path
from typing import Any

import pytest
import torch

from peer.train.task import tasks
from peer.train.trainer.rounds import Trainer
from tests.train.pretrained import language_model, write_sentences
from tests.train.sites import accuracies, site
from topology.registry import ComponentSpec

SOURCE = "Zelikman et al. 2023"
DEVICES, ROUNDS, K, MODEL_EVERY = 4, 60, 4, 100
BYTES = {
    "algorithm": ComponentSpec(
        "one-byte-zo", {"lr": 0.03, "directions": K, "remembered": 16 * DEVICES, "model_every": MODEL_EVERY}
    ),
    "step": ComponentSpec("zeroth-order", {"directions": K, "epsilon": 0.01}),
}
AVERAGING = {"step": ComponentSpec("adam", {"lr": 0.01})}

pytestmark = pytest.mark.slow


def taught(folder: Path) -> str:
    """Return a folder with a tiny language model that knows sentences about food and sport."""
    language_model(folder)
    texts = write_sentences(folder.parent / "first.csv", ["food", "sport"], count=400, seed=99)
    task: Any = tasks.build("language", {"model": str(folder), "block": 16, "train": "all"})
    torch.manual_seed(0)
    model, blocks = task.model(), task.data(str(texts))
    adam = torch.optim.Adam(model.parameters(), 3e-3)
    for _ in range(300):
        adam.zero_grad()
        task.loss(model, task.collate([blocks[int(i)] for i in torch.randint(len(blocks), (16,))])).backward()
        adam.step()
    model.save_pretrained(folder)
    return str(folder)


def bytes_per_step(task: ComponentSpec, texts: Path, folder: Path, method: dict[str, Any]) -> float:
    """Return what a device sends to each neighbour in a round, in the mean over many."""
    trainer = Trainer(site(task, texts, folder, **method))
    whole, often = trainer.open().model_bytes, trainer.snapshot().size_bytes
    return often + (whole - often) / MODEL_EVERY


def test_new_texts_for_a_language_model(figures, tmp_path):
    kinds = ["weather", "money"]
    texts = [write_sentences(tmp_path / f"{n}.csv", kinds, seed=n, count=200) for n in range(DEVICES)]
    test = write_sentences(tmp_path / "test.csv", kinds, count=48, seed=9)
    model = taught(tmp_path / "tiny")
    task = ComponentSpec("language", {"model": model, "block": 16, "test": str(test), "rank": 4})
    found = {}
    for name, method in {"a byte for each gradient": BYTES, "LoRA with averaging": AVERAGING}.items():
        sites = [
            site(task, file, tmp_path / name / file.stem, local_steps=1, batch_size=16, **method) for file in texts
        ]
        first, *_, last = accuracies(sites, ROUNDS)
        found[name] = 1 / min(last)
        figures.check(f"tiny GPT-2, new texts: perplexity at first, {name}", 1 / min(first), low=500, source=SOURCE)
        claim = f"the same after {ROUNDS} rounds of one step, {DEVICES} devices"
        figures.check(claim, found[name], high=200, source=SOURCE)
        claim = f"the same: bytes a round to each neighbour, {name}"
        figures.check(claim, bytes_per_step(task, texts[0], tmp_path / name / "size", method), source=SOURCE)


def test_what_distilgpt2_sends(figures, tmp_path):
    texts = write_sentences(tmp_path / "texts.csv", ["weather"], count=8)
    task = ComponentSpec("language", {"block": 16, "test": str(texts)})
    sent = {name: bytes_per_step(task, texts, tmp_path / name, method) for name, method in
            {"bytes": BYTES, "averaging": AVERAGING}.items()}  # fmt: skip
    claim = "distilgpt2 with adapters: bytes a round to each neighbour,"
    figures.check(f"{claim} a byte for each gradient", sent["bytes"], high=0.02 * sent["averaging"], source=SOURCE)
    figures.check(f"{claim} LoRA with averaging", sent["averaging"], source=SOURCE)
