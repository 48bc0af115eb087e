"""UPnP and NAT-PMP against miniupnpd, the daemon of many home routers, on a router of a lab network.

Needs root, namespaces and the program (`apt install miniupnpd-nftables`, or its path in the variable MINIUPNPD);
skipped with the reason elsewhere.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, Plan, RouterPlan
from netsim.namespaces.spaces import entered, why_not
from tests.net.nat.reachability.village import Villager
from tests.waiting import OTHERS_GUARD_S as GUARD_S

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.processes
PLAN = Plan(
    name="router",
    routers=(RouterPlan(name="home"),),
    hosts=(HostPlan(name="in", behind="home"), HostPlan(name="out")),
)
PROGRAM = os.environ.get("MINIUPNPD") or shutil.which("miniupnpd") or ""
RULES = """
table inet miniupnpd {
    chain forward { type filter hook forward priority -25; policy accept; jump MINIUPNPD
    }
    chain prerouting { type nat hook prerouting priority -110; policy accept; jump PREROUTING_MINIUPNPD
    }
    chain postrouting { type nat hook postrouting priority 90; policy accept; jump POSTROUTING_MINIUPNPD
    }
    chain MINIUPNPD {
    }
    chain PREROUTING_MINIUPNPD {
    }
    chain POSTROUTING_MINIUPNPD {
    }
}
"""
SETTINGS = """
ext_ifname=wan
ext_ip={outside}
listening_ip=lan
enable_upnp={upnp}
enable_natpmp={natpmp}
upnp_table_name=miniupnpd
upnp_nat_table_name=miniupnpd
upnp_forward_chain=MINIUPNPD
upnp_nat_chain=PREROUTING_MINIUPNPD
upnp_nat_postrouting_chain=POSTROUTING_MINIUPNPD
uuid=00000000-0000-0000-0000-000000000001
allow 1024-65535 0.0.0.0/0 1024-65535
"""


@pytest.fixture
def network() -> Iterator[LabNetwork]:
    if reason := why_not() or ("" if PROGRAM else "miniupnpd is not installed (MINIUPNPD names no program)"):
        pytest.skip(reason)
    with lab(PLAN) as network:
        network.space("home").nft(RULES)
        yield network


@pytest.mark.parametrize(("protocol", "upnp", "natpmp"), [("NAT-PMP", "no", "yes"), ("UPnP", "yes", "no")])
def test_the_port_is_forwarded_and_closed_again(
    network: LabNetwork, tmp_path: Path, protocol: str, upnp: str, natpmp: str
) -> None:
    settings = tmp_path / "miniupnpd.conf"
    settings.write_text(SETTINGS.format(outside=network.address("home"), upnp=upnp, natpmp=natpmp))
    router = subprocess.Popen(
        [*network.space("home").prefix, PROGRAM, "-d", "-f", str(settings), "-P", str(tmp_path / "pid")],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    peer = begin(network)
    try:
        mapped = wait_for_mapping(peer, protocol)
        assert mapped == f"/ip4/{network.address('home')}/tcp/4001"
        assert connects(network, 4001)
    finally:
        end(peer)
        closed_at = time.monotonic()
        while router.poll() is None and connects(network, 4001) and time.monotonic() - closed_at < GUARD_S:
            time.sleep(0.1)  # a process of others: there is nothing to wait on
        rules = network.space("home").run("nft", "list", "chain", "inet", "miniupnpd", "PREROUTING_MINIUPNPD")
        router.terminate()
        router.wait(GUARD_S)
    assert "dnat" not in rules


def begin(network: LabNetwork) -> subprocess.Popen[bytes]:
    villager = Villager(
        name="in", space=network.space("in").name, seed=1, listen=("/ip4/0.0.0.0/tcp/4001",), portmap=True
    )
    peer = subprocess.Popen(
        [sys.executable, "-m", "tests.net.nat.reachability.village"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        cwd=ROOT,
    )
    assert peer.stdin is not None
    peer.stdin.write(msgspec.json.encode([villager]) + b"\n")
    peer.stdin.flush()
    return peer


def wait_for_mapping(peer: subprocess.Popen[bytes], protocol: str) -> str:
    guard = threading.Timer(GUARD_S, peer.terminate)
    guard.start()
    told: dict[str, object] = {}
    try:
        assert peer.stdout is not None
        for line in peer.stdout:
            told = json.loads(line)
            if isinstance(mapped := told["mapped"], list) and mapped and told["mapped_by"] == protocol:
                return str(mapped[0])
    finally:
        guard.cancel()
    raise AssertionError(f"nothing was mapped: {told}")


def end(peer: subprocess.Popen[bytes]) -> None:
    assert peer.stdin is not None
    assert peer.stdout is not None
    peer.stdin.close()
    peer.stdout.read()
    peer.wait(GUARD_S)
    peer.stdout.close()


def connects(network: LabNetwork, port: int) -> bool:
    with entered(network.space("out").name):
        sock = socket.socket()
    with sock:
        sock.settimeout(1.0)
        return sock.connect_ex((network.address("home"), port)) == 0
