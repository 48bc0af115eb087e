"""QUIC over real sockets on loopback: addresses, ports, and who is seen where."""

import socket

import pytest
import trio
from libp2p.identity.identify.identify import ID as IDENTIFY
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.peer.id import ID
from libp2p.transport.exceptions import OpenConnectionError
from multiaddr import Multiaddr

from peer.core.routing.addresses import split_peer
from peer.errors import ConfigError, NetError
from peer.net.libp2p_host import Libp2pTransport
from peer.net.stack.host import read_identify
from peer.net.stack.quic_tls import is_quic, quic_host_port, quic_multiaddr
from peer.net.stack.upgrader import propose_protocols
from peer.net.transport import Limits, expand
from tests.waiting import until

LOOPBACK = "/ip4/127.0.0.1/udp/0/quic-v1"
GUARD_S = 20  # only reached when something hangs


def transport(number: int, *listen: str, limits: Limits | None = None) -> Libp2pTransport:
    return Libp2pTransport(number.to_bytes(32, "big"), listen, limits)


async def run(nursery, number: int, *listen: str, limits: Limits | None = None) -> Libp2pTransport:
    started = transport(number, *(listen or (LOOPBACK,)), limits=limits)
    await nursery.start(started.run)
    return started


def port_of(peer: Libp2pTransport) -> int:
    return int(peer.addresses()[0].split("/")[4])


async def seen_at(peer: Libp2pTransport, other: Libp2pTransport) -> str:
    """Where `other` says it sees `peer`."""
    connection = peer.swarm.newest(ID.from_string(other.peer_id))
    stream = await connection.new_stream()
    await propose_protocols(stream.muxed_stream, [IDENTIFY])
    message: Identify = await read_identify(stream)
    return str(Multiaddr(message.observed_addr))


# Addresses


@pytest.mark.parametrize(
    ("text", "host_port"),
    [
        ("/ip4/1.2.3.4/udp/4001/quic-v1", ("1.2.3.4", 4001)),
        ("/ip6/2001:db8::1/udp/1/quic-v1", ("2001:db8::1", 1)),
        ("/dns/example.org/udp/4001/quic-v1", ("example.org", 4001)),
        ("/ip4/1.2.3.4/udp/4001/quic-v1/p2p/12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp", ("1.2.3.4", 4001)),
    ],
)
def test_quic_addresses(text, host_port):
    assert is_quic(Multiaddr(text))
    assert quic_host_port(Multiaddr(text)) == host_port


@pytest.mark.parametrize(
    "text",
    [
        "/ip4/1.2.3.4/udp/4001",
        "/ip4/1.2.3.4/tcp/4001",
        "/ip4/1.2.3.4/udp/4001/quic-v1/webtransport",
        "/ip4/1.2.3.4/udp/4001/quic-v1/p2p/12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp/p2p-circuit",
    ],
)
def test_what_is_not_a_quic_address(text):
    with pytest.raises(OpenConnectionError):
        quic_host_port(Multiaddr(text))


def test_addresses_are_written_as_they_are_read():
    assert str(quic_multiaddr("1.2.3.4", 5)) == "/ip4/1.2.3.4/udp/5/quic-v1"
    assert str(quic_multiaddr("::ffff:1.2.3.4", 5)) == "/ip4/1.2.3.4/udp/5/quic-v1"
    assert str(quic_multiaddr("fe80::1%eth0", 5)) == "/ip6/fe80::1/udp/5/quic-v1"


def test_unspecified_addresses_are_expanded():
    expanded = expand(["/ip4/0.0.0.0/udp/4001/quic-v1"])
    assert "/ip4/127.0.0.1/udp/4001/quic-v1" in expanded
    assert all(is_quic(Multiaddr(address)) for address in expanded)


# Listening


@pytest.mark.address("127.0.0.2")
async def test_tcp_and_quic_share_a_port_number(nursery):
    with trio.fail_after(GUARD_S):
        first = await run(nursery, 1, "/ip4/127.0.0.1/tcp/0")
        port = port_of(first)
        both = await run(nursery, 2, f"/ip4/127.0.0.2/tcp/{port}", f"/ip4/127.0.0.2/udp/{port}/quic-v1")
        assert {split_peer(address)[0] for address in both.addresses()} == {
            f"/ip4/127.0.0.2/tcp/{port}",
            f"/ip4/127.0.0.2/udp/{port}/quic-v1",
        }
        for address in both.addresses():
            assert await first.dial(address) == both.peer_id
            await first.disconnect(both.peer_id)


async def test_a_port_in_use_is_a_config_error(nursery):
    taken = await run(nursery, 1)
    with pytest.raises(ConfigError, match="the port is in use"):
        await transport(2, f"/ip4/127.0.0.1/udp/{port_of(taken)}/quic-v1").run()


