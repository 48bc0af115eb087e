"""Tells a trainer that hangs from one that works slowly. Imports no torch."""

from collections.abc import Iterable
from typing import NamedTuple

import psutil

FACTOR = 10
FACTOR_IDLE = 2  # times the longest silence so far, while a trainer stops
BUSY_SHARE = 0.02  # of one processor; threads that only poll use less than 0.01
BUSY_BYTES_PER_S = 1000.0


class ResourceUsage(NamedTuple):
    """The total processor time and I/O of a process and its children."""

    cpu_s: float
    moved_bytes: int
    waits_for_disk: bool = False  # now

    def is_busy_since(self, before: ResourceUsage, seconds: float) -> bool:
        """Return whether the process has done more in `seconds` than an idle one would."""
        moved = self.moved_bytes - before.moved_bytes
        return (
            self.waits_for_disk
            or self.cpu_s - before.cpu_s >= BUSY_SHARE * seconds
            or moved >= BUSY_BYTES_PER_S * seconds
        )


def usage_of(pid: int, others: Iterable[psutil.Process] = ()) -> ResourceUsage:
    """Return the work of a process, its children and `others`. It is zero if all have ended."""
    cpu_s, moved, waits_for_disk = 0.0, 0, False
    for process in {*process_tree(pid), *others}:
        try:
            cpu_s += sum(process.cpu_times()[:4])  # includes children that have ended
            waits_for_disk |= process.status() == psutil.STATUS_DISK_SLEEP
            counters = process.io_counters() if hasattr(process, "io_counters") else None  # not on macOS
        except psutil.Error:
            continue
        if counters is not None:
            moved += counters.read_chars + counters.write_chars
    return ResourceUsage(cpu_s, moved, waits_for_disk)


def process_tree(pid: int) -> list[psutil.Process]:
    """Return a process and all its living descendants."""
    try:
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    except psutil.Error:
        return []


class SilenceTimeout:
    """Decides how long a trainer may be silent. It remembers silences across restarts.

        silent for `silence_s`, and idle       the trainer hangs
        silent for longer, but busy            it may continue for `FACTOR` times the longest silence so far

    A trainer is busy if it or a child computes, reads, writes or waits for a disk. So an hour's download can finish. An
    endless loop is killed eventually. The next process then gets more time, in case the work was legitimate.
    `event` and `advice` are logged whenever a busy trainer gets more time.
    """

    def __init__(self, silence_s: float, *, event: str = "trainer_silent", advice: str = "it may go on") -> None:
        self.silence_s = silence_s
        self.event, self.advice = event, advice
        self.longest_s = 0.0  # the longest silence that ended with a heartbeat
        self.num_waiting = 0  # processes of the trainer that wait for the daemon; meanwhile no silence counts
        self._ended_s = 0.0

    def note(self, silent_s: float) -> None:
        self.longest_s = max(self.longest_s, silent_s)

    def note_ended(self, silent_s: float) -> None:
        """Record that a busy process was killed after this silence."""
        self._ended_s = max(self._ended_s, silent_s)

    def to_end(self, silence_s: float) -> SilenceTimeout:
        """Return the limits for a trainer that should save and stop. Only the limit for an idle trainer differs.

        The trainer reads `Close` after its current step, and it may look idle while a GPU computes that step.
        """
        patience = SilenceTimeout(
            max(silence_s, FACTOR_IDLE * self.longest_s),
            event="stop_waits_for_the_trainer",
            advice="Ctrl-C again quits without saving",
        )
        patience.note(self.most_s / FACTOR)
        return patience

    @property
    def most_s(self) -> float:
        """How long a busy process may be silent."""
        return FACTOR * max(self.silence_s, self.longest_s, self._ended_s)
