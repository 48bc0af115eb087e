"""Detects that a device's data files have changed, and whether they are still being written. Imports no torch.

Daemon and trainer both use this module. The *version* of the data is a hash of the names, sizes and times of its files.
"""

import contextlib
import fcntl
import glob
import hashlib
import os
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePath
from typing import NamedTuple

UNFINISHED = (".part", ".partial", ".filepart", ".crdownload", ".tmp", "~")  # programs rename or delete such files
RECENT_S = 60.0
MAX_WAIT_S = 300.0
MAX_NAMED_FILES = 8  # in one line


class FileStamp(NamedTuple):
    """Changes when a file is written or replaced."""

    modified_ns: int
    size_bytes: int
    inode: int


Stamps = Mapping[str, FileStamp]


def split_part(path: Path) -> tuple[Path, str]:
    """Split `book.xlsx#Sheet` or `archive.zip#table.csv` into the file and its part. Other paths have the part ""."""
    text = str(path)
    for place, char in enumerate(text):
        if char == "#" and os.path.isfile(text[:place]) and not os.path.lexists(text):  # noqa: PTH113  Path raises for long names
            return Path(text[:place]), text[place + 1 :]
    return path, ""


_OF_PROGRAMS = (
    *(".", "~$", "__MACOSX", "__pycache__", "PaxHeader", "_delta_log", "_temporary"),
    *("$RECYCLE.BIN", "RECYCLER", "System Volume Information", "lost+found", "Network Trash Folder", "Temporary Items"),
    *("@eaDir", "@tmp", "#recycle", "#snapshot", "@Recycle", "@Recently-Snapshot", "@Transcode", "~snapshot"),  # NAS
)


def is_hidden(name: str) -> bool:
    """Return whether a program made a file for itself, such as `.DS_Store` or the lock file `~$table.csv`."""
    return any(part.startswith(_OF_PROGRAMS) for part in PurePath(name).parts)


def stamps_of(paths: Sequence[Path], state: Path | None = None) -> Stamps:
    """Return the stamp of each file. `paths` are files, folders or patterns.

    In folders, this skips hidden files, temporary files and the device's `state` folder.
    """
    stamps = {}
    for file in _files_in(paths, state and state.resolve()):
        with contextlib.suppress(OSError):
            found = os.stat(file)  # noqa: PTH116  faster for folders with many files
            if stat.S_ISREG(found.st_mode):
                stamps[file] = FileStamp(found.st_mtime_ns, found.st_size, found.st_ino)
    return stamps


def _files_in(paths: Sequence[Path], state: Path | None) -> Iterator[str]:
    for path in paths:
        for top in {str(split_part(path)[0]), *glob.glob(str(path), recursive=True)}:  # noqa: PTH207  the pattern is absolute
            yield top
            for folder, folders, files in os.walk(top, followlinks=True):
                folders[:] = [name for name in folders if name[0] != "." and Path(folder, name).resolve() != state]
                yield from (f"{folder}/{name}" for name in files if name[0] != "." and not name.endswith(UNFINISHED))


def unreadable_in(path: Path) -> dict[str, str]:
    """Return the folders and links in a folder or pattern that cannot be opened, each with the cause.

    Searches for files skip them silently, also those of a team's code. Hidden folders do not count.
    """
    found: dict[str, str] = {}

    def note_error(error: OSError) -> None:
        found.setdefault(str(error.filename), error.strerror or "cannot be read")

    searched = (
        [] if path.exists() else [one for one in path.parents if glob.has_magic(str(one / _next_part(path, one)))]
    )
    for folder in (name for pattern in searched for name in glob.glob(str(pattern), recursive=True)):  # noqa: PTH207  the pattern is absolute
        if os.path.isdir(folder):  # noqa: PTH112  Path raises if it lacks permission
            next(os.walk(folder, onerror=note_error), None)
    seen = set()
    for top in [str(path)] if path.exists() else glob.glob(str(path), recursive=True):  # noqa: PTH207  ditto
        if not os.path.isdir(top):  # noqa: PTH112  ditto
            _try_to_find([top], note_error)
            continue
        for folder, folders, files in os.walk(top, onerror=note_error, followlinks=True):
            is_new = (real := os.path.realpath(folder)) not in seen
            seen.add(real)
            folders[:] = [name for name in folders if is_new and not is_hidden(name)]
            _try_to_find((f"{folder}/{name}" for name in files if is_new and not is_hidden(name)), note_error)
    return {os.path.normpath(name): cause for name, cause in sorted(found.items())}


def _next_part(path: Path, parent: Path) -> str:
    return path.parts[len(parent.parts)]


def _try_to_find(files: Iterable[str], on_error: Callable[[OSError], None]) -> None:
    for file in files:
        try:
            os.stat(file)  # noqa: PTH116  faster for folders with many files
        except OSError as error:
            if os.path.lexists(file) or not isinstance(error, FileNotFoundError):  # it may just have been deleted
                on_error(error)


def describe_unreadable(paths: Iterable[Path]) -> str:
    """Return a sentence that names `unreadable_in` these paths, or ""."""
    found = [f"{name} ({cause})" for path in paths for name, cause in unreadable_in(path).items()]
    return f"Data is left out, because it cannot be read: {first_names(found)}" if found else ""


def first_names(names: Sequence[str]) -> str:
    """Return the first of some names, and the number of the others."""
    more = f", and {len(names) - MAX_NAMED_FILES:,} more" if len(names) > MAX_NAMED_FILES else ""
    return ", ".join(names[:MAX_NAMED_FILES]) + more


def version_of(stamps: Stamps) -> str:
    """Return a hash of the stamps."""
    return hashlib.blake2b(repr(sorted(stamps.items())).encode(), digest_size=12).hexdigest()


def is_open_for_writing(file: str) -> bool:
    """Return whether a process has opened `file` for writing.

    Linux grants no read lease on such a file (fcntl(2)). The answer is False on other systems, and for files of other
    users. A network disk may reject every lease, so do not wait forever.
    """
    if sys.platform == "linux" and hasattr(fcntl, "F_SETLEASE"):
        with contextlib.suppress(OSError), open(file, "rb") as opened:  # noqa: PTH123  closing ends the lease
            fcntl.fcntl(opened, fcntl.F_SETSIG, signal.SIGURG)  # a writer would send SIGIO, which ends this process
            try:
                fcntl.fcntl(opened, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            except BlockingIOError:
                return True
    return False


def written_stamps(paths: Sequence[Path], state: Path, on_wait: Callable[[], None]) -> Stamps:
    """Return the stamps when no recently changed file is open for writing. `on_wait` is called while one is.

    A program may append to a file forever, so this waits for `MAX_WAIT_S` at most.
    """
    until = time.monotonic() + MAX_WAIT_S
    while True:
        stamps, now_s = stamps_of(paths, state), time.time()
        recent = (file for file, stamp in stamps.items() if abs(now_s - stamp.modified_ns / 1e9) < RECENT_S)
        if not any(map(is_open_for_writing, recent)) or time.monotonic() >= until:
            return stamps
        on_wait()
        time.sleep(0.5)
