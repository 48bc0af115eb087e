"""Keeps a robust mixing rule from judging a script's counters and running statistics. Imports torch.

Shapes: D exchanged parameters, M models with the local one first.
"""

import torch
from torch import Tensor

from aggregation.neighbourhood import VectorValues, block
from peer.config.traits import traits_in
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer
from topology.traits import Trait


class MedianStatistics(Part):
    """Gives the rule copies of the models with the local statistics, and then sets the median of the real ones."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = trainer.learner
        self._medians: list[tuple[slice, Tensor]] = []

    def before_mix(self, mix: MixInput) -> MixInput:
        self._medians = []
        if not mix.slots or not self._judges_distances:
            return mix
        x_D = self._learner.x
        models_MD = torch.cat([x_D[None], block(mix.received.models, slice(0, len(x_D)), x_D.device)[0]])
        for span in self._learner.judged.spans("buffer"):
            self._medians.append((span, models_MD[int(mix.catching_up) :, span].median(dim=0).values))
            models_MD[:, span] = x_D[span]
        return mix._replace(received=mix.received._replace(models=VectorValues(list(models_MD[1:]), len(x_D))))

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  the interface
        for span, median in self._medians if has_mixed else ():
            self._learner.x[span] = median

    @property
    def _judges_distances(self) -> bool:
        """Whether the mixing rule would take unusual counters and statistics for an attack."""
        learner = self._learner
        is_plain = Trait.PLAIN in traits_in(learner.config, "algorithm") and learner.message.is_model
        is_robust = Trait.TRUSTING not in traits_in(learner.config, "mixer")
        return is_plain and is_robust and bool(learner.judged.spans("buffer"))
