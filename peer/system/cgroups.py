"""Reads the limits that Linux puts on this process, as in a container or a service."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

CGROUPS, OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def read_limits(controller: str, *files: str) -> Iterator[tuple[str, ...]]:
    """Yield the texts of `files` for this process's control group and for each parent that has them.

    `controller` names the hierarchy in version 1 of cgroups, and is "" for version 2.
    """
    for line in OWN_CGROUPS.read_text().splitlines() if OWN_CGROUPS.exists() else ():
        _, controllers, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for folder in (group, *group.parents) if controller in controllers.split(",") else ():
            with contextlib.suppress(OSError):  # a container does not see all groups
                yield tuple((CGROUPS / controllers / folder / file).read_text().strip() for file in files)
