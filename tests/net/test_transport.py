"""The helpers that all protocols share: the fault log and addresses."""

import socket

import pytest
from structlog.testing import capture_logs

from peer.core.routing import addresses
from peer.net import transport
from peer.net.transport import MAX_REMEMBERED, FaultLog


def test_faults_are_counted_each_time_and_logged_once_per_culprit():
    faults = FaultLog("net_fault")
    with capture_logs() as logs:
        for _ in range(3):
            faults.note("garbage", "p", detail="x")
        faults.note("garbage", "q")
        faults.note("stalled", "p")
    assert faults.counts == {"garbage": 4, "stalled": 1}
    assert [(entry["kind"], entry["peer"]) for entry in logs] == [("garbage", "p"), ("garbage", "q"), ("stalled", "p")]


def test_the_memory_of_faults_is_bounded():
    faults = FaultLog("net_fault")
    with capture_logs() as logs:
        for i in range(2 * MAX_REMEMBERED):
            faults.note("garbage", f"p{i}")
        faults.note("garbage", "p0")
    assert len(logs) == 2 * MAX_REMEMBERED + 1
    assert len(faults._seen) == MAX_REMEMBERED


@pytest.fixture
def interfaces(monkeypatch):
    found = {
        socket.AF_INET: ["127.0.0.1", "192.0.2.7", "10.0.0.7"],
        socket.AF_INET6: ["::1", "2001:db8::7"],
    }
    monkeypatch.setattr(transport, "interface_addresses", found.__getitem__)


def test_unspecified_addresses_are_replaced_and_loopback_comes_last(interfaces):
    assert transport.expand(["/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/4002", "/ip4/198.51.100.1/tcp/5"]) == [
        "/ip4/192.0.2.7/tcp/4001",
        "/ip4/10.0.0.7/tcp/4001",
        "/ip6/2001:db8::7/tcp/4002",
        "/ip4/198.51.100.1/tcp/5",
        "/ip4/127.0.0.1/tcp/4001",
        "/ip6/::1/tcp/4002",
    ]


def test_no_more_addresses_than_a_record_carries(interfaces):
    assert len(transport.expand(f"/ip4/192.0.2.{i}/tcp/1" for i in range(20))) == 8


def test_addresses_of_this_device():
    assert "127.0.0.1" in transport.interface_addresses(socket.AF_INET)
    assert not any(ip.startswith("fe80") for ip in transport.interface_addresses(socket.AF_INET6))


def test_split_peer():
    assert addresses.split_peer("/ip4/1.2.3.4/tcp/1/p2p/12D3K") == ("/ip4/1.2.3.4/tcp/1", "12D3K")
    assert addresses.split_peer("/ip4/1.2.3.4/tcp/1") == ("/ip4/1.2.3.4/tcp/1", None)
    relay = "/ip4/1.2.3.4/tcp/1/p2p/R/p2p-circuit"
    assert addresses.split_peer(relay) == (relay, None), "the relay is not who is at the end of the way"
    assert addresses.split_peer(f"{relay}/p2p/12D3K") == (relay, "12D3K")


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("/ip4/1.2.3.4/tcp/1/p2p/R/p2p-circuit/p2p/X", ("/ip4/1.2.3.4/tcp/1/p2p/R", "X")),
        ("/ip4/1.2.3.4/udp/1/quic-v1/p2p/R/p2p-circuit", ("/ip4/1.2.3.4/udp/1/quic-v1/p2p/R", None)),
        ("/p2p/R/p2p-circuit/p2p/X", ("/p2p/R", "X")),
    ],
)
def test_split_circuit(address, parts):
    assert addresses.is_circuit(address)
    assert addresses.split_circuit(address) == parts


@pytest.mark.parametrize(
    "address",
    [
        "",
        "/ip4/1.2.3.4/tcp/1/p2p/R",
        "/ip4/1.2.3.4/tcp/1/p2p-circuit/p2p/X",
        "/p2p-circuit/p2p/X",
        "/p2p/R/p2p-circuit/p2p/S/p2p-circuit/p2p/X",
        "/p2p/R/p2p-circuit/p2p-circuit/p2p/X",
        "/p2p/R/p2p-circuit/ip4/1.2.3.4/tcp/1/p2p/X",
        "/p2p/R/p2p-circuit/ip4/1.2.3.4",
    ],
)
def test_what_is_no_circuit(address):
    with pytest.raises(ValueError, match="circuit"):
        addresses.split_circuit(address)
