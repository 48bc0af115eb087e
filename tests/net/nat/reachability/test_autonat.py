"""AutoNAT dial-backs and the probe of the QUIC socket's public address."""

import socket

import pytest
import trio
from libp2p.host.autonat.pb.autonat_pb2 import Message
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from peer.core.messages import PeerId
from peer.core.routing.addresses import Endpoint, endpoint_of
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat import autonat
from peer.net.nat.autonat import AUTONAT, MAX_ASKED, AutonatServer, DialBackLimits, FreshDialer, UdpProbing
from tests.waiting import until

GUARD_S = 20
LOOPBACK, QUIC = "/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.1/udp/0/quic-v1"


def transport_of(seed: int, *listen: str) -> Libp2pTransport:
    return Libp2pTransport(bytes([seed]) * 32, listen or [LOOPBACK])


def serve(transport: Libp2pTransport, limits: DialBackLimits | None = None) -> AutonatServer:
    server = AutonatServer(FreshDialer(transport.swarm).dial_back, transport.swarm.faults, limits)
    transport.host.set_stream_handler(AUTONAT, server.handle)
    return server


async def pair(nursery: trio.Nursery, limits: DialBackLimits | None = None):
    """An asker that is connected to a server."""
    asker, server = transport_of(1), transport_of(2)
    autonat_server = serve(server, limits)
    await nursery.start(asker.run)
    await nursery.start(server.run)
    await asker.dial(server.addresses()[0])
    return asker, server, autonat_server


def place(transport: Libp2pTransport) -> str:
    return transport.addresses()[0].partition("/p2p/")[0]


def unused_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    with socket.socket(type=kind) as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


