"""Keeps a diverged model out until it has recovered, and notices if the local one has diverged. Imports torch.

Each mix shrinks a diverged model. When it first passes the cap of the norm, it would still ruin the others' models.
"""

import math
from pathlib import Path

from peer.config.protocols import traits_of
from peer.core.messages import Manifest, PublicKey
from peer.core.rounds.influence import MAX_MEMBERS
from peer.train.client.requests import CheckSnapshot, Handlers, SnapshotVerdict
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer

RECOVERED = 0.02  # of the local norm; a smaller excess is harmless
SHRINKING = 0.9  # of the excess before; a model that keeps its size below the cap may be honest


class Divergence(Part):
    """Checks the snapshots of rounds."""

    def __init__(self, trainer: Trainer) -> None:
        self.was_too_large = False  # the local model, for another member
        self._last_cap = self._broken_cap = math.inf  # at the last check, and before the local model has jumped over it
        self._learner = trainer.learner
        self._look = trainer.look
        self._rejected: dict[PublicKey, tuple[int, float]] = {}  # the round, and the norm above the local one

    @property
    def is_inflated(self) -> bool:
        """Whether the local model has outgrown its cap in one round, and is still that large. All sites may do so."""
        return self._learner.norm > self._broken_cap

    def handlers(self) -> Handlers:
        return {CheckSnapshot: self._admit} if traits_of(self._learner.config.protocol).mixes_in_rounds else {}

    def _admit(self, path: Path, manifest: Manifest | None) -> SnapshotVerdict:
        learner = self._learner
        reason, norm = self._look(path)
        if reason:
            return SnapshotVerdict(reason)
        self.was_too_large |= learner.norm > learner.config.norm_cap_factor * max(norm, 1.0)
        if learner.norm > self._last_cap:
            self._broken_cap = min(self._broken_cap, self._last_cap)
        self._last_cap = learner.norm_cap
        is_large = norm > learner.norm_cap
        if manifest is not None:
            is_large |= self._is_recovering(manifest, norm - learner.norm)
            self._rejected.pop(manifest.author, None)
            if is_large and len(self._rejected) < MAX_MEMBERS:
                self._rejected[manifest.author] = manifest.round, norm - learner.norm
        return SnapshotVerdict("norm_too_large" if is_large else "")

    def _is_recovering(self, manifest: Manifest, excess: float) -> bool:
        if manifest.author not in self._rejected or excess <= RECOVERED * self._learner.norm:
            return False
        round, before = self._rejected[manifest.author]
        return round == manifest.round or excess < SHRINKING * before
