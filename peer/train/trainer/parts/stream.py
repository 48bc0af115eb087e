"""The trainer's part for algorithms that send differences, and keep copies of the neighbours' models. Imports torch."""

import hashlib
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import msgspec
import torch
from torch import Tensor

from aggregation.algorithms.base import PublicCopies
from aggregation.store import Store, public_copy_alone
from aggregation.wrappers import contraction_of
from peer.errors import TrainerError
from peer.store.content_folder import as_store_errors
from peer.store.tensor_file import TensorFile
from peer.system.atomic import Disk, HashingWriter, atomic_write
from peer.train.client import event_requests
from peer.train.client.event_requests import CopyUpdated
from peer.train.client.requests import DifferenceFile, Handlers, SnapshotWritten, TrainerAck, TrainerOpened
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.setup import initial_model
from peer.train.trainer.snapshots import PublicCopyFormat

_SUFFIX = ".safetensors"


def stream_format(learner: Learner) -> PublicCopyFormat:
    """Return the format of public copies. Raises `TrainerError` if the algorithm keeps none."""
    algorithm, name = learner.method.algorithm, learner.config.algorithm.name
    if not isinstance(algorithm, PublicCopies) or not public_copy_alone(algorithm.channels):
        raise TrainerError(f"algorithm {name!r} keeps no public copy of the model alone")
    return PublicCopyFormat(algorithm, algorithm.codec(learner.ctx(0)), learner.message)


class StreamRequests(Part):
    """Each member keeps a public copy of each neighbour's model. The trainer's format must be `stream_format`.

    A snapshot is the public copy. With each snapshot this part writes the difference from the previous one, and
    neighbours fetch only that. The neighbours' copies stay on disk until `KeepExchanges` drops them.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._learner = learner = trainer.learner
        self._format = cast(PublicCopyFormat, learner.format)
        codec = self._algorithm.codec(learner.ctx(0))
        followed = self._algorithm.followed(learner.state.store)
        contraction_of(codec, followed, learner.config.algorithm.name)  # fails now, not in a round
        self._folder = learner.config.folder / "public-copies"
        with as_store_errors(self._folder):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def _algorithm(self) -> PublicCopies:
        return cast(PublicCopies, self._learner.method.algorithm)

    def handlers(self) -> Handlers:
        return {event_requests.UpdateCopy: self._follow, event_requests.KeepExchanges: self._keep}

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        return msgspec.structs.replace(opened, initial=_content_hash(self._first_copy()))

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        learner, difference = self._learner, self._format.difference
        assert difference is not None
        hat, _ = self._algorithm.snapshot(learner.state.store)
        base = _content_hash(self._format.file_of(hat, learner.ctx(0)))
        path = self._folder / "own.difference"
        atomic_write(path, difference.write, durable=False)
        file = DifferenceFile(path, difference.size_bytes, base, _file_hash(snapshot.path))
        return msgspec.structs.replace(snapshot, difference=file)

    def _follow(self, name: str, base: Path | None, steps: Sequence[Path]) -> CopyUpdated:
        """Bring a neighbour's public copy up to date."""
        path = self._folder / (name + _SUFFIX)
        if base is None:
            atomic_write(path, self._first_copy().write, durable=False)
        else:
            with as_store_errors(path):
                shutil.copyfile(base, path)
        reason = self._format.follow(path, steps, self._learner.space) or self._trainer.admit(path).reason
        return CopyUpdated(path, b"" if reason else _file_hash(path), reason)

    def _keep(self, names: Sequence[str]) -> TrainerAck:
        with as_store_errors(self._folder):
            for path in list(self._folder.iterdir()):
                if path.name.removesuffix(_SUFFIX) not in names:
                    path.unlink()
        return TrainerAck()

    def _first_copy(self) -> TensorFile:
        """Return the initial public copy, which is the same on all members."""
        first = Store(x=self._initial().unsqueeze(0))
        return self._format.file_of(self._algorithm.followed(first), self._learner.ctx(0))

    def _initial(self) -> Tensor:
        """Return the initial model [D]."""
        learner = self._learner
        if learner.task is None:
            assert learner.setup.first_model is not None
            return learner.setup.first_model
        with learner.seeded("model", node=""):
            model = initial_model(learner.task)
        return learner.space.flatten(model, out=torch.empty(learner.space.width))


class _NullDisk(Disk):
    def write(self, fd: int, data: memoryview) -> int:  # noqa: ARG002
        return len(data)


def _file_hash(path: Path) -> bytes:
    with as_store_errors(path), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _content_hash(content: TensorFile) -> bytes:
    """Return the SHA-256 of `content` without writing a file."""
    sink = HashingWriter(_NullDisk(), -1)
    content.write(sink)
    return sink.written().sha256
