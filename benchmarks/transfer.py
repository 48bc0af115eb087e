"""The cost of sending a model: `python -m benchmarks.transfer [--size MB] [--repeats N] [--lattica PYTHON] ...`.

Processes as daemons are: the transport, the content store and the content protocol, no torch. Getting a snapshot =
request, manifest, chunks into a file, every SHA-256 checked. All of it in one run, medians of the repeats:

    two peers       both directions in turn, against the same bytes by other means:
                      wss                  the same transfer in a secure WebSocket, which only the receiver dials
                      trio TLS, trio TCP   one socket, the same pieces, the same writing and hashing
                      lattica              its Python SDK (up, down: stream calls; block: by CID, hashed as by us);
                                           PYTHON = that of an environment with `pip install lattica`
    a large model   by how much the resident memory of sender and receiver rises over what it was before (peak)
    four receivers  of one sender at once: their rate in total against one receiver's
    1 kB exchanges  on a warm connection: on one stream, and on a new stream for each; and on the connection of one of
                    four bulk transfers while all of them run

Targets: two peers >= 1.5 times trio TLS and lattica in both directions; four receivers >= 0.8 of one; memory
<= 64 MB for 1 GB; 1 kB <= 1 ms, and < 20 ms beside bulk; wss >= 0.6 of TCP. Prints tables and one JSON line.
"""

import argparse
import json
import socket
import statistics
import tempfile
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.measuring import ForeignProcess, PeerProcess

WAYS = ("murmuration", "wss", "trio TLS", "trio TCP")
LATTICA_WAYS = ("up", "down", "block")
WARM_UP_MB = 16
NUM_RECEIVERS = 4
EXCHANGES = 300
TARGETS = {"tls": 1.5, "lattica": 1.5, "receivers": 0.8, "memory_mb": 64.0, "ask_ms": 1.0, "ask_beside_bulk_ms": 20.0}
MIN_WEBSOCKET_SHARE = 0.6
MODULE = "benchmarks.transfer_peer"

Figures = dict[str, Any]


class Swarm:
    """One sender and some receivers that have met it."""

    def __init__(self, folder: Path, num_receivers: int) -> None:
        self.sender = PeerProcess(MODULE, folder / "sender", 1)
        self.receivers = [PeerProcess(MODULE, folder / f"receiver-{i}", 2 + i) for i in range(num_receivers)]
        for receiver in self.receivers:
            receiver.ask(do="meet", hello=self.sender.hello)
        self.sender.ask(do="meet", hello=self.receivers[0].hello)

    def offer(self, size_mb: int) -> None:
        """Have the sender and the first receiver make a file each, and the others know of the sender's."""
        for peer in (self.sender, self.receivers[0]):
            peer.ask(do="make", size_mb=size_mb)
        for peer in (self.sender, *self.receivers):
            peer.ask(do="learn", size_mb=size_mb)

    def stop(self) -> None:
        """End the processes."""
        for peer in (self.sender, *self.receivers):
            peer.stop()


class Rival:
    """Two processes of Lattica."""

    def __init__(self, python: str, folder: Path, size_mb: int) -> None:
        file = Path(__file__).with_name("transfer_lattica.py")
        self.sender, self.receiver = (
            ForeignProcess(python, file, folder / f"lattica-{seed}", seed, _free_port()) for seed in (1, 2)
        )
        hello = self.sender.ask(do="start", bootstraps=[])
        self._peer = hello["peer"]
        self.receiver.ask(do="start", bootstraps=[hello["address"]])
        for peer in (self.sender, self.receiver):
            peer.ask(do="warm", size_mb=size_mb)

    def move(self, way: str, size_mb: int) -> float | None:
        """Move the bytes; returns seconds, None when Lattica gave up."""
        where = {"cid": self.sender.ask(do="put", size_mb=size_mb)["cid"]} if way == "block" else {"peer": self._peer}
        time_s: float | None = self.receiver.ask(do=way, size_mb=size_mb, **where)["time_s"]
        return time_s

    def stop(self) -> None:
        """End the processes."""
        for peer in (self.sender, self.receiver):
            peer.stop()


