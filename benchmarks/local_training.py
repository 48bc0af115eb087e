"""The cost of training on local data: memory for a pretrained model, and CPU time for each local step.

    python -m benchmarks.local_training

Memory is that of a trainer beyond its largest imports, as a multiple of the model's weights, of which LoRA trains 1 %.
Times are ratios within this run, to the same steps on tensors of a public set.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any

import msgspec
from rich.console import Console
from rich.table import Table

from benchmarks.measuring import forget_peak, peak_bytes, resident_bytes
from peer.config.peer_file import DataSettings, TrainSettings
from peer.train.client.settings import TrainConfig
from peer.train.trainer.rounds import Trainer
from topology.registry import ComponentSpec

ROWS = 64
STEPS = 300
DIGITS = """
from torch.utils.data import Dataset, TensorDataset
from peer.train.task import public_task
from topology.registry import Piece

digits = public_task(Piece("digits-mlp"))

def model():
    return digits.model()

def data(path):
    return {samples}
"""
KINDS = {
    "rows of tensors": "TensorDataset(*digits.train_data())",
    "samples one by one": "list(zip(*digits.train_data()))",
}


def config_of(folder: Path, task: ComponentSpec, micro_batch: int = 0, **changes: Any) -> TrainConfig:
    """Return the settings of a trainer that is alone."""
    folder.mkdir(parents=True)
    train = TrainSettings(device="cpu", micro_batch=micro_batch, checkpoint_every_s=0.0)
    base = TrainConfig(swarm=bytes(32), seed=1, node="alone", task=task, folder=folder / "state", train=train)
    return msgspec.structs.replace(base, **changes)


def memory(folder: Path, batch_size: int) -> dict[str, float]:
    """Train a pretrained classifier of texts; return multiples of its weights."""
    import peft  # noqa: F401  what these take is no matter of the model
    import pyarrow.csv  # noqa: F401
    import transformers  # noqa: F401

    table = folder / "texts.csv"
    folder.mkdir()
    table.write_text("text,label\n" + "".join(f"a {'good' if n % 2 else 'bad'} day,{n % 2}\n" for n in range(ROWS)))
    before = resident_bytes()
    trainer = Trainer(
        config_of(
            folder / "trainer",
            ComponentSpec("text", {"classes": ["0", "1"]}),
            selector=ComponentSpec("trained"),
            data=DataSettings(path=table),
            batch_size=batch_size,
            local_steps=3,
        )
    )
    trainer.open()
    weights = sum(parameter.numel() * parameter.element_size() for parameter in trainer.learner.model.parameters())
    opened = resident_bytes()
    forget_peak()
    for number in range(3):
        trainer.train(number)
        trainer.mix(number, number + 1, 0, [])
    return {"loaded": (opened - before) / weights, "training": (peak_bytes() - before) / weights}


def step_times(folder: Path, repeats: int) -> dict[str, float]:
    """Return CPU time of a local step, as multiples of that on tensors of a public set; the least of `repeats`."""
    settings: dict[str, Any] = {"local_steps": STEPS, "step": ComponentSpec("sgd", {"lr": 0.1})}
    folder.mkdir(exist_ok=True)
    trainers = {"public set": Trainer(config_of(folder / "public", ComponentSpec("digits-mlp"), **settings))}
    for name, samples in KINDS.items():
        file = folder / f"{len(trainers)}.py"
        file.write_text(DIGITS.format(samples=samples))
        own: dict[str, Any] = {**settings, "data": DataSettings(path=folder)}
        task = ComponentSpec("file", {"file": str(file)})
        trainers[name] = Trainer(config_of(folder / name, task, **own))
        trainers[f"{name}, in 4 pieces"] = Trainer(config_of(folder / f"{name} 4", task, micro_batch=8, **own))
    for trainer in trainers.values():
        trainer.open()
    times: dict[str, list[float]] = {name: [] for name in trainers}
    for number in range(repeats):
        for name, trainer in trainers.items():
            begun = time.process_time()
            trainer.train(number)
            times[name].append(time.process_time() - begun)
            trainer.mix(number, number + 1, 0, [])
    return {name: min(found) / min(times["public set"]) for name, found in times.items()}


def show(title: str, rows: dict[str, float], console: Console) -> None:
    """Print a table."""
    console.print(title)
    table = Table("what", "ratio")
    for name, ratio in rows.items():
        table.add_row(name, f"{ratio:.2f}")
    console.print(table)


def main() -> None:
    """Measure and print."""
    console = Console()
    with tempfile.TemporaryDirectory() as folder:
        show("CPU time of a step (32 digits, perceptron)", step_times(Path(folder) / "steps", 5), console)
        show("memory / weights (distilbert, LoRA, one text at once)", memory(Path(folder) / "memory", 1), console)


if __name__ == "__main__":
    main()
