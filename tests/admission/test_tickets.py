"""A ticket and a member's record cover each network of a machine."""

import socket
from types import SimpleNamespace

import psutil
import pytest

from peer.admission.tickets import MAX_MEMBER_BYTES, member_addresses
from peer.core.admission.ticket import Ticket, read_ticket, ticket_text
from peer.core.routing.addresses import host_of
from peer.core.routing.reachability import ReachInputs, plan_reachability
from peer.identity import Identity
from peer.net.nat.reachability import Listening
from peer.net.transport import expand, own_ips

MEMBER = Identity.generate().peer_id
LISTEN = [f"{host}/{way}" for host in ("/ip4/0.0.0.0", "/ip6/::") for way in ("tcp/1", "udp/1/quic-v1")]
NAMES = ("docker0", "br-0123456789ab", "br-ba9876543210", "podman0", "cni0", "virbr0", "lxdbr0", "flannel.1")
BRIDGES = {name: [f"172.{17 + number}.0.1"] for number, name in enumerate(NAMES)}
LAN, VPN = "192.168.1.20", "172.30.0.1"


def set_interfaces(monkeypatch, interfaces):
    found = {
        name: [SimpleNamespace(address=ip, family=socket.AF_INET6 if ":" in ip else socket.AF_INET) for ip in ips]
        for name, ips in {"lo": ["127.0.0.1"], **interfaces}.items()
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)


def published(listen, circuits=()):
    listening = Listening(SimpleNamespace(get_transport_addrs=lambda: listen), own_ips)
    listening.look()
    known = ReachInputs(listening=listening.addresses(), bridges=listening.bridges, circuits=circuits)
    plan = plan_reachability(known, relay="auto")
    return [*plan.direct, *plan.circuits]


def in_ticket(addresses):
    ticket = Ticket(bytes(32), "birds", member_addresses({MEMBER: addresses}))
    return read_ticket(ticket_text(ticket)).places[0].addresses


@pytest.mark.parametrize("addresses_of", [expand, published])
@pytest.mark.parametrize(
    ("interfaces", "first"),
    [
        ({"eth0": [LAN], **BRIDGES, "wg0": [VPN]}, {LAN, VPN}),
        ({**BRIDGES, "br-lan": [LAN], "br0": [VPN], "wg0": ["fd00::1"]}, {LAN, VPN, "fd00::1"}),
        ({"eth0": [LAN, *(f"2001:db8::{n}" for n in range(1, 9))], "wg0": [VPN]}, {LAN, VPN, "2001:db8::1"}),
        ({f"wg{n}": [f"10.{n}.0.1"] for n in range(8)}, {f"10.{n}.0.1" for n in range(8)}),
        ({"eth0": [LAN], "wg0": ["10.8.0.1"], "wg1": ["10.8.0.5"]}, {LAN, "10.8.0.1", "10.8.0.5"}),
        ({**BRIDGES, "eth0": ["172.31.0.2"]}, {"172.31.0.2"}),  # inside a container
    ],
)
def test_each_network_comes_before_the_bridges(monkeypatch, addresses_of, interfaces, first):
    set_interfaces(monkeypatch, interfaces)
    hosts = [host for host in dict.fromkeys(map(host_of, in_ticket(addresses_of(LISTEN)))) if host != "2001:db8::2"]
    assert set(hosts[: len(first)]) == first


def test_bridges_displace_neither_quic_nor_circuits(monkeypatch):
    set_interfaces(monkeypatch, {"eth0": [LAN], **BRIDGES, "wg0": [VPN]})
    circuits = tuple(f"/ip4/192.0.2.{n}/tcp/1/p2p/{MEMBER}/p2p-circuit" for n in range(3))
    tcp, quic = ([f"/ip4/{ip}/{way}" for ip in (LAN, VPN)] for way in ("tcp/1", "udp/1/quic-v1"))
    record = published(LISTEN, circuits)
    assert record == [*tcp, *quic, "/ip4/172.17.0.1/tcp/1", *circuits]
    assert in_ticket(record) == (*tcp, "/ip4/172.17.0.1/tcp/1", circuits[0])


def test_many_networks_stay_within_the_limits_of_a_ticket():
    assert len(in_ticket([f"/ip4/10.{n}.0.1/tcp/1" for n in range(20)])) == 8
    assert len("".join(in_ticket([f"/dns4/{'a' * 110}{n}/tcp/1" for n in range(8)]))) <= MAX_MEMBER_BYTES
