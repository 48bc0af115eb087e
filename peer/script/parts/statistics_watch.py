"""Saves a site's own statistics of batch normalisation, and reports those that can spoil the export. Imports torch."""

from typing import cast

import torch

from peer.script.parts.condition import Condition
from peer.script.process import ScriptProcess
from peer.script.steps import ScriptSteps
from peer.train.client.notices import UNLIKE_STATISTICS, UNMIXED_STATISTICS
from peer.train.client.requests import SnapshotWritten
from peer.train.models.lasting_offset import DIFFER
from peer.train.models.watch import named
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer

STATISTICS = "script.statistics"  # store key: `SiteStatistics.values`, [1, S]
UNLIKE = "script.unlike_statistics"  # store key: `LastingOffset.is_lasting`, [1]


class StatisticsWatch(Part):
    """Keeps the statistics in the checkpoint if the script uses them, and otherwise compares them after each mix."""

    def __init__(self, trainer: Trainer, process: ScriptProcess) -> None:
        self._learner = learner = trainer.learner
        self._steps = cast(ScriptSteps, trainer.steps)
        self._statistics = statistics = self._steps.loop.statistics
        self._has_remedy = statistics.is_used or process.freezer is not None
        self._unlike = Condition(UNLIKE_STATISTICS, learner.on_notice)
        self._unmixed = Condition(UNMIXED_STATISTICS, learner.on_notice)
        store = learner.state.store
        if STATISTICS in store:
            statistics.restore(store[STATISTICS][0])
        statistics.offset.is_lasting = not self._has_remedy and UNLIKE in store and bool(store[UNLIKE])
        statistics.find_unmixed()  # the checkpoint may have changed ones

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        statistics, store = self._statistics, self._learner.state.store
        if statistics.is_used and statistics.values is not None:
            store[STATISTICS] = statistics.values[None].clone()
        if statistics.offset.is_lasting or UNLIKE in store:
            store[UNLIKE] = torch.tensor([float(statistics.offset.is_lasting)])
        if statistics.unmixed:
            names = named(statistics.unmixed)
            self._unmixed.show(f"The script changes statistics of frozen layers, which the export lacks: {names}.")
        return snapshot

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:
        statistics, learner = self._statistics, self._learner
        is_comparable = has_mixed and not (mix.has_more_hops or mix.catching_up or self._steps.has_loop_ended)
        if self._has_remedy or not is_comparable or statistics.values is None:
            return
        statistics.offset.note_mix(statistics.own_means(), learner.x, learner.oracle.num_samples)
        self._unlike.show(DIFFER if statistics.offset.is_lasting else "")
