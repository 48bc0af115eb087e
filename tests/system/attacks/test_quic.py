"""Attacks on a QUIC listener: noise, floods of handshakes, bad certificates, and connected peers that break rules."""

import random
import socket

import pytest
import trio
from aioquic.buffer import Buffer
from aioquic.quic.connection import QuicConnection
from aioquic.quic.packet import QuicPacketType, pull_quic_header
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable

from peer.core.routing.addresses import split_peer
from peer.errors import NetError
from peer.net.libp2p_host import Libp2pTransport
from peer.net.stack.quic import QuicEndpoint
from peer.net.stack.quic_stream import Session
from peer.net.stack.quic_tls import QuicIdentity
from tests.waiting import until

from .conftest import ECHO, LIMITS, echo

LISTEN = ["/ip4/127.0.0.1/udp/0/quic-v1"]
GUARD_S = 20  # only reached when something hangs


class Stage:
    def __init__(self):
        self.victim = Libp2pTransport(bytes(31) + b"\1", LISTEN, LIMITS)
        self.friend = Libp2pTransport(bytes(31) + b"\2", LISTEN)
        self.attacker = Libp2pTransport(bytes(31) + b"\3", LISTEN)
        self.victim.set_handler(ECHO, echo)

    @property
    def address(self) -> tuple[str, int]:
        return "127.0.0.1", int(self.victim.addresses()[0].split("/")[4])

    @property
    def endpoint(self) -> QuicEndpoint:
        return next(iter(self.victim.swarm.listeners.values()))

    async def honest_peer_goes_on(self) -> None:
        stream = await self.friend.open_stream(self.victim.peer_id, ECHO)
        await stream.send_all(b"honest")
        assert await stream.receive_some(100) == b"honest"
        await stream.aclose()

    async def session(self) -> Session:
        """The attacker's own end of a connection to the victim, to be abused."""
        await self.attacker.dial(self.victim.addresses()[0])
        peer = ID.from_string(self.victim.peer_id)
        return self.attacker.swarm.newest(peer).muxed_conn

    async def attacker_is_out(self, fault: str) -> None:
        await until(lambda: self.attacker.peer_id not in self.victim.connected_peers())
        assert self.victim.faults == {fault: 1}


@pytest.fixture
async def stage(nursery):
    stage = Stage()
    for part in (stage.victim, stage.friend, stage.attacker):
        await nursery.start(part.run)
    with trio.fail_after(GUARD_S):
        await stage.friend.dial(stage.victim.addresses()[0])
        await stage.honest_peer_goes_on()
        yield stage


def initial(number: int = 9, **options) -> tuple[QuicConnection, bytes]:
    """A client of aioquic, and the first datagram of its handshake."""
    identity = QuicIdentity(create_new_key_pair(number.to_bytes(32, "big")).private_key)
    configuration = identity.configuration(
        is_client=True, idle_s=5, datagram_bytes=1200, stream_window=1000, connection_window=1000
    )
    for name, value in options.items():
        setattr(configuration, name, value)
    client = QuicConnection(configuration=configuration)
    client.connect(("127.0.0.1", 1), 0.0)
    return client, client.datagrams_to_send(0.0)[0][0]


@pytest.fixture
async def wire(stage):
    with trio.socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as wire:
        await wire.bind(("127.0.0.1", 0))
        await wire.connect(stage.address)
        yield wire


# Before a handshake


async def test_noise_is_dropped(stage, wire):
    rng = random.Random(1)
    _, good = initial()
    for size in [0, 1, 2, 8, 9, 20, 1199, 1200, 1500, 65507]:
        for first in (0x00, 0x40, 0x80, 0xC0, 0xFF):
            await wire.send(bytes([first])[:size] + rng.randbytes(max(0, size - 1)))
    for cut in range(0, len(good), 97):
        await wire.send(good[:cut])
        await wire.send(good[:cut] + rng.randbytes(len(good) - cut))
    await stage.honest_peer_goes_on()
    assert len(stage.endpoint._handshakes) <= LIMITS.max_handshakes
    assert stage.endpoint._by_id.keys() >= set().union(*stage.endpoint._connections.values())
    assert not stage.victim.faults


