"""Warns if a swarm lacks the layout or the limit of rounds that `swarm new` writes, and that can harm this script."""

from typing import cast

from peer.quoting import listed
from peer.script.parts.condition import Condition
from peer.script.steps import ScriptSteps
from peer.train.client.notices import RISKY_GROWTH, SHARED_LOSS
from peer.train.client.requests import TrainerOpened
from peer.train.models.losses import loss_buffers
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer


class RiskWatch(Part):
    """Checks the loss at the start, and the length of rounds after each mix with local steps."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = trainer.learner
        self._steps = cast(ScriptSteps, trainer.steps)
        self._growth = Condition(RISKY_GROWTH, trainer.learner.on_notice)

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        of_losses = loss_buffers(self._learner.model)
        if names := [one.shared_name for one in self._learner.space.segments if one.name in of_losses]:
            self._learner.on_notice(SHARED_LOSS, f"All sites get the same buffers of the loss: {listed(names)}.")
        return opened

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  the interface
        if not has_mixed or self._steps.has_loop_ended:
            return
        if not self._learner.config.features.growth:
            self._growth.show("")
        elif self._steps.length.has_outgrown_epochs:
            self._growth.show("Slow exchanges have made rounds longer than an epoch, which can cost accuracy.")
