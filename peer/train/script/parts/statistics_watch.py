"""Saves a site's own statistics of batch normalisation, and reports those that can spoil the export. Imports torch.

The *offset* of a channel is the distance of its local mean from the averaged one, in standard deviations. Noise changes
its sign between rounds, but unlike data do not. So the product of two rounds' offsets shows a lasting difference.

Shapes: C channels of all layers.
"""

from __future__ import annotations

from typing import cast

import torch
from torch import Tensor

from peer.train.client.notices import UNLIKE_STATISTICS, UNMIXED_STATISTICS
from peer.train.client.requests import SnapshotWritten
from peer.train.models.watch import named
from peer.train.script.parts.condition import Condition
from peer.train.script.process import ScriptProcess
from peer.train.script.steps import ScriptSteps
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer

STATISTICS = "script.statistics"  # store key: `SiteStatistics.values`, [1, S]
UNLIKE = "script.unlike_statistics"  # store key: `SiteStatistics.are_unlike`, [1]
LASTING = 0.015  # the mean product of offsets from which sites are unlike
BY_CHANCE = 2.0  # divided by a site's samples: the product that a random draw of them may add
PRODUCTS = 3  # the newest ones, whose mean counts


class StatisticsWatch(Part):
    """Keeps the statistics in the checkpoint if the script uses them, and otherwise compares them after each mix."""

    def __init__(self, trainer: Trainer, process: ScriptProcess) -> None:
        self._learner = learner = trainer.learner
        self._steps = cast(ScriptSteps, trainer.steps)
        self._statistics = statistics = self._steps.loop.statistics
        self._has_remedy = statistics.is_used or process.freezer is not None
        self._unlike = Condition(UNLIKE_STATISTICS, learner.on_notice)
        self._unmixed = Condition(UNMIXED_STATISTICS, learner.on_notice)
        self._offsets: Tensor | None = None  # of the last mix, [C]
        self._products: list[float] = []
        store = learner.state.store
        if STATISTICS in store:
            statistics.restore(store[STATISTICS][0])
        statistics.are_unlike = not self._has_remedy and UNLIKE in store and bool(store[UNLIKE])
        statistics.find_unmixed()  # the checkpoint may have changed ones

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        statistics, store = self._statistics, self._learner.state.store
        if statistics.is_used and statistics.values is not None:
            store[STATISTICS] = statistics.values[None].clone()
        if statistics.are_unlike or UNLIKE in store:
            store[UNLIKE] = torch.tensor([float(statistics.are_unlike)])
        if statistics.unmixed:
            names = named(statistics.unmixed)
            self._unmixed.show(f"The script changes statistics of frozen layers, which the export lacks: {names}.")
        return snapshot

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:
        statistics, learner = self._statistics, self._learner
        is_comparable = has_mixed and not (mix.has_more_hops or mix.catching_up or self._steps.has_loop_ended)
        if self._has_remedy or not is_comparable or statistics.values is None:
            return
        offsets_C = statistics.offsets(learner.x)
        if self._offsets is not None:
            products_C = offsets_C * self._offsets
            mean = float(products_C.sum() / products_C.count_nonzero().clamp_min(1))  # some layers may be held still
            self._products = [*self._products[1 - PRODUCTS :], mean]
        self._offsets = offsets_C
        if len(self._products) == PRODUCTS:
            lasting = sum(self._products) / PRODUCTS - BY_CHANCE / max(1, learner.oracle.num_samples)
            statistics.are_unlike = lasting > (LASTING / 2 if statistics.are_unlike else LASTING)
        says = "This site's statistics of BatchNorm differ lastingly from the averages that the model has."
        self._unlike.show(says if statistics.are_unlike else "")
