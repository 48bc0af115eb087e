"""The requests for local steps in slices, and for the exchanges between the slices. Imports no torch.

    local steps      BeginSteps ─▶ ContinueSteps ─▶ ... ─▶ FinishSteps
    pairs            FreezeState ─▶ ComputeChange ─▶ (both devices commit) ─▶ ApplyChanges
    push-sum         SplitShares ─▶ (the daemon records the transfer) ─▶ ApplyHandovers
    public copies    UpdateCopy, in rounds that send differences

`at` is the time of continuous-time algorithms, in units of one round of local steps. It never decreases while a trainer
runs. A `Name` identifies an exchange.

A *change* is the effect of one exchange on the trainer's state. It is written to disk before the neighbour gets a
confirmation. Changes are numbered, and each checkpoint records the last one that it contains. So each change is applied
exactly once, even if the daemon or the trainer crashes.
"""

from pathlib import Path
from typing import Annotated

import msgspec

from aggregation.sites import Weighting
from peer.core.messages import Digest
from peer.evaluation.metrics import EvaluationResult
from peer.train.client.requests import (
    GradientHealth,
    OutgoingFile,
    SavedCheckpoint,
    TrainerAck,
    TrainerRequest,
)
from topology.registry import ComponentSpec

Name = Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z-]{1,160}$")]


class ComputedChange(msgspec.Struct, frozen=True, tag=True):
    """The file with the change. `path` is None if the trainer has restarted and lost the frozen copy."""

    path: Path | None


class StepsFinished(msgspec.Struct, frozen=True, tag=True):
    """The result of `FinishSteps`.

    `round` is the next round. The other fields are as in `SnapshotWritten` and `TrainerAck`.
    """

    round: int
    steps: int
    loss: float
    accuracy: float
    saved: SavedCheckpoint | None = None
    num_safe: int = 0
    own_accuracy: EvaluationResult | None = None
    learning_rate: float | None = None
    gradients: GradientHealth = GradientHealth()


class Evaluated(msgspec.Struct, frozen=True, tag=True):
    """The accuracy of the current model."""

    accuracy: float


class CopyUpdated(msgspec.Struct, frozen=True, tag=True):
    """A neighbour's updated public copy.

    The caller removes the file. It is invalid if `reason` is set (`SnapshotVerdict`).
    """

    path: Path
    sha256: bytes
    reason: str = ""


class ExchangeChange(msgspec.Struct, frozen=True, array_like=True):
    """The change of the exchange `name`, committed at time `at`. A device numbers its changes from 1."""

    number: int
    name: Name
    at: float = 0.0


class Handover(msgspec.Struct, frozen=True, array_like=True):
    """A change under push-sum. Shares are identified by their digests.

    The trainer first takes back the `returned` shares, then mixes all `taken` ones, then gives `num_given` away.
    """

    number: int
    at: float = 0.0
    returned: tuple[Digest, ...] = ()
    taken: tuple[Digest, ...] = ()
    num_given: int = 0


class BeginSteps(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Begin the local steps of `round` on a copy of the state at time `at`."""

    round: int
    at: float
    site: Weighting = Weighting()


class ContinueSteps(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Continue the local steps for `budget_s` seconds, and run at least one step."""

    budget_s: float


class FinishSteps(TrainerRequest[StepsFinished | TrainerAck], frozen=True, tag=True):
    """Add the result of the local steps to the state at time `at`. Write a checkpoint if one is due."""

    at: float


class FreezeState(TrainerRequest[OutgoingFile], frozen=True, tag=True):
    """Keep a copy of the state at time `at` under `name`, and write the message for the neighbour."""

    name: Name
    at: float


class ComputeChange(TrainerRequest[ComputedChange], frozen=True, tag=True):
    """Mix the neighbour's message into the frozen copy `name`, and write the resulting change.

    The caller syncs the file to disk, so that the trainer does not have to wait.
    """

    name: Name
    theirs: Path


class ApplyChanges(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Apply, in order, the changes that are not in the state yet."""

    changes: tuple[ExchangeChange, ...]


class SplitShares(TrainerRequest[OutgoingFile], frozen=True, tag=True):
    """Write the share that each of `count` receivers would get at time `at`.

    Only `ApplyHandovers` changes the state.
    """

    count: Annotated[int, msgspec.Meta(ge=1)]
    at: float


class ApplyHandovers(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Apply, in order, the handovers that are not in the state yet. `files` contains their shares."""

    changes: tuple[Handover, ...]
    files: dict[Digest, Path]


class Evaluate(TrainerRequest[Evaluated], frozen=True, tag=True):
    """Evaluate the current model."""


class NoteChurn(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Call the algorithm's `on_churn`, unless training has not begun."""


class Adapt(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Change the parameters of the algorithm, and keep its state."""

    algorithm: ComponentSpec


class KeepExchanges(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Delete the frozen copies and the changes of all exchanges except `names`."""

    names: tuple[Name, ...]


class UpdateCopy(TrainerRequest[CopyUpdated], frozen=True, tag=True):
    """Add the differences in `steps` to a neighbour's public copy `base`, and write the result under `name`.

    If `base` is None, the copy starts from the initial model. A copy that was received whole has no `steps`.
    """

    name: Name
    base: Path | None
    steps: tuple[Path, ...] = ()
