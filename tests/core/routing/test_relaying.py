"""The limits of a relay, the choice of relays, and hole punching."""

import ipaddress
import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from peer.core.messages import PeerId
from peer.core.routing.addresses import endpoint_of, scope_of
from peer.core.routing.hole_punching import (
    MAX_ANSWERS,
    MAX_ANSWERS_PER_PEER,
    MAX_DIALS,
    MAX_HOSTS,
    MAX_READ,
    MAX_REMEMBERED,
    MAX_TARGETS,
    QUOTA_S,
    ConnectQuota,
    PacketBudget,
    PunchBackoff,
    PunchRole,
    punch_methods,
    targets,
)
from peer.core.routing.relaying import (
    BURST_BYTES,
    MAX_CANDIDATES,
    RENEW_S,
    RelayLimits,
    RelaySelector,
    ReservationTable,
)
from peer.core.timers import Backoff

LIMITS = RelayLimits(
    reservations=4,
    reservations_per_ip=2,
    reservations_per_subnet=3,
    reservation_ttl_s=100,
    circuits=4,
    circuits_per_peer=2,
    bytes_per_s=1e6,
)


def book(*reserved: str, **changes) -> ReservationTable:
    made = ReservationTable(replace(LIMITS, **changes))
    for i, peer in enumerate(reserved):
        assert made.reserve(peer, f"10.{i}.0.1", 0.0) == "ok"
    return made


def test_reservations_are_bounded_in_all_per_ip_and_per_subnet():
    relay = book()
    assert [relay.reserve(f"a{i}", "192.0.2.1", 0) for i in range(3)] == ["ok", "ok", "refused"]
    assert [relay.reserve(f"b{i}", "192.0.2.2", 0) for i in range(2)] == ["ok", "refused"], "the /24 is used up"
    assert [relay.reserve(f"c{i}", "198.51.100.1", 0) for i in range(2)] == ["ok", "refused"], "and now the whole"
    assert relay.reserved() == ["a0", "a1", "b0", "c0"]


def test_a_subnet_of_ipv6_is_a_48():
    relay = book(reservations_per_subnet=1)
    assert relay.reserve("a", "2001:db8:1:1::1", 0) == "ok"
    assert relay.reserve("b", "2001:db8:1:2::1", 0) == "refused"
    assert relay.reserve("c", "2001:db8:2:1::1", 0) == "ok"


def test_unknown_places_count_as_one():
    relay = book()
    assert [relay.reserve(f"a{i}", None, 0) for i in range(3)] == ["ok", "ok", "refused"]


def test_a_reservation_is_renewed_even_when_all_are_given():
    relay = book("a", "b", "c", "d")
    assert relay.reserve("a", "10.0.0.1", 99) == "ok"
    assert relay.expire(100) == ["b", "c", "d"]
    assert relay.open("x", "a", 198) == "ok"
    assert relay.open("x", "a", 199) == "no_reservation"


def test_an_expired_reservation_makes_place():
    relay = book("a", "b", "c", "d")
    assert relay.reserve("e", "192.0.2.1", 99.9) == "refused"
    assert relay.reserve("e", "192.0.2.1", 100) == "ok"


def test_circuits_are_bounded_per_end_and_in_all():
    relay = book("t", "u", "v")
    assert [relay.open(f"s{i}", "t", 0) for i in range(3)] == ["ok", "ok", "limit"], "the target's"
    assert relay.open("s0", "u", 0) == "ok"
    assert relay.open("s0", "v", 0) == "limit", "the source's"
    assert relay.open("s1", "u", 0) == "ok"
    assert relay.open("s2", "v", 0) == "limit", "all"
    relay.close("s1", "u")
    assert relay.open("s2", "v", 0) == "ok"


def test_nobody_is_connected_to_itself_or_to_a_stranger():
    relay = book("a")
    assert relay.open("a", "a", 0) == "denied"
    assert relay.open("b", "stranger", 0) == "no_reservation"
    relay.cancel("a")
    assert relay.open("b", "a", 0) == "no_reservation"
    assert relay.num_circuits == 0


