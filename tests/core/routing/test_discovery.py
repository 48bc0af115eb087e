"""The candidates of discovery, and the registrations at a rendezvous point."""

import contextlib
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.messages import MAX_ADDRESSES
from peer.core.routing.discovery import MAX_FAILURES, MAX_PER_SOURCE, NEWS_S, SOURCES, Candidates
from peer.core.routing.rendezvous import (
    DEFAULT_TTL_S,
    MAX_ANSWERED,
    MAX_NAMESPACE_CHARS,
    MAX_RECORD_BYTES,
    MAX_TTL_S,
    RegistrationError,
    Registrations,
    RendezvousConfig,
)
from peer.core.timers import Backoff


class World:
    def __init__(self):
        self.members = set()
        self.links = set()
        self.table = Candidates(
            "own",
            Backoff(1.0, 60.0),
            random.Random(1),
            is_known=lambda peer: peer in self.members,
            is_linked=lambda peer: peer in self.links,
        )

    def calls(self, now, *, has_no_links):
        """Take all who are due now, in order."""
        found = []
        while (one := self.table.next_dial(now, has_no_links=has_no_links)) is not None:
            found.append(one)
        return found


@pytest.fixture
def world():
    return World()


def names(candidates):
    return [one.peer for one in candidates]


def test_a_peer_that_several_sources_name_is_called_once_at_all_its_addresses(world):
    world.table.add("dht", "p", ["/d"], 0.0)
    world.table.add("bootstrap", "p", ["/b", "/d"], 0.0)
    (one,) = world.calls(0.0, has_no_links=True)
    assert one.addresses == ("/b", "/d")
    assert len(world.table) == 1


def test_an_address_that_its_source_names_no_more_is_forgotten(world):
    assert world.table.add("mdns", "p", ["/old"], 0.0)
    assert world.table.add("mdns", "p", ["/new"], 5.0)
    assert not world.table.add("mdns", "p", ["/new"], 6.0), "no news"
    (one,) = world.table
    assert one.addresses == ("/new",)


def test_without_a_link_all_are_called_the_best_source_first(world):
    for source in reversed(SOURCES):
        world.table.add(source, source, ["/a"], 0.0)
    assert names(world.calls(0.0, has_no_links=True)) == list(SOURCES)


def test_with_a_link_only_those_who_are_news_are_called(world):
    world.members = {"member"}
    for source, peer in (
        ("dht", "member"),
        ("mdns", "news"),
        ("swarm", "once"),
        ("address_book", "former"),
        ("bootstrap", "b"),
    ):
        world.table.add(source, peer, ["/a"], 0.0)
    assert world.calls(NEWS_S - 0.1, has_no_links=False) == [], "they may be members of whom we have not heard yet"
    assert world.table.get_timer(has_no_links=False) == NEWS_S
    called = world.calls(NEWS_S, has_no_links=False)
    assert names(called) == ["b", "news"]
    for one in called:
        world.table.linked(one, one.peer, 0.0)
    assert world.calls(1000.0, has_no_links=False) == [], "a link once is enough"
    assert world.table.num_linked == {"mdns": 1, "bootstrap": 1}


def test_failures_are_tried_later_and_those_that_did_not_fail_before_them(world):
    world.table.add("bootstrap", "a", ["/a"], 0.0)
    world.table.add("address_book", "z", ["/z"], 0.0)
    (a, z) = world.calls(0.0, has_no_links=True)
    world.table.failed(a, 0.0)
    assert world.calls(0.0, has_no_links=True) == []
    assert 0.5 <= world.table.get_timer(has_no_links=True) <= 1.0
    world.table.postpone(z, 2.0)
    assert names(world.calls(2.0, has_no_links=True)) == ["z", "a"]


def test_a_stranger_is_forgotten_after_enough_failures_and_the_operators_word_never(world):
    world.table.add("dht", "stranger", ["/s"], 0.0)
    world.table.add("bootstrap", None, ["/b"], 0.0)
    now = 0.0
    for _ in range(MAX_FAILURES):
        now += 100.0
        for one in world.calls(now, has_no_links=True):
            world.table.failed(one, now)
    assert names(world.table) == [None]
    assert len(world.calls(now + 100.0, has_no_links=True)) == 1


