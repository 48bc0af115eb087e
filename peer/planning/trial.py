"""Tries a task with a swarm's settings on local data, in a process of its own."""

import tempfile
from pathlib import Path

import msgspec

from peer.config.components import SCRIPT_TASK
from peer.config.peer_file import DataSettings, TrainSettings
from peer.config.swarm_file import PrivacySettings, SwarmFile
from peer.planning.chosen_task import ChosenTask
from peer.train.client.settings import TRIAL, TrainConfig
from peer.train.client.trial import STEPS, Trial, run_trial
from peer.train.task import tasks
from topology.registry import ComponentSpec


def wants_trial(chosen: ChosenTask) -> bool:
    """Return whether a task must be tried, because it reads local data or the size of its model is unknown."""
    if chosen.piece.name == SCRIPT_TASK:
        return False
    return chosen.data is not None or not tasks.is_builtin(chosen.piece.name) or bool(chosen.piece.params)


def try_task(
    swarm: SwarmFile,
    task: ComponentSpec,
    data: DataSettings,
    train: TrainSettings,
    *,
    fits_batches: bool = False,
    compares_rates: bool = False,
) -> Trial:
    """Return the measured size and speed. Raises `ConfigError` with the cause if the task does not train."""
    with tempfile.TemporaryDirectory(prefix="murmuration-") as folder:
        config = TrainConfig(
            swarm=bytes(32),
            seed=swarm.seed,
            node=TRIAL,
            task=task,
            step=swarm.method.step,
            total_rounds=swarm.rounds.total,
            selector=swarm.method.selector,
            codec=swarm.method.codec,
            algorithm=swarm.method.algorithm,
            batch_size=swarm.method.batch_size,
            local_steps=STEPS,
            data=msgspec.structs.replace(data, measured=swarm.method.batch_size),
            train=train,
            folder=Path(folder, "snapshots"),
            max_bytes=2**60,
            privacy=swarm.privacy if swarm.privacy.epsilon else PrivacySettings(),
        )
        return run_trial(config, fits_batches=fits_batches, compares_rates=compares_rates, temporary=Path(folder))