def test_the_first_bytes_of_a_quiet_relay_go_at_once_and_then_at_the_rate():
    relay = book()
    assert relay.delay_s(BURST_BYTES, 10) == 0
    assert relay.delay_s(1_000_000, 10) == pytest.approx(1)
    assert relay.delay_s(500_000, 10) == pytest.approx(1.5), "behind those that came before"
    assert relay.delay_s(0, 1000) == 0


def test_without_rate_nobody_waits():
    assert book(bytes_per_s=0).delay_s(1 << 40, 0) == 0


@given(st.lists(st.tuples(st.floats(0, 1), st.integers(1, 65536)), min_size=1, max_size=200))
def test_no_more_than_the_rate_and_one_burst_is_sent(pieces):
    """Over any time from the beginning: bytes sent <= burst + rate * time."""
    relay = book()
    now = sent = 0.0
    for pause, size in pieces:
        now += pause
        sent += size
        leaves_at = now + relay.delay_s(size, now)
        assert sent <= BURST_BYTES + LIMITS.bytes_per_s * leaves_at + 1e-3


class AnyUse(RuleBasedStateMachine):
    """Counts in the book are those of what was given and not taken back."""

    @initialize()
    def begin(self):
        self.book = ReservationTable(LIMITS)
        self.now = 0.0
        self.circuits: list[tuple[str, str]] = []

    @rule(peer=st.sampled_from("abcdef"), ip=st.sampled_from(["10.0.0.1", "10.0.0.2", "10.0.1.1", None]))
    def reserve(self, peer, ip):
        assert self.book.reserve(peer, ip, self.now) in ("ok", "refused")

    @rule(peer=st.sampled_from("abcdef"))
    def leave(self, peer):
        self.book.cancel(peer)

    @rule(source=st.sampled_from("abcxyz"), sink=st.sampled_from("abcdef"))
    def open(self, source, sink):
        if self.book.open(source, sink, self.now) == "ok":
            assert sink in self.book.reserved()
            self.circuits.append((source, sink))

    @rule(data=st.data())
    def close(self, data):
        if self.circuits:
            self.book.close(*self.circuits.pop(data.draw(st.integers(0, len(self.circuits) - 1))))

    @rule(seconds=st.floats(0, 120))
    def wait(self, seconds):
        self.now += seconds

    @invariant()
    def bounded(self):
        assert self.book.num_circuits == len(self.circuits) <= LIMITS.circuits
        assert self.book.num_reservations <= LIMITS.reservations
        ends = [end for circuit in self.circuits for end in circuit]
        assert all(ends.count(peer) <= LIMITS.circuits_per_peer for peer in ends)
        assert dict(self.book._circuits) == {peer: ends.count(peer) for peer in ends}


TestAnyUse = AnyUse.TestCase
TestAnyUse.settings = settings(max_examples=40, stateful_step_count=40)


# Which relays hold a reservation for us.


def choice(*relays: str, want: int = 2) -> RelaySelector:
    """Candidates named a, b, .. ; `a@1` lies in the subnet 10.1.0.0/24."""
    made = RelaySelector(want, random.Random(1))
    names = [relay.partition("@") for relay in relays]
    made.set_candidates({name: [f"/ip4/10.{net or i + 100}.0.1/tcp/1"] for i, (name, _, net) in enumerate(names)})
    return made


def test_as_many_as_wanted_are_asked_in_the_order_given():
    relays = choice("a", "b", "c")
    assert relays.relays_to_ask(0) == ["a", "b"]
    assert relays.relays_to_ask(0) == [], "they are being asked"
    relays.granted("a", 3600, 1)
    relays.granted("b", 3600, 1)
    assert relays.held(1) == ["a", "b"]
    assert relays.relays_to_ask(1) == []


def test_subnets_differ_while_there_is_a_choice():
    assert choice("a@1", "b@1", "c@2").relays_to_ask(0) == ["a", "c"]
    assert choice("a@1", "b@1").relays_to_ask(0) == ["a", "b"]


