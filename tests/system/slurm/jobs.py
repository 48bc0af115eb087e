"""Runs `deploy/slurm.sbatch` under a real Slurm, in namespaces without a way to other machines. It needs root.

    apt-get install slurmctld slurmd slurm-client munge
    python -m tests.system.slurm.jobs NEW_FOLDER [cancelled] [crashing]

The folder keeps the devices, and the logs of the jobs and of Slurm.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import psutil

from peer.config.reading import read_peer_file
from peer.versions.ledger import version_rows
from tests.system.slurm.cluster import ADDRESS, UNSHARE, Job, output, start_cluster

SCRIPT = str(Path(__file__).with_name("train.py"))
JOB_FILE = Path(__file__).parents[3] / "deploy" / "slurm.sbatch"


def found(device: str, members: int) -> None:
    options = ("--task=script", f"--start-members={members}", "--set=method.local_steps=20")
    output("murmuration", "swarm", "new", device, "-y", f"--listen=/ip4/{ADDRESS}/tcp/4001", *options)


def submit(device: str, tasks: int, *arguments: str) -> Job:
    return Job(f"--ntasks-per-node={tasks}", JOB_FILE, device, "python", SCRIPT, *arguments)


def processes_of(job: Job) -> list[list[str]]:
    """Return the command lines of the job's living processes."""
    found = (process.info for process in psutil.process_iter(["cmdline", "environ"]))
    return [one["cmdline"] for one in found if (one["environ"] or {}).get("SLURM_JOB_ID") == job.id]


def cancelled() -> None:
    """Two sites end with one version, although the job with two tasks is cancelled and submitted again."""
    found("north", 2)
    north = submit("north", 1, "0")
    north.wait_for("daemon_started")
    in_job = ("srun", f"--jobid={north.id}", "--overlap", "--nodes=1", "--ntasks=1")
    ticket = re.findall(r"murmur1\S+", output(*in_job, "murmuration", "invite", "north"))[0]
    output("murmuration", "join", ticket, "south", "-y", "--no-run", f"--listen=/ip4/{ADDRESS}/tcp/4002")
    first = submit("south", 2, "1")
    first.wait_for("rank 1 begins epoch 4.")
    output("scancel", first.id)
    assert first.end() == ("CANCELLED", "1:0")
    assert not processes_of(first)
    assert not Path("half-1.ckpt").exists()

    south = submit("south", 2, "1")
    for job in (north, south):
        assert job.end() == ("COMPLETED", "0:0")
        assert not processes_of(job)
    assert "begins epoch 1." not in south.log, "it resumes"
    assert "rank 1 begins epoch 11." in south.log
    hashes = set()
    for half, device in enumerate(("north", "south")):
        (version,) = version_rows(read_peer_file(Path(device, "peer.toml")))
        assert (version.number, version.members) == (1, 2)
        assert Path(f"half-{half}.ckpt").exists()
        hashes.add(version.hash)
        print(output("murmuration", "export", device, "-o", f"model-{device}"))
    assert len(hashes) == 1


def crashing() -> None:
    """A job whose second task always crashes at the same step ends after three starts."""
    found("west", 1)
    job = submit("west", 2, "0", "50")
    assert job.end() == ("FAILED", "1:0")
    assert job.log.count('"trainer_ready"') == 3
    assert "3 times without progress" in job.log.splitlines()[-1]
    assert not processes_of(job)


def main(folder: str, *names: str) -> None:
    if os.getpid() != 1:
        sys.exit(subprocess.call([*UNSHARE, sys.executable, "-m", __spec__.name, folder, *names]))
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    os.environ["OMP_NUM_THREADS"] = "1"
    Path(folder).mkdir()
    os.chdir(folder)
    start_cluster(Path("slurm").absolute())
    cases = {case.__name__: case for case in (cancelled, crashing)}
    for name in names or cases:
        cases[name]()
    print("passed")


if __name__ == "__main__":
    main(*sys.argv[1:]) if sys.argv[1:] else sys.exit(__doc__)
