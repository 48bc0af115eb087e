"""A trainer that does local steps while the exchange of the previous round is under way. Imports torch."""

from __future__ import annotations

import math

import torch

from aggregation.sites import Weighting
from aggregation.store import Store
from peer.train.client import event_requests
from peer.train.client.requests import Handlers, TrainerAck
from peer.train.trainer.checkpoint import TrainerState
from peer.train.trainer.slices import SlicedTrainer


class OverlapTrainer(SlicedTrainer):
    """Runs the next round's local steps while the current round's models are in transit.

        y                the model as sent; the next local steps lead from y to z
        m                y mixed with the models that have arrived meanwhile
        x ← z + β·(m − y)

    β is `overlap`. With β = 1, local steps and mixing would both correct the same error, and models would oscillate.
    """

    _round = -1  # of the local steps that have begun

    def handlers(self) -> Handlers:
        return super().handlers() | {
            event_requests.BeginSteps: self._begin_steps,
            event_requests.ContinueSteps: self._do_steps,
        }

    def close(self) -> None:
        self._drop_slices()
        super().close()

    def _begin_steps(self, round: int, at: float, site: Weighting) -> TrainerAck:  # noqa: ARG002  rounds have no `at`
        """Begin the local steps of `round` before the previous round is mixed."""
        self._drop_slices()
        self._round, self._site = round, site
        self._begin_slices(round)
        return TrainerAck(is_done=False)

    def _do_steps(self, budget_s: float) -> TrainerAck:
        return TrainerAck(is_done=self._slices is None or self._slices.run_for(budget_s))

    def _before_steps(self) -> TrainerState:
        before = super()._before_steps()
        if self._begun is not None:
            before.local = self._begun[0].local
        return before

    def _steps_of(self, round: int) -> tuple[float, int]:
        if self._slices is None or self._begun is None or self._round != round:
            self._drop_slices()
            return super()._steps_of(round)
        try:
            while not self._slices.run_for(math.inf):  # a hurry request ends a slice early, so repeat
                pass
        except BaseException:
            self._drop_slices()
            raise
        (before, after), self._slices, self._begun = self._begun, None, None
        if self._done[1]:
            self._apply_steps(before.store, after)
        return self._done

    def _apply_steps(self, before: Store, after: Store) -> None:
        """Combine the local steps from `before` to `after` with the mix that happened meanwhile."""
        store = self._state.store
        after["x"] += self._config.overlap * (store["x"] - before["x"])
        store["x"].copy_(after.pop("x"))
        for name, tensor in after.items():  # the optimizer's state, which mixing does not change
            if name not in before or not torch.equal(tensor, before[name]):
                store[name] = tensor
