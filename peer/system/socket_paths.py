"""Lets a unix socket lie in a folder of any depth, although the kernel accepts only a short path."""

import contextlib
import errno
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

MAX_SOCKET_PATH_BYTES = 107 if sys.platform == "linux" else 103  # sun_path, without the closing zero
SHORT_FOLDER = "/tmp"  # noqa: S108  # only as the parent of a private folder


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a name of `path` that `bind` and `connect` accept. Raises `OSError`.

    A long path leads through a temporary link to its folder. So the socket stays in that folder, with its permissions.
    """
    if _fits(path):
        yield str(path)
        return
    for parent in (tempfile.gettempdir(), SHORT_FOLDER):
        with tempfile.TemporaryDirectory(dir=parent) as private:
            link = Path(private, "to")
            if _fits(link / path.name):
                link.symlink_to(path.parent.absolute())
                yield str(link / path.name)
                return
    raise OSError(errno.ENAMETOOLONG, "the file's name is too long for a socket; choose a shorter one")


def _fits(path: Path) -> bool:
    return len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES
