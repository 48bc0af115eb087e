"""The two ways to extend a trainer: a part, and a source of local steps. Imports torch."""

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

from aggregation.store import Store
from peer.train.client.requests import Handlers, Mixed, SavedCheckpoint, Slot, SnapshotWritten, TrainerOpened
from peer.train.trainer.checkpoint import CheckpointWriter, TrainerState
from peer.train.trainer.snapshots import ReceivedMessages


class MixInput(NamedTuple):
    """The input of one mix. `slots` and `received` have the same order."""

    gossip_step: int
    degree: int
    slots: Sequence[Slot]
    received: ReceivedMessages
    disagreement: float  # the mean distance of the received models from the local one, relative to its norm
    catching_up: bool  # the neighbours' models replace the local one
    has_more_hops: bool


class Part:
    """A feature of a trainer. The trainer calls these methods, and by default they do nothing."""

    has_unsaved_changes = False  # the state changes between two gossip steps, so the last checkpoint is always old

    def handlers(self) -> Handlers:
        """Return the handlers of the part's requests. They replace those of the trainer and of earlier parts."""
        return {}

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        """Complete the trainer's description of itself."""
        return opened

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        """Complete the description of a snapshot that was just written."""
        return snapshot

    def before_mix(self, mix: MixInput) -> MixInput:
        """Return the input that the mixing rule gets."""
        return mix

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:
        """Change the mixed model. Without `has_mixed`, there were no models, or too few for the rule."""

    def mixed(self, mixed: Mixed) -> Mixed:
        """Complete the answer to a request that has ended a gossip step."""
        return mixed

    def defers_checkpoint(self) -> bool:
        """Return whether the part will write the checkpoint that is due now, during the next local steps."""
        return False

    def interrupt(self) -> None:
        """Drop unfinished local steps, because their settings, their data or their module will change."""

    def data_changed(self) -> None:
        """Forget all that depends on the earlier samples."""


class StepsDone(NamedTuple):
    """The result of a round's local steps."""

    loss: float  # their mean
    number: int


class LocalSteps(Part, ABC):
    """The source of a trainer's local steps: ours, or those of a training script."""

    rate: float | None = None  # the learning rate of the last local steps; None: unknown
    has_own_optimizer = False  # the swarm's settings do not determine it, so the members may have other ones

    @abstractmethod
    def run(self, gossip_step: int, store: Store) -> StepsDone:
        """Apply the local steps before `gossip_step` to `store`."""

    def duration(self, run_s: float) -> float:
        """Return the time of the last local steps, if `run` has taken `run_s`."""
        return run_s

    def reach(self, mix: MixInput) -> list[float]:
        """Return how far an honest member can have moved each weight of each slot (`aggregation.weights.reach`)."""
        return [math.inf] * len(mix.slots)

    def before_steps(self, before: TrainerState) -> None:
        """Correct `before`, the copy of the state to which the trainer returns if `run` fails."""

    def restarted(self) -> None:
        """Forget the local steps that no piece has sent, because another model has replaced the local one."""

    def resume_otherwise(self) -> bool | None:
        """Load a checkpoint that does not fit the model's layout. Return whether one exists, or None to give up."""
        return None

    def saving(
        self, writer: CheckpointWriter, saved: SavedCheckpoint | None, *, is_new: bool
    ) -> SavedCheckpoint | None:
        """Save the source's state after a round, if a checkpoint `is_new`. Return the checkpoint to report."""
        del writer, is_new
        return saved

    def closed(self) -> None:
        """Save the source's state beside the checkpoint that `Trainer.close` has written."""
