"""Punches through real routers, in network namespaces; and on loopback, where nothing stands in between."""

import json
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, Plan, RouterPlan
from netsim.namespaces.spaces import why_not
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat.punch import HolePuncher
from peer.net.transport import FaultLog
from tests.waiting import OTHERS_GUARD_S as GUARD_S
from tests.waiting import until

ROOT = Path(__file__).parents[3]
HOMES = Plan(
    name="homes",
    routers=(RouterPlan(name="ra"), RouterPlan(name="rb")),
    hosts=(HostPlan(name="relay"), HostPlan(name="a", behind="ra"), HostPlan(name="b", behind="rb")),
)


async def test_neighbours_leave_the_relay(nursery):
    """Relay, caller and called on one device: the called one tells where it listens, the caller dials."""
    relay, caller, called = (Libp2pTransport(bytes(31) + bytes([seed]), ["/ip4/127.0.0.1/tcp/0"]) for seed in (1, 2, 3))
    for transport in (relay, caller, called):
        await nursery.start(transport.run)
    for transport in (caller, called):
        punching = HolePuncher(transport, transport.host, transport.addresses, random.Random(1), FaultLog("punch_test"))
        await nursery.start(punching.run)
    relay.hop.set_serving(True)
    called.reservations.set_candidates(relay.addresses())
    called.reservations.set_want(1)
    await until(called.reservations.addresses)
    await caller.dial(called.reservations.addresses()[0])
    await until(lambda: caller.path(called.peer_id) == called.path(caller.peer_id) == "direct")


@pytest.fixture(scope="module")
def homes() -> Iterator[LabNetwork]:
    if reason := why_not():
        pytest.skip(reason)
    with lab(HOMES) as network:
        yield network


@pytest.mark.processes
def test_two_homes_leave_the_relay(homes):
    """Port-restricted NATs on both sides; with one transport at a time, so that it is the one that succeeds."""
    spaces = [homes.space(host).name for host in ("relay", "a", "b")]
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.namespaces.travellers", homes.address("relay"), *spaces, "tcp", "udp"],
        cwd=ROOT,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=GUARD_S,
        check=True,
    )
    said = [json.loads(line) for line in done.stdout.splitlines()]
    assert [(one["listen"], one["first"], one["echo"]) for one in said] == [
        ("tcp", "relayed", "direct"),
        ("udp", "relayed", "quic"),
    ]
    assert ["/tcp/" in said[0]["via"], "/udp/" in said[1]["via"]] == [True, True]
