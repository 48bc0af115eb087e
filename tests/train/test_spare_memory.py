"""Memory is ample only if each limit leaves room."""

import resource
from types import SimpleNamespace

import psutil
import pytest

from peer.system import cgroups, memory

MIB = 1 << 20


@pytest.fixture(autouse=True)
def _machine(tmp_path, monkeypatch):
    """9000 MiB are free. The process has 100 MiB, and has had 150."""
    monkeypatch.setattr(cgroups, "CGROUPS", tmp_path)
    monkeypatch.setattr(cgroups, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=9000 * MIB))
    used = SimpleNamespace(rss=100 * MIB, vms=400 * MIB)
    monkeypatch.setattr(psutil, "Process", lambda: SimpleNamespace(memory_info=lambda: used))
    monkeypatch.setattr(memory, "peak_memory_bytes", lambda: 150 * MIB)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    for name in ("SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU"):
        monkeypatch.delenv(name, raising=False)


def test_the_peak_of_the_process_stays_free():
    assert memory.spare_bytes() == 8950 * MIB
    assert memory.is_ample(500 * MIB)
    assert not memory.is_ample(600 * MIB)


@pytest.mark.parametrize(
    ("controller", "file", "used", "cache"),
    [("", "memory.max", "anon", "file"), ("memory", "memory.limit_in_bytes", "total_rss", "total_cache")],
)
def test_a_parent_group_limits_it_but_its_cache_is_free(tmp_path, controller, file, used, cache):
    (tmp_path / "own").write_text(f"0:{controller}:/job/step\n")
    for name, limit in (("job", 1000 * MIB), ("job/step", "max")):
        group = tmp_path / controller / name
        group.mkdir(parents=True)
        (group / file).write_text(f"{limit}\n")
        (group / "memory.stat").write_text(f"{used} {300 * MIB}\n{cache} {700 * MIB}\n")
    assert memory.spare_bytes() == 650 * MIB


@pytest.mark.parametrize("job", [{"MEM_PER_NODE": "1000"}, {"MEM_PER_CPU": "250", "CPUS_ON_NODE": "4"}])
def test_a_job_limits_it(monkeypatch, job):
    for name, value in job.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert memory.spare_bytes() == 850 * MIB


def test_ulimit_limits_it(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1000 * MIB, resource.RLIM_INFINITY))
    assert memory.spare_bytes() == 550 * MIB
