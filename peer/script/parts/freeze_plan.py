"""Decides when a script with `statistics="frozen"` freezes, and saves its norms with the model. Imports torch."""

import torch

from peer.core.run.position import MAX_NORMS, UsualNorm
from peer.script.observer.freezing import Norms
from peer.script.parts.condition import Condition
from peer.script.process import ScriptProcess
from peer.train.client.notices import CANNOT_FREEZE, NOT_FROZEN
from peer.train.client.requests import SnapshotWritten
from peer.train.models.frozen_statistics import FREE_ROUNDS
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer

NORMS = "script.usual_norms"  # store key: the entries and the norm of each `UsualNorm` in turn, float64 [1, 2 K]


class FreezePlan(Part):
    """Freezes after `FREE_ROUNDS`, as soon as a norm is known. A newcomer takes that of a member.

    The norms belong to the model, so a script that goes back or begins a new run stays frozen.
    """

    def __init__(self, trainer: Trainer, process: ScriptProcess) -> None:
        self._learner = learner = trainer.learner
        self._process = process
        has_layers = process.freezer is not None and bool(process.freezer.layers.layers)
        self._notice = Condition(CANNOT_FREEZE if has_layers else NOT_FROZEN, learner.on_notice)
        saved = learner.state.store[NORMS].view(-1, 2).tolist() if NORMS in learner.state.store else []
        self._norms = tuple(UsualNorm(int(entries), norm) for entries, norm in saved)

    @property
    def posted_norms(self) -> Norms:
        """The norms for newcomers. They are posted only after the freeze, because a post should rarely change."""
        freezer = self._process.freezer
        return freezer.norms[:MAX_NORMS] if freezer and freezer.layers.is_frozen else ()

    def freeze_if_due(self, of_members: Norms) -> None:
        """Call this when the script has the model for a round's steps."""
        freezer, norms = self._process.freezer, self._norms or of_members
        if freezer and not freezer.layers.is_frozen and norms and self._learner.cycle >= FREE_ROUNDS:
            self._process.freeze(norms)

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        if (freezer := self._process.freezer) is None:
            return snapshot
        self._norms = freezer.norms or self._norms
        if self._norms:
            self._learner.state.store[NORMS] = torch.tensor(self._norms, dtype=torch.float64).view(1, -1)
        lacks = "no step of a torch optimizer on its parameters" if freezer.layers.layers else "no BatchNorm"
        is_useless = not self._norms and bool(self._process.state.cursor.has_stepped)
        self._notice.show(f'statistics="frozen" has no effect, because the model has {lacks}.' if is_useless else "")
        return snapshot
