"""What the devices of a demo would reach alone, and with all data in one place."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from aggregation.algorithms import registry as algorithms
from aggregation.store import model_alone
from netsim.local_swarm import SwarmError
from peer.config.peer_file import DataSettings
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile, swarm_id
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    pass


class BaselineRequest(msgspec.Struct, frozen=True):
    """The swarm and the data shares for the baselines."""

    swarm: SwarmFile
    shares: tuple[DataSettings, ...]
    rounds: int


class Baselines(msgspec.Struct, frozen=True):
    """Accuracy (0..1) on the common test set after the last round."""

    alone: tuple[float, ...]  # one per share
    centralised: float


def measure_baselines(request: BaselineRequest) -> Baselines:
    """Train the swarm's model on each share alone and on all data. Raises `SwarmError` if that fails.

    Trainer, task, local step, batch size and rounds are those of the swarm, without the mixing. The model on all data
    trains one epoch a round. With the demo's settings that is more steps than any peer takes (82 against about 55). It
    is also no worse than five epochs (97.7 % against 97.4 %, means of 24 seeds), so it is the harder baseline.
    """
    with tempfile.TemporaryDirectory(prefix="murmuration-baselines-") as folder:
        path = Path(folder) / "request.json"
        path.write_bytes(msgspec.json.encode(request))
        command = [sys.executable, "-P", "-m", "netsim.demo.results", str(path)]
        done = subprocess.run(command, capture_output=True, check=False)  # noqa: S603  # our own
    if done.returncode != 0:
        raise SwarmError(f"the baselines failed: {done.stderr.decode(errors='replace').strip()[-500:]}")
    return msgspec.json.decode(done.stdout, type=Baselines)


def train_without_peers(
    swarm: SwarmFile, share: DataSettings, rounds: int, folder: Path, *, local_epochs: int
) -> float:
    """Return the accuracy of the swarm's model after `rounds` rounds on one share, never mixed."""
    from aggregation.steps import scheduled
    from peer.train.client.settings import TrainConfig
    from peer.train.trainer.rounds import Trainer

    trainer = Trainer(
        TrainConfig(
            swarm=swarm_id(swarm),
            seed=swarm.seed,
            node=f"baseline {share.index} of {share.of}",
            task=swarm.task,
            step=scheduled(swarm.method.step, swarm.rounds.total),
            algorithm=swarm.method.algorithm if _is_carried_by_rounds(swarm) else ComponentSpec("gossip"),
            outer=swarm.method.outer,
            selector=swarm.method.selector,
            data=share,
            local_epochs=local_epochs,
            batch_size=swarm.method.batch_size,
            folder=folder,
            keep=1,
            checkpoint_every_rounds=max(1, rounds),
        )
    )
    accuracy = trainer.open().accuracy
    for round in range(rounds):
        accuracy = trainer.train(round).accuracy
        trainer.mix(round, round + 1, 0, ())
    return accuracy


def together(shares: Sequence[DataSettings], swarm: SwarmFile, path: Path) -> DataSettings:
    """Return the union of the shares. Its sample list is written to `path` if necessary."""
    from peer.train.data.partition import own_share
    from peer.train.task import public_task

    if len(shares) == shares[0].of:
        return msgspec.structs.replace(shares[0], of=1, index=0)
    labels = public_task(swarm.task).train_data().targets.numpy()
    path.write_text("\n".join(str(sample) for share in shares for sample in own_share(labels, share)))
    return msgspec.structs.replace(shares[0], samples=path)


def _is_carried_by_rounds(swarm: SwarmFile) -> bool:
    algorithm = algorithms.build(swarm.method.algorithm.name, swarm.method.algorithm.params)
    return traits_of(swarm.protocol.name).mixes_in_rounds and model_alone(algorithm.channels)