async def test_another_version_is_told_ours_and_small_datagrams_nothing(stage, wire):
    _, good = initial()
    other = good[:1] + b"\x0a\x0a\x0a\x0a" + good[5:]
    await wire.send(other[:1199])
    await wire.send(good[:1] + bytes(4) + good[5:])  # Version Negotiation is answered by nobody
    await wire.send(other)
    answer = await wire.recv(2000)
    header = pull_quic_header(Buffer(data=answer))
    assert header.packet_type == QuicPacketType.VERSION_NEGOTIATION
    assert header.supported_versions == [1]
    await stage.honest_peer_goes_on()


async def test_a_flood_of_handshakes_is_bounded_and_others_get_in(stage, wire, nursery, monkeypatch):
    at_once = []
    begin = stage.endpoint._begin

    def counted(*args):
        connection = begin(*args)
        at_once.append(len(stage.endpoint._handshakes))
        return connection

    monkeypatch.setattr(stage.endpoint, "_begin", counted)
    for number in range(100):
        await wire.send(initial(number)[1])
    late = Libp2pTransport(bytes(31) + b"\4", LISTEN)
    await nursery.start(late.run)
    await late.dial(stage.victim.addresses()[0])  # by a Retry
    await stage.honest_peer_goes_on()
    assert max(at_once) <= LIMITS.max_handshakes // 4 + 1  # those without a token, and the late one
    await until(lambda: not stage.endpoint._handshakes)
    assert set(stage.victim.faults) == {"handshake"}


async def test_a_made_up_sender_gets_three_times_its_bytes_at_most(stage, wire, nursery):
    sizes = []

    async def count():
        while True:
            sizes.append(len(await wire.recv(65535)))

    nursery.start_soon(count)
    _, datagram = initial()
    await wire.send(datagram)
    await until(lambda: stage.victim.faults)  # the handshake has stalled: every retransmission was sent
    await until(lambda: sizes)
    assert sum(sizes) <= 3 * len(datagram)


async def test_a_token_is_good_for_its_own_address_only(stage, wire):
    for number in range(LIMITS.max_handshakes):
        await wire.send(initial(number)[1])
    client, datagram = initial(200)
    await wire.send(datagram)
    while pull_quic_header(Buffer(data=(answer := await wire.recv(2000)))).destination_cid != client.host_cid:
        pass
    assert pull_quic_header(Buffer(data=answer)).packet_type == QuicPacketType.RETRY
    client.receive_datagram(answer, ("127.0.0.1", 1), 0.0)
    again = client.datagrams_to_send(0.0)[0][0]
    before = len(stage.endpoint._handshakes)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.sendto(again, stage.address)
        await stage.honest_peer_goes_on()
        assert len(stage.endpoint._handshakes) <= before
    await wire.send(again)
    await until(lambda: pull_quic_header(Buffer(data=again)).destination_cid in stage.endpoint._by_id)


# Handshakes


async def converse(client: QuicConnection, wire) -> None:
    while True:
        client.receive_datagram(await wire.recv(65535), ("127.0.0.1", 1), trio.current_time())
        for datagram, _ in client.datagrams_to_send(trio.current_time()):
            await wire.send(datagram)


NOBODY = {"certificate": None, "private_key": None}
STRANGER = QuicIdentity(create_new_key_pair(bytes(32)).private_key)._certificate


@pytest.mark.parametrize("options", [NOBODY, {"alpn_protocols": ["h3"]}, {"certificate": STRANGER}])
async def test_a_remote_that_does_not_prove_an_id_is_refused(stage, wire, nursery, options):
    client, datagram = initial(**options)
    await wire.send(datagram)
    nursery.start_soon(converse, client, wire)
    await until(lambda: stage.victim.faults)
    assert stage.victim.faults == {"handshake": 1}
    assert list(stage.victim.connected_peers()) == [stage.friend.peer_id]
    await until(lambda: not stage.endpoint._handshakes)
    await stage.honest_peer_goes_on()


