"""Writes, checks and merges the model files of a version, and continues from one. Imports torch.

These files are exact, whichever codec the rounds use. Each model is a vector [D].
"""

import contextlib
import math
from collections.abc import Sequence
from pathlib import Path

from aggregation.stages.bound import LARGEST
from aggregation.store import Store
from peer.errors import TrainerError
from peer.train.client.requests import Handlers, Mixed, OutgoingFile, SnapshotVerdict, TrainerOpened
from peer.train.client.version_requests import AdmitModel, MergeModels, RestoreModel, WriteModel
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import VERSION_FILE, check_file, merged_model, write_model


class VersionFiles(Part):
    """The files of offers, merges and versions."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._learner = trainer.learner

    def handlers(self) -> Handlers:
        return {WriteModel: self._write, AdmitModel: self._admit, MergeModels: self._merge, RestoreModel: self._restore}

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        """Delete the files that a crash or a cancelled task has left."""
        for path in self._learner.config.folder.glob(f"{VERSION_FILE}*"):
            with contextlib.suppress(OSError):
                path.unlink()
        return opened

    def _write(self, snapshot: Path | None) -> OutgoingFile:
        """Write this site's offer: the model in `snapshot`, or else the local one."""
        learner = self._learner
        with heartbeats(learner.heartbeat, "writing"):
            x = learner.state.last_mix if snapshot is None else learner.read_mean([snapshot])
            if learner.attacker is not None:
                x = learner.attacker.sent("x", x[None], learner.ctx(learner.state.gossip_step))[0]
            return write_model(learner.config.folder, x)

    def _admit(self, path: Path) -> SnapshotVerdict:
        learner = self._learner
        with heartbeats(learner.heartbeat, "looking at a model"):
            reason, norm = check_file(path, learner.judged)
        return SnapshotVerdict(reason or ("norm_too_large" if norm > learner.norm_cap else ""))

    def _merge(self, paths: Sequence[Path], weights: Sequence[float], is_robust: bool) -> OutgoingFile:
        learner = self._learner
        if learner.attacker is not None:
            return self._write(None)
        with heartbeats(learner.heartbeat, "merging"):
            merged = merged_model(paths, learner.space.width, weights, is_robust=is_robust)
            return write_model(learner.config.folder, merged)

    def _restore(self, path: Path, round: int) -> Mixed:
        """Continue from a version, as if it were the initial model. Rounds never go back."""
        learner, saver = self._learner, self._trainer.saver
        config, state = learner.config, learner.state
        if reason := check_file(path, learner.space)[0]:
            raise TrainerError(f"{path}: no model of this swarm ({reason.replace('_', ' ')})")
        round = max(round, math.ceil((state.gossip_step + state.trained) / config.gossip_steps))
        gossip_step = max(state.gossip_step, min(round, config.total_rounds or round) * config.gossip_steps)
        saver.writer.wait()
        lasting = {name: tensor for name, tensor in state.store.items() if name == LARGEST}
        state.store = Store(x=merged_model([path], learner.space.width).unsqueeze(0), **lasting)
        self._trainer.restart(gossip_step)
        saver.save()
        accuracy = learner.accuracy()
        return Mixed(gossip_step, 1, accuracy, 0.0, saver.writer.status(), own_accuracy=learner.measured.own)
