"""The sites of one job, which are driven by the commands that users type."""

import re
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.launcher import LISTEN, MURMURATION, output_of
from netsim.local_swarm import LocalDaemon, SwarmError, event_in
from peer.status.versions import VersionRow

REPEATED = 3
FAILURE = re.compile(r"(^|_)(failed|not)(_|$)")  # many failures are logged at the level `info`


def repeated_failures(log: bytes) -> list[str]:
    """Return the warnings, errors and failed steps that a daemon's log has at least `REPEATED` times."""
    counts: Counter[str] = Counter()
    for event in map(event_in, log.splitlines()):
        name = event.get("event", "")
        if event.get("level") in ("warning", "error", "critical") or FAILURE.search(name):
            counts[event["says"] if name == "notice" else name] += 1
    return [name for name, count in counts.items() if count >= REPEATED]


@dataclass
class Site(LocalDaemon):
    """A daemon that begins as `swarm new --run` or `join`."""

    words: Sequence[str] = ()

    @property
    def command(self) -> tuple[str, ...]:
        return (*MURMURATION, *self.words)

    def log(self) -> str:
        """Return all that the command has printed."""
        return self.log_path.read_text(errors="replace")

    def version(self) -> VersionRow | None:
        """Return the current version, if the device has nothing more to do."""
        status = self.status()
        if status and status.version and status.version.state == "ready":
            return status.version.current
        return None


class Sites:
    """A context manager that kills its daemons. The methods raise `SwarmError` for any miss."""

    def __init__(self, folder: Path, limit_s: float) -> None:
        self.all: list[Site] = []
        self._folder = folder
        self._deadline = time.monotonic() + limit_s

    def __enter__(self) -> Sites:
        return self

    def __exit__(self, *_exc: object) -> None:
        for site in self.all:
            if site.is_running:
                site.cut_power()

    def start(self, command: Sequence[str], options: Sequence[str]) -> Site:
        """Start `command` for a new device on loopback."""
        folder = self._folder / f"site-{len(self.all)}"
        folder.mkdir()
        words = [*command, str(folder), *LISTEN, "-y", *options]
        site = Site(len(self.all), folder, peer_id="", words=words)
        self.all.append(site)
        site.start()
        return site

    def output_of(self, command: str, *options: str) -> str:
        """Run a command at the last site, which is the smallest."""
        return output_of(command, self.all[-1].folder, *options, limit_s=self._deadline - time.monotonic())

    def wait_for[T](self, what: str, find: Callable[[], T | None]) -> T:
        """Return the first true result of `find`."""
        while not (found := find()):
            self.check()
            if time.monotonic() > self._deadline:
                raise SwarmError(f"no {what} within the time limit")
            time.sleep(1)
        return found

    def check(self) -> None:
        """Check that no daemon has crashed or repeats a failure."""
        for site in self.all:
            if site.process and site.process.poll():
                raise SwarmError(f"{site.folder.name} has ended: {site.log_tail(2)}")
            if failures := repeated_failures(site.log_path.read_bytes()):
                raise SwarmError(f"{site.folder.name} repeats {', '.join(failures)}")

    def common_version(self) -> VersionRow | None:
        """Return the numbered version that all sites have, or None."""
        first = self.all[0].version()
        if first is None or not first.number:
            return None
        others = (site.version() for site in self.all[1:])
        return first if all(other and other.hash == first.hash for other in others) else None
