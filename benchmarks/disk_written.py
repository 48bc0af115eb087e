"""Bytes that a device with a small model writes: `python -m benchmarks.disk_written [--seconds 120]` (Linux).

Two daemons on loopback learn handwritten digits (a model of 19 kB) with a round a second. Measured of daemon and
trainer of the second one, once it has had time to begin: the bytes that the kernel counts as written, less those of
files that were gone before they reached the disk (`write_bytes` and `cancelled_write_bytes` in /proc/PID/io). What the
file system writes besides, for names and its journal, is not among them.

Target: 1 GB a day. Prints a table and one JSON line. Never fails on a slow machine: it only measures.
"""

import argparse
import json
import tempfile
import time
from pathlib import Path

import psutil
from rich.console import Console
from rich.table import Table

from netsim.local_swarm import LocalDaemon, LocalSwarm
from peer.config.peer_file import DataSettings, LogSettings
from peer.config.swarm_file import RoundSettings, SwarmFile
from peer.status.device import Status
from peer.store.daily_totals import counts_of
from topology.registry import ComponentSpec

SETTLE_ROUNDS = 40  # the cache of received models is full by then
DAY_S = 86_400
TARGET_GB_A_DAY = 1.0


def measure(seconds: float, folder: Path) -> dict[str, float]:
    """Run the two and return the figures by name."""
    swarm_file = SwarmFile(
        name="small", task=ComponentSpec("digits-mlp"), rounds=RoundSettings(interval_s=1.0, start_members=2)
    )
    with LocalSwarm(folder, swarm_file, 2, data=DataSettings(), checkpoint_every_s=60.0, log=LogSettings()) as swarm:
        swarm.start()
        device = swarm.daemons[1]
        status = _at_round(device, SETTLE_ROUNDS)
        pids = {"daemon": status.pid, "trainer": status.trainer.pid or 0}
        before, began = _written(pids), time.monotonic()
        time.sleep(seconds)
        after, lasted_s = _written(pids), time.monotonic() - began
        rounds = _at_round(device, 0).round - status.round
    rates = {f"{name}_bytes_per_s": (after[name] - before[name]) / lasted_s for name in pids}
    total = sum(rates.values())
    return {**rates, "rounds_per_s": rounds / lasted_s, "gb_a_day": total * DAY_S / 1e9}


def written_to_disks() -> int:
    """Return the bytes that the machine's disks have written so far. That includes the pages of mapped files."""
    counters = psutil.disk_io_counters()
    return counters.write_bytes if counters else 0


def _written(pids: dict[str, int]) -> dict[str, int]:
    return {name: counts_of(pid).written_bytes or 0 for name, pid in pids.items()}


def _at_round(daemon: LocalDaemon, number: int) -> Status:
    while (status := daemon.status()) is None or status.round < number:
        time.sleep(0.2)
    return status


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.disk_written", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--seconds", type=float, default=120.0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="mur-") as folder:
        figures = measure(options.seconds, Path(folder) / "swarm")
    table = Table("what", "measured")
    for name, value in figures.items():
        table.add_row(name, f"{value:,.2f}")
    console = Console()
    console.print(table)
    verdict = "met" if figures["gb_a_day"] <= TARGET_GB_A_DAY else "MISSED"
    console.print(f"target: {TARGET_GB_A_DAY:g} GB a day: {verdict}")
    print(json.dumps({"benchmark": "disk_written", **figures}))


if __name__ == "__main__":
    main()
