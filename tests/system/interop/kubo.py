"""A closed copy of the public network: kubo nodes and homes in network namespaces that have no route to the Internet.

kubo is the `ipfs` on PATH or beside the tests' Python (`make kubo`). Its defaults that name public hosts are removed
before its first start.
"""

import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from netsim.local_swarm import LocalDaemon
from netsim.namespaces import spaces
from netsim.namespaces.daemons import events, num
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, Nat, Plan, RouterPlan
from peer.config.template import change_setting
from peer.core.routing.reachability import ReachStatus
from peer.identity import peer_id_of, public_key_in
from peer.system.platforms import die_with_parent
from tests.waiting import OTHERS_GUARD_S

IPFS = shutil.which("ipfs") or shutil.which("ipfs", path=Path(sys.prefix) / "kubo" / "bin")
NODES = ("k1", "k2", "k3", "rsa")  # devices are told only the last one; the well-known nodes have RSA keys too
TCP, QUIC = "/ip4/0.0.0.0/tcp/4001", "/ip4/0.0.0.0/udp/4001/quic-v1"
LISTEN = ("--listen", TCP, "--listen", QUIC)
CLOSED = {
    "AutoConf": {"Enabled": False},
    "AutoTLS": {"Enabled": False},
    "DNS": {"Resolvers": {}},
    "Discovery": {"MDNS": {"Enabled": False}},
    "HTTPRetrieval": {"Enabled": False},
    "Internal": {"Libp2pForceReachability": "public"},
    "Ipns": {"DelegatedPublishers": []},
    "Plugins": {"Plugins": {"telemetry": {"Disabled": True, "Config": {"Mode": "off"}}}},
    "Routing": {"Type": "dhtserver", "DelegatedRouters": []},
    "Swarm": {"DisableNatPortMap": True},
    "Addresses": {
        "Swarm": [TCP, QUIC],
        "API": "/ip4/127.0.0.1/tcp/5001",
    },
}


def why_not() -> str:
    """Return why the lab cannot run here, or ""."""
    return spaces.why_not() if IPFS else "kubo is not installed: run `make kubo`, or put `ipfs` on PATH"


