"""Chooses the file with a device's model, checks it, and reads a snapshot. Only an encoded snapshot needs torch."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import safetensors
from numpy.typing import NDArray

from aggregation.param_space import ParamSpace
from peer.config.features import features_of
from peer.config.peer_file import PeerFile
from peer.config.retired import as_run_today
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.core.versions.log import Version
from peer.errors import IntegrityError, TrainerError
from peer.evaluation.exports import need_only
from peer.store.snapshots import MIXED, STORE, StoredSnapshot, committed, verify_file
from peer.store.tensor_file import snapshot_layout

if TYPE_CHECKING:
    from peer.train.trainer.snapshots import SnapshotFormat

TRIES = 5  # attempts to list the folder, because a running trainer may prune a file before it is read

Vector = NDArray[np.float32]


class GivenSnapshot(NamedTuple):
    """A snapshot file from any member."""

    path: Path
    round: int | None = None
    version: Version | None = None  # that this file is


class VectorLoader(ABC):
    """Passes the exchanged vector [D] of a stored model to a subclass."""

    def __init__(self, peer: PeerFile, swarm: SwarmFile, space: ParamSpace) -> None:
        self._folder = peer.store.folder / "snapshots"
        self._swarm, self._space = swarm, space

    @abstractmethod
    def _take_checkpoint(self, x: Vector, path: Path) -> None:
        """Take the vector of the checkpoint at `path`."""

    @abstractmethod
    def _take_snapshot(self, x: Vector, path: Path) -> None:
        """Take the vector of the snapshot at `path`."""

    def load(self, given: GivenSnapshot | None) -> int | None:
        """Load `given` or the newest model, and return its round."""
        if given is None:
            found = self._load_newest(with_snapshots=True)
            if found is None:
                raise TrainerError(f"{self._folder}: no model yet; `murmuration run` saves one after its first round")
            return found.header.round // self._swarm.method.gossip_steps
        self._take_snapshot(self._read_snapshot(given.path), given.path)
        return given.round

    def _load_newest(self, *, with_snapshots: bool) -> StoredSnapshot | None:
        """Load the newest valid file and return it, or None if there is none."""
        for _ in range(TRIES):
            found = self._files()
            for stored in self._candidates(found, with_snapshots=with_snapshots):
                try:
                    verify_file(stored.path, stored.header)
                    self._take(stored)
                except IntegrityError:  # damaged or pruned, so try the next older one
                    continue
                return stored
            if found == self._files():
                break
        return None

    def _files(self) -> list[StoredSnapshot]:
        found = committed(self._folder) if self._folder.exists() else []
        return sorted(found, key=lambda stored: (stored.header.round, not stored.header.trained), reverse=True)

    def _candidates(self, found: list[StoredSnapshot], *, with_snapshots: bool) -> Iterator[StoredSnapshot]:
        """Yield the files in order of preference: checkpoints from the newest, then snapshots.

        Local steps bias a model towards the local data. Snapshots contain them, and so do some checkpoints of earlier
        versions. So a checkpoint from before the steps is preferred.
        """
        yield from (stored for stored in found if stored.header.kind == "checkpoint")
        snapshots = [stored for stored in found if stored.header.kind != "checkpoint"]
        if snapshots and with_snapshots and not self._swarm.method.pieces and self._format(self._swarm).is_whole:
            yield from snapshots

    def _take(self, stored: StoredSnapshot) -> None:
        path = stored.path
        if stored.header.swarm != swarm_id(self._swarm).hex():
            raise TrainerError(f"{self._folder} holds the model of another swarm than {self._swarm.name!r}")
        if stored.header.space != self._space.space_hash.hex():
            raise TrainerError(f"{path} does not fit the task's model; has its code or a package changed?")
        if stored.header.kind != "checkpoint":
            self._take_snapshot(self._read_snapshot(path), path)
            return
        try:
            with safetensors.safe_open(path, "numpy") as file:  # the optimizer's state is not read
                x = file.get_tensor(MIXED if MIXED in set(file.keys()) else f"{STORE}x")[0]
            self._take_checkpoint(x, path)
        except (OSError, safetensors.SafetensorError) as error:
            raise IntegrityError(f"{path.name}: {error}") from error

    def _read_snapshot(self, path: Path) -> Vector:
        if not path.is_file():
            raise IntegrityError(f"{path}: no such file")
        plain = snapshot_layout(self._space.width)
        if plain.check(path):
            return self._decoded(path)
        x: Vector = np.memmap(path, "<f4", "c", len(plain.prefix))  # as versions and the history are
        if not np.isfinite([x.min(), x.max()]).all():
            raise _no_model(path, "not_finite")
        if any((x[span] < 0).any() for span in self._space.variances):
            raise _no_model(path, "negative_variance")
        return x

    def _decoded(self, path: Path) -> Vector:
        """An earlier release may have written the file, by the rules that the swarm was created with."""
        form = self._format(as_run_today(self._swarm).settings)
        import torch

        if not form.is_whole:
            raise TrainerError("snapshots of this swarm hold no whole model; only checkpoints do")
        if reason := form.look(path, self._space)[0]:
            form = self._format(self._swarm)
            if form.look(path, self._space)[0]:
                raise _no_model(path, reason)
        own = torch.empty(0)  # not used, because the snapshot is whole
        return form.read([path], own).models.slot(0, slice(0, self._space.width), own.device)[0].numpy()

    def _format(self, swarm: SwarmFile) -> SnapshotFormat:
        need_only("a model that is neither a version nor a checkpoint", "torch")
        from aggregation.algorithms import registry as algorithms
        from aggregation.algorithms.shared_squares import SharedSquares
        from aggregation.codecs import registry as codecs
        from aggregation.codecs.models import ModelCodec
        from aggregation.store import MessageLayout
        from peer.train.script_settings import with_codec_for
        from peer.train.trainer.snapshots import snapshot_form

        method, space = swarm.method, self._space
        spec = with_codec_for(method, swarm.protocol.name, space.width).codec
        codec = None if spec is None else ModelCodec(codecs.build(spec.name, spec.params), space)
        channels = algorithms.build(method.algorithm.name, method.algorithm.params).channels
        if (every := features_of(swarm).squares_every) and (method.squares_packed or method.codec is None):
            model, squares = SharedSquares(every, None).channels
            channels = model, squares if method.squares_packed else replace(squares, dtype="f32")
        return snapshot_form(codec, MessageLayout(channels, space))


def _no_model(path: Path, reason: str) -> TrainerError:
    return TrainerError(f"{path}: no model of this swarm ({reason.replace('_', ' ')})")
