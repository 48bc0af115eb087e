"""Time for cores: retry backoff, a heap of timers, time in units of rounds, and a hybrid logical clock."""

from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import Protocol

_MAX_EXPONENT = 62  # keeps 2**k finite after any number of attempts


class UniformSource(Protocol):
    """The only method of `random.Random` that the cores use."""

    def uniform(self, a: float, b: float, /) -> float:
        """Return a number drawn uniformly from [a, b]."""


@dataclass(frozen=True)
class Backoff:
    """Exponential backoff with equal jitter [Brooker 2015, "Exponential Backoff and Jitter"].

        delay(k) = d/2 + U(0, d/2),   d = min(cap, base · 2^k)

    The fixed half protects a failing peer from rapid retries. The random half spreads the retries of many peers.
    """

    base_s: float
    cap_s: float

    def delay(self, attempt: int, rng: UniformSource) -> float:
        """Return the seconds to wait after consecutive failure number `attempt`, counted from 0."""
        half = self.base_s * 2.0 ** (attempt if attempt < _MAX_EXPONENT else _MAX_EXPONENT) / 2
        if half > self.cap_s / 2:
            half = self.cap_s / 2
        return half + rng.uniform(0.0, half)


ROOM = 16  # a heap of this size is never cleaned


class Timed(Protocol):
    """An object with a due time in seconds, or None. It must hash by identity."""

    timer: float | None


type HeapEntry[T: Timed] = tuple[float, int, T]  # due time, sequence number, object
type Heap[T: Timed] = list[HeapEntry[T]]


class Timers[T: Timed]:
    """A heap of timers with lazy deletion. Timers with equal times expire in a deterministic order.

    An entry is stale if its time differs from its object's `timer`. So `timer = None` cancels a timer, and `set`
    replaces it. Stale entries are skipped at the top of the heap, and removed when the heap has doubled.
    """

    __slots__ = ("_num_set", "_room", "heap")

    def __init__(self) -> None:
        self.heap: Heap[T] = []  # the top entry may be stale
        self._num_set = 0
        self._room = ROOM

    def set(self, timed: T, when: float) -> None:
        timed.timer = when
        self._num_set += 1
        heap = self.heap
        heappush(heap, (when, self._num_set, timed))
        if len(heap) > self._room:
            self._clean()

    def due(self, now: float) -> list[T]:
        """Return the objects that are due, earliest first, and clear their timers."""
        heap = self.heap
        ready: list[T] = []
        while heap and heap[0][0] <= now:
            when, _, timed = heappop(heap)
            if timed.timer == when:
                timed.timer = None
                ready.append(timed)
        return ready

    def _clean(self) -> None:
        """Remove stale entries. The heap may then double, so the amortized cost per timer is O(1)."""
        valid = {timed: (when, place, timed) for when, place, timed in self.heap if timed.timer == when}
        self.heap[:] = valid.values()  # in place, because callers keep a reference
        heapify(self.heap)
        self._room = max(ROOM, 2 * len(self.heap))


AGREE_UNITS = 10  # a device keeps exchanging for this long after its last local steps
SHARE = 0.5  # weight of the newest duration in the estimate, as in the authors' code of A²CiD²


class UnitTime:
    """The clock of continuous-time algorithms. One unit is the duration of a round of local steps.

    The clock starts at `begin`, and `unit_s` is the first estimate of a unit. A new estimate affects only the future.
    """

    def __init__(self, begin: float, unit_s: float) -> None:
        self.unit_s = unit_s
        self._since = begin
        self._at = 0.0

    def at(self, now: float) -> float:
        """Return the units that have passed at `now`, or 0 before the start."""
        return max(0.0, self._at + (now - self._since) / self.unit_s)

    def when(self, at: float) -> float:
        """Estimate the time at which `at` units will have passed."""
        return self._since + (at - self._at) * self.unit_s

    def measured(self, duration_s: float, now: float) -> None:
        """Update the estimate with the duration of a round of local steps."""
        self._at, self._since = self.at(now), now
        self.unit_s = (1 - SHARE) * self.unit_s + SHARE * max(duration_s, 1e-3)
