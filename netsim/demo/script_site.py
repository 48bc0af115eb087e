"""Follows one site's script through its daemon's log and files: its output, its failure, and its end."""

from collections import deque

from netsim.local_swarm import LocalDaemon, event_in
from peer.cli.scripts import plain_line
from peer.config.peer_file import StoreSettings, TrainSettings
from peer.script.files import FOLDER
from peer.store.record import read_record
from peer.train.client.liveness import ResourceUsage, usage_of
from peer.train.client.outcome import ScriptEndRecord
from peer.train.failures import describe_exit

LAST_LINES = 15
IDLE_S = TrainSettings().hang_timeout_s


class ScriptSite:
    """The site `name`. `failure` is the cause of its script's failure, or empty."""

    def __init__(self, name: str, daemon: LocalDaemon) -> None:
        self.name = name
        self.daemon = daemon
        self.failure = ""
        self.has_wait_ended = False  # the run has gone on without a site that it needed
        self.last_lines: deque[str] = deque(maxlen=LAST_LINES)
        self._read_bytes = 0
        self._topics: set[str] = set()  # of the notices so far
        self._busy: tuple[float, ResourceUsage] | None = None  # when its last lines last did some work

    def news(self, *, is_down: bool = False) -> list[str]:
        """Return the script's new lines and the daemon's new notices, as plain text. `is_down`: the demo ended it."""
        lines = []
        exit_code = None if self.daemon.process is None else self.daemon.process.poll()  # before its last lines
        for raw in self._new_log_lines():
            match event_in(raw):
                case {"event": "trainer_output", "line": line}:
                    self.last_lines.append(plain_line(line))
                    lines.append(f"[{self.name}] {self.last_lines[-1]}")
                case {"event": "notice", "topic": "other model", "says": says}:  # such sites never get a version
                    self.fail(f"{says} All sites need the same model.")
                case {"event": "notice", "topic": topic, "says": says, "do": do} if topic not in self._topics:
                    self._topics.add(topic)
                    lines.append(plain_line(f"Notice at site {self.name}: {says} {do}"))
                case {"event": "sites_released"}:
                    self.has_wait_ended = True
                case {"event": "trainer_failed", "error": error}:
                    self.fail(error.partition(": ")[2] if error.startswith("trainer ") else error)
                case {"event": "script_failed", "error": error}:
                    self.fail(f"after its loop: {error}")
                case _ if raw.startswith(b"murmuration: "):  # the daemon's last words
                    self.fail(raw.decode(errors="replace").removeprefix("murmuration: "))
        if exit_code and not is_down:
            self.fail(f"its daemon {'was ' * (exit_code < 0)}{describe_exit(exit_code)}")
        return lines

    @property
    def has_finished(self) -> bool:
        """Whether the script has run its last lines without an error."""
        folder = self.daemon.folder / StoreSettings().folder / "snapshots" / FOLDER
        return any(end.has_exited for path in folder.glob("*.end") if (end := read_record(path, ScriptEndRecord)))

    def watch_last_lines(self, pid: int, now_s: float) -> None:
        """Note a failure if the script's last lines hang. A daemon gives them any time."""
        usage = usage_of(pid)
        since_s, before = self._busy or (now_s, usage)
        if self._busy is None or (now_s > since_s and usage.is_busy_since(before, now_s - since_s)):
            self._busy = now_s, usage
        elif now_s > since_s + IDLE_S:
            self.fail(f"after its loop, it has been idle for {IDLE_S:.0f} s")

    def fail(self, cause: str) -> None:
        """Note a failure, unless there was an earlier one."""
        self.failure = self.failure or plain_line(cause.strip())

    def _new_log_lines(self) -> list[bytes]:
        if not self.daemon.log_path.exists():
            return []
        with self.daemon.log_path.open("rb") as log:
            log.seek(self._read_bytes)
            whole, line_break, _ = log.read().rpartition(b"\n")
        self._read_bytes += len(whole + line_break)
        return whole.splitlines()