def test_renewed_in_time():
    relays = choice("a", want=1)
    relays.relays_to_ask(0)
    relays.granted("a", 400, 0)
    assert relays.get_timer(0) == 300
    assert relays.relays_to_ask(299) == []
    assert relays.relays_to_ask(300) == ["a"]
    assert relays.held(300) == ["a"], "the old promise holds meanwhile"
    relays.granted("a", 400, 301)
    assert relays.held(699) == ["a"]
    assert relays.held(701) == []


@pytest.mark.parametrize("life_s", [-7200, 0, 5, 1e12])
def test_a_clock_that_is_wrong_makes_neither_a_busy_loop_nor_an_endless_promise(life_s):
    relays = choice("a", want=1)
    relays.relays_to_ask(0)
    relays.granted("a", life_s, 0)
    timer = relays.get_timer(0)
    assert timer is not None
    assert 45 <= timer <= RENEW_S


def test_a_renewal_that_fails_is_tried_again_while_the_promise_lasts():
    relays = choice("a", want=1)
    relays.relays_to_ask(0)
    relays.granted("a", 400, 0)
    now, asked = 300.0, 0
    while relays.held(now):
        asked += relays.relays_to_ask(now) == ["a"]
        relays.failed("a", now, refused=False)
        now = relays.get_timer(now)
    assert asked > 3
    assert relays.relays_to_ask(now + 200) == ["a"]


def test_another_relay_steps_in_for_one_that_is_lost_and_it_comes_back_when_needed():
    relays = choice("a", "b", "c")
    for relay in relays.relays_to_ask(0):
        relays.granted(relay, 3600, 0)
    relays.lost("a", 10)
    assert relays.held(10) == ["b"]
    assert relays.relays_to_ask(10) == ["a"], "a restarted relay is asked at once"
    relays.failed("a", 10, refused=False)
    assert relays.relays_to_ask(10) == ["c"], "and another while it is away"
    relays.granted("c", 3600, 11)
    relays.lost("b", 500)
    relays.relays_to_ask(500)
    relays.failed("b", 500, refused=False)
    assert relays.relays_to_ask(500) == ["a"]


def test_who_does_not_answer_is_asked_less_and_less_and_who_refuses_even_less():
    for refused, at_most in ((False, 60), (True, 12)):
        relays = choice("a", want=1)
        now, count = 0.0, 0
        while now < 3600:
            count += len(relays.relays_to_ask(now))
            relays.failed("a", now, refused=refused)
            now = relays.get_timer(now)
        assert 3 < count < at_most


def test_a_refusal_ends_an_earlier_promise():
    relays = choice("a", want=1)
    relays.relays_to_ask(0)
    relays.granted("a", 400, 0)
    relays.relays_to_ask(300)
    relays.failed("a", 300, refused=True)
    assert relays.held(300) == []


def test_new_addresses_are_tried_at_once():
    relays = choice("a", want=1)
    relays.relays_to_ask(0)
    relays.failed("a", 0, refused=False)
    assert relays.relays_to_ask(0.1) == []
    relays.set_candidates({"a": ["/ip4/10.9.0.1/tcp/1"]})
    assert relays.relays_to_ask(0.1) == ["a"]


def test_a_candidate_that_is_taken_away_is_forgotten():
    relays = choice("a", want=1)
    relays.relays_to_ask(0)
    relays.granted("a", 400, 0)
    assert relays.expects("a", 1)
    relays.set_candidates({})
    assert relays.held(1) == []
    assert not relays.expects("a", 1)
    relays.granted("a", 400, 1)
    relays.failed("a", 1, refused=True)
    relays.lost("a", 1)
    assert relays.get_timer(1) is None


def test_nobody_is_asked_when_none_is_wanted():
    relays = choice("a", "b", want=0)
    assert relays.relays_to_ask(0) == []
    assert relays.get_timer(0) is None


