"""A clock that goes only while there is nothing to do.

Over real sockets within one process everything that is on its way arrives at once, so that whoever still waits then
waits for a deadline. Counting only such time makes short deadlines safe on a machine of any speed: they fire when a
remote is silent, and never because this process did not get to run. And as nobody is kept waiting, it may go faster.

`tests/conftest.py` gives it to all asynchronous tests but those that bring a clock of their own, and those marked
`processes`: other processes are busy where we cannot see it.
"""

import time
from collections.abc import Awaitable, Callable, Sequence

import trio
from trio.abc import Clock, Instrument

LONGEST_SLEEP_S = 0.01
"""Real seconds. A sleep counts for no more than it was meant to take: being kept from running adds 10 ms at most."""


class IdleClock(Clock):
    """Counts the seconds in which trio slept, `rate` times; while a thread works for it, hardly at all."""

    def __init__(self, rate: float = 4.0) -> None:
        self._rate = rate
        self._now = 1000.0
        self._asleep_since: float | None = None
        self._sleep_s = 0.0
        self._pace = rate

    def start_clock(self) -> None:
        """Nothing to do: it starts standing."""

    def current_time(self) -> float:
        """Return the time; trio asks first thing after each sleep."""
        if self._asleep_since is not None:
            slept_s = min(time.perf_counter() - self._asleep_since, self._sleep_s)
            self._asleep_since = None
            self._now += slept_s * self._pace
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return for how many real seconds to sleep; trio asks when no task can run, and then sleeps."""
        is_idle = trio.to_thread.current_default_thread_limiter().borrowed_tokens == 0
        self._pace = self._rate if is_idle else 1 / self._rate  # a thread may itself wait for a task that sleeps
        self._sleep_s = min(max(0.0, deadline - self._now) / self._pace, LONGEST_SLEEP_S)
        self._asleep_since = time.perf_counter()
        return self._sleep_s


def run[T](
    main: Callable[[], Awaitable[T]], *, clock: Clock | None = None, instruments: Sequence[Instrument] = ()
) -> T:
    """Run as `trio.run` does, by an `IdleClock` where the test has no clock of its own."""
    return trio.run(main, clock=clock or IdleClock(), instruments=instruments)
