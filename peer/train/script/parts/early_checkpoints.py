"""Saves a script's state more often in its first minutes. Imports torch.

After a crash, a script repeats its steps since the checkpoint, and so ends later than the other sites. It then trains
the model alone. One minute does no harm in a long run, but it can be half of a short one.
"""

from __future__ import annotations

from peer.config.peer_file import TrainSettings
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer

REPEATED = 0.1  # the share of its time that a script may have to repeat
WRITING = 0.05  # the share of its time that the additional checkpoints may take


class EarlyCheckpoints(Part):
    """Shortens the default time between two checkpoints, in a swarm that is fitted to scripts."""

    def __init__(self, trainer: Trainer) -> None:
        config = trainer.learner.config
        self._writer = trainer.saver.writer
        self._usual_s = config.train.checkpoint_every_s
        self._applies = config.script_fit != "off" and self._usual_s == TrainSettings().checkpoint_every_s
        self._began_s: float | None = None  # at the first mix

    def before_mix(self, mix: MixInput) -> MixInput:
        writer = self._writer
        if self._began_s is None:
            self._began_s = writer.clock()
        if self._applies:
            age_s = writer.clock() - self._began_s
            writer.every_s = min(self._usual_s, max(REPEATED * age_s, writer.duration_s / WRITING))
        return mix
