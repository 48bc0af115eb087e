"""Memory, waits and copies on a GPU, beside a plain AdamW loop over the same model and batches.

    python -m tests.gpu cuda python -m benchmarks.gpu       # or mps

The pretend GPU of the tests counts them, so the figures are the same on every machine. Murmuration's peak covers whole
rounds: local steps, evaluation, mixing with two neighbours, and checkpoints. Waits and copies are for one step.
"""

import gc
import importlib
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
from rich.console import Console
from rich.table import Table
from torch.utils.data import DataLoader

from peer.config.peer_file import DataSettings, TrainSettings
from peer.core.messages import Manifest
from peer.train.client.requests import Slot
from peer.train.client.settings import TrainConfig
from peer.train.local_task import LocalTask
from peer.train.task import tasks
from peer.train.trainer.rounds import Trainer
from topology.registry import ComponentSpec

BATCH = 16
STEPS = 4
PERCEPTRON = """
import torch
from torch import nn

def model():
    hidden = [layer for _ in range(12) for layer in (nn.Linear(512, 512), nn.ReLU())]
    return nn.Sequential(*hidden, nn.Linear(512, 10))

def data(path):
    inputs = torch.randn(128, 512, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, inputs[:, :10].argmax(1))
"""


class Cost(NamedTuple):
    """The peak of the GPU's memory, and the waits and copied bytes of one step."""

    peak_bytes: int
    waits: int
    copied_bytes: int


class Meter:
    """Reads the counters of the pretend GPU."""

    def __init__(self) -> None:
        gc.collect()
        self._gpu: Any = importlib.import_module("pretend_gpu")
        self._gpu.peak.value = self._before_bytes = self._gpu.used.value
        self._readings: list[tuple[int, int]] = []
        self.device: torch.device = self._gpu.DEVICE

    def step_begins(self) -> None:
        counts = self._gpu.counts
        self._readings.append((counts["waits"], counts["bytes up"] + counts["bytes down"] + counts["bytes within"]))

    def cost(self) -> Cost:
        """Return the peak so far, and the cost of the step before the last one."""
        before, after = self._readings[-2:]
        return Cost(self._gpu.peak.value - self._before_bytes, after[0] - before[0], after[1] - before[1])


def plain_cost(config: TrainConfig) -> Cost:
    """Train with torch alone."""
    meter = Meter()
    task = tasks.build(config.task.name, config.task.params)
    assert isinstance(task, LocalTask)
    model = task.model().to(meter.device)
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(task.data(str(config.data.path)), BATCH)
    for _, (inputs, labels) in zip(range(STEPS), loader, strict=False):
        meter.step_begins()
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs.to(meter.device)), labels.to(meter.device))
        torch.autograd.backward(loss)
        optimizer.step()
    return meter.cost()


def our_cost(config: TrainConfig) -> Cost:
    """Run two rounds of a trainer."""
    meter = Meter()

    def on_progress(stage: str, done: int, total: int) -> None:
        if stage == "training" and done < total:
            meter.step_begins()

    trainer = Trainer(config, on_progress=on_progress)
    opened = trainer.open()
    for number in range(2):
        sent = trainer.train(number)
        facts = (number + 1, number, sent.steps, opened.samples, 2, sent.size_bytes, sent.sha256)
        slots = [Slot(sent.path, Manifest(config.swarm, opened.space, 32 * name, *facts), 0) for name in (b"a", b"b")]
        trainer.mix(number, number + 1, 2, slots)
    trainer.close()
    return meter.cost()


def config_in(folder: Path, **changes: Any) -> TrainConfig:
    """Return the settings of a device that trains a perceptron of 3.2 million parameters with AdamW."""
    folder.mkdir(exist_ok=True)
    (folder / "task.py").write_text(PERCEPTRON)
    config = TrainConfig(
        swarm=bytes(32),
        seed=1,
        node="measured",
        task=ComponentSpec("file", {"file": str(folder / "task.py")}),
        step=ComponentSpec("adam", {"weight_decay": 0.01}),
        data=DataSettings(path=folder),
        batch_size=BATCH,
        local_steps=STEPS,
        train=TrainSettings(checkpoint_every_s=0.0),
        folder=folder / "state",
    )
    return msgspec.structs.replace(config, **changes)


def main() -> None:
    """Measure and print."""
    table = Table("loop", "peak memory, MB", "ratio", "waits in a step", "kB copied in a step")
    with tempfile.TemporaryDirectory() as folder:
        costs = {
            "plain AdamW": plain_cost(config_in(Path(folder, "plain"))),
            "Murmuration": our_cost(config_in(Path(folder, "gossip"))),
            "with an outer optimizer": our_cost(config_in(Path(folder, "outer"), outer=ComponentSpec("diloco"))),
        }
    for name, cost in costs.items():
        ratio = cost.peak_bytes / costs["plain AdamW"].peak_bytes
        table.add_row(
            name, f"{cost.peak_bytes / 1e6:.1f}", f"{ratio:.2f}", str(cost.waits), f"{cost.copied_bytes / 1e3:.0f}"
        )
    Console().print(table)


if __name__ == "__main__":
    main()
