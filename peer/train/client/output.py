"""Passes a trainer's output to the log, at a bounded rate. Imports no torch."""

from collections import deque
from collections.abc import Callable

from peer.train.client.notices import NoticeHook

MAX_LINE_BYTES = 2000
LINES_PER_S = 20.0
BURST_LINES = 200.0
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
        self._on_line = on_line
        self._unfinished = bytearray()
        self._allowance = BURST_LINES

    def feed(self, data: bytes, now: float) -> None:
        self._refill(now)
        *lines, rest = data.split(b"\n")
        for line in lines:
            self._extend(line)
            self._end_line()
        self._extend(rest)

    def finish(self) -> None:
        """Forward a last line that has no line break."""
        if self._unfinished:
            self._end_line()

    def _refill(self, now: float) -> None:
        if self.fed_at is not None:
            self._allowance = min(BURST_LINES, self._allowance + LINES_PER_S * (now - self.fed_at))
        self.fed_at = now

    def _extend(self, data: bytes) -> None:
        self._unfinished += data[: MAX_LINE_BYTES - len(self._unfinished)]

    def _end_line(self) -> None:
        line = self._unfinished.decode("utf-8", "replace").rstrip()
        self._unfinished.clear()
        if not line:
            return
        self.kept.append(line)
        self.watch(line)
        if self._allowance < 1.0:
            self.num_dropped += 1
            return
        self._allowance -= 1.0
        self._on_line(line)