async def test_an_address_of_somebody_else_is_a_config_error():
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1.*assign"):
        await transport(1, "/ip4/192.0.2.1/udp/4001/quic-v1").run()


@pytest.mark.address("::1")
async def test_ip6(nursery):
    with trio.fail_after(GUARD_S):
        one, other = await run(nursery, 1, "/ip6/::1/udp/0/quic-v1"), await run(nursery, 2, "/ip6/::1/udp/0/quic-v1")
        assert await one.dial(other.addresses()[0]) == other.peer_id
        assert await seen_at(one, other) == split_peer(one.addresses()[0])[0]


async def test_names_are_resolved(nursery):
    with trio.fail_after(GUARD_S):
        one, other = await run(nursery, 1), await run(nursery, 2)
        assert await one.dial(f"/dns4/localhost/udp/{port_of(other)}/quic-v1") == other.peer_id


@pytest.mark.address("127.0.0.2")
async def test_answers_leave_from_the_address_that_was_asked(nursery):
    with trio.fail_after(GUARD_S):
        one, other = await run(nursery, 1), await run(nursery, 2, "/ip4/0.0.0.0/udp/0/quic-v1")
        assert await one.dial(f"/ip4/127.0.0.77/udp/{port_of(other)}/quic-v1") == other.peer_id


# Dialing


async def test_dials_leave_from_the_port_listened_on(nursery):
    with trio.fail_after(GUARD_S):
        one, other, third = [await run(nursery, number) for number in (1, 2, 3)]
        await one.dial(other.addresses()[0])
        await one.dial(third.addresses()[0])
        own = split_peer(one.addresses()[0])[0]
        assert await seen_at(one, other) == own
        assert await seen_at(one, third) == own
        await other.dial(one.addresses()[0])


async def test_who_listens_nowhere_can_dial(nursery):
    with trio.fail_after(GUARD_S):
        one, other = transport(1), await run(nursery, 2)
        await nursery.start(one.run)
        assert await one.dial(other.addresses()[0]) == other.peer_id
        assert list(one.addresses()) == []


async def test_a_fresh_port_is_one_that_nobody_has_seen(nursery):
    with trio.fail_after(GUARD_S):
        one, other = await run(nursery, 1), await run(nursery, 2)
        address, peer = Multiaddr(split_peer(other.addresses()[0])[0]), ID.from_string(other.peer_id)
        connection = await one.swarm.dial_quic(address, peer, fresh=True)
        assert await seen_at(one, other) != split_peer(one.addresses()[0])[0]
        endpoint = connection.muxed_conn._endpoint
        await connection.close()
        await until(lambda: endpoint._socket.is_closed)  # it served this connection only


async def test_a_dial_to_nobody_fails_as_soon_as_the_network_says_so(nursery):
    limits = Limits(dial_s=GUARD_S)
    with trio.fail_after(GUARD_S / 2):
        one = await run(nursery, 1, limits=limits)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as gone:
            gone.bind(("127.0.0.1", 0))
            port = gone.getsockname()[1]
        with pytest.raises(NetError, match="refused"):
            await one.dial(f"/ip4/127.0.0.1/udp/{port}/quic-v1")
        other = await run(nursery, 2)
        assert await one.dial(other.addresses()[0]) == other.peer_id  # the socket has survived the ICMP message


@pytest.mark.address("127.0.0.2")
async def test_a_patient_dial_outlasts_refusals(nursery):
    """As when a hole is punched: the other side opens later."""
    with trio.fail_after(GUARD_S):
        one, late = await run(nursery, 1), await run(nursery, 2)
        port = port_of(late)
        refused = transport(3, f"/ip4/127.0.0.3/udp/{port}/quic-v1")
        address = Multiaddr(f"/ip4/127.0.0.3/udp/{port}/quic-v1")
        done = trio.Event()

        async def dial():
            await one.swarm.dial_quic(address, ID.from_string(refused.peer_id), is_patient=True)
            done.set()

        nursery.start_soon(dial)
        await until(lambda: one.swarm.quic._listening[0]._connections)
        await nursery.start(refused.run)
        await done.wait()
        assert list(one.connected_peers()) == [refused.peer_id]


async def test_punching_sends_from_the_port_listened_on(nursery):
    with trio.fail_after(GUARD_S):
        one, other = await run(nursery, 1), await run(nursery, 2)
        with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as target:
            await target.bind(("127.0.0.1", 0))
            await one.swarm.quic.punch(Multiaddr(f"/ip4/127.0.0.1/udp/{target.getsockname()[1]}/quic-v1"), count=2)
            seen = [await target.recvfrom(2000) for _ in range(2)]
        assert {address for _, address in seen} == {("127.0.0.1", port_of(one))}
        assert len({data for data, _ in seen}) == 2
        await one.swarm.quic.punch(Multiaddr(split_peer(other.addresses()[0])[0]))
        assert await one.dial(other.addresses()[0]) == other.peer_id
        assert not other.faults
