"""The number of cores that this process may use. A cluster job or a container has fewer than its machine."""

import contextlib
import math
import os
from collections.abc import Iterator

from peer.system.cgroups import read_limits


def usable_cores() -> int:
    """Return the smallest of: the machine's cores, the affinity mask, Slurm's share, and the container's quota."""
    return max(1, min(_limits()))


def _limits() -> Iterator[int]:
    yield os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):
        yield len(os.sched_getaffinity(0))
    for name in ("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE"):
        if (value := os.environ.get(name, "")).isdecimal():
            yield int(value)
    version_2 = (text.split() for (text,) in read_limits("", "cpu.max"))
    for quota, period in (*version_2, *read_limits("cpu", "cpu.cfs_quota_us", "cpu.cfs_period_us")):
        with contextlib.suppress(ValueError):  # "max"
            if int(quota) > 0:
                yield math.ceil(int(quota) / int(period))
