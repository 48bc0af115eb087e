"""A sweep uses the cores that it is allowed."""

import os

import pytest

from netsim.experiments.cores import usable_cores
from peer.system import cgroups

QUOTA_1 = {"cpu,cpuacct/job/cpu.cfs_quota_us": "300000", "cpu,cpuacct/job/cpu.cfs_period_us": "100000"}


@pytest.mark.parametrize(
    ("own", "files", "variables", "expected"),
    [
        ("0::/job", {"job/cpu.max": "max 100000"}, {}, 32),
        ("0::/job/step", {"job/cpu.max": "250000 100000", "job/step/cpu.max": "max 100000"}, {}, 3),
        ("0::/", {"cpu.max": "10000 100000"}, {}, 1),
        ("4:cpu,cpuacct:/job", QUOTA_1, {}, 3),
        ("4:cpu,cpuacct:/job", QUOTA_1 | {"cpu,cpuacct/job/cpu.cfs_quota_us": "-1"}, {}, 32),
        ("", {}, {"SLURM_CPUS_PER_TASK": "4", "SLURM_CPUS_ON_NODE": "16"}, 4),
        ("", {}, {"SLURM_CPUS_ON_NODE": "16"}, 16),
    ],
)
def test_the_smallest_limit_counts(tmp_path, monkeypatch, own, files, variables, expected):
    for name, text in {"own": own, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(cgroups, "CGROUPS", tmp_path)
    monkeypatch.setattr(cgroups, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(32)), raising=False)
    for name in ("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE"):
        monkeypatch.setenv(name, variables.get(name, ""))
    assert usable_cores() == expected
