"""Ends a run when daemons would make their first version, and merges its model as they do.

The daemon's `ProgressMonitor` decides. Attackers call for a version at once, and forge their curves, rows and offers,
as hostile daemons do. The votes and the transfers of a version are not simulated.

Shapes: N sites, D entries of a model.
"""

import math
from collections.abc import Mapping, Sequence
from typing import cast

import torch
from torch import Tensor

from aggregation.attacks import registry as attacks
from aggregation.attacks.base import AttackView
from aggregation.stages.best_model import FLAT
from aggregation.store import Store
from netsim.distributions import uniform_of
from netsim.virtual.models.work import DeferredModels, Evaluation
from netsim.virtual.world import World
from peer.config.sites import is_trusting, rule_by_rows
from peer.core.progress import MAX_LOSS, ProgressMonitor, Verdict, WeightedCurve
from peer.core.rounds.influence import WeightLossCause
from peer.core.versions.planning import FLAT_SHARE, FORGED_ROWS, MAX_AT_ONCE
from peer.train.tensors import mean_of

Models = Mapping[int, Tensor]
"""The newest mixed model [D] of each online site."""


class FirstVersion:
    """Watches the held-out loss of each site in `world`, and keeps its best model."""

    def __init__(self, world: World, learning: Evaluation) -> None:
        scenario = world.scenario
        self._world = world
        self._learning = learning
        self._rule = rule_by_rows(scenario)
        self._is_robust = not is_trusting(scenario.method)
        patience = 0 if scenario.rounds.total else scenario.rounds.version_patience
        self._monitors = [ProgressMonitor(patience) for _ in world.names]
        self._rounds = [0] * len(world.names)
        self._agreed: set[int] = set()  # the sites for which a version has been due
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
        """Return whether these honest sites, with the attackers among them, have had enough weight for a version."""
        attackers = self._attackers_among(sites)
        losses = {peer: self._monitors[peer].curve.losses for peer in sites if self._monitors[peer].curve.losses}
        if length := max(map(len, losses.values()), default=0):
            losses |= dict.fromkeys(attackers, tuple(map(math.exp, range(length))))
        curves = [WeightedCurve(losses[peer], weight) for peer, weight in self._weights(list(losses)).items()]
        for peer in sites:
            self._monitors[peer].judge(curves, is_robust=self._is_robust)
        flat = [*attackers, *(peer for peer in sites if self._monitors[peer].verdict is not Verdict.TRAIN)]
        weights = self._weights([*attackers, *(peer for peer in sites if self._monitors[peer].is_measured)])
        if sum(weights.get(peer, 0.0) for peer in flat) >= FLAT_SHARE and not weights.keys().isdisjoint(sites):
            self._agreed.update(sites)
        return not self._agreed.isdisjoint(sites)

    def model(self, models: Models) -> Tensor:
        """Return the merge of the newest models, or that of the best ones if it has the lower loss, [D]."""
        weights = self._weights(list(models))
        best = {peer: self._best[peer][1] if peer in self._best else x_D for peer, x_D in models.items()}

        def pooled_loss(x_D: Tensor) -> float:
            return sum(weight * self._loss(peer, x_D) for peer, weight in weights.items())

        return min((self._merged({**offers, **self._forged(offers)}) for offers in (models, best)), key=pooled_loss)

    def _attackers_among(self, sites: Sequence[int]) -> list[int]:
        world = self._world
        online = [peer for peer in world.population.attackers if world.is_online(peer) and world.learning.samples(peer)]
        return [peer for peer in online if sites and world.wire.can_reach(peer, sites[0])]

    def _forged(self, honest: Models) -> Models:
        """Return the attackers' offers. The leader refuses a model that is not finite or far too large."""
        attackers, spec = self._attackers_among(list(honest)), self._world.scenario.attack.attack
        if not attackers or spec is None:
            return {}
        learning, f = cast(DeferredModels, self._learning), len(attackers)
        x_ND = torch.cat([learning.models(attackers), torch.stack(list(honest.values()))])
        receivers = torch.zeros(f, 1, dtype=torch.int64), torch.ones(f, 1, dtype=torch.bool)
        view, ctx = AttackView("x", x_ND, torch.arange(f), *receivers), learning.ctx_in(attackers, max(self._rounds))
        forged = attacks.build(spec.name, spec.params).craft(view, ctx, Store(x=torch.zeros(f, 1)))[:, 0]
        cap = self._world.scenario.limits.norm_cap_factor * max(1.0, float(x_ND[f].norm()))
        return {peer: x_D for peer, x_D in zip(attackers, forged, strict=True) if x_D.norm() <= cap}

    def _merged(self, offers: Models) -> Tensor:
        """Merge the offers of the sites whose models the mixing rule has not rejected."""
        parts = {peer: self._world.tally.part_of(peer) for peer in offers}
        rejected = {peer for peer, part in parts.items() if part and part.left_out is WeightLossCause.REJECTED}
        weights = self._weights([peer for peer in offers if peer not in rejected] or list(offers))
        if not self._is_robust:
            x_ND = torch.stack([offers[peer] for peer in weights])
            return mean_of(x_ND, list(weights.values())).to(x_ND.dtype)
        ranked = sorted(weights, key=lambda peer: (-weights[peer], uniform_of(self._world.seed, "version", peer)))
        ordered_ND = torch.stack([offers[peer] for peer in ranked[:MAX_AT_ONCE]]).sort(dim=0).values
        return (ordered_ND[(len(ordered_ND) - 1) // 2] + ordered_ND[len(ordered_ND) // 2]) / 2

    def _weights(self, sites: Sequence[int]) -> dict[int, float]:
        world = self._world
        rows = (FORGED_ROWS if peer in world.population.attackers else world.learning.samples(peer) for peer in sites)
        by_rows = self._rule.mean_weights(rows) if self._rule and sites else ()
        return dict(zip(sites, by_rows or [1 / len(sites) for _ in sites], strict=True))

    def _loss(self, peer: int, x_D: Tensor) -> float:
        site_loss = self._learning.cohort.site_loss
        loss = None if site_loss is None else site_loss(peer, x_D)
        if loss is None:
            loss = 1.0 - float(self._learning.accuracy_of(x_D[None])[0])
        return math.inf if math.isnan(loss) else loss
