"""Thirty that come at the same time with one address: how soon they agree, and what it costs each of them."""

from collections import Counter
from pathlib import Path

import trio
from trio.testing import MockClock

from peer.config.net_settings import DiscoverySettings
from peer.core.messages import Message, PeerId
from tests.doubles.memory_transport import MemoryNetwork
from tests.net.discovery.village import Villager, until_all_know

NUM_PEERS = 30


def count(peer: Villager, counts: Counter[str]) -> None:
    """Add up the links that a peer opens, and the messages that it sends over links, by type."""
    send, open_link = peer.links.send, peer.links.open_link

    def counted_send(to: PeerId, message: Message) -> bool:
        counts[type(message).__name__] += 1
        return send(to, message)

    async def counted_open_link(to: PeerId) -> bool:
        counts["links"] += 1
        return await open_link(to)

    peer.links.send = counted_send  # type: ignore[method-assign]
    peer.links.open_link = counted_open_link  # type: ignore[method-assign]


async def test_newcomers_agree_at_once_over_their_first_links(
    tmp_path: Path, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    """Nobody dials everybody, and nobody hears everything from everybody: each has its one link, and then company."""
    network = MemoryNetwork(lambda one, other: 0.001)
    peers = [Villager(network, tmp_path, f"p{number}", trains=False) for number in range(NUM_PEERS)]
    counts: Counter[str] = Counter()
    for peer in peers:
        count(peer, counts)
    first, *others = peers
    await nursery.start(first.run)
    for newcomer in others:
        await nursery.start(newcomer.run, first.address)
        await trio.sleep(0.1)
    assert await until_all_know(peers, within_s=60.0) < 1.0
    assert counts["links"] < 2 * NUM_PEERS
    assert counts["Records"] < 20 * NUM_PEERS
    await trio.sleep(20)
    assert min(len(peer.links.peers()) for peer in peers) >= 4, "the first one may go now"
    assert counts["links"] < 6 * NUM_PEERS


async def test_the_dht_is_left_alone_while_all_come(
    tmp_path: Path, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    """To look for oneself in it means connections to the twenty nearest: to nearly all of these, from each."""
    network = MemoryNetwork(lambda one, other: 0.001)
    settings = DiscoverySettings(mdns="off", rendezvous=True, dht=True)
    peers = [Villager(network, tmp_path, f"p{number}", settings=settings, serves=True) for number in range(14)]
    await nursery.start(peers[0].run)
    for newcomer in peers[1:]:
        await nursery.start(newcomer.run, peers[0].address)

    def num_connected() -> list[int]:
        return [len(peer.transport.connected_peers()) for peer in peers[1:]]

    await until_all_know(peers, within_s=5.0)
    assert max(num_connected()) <= 4, "the first one, and neighbours in the graph"
    await trio.sleep(30)
    assert all(len(peer.discovery.dht.table) >= 10 for peer in peers), "in the end all are in it"