async def test_who_listens_is_reached_by_a_stranger_and_nobody_is_blamed(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, autonat_server = await pair(nursery)
        assert await autonat.ask(asker.host, server.peer_id, place(asker)) == "reached"
        assert autonat_server.num_served == 1
        await until(lambda: asker.connected_peers() == [server.peer_id])  # the stranger has left again
        assert asker.path(server.peer_id) == "direct"
    assert not asker.faults
    assert not server.faults


async def test_quic_is_dialed_back_too_by_a_stranger(nursery):
    with trio.fail_after(GUARD_S):
        asker, server = transport_of(1, LOOPBACK, QUIC), transport_of(2)
        serve(server)
        await nursery.start(asker.run)
        await nursery.start(server.run)
        await asker.dial(server.addresses()[0])
        (quic,) = [address.partition("/p2p/")[0] for address in asker.addresses() if "/quic-v1" in address]
        assert await autonat.ask(asker.host, server.peer_id, quic) == "reached"
        gone = f"/ip4/127.0.0.1/udp/{unused_port(socket.SOCK_DGRAM)}/quic-v1"
        assert await autonat.ask(asker.host, server.peer_id, gone) == "unreachable"
        await until(lambda: asker.connected_peers() == [server.peer_id])
    assert not asker.faults
    assert not server.faults


async def test_a_port_that_nobody_listens_on_is_not_reached_although_a_connection_exists(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, _ = await pair(nursery)
        assert await autonat.ask(asker.host, server.peer_id, f"/ip4/127.0.0.1/tcp/{unused_port()}") == "unreachable"


async def test_another_peer_at_that_address_does_not_count(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, _ = await pair(nursery)
        assert await autonat.ask(asker.host, server.peer_id, place(server)) == "unreachable"


async def test_other_hosts_are_not_dialed(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, autonat_server = await pair(nursery)
        for address in ("/ip4/127.0.0.2/tcp/4001", "/ip4/192.0.2.1/tcp/80", "/dns4/localhost/tcp/4001"):
            assert await autonat.ask(asker.host, server.peer_id, address) == "refused"
        assert autonat_server.num_served == 0


async def test_a_peer_that_does_not_speak_it_refuses(nursery):
    with trio.fail_after(GUARD_S):
        asker, other = transport_of(1), transport_of(2)
        await nursery.start(asker.run)
        await nursery.start(other.run)
        await asker.dial(other.addresses()[0])
        assert await autonat.ask(asker.host, other.peer_id, place(asker)) == "refused"


async def test_requests_are_bounded_per_peer_and_served_again_later(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, autonat_server = await pair(nursery, DialBackLimits(per_peer=2))
        answers = [await autonat.ask(asker.host, server.peer_id, place(asker)) for _ in range(3)]
        assert answers == ["reached", "reached", "refused"]
        assert server.faults["too_many_dial_backs"] == 1
        autonat_server._window_ends = trio.current_time()
        assert await autonat.ask(asker.host, server.peer_id, place(asker)) == "reached"


@pytest.mark.parametrize("limits", [DialBackLimits(per_ip=1), DialBackLimits(per_window=1)])
async def test_requests_are_bounded_per_ip_and_in_all(nursery, limits):
    with trio.fail_after(GUARD_S):
        asker, server, _ = await pair(nursery, limits)
        other = transport_of(3)
        await nursery.start(other.run)
        await other.dial(server.addresses()[0])
        assert await autonat.ask(asker.host, server.peer_id, place(asker)) == "reached"
        assert await autonat.ask(other.host, server.peer_id, place(other)) == "refused"


async def test_a_dial_back_that_hangs_is_a_failure_and_frees_its_place(nursery):
    """The peer's own kernel takes the connection, but no handshake follows."""
    with trio.fail_after(GUARD_S), socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        deaf.listen()
        asker, server, autonat_server = await pair(nursery, DialBackLimits(dial_s=0.05, at_once=1))
        for _ in range(2):
            outcome = await autonat.ask(asker.host, server.peer_id, f"/ip4/127.0.0.1/tcp/{deaf.getsockname()[1]}")
            assert outcome == "unreachable"
        assert autonat_server._num_now == 0


async def test_a_request_for_somebody_else_is_refused(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, autonat_server = await pair(nursery)
        request = Message(type=Message.DIAL)
        request.dial.peer.id = ID.from_string(server.peer_id).to_bytes()
        request.dial.peer.addrs.append(Multiaddr(place(asker)).to_bytes())
        assert (await say(asker, server, request.SerializeToString())).dialResponse.status == Message.E_BAD_REQUEST
        assert autonat_server.num_served == 0


async def test_nonsense_is_counted_and_costs_only_its_stream(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, _ = await pair(nursery)
        stream = await asker.host.new_stream(ID.from_string(server.peer_id), [AUTONAT])
        await stream.write(b"\x03\xff\xff\xff")
        await until(lambda: server.faults["bad_message"] == 1)
        assert await autonat.ask(asker.host, server.peer_id, place(asker)) == "reached"


async def test_at_most_two_endpoints_of_a_request_are_dialed(nursery):
    with trio.fail_after(GUARD_S):
        asker, server, autonat_server = await pair(nursery)
        request = Message(type=Message.DIAL)
        request.dial.peer.id = ID.from_string(asker.peer_id).to_bytes()
        for _ in range(5):
            request.dial.peer.addrs.append(Multiaddr(f"/ip4/127.0.0.1/tcp/{unused_port()}").to_bytes())
        request.dial.peer.addrs.append(Multiaddr(place(asker)).to_bytes())
        request.dial.peer.addrs.append(b"garbage")
        assert (await say(asker, server, request.SerializeToString())).dialResponse.status == Message.E_DIAL_ERROR
        assert autonat_server.num_served == 2


async def test_a_dial_back_leaves_from_a_port_that_was_never_used(nursery):
    asker, server, _ = await pair(nursery)
    seen: list[tuple[str, int]] = []
    listener = trio.socket.socket()
    await listener.bind(("127.0.0.1", 0))
    listener.listen()

    async def accept() -> None:
        conn, remote = await listener.accept()
        seen.append(remote)
        conn.close()

    with trio.fail_after(GUARD_S), listener:
        nursery.start_soon(accept)
        dialer = FreshDialer(server.swarm)
        endpoint = Endpoint("tcp", "127.0.0.1", listener.getsockname()[1])
        assert not await dialer.dial_back(endpoint, ID.from_string(asker.peer_id))
    assert f"/tcp/{seen[0][1]}" not in place(server)


async def say(asker: Libp2pTransport, server: Libp2pTransport, body: bytes) -> Message:
    stream = await asker.host.new_stream(ID.from_string(server.peer_id), [AUTONAT])
    await stream.write(autonat.encode_varint_prefixed(body))
    answer = Message()
    answer.ParseFromString(await autonat.read_varint_prefixed_bytes_limited(stream, 4096))
    await stream.close()
    return answer


class Asked(UdpProbing):
    """Answers without a network, from wherever the peer is."""

    def __init__(self, *, is_wanted: bool = True) -> None:
        self.order: list[Endpoint] = []
        self.notes: list[tuple[PeerId, Endpoint]] = []
        transport = Libp2pTransport(bytes(32), [])
        super().__init__(transport.swarm, lambda peer, _at, seen: self.notes.append((peer, seen)), lambda: is_wanted)

    async def _seen_by(self, peer: ID, at: Endpoint) -> Endpoint | None:
        await trio.lowlevel.checkpoint()
        self.order.append(at)
        return Endpoint("udp", "25.1.0.7", 4001)


def peer_id(number: int) -> PeerId:
    return Libp2pTransport(bytes([number]) * 32, []).peer_id


def at(number: int, host: int = 1) -> Endpoint:
    return Endpoint("udp", f"30.{number}.0.{host}", 4001)


async def test_the_listening_socket_is_seen_and_no_path_changes(nursery):
    asker, other = Libp2pTransport(bytes([1]) * 32, [QUIC]), Libp2pTransport(bytes([2]) * 32, [QUIC])
    await nursery.start(asker.run)
    await nursery.start(other.run)
    seen: list[Endpoint] = []
    probing = UdpProbing(asker.swarm, lambda _peer, _at, endpoint: seen.append(endpoint), lambda: True)
    own, there = (endpoint_of(transport.addresses()[0]) for transport in (asker, other))
    assert there is not None
    with trio.fail_after(GUARD_S):
        nursery.start_soon(probing.run)
        probing.add(other.peer_id, there)
        await until(lambda: bool(seen))
        await until(lambda: not other.connected_peers())
    assert seen == [own]
    assert asker.connected_peers() == []
    assert not asker.faults
    assert not other.faults


async def test_peers_of_one_network_are_one_voice_and_few_are_asked(nursery, autojump_clock):
    probing = Asked()
    nursery.start_soon(probing.run)
    for number in range(1, 4):
        probing.add(peer_id(number), at(1, number))
    for number in range(4, 12):
        probing.add(peer_id(number), at(number))
    await trio.sleep(1)
    assert len(probing.order) == len(probing.notes) == MAX_ASKED
    assert len({endpoint.ip.split(".")[1] for endpoint in probing.order}) == MAX_ASKED


async def test_who_was_asked_is_asked_again_after_a_while_or_in_another_network(nursery, autojump_clock):
    probing = Asked()
    nursery.start_soon(probing.run)
    probing.add(peer_id(1), at(1))
    await trio.sleep(autonat.AGAIN_S - 1)
    assert len(probing.order) == 1
    await trio.sleep(2)
    assert len(probing.order) == 2
    probing.ask_again()
    await trio.sleep(1)
    assert len(probing.order) == 3


async def test_who_left_is_not_asked(nursery, autojump_clock):
    probing = Asked()
    probing.add(peer_id(1), at(1))
    probing.remove(peer_id(1))
    nursery.start_soon(probing.run)
    await trio.sleep(1)
    assert probing.order == []


async def test_without_a_quic_socket_nobody_is_asked(nursery, autojump_clock):
    probing = Asked(is_wanted=False)
    probing.add(peer_id(1), at(1))
    nursery.start_soon(probing.run)
    await trio.sleep(10_000)
    assert probing.order == []


async def test_nobody_there_costs_nothing_but_time(nursery):
    asker = Libp2pTransport(bytes([1]) * 32, [QUIC])
    await nursery.start(asker.run)
    probing = UdpProbing(asker.swarm, lambda *_: None, lambda: True)
    with trio.fail_after(GUARD_S):
        assert await probing._seen_by(ID.from_string(peer_id(2)), Endpoint("udp", "127.0.0.1", 1)) is None
    assert not asker.faults
