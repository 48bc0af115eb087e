"""Detects sites that started from different random weights, which Flower's clients usually do. Imports torch.

A round of training keeps most of a random start, and two random starts are nearly orthogonal. So the projection of
a model on this site's start shows whether it has the same one.

Shapes: D exchanged parameters.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from aggregation.param_space import ParamSpace
from peer.config.traits import traits_in
from peer.identity import peer_id_of
from peer.train.client.requests import (
    Slot,
)
from peer.train.script.script import Script
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer
from topology.traits import Trait

APART = 0.7  # ||v - x|| / ||x|| is 1.4 for two random models, and below 0.3 after a typical round from a common start
MIN_RANDOM = 1000  # with fewer random weights, a mean of different starts does little harm
KEPT = 0.5  # of the start, in the local model; a client that keeps less has no use for a start
FOREIGN = 0.25  # of the local model's projection


class StartCheck(Part):
    """Finds out in the first mix whether the sites began with different weights, because their mean is useless.

    Clients of Flower then continue with the model of one site. Other scripts get a warning.
    """

    def __init__(self, trainer: Trainer, script: Script) -> None:
        self._learner = learner = trainer.learner
        self._is_client = script.client is not None
        is_new_client = script.client is not None and not script.client.arrays and not learner.state.gossip_step
        self._start = RandomStart(learner.x, learner.space) if is_new_client else None
        self._do_starts_differ = False
        self._chosen: Tensor | None = None

    def before_mix(self, mix: MixInput) -> MixInput:
        self._chosen = self._chosen_start(mix.slots) if _is_first(mix) and self._may_choose_start else None
        return mix

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  the interface
        learner = self._learner
        if not mix.has_more_hops:
            self._start = None
        chosen, self._chosen = self._chosen, None
        if chosen is not None:
            learner.x.copy_(chosen)
            learner.init_method(mix.gossip_step)
            learner.on_notice("start_chosen", "the sites began with different random weights")
        if _is_first(mix) and mix.disagreement > APART and not self._may_choose_start:
            learner.on_notice(
                "models_far_apart",
                "after the first round already: all scripts must begin with the same weights; load pretrained ones, or"
                " call torch.manual_seed before the model is made",
            )

    @property
    def _may_choose_start(self) -> bool:
        """Whether this is a client of Flower that may trust one neighbour's model, as it would trust a server."""
        config, form = self._learner.config, self._learner.format
        is_trusting = {Trait.TRUSTING, Trait.WEIGHTED} <= traits_in(config, "mixer") and not config.privacy.noise
        return self._is_client and is_trusting and form.is_whole and not form.sends_differences

    def _chosen_start(self, slots: Sequence[Slot]) -> Tensor | None:
        """Return the model [D] of the site with the lowest id, or None if all sites have the same random start."""
        learner, start = self._learner, self._start
        if start is None:
            return None
        self._do_starts_differ |= any(start.is_missing_in(learner.read_mean([slot.path]), learner.x) for slot in slots)
        if not self._do_starts_differ or not slots:
            return None
        if slots[0].summand is not None:  # hops forward the choice of other sites, so its content must decide
            models = [learner.x.clone(), *(learner.read_mean([slot.path]) for slot in slots)]
            return min(models, key=lambda x_D: float(x_D.double().sum()))
        paths = {peer_id_of(slot.manifest.author): slot.path for slot in slots}
        lowest = min(paths)
        return learner.read_mean([paths[lowest]]) if lowest < learner.config.node else learner.x.clone()


def _is_first(mix: MixInput) -> bool:
    return mix.gossip_step == 0 and all(slot.manifest.round == 0 for slot in mix.slots)


class RandomStart:
    """The random part of the initial model `x_D`: each tensor without its mean."""

    def __init__(self, x_D: Tensor, space: ParamSpace) -> None:
        self._start_D = torch.cat([x_D[one.span] - x_D[one.span].mean() for one in space.segments])

    def is_missing_in(self, other_D: Tensor, own_D: Tensor) -> bool:
        """Return whether `other_D` was trained from another start than the local model `own_D`."""
        start_D = self._start_D
        if torch.count_nonzero(start_D) < MIN_RANDOM:
            return False
        kept = start_D @ own_D
        return bool(kept > KEPT * (start_D @ start_D) and start_D @ other_D < FOREIGN * kept)
