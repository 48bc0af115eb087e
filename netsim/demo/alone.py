"""Trains the devices of a demo alone, in a child process that runs beside the daemons.

For a table, a device alone has the better of scikit-learn's boosting and linear model. For other data, it has the
default method.
"""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from peer.config.peer_file import DataSettings
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import SwarmFile
from peer.evaluation.metrics import AUC
from peer.identity import Identity
from peer.system.platforms import die_with_parent
from peer.train.client.version_requests import CompareWithAlone
from peer.train.task import public_task, task_traits


@contextlib.contextmanager
def training_alone(settings: Path, test: str, folders: Sequence[Path], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run `train_alone` in a process that writes to `log`."""
    with tempfile.TemporaryDirectory(prefix="murmuration-alone-") as scratch, log.open("wb") as file:
        process = subprocess.Popen(  # noqa: S603  # our own command
            [sys.executable, "-P", "-m", "netsim.demo.alone", scratch, settings, test, *folders],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
            preexec_fn=die_with_parent,
        )
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def train_alone(scratch: Path, settings: Path, test: str, folders: Sequence[Path]) -> None:
    """Train the devices in `folders` in turns, without mixing, and print a JSON line after each round.

    A public set needs no `test`. Its lines end with one more figure, of a model that has the data of all devices.
    """
    from peer.learning.trainer_setup import train_config
    from peer.train.trainer.kinds import new_trainer

    swarm = read_swarm_file(settings)
    peers = [read_peer_file(folder.absolute() / "peer.toml") for folder in folders]
    if test:
        peers = [replace(peer, data=replace(peer.data, test=Path(test))) for peer in peers]
    else:
        everything = together([peer.data for peer in peers], swarm, scratch / "samples.txt")
        peers.append(replace(peers[0], data=everything))
    trainers = []
    for place, peer in enumerate(peers):
        config = train_config(peer, swarm, Identity.load(peer.identity.key))
        trainers.append(new_trainer(replace(config, folder=scratch / str(place))))
        trainers[-1].open()
    if task_traits(swarm.task.name).has_gain:
        gains = [trainer.do(CompareWithAlone()).found for trainer in trainers]
        values = [gain and gain.alone for gain in gains]
        kinds = [gain.alternative if gain else "" for gain in gains]
        is_auc = any(gain and gain.metric == AUC for gain in gains)
        _print_round(round=0, next_round=swarm.rounds.total, alone=values, alternatives=kinds, is_auc=is_auc)
        return
    for round in range(swarm.rounds.total):
        values = []
        for trainer in trainers:
            mixed = trainer.mix(round, round + 1, 0, ())  # it runs the local steps first
            ranked = None if mixed.own_accuracy is None else mixed.own_accuracy.ranked
            values.append(mixed.accuracy if ranked is None else ranked.auc.value)
        _print_round(round=round, alone=values, is_auc=ranked is not None)


def together(shares: Sequence[DataSettings], swarm: SwarmFile, path: Path) -> DataSettings:
    """Return the union of the shares. Its sample list is written to `path` if necessary."""
    from peer.train.data.partition import own_share

    if len(shares) == shares[0].of:
        return replace(shares[0], of=1, index=0)
    labels = public_task(swarm.task).train_data().targets.numpy()
    path.write_text("\n".join(str(sample) for share in shares for sample in own_share(labels, share)))
    return replace(shares[0], samples=path)


def _print_round(**fields: Any) -> None:
    sys.stdout.write(msgspec.json.encode({"event": "round", **fields}).decode() + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    train_alone(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], [Path(name) for name in sys.argv[4:]])