def test_candidates_are_bounded():
    relays = choice(*(f"r{i}" for i in range(100)), want=1000)
    assert len(relays.relays_to_ask(0)) == MAX_CANDIDATES


def test_who_is_asked_may_bring_somebody_before_its_answer_has_come():
    relays = choice("a", "b", want=1)
    assert not relays.expects("a", 0)
    relays.relays_to_ask(0)
    assert relays.expects("a", 0)
    assert not relays.expects("b", 0)
    assert not relays.expects("stranger", 0)


# Whom a punch goes to, in which ways, at what cost, and when it may be tried again.

HOME = [ipaddress.ip_network("192.168.1.0/24")]
OWN = ["/ip4/192.168.1.10/tcp/4001", "/ip4/25.1.0.10/tcp/4001"]
A, B = PeerId("a"), PeerId("b")


def chosen(*addresses: str, networks=HOME) -> list[str]:
    return [target.endpoint.address for target in targets(addresses, OWN, networks)]


@pytest.mark.parametrize(
    "address",
    [
        "/ip4/25.2.0.10/tcp/4001",
        "/ip4/25.2.0.10/udp/4001/quic-v1",
        "/ip6/2a00:1::1/tcp/4001",
        "/ip4/192.168.1.11/tcp/4001",
        "/ip4/25.1.0.10/tcp/4002",
    ],
)
def test_public_and_neighbouring_endpoints_are_targets(address):
    assert chosen(address) == [address]


@pytest.mark.parametrize(
    "address",
    [
        "/ip4/0.0.0.0/tcp/4001",
        "/ip4/127.0.0.1/tcp/4001",
        "/ip4/10.0.0.1/tcp/4001",
        "/ip4/192.168.2.1/tcp/22",
        "/ip4/100.64.0.1/tcp/4001",
        "/ip4/169.254.1.1/tcp/4001",
        "/ip4/224.0.0.1/udp/4001/quic-v1",
        "/ip4/255.255.255.255/udp/4001/quic-v1",
        "/ip4/192.168.1.255/udp/4001/quic-v1",
        "/ip4/192.168.1.0/tcp/4001",
        "/ip4/25.2.0.10/tcp/0",
        "/ip4/25.2.0.10/udp/4001",
        "/ip6/fe80::1/tcp/4001",
        "/ip6/fd00::1/tcp/4001",
        "/ip6/::ffff:10.0.0.1/tcp/4001",
        "/dns4/example.org/tcp/4001",
        "/ip4/25.3.0.10/tcp/4001/p2p/12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp/p2p-circuit",
        *OWN,
    ],
)
def test_nobody_can_make_us_send_elsewhere(address):
    assert chosen(address) == []


def test_loopback_is_a_target_only_for_those_who_are_nowhere_else():
    assert chosen("/ip4/127.0.0.1/tcp/5", networks=[ipaddress.ip_network("127.0.0.0/8")]) == ["/ip4/127.0.0.1/tcp/5"]


def test_hosts_and_targets_are_few():
    hosts = [f"/ip4/25.2.0.{i}/tcp/4001" for i in range(1, 40)]
    assert len(chosen(*hosts)) == MAX_HOSTS
    ports = [f"/ip4/25.2.0.1/tcp/{port}" for port in range(1, 40)]
    assert len(chosen(*ports)) == MAX_TARGETS
    assert chosen(*["/dns/x/tcp/1"] * MAX_READ, hosts[0]) == [], "what comes later is not even looked at"


def test_neighbours_come_first_and_nothing_comes_twice():
    near, far = "/ip4/192.168.1.11/tcp/1", "/ip4/25.2.0.10/tcp/1"
    assert chosen(far, near, far) == [near, far]


