"""A swarm finds itself, and again after what befalls networks, in virtual time."""

import pytest
import trio

from peer.config.net_settings import DiscoverySettings
from peer.net.link import LinkSettings
from tests.doubles.memory_transport import MemoryNetwork
from tests.net.discovery.village import SWARM, Villager, until_all_know
from tests.waiting import until

NEW = b"n" * 32
RENDEZVOUS = DiscoverySettings(mdns="off", rendezvous=True, dht=False)
DHT = DiscoverySettings(mdns="off", rendezvous=False, dht=True)


@pytest.fixture
def network():
    return MemoryNetwork(lambda one, other: 0.03)


@pytest.fixture
def make(network, tmp_path):
    return lambda name, **options: Villager(network, tmp_path, name, **options)


async def start(nursery, peers, *bootstrap):
    for peer in peers:
        await nursery.start(peer.run, *bootstrap)


async def test_thirty_peers_find_each_other_from_one_address(make, autojump_clock, nursery):
    peers = [make(f"p{number}", link_settings=LinkSettings(stay_s=5.0)) for number in range(30)]
    await start(nursery, peers, peers[0].address)
    took_s = await until_all_know(peers, within_s=10)
    assert took_s < 5, "a call, a round trip for the greeting, and news that is passed on at once"
    await trio.sleep(12)
    for peer in peers:
        neighbours = [one for one in peers if peer.links._dialer.is_needed(one.id)]
        assert len(neighbours) == 2
        assert all(peer.links.is_linked(one.id) for one in neighbours)
        assert len(peer.links.peers()) <= 14, "far below the 29 that there are"


async def test_peers_that_are_nobodys_neighbours_do_not_hang_on_one(make, autojump_clock, nursery):
    peers = [make(f"p{number}", trains=False) for number in range(10)]
    await start(nursery, peers, peers[0].address)
    await until_all_know(peers, within_s=10)
    await trio.sleep(5)
    peers[0].scope.cancel()
    rest = peers[1:]
    await trio.sleep(20)
    late = make("late", trains=False)
    await nursery.start(late.run, rest[3].address)
    await until_all_know([*rest, late], within_s=10)
    assert all(len(peer.links.peers()) >= 3 for peer in rest)


async def test_one_live_address_among_stale_ones_is_enough_and_prompt(make, network, autojump_clock, nursery):
    a, b = make("a"), make("b")
    dial = b.transport.dial

    async def swallow(address, **how):
        if "stale" in address:
            await trio.sleep_forever()
        return await dial(address, **how)

    b.transport.dial = swallow
    await nursery.start(a.run)
    await nursery.start(b.run, "/memory/stale1", f"/memory/stale2/p2p/{make('x').id}", a.address)
    assert await until_all_know([a, b], within_s=10) < 2


async def test_everybody_is_back_after_the_network_was_away_for_a_minute(make, network, autojump_clock, nursery):
    peers = [make(f"p{number}") for number in range(8)]
    await start(nursery, peers, peers[0].address)
    await until_all_know(peers, within_s=10)
    names = [peer.name for peer in peers]
    for one in names:
        for other in names:
            network.cut(one, other)
    await trio.sleep(60)
    assert all(not peer.links.peers() for peer in peers)
    assert all(len(peer.membership.members()) == 1 for peer in peers), "each takes the others for gone"
    for one in names:
        for other in names:
            network.mend(one, other)
    assert await until_all_know(peers, within_s=60) < 45


async def test_a_peer_that_moves_is_dialed_where_it_is_and_not_where_it_was(make, network, autojump_clock, nursery):
    peers = [make(f"p{number}") for number in range(6)]
    await start(nursery, peers, peers[0].address)
    await until_all_know(peers, within_s=10)
    moving, others = peers[3], [*peers[:3], *peers[4:]]
    network.leave(moving.transport.name)
    moving.transport.name = "elsewhere"
    network.enter("elsewhere", moving.transport)
    for other in others:
        network.drop("elsewhere", other.name)
    moving.tell()
    await until(
        lambda: all(other.membership.members()[moving.id].addresses == (moving.address,) for other in others),
        within_s=30,
    )
    assert "/memory/elsewhere/" in moving.address
    for other in others:
        (candidate,) = [one for one in other.links.candidates if one.peer == moving.id]
        assert candidate.addresses == (moving.address,), "the old one is forgotten"