def measure(options: argparse.Namespace, folder: Path) -> Figures:
    """Run everything."""
    swarm = Swarm(folder, NUM_RECEIVERS)
    rival = Rival(options.lattica, folder, options.size) if options.lattica else None
    try:
        swarm.offer(WARM_UP_MB)
        for way in WAYS:
            _there_and_back(swarm, way, WARM_UP_MB)
        idle = [peer.ask(do="usage")["rss_mb"] for peer in (swarm.sender, swarm.receivers[0])]
        swarm.offer(options.size)
        return {
            "two_peers": _two_peers(swarm, rival, options),
            "receivers": _receivers(swarm, options),
            "exchanges": _exchanges(swarm, options),
            "large": _large(swarm, options, idle) if options.large else None,
        }
    finally:
        swarm.stop()
        if rival is not None:
            rival.stop()


def _two_peers(swarm: Swarm, rival: Rival | None, options: argparse.Namespace) -> list[Figures]:
    """Take the ways in turn, so that a busy moment of the machine does not fall on one of them alone."""
    trips: dict[str, list[Figures]] = {way: [] for way in WAYS}
    rivals: dict[str, list[float | None]] = {way: [] for way in LATTICA_WAYS}
    for _ in range(options.repeats):
        for way in WAYS:
            trips[way].append(_there_and_back(swarm, way, options.size))
        for way in LATTICA_WAYS if rival else ():
            assert rival is not None
            rivals[way].append(rival.move(way, options.size))
    rows = []
    for way in WAYS:
        down, up = (statistics.median(trip["time_s"][i] for trip in trips[way]) for i in range(2))
        cpu = [statistics.median(trip["cpu_s"][i] for trip in trips[way]) * 500 / options.size for i in range(2)]
        rows.append({"way": way, "down": options.size / down, "up": options.size / up, "cpu_s_per_gb": sum(cpu)})
    for way in LATTICA_WAYS if rival else ():
        times = [time_s for time_s in rivals[way] if time_s is not None]
        rate = options.size / statistics.median(times) if times else None
        failures = len(rivals[way]) - len(times)
        key = "up" if way == "up" else "down"
        rows.append({"way": f"lattica {way}", key: rate, "failures": failures})
    return rows


def _there_and_back(swarm: Swarm, way: str, size_mb: int) -> Figures:
    pair = (swarm.receivers[0], swarm.sender)
    before = [peer.ask(do="usage")["cpu_s"] for peer in pair]
    times = [peer.ask(do="get", way=way, size_mb=size_mb)["time_s"] for peer in pair]
    after = [peer.ask(do="usage")["cpu_s"] for peer in pair]
    return {"time_s": times, "cpu_s": [now - then for now, then in zip(after, before, strict=True)]}


def _receivers(swarm: Swarm, options: argparse.Namespace) -> Figures:
    alone, together = [], []
    for _ in range(options.repeats):
        alone.append(options.size / _get(swarm.receivers[:1], options.size))
        together.append(len(swarm.receivers) * options.size / _get(swarm.receivers, options.size))
    return {"alone": statistics.median(alone), "together": statistics.median(together)}


def _get(receivers: list[PeerProcess], size_mb: int) -> float:
    """Have all of them get the sender's file at once; returns the seconds until the last one has it."""
    for receiver in receivers:
        receiver.tell(do="get", way="murmuration", size_mb=size_mb)
    return max(float(receiver.answer()["time_s"]) for receiver in receivers)


