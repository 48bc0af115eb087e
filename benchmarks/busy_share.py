"""How much of its time a device trains while it exchanges: `python -m benchmarks.busy_share` (root).

Real daemons in network namespaces of their own, 20 ms from each other; one device is five times slower than the others.
Asynchronous methods (protocol `pairs`) against rounds in step. Target: 95 % with the former, whatever the latter give.

What it costs to wait is to be measured, not how many cores this machine has. So a local step is a real one, and then
rests until its modelled time is over (`train.step_s`): as if each device had a core, or a GPU, of its own. Busy is

    local steps · modelled time of one / (end of the last round − end of the first)

so that all else counts as idle: waiting, copying, mixing, evaluating, saving. Prints a table and one JSON line.
"""

import argparse
import json
import statistics
import tempfile
import time
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from rich.console import Console
from rich.table import Table

from netsim.local_swarm import LocalDaemon, round_lines
from netsim.namespaces.daemons import LabSwarm
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, LinkPlan, Plan
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from topology.registry import ComponentSpec

TARGET = 0.95
SLOWER = 5
GUARD_S = 600.0


@dataclass(frozen=True)
class Way:
    """A method, and the local steps of a round."""

    protocol: ComponentSpec
    algorithm: ComponentSpec
    local_steps: int


ASYNCHRONOUS = ("a2cid2", "dadao")
WAYS = {
    "rounds": Way(ComponentSpec("rounds"), ComponentSpec("gossip"), 10),
    "a2cid2": Way(ComponentSpec("pairs", {"rate": 1.0}), ComponentSpec("acid"), 10),
    "dadao": Way(ComponentSpec("pairs", {"rate": 1.0}), ComponentSpec("dadao", {"mu": 1.0, "smoothness": 100.0}), 1),
}


@dataclass
class Share:
    """The result of one method: each device's busy share (the slow one last), and exchanges per device and round."""

    busy: list[float]
    exchanges: float


def busy_share(daemon: LocalDaemon, step_s: float, local_steps: int) -> float:
    """Return the share of the time between its first and its last round in which a daemon trained."""
    ends = [datetime.fromisoformat(line["timestamp"]).timestamp() for line in round_lines(daemon.log_path)]
    return (len(ends) - 1) * local_steps * step_s / (ends[-1] - ends[0])


def plan_of(peers: int, delay_ms: float) -> Plan:
    """Return the network. Each host has one line, so a packet crosses two."""
    line = LinkPlan(delay_ms=delay_ms / 2)
    return Plan(name="busy", hosts=tuple(HostPlan(name=f"h{index}", link=line) for index in range(peers)))


def measure(way: Way, network: LabNetwork, folder: Path, *, round_s: float, lasts_s: float) -> Share:
    """Run a swarm for as long as that, from when the slow device has done a round on."""
    hosts = [host.name for host in network.plan.hosts]
    step_s = round_s / way.local_steps
    steps_s = [step_s] * (len(hosts) - 1) + [SLOWER * step_s]
    swarm = SwarmFile(
        name="busy",
        task=ComponentSpec("digits-mlp"),
        topology=ComponentSpec("ring"),
        protocol=way.protocol,
        method=MethodSettings(algorithm=way.algorithm, local_steps=way.local_steps),
        rounds=RoundSettings(start_members=len(hosts), quorum=1.0, deadline_s=60.0),
    )
    folder.mkdir()
    with LabSwarm(network, folder, swarm) as running:
        first, *others = (
            running.add(host, bootstrap=list(running.daemons.values())[:1], step_s=own_s)
            for host, own_s in zip(hosts, steps_s, strict=True)
        )
        first.start()
        running.wait_for(lambda: running.answers(first), "the first daemon is up", GUARD_S)
        for daemon in others:
            daemon.start()
        slow = others[-1]
        running.wait_for(lambda: bool(list(round_lines(slow.log_path))), "a round of the slow device", GUARD_S)
        time.sleep(lasts_s)
        daemons = list(running.daemons.values())
        for daemon in daemons:
            daemon.kill()
    busy = [busy_share(daemon, own_s, way.local_steps) for daemon, own_s in zip(daemons, steps_s, strict=True)]
    lines = [line for daemon in daemons for line in round_lines(daemon.log_path)]
    return Share(busy, statistics.mean(line["num_mixed"] for line in lines))


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.busy_share", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--round-s", type=float, default=1.0, help="local steps of a round, on the fast devices")
    parser.add_argument("--lasts-s", type=float, default=60.0)
    parser.add_argument("--delay-ms", type=float, default=20.0, help="one way")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
    options = parser.parse_args()
    table = Table("method", "busy, fast devices", "busy, slow device", "exchanges a round")
    found: dict[str, Share] = {}
    with lab(plan_of(options.peers, options.delay_ms)) as network, tempfile.TemporaryDirectory(prefix="mur-") as folder:
        for name in options.ways:
            way, place = WAYS[name], Path(folder) / name
            share = found[name] = measure(way, network, place, round_s=options.round_s, lasts_s=options.lasts_s)
            *fast, slow = share.busy
            table.add_row(name, f"{statistics.mean(fast):.1%}", f"{slow:.1%}", f"{share.exchanges:.2f}")
    console = Console()
    console.print(table)
    for name in ASYNCHRONOUS:
        if name in found:
            worst = min(found[name].busy)
            console.print(f"{name}: worst device {worst:.1%}; target >= {TARGET:.0%}: {_verdict(worst)}")
    print(json.dumps({"benchmark": "busy_share", "busy": {name: share.busy for name, share in found.items()}}))


def _verdict(share: float) -> str:
    return "met" if share >= TARGET else "MISSED"


if __name__ == "__main__":
    main()
