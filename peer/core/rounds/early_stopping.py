"""When a device trains less or stops: because it is alone, or because the model no longer improves."""

import math
from collections import deque
from collections.abc import Sequence

ABSENCE_S = 600.0  # enough for a reboot or an upgrade
LONE_DEADLINE_S = 0.05  # of a round in which no neighbour can ever answer


class IsolationDetector:
    """Decides whether a device is alone, so that its rounds need not wait for the deadline.

    A device is alone if it has never known another member that trains, or if none has trained for `ABSENCE_S`. A
    shorter absence does not count, because that member's models would be too old to mix when it reconnects.

    `expects_others` means that the device knows of members at its start. They count as offline since `now`.
    """

    def __init__(self, now: float, *, expects_others: bool) -> None:
        self.alone_from = now + ABSENCE_S if expects_others else -math.inf  # infinite while another member trains

    def note(self, now: float, *, others_train: bool) -> None:
        """Record a change of the members."""
        if others_train:
            self.alone_from = math.inf
        elif self.alone_from == math.inf:
            self.alone_from = now + ABSENCE_S

    def is_alone(self, now: float) -> bool:
        return now >= self.alone_from


PATIENCE_ALONE = 5  # rounds
PATIENCE_SHORT = 30  # short rounds


class EarlyStopping:
    """Detects that the metric has had no new best value for `PATIENCE_ALONE` rounds."""

    def __init__(self) -> None:
        self._best = -math.inf
        self._num_without = 0

    def round_ended(self, value: float | None, rounds_without: int | None = None) -> None:
        """Record the metric after a round. None or NaN counts as no progress.

        `rounds_without` progress are known if the trainer keeps the best model. Its rounds are short.
        """
        if rounds_without is not None:
            self._num_without = 0 if rounds_without < PATIENCE_SHORT else self._num_without + 1
        elif value is not None and value > self._best + MIN_RISE:
            self._best, self._num_without = value, 0
        else:
            self._num_without += 1

    @property
    def improves(self) -> bool:
        return self._num_without < PATIENCE_ALONE


USUAL_PATIENCE = 200  # rounds without progress, if the settings give no number
TREND_SIGMAS = 3.0  # standard errors by which a trend must rise
MIN_RISE = 0.0005  # 0.05 percentage points
EARLY_PHASE_FACTOR = 5  # for this multiple of the patience, a falling loss counts as progress
MIN_FIGURES = 15  # needed for a trend (members share a figure once a minute, which may be many rounds)


class PlateauDetector:
    """Detects whether the swarm's shared metric still improves.

    Progress means that a line fitted to the last `patience` rounds rises clearly above the noise. So one lucky value
    neither proves nor hides progress. More patience reveals slower progress.
    """

    def __init__(self, patience: int) -> None:
        self._patience = patience or USUAL_PATIENCE
        self._values: deque[tuple[int, float]] = deque()
        self._flat_since: int | None = None
        self._began: int | None = None

    def note(self, round: int, value: float, jump: float = 0.0) -> None:
        """Record a value that was measured after `round`. It replaces values of that round and later ones.

        `jump` is the part of the change that is due to a different set of members, and so is not progress.
        """
        if jump:
            self._values = deque((earlier, value + jump) for earlier, value in self._values)
        values = self._values
        while values and values[-1][0] >= round:
            values.pop()
        values.append((round, value))
        self._began = round if self._began is None else min(self._began, round)
        while len(values) > MIN_FIGURES and values[1][0] <= round - self._patience:
            values.popleft()
        is_known = len(values) >= MIN_FIGURES and values[0][0] <= round - self._patience
        if not is_known or rises([value for _, value in values], MIN_RISE):
            self._flat_since = None
        elif self._flat_since is None:
            self._flat_since = values[0][0]

    def restart(self) -> None:
        """Discard all values, after a change of members, data or settings."""
        self._values.clear()
        self._flat_since = self._began = None

    @property
    def is_measured(self) -> bool:
        return bool(self._values)

    @property
    def is_early(self) -> bool:
        """Whether few rounds have passed since the last change of members, data or settings."""
        return self._began is None or self._values[-1][0] - self._began < EARLY_PHASE_FACTOR * self._patience

    @property
    def rounds_without(self) -> int:
        """The number of rounds without progress. It is 0 while the metric rises or has too few values."""
        return 0 if self._flat_since is None else self._values[-1][0] - self._flat_since


