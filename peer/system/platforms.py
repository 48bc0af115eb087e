"""What differs on macOS, in WSL, on network volumes and under nohup."""

import contextlib
import ctypes
import os
import platform
import re
import resource
import signal
import sys
from pathlib import Path

_PR_SET_PDEATHSIG = 1  # linux/prctl.h
_LIBC = ctypes.CDLL(None)


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent ends for any reason. Only on Linux."""
    if sys.platform == "linux":
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def peak_memory_bytes(who: int = resource.RUSAGE_SELF) -> int:
    """Return the largest resident size so far. macOS counts it in bytes, and Linux in KiB."""
    return resource.getrusage(who).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def is_wsl() -> bool:
    """Return whether this is Linux inside Windows."""
    return "microsoft" in platform.release().lower()


def is_on_windows_drive(path: Path) -> bool:
    """Return whether WSL has `path` on a drive of Windows, such as /mnt/c. By default, `chmod` has no effect there."""
    return is_wsl() and re.match(r"/mnt/[a-z](/|$)", str(path.resolve())) is not None


def ignores_chmod(folder: Path) -> bool:
    """Return whether a new file in `folder` stays open to other users after `chmod 600`, as on some network volumes."""
    import tempfile

    try:
        with tempfile.NamedTemporaryFile(dir=folder) as file:
            with contextlib.suppress(OSError):
                os.fchmod(file.fileno(), 0o600)
            return bool(os.fstat(file.fileno()).st_mode & 0o077)
    except OSError:
        return False


def stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals at which a command saves and stops. nohup ignores SIGHUP, and that stays so."""
    hangup = () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)
    return signal.SIGINT, signal.SIGTERM, *hangup
