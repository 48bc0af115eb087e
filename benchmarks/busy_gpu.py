"""How much of its time a script's loop runs on a home line: `python -m benchmarks.busy_gpu` (Linux).

`murmuration demo` runs `busy_script.py` with the settings of `swarm new`, rounds of a fixed length, and a limit on each
upload. The script itself times its loop, in all rounds. `status` divides the stops into their parts, and its share of
training must agree with the script's. Disk and memory are the peaks of a site, in model sizes. The memory is that of
the script without mapped files. `written` is a site's share of all real writes to the machine's disks, so nothing else
should run. The run ends with the loops, before the version. Prints a table and one JSON line.

One step of a round is real, and the others sleep as if a GPU computed. All sites share the machine's cores, which
lengthens mixing.
"""

import argparse
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import psutil
from rich.console import Console
from rich.table import Table

from aggregation.stages.pieces import MAX_PIECES
from benchmarks.disk_written import written_to_disks
from peer.control.client import NoAnswerError, http_get
from peer.core.rounds.round_time import RoundTime
from peer.status.device import Status

LOOK_S = 1.0
PARTS = ("training", "transfer", "waiting", "mixing", "saving")


@dataclass
class Observed:
    """What the daemons and the system have shown."""

    times: dict[tuple[str, int], RoundTime] = field(default_factory=dict)  # by site and finished rounds
    sent_bytes: dict[str, int] = field(default_factory=dict)  # by site
    disk_bytes: int = 0  # of all sites
    written_bytes: int = 0  # to all disks of the machine
    memory_bytes: int = 0  # of one script
    num_pieces: int = 1  # the swarm's rounds in one of the script's

    def look_at(self, device: Path) -> None:
        with contextlib.suppress(NoAnswerError, msgspec.DecodeError, psutil.NoSuchProcess):
            status = msgspec.json.decode(http_get(device / "control.sock", "/status"), type=Status)
            self.sent_bytes[device.name] = status.bytes_out
            if any(one.name == "method.pieces" and one for one in status.features):
                self.num_pieces = MAX_PIECES
            if status.round_time is not None:
                self.times[device.name, status.round] = status.round_time
            if status.trainer.pid:
                memory = psutil.Process(status.trainer.pid).memory_info()
                self.memory_bytes = max(self.memory_bytes, memory.rss - memory.shared)


def timed_rounds(folder: Path) -> list[dict[str, float]]:
    """Return the rounds that the scripts of all sites have timed so far."""
    return [json.loads(line) for path in folder.glob("*.jsonl") for line in path.read_text().splitlines()]


def observe(given: argparse.Namespace, folder: Path) -> Observed:
    """Run the demo in `folder`. Raises `SystemExit` if it fails."""
    lengths = f"method.local_steps={given.steps}", f"method.step_count.most={given.steps}"
    settings = [word for one in (*lengths, *given.set) for word in ("--set", one)]
    options = ["--peers", given.sites, "--upload-mbit", given.upload_mbit, "--out", folder / "demo", *settings]
    script = [sys.executable, Path(__file__).parent / "tasks" / "busy_script.py", "{site}"]
    script += [given.parameters, given.steps, given.rounds, given.step_s, folder]
    command = [Path(sys.executable).with_name("murmuration"), "demo", *options, "--", *script]
    found, used_before = Observed(), shutil.disk_usage(folder).used
    os.sync()
    written_before = written_to_disks()
    with subprocess.Popen(list(map(str, command)), cwd=folder, stdout=sys.stderr) as demo:
        while len(timed_rounds(folder)) < given.sites * given.rounds:
            if demo.poll() is not None:
                raise SystemExit("the demo has failed")
            time.sleep(LOOK_S)
            for device in folder.glob("demo/peers/*/"):
                found.look_at(device)
            found.disk_bytes = max(found.disk_bytes, shutil.disk_usage(folder).used - used_before)
        found.written_bytes = written_to_disks() - written_before
        demo.send_signal(signal.SIGINT)
    return found


def figures_of(given: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Return the shares of the time, and the sizes."""
    found = observe(given, folder)
    rounds = timed_rounds(folder)
    times = [one for (_, round), one in found.times.items() if round <= given.rounds * found.num_pieces]
    seconds = {part: sum(getattr(one, f"{part}_s") for one in times) for part in PARTS}
    for (site, round), one in sorted(found.times.items()):
        print(site, round, *(f"{part} {getattr(one, f'{part}_s'):.1f}" for part in PARTS), file=sys.stderr)
    all_s, model_bytes = sum(one["all_s"] for one in rounds), 4 * given.parameters
    return {
        "loop runs": 1 - sum(one["stopped_s"] for one in rounds) / all_s,
        **{f"status: {part}": part_s / sum(seconds.values()) for part, part_s in seconds.items()},
        "seconds a round": all_s / len(rounds),
        "sent": sum(found.sent_bytes.values()) / given.sites / model_bytes,
        "disk": found.disk_bytes / given.sites / model_bytes,
        "written": found.written_bytes / given.sites / model_bytes,
        "memory": found.memory_bytes / model_bytes,
    }


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.busy_gpu", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--sites", type=int, default=4)
    parser.add_argument("--steps", type=int, default=400, help="of a round")
    parser.add_argument("--step-s", type=float, default=0.05)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--upload-mbit", type=float, default=20.0)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="as in `swarm new`")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="mur-") as folder:
        figures = figures_of(given, Path(folder))
    table = Table("figure", "value")
    for name, value in figures.items():
        table.add_row(name, f"{value:.1%}" if name.startswith(("loop", "status")) else f"{value:.1f}")
    Console().print(table)
    print(json.dumps({"benchmark": "busy_gpu", **vars(given), **figures}))


if __name__ == "__main__":
    main()