def _exchanges(swarm: Swarm, options: argparse.Namespace) -> Figures:
    quiet = swarm.receivers[0].ask(do="ask", times=EXCHANGES)
    beside: list[float] = []
    for _ in range(options.repeats):
        for receiver in swarm.receivers:
            receiver.tell(do="get_and_ask", size_mb=options.size)
        for receiver in swarm.receivers:
            beside += receiver.answer()["exchanges_ms"]
    ordered = sorted(beside)
    return {
        **quiet,
        "beside_bulk_ms": statistics.median(ordered),
        "beside_bulk_p95_ms": ordered[len(beside) * 95 // 100],
    }


def _large(swarm: Swarm, options: argparse.Namespace, idle: list[float]) -> Figures:
    swarm.offer(options.large)
    pair = (swarm.sender, swarm.receivers[0])
    for peer in pair:
        peer.ask(do="usage")
    time_s = _get(swarm.receivers[:1], options.large)
    rise = [peer.ask(do="usage")["peak_mb"] - before for peer, before in zip(pair, idle, strict=True)]
    return {"size_mb": options.large, "mb_per_s": options.large / time_s, "sender_mb": rise[0], "receiver_mb": rise[1]}


def verdicts(figures: Figures) -> list[tuple[str, float, str, float, bool]]:
    """Return what was wanted: words, figure, how it compares to the target, target, whether it was met."""
    rows = {row["way"]: row for row in figures["two_peers"]}
    ours, tls = rows["murmuration"], rows["trio TLS"]
    found = [
        ("two peers, of one trio TLS socket", min(ours[d] / tls[d] for d in ("down", "up")), ">=", TARGETS["tls"]),
        ("wss, of TCP", min(rows["wss"][d] / ours[d] for d in ("down", "up")), ">=", MIN_WEBSOCKET_SHARE),
        ("four receivers, of one", figures["receivers"]["together"] / figures["receivers"]["alone"], ">=", 0.8),
        ("1 kB on one stream, ms", figures["exchanges"]["kept_ms"], "<=", TARGETS["ask_ms"]),
        ("1 kB beside four bulk transfers, ms", figures["exchanges"]["beside_bulk_ms"], "<=", 20.0),
    ]
    for way in LATTICA_WAYS:
        row = rows.get(f"lattica {way}", {})
        for direction in ("up", "down"):
            if row.get(direction):
                found.append((f"of lattica {way}", ours[direction] / row[direction], ">=", TARGETS["lattica"]))
    if figures["large"]:
        rise = max(figures["large"]["sender_mb"], figures["large"]["receiver_mb"])
        found.append((f"memory for {figures['large']['size_mb']} MB, MB", rise, "<=", TARGETS["memory_mb"]))
    return [(*row, row[1] >= row[3] if row[2] == ">=" else row[1] <= row[3]) for row in found]


def show(figures: Figures, size_mb: int, console: Console) -> None:
    """Print the tables."""
    table = Table(title=f"{size_mb} MB between two processes, loopback")
    for heading in ("way", "MB/s down", "MB/s up", "CPU s/GB, both ends"):
        table.add_column(heading, justify="left" if heading == "way" else "right")
    for row in figures["two_peers"]:
        cells = [f"{row[key]:.0f}" if row.get(key) else "-" for key in ("down", "up")]
        table.add_row(row["way"], *cells, f"{row['cpu_s_per_gb']:.2f}" if "cpu_s_per_gb" in row else "-")
    console.print(table)
    table = Table(title="Against the targets")
    for heading in ("what", "measured", "target", "met"):
        table.add_column(heading, justify="left" if heading == "what" else "right")
    for what, figure, comparison, target, is_met in verdicts(figures):
        table.add_row(what, f"{figure:.2f}", f"{comparison} {target:g}", "yes" if is_met else "NO")
    console.print(table)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.transfer", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--size", type=int, default=100, metavar="MB")
    parser.add_argument("--large", type=int, default=1000, metavar="MB", help="0: leave it out")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--lattica", metavar="PYTHON", help="the Python of an environment with lattica in it")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="murmuration-transfer-") as folder:
        figures = measure(options, Path(folder))
    show(figures, options.size, Console())
    print(json.dumps({"benchmark": "transfer", "size_mb": options.size, "repeats": options.repeats, **figures}))


if __name__ == "__main__":
    main()