def test_a_stranger_whose_word_is_taken_back_while_it_is_called_on_harms_nothing(world):
    world.table.add("swarm", "p", ["/p"], 0.0)
    (one,) = world.calls(0.0, has_no_links=True)
    world.table.forget("swarm", [])
    world.table.linked(one, "p", 1.0)
    assert len(world.table) == 0


def test_a_door_that_is_slammed_counts_as_a_failure_and_a_good_link_does_not(world):
    world.table.add("bootstrap", "p", ["/p"], 0.0)
    (one,) = world.calls(0.0, has_no_links=True)
    for lived_s, failures in ((1.0, 1), (1.0, 2), (100.0, 1)):
        world.table.linked(one, "p", 0.0)
        world.table.link_is_down("p", lived_s, slammed_s=10.0)
        assert one.num_failures == failures


def test_an_address_without_a_name_learns_it(world):
    world.table.add("bootstrap", None, ["/somewhere"], 0.0)
    (one,) = world.calls(0.0, has_no_links=True)
    world.table.linked(one, "p", 0.0)
    world.links = {"p"}
    assert world.calls(100.0, has_no_links=True) == []


def test_one_source_cannot_fill_the_table_or_push_out_another(world):
    world.table.add("rendezvous", "honest", ["/h"], 0.0)
    world.table.add("bootstrap", "given", ["/g"], 0.0)
    for number in range(10 * MAX_PER_SOURCE):
        world.table.add("dht", f"liar{number}", ["/l"], 1.0)
        world.table.add("dht", "honest", [f"/lie{number}"], 1.0)
    assert len(world.table) <= MAX_PER_SOURCE + 2
    assert names(world.calls(2.0, has_no_links=True))[:2] == ["given", "honest"]


@given(st.lists(st.tuples(st.sampled_from(SOURCES), st.integers(0, 200), st.integers(0, 20), st.integers(0, 3))))
def test_the_table_is_bounded_whatever_is_said(said):
    world = World()
    for now, (source, peer, place, deed) in enumerate(said):
        world.table.add(source, f"p{peer}", [f"/{place}/{n}" for n in range(place)], float(now))
        one = world.table.next_dial(float(now), has_no_links=True)
        if one is not None and deed < 3:
            [world.table.failed, lambda c, t: world.table.linked(c, c.peer, t), world.table.postpone][deed](
                one, float(now)
            )
    assert all(number <= MAX_PER_SOURCE for number in world.table.num_named().values())
    assert all(one.named and len(one.addresses) <= 2 * MAX_ADDRESSES for one in world.table)


# What a meeting point remembers: the newest word of each peer, for a time, and no more than it has room for.

SMALL = RendezvousConfig(max_per_peer=2, max_per_place=3, max_per_namespace=4, max_registrations=6)


@pytest.fixture
def table():
    return Registrations(b"epoch")


def register(table, peer, namespace="ns", record=b"r", ttl_s=0, place="", now=0.0):
    return table.register(peer, namespace, record, ttl_s, place, now)


def peers(found):
    return [one.peer for one in found]


def test_who_registered_is_found_until_it_expires_or_leaves(table):
    assert register(table, "a") == DEFAULT_TTL_S
    assert register(table, "b", ttl_s=60) == 60
    assert peers(table.discover("ns", b"", 0, 59.0)[0]) == ["a", "b"]
    assert peers(table.discover("ns", b"", 0, 61.0)[0]) == ["a"]
    table.unregister("a", "ns")
    assert table.discover("ns", b"", 0, 59.0)[0] == table.discover("ns", b"", 0, 0.0)[0][:1]
    assert table.discover("other", b"", 0, 0.0)[0] == []


def test_a_cookie_brings_what_is_new_and_nothing_twice(table):
    for peer in "abc":
        register(table, peer)
    found, cookie = table.discover("ns", b"", 2, 0.0)
    assert peers(found) == ["a", "b"]
    found, cookie = table.discover("ns", cookie, 2, 0.0)
    assert peers(found) == ["c"]
    found, cookie = table.discover("ns", cookie, 2, 0.0)
    assert found == []
    register(table, "a", record=b"moved")
    found, _ = table.discover("ns", cookie, 2, 0.0)
    assert [(one.peer, one.record) for one in found] == [("a", b"moved")]


