"""Decides how often a script's state is saved, and warns if the disk is too small for it. Imports torch.

After a crash, a script repeats its steps since the checkpoint, and so ends later than the other sites. It then trains
the model alone. One minute does no harm in a long run, but it can be half of a short one.

A site that saves keeps all others waiting. So large scripts save in the rounds whose number is a multiple of a power of
two. Sites with similar disks choose the same one, and a slower site's rounds are among those of the faster ones.
With pieces, cycles take the place of rounds.

From about three million parameters, a checkpoint is written while the loop runs. The loop waits for the write if memory
is scarce, with personal layers, with `--epsilon`, and with `train.checkpoint_every_s = 0`. It also waits while a
sharded or quantized optimizer is serialised.
"""

import contextlib
import math
import shutil

from peer.config.peer_file import TrainSettings
from peer.script.parts.lean_checkpoints import most_checkpoints
from peer.store.tensor_file import snapshot_size
from peer.train.client.notices import SMALL_DISK
from peer.train.client.requests import TrainerOpened
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.saving import is_large_script

REPEATED = 0.1  # the share of its time that a script may have to repeat
WRITING = 0.05  # the share of its time that checkpoints may take
LEAN_MODELS, WHOLE_MODELS = 3.5, 7  # the largest checkpoint of a script with Adam, which is that after its loop
OTHER_MODELS = 8  # Adam's state, changes, the public snapshot and a version
SNAPSHOT_MODELS = 8  # without changes: the sent and the received ones


class CheckpointPlan(Part):
    """Replaces the default time between two checkpoints, in a swarm that is fitted to scripts."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = trainer.learner
        self._writer = trainer.saver.writer
        self._writer.period = self._learner.turns.count
        config = self._learner.config
        self._usual_s = config.train.checkpoint_every_s
        self._applies = config.script_fit != "off" and self._usual_s == TrainSettings().checkpoint_every_s
        self._began_s: float | None = None  # at the first mix
        self._num_rounds = 0  # since then

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        config = self._learner.config
        if config.features.changes:
            models = LEAN_MODELS * most_checkpoints(config)
        else:
            models = WHOLE_MODELS * (config.keep + 1) + SNAPSHOT_MODELS
        needed_bytes = snapshot_size(opened.width) * (models + OTHER_MODELS)
        with contextlib.suppress(OSError):
            free_bytes = shutil.disk_usage(config.folder).free
            own_bytes = sum(path.stat().st_size for path in config.folder.iterdir())
            says = (
                f"The disk of {config.folder.parent} has {free_bytes / 1e6:,.0f} MB free, and this model may need"
                f" {(needed_bytes - own_bytes) / 1e6:,.0f} MB more for its checkpoints and copies."
            )
            if free_bytes + own_bytes < needed_bytes:
                self._learner.on_notice(SMALL_DISK, says)
        return opened

    def before_mix(self, mix: MixInput) -> MixInput:
        if self._applies and not mix.has_more_hops:
            self._plan()
        return mix

    def _plan(self) -> None:
        writer = self._writer
        if self._began_s is None:
            self._began_s = writer.clock()
        age_s = writer.clock() - self._began_s
        writer.every_s = max(min(self._usual_s, REPEATED * age_s), writer.duration_s / WRITING)
        if is_large_script(self._learner) and age_s > 0:
            count = self._learner.turns.count
            cycle_s = age_s / max(1, self._num_rounds) * self._learner.config.gossip_steps * count
            writer.period = count * 2 ** math.ceil(math.log2(max(1.0, writer.every_s / cycle_s)))
            writer.every_s = 0.0
        self._num_rounds += 1