class Homes:
    """Devices that are set up and run by the command line, each on the host of the same name."""

    def __init__(self, network: LabNetwork, folder: Path) -> None:
        self.network, self.folder = network, folder
        self.daemons: dict[str, LocalDaemon] = {}
        self.nodes: dict[str, str] = {}
        self._kubos: list[subprocess.Popen[bytes]] = []

    def start_nodes(self) -> None:
        configs = {}
        for node in NODES:
            self.ipfs(node, "init", "--empty-repo", *(["--algorithm", "rsa", "--bits", "2048"] * (node == "rsa")))
            configs[node] = json.loads((self.folder / node / "config").read_text()) | CLOSED
            peer = configs[node]["Identity"]["PeerID"]
            self.nodes[node] = f"/ip4/{self.network.address(node)}/tcp/4001/p2p/{peer}"
        for number, node in enumerate(NODES):
            configs[node]["Bootstrap"] = [self.nodes[earlier] for earlier in NODES[:number]]
            (self.folder / node / "config").write_text(json.dumps(configs[node]))
            log = self.folder / f"{node}.log"
            with log.open("wb") as file:
                command = [*self.network.space(node).prefix, IPFS, "daemon"]
                self._kubos.append(
                    subprocess.Popen(command, env=self._env(node), stdout=file, stderr=file, preexec_fn=die_with_parent)
                )
            self.wait_for(lambda log=log: "Daemon is ready" in log.read_text(), f"{node} is ready")

    def _env(self, node: str) -> dict[str, str]:
        return {**os.environ, "IPFS_PATH": str(self.folder / node), "IPFS_TELEMETRY": "off", "GOMAXPROCS": "1"}

    def ipfs(self, node: str, *words: str) -> str:
        command = [*self.network.space(node).prefix, IPFS, *words]
        return subprocess.run(command, env=self._env(node), capture_output=True, text=True, check=True).stdout

    def run(self, host: str, *words: str, code: int = 0) -> str:
        """Run a command on a host, and return its output."""
        command = [*self.network.space(host).prefix, sys.executable, "-m", "peer.cli.main", *words]
        with tempfile.TemporaryFile("w+") as output:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=OTHERS_GUARD_S, check=False
            )
            output.seek(0)
            said = output.read()
        assert done.returncode == code, said + self._logs()
        assert "Traceback" not in said
        return said

    def found(self, host: str, *options: str) -> LocalDaemon:
        self.run(host, "swarm", "new", self.place(host), "-y", "--public-network", *LISTEN, *options)
        change_setting(self.folder / host / "peer.toml", "discovery", "public_nodes", [self.nodes["rsa"]])
        return self.start(host)

    def ticket(self, host: str, *options: str) -> str:
        return self.run(host, "swarm", "ticket", self.place(host), *options).strip()

    def join(self, host: str, ticket: str, *options: str, code: int = 0) -> str:
        words = ("join", ticket, self.place(host), "-y", "--no-run", "--public-network", *LISTEN, *options)
        return self.run(host, *words, code=code)

    def start(self, host: str) -> LocalDaemon:
        folder = self.folder / host
        for table, key, value in (("identity", "name", host), ("log", "format", "json")):
            change_setting(folder / "peer.toml", table, key, value)
        peer = peer_id_of(public_key_in(folder / "identity.key"))
        daemon = self.daemons[host] = LocalDaemon(0, folder, peer, prefix=self.network.space(host).prefix)
        daemon.start()
        self.wait_for(lambda: (status := daemon.status()) and status.addresses, f"{host} answers")
        return daemon

    def place(self, host: str) -> str:
        return str(self.folder / host)

    def wait_for(self, condition: Callable[[], object], what: str, within_s: float = OTHERS_GUARD_S) -> None:
        deadline = time.monotonic() + within_s
        while not condition():
            assert all(daemon.is_running for daemon in self.daemons.values()), self._logs()
            assert all(kubo.poll() is None for kubo in self._kubos), "a kubo node has ended"
            assert time.monotonic() < deadline, f"{what}: not within {within_s:g} s: {self._logs()}"
            time.sleep(0.5)

    def _logs(self) -> str:
        return "".join(f"\n{host}:\n{daemon.log_tail(12)}" for host, daemon in self.daemons.items())

    def wait_for_models(self, *hosts: str) -> None:
        """Wait until each host has mixed two more models."""
        goals = {host: num(self.daemons[host], "models_mixed") + 2 for host in hosts}
        self.wait_for(lambda: all(num(self.daemons[one], "models_mixed") >= goals[one] for one in hosts), "models")

    def reach(self, host: str) -> ReachStatus:
        status = self.daemons[host].status()
        return (status and status.reach) or ReachStatus()

    def paths(self, host: str) -> list[str]:
        """Return the path to each neighbour, with "" for one without a link."""
        status = self.daemons[host].status()
        return [row.path if row.linked else "" for row in status.neighbours] if status else []

    def logged(self, host: str, event: str) -> list[dict]:
        return [fields for _, fields in events(self.daemons[host], (event,))]

    def relayed(self) -> tuple[int, int]:
        """Return the number of circuits and their bytes, as all kubo nodes have counted them."""
        text = ""
        for node in NODES:
            with spaces.entered(self.network.space(node).name):
                api = http.client.HTTPConnection("127.0.0.1", 5001)
                api.connect()
            with contextlib.closing(api):
                api.request("GET", "/debug/metrics/prometheus")
                text += api.getresponse().read().decode()
        names = ('connections_total{type="opened"}', "data_transferred_bytes_total")
        circuits, size = (re.findall(rf"(?m)^libp2p_relaysvc_{re.escape(name)} (\S+)", text) for name in names)
        return int(sum(map(float, circuits))), int(sum(map(float, size)))

    def stop(self) -> None:
        for daemon in self.daemons.values():
            if daemon.is_running:
                daemon.cut_power()
        for kubo in self._kubos:
            kubo.kill()
            kubo.wait()


@contextlib.contextmanager
def homes_with(nats: Mapping[str, Nat]) -> Iterator[Homes]:
    """Run kubo nodes, a public host `server`, and each named host behind a router `HOST-r` of its kind."""
    plan = Plan(
        name="public",
        routers=tuple(RouterPlan(name=f"{host}-r", nat=nat) for host, nat in nats.items()),
        hosts=(
            *(HostPlan(name=name) for name in (*NODES, "server")),
            *(HostPlan(name=host, behind=f"{host}-r") for host in nats),
        ),
    )
    with lab(plan) as network, tempfile.TemporaryDirectory(prefix="mur-") as folder:
        homes = Homes(network, Path(folder))
        try:
            homes.start_nodes()
            yield homes
            for daemon in homes.daemons.values():
                assert "Traceback" not in daemon.log_path.read_text()
        finally:
            homes.stop()
