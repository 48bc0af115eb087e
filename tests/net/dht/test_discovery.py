"""A daemon's own DHT: when it serves, and what it does when too much is provided."""

import pytest
import trio

from peer.config.net_settings import DiscoverySettings
from peer.identity import Identity
from peer.net.dht import searching
from peer.node.discovery import Discovery, MemberView
from tests.doubles.memory_transport import MemoryNetwork, MemoryTransport


def discovery(network: MemoryNetwork, number: int, **settings) -> tuple[Discovery, MemoryTransport]:
    identity = Identity(number.to_bytes(32, "big"))
    transport = network.transport(f"n{number}", identity.peer_id)
    return on(transport, identity, **settings), transport


def on(transport: MemoryTransport, identity: Identity, **settings) -> Discovery:
    return Discovery(
        transport, identity, bytes(32), DiscoverySettings(**settings), MemberView(is_linked=lambda peer: False)
    )


@pytest.mark.parametrize(
    ("serve", "is_public", "mode"),
    [
        ("auto", True, "server"),
        ("auto", False, "client"),
        ("always", False, "server"),
        ("never", True, "client"),
    ],
)
async def test_it_serves_when_it_can_be_reached_unless_told_otherwise(serve, is_public, mode):
    public, _ = discovery(MemoryNetwork(), 2, dht_serve=serve, dht_protocol="/ipfs/kad/1.0.0")
    public.note_reach(is_public=True)
    assert not public.dht.is_server, "it would reject the records of other programs"
    ours, transport = discovery(MemoryNetwork(), 1, dht_serve=serve)
    ours.note_reach(is_public=is_public)
    assert ours.dht.mode == mode
    assert (DiscoverySettings().dht_protocol in transport.handlers) == (mode == "server")


async def test_members_find_each_other_by_the_swarms_id(autojump_clock, nursery):
    network = MemoryNetwork()
    peers = [discovery(network, number, dht_serve="always") for number in range(1, 5)]
    for ours, transport in peers:
        await nursery.start(transport.run)
        await nursery.start(ours.run)
        ours.bootstrap(peers[0][1].addresses())
    await trio.sleep(120)
    found = await peers[3][0]._present.pointers.members()
    assert {contact.peer for contact in found} == {transport.peer_id for _, transport in peers[:3]}


async def test_an_address_that_changes_is_announced_anew(autojump_clock, nursery):
    network = MemoryNetwork()
    peers = [discovery(network, number, dht_serve="always") for number in (1, 2)]
    place = "/memory/n3"
    identity = Identity(bytes(32))
    transport = network.transport("n3", identity.peer_id)
    transport.addresses = lambda: [f"{place}/p2p/{identity.peer_id}"]
    moving = on(transport, identity)
    for ours, its_transport in (*peers, (moving, transport)):
        await nursery.start(its_transport.run)
        await nursery.start(ours.run)
        ours.bootstrap(peers[0][1].addresses())
    await trio.sleep(60)
    assert await moving.provide(bytes(32))
    place = "/memory/elsewhere"
    moving.note_reach(is_public=False)
    await trio.sleep(5)
    ((peer, addresses),) = await peers[1][0].providers(bytes(32))
    assert peer == identity.peer_id
    assert addresses == (f"/memory/elsewhere/p2p/{peer}",)


async def test_too_much_is_refused_without_an_error(autojump_clock, nursery, monkeypatch):
    ours, transport = discovery(MemoryNetwork(), 1)
    await nursery.start(transport.run)
    await nursery.start(ours.dht.run)
    for number in range(searching.MAX_PUBLISHED):
        ours.dht._publisher._provided.add(b"%d" % number, 0.0)
    assert not await ours.provide(bytes(32))