async def test_one_who_answers_for_somebody_else_is_refused(stage):
    place, _ = split_peer(stage.victim.addresses()[0])
    with pytest.raises(NetError, match="another peer"):
        await stage.attacker.dial(f"{place}/p2p/{stage.friend.peer_id}")
    await stage.honest_peer_goes_on()


# Connected peers


async def test_more_streams_than_allowed_cost_the_connection(stage):
    connection = await stage.session()
    connection.session._remote_max_streams_bidi = 1000
    with pytest.raises(MuxedConnUnavailable, match="Too many streams"):  # noqa: PT012  # which one it is, is timing
        while True:
            connection.send(await connection.open_stream(), memoryview(b"\x13"))
    await until(lambda: stage.attacker.peer_id not in stage.victim.connected_peers())
    assert stage.victim.faults["too_many_streams"] == 1
    await stage.honest_peer_goes_on()


async def test_more_bytes_than_the_window_cost_the_connection(stage):
    async def never_read(stream):
        await trio.sleep_forever()

    stage.victim.set_handler("/test/stall/1", never_read)
    connection = await stage.session()
    stream = (await stage.attacker.open_stream(stage.victim.peer_id, "/test/stall/1"))._muxed
    session = connection.session
    session._remote_max_data = session._streams[stream.stream_id].max_stream_data_remote = 1 << 40
    with trio.move_on_after(GUARD_S):
        connection.send(stream, memoryview(bytes(600_000)))
        await stage.attacker_is_out("window_exceeded")
    await stage.honest_peer_goes_on()


async def test_a_frame_that_was_not_agreed_on_costs_the_connection(stage):
    connection = await stage.session()
    connection.session._remote_max_datagram_frame_size = 1000  # otherwise aioquic does not send it
    connection.session.send_datagram_frame(b"never negotiated")
    connection.settle()
    await stage.attacker_is_out("bad_muxer_frame")
    await stage.honest_peer_goes_on()


async def test_streams_that_are_never_finished_cost_the_connection(stage, monkeypatch):
    """We open streams and drop them; the remote keeps allowing more and ends none."""
    monkeypatch.setattr("peer.net.stack.quic_connection.MAX_KEPT_STREAMS", 20)
    await stage.session()
    victim = stage.victim.swarm.newest(ID.from_string(stage.attacker.peer_id)).muxed_conn
    victim.session._remote_max_streams_bidi = 1000
    for _ in range(30):
        stream = await victim.open_stream()
        victim.session._streams[stream.stream_id].sender.reset = lambda error_code: None
        await stream.reset()
    victim.tick(trio.current_time())
    await stage.attacker_is_out("unfinished_streams")
    await stage.honest_peer_goes_on()


async def test_a_flood_of_opened_and_dropped_streams_harms_nobody(stage):
    connection = await stage.session()
    for _ in range(300):
        stream = await connection.open_stream()
        connection.send(stream, memoryview(b"\x13/multistream/1.0.0\n"))
        await stream.reset()
    await stage.honest_peer_goes_on()
    victim = stage.victim.swarm.newest(ID.from_string(stage.attacker.peer_id)).muxed_conn
    assert victim.session.num_kept_streams <= LIMITS.max_streams_per_peer
    await until(lambda: victim.num_streams == 0)


async def test_a_crash_of_ours_ends_one_connection(stage, monkeypatch):
    connection = await stage.session()
    victim = stage.victim.swarm.newest(ID.from_string(stage.attacker.peer_id)).muxed_conn
    monkeypatch.setattr(victim.session, "receive_datagram", lambda *args: {}["bug"])
    connection.session.send_ping(1)
    connection.settle()
    await stage.attacker_is_out("connection_crash")
    await stage.honest_peer_goes_on()
