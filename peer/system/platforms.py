"""What differs on macOS and in WSL."""

from __future__ import annotations

import platform
import re
import resource
import sys
from pathlib import Path


def peak_memory_bytes(who: int = resource.RUSAGE_SELF) -> int:
    """Return the largest resident size so far. macOS counts it in bytes, and Linux in KiB."""
    return resource.getrusage(who).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def is_wsl() -> bool:
    """Return whether this is Linux inside Windows."""
    return "microsoft" in platform.release().lower()


def is_on_windows_drive(path: Path) -> bool:
    """Return whether WSL has `path` on a drive of Windows, such as /mnt/c. By default, `chmod` has no effect there."""
    return is_wsl() and re.match(r"/mnt/[a-z](/|$)", str(path.resolve())) is not None
