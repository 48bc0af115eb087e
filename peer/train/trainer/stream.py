"""A trainer that sends differences, and keeps copies of its neighbours' models. Imports torch."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Unpack

import msgspec
import torch
from torch import Tensor

from aggregation.algorithms import Algorithm
from aggregation.algorithms.base import PublicCopies
from aggregation.neighbourhood import Ctx
from aggregation.store import Store, public_copy_alone
from aggregation.wrappers import contraction_of
from peer.errors import TrainerError
from peer.store.content_folder import as_store_errors
from peer.store.tensor_file import TensorFile
from peer.system.atomic import Disk, HashingWriter, atomic_write
from peer.train.client import event_requests
from peer.train.client.event_requests import CopyUpdated
from peer.train.client.requests import DifferenceFile, Handlers, SnapshotWritten, TrainerAck, TrainerOpened
from peer.train.client.settings import TrainConfig
from peer.train.trainer.learner import TrainerOptions
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import PublicCopyFormat

_SUFFIX = ".safetensors"


class StreamTrainer(Trainer):
    """A trainer for algorithms whose members keep a public copy of each neighbour's model.

    Its snapshot is the public copy. With each snapshot it writes the difference from the previous one, and neighbours
    fetch only that. The neighbours' copies stay on disk until `KeepExchanges` drops them.
    """

    _format: PublicCopyFormat

    def __init__(self, config: TrainConfig, **options: Unpack[TrainerOptions]) -> None:
        super().__init__(config, **options)
        codec = self._algorithm.codec(self._ctx(0, degree=0))
        followed = self._algorithm.followed(self._state.store)
        contraction_of(codec, followed, config.algorithm.name)  # fails now, not in a round
        self._folder = config.folder / "public-copies"
        with as_store_errors(self._folder):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def _algorithm(self) -> PublicCopies:
        assert isinstance(self._method.algorithm, PublicCopies)
        return self._method.algorithm

    def open(self) -> TrainerOpened:
        return self._with_initial(super().open())

    def reconfigure(self, config: TrainConfig) -> TrainerOpened:
        return self._with_initial(super().reconfigure(config))

    def _with_initial(self, opened: TrainerOpened) -> TrainerOpened:
        return msgspec.structs.replace(opened, initial=_content_hash(self._first_copy()))

    def handlers(self) -> Handlers:
        return super().handlers() | {event_requests.UpdateCopy: self._follow, event_requests.KeepExchanges: self._keep}

    def _follow(self, name: str, base: Path | None, steps: Sequence[Path]) -> CopyUpdated:
        """Bring a neighbour's public copy up to date."""
        path = self._folder / (name + _SUFFIX)
        if base is None:
            atomic_write(path, self._first_copy().write, durable=False)
        else:
            with as_store_errors(path):
                shutil.copyfile(base, path)
        reason = self._format.follow(path, steps, self._space) or self.admit(path).reason
        return CopyUpdated(path, b"" if reason else _file_hash(path), reason)

    def _keep(self, names: Sequence[str]) -> TrainerAck:
        with as_store_errors(self._folder):
            for path in list(self._folder.iterdir()):
                if path.name.removesuffix(_SUFFIX) not in names:
                    path.unlink()
        return TrainerAck()

    def _write_snapshot(self, x: Tensor, ctx: Ctx, accuracy: float) -> SnapshotWritten:
        hat, _ = self._algorithm.snapshot(self._state.store)
        base = _content_hash(self._format.file_of(hat, ctx))
        trained = super()._write_snapshot(x, ctx, accuracy)
        assert self._format.difference is not None
        path = self._folder / "own.difference"
        atomic_write(path, self._format.difference.write, durable=False)
        difference = DifferenceFile(path, self._format.difference.size_bytes, base, _file_hash(trained.path))
        return msgspec.structs.replace(trained, difference=difference)

    def _pack_message(self, ctx: Ctx) -> Tensor:  # noqa: ARG002  `PublicCopyFormat` encodes it
        return self._algorithm.followed(self._state.store)

    def _new_format(self) -> PublicCopyFormat:
        codec = self._algorithm.codec(self._ctx(0, degree=0))
        return PublicCopyFormat(self._algorithm, codec, self._message)

    def _first_copy(self) -> TensorFile:
        """Return the initial public copy, which is the same on all members."""
        first = Store(x=self._initial().unsqueeze(0))
        return self._format.file_of(self._algorithm.followed(first), self._ctx(0, degree=0))

    def _initial(self) -> Tensor:
        """Return the initial model [D]."""
        with self._seeded("model", node=""):
            model = self._new_model()
        return self._space.flatten(model, out=torch.empty(self._space.width))

    def _check_channels(self, algorithm: Algorithm) -> None:
        if not isinstance(algorithm, PublicCopies) or not public_copy_alone(algorithm.channels):
            raise TrainerError(f"algorithm {self._config.algorithm.name!r} keeps no public copy of the model alone")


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
