"""Lets clients that have drawn different random weights continue with the model of one site. Imports torch.

A round of training keeps most of a random start, and two random starts are nearly orthogonal. So the projection of
a model on this site's start shows whether it has the same one. Shapes: D exchanged parameters.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from aggregation.param_space import ParamSpace
from peer.config.traits import traits_in
from peer.identity import peer_id_of
from peer.script.parts.random_start import StartCheck, is_first
from peer.script.script import Script
from peer.train.client.requests import Slot, TrainerOpened
from peer.train.trainer.part import MixInput
from peer.train.trainer.rounds import Trainer
from topology.traits import Trait

MIN_RANDOM = 1000  # with fewer random weights, a mean of different starts does little harm
KEPT = 0.5  # of the start, in the local model; a client that keeps less has no use for a start
FOREIGN = 0.25  # of the local model's projection


class ClientStart(StartCheck):
    """Chooses that model in the first mix. The sites of an app have a common start already."""

    def __init__(self, trainer: Trainer, script: Script, *, is_app: bool) -> None:
        super().__init__(trainer, script)
        learner = trainer.learner
        self._start = None if is_app or learner.state.gossip_step else RandomStart(learner.x, learner.space)
        self._do_starts_differ = False
        self._chosen: Tensor | None = None

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        return opened  # it takes no start, because its first `fit` has run

    def before_mix(self, mix: MixInput) -> MixInput:
        self._chosen = self._chosen_start(mix.slots) if is_first(mix) and self._may_choose_start else None
        return mix

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:
        if not mix.has_more_hops:
            self._start = None
        chosen, self._chosen = self._chosen, None
        if chosen is not None:
            self._learner.x.copy_(chosen)
            self._learner.init_method(mix.gossip_step)
            self._learner.on_notice("start_chosen", "the sites began with different random weights")
        if not self._may_choose_start:
            super().after_mix(mix, has_mixed=has_mixed)

    @property
    def _may_choose_start(self) -> bool:
        """Whether a client may trust one neighbour's model, as it would trust a server."""
        config, form = self._learner.config, self._learner.format
        is_trusting = {Trait.TRUSTING, Trait.WEIGHTED} <= traits_in(config, "mixer") and not config.privacy.noise
        return is_trusting and form.is_whole and not form.sends_differences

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
