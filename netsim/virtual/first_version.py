"""Ends a run when daemons would make their first version, and merges its model as they do.

The daemon's `ProgressMonitor` decides. The votes and the transfers of a version are not simulated.

Shapes: N sites, D entries of a model.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from aggregation.best_model import FLAT
from netsim.virtual.models.work import Evaluation
from netsim.virtual.world import World
from peer.config.sites import is_trusting, site_rule
from peer.core.progress import MAX_LOSS, ProgressMonitor, Verdict, WeightedCurve
from peer.train.tensors import mean_of

Models = Mapping[int, Tensor]
"""The newest mixed model [D] of each online site."""


class FirstVersion:
    """Watches the held-out loss of each site in `world`, and keeps its best model."""

    def __init__(self, world: World, learning: Evaluation) -> None:
        scenario = world.scenario
        self._world = world
        self._learning = learning
        self._rule = site_rule(scenario, scenario.topology.sampler)
        self._is_robust = not is_trusting(scenario.method)
        patience = 0 if scenario.rounds.total else scenario.rounds.version_patience
        self._monitors = [ProgressMonitor(patience) for _ in world.names]
        self._rounds = [0] * len(world.names)
        self._flat: set[int] = set()  # the sites that have wanted a version
        self._best: dict[int, tuple[float, Tensor]] = {}

    def note_round(self, models: Models) -> None:
        """Record the sites that have ended a round since the last call."""
        counted = self._learning.method_state.get(FLAT)  # if the trainer keeps the best model itself
        for peer, x_D in models.items():
            num_rounds = self._world.round_of(peer) - self._rounds[peer]
            self._rounds[peer] += num_rounds
            if num_rounds and counted is not None:
                self._monitors[peer].note_loss(num_rounds, None, int(counted[peer]))
            elif num_rounds:
                loss = self._loss(peer, x_D)
                self._monitors[peer].note_loss(num_rounds, min(loss, MAX_LOSS / 2))
                if peer not in self._best or loss < self._best[peer][0]:
                    self._best[peer] = loss, x_D.clone()

    def is_due(self, sites: Sequence[int]) -> bool:
        """Return whether one of these sites has wanted a version."""
        known = [peer for peer in sites if self._monitors[peer].curve.losses]
        pairs = zip(known, self._weights(known), strict=True)
        curves = [WeightedCurve(self._monitors[peer].curve.losses, weight) for peer, weight in pairs]
        for peer in sites:
            self._monitors[peer].judge(curves, is_robust=self._is_robust)
            if self._monitors[peer].verdict is not Verdict.TRAIN:
                self._flat.add(peer)
        return not self._flat.isdisjoint(sites)

    def model(self, models: Models) -> Tensor:
        """Return the merge of the newest models, or that of the best ones if it has the lower loss, [D]."""
        weights = self._weights(list(models))
        best = [self._best[peer][1] if peer in self._best else x_D for peer, x_D in models.items()]

        def pooled_loss(x_D: Tensor) -> float:
            return sum(weight * self._loss(peer, x_D) for peer, weight in zip(models, weights, strict=True))

        return min(
            (self._merged(torch.stack(some), weights) for some in (list(models.values()), best)), key=pooled_loss
        )

    def _merged(self, x_ND: Tensor, weights: Sequence[float]) -> Tensor:
        if not self._is_robust:
            return mean_of(x_ND, weights).to(x_ND.dtype)
        ordered_ND = x_ND.sort(dim=0).values
        return (ordered_ND[(len(x_ND) - 1) // 2] + ordered_ND[len(x_ND) // 2]) / 2

    def _weights(self, sites: Sequence[int]) -> Sequence[float]:
        by_rows = self._rule.mean_weights(map(self._world.learning.samples, sites)) if self._rule and sites else ()
        return by_rows or [1 / len(sites) for _ in sites]

    def _loss(self, peer: int, x_D: Tensor) -> float:
        site_loss = self._learning.cohort.site_loss
        loss = None if site_loss is None else site_loss(peer, x_D)
        if loss is None:
            loss = 1.0 - float(self._learning.accuracy_of(x_D[None])[0])
        return math.inf if math.isnan(loss) else loss