def rises(values: Sequence[float], least: float) -> bool:
    """Return whether the least-squares line rises significantly, and by more than `least` in total."""
    number = len(values)
    if number < 3:
        return False
    mean, middle = math.fsum(values) / number, (number - 1) / 2
    times = range(number)
    spread = number * (number * number - 1) / 12  # sum of squared deviations of the times
    slope = sum((time - middle) * value for time, value in zip(times, values, strict=True)) / spread
    rest = sum((value - mean - slope * (time - middle)) ** 2 for time, value in zip(times, values, strict=True))
    noise = math.sqrt(rest / (number - 2) / spread)
    return slope * number > least and slope > TREND_SIGMAS * noise


GROWTH = 1.5
MIN_LOSS = 0.001  # share of the highest loss, because smaller gains continue for days while the model overfits
MIN_PAUSE_S = 1.0  # the first pause if rounds have no interval


class PlateauBackoff:
    """Spaces out the rounds once the model stops improving, to save power, traffic and disk.

    After `patience` rounds without progress, each pause is `GROWTH` times the last, up to `max_s`. Progress or a change
    of members, data or settings ends the pauses. A device that begins a round wakes its neighbours
    (`peer.learning.parts.pause`), so the swarm stays in step. This is the Trickle timer of RFC 6206, applied to
    rounds.

    The `common` metric decides, so all devices agree. Early on, a falling local loss also counts, because it shows slow
    learning long before the accuracy does. Later it shows only overfitting. Without a common metric, the local accuracy
    and loss decide.

    `is_private` means that the pauses must not reveal how good the model is on this device's data.
    """

    def __init__(
        self,
        *,
        patience: int,
        interval_s: float,
        max_s: float,
        common: PlateauDetector | None = None,
        is_private: bool = False,
    ) -> None:
        self.is_private = is_private
        self._common = common
        self._interval_s, self._max_s = interval_s, max_s
        self._accuracies: deque[float] = deque(maxlen=patience)
        self._losses: deque[float] = deque(maxlen=patience)
        self._patience = patience
        self._num_rounds = 0  # since the last change
        self._scale = 0.0  # of the loss
        self.rest_s = 0.0  # from the start of one round to the next, or 0 for the normal interval

    def round_ended(self, accuracy: float | None, loss: float | None, rounds_without: int | None = None) -> None:
        """Record the metrics of a round. None or NaN means unknown.

        If the trainer keeps the best model, its `rounds_without` progress decide. They already cover all sites.
        """
        self._num_rounds += 1
        _note(self._accuracies, accuracy)
        _note(self._losses, None if loss is None else -loss)
        if self._losses:  # for a classifier the scale is at least 1, even if all losses here were smaller
            self._scale = max(self._scale, -self._losses[-1], 1.0 if self._accuracies else 0.0)
        if self._is_better() if rounds_without is None else min(rounds_without, self._num_rounds) < self._patience:
            self.rest_s = 0.0
        else:
            longer_s = GROWTH * max(self.rest_s, self._interval_s, MIN_PAUSE_S)
            self.rest_s = min(self._max_s, longer_s)

    def _is_better(self) -> bool:
        """Return whether the model improves, or there are too few values to know."""
        loss_falls = rises(self._losses, MIN_LOSS * self._scale)
        if self._common is not None and self._common.is_measured:
            return not self._common.rounds_without or (loss_falls and self._common.is_early)
        is_known = self._patience in (len(self._accuracies), len(self._losses))
        return not is_known or rises(self._accuracies, MIN_RISE) or loss_falls

    def reset(self) -> None:
        """End the pauses and start measuring again, because something has changed."""
        if self._common is not None:
            self._common.restart()
        self._accuracies.clear()
        self._losses.clear()
        self._num_rounds = 0
        self.rest_s = 0.0


def _note(values: deque[float], value: float | None) -> None:
    if value is not None and math.isfinite(value):
        values.append(value)
