"""Passes a trainer's output to the log, at a bounded rate. Imports no torch."""

from collections import deque
from collections.abc import Callable

from peer.train.client.notices import NoticeHook

MAX_LINE_BYTES = 2000
LINES_PER_S = 20.0
BURST_LINES = 200.0
ERROR_BYTES = 4096
KEPT_LINES = 2000  # enough for the tracebacks of eight ranks under Lightning, because the first one has the cause


class OutputSplitter:
    """Splits the trainer's output into lines for `on_line`, and limits their length and rate.

    A task may print a line per batch. The daemon reads all output, because a full pipe would block the trainer. It
    forwards bursts of `BURST_LINES` and `LINES_PER_S` on average, and counts the dropped lines. Lines are cut at
    `MAX_LINE_BYTES`. Named log events go to `notice(event, detail)`.
    """

    def __init__(self, on_line: Callable[[str], None], on_notice: NoticeHook) -> None:
        self.notice = on_notice
        self.num_dropped = 0
        self.fed_at: float | None = None  # the time of the newest output
        self.kept: deque[str] = deque(maxlen=KEPT_LINES)
        self.watch: Callable[[str], None] = lambda _: None  # gets the dropped lines too
        self.splits_errors = False  # set it before a script starts; the two streams can then overtake each other
        self.last_errors = b""  # the end of standard error, if it is split off
        self._on_line = on_line
        self._unfinished = {False: bytearray(), True: bytearray()}  # by `is_error`
        self._allowance = BURST_LINES

    def feed(self, data: bytes, now: float, *, is_error: bool = False) -> None:
        self._refill(now)
        if is_error:
            self.last_errors = (self.last_errors + data)[-ERROR_BYTES:]
        unfinished = self._unfinished[is_error]
        for number, part in enumerate(data.split(b"\n")):
            if number:
                self._end_line(unfinished)
            unfinished += part[: MAX_LINE_BYTES - len(unfinished)]

    def finish(self) -> None:
        """Forward the last lines that have no line break."""
        for unfinished in self._unfinished.values():
            self._end_line(unfinished)

    def forget(self) -> None:
        """Drop the kept output, because a new process starts."""
        self.kept.clear()
        self.last_errors = b""

    def _refill(self, now: float) -> None:
        if self.fed_at is not None:
            self._allowance = min(BURST_LINES, self._allowance + LINES_PER_S * (now - self.fed_at))
        self.fed_at = now

    def _end_line(self, unfinished: bytearray) -> None:
        line = unfinished.decode("utf-8", "replace").rstrip()
        unfinished.clear()
        if not line:
            return
        self.kept.append(line)
        self.watch(line)
        if self._allowance < 1.0:
            self.num_dropped += 1
            return
        self._allowance -= 1.0
        self._on_line(line)
