"""The trainer's part for a script that drives a client or an app of Flower. Imports torch."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from aggregation.sites import Weighting
from peer.train.client.app_requests import AdvanceApp, AppState
from peer.train.client.requests import (
    Handlers,
    SnapshotWritten,
    Train,
    TrainerOpened,
)
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer


class ClientRequests(Part):
    """A client reports the weight of its model in each round. `advance_app` answers `AdvanceApp`."""

    def __init__(self, trainer: Trainer, advance_app: Callable[[], AppState]) -> None:
        self._trainer = trainer
        self._advance_app = advance_app
        self._examples: tuple[int, int] | None = None  # a round, and the weight of the client's model in it

    def handlers(self) -> Handlers:
        return {AdvanceApp: self._advance_app, Train: self._train}

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        return msgspec.structs.replace(opened, has_heartbeats=False)

    def count_as(self, examples: int) -> None:
        """Set the weight of this round's model. The site's size stays that of its first round with examples."""
        learner = self._trainer.learner
        self._examples = learner.round, examples
        learner.oracle.num_samples = learner.oracle.num_samples or examples

    def _train(self, gossip_step: int, site: Weighting) -> SnapshotWritten:
        trained = self._trainer.train(gossip_step, site)
        if self._examples is None or self._examples[0] != self._trainer.learner.round:
            return trained
        return msgspec.structs.replace(trained, samples=self._examples[1])
