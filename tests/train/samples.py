"""Configurations and manifests for tests of the trainer."""

from pathlib import Path

import msgspec
import numpy as np
import safetensors.numpy

from peer.config.peer_file import DataSettings, TrainSettings
from peer.core.messages import Manifest
from peer.train.client.requests import SavedCheckpoint, Slot, SnapshotWritten, TrainerOpened
from peer.train.client.settings import TrainConfig
from topology.registry import ComponentSpec

SWARM = b"s" * 32
ROGUE = Path(__file__).with_name("rogue_tasks.py")
ON_CPU = TrainSettings(device="cpu", precision="float32", checkpoint_every_s=0.0)  # the same numbers on every CPU


def changed(config: TrainConfig, **changes: object) -> TrainConfig:
    """`config` with other values for its fields, or for those of its section `train`."""
    of_train = {name: changes.pop(name) for name in TrainSettings.__struct_fields__ if name in changes}
    return msgspec.structs.replace(config, train=msgspec.structs.replace(config.train, **of_train), **changes)


def digits(folder: Path, index: int = 0, **changes: object) -> TrainConfig:
    """Peer `index` of four that learn digits: a few dozen steps a round."""
    config = TrainConfig(
        swarm=SWARM,
        seed=7,
        node=f"peer-{index}",
        task=ComponentSpec("digits-mlp", {"hidden": 16}),
        step=ComponentSpec("sgd", {"lr": 0.2, "momentum": 0.5}),
        data=DataSettings(of=4, index=index),
        train=ON_CPU,
        folder=folder,
    )
    return changed(config, **changes)


def rogue(folder: Path, how: str, **params: object) -> TrainConfig:
    """A peer whose task misbehaves; see `rogue_tasks.py`."""
    return digits(folder, task=ComponentSpec("rogue", {"how": how, **params}), data=DataSettings(), plugins=(ROGUE,))


def manifest_of(
    opened: TrainerOpened, trained: SnapshotWritten, round: int, *, author: bytes = b"a", degree: int = 1
) -> Manifest:
    return Manifest(
        swarm=SWARM,
        space=opened.space,
        author=author * 32,
        seq=round + 1,
        round=round,
        steps=trained.steps,
        samples=opened.samples,
        degree=degree,
        size_bytes=trained.size_bytes,
        sha256=trained.sha256,
    )


def slot_of(
    opened: TrainerOpened, trained: SnapshotWritten, round: int, *, author: bytes = b"a", degree: int = 1
) -> Slot:
    return Slot(trained.path, manifest_of(opened, trained, round, author=author, degree=degree), 0)


def without_age(saved: SavedCheckpoint | None) -> SavedCheckpoint | None:
    """What was said of a checkpoint, but for its age."""
    return saved and msgspec.structs.replace(saved, age_s=0.0)


def values(path: Path) -> np.ndarray[tuple[int], np.dtype[np.float32]]:
    """The vector in a snapshot, as the library reads it."""
    vector = safetensors.numpy.load_file(path)["x"]
    assert vector.dtype == np.float32
    return vector
