"""Finds out how much main memory this process may use, also within a container, a service or a job."""

import os
import resource
from collections.abc import Iterator

import psutil

from peer.system.cgroups import read_limits
from peer.system.platforms import peak_memory_bytes

AMPLE = 16  # copies of a model; a trainer keeps about ten further ones while memory is ample
LIMITS = (("", "memory.max"), ("", "memory.high"), ("memory", "memory.limit_in_bytes"))  # in versions 2 and 1
USED = {"": ("anon", "shmem"), "memory": ("total_rss", "total_shmem")}  # lines of memory.stat without the cache


def memory_bytes() -> int:
    """Return the size of the device's memory, or the lower limit of this process's container or service."""
    installed_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = (text for controller, file in LIMITS for (text,) in read_limits(controller, file))
    return min([installed_bytes, *(int(text) for text in limits if text.isdecimal())])  # not "max"


def is_ample(model_bytes: int) -> bool:
    """Return whether further copies of a model leave room to spare."""
    return spare_bytes() >= AMPLE * model_bytes


def spare_bytes() -> int:
    """Return the memory that stays free under all limits when this process returns to its peak, or 0 if unknown."""
    try:
        used = psutil.Process().memory_info()
        free_bytes = min([psutil.virtual_memory().available, *_free_in_groups(), *_free_in_job(used.rss, used.vms)])
    except psutil.Error, OSError:
        return 0
    return int(free_bytes - max(0, peak_memory_bytes() - used.rss))


def _free_in_groups() -> Iterator[int]:
    for controller, file in LIMITS:
        for limit, statistics in read_limits(controller, file, "memory.stat"):
            lines = (line.partition(" ") for line in statistics.splitlines())
            if limit.isdecimal():
                yield int(limit) - sum(int(size) for name, _, size in lines if name in USED[controller])


def _free_in_job(resident_bytes: int, virtual_bytes: int) -> Iterator[int]:
    """Yield the room under each `ulimit`, and under the limit of a Slurm job, which may lack a control group."""
    kinds = resource.RLIMIT_RSS, resource.RLIMIT_DATA, resource.RLIMIT_AS
    for kind, used_bytes in zip(kinds, (resident_bytes, virtual_bytes, virtual_bytes), strict=True):
        if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            yield limit - used_bytes
    if mebibytes := _number("SLURM_MEM_PER_NODE") or _number("SLURM_MEM_PER_CPU") * _number("SLURM_CPUS_ON_NODE"):
        yield (mebibytes << 20) - resident_bytes


def _number(variable: str) -> int:
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else 0
