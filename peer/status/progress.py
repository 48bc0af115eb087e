"""How far a site is in its training, and its curves. The sites of a job send these to each other and the submitter."""

import statistics
from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated

import msgspec

from peer.core.messages import Count, PeerId, Word
from peer.core.sources import Source
from peer.evaluation.metrics import format_metric

MAX_POINTS = 500
MAX_VALUE = 1e30
NUM_ADVANCES = 30  # the newest ones, from which the remaining time is estimated
BREAK = 5  # an advance that takes this many times as long as the median one had a pause or an outage

Value = Annotated[float, msgspec.Meta(ge=-MAX_VALUE, le=MAX_VALUE)]
Amount = Annotated[float, msgspec.Meta(ge=0, le=MAX_VALUE)]


class Progress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A site's newest figures. None: unknown, or the site must not send it. A total of 0 is unknown."""

    round: Annotated[Count, Source.PUBLIC] = 0
    total_rounds: Annotated[Count, Source.PUBLIC] = 0
    epoch: Annotated[Amount | None, Source.SIZE] = None  # with the round, it shows the steps of an epoch
    total_epochs: Annotated[Amount, Source.SIZE] = 0.0
    remaining_s: Annotated[Amount | None, Source.SPEED] = None
    loss: Annotated[Value | None, Source.TRAINING_ERROR] = None
    metric: Annotated[Word, Source.PUBLIC] = ""
    score: Annotated[Value | None, Source.HELD_OUT_SCORE] = None

    @property
    def share_done(self) -> float | None:
        """The part of the training that is over, 0..1. The first of both totals ends it."""
        pairs = ((self.round, self.total_rounds), (self.epoch or 0.0, self.total_epochs))
        return max((min(1.0, done / total) for done, total in pairs if total), default=None)

    @property
    def _epoch_in_words(self) -> str:
        if self.epoch is None:
            return ""
        return f"epoch {_tenths(self.epoch)}" + f" of {_tenths(self.total_epochs)}" * bool(self.total_epochs)

    @property
    def _time_in_words(self) -> str:
        if not self.remaining_s:
            return ""
        if self.remaining_s < 60:
            return "less than a minute left"
        minutes = round(self.remaining_s / 60)
        return f"about {minutes} min left" if minutes < 120 else f"about {minutes / 60:,.0f} h left"

    @property
    def outlook(self) -> str:
        """The epoch and the remaining time in words, as far as they are known."""
        return ", ".join(filter(None, [self._epoch_in_words, self._time_in_words]))

    def in_words(self) -> str:
        rounds = f"round {self.round:,}" + f" of {self.total_rounds:,}" * bool(self.total_rounds)
        parts = [
            rounds if self.total_rounds or self.epoch is None else "",
            self._epoch_in_words,
            "" if self.loss is None else f"loss {self.loss:.3g}",
            "" if self.score is None else f"{self.metric} {format_metric(self.metric, self.score)}",
            self._time_in_words,
        ]
        return ", ".join(filter(None, parts))


class CurvePoint(msgspec.Struct, frozen=True, array_like=True):
    """A site's figures after one round."""

    round: Count
    at_s: Annotated[int, msgspec.Meta(ge=0, le=2**40)]  # Unix time
    loss: Value | None = None
    score: Value | None = None


class SiteProgress(msgspec.Struct, frozen=True, array_like=True):
    """All that is known about one site's training."""

    newest: Progress = Progress()
    curve: Annotated[tuple[CurvePoint, ...], msgspec.Meta(max_length=MAX_POINTS)] = ()
    is_final: bool = False  # the job has ended at that site

    @property
    def last_round(self) -> int:
        return self.curve[-1].round if self.curve else 0

    def since(self, round: int) -> SiteProgress:
        """Return it without the points before `round`. The last one stays, because a site can go back."""
        first = min(round, self.last_round)
        return msgspec.structs.replace(self, curve=tuple(point for point in self.curve if point.round >= first))

    def followed_by(self, news: SiteProgress) -> SiteProgress:
        """Return `news`, with the points of this curve in all other rounds."""
        by_round = {point.round: point for point in (*self.curve, *news.curve)}
        return msgspec.structs.replace(news, curve=thinned([by_round[round] for round in sorted(by_round)]))


class JobProgress(msgspec.Struct, frozen=True, array_like=True):
    """The progress of a job's sites, as far as this device has it."""

    sites: dict[PeerId, SiteProgress] = {}


class TimeLeft:
    """Estimates the remaining time of a training from its newest advances."""

    def __init__(self) -> None:
        self._marks: deque[tuple[float, float]] = deque(maxlen=NUM_ADVANCES + 1)  # times, with the share that was done

    def note(self, share_done: float | None, now: float) -> None:
        """Call this regularly."""
        if self._marks and (share_done or 0.0) < self._marks[-1][1]:  # it has gone back, or has begun a further phase
            self._marks.clear()
        if share_done and not (self._marks and share_done == self._marks[-1][1]):
            self._marks.append((now, share_done))

    @property
    def seconds(self) -> float | None:
        """The time from the last advance to the end, or None before two advances."""
        advances = [(end - start, after - before) for (start, before), (end, after) in pairwise(self._marks)]
        if not advances:
            return None
        longest_s = BREAK * statistics.median_low(took_s for took_s, _ in advances)
        durations, shares = zip(*(one for one in advances if one[0] <= longest_s), strict=True)
        seconds: float = (1 - self._marks[-1][1]) * sum(durations) / sum(shares)
        return seconds


def thinned(points: Sequence[CurvePoint]) -> tuple[CurvePoint, ...]:
    """Return at most `MAX_POINTS`, evenly spread over the rounds. The first and the last one stay."""
    if len(points) <= MAX_POINTS:
        return tuple(points)
    gap = 2 ** (points[-1].round // (MAX_POINTS - 1)).bit_length()  # a later call then keeps the same rounds
    by_place = {point.round // gap: point for point in points[1:]}
    return (points[0], *by_place.values())


def sendable(value: float | None) -> float | None:
    """Return None for a value that is not finite, or too large to draw."""
    return value if value is not None and abs(value) <= MAX_VALUE else None


def _tenths(number: float) -> str:
    return f"{number:,.1f}".removesuffix(".0")
