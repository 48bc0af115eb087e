"""The reachability supervisor on loopback, and its view of the listening sockets."""

import random
from collections.abc import Callable, Sequence

import pytest
import trio
from multiaddr import Multiaddr

from peer.core.messages import PeerId
from peer.core.routing.addresses import Endpoint
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat import reachability as supervisor_module
from peer.net.nat.reachability import Listening, Reachability, ReachConfig, reach_status
from peer.net.transport import own_ips
from tests.waiting import until

GUARD_S = 20


@pytest.fixture(autouse=True)
def polls_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor_module, "POLL_S", 0.02)


LOOPBACK = "/ip4/127.0.0.1/tcp/0"
ANYWHERE = "/ip4/0.0.0.0/tcp/0"
QUIET = {"maps_ports": False, "punches": False, "asks_others": False}


def peer(
    seed: int, *listen: str, interfaces: Callable[[], Sequence[str]] | None = None, **config: object
) -> tuple[Libp2pTransport, Reachability]:
    transport = Libp2pTransport(bytes([seed]) * 32, listen)
    wishes = ReachConfig(**{**QUIET, **config})  # type: ignore[arg-type]  # by name
    return transport, Reachability(transport, wishes, random.Random(seed), interfaces=interfaces)


async def start(nursery: trio.Nursery, transport: Libp2pTransport, reach: Reachability) -> None:
    await nursery.start(transport.run)
    await nursery.start(reach.run)


async def test_on_loopback_all_is_as_without_it(nursery):
    transport, reach = peer(1, LOOPBACK)
    await start(nursery, transport, reach)
    (address,) = transport.addresses()
    assert address.startswith("/ip4/127.0.0.1/tcp/")
    assert reach.judgement.verdict == "unknown"
    assert not transport.hop.is_serving
    assert reach.mapper.mappings == ()


async def test_interfaces_take_the_place_of_0_0_0_0_and_loopback_is_left_out(nursery):
    transport, reach = peer(1, ANYWHERE, interfaces=lambda: ["127.0.0.1", "192.168.1.10", "25.9.0.10", "fd00::1"])
    await start(nursery, transport, reach)
    assert [address.split("/")[2] for address in transport.addresses()] == ["25.9.0.10", "192.168.1.10"]
    assert transport.hop.is_serving  # a public address, and nobody has said that it does not work


async def test_another_lease_is_noticed_and_told_once(nursery):
    ips = ["192.168.1.10"]
    transport, reach = peer(1, ANYWHERE, interfaces=lambda: list(ips))
    await start(nursery, transport, reach)
    told: list[list[str]] = []
    reach.listener = lambda: told.append(list(reach.addresses()))
    ips[:] = ["192.168.1.77"]
    with trio.fail_after(GUARD_S):
        await until(lambda: bool(told))
    assert ["192.168.1.77" in address for (address,) in told] == [True]


async def test_connections_of_an_address_that_is_gone_are_dropped(nursery):
    ips = ["127.0.0.1", "192.168.1.10"]
    transport, reach = peer(1, "/ip4/127.0.0.1/tcp/0", interfaces=lambda: list(ips))
    other, _ = peer(2, LOOPBACK)
    await start(nursery, transport, reach)
    await nursery.start(other.run)
    await transport.dial(place(other))
    assert transport.connected_peers() == [other.peer_id]
    ips.remove("192.168.1.10")  # not the one that is used
    with trio.fail_after(GUARD_S):
        await until(lambda: reach.listening.ips == ("127.0.0.1",))
        assert transport.connected_peers() == [other.peer_id]
        ips[:] = ["192.168.1.11"]
        await until(lambda: not transport.connected_peers())


def place(transport: Libp2pTransport) -> str:
    return f"{transport.host.get_transport_addrs()[0]}/p2p/{transport.peer_id}"


async def test_announced_addresses_come_first(nursery):
    transport, reach = peer(1, LOOPBACK, announce=("/dns4/example.org/tcp/4001",))
    await start(nursery, transport, reach)
    assert transport.addresses()[0] == f"/dns4/example.org/tcp/4001/p2p/{transport.peer_id}"


async def test_who_does_not_listen_is_reached_through_a_relay_that_is_configured(nursery):
    relay, supervisor = peer(1, LOOPBACK, relay="always")
    await start(nursery, relay, supervisor)
    assert relay.hop.is_serving
    hidden, reach = peer(2, relays=(relay.addresses()[0],))
    guest, _ = peer(3, LOOPBACK)
    await start(nursery, hidden, reach)
    await nursery.start(guest.run)
    with trio.fail_after(GUARD_S):
        await until(lambda: bool(hidden.addresses()))
        (address,) = hidden.addresses()
        assert address.endswith(f"/p2p/{relay.peer_id}/p2p-circuit/p2p/{hidden.peer_id}")
        assert await guest.dial(address) == hidden.peer_id
        assert guest.path(hidden.peer_id) == "relayed"
    status = reach_status(reach)
    assert status.verdict == "private"
    assert status.relays == (relay.peer_id,)
    assert reach_status(supervisor).num_reserved_here == 1


