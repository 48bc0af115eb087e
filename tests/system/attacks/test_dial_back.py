"""Dial-backs: nobody can make a peer scan, flood or believe; whoever floods, an honest asker is still served."""

import pytest
import trio
from libp2p.host.autonat.pb.autonat_pb2 import Message
from libp2p.peer.id import ID
from libp2p.utils.varint import encode_varint_prefixed
from multiaddr import Multiaddr

from peer.core.messages import PeerId
from peer.core.routing.addresses import Endpoint
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat import autonat
from peer.net.nat.autonat import AUTONAT, AutonatServer, DialBackLimits
from tests.waiting import until

GUARD_S = 30
LOOPBACK = "/ip4/127.0.0.1/tcp/0"


class Dialed:
    """A dial-back that is only recorded."""

    def __init__(self, *, hangs: bool = False) -> None:
        self.endpoints: list[Endpoint] = []
        self.hangs = hangs
        self.num_now = 0
        self.most_at_once = 0

    async def __call__(self, endpoint: Endpoint, _peer: ID) -> bool:
        self.endpoints.append(endpoint)
        self.num_now += 1
        self.most_at_once = max(self.most_at_once, self.num_now)
        try:
            if self.hangs:
                await trio.sleep_forever()
            await trio.lowlevel.checkpoint()
        finally:
            self.num_now -= 1
        return True


async def peer(nursery: trio.Nursery, seed: int) -> Libp2pTransport:
    transport = Libp2pTransport(bytes([seed]) * 32, [LOOPBACK])
    await nursery.start(transport.run)
    return transport


async def target(nursery: trio.Nursery, dialed: Dialed, limits: DialBackLimits) -> Libp2pTransport:
    transport = await peer(nursery, 1)
    server = AutonatServer(dialed, transport.swarm.faults, limits)
    transport.host.set_stream_handler(AUTONAT, server.handle)
    return transport


def request_of(sender: PeerId, *addresses: bytes) -> bytes:
    message = Message(type=Message.DIAL)
    message.dial.peer.id = ID.from_string(sender).to_bytes()
    message.dial.peer.addrs.extend(addresses)
    return message.SerializeToString()


async def send(attacker: Libp2pTransport, server: Libp2pTransport, body: bytes) -> None:
    stream = await attacker.host.new_stream(ID.from_string(server.peer_id), [AUTONAT])
    await stream.write(encode_varint_prefixed(body))


async def test_third_parties_are_never_dialed_whatever_the_address_looks_like(nursery):
    dialed = Dialed()
    server = await target(nursery, dialed, DialBackLimits(per_peer=100, per_ip=100))
    attacker = await peer(nursery, 2)
    with trio.fail_after(GUARD_S):
        await attacker.dial(server.addresses()[0])
        victims = [
            "/ip4/25.6.6.6/tcp/80",
            "/ip4/127.0.0.2/tcp/80",
            "/ip6/::1/tcp/80",
            "/ip6/::ffff:25.6.6.6/tcp/80",
            "/dns4/localhost/tcp/80",
            "/ip4/127.0.0.1/tcp/0",
            f"/ip4/127.0.0.1/tcp/80/p2p/{server.peer_id}/p2p-circuit",
            "/unix/tmp",
        ]
        for victim in victims:
            body = request_of(attacker.peer_id, Multiaddr(victim).to_bytes())
            await send(attacker, server, body)
        await send(attacker, server, request_of(attacker.peer_id, b"", b"\xff" * 40, bytes(range(20))))
        honest = "/ip4/127.0.0.1/tcp/4001"
        assert await autonat.ask(attacker.host, server.peer_id, honest) == "reached"
    assert dialed.endpoints == [Endpoint("tcp", "127.0.0.1", 4001)]


async def test_a_flood_of_requests_is_bounded_and_an_honest_peer_is_served(nursery):
    dialed = Dialed(hangs=True)
    server = await target(nursery, dialed, DialBackLimits(at_once=4, per_peer=3, per_ip=100, dial_s=0.2))
    attacker, honest = await peer(nursery, 2), await peer(nursery, 3)
    with trio.fail_after(GUARD_S):
        await attacker.dial(server.addresses()[0])
        await honest.dial(server.addresses()[0])
        body = request_of(attacker.peer_id, Multiaddr("/ip4/127.0.0.1/tcp/80").to_bytes())
        for _ in range(20):
            await send(attacker, server, body)
        assert await autonat.ask(honest.host, server.peer_id, "/ip4/127.0.0.1/tcp/4001") == "unreachable"
        await until(lambda: server.faults["too_many_dial_backs"] == 17)
    assert dialed.most_at_once <= 4
    assert sum(endpoint.port == 80 for endpoint in dialed.endpoints) == 3


@pytest.mark.parametrize("body", [b"", b"\xff", b"\x08\x01", bytes(range(64)), b"\x12\xff\xff\xff\xff\x0f"])
async def test_hostile_requests_cost_their_stream_only(nursery, body):
    dialed = Dialed()
    server = await target(nursery, dialed, DialBackLimits())
    attacker = await peer(nursery, 2)
    with trio.fail_after(GUARD_S):
        await attacker.dial(server.addresses()[0])
        await send(attacker, server, body)
        assert await autonat.ask(attacker.host, server.peer_id, "/ip4/127.0.0.1/tcp/4001") == "reached"
    assert len(dialed.endpoints) == 1


async def test_a_request_that_never_comes_holds_a_stream_for_a_while_only(nursery):
    server = await target(nursery, Dialed(), DialBackLimits(read_s=0.05))
    attacker = await peer(nursery, 2)
    with trio.fail_after(GUARD_S):
        await attacker.dial(server.addresses()[0])
        stream = await attacker.host.new_stream(ID.from_string(server.peer_id), [AUTONAT])
        await stream.write(b"\x7f")  # 127 bytes will follow, it says
        connection = server.swarm.newest(ID.from_string(attacker.peer_id))
        assert connection is not None
        await until(lambda: connection.muxed_conn.num_streams == 0)


@pytest.mark.parametrize(
    "answer",
    [
        b"\x05hello",
        b"\x00",
        b"\xff\xff\x7f",
        encode_varint_prefixed(Message(type=Message.DIAL).SerializeToString()),
        b"",
    ],
)
async def test_a_lying_or_broken_server_has_not_judged(nursery, answer):
    liar, asker = await peer(nursery, 1), await peer(nursery, 2)

    async def lie(stream):
        await stream.read(10)
        await stream.write(answer)
        await stream.close()

    liar.host.set_stream_handler(AUTONAT, lie)
    with trio.fail_after(GUARD_S):
        await asker.dial(liar.addresses()[0])
        assert await autonat.ask(asker.host, liar.peer_id, "/ip4/127.0.0.1/tcp/4001") == "refused"
