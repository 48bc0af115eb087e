"""A private swarm of real daemons, from its ticket to a healed partition: how long it takes until all agree.

    python -m benchmarks.swarm_life --peers 30        (root: every device has a network namespace of its own)

One device founds the swarm; all others join with one ticket, as people do it, and start. Then a third of them is killed
(SIGKILL), and those that are left are parted into two halves by nftables and joined again, after both have written into
the shared state. The daemons have no trainers, and the time limits of one machine (`net.profile`). Printed are seconds

    agree    from the last daemon's start until every one knows every one
    notice   from the kill until all others count without the killed; the settings give the least and the most
    part     from the cut until each half counts itself alone
    heal     from the end of the cut until all know all, and what either half has written
"""

import argparse
import datetime
import json
import math
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.launcher import output_of
from netsim.local_swarm import LocalDaemon, log_events
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, Plan
from peer.config.reading import read_swarm_file
from peer.identity import peer_id_of, public_key_in
from peer.status.device import Status

GUARD_S = 600.0
POLL_S = 0.05


class Devices:
    """One device on each host of a network."""

    def __init__(self, network: LabNetwork, folder: Path, num_peers: int) -> None:
        self.network = network
        self.folder = folder
        self.hosts = [f"host-{index}" for index in range(num_peers)]
        self.daemons: list[LocalDaemon] = []

    def does(self, host: str, *words: str, given: str = "") -> str:
        """Run `murmuration` on a host and return what it wrote."""
        return output_of(*words, prefix=self.network.space(host).prefix, given=given, limit_s=GUARD_S)

    def start(self, host: str) -> LocalDaemon:
        """Start the daemon of a device that is set up."""
        folder = self.folder / host
        settings = (folder / "peer.toml").read_text()
        (folder / "peer.toml").write_text(settings.replace('#profile = "lan"', 'profile = "local"'))
        peer_id = peer_id_of(public_key_in(folder / "identity.key"))
        daemon = LocalDaemon(len(self.daemons), folder, peer_id, prefix=self.network.space(host).prefix)
        self.daemons.append(daemon)
        daemon.start()
        return daemon

    def found(self) -> str:
        """Found the swarm on the first host; return a ticket for all others."""
        first = self.hosts[0]
        self.does(first, "swarm", "new", str(self.folder / first), "--yes", "--name", "life", "--no-train")
        self.wait_for([self.start(first)], lambda status: bool(status.addresses))
        return self.does(first, "swarm", "ticket", str(self.folder / first), "--uses", "0").strip()

    def join(self, ticket: str) -> None:
        """Have all others join, one after the other, and start them together."""
        for host in self.hosts[1:]:
            self.does(host, "join", "-", str(self.folder / host), "--no-run", "--no-train", given=ticket)
        for host in self.hosts[1:]:
            self.start(host)

    def wait_for(self, daemons: Sequence[LocalDaemon], condition: Callable[[Status], bool]) -> float:
        """Wait until the status of each satisfies `condition`; return the time."""
        waiting, deadline = list(daemons), time.monotonic() + GUARD_S
        while waiting:
            status = waiting[0].status()
            if status is not None and condition(status):
                del waiting[0]
            elif time.monotonic() > deadline:
                raise SystemExit(f"{len(waiting)} of {len(daemons)} are not there within {GUARD_S:g} s")
            else:
                time.sleep(POLL_S)
        return time.time()

    def part(self, one: Sequence[int], other: Sequence[int], *, ends: bool = False) -> None:
        """Let nothing pass between two groups of hosts; `ends`: undo it."""
        act = self.network.rejoin if ends else self.network.part
        for a in one:
            for b in other:
                act(self.hosts[a], self.hosts[b])


def started_at(daemon: LocalDaemon) -> float:
    """Return when the daemon listened, in Unix time."""
    for event in log_events(daemon.log_path, ("daemon_started",)):
        return datetime.datetime.fromisoformat(str(event["timestamp"])).timestamp()
    raise SystemExit(f"no start in {daemon.log_path}:\n{daemon.log_tail()}")


def life(network: LabNetwork, folder: Path, num_peers: int) -> dict[str, float]:
    """Play it once; return seconds by the words of this module's docstring."""
    devices = Devices(network, folder, num_peers)
    ticket = devices.found()
    devices.join(ticket)
    daemons = devices.daemons
    try:
        agreed = devices.wait_for(daemons, lambda status: status.num_members == num_peers)
        result = {"peers": num_peers, "agree_s": agreed - max(map(started_at, daemons))}

        killed, left = daemons[-(num_peers // 3) :], daemons[: -(num_peers // 3)]
        at = time.time()
        for daemon in killed:
            daemon.kill()
        result["notice_s"] = devices.wait_for(left, lambda status: status.num_members == len(left)) - at
        knobs = read_swarm_file(folder / devices.hosts[0] / "swarm.toml").membership
        least_s = knobs.suspicion_mult * max(1.0, math.log10(num_peers)) * knobs.probe_interval_s
        result |= {"notice_least_s": least_s, "notice_most_s": 6 * least_s}

        half = len(left) // 2
        here, there = range(half), range(half, len(left))
        at = time.time()
        devices.part(here, there)
        devices.wait_for(left[:half], lambda status: status.num_members == half)
        result["part_s"] = devices.wait_for(left[half:], lambda status: status.num_members == len(left) - half) - at
        for host, key in ((here[0], "here"), (there[0], "there")):
            devices.does(devices.hosts[host], "kv", "set", key, "1", str(folder / devices.hosts[host]))
        at = time.time()
        devices.part(here, there, ends=True)
        devices.wait_for(left, lambda status: status.num_members == len(left))
        for index in (*here, *there):
            has_both(devices, index)
        result["heal_s"] = time.time() - at
    finally:
        for daemon in daemons:
            if daemon.is_running:
                daemon.kill()
    return {name: round(value, 2) for name, value in result.items()}


def has_both(devices: Devices, index: int) -> None:
    """Wait until a device reads what either half has written."""
    host = devices.hosts[index]
    while not {"here", "there"} <= set(devices.does(host, "kv", "list", str(devices.folder / host)).split()):
        time.sleep(POLL_S)


def main() -> None:
    """Run once and print one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=30)
    num_peers = parser.parse_args().peers
    plan = Plan(name="life", hosts=tuple(HostPlan(name=f"host-{index}") for index in range(num_peers)))
    with tempfile.TemporaryDirectory(prefix="life") as folder, lab(plan) as network:
        print(json.dumps({**life(network, Path(folder), num_peers), "load": round(os.getloadavg()[0], 1)}))


if __name__ == "__main__":
    main()
