"""The interface between daemon and trainer: the requests of a round, their answers, and the `Executor`.

    Train ─▶ CheckSnapshot, for each received model ─▶ Mix ─▶ Train ─▶ ...

The files `*_requests.py` beside this one have the requests of other protocols and features. To add a request, define a
struct, and return its handler from the `handlers` of a trainer's part. The handler gets the fields as arguments.

Models are passed as files, never as bytes. Any request may raise `peer.errors.StoreError` if a write fails, and the
trainer remains usable after that. The daemon imports this module, so it must not import torch.

`site` is how this site counts beside the others (`aggregation.sites`). Each `round` counts gossip steps. It keeps that
name, because a script's process may have another release than its daemon.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol, get_args

import msgspec

from aggregation.features import Features
from aggregation.sites import Weighting
from peer.core.layouts import ModelLayout
from peer.core.messages import Digest, Manifest, PeerId, Plateau
from peer.core.rounds.influence import ModelChange, ModelWeight
from peer.core.rounds.snapshots import Summand
from peer.evaluation.metrics import EvaluationResult
from peer.status.device import DataStatus, PrivacyStatus


class TrainerRequest[A](msgspec.Struct, frozen=True, tag=True):
    """Base class of all requests. `A` is the type of the answer."""

    @classmethod
    def answer_type(cls) -> Any:
        return get_args(cls.__orig_bases__[0])[0]  # type: ignore[attr-defined]  # every generic class has them


AnyRequest = TrainerRequest[Any]
Handlers = dict[type[AnyRequest], Callable[..., Any]]  # the handler for each type of request


class SavedCheckpoint(msgspec.Struct, frozen=True):
    """The newest checkpoint on disk. It was taken at the start of `round`."""

    round: int
    error: str = ""  # why a later checkpoint could not be written, such as a full disk
    age_s: float = 0.0


class DifferenceFile(msgspec.Struct, frozen=True):
    """A file with the latest update of a public copy. The next difference overwrites it."""

    path: Path
    size_bytes: int
    base: Digest  # SHA-256 of the copy before the update
    state: Digest  # and after it


class ChangeFile(msgspec.Struct, frozen=True):
    """A file that gives a snapshot's values to a receiver with the same `base`. The next one takes its name."""

    path: Path
    size_bytes: int
    base: Digest
    chunks: bytes = b""  # the concatenated SHA-256 of each chunk


class GradientHealth(msgspec.Struct, frozen=True):
    """Signs of a mistake in a site's data."""

    scale: float | None = None  # the root of the mean squared gradient, rounded to a power of 2
    has_nan: bool = False  # recent local steps were undone


class SnapshotWritten(msgspec.Struct, frozen=True):
    """A snapshot file that the trainer has written."""

    path: Path
    sha256: Digest  # of `chunks`; the daemon stores the file under this name
    size_bytes: int
    steps: int
    loss: float
    accuracy: float  # of the model in the file, so after `Train` it is the accuracy before mixing
    chunks: bytes = b""  # the SHA-256 of each chunk of the file, concatenated
    saved: SavedCheckpoint | None = None  # None: no checkpoint was due since the previous answer
    difference: DifferenceFile | None = None  # set if the swarm sends differences; `path` is then the public copy
    change: ChangeFile | None = None  # set if the snapshot can be sent as a change
    own_accuracy: EvaluationResult | None = None  # on local held-out data, if there is any
    privacy: PrivacyStatus | None = None
    is_alone: bool = False  # the model has learned only from this device's data, and other members can `Measure` it
    learning_rate: float | None = None  # of the last local steps; None: unknown
    script_rate: float | None = None  # that of a script's optimizer after this round's steps, for the other sites
    plateaus: tuple[Plateau, ...] = ()  # of a script's schedulers that follow `swarm.score`, for the other sites
    gradients: GradientHealth = GradientHealth()
    samples: int | None = None  # the weight of a Flower client's model in this round; 0 if the client has failed
    features: Features | None = None  # of the next mix
    vetoes_momentum: bool = False  # for all members
    steps_s: float | None = None  # the time of the local steps of this request; None: unknown
    saving_s: float = 0.0  # the time that this request has waited for a checkpoint
    repeats_accuracy: bool = False  # `accuracy` was not measured on this round's model before mixing
    deferred: bytes = b""  # if set, there is no file yet, and `Executor.write_whole(deferred)` writes it


