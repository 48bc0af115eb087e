"""The requests that make and judge a version. Imports no torch.

    WriteModel ─▶ AdmitModel ─▶ MergeModels ─▶ EvaluateModel ─▶ RestoreModel

Their files have the plain model, whatever snapshots have. `Measure` and `CompareWithAlone` find a site's gain.
"""

from pathlib import Path

import msgspec

from peer.core.versions.metrics import Failure, Values
from peer.evaluation.metrics import Sums
from peer.status.device import GainStatus
from peer.status.site_figures import SiteFigures
from peer.train.client.requests import (
    Mixed,
    OutgoingFile,
    SnapshotVerdict,
    TrainerAck,
    TrainerRequest,
)


class SnapshotScore(msgspec.Struct, frozen=True):
    """The result of `Measure`. `sums` is None if the file is invalid, or if this trainer cannot measure it."""

    sums: Sums | None = None


class Measure(TrainerRequest[SnapshotScore], frozen=True, tag=True):
    """Check a snapshot, and evaluate it on the local held-out data. The local model is unchanged."""

    path: Path


class Gain(msgspec.Struct, frozen=True):
    """The result of `CompareWithAlone`. `found` is None if there are no rows to test on."""

    found: GainStatus | None = None
    is_pending: bool = False  # the models are still being trained, so ask again


class CompareWithAlone(TrainerRequest[Gain], frozen=True, tag=True):
    """Compare the mixed model of a table with scikit-learn's. The first request for a data set trains those."""

    wait_s: float | None = None  # the longest wait for that training, if the table is large


class WriteModel(TrainerRequest[OutgoingFile], frozen=True, tag=True):
    """Write the model of the last mix, or else the one in the admitted `snapshot`."""

    snapshot: Path | None = None


class AdmitModel(TrainerRequest[SnapshotVerdict], frozen=True, tag=True):
    """Check a member's model, as `CheckSnapshot` checks a snapshot."""

    path: Path


class MergeModels(TrainerRequest[OutgoingFile], frozen=True, tag=True):
    """Write the mean of admitted models, whose `weights` have the sum 1. With `is_robust`, write their median."""

    paths: tuple[Path, ...]
    weights: tuple[float, ...]
    is_robust: bool = False


class ModelFigures(msgspec.Struct, frozen=True):
    """The result of `EvaluateModel`. `figures` is None if the file is invalid."""

    figures: SiteFigures | None = None


class EvaluateModel(TrainerRequest[ModelFigures], frozen=True, tag=True):
    """Compute the figures that this site may publish. Sliced local steps are dropped.

    `is_brief` leaves out intervals, curves and the gain. `alone` is the snapshot that this device trained alone.
    """

    path: Path
    is_brief: bool = False
    alone: Path | None = None


class MeasuredVersion(msgspec.Struct, frozen=True):
    """The result of `MeasureVersion`."""

    validation: Values = ()
    test: Values = ()
    failure: Failure = ""
    rows: int = 0  # as in `SiteMetrics`


class MeasureVersion(TrainerRequest[MeasuredVersion], frozen=True, tag=True):
    """Call a script's `test` with an agreed model, and its `evaluate` if that has more than the signed score."""

    path: Path


class RestoreModel(TrainerRequest[Mixed], frozen=True, tag=True):
    """Replace the model, forget the method's state, and write a checkpoint. The round becomes at least `round`."""

    path: Path
    round: int


class RoundStart(msgspec.Struct, frozen=True):
    """The model from which a round's local steps begin, and then the last mean if the round has momentum."""

    files: tuple[OutgoingFile, ...]


class WriteRoundStart(TrainerRequest[RoundStart], frozen=True, tag=True):
    """Write the start of the open round."""


class TakeRoundStart(TrainerRequest[Mixed], frozen=True, tag=True):
    """Go on to the later `round` with the admitted files of a `RoundStart`, and write a checkpoint."""

    round: int
    iterate: Path
    mean: Path | None = None


class TakeStart(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Replace a script's random first weights with those in `path`, a file of `WriteModel`."""

    path: Path


class WriteHalfStart(TrainerRequest[OutgoingFile], frozen=True, tag=True):
    """Write a script's first weights in half precision. Its own stay exact."""


class StartTaken(msgspec.Struct, frozen=True):
    """The result of `TakeHalfStart`."""

    rounded: bytes  # a bit for each tensor that half precision rounds: the script has taken it from the file
    base: bytes  # as in `Mixed`


class TakeHalfStart(TrainerRequest[StartTaken], frozen=True, tag=True):
    """Replace a script's random tensors with those in `path`, a file of `WriteHalfStart`.

    The author of the file gets the `rounded` of the other members, because only they can tell its random tensors.
    """

    path: Path
    rounded: tuple[bytes, ...] = ()


class SetResult(TrainerRequest[TrainerAck], frozen=True, tag=True):
    """Let a script's last lines get the model in `path`, a file of `WriteModel`. The trainer's state is unchanged."""

    path: Path
