"""Lookups among hundreds of simulated peers: right, short, and hard to lead astray."""

import functools
import heapq
import math
import pickle
import random

import pytest

from peer.core.routing.kademlia import Contact, RoutingTableConfig, position_of
from peer.core.routing.kademlia_lookup import Lookup, LookupConfig
from tests.core.routing.world import GIVE_UP_S, World, address, peer_id

K = 8


@pytest.fixture(scope="module")
def saved() -> bytes:
    world = World(7)
    world.add(200)
    world.refresh()
    return pickle.dumps(world)


@pytest.fixture
def grown(saved) -> World:
    """200 peers that have found each other; each test has a copy to ruin."""
    return pickle.loads(saved)


def share_found(world: World, keys: range, askers: list, **options) -> float:
    """Share of the truly nearest peers that lookups find."""
    found = total = 0
    for number in keys:
        target = position_of(f"key {number}".encode())
        asker = world.rng.choice(askers)
        result = {contact.peer for contact in world.search(asker, target).closest(K)}
        truth = world.truly_closest(target, K, without=(asker.id,))
        found += len(result & set(truth))
        total += len(truth)
    return found / total


def test_a_lookup_finds_the_k_nearest_peers_from_anywhere(grown):
    assert share_found(grown, range(40), list(grown.peers.values())) >= 0.98


def test_a_lookup_takes_about_log_n_steps(grown):
    for number in range(20):
        lookup = grown.search(grown.rng.choice(list(grown.peers.values())), position_of(b"%d" % number))
        assert max(lookup.depth.values()) <= math.log2(len(grown.peers))
        assert lookup.num_queries <= 6 * K


def test_tables_stay_small(grown):
    for peer in grown.peers.values():
        assert len(peer.table) <= K * (math.log2(len(grown.peers) / K) + 4)
        assert all(size <= K for size in peer.table.sizes().values())


def providers_found(world: World, asker, key: bytes) -> list[Contact]:
    found: list[Contact] = []

    def ask(remote) -> bool:
        found.extend(remote.providers.get(key, world.now))
        return bool(found)

    world.search(asker, position_of(key), ask)
    return found


def test_a_provider_is_found_from_everywhere(grown):
    key = b"\x12\x20" + bytes(32)
    provider = next(iter(grown.peers.values()))
    for contact in grown.search(provider, position_of(key)).closest():
        grown.peers[contact.peer].providers.add(key, provider.contact, grown.now)
    for asker in grown.peers.values():
        assert provider.contact in providers_found(grown, asker, key)


def test_lookups_survive_the_death_of_a_third(grown):
    world = grown
    for peer in world.rng.sample(sorted(world.peers.values(), key=lambda peer: peer.id), 60):
        peer.is_alive = False
    living = [peer for peer in world.peers.values() if peer.is_alive]
    started = world.now
    assert share_found(world, range(30), living) >= 0.9
    assert (world.now - started) / 30 <= 20.0
    world.refresh()
    assert share_found(world, range(30, 60), living) >= 0.95


def test_a_slow_peer_does_not_hold_up_the_search():
    world = World(3, lookup=LookupConfig(k=K, alpha=1, num_paths=1))
    world.add(60)
    target = position_of(b"x")
    asker = next(iter(world.peers.values()))
    nearest = world.search(asker, target).closest(1)[0]
    world.peers[nearest.peer].latency_s = 1e6
    started = world.now
    lookup = world.search(asker, target)
    assert world.now - started < 60.0
    assert nearest.peer not in {contact.peer for contact in lookup.closest()}


# Liars


def test_liars_that_name_peers_that_are_not_there_cost_little(grown):
    world = grown
    peers = sorted(world.peers.values(), key=lambda peer: peer.id)

    pool = [Contact(peer_id(world.rng), (address(world.rng),)) for _ in range(3000)]  # nearer to any key than anybody

    @functools.cache
    def invent(target):
        return heapq.nsmallest(1000, pool, key=lambda contact: contact.position ^ target)

    for liar in world.rng.sample(peers, 30):
        liar.lie = lambda target, asker: invent(target)
    honest = [peer for peer in peers if peer.lie is None]
    started = world.now
    assert share_found(world, range(30), honest) >= 0.9
    assert (world.now - started) / 30 <= 2 * GIVE_UP_S, "one round of waiting, not one for each invention"


