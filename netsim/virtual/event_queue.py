"""Virtual time in seconds, and seeded random numbers.

Events of the same instant run in the order of their planning, so a run depends only on its seed.
"""

import heapq
import math
import sys
from collections.abc import Callable
from typing import Any, Protocol

Action = Callable[..., None]
Owner = int | tuple[int, ...]
"""The peer or peers of an event. The event waits while any of them is frozen."""


class EventSource(Protocol):
    """A second source of events. They share one order with the queue's events, and count in `planned`."""

    def play(self, until: float) -> None:
        """Run the events before the queue's next event, up to `until`."""

    def __len__(self) -> int:
        """Return how many are left."""


class EventQueue:
    """A heap of events. `now` is the time of the running event."""

    __slots__ = ("_heap", "beside", "holds", "is_stopped", "now", "num_played", "planned")

    def __init__(self) -> None:
        self.now = 0.0
        self.num_played = 0
        self.is_stopped = False
        self.holds: Callable[[Owner, Action, tuple[Any, ...]], bool] | None = None
        """Called before each event. Returns True if it takes the event over and plans it again later."""
        self._heap: list[tuple[float, int, Owner, Action, tuple[Any, ...]]] = []
        self.planned = 0  # events so far
        self.beside: EventSource | None = None

    def at(self, time: float, action: Action, *args: Any, owner: Owner = ()) -> None:
        """Plan `action(*args)` for `time`. A time in the past counts as now."""
        self.planned += 1
        heapq.heappush(self._heap, (time if time > self.now else self.now, self.planned, owner, action, args))

    def after(self, delay_s: float, action: Action, *args: Any, owner: Owner = ()) -> None:
        self.at(self.now + delay_s, action, *args, owner=owner)

    def run(self, until: float = float("inf")) -> None:
        """Run until no event is left, `stop` is called, or the next event is later than `until`."""
        heap, pop = self._heap, heapq.heappop
        while not self.is_stopped:
            if self.beside is not None:
                self.beside.play(until)
            if not heap:
                self.now = until if len(self) else self.now
                return
            if heap[0][0] > until:
                self.now = until
                return
            self.now, _, owner, action, args = pop(heap)
            if self.holds is not None and self.holds(owner, action, args):
                continue
            self.num_played += 1
            action(*args)

    def stop(self) -> None:
        """End `run` after the running event."""
        self.is_stopped = True

    def next_at(self) -> tuple[float, int]:
        """Return the time and the sequence number of the next event, ignoring `beside`."""
        return self._heap[0][:2] if self._heap else (math.inf, sys.maxsize)

    def __len__(self) -> int:
        return len(self._heap) + (0 if self.beside is None else len(self.beside))
