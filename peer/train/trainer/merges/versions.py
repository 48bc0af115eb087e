"""Writes, checks and merges the model files of a version. Imports torch. Each model is a vector [D]."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from aggregation.param_space import ParamSpace
from peer.train.client import version_requests
from peer.train.client.requests import Handlers, OutgoingFile, SnapshotVerdict
from peer.train.oracles.base import ProgressHook
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.snapshots import check_file, merged_model, write_model


@dataclass(frozen=True, kw_only=True)
class VersionFiles:
    """The files of offers and merges, in `folder`. They are exact, whichever codec the rounds use."""

    folder: Path
    space: ParamSpace
    heartbeat: ProgressHook
    mixed: Tensor  # the local model, as the last mix left it
    read_snapshot: Callable[[Path], Tensor]
    norm_cap: Callable[[], float]
    forge: Callable[[Tensor], Tensor] | None = None  # of a simulated attacker

    def handlers(self) -> Handlers:
        return {
            version_requests.WriteModel: self.write,
            version_requests.AdmitModel: self.admit,
            version_requests.MergeModels: self.merge,
        }

    def write(self, snapshot: Path | None) -> OutgoingFile:
        """Write this site's offer: the model in `snapshot`, or else the local one."""
        with heartbeats(self.heartbeat, "writing"):
            x = self.mixed if snapshot is None else self.read_snapshot(snapshot)
            return write_model(self.folder, x if self.forge is None else self.forge(x))

    def admit(self, path: Path) -> SnapshotVerdict:
        with heartbeats(self.heartbeat, "looking at a model"):
            reason, norm = check_file(path, self.space)
        return SnapshotVerdict(reason or ("norm_too_large" if norm > self.norm_cap() else ""))

    def merge(self, paths: Sequence[Path], weights: Sequence[float], is_robust: bool) -> OutgoingFile:
        if self.forge is not None:
            return self.write(None)
        with heartbeats(self.heartbeat, "merging"):
            return write_model(self.folder, merged_model(paths, self.space.width, weights, is_robust=is_robust))