async def test_a_late_joiner_needs_no_bootstrap_peer_only_somebody_of_the_last_time(make, autojump_clock, nursery):
    peers = [make(f"p{number}") for number in range(6)]
    await start(nursery, peers, peers[0].address)
    await until_all_know(peers, within_s=10)
    peers[0].scope.cancel()
    rest = peers[1:]
    await trio.sleep(60)
    late = make("late")
    await nursery.start(late.run, peers[0].address)
    late.links.add_addresses("address_book", [peer.address for peer in peers])
    await until_all_know([*rest, late], within_s=10)
    assert late.links.candidates.num_linked["address_book"] >= 1
    assert late.links.candidates.num_linked["bootstrap"] == 0


async def test_members_meet_through_a_point_that_is_in_no_swarm(make, network, autojump_clock, nursery):
    point = make("point", settings=RENDEZVOUS, serves=True)
    await nursery.start(point.transport.run)
    point.discovery.meeting_point.set_serving(True)
    a, b = make("a", settings=RENDEZVOUS), make("b", settings=RENDEZVOUS)
    await start(nursery, [a, b], point.address)
    await until_all_know([a, b], within_s=60)
    assert a.links.candidates.num_linked["rendezvous"] + b.links.candidates.num_linked["rendezvous"] >= 1
    assert not a.links.is_linked(point.id)


@pytest.mark.parametrize("settings", [RENDEZVOUS, DHT], ids=["rendezvous", "dht"])
async def test_who_knows_a_former_name_finds_only_who_wants_that(settings, make, network, autojump_clock, nursery):
    """Members find each other by the new one, however late they hear of it."""
    point = make("point", settings=settings, serves=True)
    await nursery.start(point.transport.run)
    point.discovery.meeting_point.set_serving(True)
    point.discovery.dht.set_mode("server")
    await nursery.start(point.discovery.dht.run)
    founder, member = make("founder", settings=settings), make("member", settings=settings)
    founder.discovery.use_names([NEW, SWARM])
    await start(nursery, [founder, member], point.address)
    member.discovery.use_names([NEW])
    await until_all_know([founder, member], within_s=200)

    banned, found = make("banned", settings=settings), set()
    banned.discovery._on_found = lambda source, addresses: found.update(addresses) or True
    await nursery.start(banned.transport.run)
    await nursery.start(banned.discovery.run)
    banned.discovery.bootstrap([point.address])
    await trio.sleep(300)
    assert founder.address in found
    assert member.address not in found


async def test_members_meet_through_a_dht_of_strangers(make, network, autojump_clock, nursery):
    stranger = make("stranger", settings=DHT)
    await nursery.start(stranger.transport.run)
    stranger.discovery.dht.set_mode("server")
    await nursery.start(stranger.discovery.dht.run)
    a, b = make("a", settings=DHT), make("b", settings=DHT)
    await start(nursery, [a, b], stranger.address)
    await until_all_know([a, b], within_s=120)
    assert a.links.candidates.num_linked["dht"] + b.links.candidates.num_linked["dht"] >= 1


async def test_two_halves_that_do_not_know_each_other_become_one(make, network, autojump_clock, nursery):
    one, other = [make(f"a{n}") for n in range(3)], [make(f"b{n}") for n in range(3)]
    await start(nursery, one, one[0].address)
    await start(nursery, other, other[0].address)
    await trio.sleep(20)
    assert not one[0].knows(other)
    one[1].links.add_addresses("mdns", [other[1].address])
    await until_all_know([*one, *other], within_s=10)
