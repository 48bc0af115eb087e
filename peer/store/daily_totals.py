"""What a device has computed, sent and written today."""

import datetime
from collections.abc import Iterable
from pathlib import Path

import msgspec
import psutil


class DailyTotals(msgspec.Struct, frozen=True, kw_only=True):
    """This device's totals since local midnight. None means that the system does not report a value."""

    date: str  # 2026-12-22, by the clock of the device
    received_bytes: int = 0
    sent_bytes: int = 0
    written_bytes: int | None = None  # to disks, by daemon and trainer
    computed_s: float = 0.0  # processor time of daemon and trainer


class ProcessTotals(msgspec.Struct, frozen=True):
    """A process's totals since its start."""

    written_bytes: int | None = None
    computed_s: float = 0.0


def counts_of(pid: int) -> ProcessTotals:
    """Return a process's totals, or zeros if it has exited."""
    try:
        process = psutil.Process(pid)
        times = process.cpu_times()
        computed_s = times.user + times.system
        return ProcessTotals(_written_bytes(process), computed_s)
    except psutil.Error, OSError:
        return ProcessTotals()


def _written_bytes(process: psutil.Process) -> int | None:
    """Return the bytes written. On Linux, this excludes data that was deleted before it reached the disk."""
    if (counts := Path(f"/proc/{process.pid}/io")).exists():
        lines = counts.read_text().splitlines()
        counted = {name: int(value) for name, value in (line.split(": ") for line in lines)}
        return max(0, counted["write_bytes"] - counted["cancelled_write_bytes"])
    return process.io_counters().write_bytes if hasattr(process, "io_counters") else None


class DailyCounter:
    """Builds daily totals from counters that restart at zero with each process.

    `day` has the totals from before the daemon's start. `before` has the counts of processes that already run.
    """

    def __init__(self, day: DailyTotals | None, before: dict[int, ProcessTotals]) -> None:
        self._day = day
        self._before = before
        self._moved = (0, 0)

    def add(
        self, now_s: float, received_bytes: int, sent_bytes: int, processes: Iterable[tuple[int, ProcessTotals]]
    ) -> DailyTotals:
        """Take the counters as of `now_s` (Unix time); return the sums of this day."""
        date = datetime.datetime.fromtimestamp(now_s).astimezone().date().isoformat()
        day = self._day if self._day is not None and self._day.date == date else DailyTotals(date=date)
        written, computed_s = day.written_bytes, day.computed_s
        current = dict(processes)
        for pid, counts in current.items():
            before = self._before.get(pid, ProcessTotals())
            if counts.written_bytes is not None:
                written = (written or 0) + max(0, counts.written_bytes - (before.written_bytes or 0))
            computed_s += max(0.0, counts.computed_s - before.computed_s)
        self._day = DailyTotals(
            date=date,
            received_bytes=day.received_bytes + max(0, received_bytes - self._moved[0]),
            sent_bytes=day.sent_bytes + max(0, sent_bytes - self._moved[1]),
            written_bytes=written,
            computed_s=round(computed_s, 2),
        )
        self._before, self._moved = current, (received_bytes, sent_bytes)
        return self._day
