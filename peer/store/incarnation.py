"""The incarnation: a number that rises with each start of a device, so that its new records replace the old ones."""

import time
from collections.abc import Callable
from pathlib import Path

import structlog

from peer.errors import StoreError
from peer.system.atomic import DAMAGED, atomic_write, plain_reason, quarantine

SEQ_PER_INCARNATION = 2**32
MAX_INCARNATION = 2**21 - 1  # keeps every seq below 2**53
COPY = ".copy"
TRACES = ("state.sqlite", "snapshots", "addresses.json")  # files that prove an earlier start

log = structlog.get_logger()


def next_incarnation(path: Path, *, above: int = 0, wall_s: Callable[[], float] = time.time) -> int:
    """Save and return an incarnation number above `above` and above every earlier one. Raises `StoreError`.

    A snapshot's sequence number is `incarnation * 2**32 + n`. Reusing one would look like forgery. So the incarnation
    is flushed to the disk before it is used, in two copies. The larger copy counts, and a damaged one is set aside.

    If both are lost, counting continues from the hours since 1970. That is half a million, or 28 days of one start
    every 5 seconds. If even that is too low, other members report a higher number (`peer.core.membership.view`).
    """
    copy = path.with_name(path.name + COPY)
    found = [number for number in (_number_in(path), _number_in(copy)) if number is not None]
    if not found and _was_used(path):
        found = [min(int(wall_s() / 3600), MAX_INCARNATION - 1)]
        log.warning("incarnation_lost", path=str(path), detail=f"continues after {found[0]}, above all earlier ones")
    number = max(*found, above, 0) + 1
    if number > MAX_INCARNATION:
        raise StoreError(f"{path}: {number} starts are more than the format allows")
    for each in (copy, path):
        atomic_write(each, f"{number}\n".encode("ascii"))
    return number


class Incarnation:
    """The daemon's current incarnation. It increases at each start, and when learning restarts with new settings."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.number = next_incarnation(path)

    def renew(self, above: int = 0) -> int:
        """Switch to a number above the current one and above `above`, and return it."""
        self.number = next_incarnation(self._path, above=max(above, self.number))
        return self.number


def _number_in(path: Path) -> int | None:
    """Return the number in a file, or None if the file is missing or damaged. A damaged file is set aside."""
    try:
        text = path.read_bytes().decode("ascii", errors="replace").strip()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"cannot read {path}: {plain_reason(error)}") from error
    if text.isdecimal() and len(text) <= len(str(MAX_INCARNATION)) and int(text) <= MAX_INCARNATION:
        return int(text)
    log.warning("file_damaged", path=str(path), error="it should hold one number", now=quarantine(path).name)
    return None


def _was_used(path: Path) -> bool:
    """Return whether a daemon has used this folder before."""
    return any(path.with_name(name).exists() for name in (*TRACES, path.name + DAMAGED))
