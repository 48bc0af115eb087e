"""Links that move to a better path: the owner sees nothing of it, and nothing is lost or overtaken."""

import pytest
import trio

from peer.core.messages import Goodbye, Hello, OfferAck
from peer.errors import NetError
from peer.net.link import LINK_PROTOCOL, MOVE_PROTOCOL, LinkSettings, MessageReader, send_message
from tests.doubles import memory_transport
from tests.doubles.memory_transport import MemoryNetwork

from .swarm import SWARM, members

DELAY_S = 0.1


@pytest.fixture
def network():
    return MemoryNetwork(lambda one, other: DELAY_S)


async def linked(network, a, b):
    """Link a to b through a relay; returns who opened the link, and the other."""
    network.relay("a", "b")
    a.links.set_wanted({b.peer_id: [b.address]})
    await b.until(lambda: bool(b.story) and bool(a.story))
    assert a.transport.path(b.peer_id) == "relayed"
    return a, b


def streams(member, other) -> list:
    return member.transport.connections[other.peer_id].streams


async def test_a_link_moves_and_nothing_is_lost_or_overtaken(autojump_clock, network):
    a, b = members(network, 2)
    async with a.running(), b.running():
        await linked(network, a, b)
        sent = 0
        for step in range(200):
            if step == 50:
                network.open_direct("a", "b")
            for here, there in ((a, b), (b, a)):
                assert here.links.send(there.peer_id, OfferAck(sent))
            sent += 1
            await trio.sleep(0.01)
        await trio.sleep(5)
        assert a.received == b.received == [OfferAck(i) for i in range(sent)]
        assert (a.story, b.story) == (["up b"], ["up a"])
        for here, there in ((a, b), (b, a)):
            assert here.links._links[there.peer_id].path == "direct"
            assert all(not old.streams for old in here.transport.spare[there.peer_id])
        assert a.links.faults == b.links.faults == {}


async def test_a_link_moves_from_the_relay_to_quic_and_on_to_tcp_before_it_has_settled(autojump_clock, network):
    a, b = members(network, 2)
    async with a.running(), b.running():
        await linked(network, a, b)
        for sent in range(300):
            if sent == 50:
                network.open_direct("a", "b", "quic")
            if sent == 70:  # the first move takes some round trips of 200 ms
                network.open_direct("a", "b")
            for here, there in ((a, b), (b, a)):
                assert here.links.send(there.peer_id, OfferAck(sent))
            await trio.sleep(0.01)
        await trio.sleep(5)
        assert a.received == b.received == [OfferAck(i) for i in range(300)]
        assert (a.story, b.story) == (["up b"], ["up a"])
        assert a.links._links[b.peer_id].path == b.links._links[a.peer_id].path == "direct"
        assert a.links.faults == b.links.faults == {}


async def test_what_is_being_sent_when_a_link_moves_arrives(autojump_clock, network, monkeypatch):
    """The old path is clogged: its window is full of what the reader has not taken yet."""
    a, b = members(network, 2, LinkSettings(max_events=1, keepalive_s=1000))
    async with a.running(), b.running():
        await linked(network, a, b)
        monkeypatch.setattr(memory_transport, "WINDOW", 4096)
        a.is_reading = b.is_reading = False
        sent = 0
        for _ in range(300):
            for _ in range(60):
                sent += a.links.send(b.peer_id, OfferAck(sent))
            await trio.sleep(0.001)
        pipe = a.transport.connections[b.peer_id].streams[0]._in
        assert len(pipe.buffer) + pipe.num_in_flight > 4000, "the old path is not clogged"
        network.open_direct("a", "b")
        await trio.sleep(1)
        a.is_reading = b.is_reading = True
        await trio.sleep(100)
        assert b.received == [OfferAck(i) for i in range(sent)]
        assert b.story == ["up a"]
        assert a.links._links[b.peer_id].path == "direct"


async def test_a_path_that_opens_while_the_link_is_being_greeted(autojump_clock, network):
    a, b = members(network, 2)
    async with a.running(), b.running():
        network.relay("a", "b")
        a.links.set_wanted({b.peer_id: [b.address]})
        await a.until(lambda: b.peer_id in a.transport.connected_peers())
        network.open_direct("a", "b")
        await trio.sleep(10)
        assert (a.story, b.story) == (["up b"], ["up a"])
        assert a.links._links[b.peer_id].path == b.links._links[a.peer_id].path == "direct"


async def test_a_link_comes_back_over_the_relay_when_the_direct_path_dies(autojump_clock, network):
    a, b = members(network, 2)
    async with a.running(), b.running():
        await linked(network, a, b)
        network.open_direct("a", "b")
        await trio.sleep(10)
        network.relay("a", "b")
        network.drop("a", "b")
        await trio.sleep(10)
        assert a.story == ["up b", "down b (broken)", "up b"]
        assert b.story == ["up a", "down a (broken)", "up a"]
        assert a.links._links[b.peer_id].path == "relayed"
        network.open_direct("a", "b")
        await trio.sleep(10)
        assert len(a.story) == len(b.story) == 3
        assert a.links._links[b.peer_id].path == "direct"


