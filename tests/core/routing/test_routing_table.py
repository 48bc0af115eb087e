"""The routing table: who stays, who is asked, and how many of one landlord."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.routing.kademlia import (
    Contact,
    DialableAddresses,
    RoutingTable,
    RoutingTableConfig,
    SubnetLimit,
    ip_of,
    position_of,
    position_of_peer,
    subnets_of,
)
from tests.core.routing.world import address, peer_id

K = 4
CONFIG = RoutingTableConfig(k=K, max_waiting=2, max_per_subnet_in_bucket=2, max_per_subnet=3, doubt_after_s=100.0)


@pytest.fixture
def rng() -> random.Random:
    return random.Random(5)


@pytest.fixture
def table(rng) -> RoutingTable:
    return RoutingTable(peer_id(rng), CONFIG)


def in_bucket(table: RoutingTable, number: int, rng: random.Random, subnet: str = "") -> Contact:
    """A contact that belongs into this bucket."""
    while True:
        peer = peer_id(rng)
        if table.bucket_of(position_of_peer(peer)) == number:
            return Contact(peer, (address(rng, subnet),))


def filled(table: RoutingTable, rng: random.Random, now: float = 0.0) -> list[Contact]:
    contacts = [in_bucket(table, 0, rng) for _ in range(K)]
    for contact in contacts:
        assert table.heard(contact, now) is None
    return contacts


def test_we_are_not_in_our_own_table_nor_is_anybody_without_an_address(table, rng):
    table.heard(Contact(table.own, (address(rng),)), 0.0)
    table.heard(Contact(peer_id(rng)), 0.0)
    assert len(table) == 0
    assert list(table) == []


def test_a_full_bucket_keeps_old_peers_that_answer(table, rng):
    old = filled(table, rng)
    newcomer = in_bucket(table, 0, rng)
    assert table.heard(newcomer, 50.0) is None, "everybody was heard lately: nobody is doubted"
    assert newcomer.peer not in table
    assert table.heard(newcomer, 100.0) == old[0], "heard longest ago: ask whether it lives"
    assert table.heard(old[0], 101.0) is None
    assert old[0].peer in table
    assert newcomer.peer not in table
    assert table.heard(newcomer, 102.0) == old[1]


def test_a_peer_that_does_not_answer_gives_its_place_to_who_waits_for_it(table, rng):
    old = filled(table, rng)
    newcomer = in_bucket(table, 0, rng)
    to_probe = table.heard(newcomer, 200.0)
    assert to_probe == old[0]
    table.failed(to_probe.peer)
    assert to_probe.peer not in table
    assert newcomer.peer in table
    assert len(table) == K


def test_the_line_at_a_full_bucket_is_short_and_the_latest_comes_first(table, rng):
    old = filled(table, rng)
    newcomers = [in_bucket(table, 0, rng) for _ in range(5)]
    for newcomer in newcomers:
        table.heard(newcomer, 1.0)
    for contact in old:
        table.failed(contact.peer)
        table.failed(contact.peer)
    assert {contact.peer for contact in table} == {contact.peer for contact in newcomers[-2:]}


def test_without_anybody_in_line_one_failure_is_forgiven_two_are_not(table, rng):
    (one, *_) = filled(table, rng)
    table.failed(one.peer)
    assert one.peer in table
    assert one not in table.closest(0, 10), "but it is told to nobody"
    assert one in table.to_probe(0.0)
    table.heard(one, 1.0)
    assert one in table.closest(0, 10)
    table.failed(one.peer)
    table.failed(one.peer)
    assert one.peer not in table


def test_a_removed_peer_is_gone_and_unknown_ones_change_nothing(table, rng):
    (one, *_) = filled(table, rng)
    table.remove(one.peer)
    table.remove(peer_id(rng))
    table.failed(peer_id(rng))
    assert len(table) == K - 1


# Subnets


def test_two_of_a_subnet_share_a_bucket_and_three_the_table(table, rng):
    for number in (0, 0, 0, 1, 1, 2):
        table.heard(in_bucket(table, number, rng, "203.0.113"), 0.0)
    assert table.sizes() == {0: 2, 1: 1}
    table.heard(in_bucket(table, 0, rng, "203.0.114"), 0.0)
    assert table.sizes() == {0: 3, 1: 1}


def test_ipv6_is_counted_by_48_bits(table, rng):
    for number in range(4):
        contact = in_bucket(table, 0, rng)
        table.heard(Contact(contact.peer, (f"/ip6/2001:db9:1:{number}::1/tcp/1",)), 0.0)
    assert len(table) == 2
    contact = in_bucket(table, 0, rng)
    table.heard(Contact(contact.peer, ("/ip6/2001:db9:2::1/tcp/1",)), 0.0)
    assert len(table) == 3


def test_lan_and_loopback_do_not_count(table, rng):
    for place in ("/ip4/192.168.1.5/tcp/1", "/ip4/127.0.0.1/tcp/2"):
        for _ in range(2):
            table.heard(Contact(in_bucket(table, 0, rng).peer, (place,)), 0.0)
    assert len(table) == 4


def test_where_a_peer_really_is_counts_not_what_it_claims(table, rng):
    for _ in range(4):
        table.heard(in_bucket(table, 0, rng), 0.0, seen_at="203.0.113.7")
    assert len(table) == 2


def test_places_are_free_again_when_a_peer_has_gone(table, rng):
    contacts = [in_bucket(table, 0, rng, "203.0.113") for _ in range(3)]
    for contact in contacts:
        table.heard(contact, 0.0)
    table.remove(contacts[0].peer)
    table.heard(contacts[2], 0.0)
    assert {contact.peer for contact in table} == {contacts[1].peer, contacts[2].peer}


def test_a_peer_that_moves_into_a_full_subnet_leaves(table, rng):
    (moving, *_) = filled(table, rng)
    table.remove(next(contact.peer for contact in table if contact != moving))
    table.remove(next(contact.peer for contact in table if contact != moving))
    for _ in range(2):
        table.heard(in_bucket(table, 0, rng, "203.0.113"), 0.0)
    table.heard(Contact(moving.peer, ("/ip4/203.0.113.9/tcp/1",)), 0.0)
    assert moving.peer not in table


def test_an_answer_tells_two_of_a_subnet_though_the_table_has_three(table, rng):
    for number in (0, 0, 1):
        table.heard(in_bucket(table, number, rng, "203.0.113"), 0.0)
    assert len(table) == 3
    assert len(table.closest(0, 10)) == 2


# Refreshing


def test_buckets_are_refreshed_from_the_farthest_to_the_nearest_in_use(table, rng):
    assert table.buckets_to_refresh(0.0) == []
    table.heard(in_bucket(table, 3, rng), 0.0)
    assert table.buckets_to_refresh(0.0) == [0, 1, 2]
    key = table.key_in_bucket(3, lambda: rng.randbytes(8))
    assert table.bucket_of(position_of(key)) == 3
    assert table.buckets_to_refresh(600.0) == [0, 1, 2, 3]
    table.looked_up(position_of(key), 600.0)
    assert table.buckets_to_refresh(600.0) == [0, 1, 2]
    with pytest.raises(ValueError, match="too near"):
        table.key_in_bucket(10, lambda: b"")


# Whatever happens

SUBNETS = ["203.0.113", "203.0.114", ""]


@given(st.data())
def test_bounds_hold_whatever_happens(data):
    rng = random.Random(data.draw(st.integers(0, 1000)))
    table = RoutingTable(peer_id(rng), CONFIG)
    peers = [Contact(peer_id(rng), (address(rng, rng.choice(SUBNETS)),)) for _ in range(30)]
    deeds = data.draw(st.lists(st.tuples(st.sampled_from(peers), st.sampled_from("hhhfrm")), max_size=80))
    for now, (contact, deed) in enumerate(deeds):
        if deed == "h":
            table.heard(contact, float(now))
        elif deed == "f":
            table.failed(contact.peer)
        elif deed == "r":
            table.remove(contact.peer)
        else:
            table.heard(Contact(contact.peer, (address(rng, rng.choice(SUBNETS)),)), float(now))
        told = list(table)
        assert len({contact.peer for contact in told}) == len(told) == len(table)
        assert all(size <= K for size in table.sizes().values())
        for subnet in SUBNETS[:2]:
            assert sum(f"/{subnet}." in one.addresses[0] for one in told) <= CONFIG.max_per_subnet
        nearest = table.closest(12345, 3)
        assert nearest == sorted(nearest, key=lambda one: one.position ^ 12345)


# Which addresses of strangers are worth dialing.

PUBLIC = "/ip4/8.8.4.4/tcp/4001"
LAN = "/ip4/192.168.1.5/tcp/4001"
LOOPBACK = "/ip4/127.0.0.1/tcp/4001"


@pytest.mark.parametrize(
    ("own", "given", "address", "is_worth"),
    [
        ([PUBLIC], [], "/ip4/9.9.9.9/tcp/1", True),
        ([PUBLIC], [], "/ip4/9.9.9.9/udp/1/quic-v1", True),
        ([PUBLIC], [], "/ip6/2001:db9::1/tcp/1", True),
        ([PUBLIC], [], LAN, False),
        ([PUBLIC, LAN], [], "/ip4/192.168.1.77/tcp/1", True),
        ([PUBLIC, LAN], [], "/ip4/192.168.2.77/tcp/1", False),
        ([PUBLIC, LAN], [], "/ip4/10.0.0.1/tcp/1", False),
        ([LAN], ["/ip4/10.77.0.1/tcp/1"], "/ip4/10.12.13.14/tcp/1", True),
        ([LAN], ["/ip4/10.77.0.1/tcp/1"], "/ip4/172.16.0.1/tcp/1", False),
        ([PUBLIC], [], LOOPBACK, False),
        ([PUBLIC, LOOPBACK], [], LOOPBACK, False),
        ([LOOPBACK], [], LOOPBACK, True),
        ([LAN], [LOOPBACK], LOOPBACK, True),
        ([], [], LOOPBACK, False),
        ([PUBLIC], [], "/ip4/169.254.1.1/tcp/1", False),
        ([PUBLIC], [], "/ip4/0.0.0.0/tcp/1", False),
        ([PUBLIC], [], "/ip4/224.0.0.1/tcp/1", False),
        ([PUBLIC], [], "/dns4/example.org/tcp/1", False),
        ([PUBLIC], [], "/ip4/example.org/tcp/1", False),
        ([PUBLIC], [], "/ip6/9.9.9.9/tcp/1", False),
        ([PUBLIC], [], "/ip4/9.9.9.9/tcp/1/p2p/x/p2p-circuit", True),
        ([PUBLIC], [], "/ip4/9.9.9.9/tcp/1" + "/p2p-circuit" * 30, False),
        ([PUBLIC], [], "9.9.9.9", False),
        ([PUBLIC], [], "", False),
        ([PUBLIC], [], "/memory/a", False),
        (["/memory/b"], [], "/memory/a", True),
    ],
)
def test_is_worth_dialing(own, given, address, is_worth):
    assert DialableAddresses(own, given).is_worth_dialing(address) == is_worth


def test_the_order_is_kept_the_number_bounded_and_nothing_comes_twice():
    realm = DialableAddresses([PUBLIC])
    addresses = [f"/ip4/9.9.9.{n}/tcp/1" for n in range(20)]
    assert realm.worth_dialing([*addresses, *addresses]) == tuple(addresses[:8])
    assert realm.worth_dialing([LAN, addresses[3], addresses[3], addresses[1]]) == (addresses[3], addresses[1])


def test_subnets():
    assert subnets_of(("/ip4/8.8.4.4/tcp/1", "/ip4/8.8.4.9/tcp/1", LAN, "/ip6/2001:db9:7::1/tcp/1")) == {
        "8.8.4.0/24",
        "2001:db9:7::/48",
    }
    assert ip_of("/ip4/8.8.4.4") == "8.8.4.4"
    assert ip_of("/tcp/1") is None


def test_diversity_counts_each_subnet_and_admits_who_has_none():
    diverse = SubnetLimit(1)
    assert diverse.admits(("/ip4/8.8.4.4/tcp/1",))
    assert not diverse.admits(("/ip4/8.8.4.5/tcp/1",))
    assert not diverse.admits(("/ip4/7.7.7.7/tcp/1", "/ip4/8.8.4.5/tcp/1"))
    assert diverse.admits(("/ip4/7.7.7.7/tcp/1",))
    assert all(diverse.admits((LAN,)) for _ in range(5))
