"""Notices a ruined training without a score and without other sites, by its weights and its loss. Imports torch.

A rate that is far too high inflates the weights, often in the first round. The loss then settles at that of guessing.
Neither sign is enough alone. Weights that begin at zero grow quickly, and an adversarial loss never falls.
"""

import math

import torch

from aggregation.store import Store
from peer.train.trainer.learner import Learner

LOSS_TO_REGAIN = "script.loss_to_regain"  # store key, float64 [1]; 0: the loss is below it again
FALLEN = 0.75  # of the first step's loss


class WeightGrowth:
    """Compares each round with the first step of this process. The limit of a norm is `Learner.norm_cap`."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self._first_loss = self._first_cap = self._last_loss = math.nan

    @property
    def has_burst(self) -> bool:
        """Whether one round has raised the loss and broken the limit, and the loss has not fallen since."""
        return bool(self._learner.state.store.get(LOSS_TO_REGAIN, 0))

    @property
    def is_in_vain(self) -> bool:
        """Whether all rounds together have broken the limit, and the loss has not fallen."""
        return 0 < FALLEN * self._first_loss < self._last_loss and self._learner.norm > self._first_cap

    def note_step(self, loss: torch.Tensor | float) -> None:
        if math.isnan(self._first_cap):
            self._first_loss = float(loss.detach() if isinstance(loss, torch.Tensor) else loss)
            self._first_cap = self._learner.norm_cap

    def cap_for(self, loss: float) -> float:
        """Return the limit for a round with this mean loss. Call it before the trainer takes the script's model."""
        return self._learner.norm_cap if 0 < self._first_loss < loss else math.inf

    def note_round(self, store: Store, loss: float, *, is_over_cap: bool) -> None:
        self._last_loss = loss
        to_regain = float(store.get(LOSS_TO_REGAIN, 0))
        if is_over_cap and not to_regain:
            store[LOSS_TO_REGAIN] = torch.tensor([FALLEN * self._first_loss], dtype=torch.float64)
        elif to_regain and loss < to_regain:
            store[LOSS_TO_REGAIN] = torch.zeros(1, dtype=torch.float64)
