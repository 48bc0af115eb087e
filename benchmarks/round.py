"""How long a round stops the loop of a GPT, beside torchft's DiLoCo: `python -m benchmarks.round` (Linux).

    python -m benchmarks.round --size 25 124 --torchft ENV/bin/python

Two sites train on loopback, on the GPU if there is one. The script times its own loop, and never sleeps. All time
outside its forward pass, backward pass and optimizer step is a *stop*. So Murmuration's stops include `evaluate`,
checkpoints, encryption and Adam's second moments, and torchft has none of these.

    usual stop   the median round                    start    `join`, or the set-up of torchft
    mean stop    the mean of all rounds              end      from the last step until the script has its result
    memory       the peak of a site's processes without mapped files, beyond the script's own, in model sizes
    disk         the peak of a site, in model sizes  sent     bytes for each parameter and round, with the start and end

torchft needs its own environment: `pip install torchft psutil numpy 'opentelemetry-sdk<1.40'`, with Python 3.12.
Nothing else should run, because disk and bytes are those of the whole machine. Prints a table and one JSON line.

The GPT has fused AdamW and rounds of three steps. Most of our stop is spent in passes over main memory, so it depends
on the machine. Rounds of MoDeST and DADAO begin at least `rounds.interval_s` apart, which is one second here.
"""

import argparse
import contextlib
import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import psutil
from rich.console import Console
from rich.table import Table

SCRIPT = Path(__file__).parent / "tasks" / "gpt_script.py"
SHAPES = {1: (128, 2, 4096), 12: (320, 6, 14336), 25: (384, 8, 28160), 50: (512, 8, 50304), 124: (768, 12, 50304)}
"""Width, layers and vocabulary, by millions of parameters."""
SITES = 2
LOOK_S = 0.5
RATIOS = ("usual stop, s", "mean stop, s")

Command = Sequence[object]


def script_words(given: argparse.Namespace, size: int, site: object, folder: Path) -> Command:
    """Return the script with its arguments."""
    shape = dict(zip(("width", "layers", "vocabulary"), SHAPES[size], strict=True))
    options = shape | {name: getattr(given, name) for name in ("length", "batch", "steps", "rounds")}
    return [SCRIPT, site, folder, *(f"--{name}={value}" for name, value in options.items())]


def of_murmuration(given: argparse.Namespace, size: int, folder: Path) -> dict[str, float]:
    """Measure `murmuration demo`, whose settings are those of `swarm new` with a fixed length of a round."""
    settings = [f"method.local_steps={given.steps}", "method.max_growth=1", *given.set]
    options = [f"--peers={SITES}", f"--out={folder / 'demo'}", *(f"--set={one}" for one in settings)]
    options += [f"--method={given.method}"] * bool(given.method)
    demo = [Path(sys.executable).with_name("murmuration"), "demo", *options]
    return measured([[*demo, "--", sys.executable, *script_words(given, size, "{site}", folder)]], given, folder)


def of_torchft(given: argparse.Namespace, size: int, folder: Path) -> dict[str, float]:
    """Measure two scripts with their lighthouse."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    program = [Path(given.torchft).with_name("torchft_lighthouse"), f"--bind={address}", f"--min_replicas={SITES}"]
    scripts = [
        [given.torchft, *script_words(given, size, site, folder), f"--lighthouse=http://{address}"]
        for site in range(SITES)
    ]
    with started(program, folder) as lighthouse:
        try:
            return measured(scripts, given, folder)
        finally:
            lighthouse.kill()


def started(command: Command, folder: Path) -> subprocess.Popen[bytes]:
    """Start a process whose sites share the cores equally. Its output goes to the log in `folder`."""
    threads = max(1, (os.process_cpu_count() or 1) // SITES)
    variables = {**os.environ, "OMP_NUM_THREADS": str(threads), "GLOO_SOCKET_IFNAME": "lo"}
    with (folder / "log").open("ab") as log:
        return subprocess.Popen(list(map(str, command)), cwd=folder, env=variables, stdout=log, stderr=log)


def memory_of(processes: Sequence[subprocess.Popen[bytes]]) -> int:
    """Return the memory of these processes and their descendants, without mapped files."""
    total = 0
    for process in processes:
        with contextlib.suppress(psutil.Error):
            parent = psutil.Process(process.pid)
            used = [one.memory_info() for one in (parent, *parent.children(recursive=True))]
            total += sum(one.rss - one.shared for one in used)
    return total


def loopback_bytes() -> int:
    """Return all bytes that the machine has sent to itself."""
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def measured(commands: Sequence[Command], given: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Run the sites to their end, and return their mean figures. Raises `SystemExit` if one has no result."""
    disk_before, sent_before = shutil.disk_usage(folder).used, loopback_bytes()
    processes = [started(command, folder) for command in commands]
    disk_bytes = memory_bytes = 0
    while any(process.poll() is None for process in processes):
        disk_bytes = max(disk_bytes, shutil.disk_usage(folder).used - disk_before)
        memory_bytes = max(memory_bytes, memory_of(processes))
        time.sleep(LOOK_S)
    sites = [json.loads(path.read_text()) for path in folder.glob("*.json")]
    if len(sites) < SITES:
        raise SystemExit(f"a site has failed:\n{(folder / 'log').read_text(errors='replace')[-3000:]}")
    stops = [statistics.fmean(of_round) for of_round in zip(*(site["stops_s"] for site in sites), strict=True)]
    print(sites[0]["device"], *(f"{stop:.2f}" for stop in stops), file=sys.stderr)
    parameters = sites[0]["parameters"]

    def mean(name: str) -> float:
        return statistics.fmean(site[name] for site in sites)

    return {
        "usual stop, s": statistics.median(stops),
        "mean stop, s": statistics.fmean(stops),
        "training in a round, s": mean("training_s"),
        "start, s": mean("start_s"),
        "end, s": mean("end_s"),
        "memory, models": (memory_bytes / SITES - mean("own_bytes")) / (4 * parameters),
        "disk, models": disk_bytes / SITES / (4 * parameters),
        "sent, bytes a parameter": (loopback_bytes() - sent_before) / SITES / given.rounds / parameters,
    }


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.round", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--size", type=int, nargs="+", choices=SHAPES, default=[25], help="millions of parameters")
    parser.add_argument("--rounds", type=int, default=33, help="the last one counts as the end")
    parser.add_argument("--steps", type=int, default=3, help="of a round")
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--length", type=int, default=16)
    parser.add_argument("--method", help="as in `swarm new`")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="as in `swarm new`")
    parser.add_argument("--torchft", metavar="PYTHON", help="also measure torchft, with this interpreter")
    given = parser.parse_args()
    systems = {"Murmuration": of_murmuration} | ({"torchft": of_torchft} if given.torchft else {})
    found: dict[int, dict[str, dict[str, float]]] = {}
    for size in given.size:
        for name, measure in systems.items():
            with tempfile.TemporaryDirectory(prefix="mur-") as folder:
                found.setdefault(size, {})[name] = measure(given, size, Path(folder))
        table = Table(f"{size} million", *systems, "ratio")
        for figure in found[size]["Murmuration"]:
            ours, *theirs = (figures[figure] for figures in found[size].values())
            ratio = f"{ours / theirs[0]:.2f}" if theirs and figure in RATIOS else ""
            table.add_row(figure, *(f"{value:.2f}" for value in (ours, *theirs)), ratio)
        Console().print(table)
    print(json.dumps({"benchmark": "round", **vars(given), "figures": found}))


if __name__ == "__main__":
    main()