async def test_who_needs_no_relay_reserves_at_none(nursery):
    relay, supervisor = peer(1, LOOPBACK, relay="always")
    await start(nursery, relay, supervisor)
    local, of_local = peer(2, LOOPBACK, relays=(relay.addresses()[0],))
    hidden, of_hidden = peer(3, relays=(relay.addresses()[0],))
    await start(nursery, local, of_local)
    await start(nursery, hidden, of_hidden)
    with trio.fail_after(GUARD_S):
        await until(lambda: bool(hidden.addresses()))
    assert relay.hop.num_reservations == 1
    assert list(local.reservations.relays()) == []


async def test_relays_of_the_swarm_are_used_by_their_first_addresses(nursery):
    relay, supervisor = peer(1, LOOPBACK, relay="always")
    await start(nursery, relay, supervisor)
    hidden, reach = peer(2)
    await start(nursery, hidden, reach)
    own = hidden.peer_id
    reach.set_known_relays({PeerId("z"): ["/dns4/x/tcp/1"], own: [LOOPBACK], relay.peer_id: list(relay.addresses())})
    with trio.fail_after(GUARD_S):
        await until(lambda: bool(hidden.addresses()))
    assert reach.candidates == tuple(relay.addresses())


async def test_members_only_are_relayed_for(nursery):
    relay, supervisor = peer(1, LOOPBACK, relay="always")
    await start(nursery, relay, supervisor)
    asked: list[PeerId] = []
    supervisor.may_relay_for = lambda who: bool(asked.append(who))
    hidden, reach = peer(2, relays=(relay.addresses()[0],))
    await start(nursery, hidden, reach)
    with trio.fail_after(GUARD_S):
        await until(lambda: asked == [hidden.peer_id])
    assert list(hidden.addresses()) == []


TCP, QUIC, TCP6 = "/ip4/0.0.0.0/tcp/4001", "/ip4/0.0.0.0/udp/4001/quic-v1", "/ip6/::/tcp/4001"


class Host:
    """Sockets that are bound to these addresses."""

    def __init__(self, *bound: str) -> None:
        self._bound = bound

    def get_transport_addrs(self) -> list[Multiaddr]:
        return [Multiaddr(address) for address in self._bound]


def listening(*bound: str, ips: list[str]) -> Listening:
    made = Listening(Host(*bound), lambda: ips)  # type: ignore[arg-type]  # as much of a host as is needed
    made.look()
    return made


@pytest.mark.parametrize(
    ("bound", "ips", "ports"),
    [
        ((TCP, QUIC), ["127.0.0.1", "192.168.1.10"], [("tcp", 4001), ("udp", 4001)]),
        ((TCP, QUIC), ["127.0.0.1", "192.168.1.10", "25.1.0.1"], []),
        ((TCP,), ["127.0.0.1"], []),
        (("/ip4/127.0.0.1/tcp/4001",), ["192.168.1.10"], []),
        ((TCP6,), ["fd00::1"], []),
        ((TCP, "/ip4/192.168.1.10/tcp/4002"), ["192.168.1.10"], [("tcp", 4001), ("tcp", 4002)]),
    ],
)
def test_a_router_is_asked_for_private_ipv4_ports_only(bound, ips, ports) -> None:
    assert listening(*bound, ips=ips).ports_to_map() == ports


def test_each_family_gets_its_own_addresses() -> None:
    found = listening(TCP, TCP6, ips=["192.168.1.10", "fd00::1"]).endpoints()
    assert found == [Endpoint("tcp", "192.168.1.10", 4001), Endpoint("tcp", "fd00::1", 4001)]


def test_where_a_socket_is_seen_tells_which_it_is() -> None:
    of = listening(TCP, "/ip4/0.0.0.0/udp/4002/quic-v1", ips=["192.168.1.10"])
    assert of.port_seen_at(Endpoint("tcp", "25.1.0.7", 999)) == 4001
    assert of.port_seen_at(Endpoint("udp", "25.1.0.7", 999)) == 4002
    assert of.port_seen_at(Endpoint("tcp", "2a00::1", 999)) is None
    assert of.has_quic()
    assert not listening(TCP, "/ip4/127.0.0.1/udp/1/quic-v1", ips=["192.168.1.10"]).has_quic()


def test_a_look_tells_what_has_gone() -> None:
    ips = ["127.0.0.1", "192.168.1.10"]
    of = listening(TCP, ips=ips)
    assert of.look() is None
    ips[1] = "192.168.1.77"
    assert of.look() == {"192.168.1.10"}
    ips.append("10.0.0.1")
    assert of.look() == set()


def test_this_device_has_loopback() -> None:
    assert "127.0.0.1" in own_ips()
