"""A Slurm cluster of one node, whose files are in one folder and whose processes end with their namespace."""

import os
import re
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

UNSHARE = ("unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc")
ADDRESS = "10.0.0.1"  # Slurm resolves no names on a machine that has only 127.0.0.1
PATIENCE_S = 900.0
CONFIG = """\
ClusterName=test
SlurmctldHost=localhost({address})
SlurmUser=root
AuthInfo=socket={folder}/munge.sock
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
MailProg=/bin/true
MinJobAge=3600
NodeName=localhost NodeAddr={address} CPUs=16
PartitionName=all Nodes=ALL Default=YES
"""


def output(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def wait_until(what: str, is_true: Callable[[], object]) -> None:
    print(f"waiting until {what}", flush=True)
    deadline = time.monotonic() + PATIENCE_S
    while not is_true():
        assert time.monotonic() < deadline, what
        time.sleep(0.5)


def start_cluster(folder: Path) -> None:
    """Start Slurm. This process must be the first one under `UNSHARE`."""
    assert [name for _, name in socket.if_nameindex() if output("ip", "-o", "address", "show", name)] == []
    socket.sethostname("localhost")
    output("ip", "link", "set", "lo", "up")
    output("ip", "address", "add", ADDRESS, "dev", "lo")
    (folder / "spool").mkdir(parents=True)
    (folder / "slurm.conf").write_text(CONFIG.format(folder=folder, address=ADDRESS))
    os.environ["SLURM_CONF"] = str(folder / "slurm.conf")
    output("mungekey", "--create", f"--keyfile={folder}/munge.key")
    files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed", "log")]
    output("munged", "--force", f"--socket={folder}/munge.sock", *files)
    for daemon in ("slurmctld", "slurmd"):
        output(daemon, "-L", folder / f"{daemon}.log")
    wait_until("Slurm runs", lambda: output("sinfo", "--noheader", "--format=%t") == "idle")


class Job:
    """A job that `sbatch` has got in the current folder."""

    def __init__(self, *arguments: str | Path) -> None:
        self.id = output("sbatch", "--parsable", *arguments)

    @property
    def log(self) -> str:
        path = Path(f"slurm-{self.id}.out")
        return path.read_text() if path.exists() else ""

    @property
    def has_ended(self) -> bool:
        return self.id not in output("squeue", "--noheader", "--format=%i").split()

    def wait_for(self, text: str) -> None:
        wait_until(f"job {self.id} prints {text!r}", lambda: self.has_ended or text in self.log)
        assert text in self.log, self.log[-2000:]

    def end(self) -> tuple[str, str]:
        """Wait for the end. Return the state, and the exit code with the signal."""
        wait_until(f"job {self.id} ends", lambda: self.has_ended)
        state, code = re.findall(r"\b(?:JobState|ExitCode)=(\S+)", output("scontrol", "show", "job", self.id))
        print(f"job {self.id}: {state} {code}: {self.log.splitlines()[-1]}", flush=True)
        return state, code