async def test_a_direct_path_that_dies_at_once_leaves_the_link_where_it_is(autojump_clock, network):
    a, b = members(network, 2)
    async with a.running(), b.running():
        await linked(network, a, b)
        network.open_direct("a", "b")
        await trio.sleep(DELAY_S / 2)
        network.relay("a", "b")
        network.drop("a", "b")
        await trio.sleep(10)
        assert a.links.send(b.peer_id, OfferAck(1))
        await trio.sleep(1)
        assert b.received == [OfferAck(1)]
        assert (a.story, b.story) == (["up b"], ["up a"])
        assert a.links._links[b.peer_id].path == "relayed"


async def test_a_remote_that_refuses_to_move_is_asked_a_few_times(autojump_clock, network):
    a, b = members(network, 2)
    asked = []
    async with a.running(), trio.open_nursery() as nursery:
        await nursery.start(b.transport.run)

        async def greet_and_wait(stream):
            await send_message(stream, Hello(SWARM))
            await trio.sleep_forever()

        async def refuse(stream):
            asked.append(await MessageReader(stream).receive())
            await send_message(stream, Goodbye("no"))

        b.transport.set_handler(LINK_PROTOCOL, greet_and_wait)
        b.transport.set_handler(MOVE_PROTOCOL, refuse)
        network.relay("a", "b")
        a.links.set_wanted({b.peer_id: [b.address]})
        await a.until(lambda: bool(a.story))
        network.open_direct("a", "b")
        await trio.sleep(25)
        assert len(asked) == 5
        assert a.story == ["up b"]
        nursery.cancel_scope.cancel()


async def test_a_move_of_a_link_that_is_gone_is_a_new_link(autojump_clock, network):
    """Its opener has never known of the end; the accepting side hears of both."""
    a, b = members(network, 2)
    async with a.running(), trio.open_nursery() as nursery:
        await nursery.start(b.transport.run)
        await b.transport.dial(a.address)
        stream = await b.transport.open_stream(a.peer_id, LINK_PROTOCOL)
        await send_message(stream, Hello(SWARM))
        await trio.sleep(1)
        await stream.reset()
        await trio.sleep(1)
        stream = await b.transport.open_stream(a.peer_id, MOVE_PROTOCOL)
        await send_message(stream, Hello(SWARM))
        await trio.sleep(1)
        assert a.story == ["up b", "down b (broken)", "up b"]
        nursery.cancel_scope.cancel()


async def test_the_farewell_may_come_before_the_new_link(autojump_clock, network):
    """They travel on two paths."""
    a, b = members(network, 2)
    async with a.running(), trio.open_nursery() as nursery:
        await nursery.start(b.transport.run)
        await b.transport.dial(a.address)
        stream = await b.transport.open_stream(a.peer_id, LINK_PROTOCOL)
        await send_message(stream, Hello(SWARM))
        await send_message(stream, OfferAck(1))
        await send_message(stream, Goodbye("moved"))
        await trio.sleep(1)
        stream = await b.transport.open_stream(a.peer_id, MOVE_PROTOCOL)
        await send_message(stream, Hello(SWARM))
        await send_message(stream, OfferAck(2))
        await trio.sleep(1)
        assert a.story == ["up b"]
        assert a.received == [OfferAck(1), OfferAck(2)]
        nursery.cancel_scope.cancel()


async def test_a_remote_that_says_moved_and_goes_nowhere_is_down(autojump_clock, network):
    a, b = members(network, 2, LinkSettings(keepalive_s=10, handshake_s=5))
    async with a.running(), trio.open_nursery() as nursery:
        await nursery.start(b.transport.run)
        await b.transport.dial(a.address)
        stream = await b.transport.open_stream(a.peer_id, LINK_PROTOCOL)
        await send_message(stream, Hello(SWARM))
        await send_message(stream, Goodbye("moved"))
        await trio.sleep(50)
        assert a.story == ["up b", "down b (goodbye:moved)"]
        nursery.cancel_scope.cancel()


async def test_a_direct_path_is_looked_for_while_the_link_is_relayed(autojump_clock, network):
    """Less and less often, at once when there is a new address, and never through the relay."""
    a, b = members(network, 2)
    dialed = []
    async with a.running(), b.running():
        await linked(network, a, b)
        dial = a.transport.dial

        async def count(address, **how):
            dialed.append(address)
            if address.startswith("/memory/nowhere/"):
                raise NetError("nobody")
            return await dial(address, **how)

        a.transport.dial = count
        a.links.set_wanted({b.peer_id: ["/memory/nowhere", "/memory/x/p2p/r/p2p-circuit"]})
        await trio.sleep(1)
        assert dialed == [f"/memory/nowhere/p2p/{b.peer_id}"]
        await trio.sleep(3600)
        assert 8 < len(dialed) < 20
        assert set(dialed) == {f"/memory/nowhere/p2p/{b.peer_id}"}
        network._relayed.clear()
        a.links.set_wanted({b.peer_id: ["/memory/nowhere", b.address]})
        await trio.sleep(1)
        assert a.links._links[b.peer_id].path == "direct"
        assert a.story == ["up b"]
        before = len(dialed)
        await trio.sleep(3600)
        assert len(dialed) == before


async def test_a_peer_reached_over_quic_is_dialed_over_tcp_now_and_then(autojump_clock, network):
    a, b = members(network, 2)
    async with a.running(), b.running():
        await linked(network, a, b)
        network.open_direct("a", "b", "quic")
        await trio.sleep(1)
        assert a.links._links[b.peer_id].path == "quic"
        await trio.sleep(20)
        assert a.links._links[b.peer_id].path == b.links._links[a.peer_id].path == "direct"
        assert (a.story, b.story) == (["up b"], ["up a"])