def test_the_asker_is_not_told_of_itself(table):
    register(table, "a")
    register(table, "b")
    assert peers(table.discover("ns", b"", 0, 0.0, asker="a")[0]) == ["b"]


@pytest.mark.parametrize("cookie", [b"x", bytes(20), bytes(1000)])
def test_a_cookie_of_somebody_else_is_refused(table, cookie):
    with pytest.raises(RegistrationError, match="cookie"):
        table.discover("ns", cookie, 0, 0.0)


def test_a_cookie_holds_for_its_namespace_and_its_start_only(table):
    register(table, "a")
    _, cookie = table.discover("ns", b"", 0, 0.0)
    for other, namespace in ((table, "other"), (Registrations(b"later"), "ns")):
        with pytest.raises(RegistrationError, match="cookie"):
            other.discover(namespace, cookie, 0, 0.0)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"namespace": ""}, "namespace"),
        ({"namespace": "x" * (MAX_NAMESPACE_CHARS + 1)}, "namespace"),
        ({"record": b""}, "record"),
        ({"record": bytes(MAX_RECORD_BYTES + 1)}, "record"),
        ({"ttl_s": 1}, "ttl"),
        ({"ttl_s": MAX_TTL_S + 1}, "ttl"),
        ({"ttl_s": 2**64}, "ttl"),
    ],
)
def test_what_breaks_a_rule_is_refused(table, changes, why):
    with pytest.raises(RegistrationError, match=why):
        register(table, "a", **changes)
    assert len(table) == 0


def test_an_answer_is_bounded(table):
    for number in range(2 * MAX_ANSWERED):
        register(table, f"p{number}")
    assert len(table.discover("ns", b"", 2**60, 0.0)[0]) == MAX_ANSWERED


@pytest.mark.parametrize(
    ("registrations", "newcomer"),
    [
        ([("a", "x", ""), ("a", "y", "")], ("a", "z", "")),
        ([("a", "x", "here"), ("b", "x", "here"), ("c", "y", "here")], ("d", "y", "here")),
        ([(peer, "x", "") for peer in "abcd"], ("e", "x", "")),
        ([(peer, ns, "") for ns in "xy" for peer in "abc"], ("d", "z", "")),
    ],
)
def test_when_there_is_no_room_newcomers_are_refused_renewals_are_not_and_time_makes_room(registrations, newcomer):
    table = Registrations(b"epoch", SMALL)
    for peer, namespace, place in registrations:
        register(table, peer, namespace, ttl_s=60, place=place)
    with pytest.raises(RegistrationError, match="full"):
        register(table, newcomer[0], newcomer[1], place=newcomer[2])
    peer, namespace, place = registrations[0]
    register(table, peer, namespace, ttl_s=60, place=place)
    assert len(table) == len(registrations)
    register(table, newcomer[0], newcomer[1], place=newcomer[2], now=61.0)


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9), st.integers(0, 4), st.integers(0, 200), st.booleans())))
def test_bounds_hold_and_counts_agree_with_the_table(deeds):
    table = Registrations(b"epoch", SMALL)
    now = 0.0
    for peer, namespace, place, pause, leaves in deeds:
        now += pause
        if leaves:
            table.unregister(f"p{peer}", f"n{namespace}")
        else:
            with contextlib.suppress(RegistrationError):
                register(table, f"p{peer}", f"n{namespace}", ttl_s=100, place=f"at{place}", now=now)
        ones = list(table)
        assert len(ones) == len(table) <= SMALL.max_registrations
        for key, most in (
            (lambda one: one.peer, SMALL.max_per_peer),
            (lambda one: one.place, SMALL.max_per_place),
            (lambda one: one.namespace, SMALL.max_per_namespace),
        ):
            keys = [key(one) for one in ones]
            assert all(keys.count(value) <= most for value in keys)
        assert sum(table._per_peer.values()) == sum(table._per_place.values()) == len(ones)
        assert all(table._per_peer.values())
