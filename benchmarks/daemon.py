"""The costs of a daemon and of a start: `python -m benchmarks.daemon [idle | start] [--seconds 30]`.

`idle` runs eight daemons without trainers on loopback. All of them join through the first one.

    start      wall and processor time until a daemon listens; medians of the eight, one at a time
    resident   memory of the first daemon
    idle CPU   of the first daemon over `--seconds`, as a share of one core, with heartbeats and keepalives
    help       time of `murmuration --help` above that of bare Python; medians of five

`start` runs the commands of the quick start on examples/heart, from `swarm new` until a joined device has mixed the
founder's model. Each command starts when the previous one is ready. The processor time of a phase includes all
processes. Wall times need two quiet cores.

Each part prints tables and one JSON line. A missed target is no error.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil
from rich.console import Console
from rich.table import Column, Table

from benchmarks.launcher import LISTEN, MURMURATION, output_of, processes
from netsim.local_swarm import LocalDaemon, LocalSwarm
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import SwarmFile
from peer.status.device import Status
from peer.train.client.liveness import usage_of
from topology.registry import ComponentSpec

NUM_DAEMONS = 8
SETTLE_S = 5.0
DEADLINE_S = 600.0  # of one phase
HEART = Path(__file__).parents[1] / "examples" / "heart"
TARGETS = {
    "start_s": 2.5,
    "start_cpu_s": 1.1,
    "resident_mb": 96.0,
    "idle_cpu_percent": 1.5,
    "help_over_bare_python_s": 0.4,
    "new_to_first_mix_s": 20.0,
    "join_to_first_mix_s": 11.0,
}


def measure_idle(seconds: float, folder: Path) -> dict[str, float]:
    """Run the eight daemons and return the figures by name."""
    swarm_file = SwarmFile(name="idle", task=ComponentSpec("digits-mlp"))
    with LocalSwarm(folder, swarm_file, NUM_DAEMONS, data=DataSettings(), trains=False) as swarm:
        first, *others = swarm.daemons
        starts = [_start(first)]
        address = _wait_for(first, num_members=0).addresses[0]
        for daemon in others:
            swarm.tell(daemon, (address,))
            starts.append(_start(daemon))
        _wait_for(first, num_members=NUM_DAEMONS)
        time.sleep(SETTLE_S)
        assert first.process is not None
        process = psutil.Process(first.process.pid)
        before, began = _cpu_s(process), time.monotonic()
        time.sleep(seconds)
        idle = (_cpu_s(process) - before) / (time.monotonic() - began)
        return {
            "start_s": statistics.median(wall_s for wall_s, _ in starts),
            "start_cpu_s": statistics.median(cpu_s for _, cpu_s in starts),
            "resident_mb": process.memory_info().rss / 1e6,
            "idle_cpu_percent": 100 * idle,
            "help_over_bare_python_s": _help_over_bare_python(),
        }


def _start(daemon: LocalDaemon) -> tuple[float, float]:
    """Start the daemon, and return the wall and the processor time until it listens."""
    began = time.monotonic()
    daemon.start()
    while b"daemon_started" not in daemon.log_path.read_bytes():
        time.sleep(0.01)
    assert daemon.process is not None
    return time.monotonic() - began, _cpu_s(psutil.Process(daemon.process.pid))


def _wait_for(daemon: LocalDaemon, *, num_members: int) -> Status:
    while (status := daemon.status()) is None or status.num_members < num_members:
        time.sleep(0.05)
    return status


def _cpu_s(process: psutil.Process) -> float:
    times = process.cpu_times()
    return float(times.user + times.system)


def _help_over_bare_python() -> float:
    bare = [sys.executable, "-c", "pass"]
    helped = [sys.executable, "-m", "peer.cli.main", "--help"]
    return statistics.median(map(_duration, [helped] * 5)) - statistics.median(map(_duration, [bare] * 5))


def _duration(command: list[str]) -> float:
    began = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began


class Phase(NamedTuple):
    """A part of the way from `swarm new` to the first mix."""

    name: str
    wall_s: float
    cpu_s: float


def measure_start(folder: Path) -> list[Phase]:
    """Found a swarm in `folder`, join a second device, and return the phases until that device has mixed."""
    ends = [Phase("", time.monotonic(), _children_cpu_s())]

    def note(name: str) -> None:
        ends.append(Phase(name, time.monotonic(), _children_cpu_s()))

    def wait_for(log: Path, matches: Callable[[str], bool]) -> None:
        run.until(lambda: any(map(matches, log.read_text().split("\n")[:-1])), every_s=0.02)

    output_of("swarm", "new", folder / "cleveland", "--data", HEART / "cleveland.csv", "-y", *LISTEN)
    note("swarm new: read the data, try the task")
    with processes(folder, DEADLINE_S) as run:
        founder = run.start("run", *MURMURATION, "run", "cleveland")
        wait_for(founder, lambda line: "daemon_started" in line)
        note("run: until the daemon listens")
        ticket = max(output_of("swarm", "ticket", folder / "cleveland").split(), key=len)
        note("swarm ticket")
        joiner = run.start("join", *MURMURATION, "join", ticket, "budapest", "--data", HEART / "budapest.csv", *LISTEN)
        wait_for(joiner, lambda line: line.startswith("joined"))
        note("join: check the data, get admitted")
        wait_for(joiner, lambda line: line.startswith("running"))
        note("join: try the task")
        wait_for(joiner, lambda line: "daemon_started" in line)
        note("join: until the daemon listens")
        wait_for(joiner, lambda line: "trainer_ready" in line)
        note("join: until the trainer is ready")
        wait_for(joiner, lambda line: "num_mixed" in line and json.loads(line)["num_mixed"] > 0)
        note("join: until the first mix")
    return [Phase(end.name, end.wall_s - last.wall_s, end.cpu_s - last.cpu_s) for last, end in itertools.pairwise(ends)]


def _children_cpu_s() -> float:
    """Return the processor time of all descendants of this process, also of those that have ended."""
    return usage_of(os.getpid()).cpu_s - time.process_time()


def _print_start(phases: list[Phase]) -> None:
    table = Table("phase", Column("wall (s)", justify="right"), Column("processor (s)", justify="right"))
    for phase in phases:
        table.add_row(phase.name, f"{phase.wall_s:.1f}", f"{phase.cpu_s:.1f}")
    Console().print(table)
    figures = {}
    for name, part in {"new": phases, "join": [phase for phase in phases if phase.name.startswith("join")]}.items():
        figures[f"{name}_to_first_mix_s"] = sum(phase.wall_s for phase in part)
        figures[f"{name}_to_first_mix_cpu_s"] = sum(phase.cpu_s for phase in part)
    _print_figures("start", "Two devices on examples/heart", figures)


def _print_figures(name: str, title: str, figures: dict[str, float]) -> None:
    table = Table("figure", Column("measured", justify="right"), Column("target", justify="right"), title=title)
    for figure, value in figures.items():
        table.add_row(figure, f"{value:.2f}", f"{TARGETS[figure]:g}" if figure in TARGETS else "")
    Console().print(table)
    print(json.dumps({"benchmark": name, **{figure: round(value, 3) for figure, value in figures.items()}}))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", nargs="?", choices=["idle", "start"], help="default: both")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long to watch the idle daemon")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="murmuration-bench-") as folder:
        if arguments.part != "start":
            title = f"No trainer, {NUM_DAEMONS} members, idle for {arguments.seconds:.0f} s"
            _print_figures("daemon", title, measure_idle(arguments.seconds, Path(folder)))
        if arguments.part != "idle":
            _print_start(measure_start(Path(folder)))


if __name__ == "__main__":
    main()