class SnapshotVerdict(msgspec.Struct, frozen=True):
    """The result of `CheckSnapshot`. `reason` is empty for a valid model. Otherwise `Node.punish` judges the sender.

    Reasons: `bad_file`, `wrong_shape`, `not_finite`, `norm_too_large`, `negative_variance`, `bad_weight`.
    """

    reason: str = ""


class Slot(msgspec.Struct, frozen=True):
    """A neighbour's admitted snapshot, as an input of `Mix`."""

    path: Path
    manifest: Manifest
    age_rounds: int
    summand: Summand | None = None

    @property
    def is_sum(self) -> bool:
        """Whether it contains other models than its author's."""
        return self.summand is not None and self.summand.hop > 0


class LabelSuspects(msgspec.Struct, frozen=True):
    """Devices whose labels may be wrong, judged by how well the neighbours' models predict the local labels."""

    own: bool = False
    members: tuple[PeerId, ...] = ()
    classes: tuple[str, ...] = ()  # two classes that may be swapped


class Mixed(msgspec.Struct, frozen=True):
    """The result of `Mix`.

    A due checkpoint is written during the next local steps, and `SnapshotWritten` reports it.
    """

    round: int  # the round that starts now
    num_mixed: int
    accuracy: float
    disagreement: float  # mean over slots of ||v_j - x|| / ||x||
    saved: SavedCheckpoint | None = None
    heard_enough: bool = True  # False: too few models for the mixing rule's guarantee, so the local model was kept
    own_accuracy: EvaluationResult | None = None
    standings: dict[PeerId, float] = {}  # scores of the mixed neighbours, 0..1 (`contribution.ledger`)
    label_doubts: LabelSuspects = LabelSuspects()
    weights: dict[PeerId, ModelWeight] = {}  # of the models that the mixing rule has seen
    rounds_without_progress: int | None = None  # by the held-out loss of all sites; None: no best model is kept
    base: bytes = b""  # names the model from which the next local steps start, if the swarm sends changes
    outliers: dict[PeerId, ModelChange] = {}  # how far each single model is from being one; sums are not listed
    saving_s: float = 0.0  # as in `SnapshotWritten`
    neighbours_to_protect: int = 0  # as in `Mixer`


class Train(TrainerRequest[SnapshotWritten], frozen=True, tag=True):
    """Run the local steps of `round` and write a snapshot. If the write fails, the model keeps the steps."""

    round: int
    site: Weighting = Weighting()


class CheckSnapshot(TrainerRequest[SnapshotVerdict], frozen=True, tag=True):
    """Check the format, shape, finiteness and norm of a received file. The daemon has verified its hash."""

    path: Path
    manifest: Manifest | None = None  # the author's description of the file, if the protocol sends one


class Mix(TrainerRequest[Mixed], frozen=True, tag=True):
    """Mix `slots` into the local model, and start `next_round`. `degree` is the degree that this device published.

    With `has_more_hops`, the round continues, and the next `Train` only writes the sum so far.
    If `next_round` skips rounds, `slots` replace the local model, unless the device `keeps_model`.
    """

    round: int
    next_round: int
    degree: int
    slots: tuple[Slot, ...] = ()
    site: Weighting = Weighting()
    has_more_hops: bool = False
    keeps_model: bool = False


class Adopt(TrainerRequest[Mixed], frozen=True, tag=True):
    """Replace the model with an admitted snapshot, and start `round`.

    This is allowed only before the first local step or after the last round.
    """

    path: Path
    round: int


class TrainFrom(TrainerRequest[SnapshotWritten], frozen=True, tag=True):
    """Replace the model with an admitted snapshot, then do the same as `Train`. Sampled members use this.

    If the request is cancelled, its local steps are undone and the next request starts at once.
    """

    path: Path
    round: int
    site: Weighting = Weighting()


class AverageModels(TrainerRequest[SnapshotWritten], frozen=True, tag=True):
    """Write the mean of admitted snapshots. The local model is unchanged, and `loss` has no meaning."""

    paths: tuple[Path, ...]
    weights: tuple[float, ...] = ()  # with sum 1; empty: the same for all


class WriteSnapshot(TrainerRequest[SnapshotWritten], frozen=True, tag=True):
    """Write a snapshot of the current model without training. `loss` is that of the last local steps."""


