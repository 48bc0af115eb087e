"""Saves a site's own statistics of batch normalisation, or advises them if the averages do not fit. Imports torch.

Only the first layer is compared, because it shows the inputs. Later layers also differ between sites with other
classes, where own statistics do not help.

Shapes: C channels of that layer.
"""

from __future__ import annotations

from collections import deque
from typing import cast

import torch

from peer.train.client.notices import UNLIKE_STATISTICS
from peer.train.client.requests import SnapshotWritten
from peer.train.script.parts.condition import Condition
from peer.train.script.steps import ScriptSteps
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer

STATISTICS = "script.statistics"  # store key: `SiteStatistics.values`, [1, S]
APART = 0.2  # the mean Kullback-Leibler divergence of a channel's local normal distribution from the averaged one
MIXES = 3  # in a row


class StatisticsWatch(Part):
    """Keeps the statistics in the checkpoint if the script uses them, and otherwise compares them after each mix."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = learner = trainer.learner
        self._steps = cast(ScriptSteps, trainer.steps)
        self._statistics = self._steps.loop.statistics
        self._notice = Condition(UNLIKE_STATISTICS, learner.on_notice)
        self._divergences: deque[float] = deque(maxlen=MIXES)
        if STATISTICS in learner.state.store:
            self._statistics.values = learner.state.store[STATISTICS][0].clone()

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        if self._statistics.is_used and self._statistics.values is not None:
            self._learner.state.store[STATISTICS] = self._statistics.values[None].clone()
        return snapshot

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:
        is_comparable = has_mixed and not mix.has_more_hops and not self._steps.has_loop_ended
        if not is_comparable or self._statistics.is_used or self._statistics.values is None:
            return
        self._divergences.append(self._divergence())
        if len(self._divergences) == MIXES and min(self._divergences) > APART:
            self._notice.show("This site's statistics of BatchNorm differ much from the averages that the model has.")
        elif max(self._divergences) < APART / 2:
            self._notice.show("")

    def _divergence(self) -> float:
        learner, layer, own = self._learner, self._statistics.layers[0], self._statistics.values
        assert own is not None
        prefix = next(name for name, one in learner.model.named_modules() if one is layer)
        mixed = {segment.name: learner.x[segment.span] for segment in learner.space.segments}
        mean_C, variance_C = (mixed[f"{prefix}.running_{name}".lstrip(".")].cpu() for name in ("mean", "var"))
        own_mean_C, own_variance_C, *_ = torch.split(own, len(mean_C))
        variance_C = variance_C + layer.eps
        ratio_C = (own_variance_C + layer.eps) / variance_C
        return float(((own_mean_C - mean_C).square() / variance_C + ratio_C - 1 - ratio_C.log()).mean()) / 2
