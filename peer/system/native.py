"""Optional C libraries: compiles them on first use, and loads them.

A library is compiled into the user's cache folder, unless a wheel has put it beside its sources. Its name contains a
hash of the sources and flags. Without a library, Python and torch do the same work more slowly.
"""

import ctypes
import functools
import hashlib
import os
import platform
import shutil
import subprocess
import tempfile
from pathlib import Path

from aggregation.mixers import kernels
from aggregation.vector_pool import LARGE_BYTES

FLAGS = ("-std=gnu11", "-O3", "-ffp-contract=off", "-fPIC", "-shared", "-pthread")
BY_MACHINE = {"x86_64": ("-mavx2", "-mfma", "-mf16c")}  # processors from before 2013 run without the libraries
COMPILE_S = 120.0
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # see mallopt(3)


class NoLibraryError(Exception):
    """A library is not available; the message gives the reason."""


class Library:
    """The C files in `folder` as one library. Its function `runs_here` returns whether the processor is new enough."""

    def __init__(self, name: str, folder: Path) -> None:
        self._name = name
        self._folder = folder

    def loaded(self) -> ctypes.CDLL | None:
        """Return the library, or None if it is not available (see `why_none`)."""
        return self._found[0]

    def why_none(self) -> str:
        """Return why the library is not available, or "" if it is."""
        return self._found[1]

    @functools.cached_property
    def _found(self) -> tuple[ctypes.CDLL | None, str]:
        try:
            return self._load(), ""
        except NoLibraryError as error:
            return None, str(error)

    def _load(self) -> ctypes.CDLL:
        try:
            found = self._folder / self._file_name()
            if not found.exists():
                found = _cache() / found.name
                if not found.exists():
                    self.compiled(found.parent)
                _check_owner(found)
        except (OSError, RuntimeError) as error:  # the cache is unreadable, or there is no home folder
            raise NoLibraryError(f"there is no folder for the compiled code: {error}") from error
        try:
            loaded = ctypes.CDLL(str(found))
        except OSError as error:
            raise NoLibraryError(f"{error}; delete this file to compile it again") from error
        if not loaded.runs_here():
            raise NoLibraryError("this processor is too old for the compiled code")
        return loaded

    def _file_name(self) -> str:
        digest = hashlib.sha256(" ".join([platform.system(), platform.machine(), *_flags()]).encode())
        for path in sorted(self._folder.glob("*.[ch]")):
            digest.update(path.read_bytes())
        return f"{self._name}-{digest.hexdigest()[:16]}.so"

    def compiled(self, into: Path | None = None) -> Path:
        """Compile the library into a folder, by default that of its sources. Return its path.

        Raises `NoLibraryError`.
        """
        into = into or self._folder
        compiler = shutil.which(os.environ.get("CC") or "cc") or shutil.which("gcc") or shutil.which("clang")
        if compiler is None:
            raise NoLibraryError("there is no C compiler; install gcc or clang")
        try:
            into.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=into) as part:
                made = Path(part) / "native.so"
                command = [compiler, *_flags(), *map(str, sorted(self._folder.glob("*.c"))), "-o", str(made), "-lm"]
                done = subprocess.run(  # noqa: S603  the compiler of the user's environment
                    command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMPILE_S, check=False
                )
                if done.returncode:
                    first = (done.stderr.strip().splitlines() or ["no reason given"])[0]
                    raise NoLibraryError(f"{compiler} failed: {first}")
                made.chmod(0o755)
                return made.replace(into / self._file_name())  # atomic, because other processes may compile too
        except (OSError, subprocess.TimeoutExpired) as error:
            raise NoLibraryError(f"the C code cannot be compiled into {into}: {error}") from error


def _check_owner(path: Path) -> None:
    """Raise `NoLibraryError` for a file that another user may have written."""
    for one in (path, path.parent):
        known = one.stat()
        if known.st_uid != os.getuid() or known.st_mode & 0o022:
            raise NoLibraryError(f"other users may write to {one}")


def _flags() -> tuple[str, ...]:
    return (*FLAGS, *BY_MACHINE.get(platform.machine(), ()))


def _cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").expanduser() / "murmuration"


MIXING = Library("mixing", Path(kernels.__file__).parent)


def keep_freed_memory() -> None:
    """Let glibc reuse the memory of freed tensors. Otherwise each batch pays for new pages."""
    is_tuned = os.environ.keys() & {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES"}  # by the user
    if platform.libc_ver()[0] == "glibc" and not is_tuned:
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_MMAP_THRESHOLD, LARGE_BYTES)
        mallopt(M_TRIM_THRESHOLD, 4 * LARGE_BYTES)


def speed_up_mixing() -> str:
    """Let the mixing rules of this process use their C code. Return why they cannot, or "" if they do."""
    kernels.use(MIXING.loaded())
    return MIXING.why_none()
