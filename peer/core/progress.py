"""Decides whether a device trains, slows down, or wants a version. It counts rounds, never seconds.

    each site    held-out loss of each round ─▶ mean of a block of rounds ─▶ `LossCurve`, which it publishes
    each device  the curves of all online sites ─▶ their mean, weighted as in the mix ─▶ rounds since its last record

A version is due when that mean has had no clear record for `patience` rounds. Under a robust rule, the median replaces
the mean. A table's network sends its held-out loss with the model (`aggregation.stages.best_model`), so its trainer
already knows these rounds. New data or members restart the count, but only for `MAX_POSTPONED` times the patience.

If no version can end the training, the detectors in `peer.core.rounds.early_stopping` space out the rounds instead.
A script ends its training itself, so they never delay it.
"""

import enum
import math
import statistics
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec

from peer.core.messages import Count
from peer.core.rounds.early_stopping import EarlyStopping, PlateauBackoff
from peer.core.sources import Source

MIN_GAIN = 0.002  # share of the loss; smaller gains can continue for days
BLOCKS = 5  # in one patience
MAX_BLOCKS = 12  # in a curve
MAX_POSTPONED = 4
MAX_LOSS = 1e30

Loss = Annotated[float, msgspec.Meta(ge=-MAX_LOSS, le=MAX_LOSS)]


class Verdict(enum.Enum):
    """What a device does next, and why."""

    TRAIN = enum.auto()
    SLOW_DOWN = enum.auto()  # the model does not improve, and no version will end the training
    VERSION_FLAT = enum.auto()  # the loss of all sites is flat
    VERSION_OVERDUE = enum.auto()  # data or members keep changing


class LossCurve(msgspec.Struct, frozen=True, array_like=True):
    """One site's held-out loss in `period`, which is a stamp of members, data, settings and the last version."""

    period: Annotated[bytes, Source.PUBLIC] = b""
    rounds: Annotated[Count, Source.PUBLIC] = 0  # that the site has seen in this period, up to the patience
    losses: Annotated[
        tuple[Loss, ...], msgspec.Meta(max_length=MAX_BLOCKS), Source.HELD_OUT
    ] = ()  # of its newest blocks
    postponed: Annotated[Count, Source.PUBLIC] = 0  # `rounds` of the earlier periods since the last version


class WeightedCurve(NamedTuple):
    """A site's losses, and its weight in the mix."""

    losses: Sequence[float]
    weight: float


def pooled_curve(curves: Sequence[WeightedCurve], *, is_robust: bool) -> list[float]:
    """Return the loss of all sites in the newest blocks. A shorter curve counts as constant before its start."""
    length = max((len(curve.losses) for curve in curves), default=0)
    padded = [[*[losses[0]] * (length - len(losses)), *losses] for losses, _ in curves]
    if is_robust and curves:
        level = statistics.median(losses[-1] for losses in padded)
        return [level + statistics.median(losses[i] - losses[-1] for losses in padded) for i in range(length)]
    return [sum(one.weight * losses[i] for one, losses in zip(curves, padded, strict=True)) for i in range(length)]


def blocks_since_record(losses: Sequence[float]) -> int:
    """Return the number of losses after the last one that was clearly the lowest so far."""
    lowest = math.inf
    since = 0
    for loss in losses:
        since += 1
        if loss + MIN_GAIN * abs(loss) < lowest:
            lowest = loss
            since = 0
    return since


class ProgressMonitor:
    """Judges the progress of one learning loop.

    `patience` is the number of rounds without progress that lead to a version, or 0 if something else ends the
    training. Without `backoff`, there are no pauses. `keeps_rate` means that a flat loss does not slow down a device
    that is alone either.
    """

    def __init__(self, patience: int = 0, backoff: PlateauBackoff | None = None, *, keeps_rate: bool = False) -> None:
        self.patience = patience
        self._keeps_rate = keeps_rate
        self.backoff = backoff
        self.alone = EarlyStopping()
        self.curve = LossCurve()
        self.is_measured = True
        self.num_rounds = 0  # that this loop has seen
        self.rounds_without = 0
        self._is_flat = False
        self.block_rounds = max(1, math.ceil(patience / BLOCKS))
        self._block: list[float] = []  # a loss for each round
        self._counted_by_trainer: int | None = None

    @property
    def verdict(self) -> Verdict:
        if not (self.patience and self.is_measured):
            return Verdict.SLOW_DOWN if self.backoff and self.backoff.rest_s else Verdict.TRAIN
        if self._is_flat:
            return Verdict.VERSION_FLAT
        is_overdue = self.curve.postponed + self.curve.rounds >= MAX_POSTPONED * self.patience
        return Verdict.VERSION_OVERDUE if is_overdue else Verdict.TRAIN

    @property
    def rest_s(self) -> float:
        """The time from the start of one round to the next, or 0 for the normal interval."""
        return self.backoff.rest_s if self.backoff and self.verdict is Verdict.SLOW_DOWN else 0.0

    @property
    def hurries_alone(self) -> bool:
        """Whether a device that is alone skips its deadlines. A version undoes any overfitting."""
        awaits_version = bool(self.patience and self.is_measured and self.verdict is Verdict.TRAIN)
        return self._keeps_rate or self.alone.improves or awaits_version

    def round_ended(self, metric: float | None, loss: float | None, rounds_without: int | None) -> None:
        """Record the figures by which rounds slow down, as in `PlateauBackoff.round_ended`."""
        if self.backoff is not None:
            self.backoff.round_ended(metric, loss, rounds_without)

    def note_new_data(self) -> None:
        """Return to the normal rate of rounds."""
        self.alone = EarlyStopping()
        if self.backoff is not None:
            self.backoff.reset()

    def begin(self, period: bytes, saved: LossCurve | None = None) -> None:
        """Start a period. `saved` is the curve that this site has published before a restart."""
        before = self.curve if self.curve.period or saved is None else saved
        self.curve = (
            before if before.period == period else LossCurve(period, postponed=before.postponed + before.rounds)
        )
        self.rounds_without = 0
        self._is_flat = False
        self._block.clear()

    def note_loss(self, num_rounds: int, loss: float | None, counted_by_trainer: int | None = None) -> None:
        """Record the local loss after further rounds. A trainer that keeps the best model gives its count instead."""
        self._counted_by_trainer = counted_by_trainer
        self.is_measured = loss is not None or counted_by_trainer is not None
        num_rounds = min(num_rounds, self.block_rounds)  # a device that catches up has not seen the other ones
        self.num_rounds += num_rounds
        losses = self.curve.losses
        if loss is not None and abs(loss) < MAX_LOSS:
            self._block += [loss] * num_rounds
        if len(self._block) >= self.block_rounds:
            losses = (*losses, statistics.fmean(self._block))[-MAX_BLOCKS:]
            self._block.clear()
        rounds = min(self.patience, self.curve.rounds + num_rounds)
        self.curve = msgspec.structs.replace(self.curve, rounds=rounds, losses=losses)

    def judge(self, curves: Sequence[WeightedCurve], *, is_robust: bool = False, is_only_site: bool = False) -> None:
        """Update the verdict from the curves of all online sites, the local one included.

        The only site of a swarm waits for one block, because more would overfit the model that newcomers start from.
        """
        needed = self.patience
        without = self._counted_by_trainer
        if without is None:
            without = self.block_rounds * blocks_since_record(pooled_curve(curves, is_robust=is_robust))
            needed = self.block_rounds if is_only_site else needed
        self.rounds_without = min(without, self.curve.rounds)
        self._is_flat = self.rounds_without >= needed
