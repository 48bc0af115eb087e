"""A model over a long, lossy line: `python -m benchmarks.transfer_emulated [--size 20] [--repeats 5]` (root).

Two processes in network namespaces of their own; between them a line of 100 Mbit/s with 20 ms of delay and 1 % of
packets lost, each way. Ours against one plain TCP socket that carries the same bytes, in turn. Target: 0.7 of it.
Prints a table and one JSON line.
"""

import argparse
import json
import os
import statistics
import tempfile
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.measuring import PeerProcess
from benchmarks.transfer import MODULE
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, LinkPlan, Plan

WAYS = ("murmuration", "trio TCP")
TARGET = 0.7
SENDER, RECEIVER = "sender", "receiver"


def plan_of(options: argparse.Namespace) -> Plan:
    """Return the network: the receiver's line is the long one."""
    line = LinkPlan(delay_ms=options.delay_ms, loss=options.loss, rate_mbit_s=options.rate_mbit_s)
    return Plan(name="line", hosts=(HostPlan(name=SENDER), HostPlan(name=RECEIVER, link=line)))


def measure(network: LabNetwork, options: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Return MB/s of each way, medians."""
    peers = []
    for number, name in enumerate((SENDER, RECEIVER)):
        os.environ["BENCHMARK_HOST"] = network.address(name)
        peers.append(PeerProcess(MODULE, folder / name, 1 + number, prefix=network.space(name).prefix))
    sender, receiver = peers
    times: dict[str, list[float]] = {way: [] for way in WAYS}
    try:
        receiver.ask(do="meet", hello=sender.hello)
        sender.ask(do="make", size_mb=options.size)
        receiver.ask(do="learn", size_mb=options.size)
        for _ in range(options.repeats):
            for way in WAYS:
                times[way].append(receiver.ask(do="get", way=way, size_mb=options.size)["time_s"])
    finally:
        for peer in peers:
            peer.stop()
    return {way: options.size / statistics.median(times[way]) for way in WAYS}


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.transfer_emulated", description=__doc__.split("\n", 1)[0]
    )
    parser.add_argument("--size", type=int, default=20, metavar="MB")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--delay-ms", type=float, default=20.0, help="one way")
    parser.add_argument("--loss", type=float, default=0.01, help="share of packets, each way")
    parser.add_argument("--rate-mbit-s", type=float, default=100.0)
    options = parser.parse_args()
    with lab(plan_of(options)) as network, tempfile.TemporaryDirectory(prefix="murmuration-emulated-") as folder:
        rates = measure(network, options, Path(folder))
    ratio = rates["murmuration"] / rates["trio TCP"]
    line = f"{options.rate_mbit_s:g} Mbit/s, {options.delay_ms:g} ms, {100 * options.loss:g} % lost, each way"
    table = Table("way", "MB/s", title=f"{options.size} MB over {line}")
    for way, rate in rates.items():
        table.add_row(way, f"{rate:.2f}")
    console = Console()
    console.print(table)
    console.print(f"ratio {ratio:.2f}; target >= {TARGET}: {'met' if ratio >= TARGET else 'MISSED'}")
    print(json.dumps({"benchmark": "transfer_emulated", "line": line, "mb_per_s": rates, "ratio": ratio}))


if __name__ == "__main__":
    main()