def test_an_answer_counts_for_k_contacts_and_unasked_answers_for_none():
    rng = random.Random(1)
    contacts = [Contact(peer_id(rng), (address(rng),)) for _ in range(200)]
    lookup = Lookup(peer_id(rng), position_of(b"t"), contacts[:1], LookupConfig(k=4, num_paths=1, alpha=100))
    lookup.answered(contacts[5].peer, contacts[6:])
    assert lookup.next_queries(0.0) == contacts[:1]
    lookup.answered(contacts[0].peer, contacts[1:])
    lookup.answered(contacts[0].peer, contacts[1:])
    asked = []
    while queries := lookup.next_queries(0.0):
        asked += queries
        for contact in queries:
            lookup.failed(contact.peer)
    assert set(asked) == set(contacts[1:5])


def test_a_chain_of_liars_cannot_keep_a_lookup_busy_for_ever():
    world = World(31, lookup=LookupConfig(k=K, max_queries=60))
    (asker, first) = world.add(2)

    def one_more(target, other):
        (fresh,) = world.add(1, joins=False)
        fresh.lie = one_more
        return [fresh.contact]

    first.lie = one_more
    lookup = world.search(asker, position_of(b"t"))
    assert lookup.num_queries <= 60


def test_a_subnet_full_of_sybils_near_the_key_does_not_hide_the_honest(grown):
    """Eclipse: 60 liars of two /24, standing nearer to the key than anybody, name nobody but each other."""
    world = grown
    world.lookup = LookupConfig(k=K, max_per_subnet=2)
    target = position_of(b"the model")
    limit = sorted(peer.contact.position ^ target for peer in world.peers.values())[0]
    liars = []
    while len(liars) < 60:
        (liar,) = world.add(1, "203.0.113" if len(liars) % 2 else "203.0.114", joins=False)
        liar.lie = lambda target, asker: [other.contact for other in liars]
        # Grinding keys is cheap: put the liar where it wants to be.
        while liar.contact.position ^ target > limit * 8:
            del world.peers[liar.id]
            liar.contact = Contact(peer_id(world.rng), liar.contact.addresses)
            world.peers[liar.id] = liar
        liars.append(liar)
    for liar in liars:  # all of them present themselves to everybody
        for peer in list(world.peers.values()):
            peer.table.heard(liar.contact, world.now)
    honest = [peer for peer in world.peers.values() if peer.lie is None]
    for peer in honest:
        told = {contact.peer for contact in peer.table}
        assert sum(liar.id in told for liar in liars) <= 2 * RoutingTableConfig().max_per_subnet
    ids = {liar.id for liar in liars}
    truth = set(world.truly_closest(target, K, without=tuple(ids)))
    for asker in honest[:40]:
        answered = {contact.peer for contact in world.search(asker, target).closest(40)}
        assert len(answered & truth) >= K // 2


def test_disjoint_paths_get_past_liars_on_one_of_them(saved):
    """A tenth of the peers name only liars, of addresses everywhere: two paths are led away less often than one."""
    misses = {num_paths: _misses_among_liars(pickle.loads(saved), num_paths) for num_paths in (1, 3)}
    assert misses[3] < misses[1] / 2


def _misses_among_liars(world: World, num_paths: int) -> int:
    """Count the lookups, of 120, that do not find the honest peer nearest to the key."""
    world.lookup = LookupConfig(k=K, num_paths=num_paths)
    honest = sorted(world.peers.values(), key=lambda peer: peer.id)
    sybils = world.add(1500, joins=False)  # so many that the nearest ones to any key are theirs

    @functools.cache
    def nearest_sybils(target):
        return heapq.nsmallest(K, (sybil.contact for sybil in sybils), key=lambda contact: contact.position ^ target)

    liars = world.rng.sample(honest, 20)
    for liar in (*sybils, *liars):
        liar.lie = lambda target, asker: nearest_sybils(target)
    honest = [peer for peer in honest if peer.lie is None]
    missed = 0
    for number, asker in enumerate(honest[:120]):
        target = position_of(b"n%d" % number)
        answered = {contact.peer for contact in world.search(asker, target).closest(200)}
        nearest = min((p for p in honest if p is not asker), key=lambda p: p.contact.position ^ target)
        missed += nearest.id not in answered
    return missed
