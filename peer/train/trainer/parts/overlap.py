"""Runs local steps while the exchange of the previous round is under way. Imports torch."""

import math
from collections.abc import Callable

import torch

from aggregation.sites import Weighting
from aggregation.store import Store
from peer.train.client.event_requests import BeginSteps, ContinueSteps
from peer.train.client.requests import Handlers, TrainerAck
from peer.train.trainer.checkpoint import TrainerState
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import LocalSteps, StepsDone
from peer.train.trainer.parts.slices import SlicedSteps, Slices


class OverlappingSteps(LocalSteps):
    """Runs the next round's local steps while the current round's models are in transit.

        y                the model as sent; the next local steps lead from y to z
        m                y mixed with the models that have arrived meanwhile
        x ← z + β·(m − y)

    β is `overlap`. With β = 1, local steps and mixing would both correct the same error, and models would oscillate.
    """

    def __init__(self, learner: Learner, is_hurried: Callable[[], bool]) -> None:
        self._learner = learner
        self._source = SlicedSteps(learner, is_hurried)
        self._slices: Slices | None = None

    def handlers(self) -> Handlers:
        return {BeginSteps: self._begin, ContinueSteps: self._continue}

    def interrupt(self) -> None:
        slices, self._slices = self._slices, None
        if slices is not None:
            slices.drop()

    def before_steps(self, before: TrainerState) -> None:
        if self._slices is not None:
            before.local = self._slices.before.local

    def run(self, gossip_step: int, store: Store) -> StepsDone:
        if self._slices is None or self._slices.gossip_step != gossip_step:
            self.interrupt()
            done = self._source.run(gossip_step, store)
        else:
            done = self._finish(self._slices, store)
        self.rate = self._source.rate
        return done

    def _begin(self, gossip_step: int, at: float, site: Weighting) -> TrainerAck:  # noqa: ARG002  rounds have no `at`
        """Begin the local steps before `gossip_step`, although the previous round is not mixed yet."""
        self.interrupt()
        self._learner.site = site
        self._slices = Slices(self._learner, self._source, gossip_step)
        return TrainerAck(is_done=False)

    def _continue(self, budget_s: float) -> TrainerAck:
        return TrainerAck(is_done=self._slices is None or self._slices.run_for(budget_s))

    def _finish(self, slices: Slices, store: Store) -> StepsDone:
        try:
            while not slices.run_for(math.inf):  # a hurry request ends a slice early, so repeat
                pass
        except BaseException:
            self.interrupt()
            raise
        self._slices = None
        before, after, done = slices.finish()
        if done.number:
            self._combine(store, before.store, after)
        return done

    def _combine(self, store: Store, before: Store, after: Store) -> None:
        """Combine the local steps from `before` to `after` with the mix that has changed `store` meanwhile."""
        after["x"] += self._learner.config.overlap * (store["x"] - before["x"])
        store["x"].copy_(after.pop("x"))
        for name, tensor in after.items():  # the optimizer's state, which mixing does not change
            if name not in before or not torch.equal(tensor, before[name]):
                store[name] = tensor
