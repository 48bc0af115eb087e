"""Finds the files that several sites of a demo seem to have written.

The system does not record which process has written a file, so the names decide.
"""

import contextlib
import itertools
import os
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import psutil

from netsim.demo.run import MARKER
from peer.cli.init import relative_path

MAX_ENTRIES = 50_000  # of one folder with all its levels, which may be a large data set
_NUMBERED = re.compile(r"[^\W_]*\d[^\W_]*")


def shared_files(places: Iterable[Path], since_s: float, sites: Sequence[str]) -> list[Path]:
    """Return the files in `places` that have changed since the Unix time `since_s`, and belong to no single site."""
    found = {file for place in {place.resolve() for place in places} for file in _changed(place, since_s)}
    files = sorted(map(relative_path, found - _own_output()))
    series = Counter(_NUMBERED.sub("0", str(file)) for file in files)  # such as Lightning's version_7 and version_8
    names = "|".join(rf"(?<!\d)0*{site}(?!\d)" if site.isdecimal() else re.escape(site) for site in sites)
    return [
        file
        for file in files
        if not re.search(names, str(Path(*file.parts[-2:]) if file.is_absolute() else file))
        and series[_NUMBERED.sub("0", str(file))] % len(sites)
    ]


def _changed(place: Path, since_s: float) -> Iterator[Path]:
    for path in itertools.islice(_entries(place), MAX_ENTRIES):
        with contextlib.suppress(OSError):
            if path.suffix != ".py" and path.is_file() and path.stat().st_mtime >= since_s:
                yield path


def _entries(place: Path) -> Iterator[Path]:
    """Yield `place` and its entries, the upper levels first. Hidden entries, caches and demos' folders are left out."""
    waiting = deque([place])
    while waiting:
        yield (path := waiting.popleft())
        with contextlib.suppress(OSError):
            if path.is_dir() and not path.is_symlink() and not (path / MARKER).exists():
                waiting.extend(one for one in path.iterdir() if not one.name.startswith((".", "__pycache__")))


def _own_output() -> set[Path]:
    """Return the files that this command's pipeline has open, as after `> log` or `| tee log`."""
    files: set[Path] = set()
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if os.getpgid(process.pid) == os.getpgrp():
                files.update(Path(file.path) for file in process.open_files())
    return files