class TrainerAck(msgspec.Struct, frozen=True, tag=True):
    """The trainer's status after a request that has no other result."""

    is_done: bool = True  # the local steps that were begun have finished
    num_safe: int = 0  # changes up to this number are in the two newest checkpoints, so the daemon can forget them
    is_known: bool = True  # False: the trainer has restarted and lost the local steps or the frozen copy


class OutgoingFile(msgspec.Struct, frozen=True, tag=True):
    """A file to send to neighbours. The caller removes it. `chunks` is as in `SnapshotWritten`."""

    path: Path
    size_bytes: int
    chunks: bytes = b""


class Save(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Write a checkpoint now, unless the newest one is up to date. Unfinished sliced local steps are dropped."""


class TrainerOpened(msgspec.Struct, frozen=True):
    """The result of `Executor.open`. The model is at the start of `round`: 0, or the round of the checkpoint."""

    space: Digest  # hash of the ParamSpace
    width: int  # D, the number of exchanged parameters
    model_bytes: int  # size of a snapshot file, and so the most that a neighbour may send
    samples: int  # in the local training set
    round: int
    steps: int  # local steps so far, including those before a restart
    device: str
    resumed: bool  # the model is not the initial one: it is from a checkpoint, or from another member
    accuracy: float
    is_whole: bool = True  # a snapshot contains the whole model, so a new member can start from one
    initial: bytes = b""  # SHA-256 of the initial public copy, if the swarm sends differences
    base: bytes = b""  # as in `Mixed`
    own_accuracy: EvaluationResult | None = None  # on local held-out data, if there is any
    has_common_test: bool = True  # `accuracy` in all answers is on the common test set; False: on held-out data
    privacy: PrivacyStatus | None = None  # None: the swarm adds no privacy noise
    saved: SavedCheckpoint | None = None  # the checkpoint that the trainer resumed from
    metric: str = "accuracy"  # name of the metric in all `accuracy` fields
    data: DataStatus | None = None
    layout: ModelLayout | None = None  # to compare with that of a member
    has_heartbeats: bool = True  # during the local steps; False: they are one call of a Flower client
    needs_start: bool = False  # a script has drawn its first weights itself, and answers `TakeStart`
    has_half_start: bool = False  # it answers `WriteHalfStart` and `TakeHalfStart` instead
    features: Features | None = None
    vetoes_momentum: bool = False  # as in `SnapshotWritten`
    num_pieces: int = 1  # above 1: each round sends one of them, and `BeginSteps` may start the next round's steps
    has_metrics: bool = False  # a script has more metrics than its score, and answers `MeasureVersion`
    only_measures: bool = False  # a script takes no step


class Executor(Protocol):
    """Runs one device's trainer, one call at a time. Any call may raise `peer.errors.TrainerError`.

    After a `TrainerError`, the caller waits and calls `open` again, which resumes from the newest valid checkpoint.
    The daemon uses `peer.train.client.process.ProcessExecutor`. Tests use
    `tests.doubles.inline_executor.InlineExecutor`.
    """

    def configure(self, changes: Mapping[str, Any]) -> None:
        """Change fields of `peer.train.client.settings.TrainConfig`. They take effect at the next `open`."""

    async def open(self) -> TrainerOpened:
        """Load the task, the data and the newest valid checkpoint. Without a checkpoint, use the initial model.

        A trainer that is already open switches to the new settings if `peer.train.client.settings.can_reconfigure`
        allows it. Otherwise it saves a checkpoint and reopens.
        """

    async def do[A](self, request: TrainerRequest[A]) -> A:
        """Run `request` and return its answer. May raise `peer.errors.StoreError`."""

    async def write_whole(self, snapshot: Digest) -> OutgoingFile:
        """Return the file of a deferred snapshot, which the trainer removes. It need not wait for other calls.

        Raises `peer.errors.StoreError`, also if the trainer no longer has the snapshot.
        """

    def hurry(self) -> None:
        """End the current or the next `ContinueSteps` early, because an exchange is waiting."""

    async def over(self) -> None:
        """Let a training script leave its loop after the last round, and log its output. Other calls may overlap."""

    async def aclose(self) -> None:
        """Save a checkpoint and stop the trainer. A second call does nothing."""
