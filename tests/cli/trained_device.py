"""Devices whose trainer has been at work, without a daemon: settings and checkpoints as they are on the disk."""

import hashlib
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from peer import identity as key_file
from peer.cli.terminal import peer_file_in
from peer.config.peer_file import DataSettings, PeerFile, TrainSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.config.template import peer_toml, swarm_toml
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.train.client.settings import TrainConfig
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from topology.registry import ComponentSpec


def make_device(
    folder: Path,
    task: ComponentSpec,
    *,
    data: Path | None = None,
    method: MethodSettings | None = None,
    trusts: bool = True,
    **swarm: Any,
) -> TrainConfig:
    """Write the files of a device; return what its trainer is told."""
    folder.mkdir(parents=True, exist_ok=True)
    identity = Identity(hashlib.sha256(folder.name.encode()).digest())  # all that is drawn follows from it
    key_file.create_key_file(folder / "identity.key", key_file.seal(identity.seed, identity.public_key, None))
    settings = SwarmFile(
        name=folder.name,
        task=task,
        method=method or MethodSettings(),
        rounds=swarm.pop("rounds", RoundSettings(interval_s=0.0)),
        membership=MembershipSettings(founder=identity.peer_id),
        **swarm,
    )
    trusted = (task.params["sha256"],) if trusts and "sha256" in task.params else ()
    device = PeerFile(
        train=TrainSettings(device="cpu", trusts=trusted, checkpoint_every_s=0.0),
        data=DataSettings(path=data),
    )
    (folder / "swarm.toml").write_text(swarm_toml(settings))
    (folder / "peer.toml").write_text(peer_toml(device))
    return train_config(peer_file_in(folder), settings, identity)


def file_task(folder: Path, code: str, name: str = "team.py", **params: Any) -> ComponentSpec:
    """Write a team's file beside the settings in `folder`; return the task."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(code)
    sha256 = hashlib.sha256(code.encode()).hexdigest()
    return ComponentSpec("file", {"file": name, "sha256": sha256, **({"params": params} if params else {})})


def trained(config: TrainConfig, rounds: int = 1, **changes: Any) -> Trainer:
    """Train alone for some rounds, with a checkpoint after each; return the trainer as it stands then."""
    train = msgspec.structs.replace(config.train, checkpoint_every_s=0.0)
    trainer = new_trainer(msgspec.structs.replace(config, train=train, **changes))
    trainer.open()
    for number in range(rounds):
        trainer.train(number)
        trainer.mix(number, number + 1, 0, [])
    trainer.saver.writer.wait()
    return trainer


@torch.no_grad()
def output_of(trainer: Trainer, *inputs: Tensor, **named: Tensor) -> Tensor:
    """Return what the trainer's model gives as it stands."""
    model: nn.Module = trainer.learner.model
    trainer.learner.space.unflatten_(model, trainer.learner.x)
    found = model.eval()(*inputs, **named)
    output: Tensor = getattr(found, "logits", found)
    return output.clone()
