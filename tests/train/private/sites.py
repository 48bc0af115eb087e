"""Trainers of swarms from `swarm new --epsilon`, in this process."""

import itertools
import warnings
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

from peer.cli.main import exit_code_of
from peer.config.reading import read_peer_file, read_swarm_file
from peer.core.messages import Manifest
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.store.privacy_ledger import open_ledger
from peer.train.client.requests import Slot
from peer.train.client.settings import TrainConfig
from peer.train.private import budget
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from tests.cli.conftest import try_tasks_here

HEART = Path(__file__).parents[3] / "examples" / "heart"


def seed_noise(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Replace the randomness of the operating system, so that a test repeats."""
    numbers = itertools.count()
    monkeypatch.setattr(budget, "fresh_seed", lambda: f"{next(numbers):07}/{seed}".encode())


def switch_noise_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.train.private.oracle.normal", lambda _seed, count: torch.zeros(count).double().numpy())


def found(folder: Path, data: Path, epsilon: float, *options: str) -> Path:
    """Create a swarm as a user does."""
    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(action="ignore"):
        try_tasks_here(patch)
        words = ["swarm", "new", str(folder), "--data", str(data), "--epsilon", str(epsilon), "--public-schema", "-y"]
        assert exit_code_of([*words, *options]) == 0
    return folder


def site_config(founder: Path, state: Path, data: Path | None = None) -> TrainConfig:
    """Return the trainer's settings of a new member with the state folder `state`."""
    peer = read_peer_file(founder / "peer.toml")
    peer = replace(peer, store=replace(peer.store, folder=state), data=replace(peer.data, path=data or peer.data.path))
    open_ledger(state)
    config = train_config(peer, read_swarm_file(founder / "swarm.toml"), Identity(bytes(32)))
    return replace(config, checkpoint_every_rounds=1000)


def train_together(configs: Sequence[TrainConfig]) -> list[Trainer]:
    """Run all rounds on a complete graph."""
    trainers = [new_trainer(config) for config in configs]
    authors = [Identity(number.to_bytes(32)).public_key for number in range(len(configs))]
    degree = len(configs) - 1
    for round in range(configs[0].total_rounds * configs[0].gossip_steps):
        slots = []
        for author, trainer in zip(authors, trainers, strict=True):
            sent = trainer.train(round)
            manifest = Manifest(bytes(32), bytes(32), author, round, round, sent.steps, 1, degree, 1, sent.sha256)
            slots.append(Slot(sent.path, manifest, 0))
        for place, trainer in enumerate(trainers):
            trainer.mix(round, round + 1, degree, slots[:place] + slots[place + 1 :])
    for trainer in trainers:
        trainer.close()
    return trainers