@given(st.lists(st.tuples(st.ip_addresses(), st.integers(0, 65535), st.booleans()), max_size=30))
def test_whatever_is_offered_the_bounds_hold(offers):
    texts = [f"/ip{ip.version}/{ip}/" + (f"tcp/{p}" if tcp else f"udp/{p}/quic-v1") for ip, p, tcp in offers]
    found = targets(texts, OWN, HOME)
    assert len(found) <= MAX_TARGETS
    assert len({target.endpoint.ip for target in found}) <= MAX_HOSTS
    for target in found:
        assert target.endpoint in map(endpoint_of, texts)
        assert scope_of(target.endpoint.ip) == "public" or target.is_near


def ways(part: PunchRole, *addresses: str) -> list[tuple[str, str, float]]:
    return [
        (shot.way, shot.target.endpoint.net, shot.after_s)
        for shot in punch_methods(part, targets(addresses, OWN, HOME))
    ]


def test_the_parts_of_the_specification():
    """DCUtR.md "The Protocol" 5: for TCP both connect; over QUIC A dials and B sends random packets."""
    tcp, quic = "/ip4/25.2.0.10/tcp/4001", "/ip4/25.2.0.10/udp/4001/quic-v1"
    assert ways(PunchRole.CLIENT, tcp, quic) == [("cross", "tcp", 0.0), ("quic", "udp", 1.5)]
    assert ways(PunchRole.SERVER, tcp, quic) == [
        ("cross", "tcp", 0.0),
        ("dial", "tcp", 0.0),
        ("noise", "udp", 0.0),
        ("quic", "udp", 2.1),
    ]


def test_quic_waits_only_for_tcp():
    assert ways(PunchRole.CLIENT, "/ip4/25.2.0.10/udp/4001/quic-v1") == [("quic", "udp", 0.0)]


def test_of_neighbours_only_the_client_dials():
    """The other one's early SYN would reach a listener, and both would be servers."""
    near = ("/ip4/192.168.1.11/tcp/1", "/ip4/192.168.1.11/udp/1/quic-v1")
    assert [way for way, _, _ in ways(PunchRole.CLIENT, *near)] == ["cross", "quic"]
    assert ways(PunchRole.SERVER, *near) == []


def test_a_budget_ends():
    budget = PacketBudget()
    assert sum(budget.take("dials") for _ in range(1000)) == MAX_DIALS
    assert budget.take("datagrams")


def test_one_peer_and_all_peers_have_a_quota():
    quota = ConnectQuota()
    assert [quota.take(A, 0.0) for _ in range(MAX_ANSWERS_PER_PEER + 1)] == [True] * MAX_ANSWERS_PER_PEER + [False]
    assert quota.take(B, 0.0)
    others = [PeerId(f"x{i}") for i in range(MAX_ANSWERS)]
    assert sum(quota.take(peer, 1.0) for peer in others) == MAX_ANSWERS - MAX_ANSWERS_PER_PEER - 1
    assert not quota.take(B, QUOTA_S - 0.1)
    assert quota.take(A, QUOTA_S), "a minute later"


def test_failures_back_off_until_addresses_change():
    history, rng = PunchBackoff(Backoff(60.0, 1800.0)), random.Random(1)
    assert history.wait_s(A, 0.0) == 0.0
    history.failed(A, 0.0, rng)
    assert 30.0 <= history.wait_s(A, 0.0) <= 60.0
    assert history.wait_s(A, 61.0) == 0.0
    history.failed(A, 61.0, rng)
    assert 60.0 <= history.wait_s(A, 61.0) <= 120.0
    assert history.wait_s(B, 61.0) == 0.0
    history.succeeded(A)
    assert history.wait_s(A, 61.0) == 0.0
    history.failed(A, 61.0, rng)
    history.addresses_changed()
    assert history.wait_s(A, 61.0) == 0.0


def test_memory_of_failures_is_bounded():
    history = PunchBackoff(Backoff(60.0, 1800.0))
    for i in range(2 * MAX_REMEMBERED):
        history.failed(PeerId(str(i)), 0.0, random.Random(i))
    assert history.wait_s(PeerId("0"), 0.0) == 0.0
    assert history.wait_s(PeerId(str(2 * MAX_REMEMBERED - 1)), 0.0) > 0.0
