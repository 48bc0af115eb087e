"""The file that records an operator's pause, so that the pause survives a restart."""

import datetime
import time
from pathlib import Path

import msgspec

from peer.system.atomic import as_write_errors, atomic_write

PAUSE_FILE = "pause.json"


class Pause(msgspec.Struct, frozen=True, kw_only=True):
    """A user's pause. It ends at `until_s` (Unix time), or with `murmuration resume` if that is None."""

    until_s: float | None = None


class PauseFile:
    """Keeps a user's pause across restarts, in the folder `state`."""

    def __init__(self, state: Path) -> None:
        self._path = state / PAUSE_FILE

    def read(self) -> Pause | None:
        """Return the pause, if there is one. An unreadable file counts as a pause without an end."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=Pause)
        except FileNotFoundError:
            return None
        except OSError, msgspec.DecodeError, UnicodeDecodeError:
            return Pause()

    def write(self, pause: Pause | None) -> None:
        """Save a pause, or remove it with None. Raises `StoreError` if the disk fails."""
        with as_write_errors(self._path):
            if pause is None:
                self._path.unlink(missing_ok=True)
                return
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        atomic_write(self._path, msgspec.json.encode(pause))


def clock_time(at_s: float) -> str:
    """Format a Unix time as local time, with the day unless it is today."""
    at, now = (datetime.datetime.fromtimestamp(one).astimezone() for one in (at_s, time.time()))
    return at.strftime("%H:%M" if at.date() == now.date() else "%a %d %b, %H:%M")
