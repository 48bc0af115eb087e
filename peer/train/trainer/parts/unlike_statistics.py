"""Advises frozen statistics for a Python file whose BatchNorm sees unlike data at the sites. Imports torch."""

from torch import Tensor

from peer.train.client.notices import Topic
from peer.train.client.requests import SnapshotWritten
from peer.train.local_task import LocalTask
from peer.train.models.lasting_offset import DIFFER, LastingOffset
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer

UNLIKE_IN_FILE = Topic(
    "statistics", 'This can spoil the export. Add the line statistics = "frozen" to the task\'s file, in a new swarm.'
)


class UnlikeStatistics(Part):
    """Compares the running means before and after each mix."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = learner = trainer.learner
        self._offset = LastingOffset(learner.model, learner.space)
        has_remedy = isinstance(learner.task, LocalTask) and learner.task.freezes_statistics
        self._is_watched = bool(self._offset.layers) and not has_remedy
        self._own_means: Tensor | None = None  # before this gossip step's first hop

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        if self._is_watched and self._own_means is None and self._learner.state.trained:
            self._own_means = self._offset.means_in(self._learner.x)
        return snapshot

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:
        if mix.has_more_hops:
            return
        learner, offset, was_lasting = self._learner, self._offset, self._offset.is_lasting
        own_means, self._own_means = self._own_means, None
        if own_means is not None and has_mixed and not mix.catching_up:
            offset.note_mix(own_means, learner.x, learner.oracle.num_samples)
        if offset.is_lasting != was_lasting:
            learner.on_notice(UNLIKE_IN_FILE, DIFFER if offset.is_lasting else "")
