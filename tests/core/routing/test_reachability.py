"""Dial-backs, observed addresses, and the addresses to publish."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import Endpoint, subnet_of
from peer.core.routing.reachability import (
    DialBackConfig,
    DialBackProbe,
    DialBacks,
    MappedAddress,
    ObservedAddresses,
    Outcome,
    ReachInputs,
    ReachVerdict,
    Socket,
    addresses,
    candidates,
    plan_reachability,
)

HOME = "/ip4/25.1.0.7/tcp/4001"
QUIC = "/ip4/25.1.0.7/udp/4001/quic-v1"


def server(number: int) -> PeerId:
    return PeerId(f"s{number}")


def book(num_servers: int = 3, *addresses: str, **knobs: float) -> DialBacks:
    dial_backs = DialBacks(DialBackConfig(**knobs))  # type: ignore[arg-type]  # floats stand for the counts, too
    dial_backs.set_addresses(addresses or [HOME])
    dial_backs.set_servers({server(number): f"30.{number}.0.1" for number in range(num_servers)})
    return dial_backs


def asked(dial_backs: DialBacks, until: float, answer: dict[PeerId, Outcome], now: float = 0.0) -> list[float]:
    """Ask as the shell does, each question answered at once; returns when questions left."""
    times = []
    while (due := dial_backs.get_timer()) is not None and max(due, now) <= until:
        now = max(due, now)
        probe = dial_backs.next_probe(now)
        assert probe is not None
        times.append(now)
        dial_backs.note(probe, answer[probe.server], now)
    return times


def all_say(outcome: Outcome, num: int = 10) -> dict[PeerId, Outcome]:
    return {server(number): outcome for number in range(num)}


@pytest.mark.parametrize(("outcome", "verdict"), [("reached", "public"), ("unreachable", "private")])
def test_two_networks_that_agree_decide(outcome: Outcome, verdict: str) -> None:
    dial_backs = book(3)
    asked(dial_backs, 5.0, all_say(outcome))
    judgement = dial_backs.classify(HOME)
    assert judgement.verdict == verdict
    assert not judgement.is_likely
    assert "3 networks" in judgement.reason


def test_one_answer_of_several_servers_is_not_enough() -> None:
    dial_backs = book(3)
    probe = dial_backs.next_probe(0.0)
    assert probe is not None
    dial_backs.note(probe, "reached", 0.0)
    assert dial_backs.classify(HOME).verdict == "unknown"


def test_the_only_server_is_believed_for_now() -> None:
    dial_backs = book(1)
    asked(dial_backs, 1.0, all_say("unreachable"))
    assert (dial_backs.classify(HOME).verdict, dial_backs.classify(HOME).is_likely) == ("private", True)


def test_two_servers_of_one_network_are_one_voice() -> None:
    dial_backs = book()
    dial_backs.set_servers({server(1): "30.1.0.1", server(2): "30.1.0.2"})
    asked(dial_backs, 5.0, all_say("reached"))
    assert dial_backs.classify(HOME).is_likely


def test_one_liar_among_three_is_outvoted() -> None:
    dial_backs = book(3)
    asked(dial_backs, 5.0, {server(0): "reached", server(1): "unreachable", server(2): "unreachable"})
    assert dial_backs.classify(HOME).verdict == "private"
    dial_backs = book(3)
    asked(dial_backs, 5.0, {server(0): "unreachable", server(1): "reached", server(2): "reached"})
    assert dial_backs.classify(HOME).verdict == "public"


def test_servers_that_disagree_decide_nothing() -> None:
    dial_backs = book(2)
    asked(dial_backs, 5.0, {server(0): "reached", server(1): "unreachable"})
    judgement = dial_backs.classify(HOME)
    assert judgement.verdict == "unknown"
    assert "1 reached" in judgement.reason


def test_as_many_against_as_for_decide_nothing() -> None:
    dial_backs = book(4)
    asked(dial_backs, 5.0, {server(n): "reached" if n < 2 else "unreachable" for n in range(4)})
    assert dial_backs.classify(HOME).verdict == "unknown"


def test_a_network_in_which_one_server_gets_through_is_not_against() -> None:
    dial_backs = book()
    dial_backs.set_servers({server(0): "30.0.0.1", server(1): "30.0.0.2", server(2): "31.0.0.1"})
    asked(dial_backs, 5.0, {server(0): "reached", server(1): "unreachable", server(2): "unreachable"})
    assert dial_backs.classify(HOME).verdict == "unknown"


def test_a_refusal_is_no_judgement_and_is_tried_again_ever_later() -> None:
    dial_backs = book(1, refused_s=20.0)
    times = asked(dial_backs, 400.0, all_say("refused"))
    assert dial_backs.classify(HOME).verdict == "unknown"
    assert times == [0.0, 20.0, 60.0, 140.0, 300.0]


def test_questions_are_spread() -> None:
    times = asked(book(4, stagger_s=0.25), 1.0, all_say("reached"))
    assert times == [0.0, 0.25, 0.5, 0.75]


def test_rechecks_back_off_to_half_an_hour() -> None:
    dial_backs = book(1, recheck_s=60.0, recheck_max_s=1800.0)
    times = asked(dial_backs, 8000.0, all_say("reached"))
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    assert gaps == [60.0, 120.0, 240.0, 480.0, 960.0, 1800.0, 1800.0, 1800.0]


def test_an_answer_that_changes_is_followed_at_the_first_pace_again() -> None:
    dial_backs = book(1, recheck_s=60.0)
    asked(dial_backs, 1000.0, all_say("reached"))
    probe = DialBackProbe(server(0), HOME)
    dial_backs.note(probe, "unreachable", 1000.0)
    assert dial_backs.classify(HOME).verdict == "private"
    assert dial_backs.get_timer() == 1060.0


def test_at_most_so_many_servers_and_those_of_different_networks_first() -> None:
    dial_backs = book()
    servers = {server(number): "30.1.0.9" for number in range(6)} | {PeerId("t1"): "31.0.0.1", PeerId("t2"): "32.0.0.1"}
    dial_backs.set_servers(servers)
    who = []
    now = 0.0
    while (probe := dial_backs.next_probe(now)) is not None:
        who.append(probe.server)
        dial_backs.note(probe, "reached", now)
        now += 1.0
    assert len(who) == 4
    assert {PeerId("t1"), PeerId("t2")} <= set(who[:3])


def test_servers_on_the_lan_or_of_the_other_ip_version_do_not_judge_a_public_address() -> None:
    dial_backs = book()
    dial_backs.set_servers({server(1): "192.168.1.2", server(2): "2a00::1", server(3): "nonsense"})
    assert dial_backs.get_timer() is None
    assert dial_backs.next_probe(0.0) is None
    assert "no connected peer" in dial_backs.classify(HOME).reason


def test_each_address_is_judged_by_itself() -> None:
    dial_backs = book(2, HOME, QUIC)
    now = 0.0
    while (probe := dial_backs.next_probe(now)) is not None:
        dial_backs.note(probe, "reached" if probe.address == QUIC else "unreachable", now)
        now += 1.0
    assert dial_backs.classify(HOME).verdict == "private"
    assert [address for address in dial_backs.addresses if dial_backs.classify(address).verdict == "public"] == [QUIC]
    assert dial_backs.overall().verdict == "public"


def test_udp_is_asked_about_in_the_next_round_when_tcp_gets_through_and_soon_when_not() -> None:
    """A QUIC handshake is the dearest part of a dial-back, and thirty daemons may have started at once."""

    def first_asked(outcome: Outcome) -> float:
        dial_backs = book(1, HOME, QUIC)
        first = dial_backs.next_probe(0.0)
        assert first == DialBackProbe(server(0), HOME)
        assert dial_backs.get_timer() == 2.0, "not while TCP is tried, unless that takes long"
        dial_backs.note(first, outcome, 0.1)
        due = dial_backs.get_timer()
        assert due is not None
        return due

    assert first_asked("reached") == 60.1
    assert first_asked("unreachable") == 0.25


def test_an_address_that_goes_takes_its_answers_along() -> None:
    dial_backs = book(2)
    asked(dial_backs, 5.0, all_say("reached"))
    dial_backs.set_addresses([QUIC])
    dial_backs.note(DialBackProbe(server(0), HOME), "reached", 5.0)  # an answer that was on its way
    assert dial_backs.overall().verdict == "unknown"
    dial_backs.set_addresses([HOME])
    assert dial_backs.classify(HOME).verdict == "unknown"


def test_answers_of_servers_that_left_stay_valid() -> None:
    dial_backs = book(2)
    asked(dial_backs, 5.0, all_say("reached"))
    dial_backs.set_servers({})
    assert (dial_backs.classify(HOME).verdict, dial_backs.classify(HOME).is_likely) == ("public", False)


def test_ask_again_asks_at_once() -> None:
    dial_backs = book(1)
    asked(dial_backs, 5.0, all_say("reached"))
    dial_backs.ask_again()
    assert dial_backs.next_probe(6.0) is not None


def test_a_question_on_its_way_is_not_asked_twice() -> None:
    dial_backs = book(1, probe_s=15.0)
    assert dial_backs.next_probe(0.0) is not None
    assert dial_backs.next_probe(10.0) is None
    assert dial_backs.next_probe(15.0) is not None  # the answer never came


OUTCOMES: st.SearchStrategy[Outcome] = st.sampled_from(["reached", "unreachable", "refused"])


@given(st.lists(st.tuples(st.integers(0, 9), OUTCOMES, st.booleans()), max_size=60))
def test_bounded_and_never_decided_by_one_network(events: list[tuple[int, Outcome, bool]]) -> None:
    dial_backs = book(10)
    now = 0.0
    reached: set[PeerId] = set()
    for number, outcome, drop in events:
        now += 100.0
        if (probe := dial_backs.next_probe(now)) is not None:
            dial_backs.note(probe, outcome, now)
            if outcome == "reached":
                reached.add(probe.server)
        if drop:
            dial_backs.set_servers({server(n): f"30.{n}.0.1" for n in range(10) if n != number})
        assert len(dial_backs._answers[HOME]) <= 8
        if dial_backs.classify(HOME).verdict == "public":
            assert len(reached) >= 2


@pytest.mark.parametrize(("outcome", "verdict"), [("reached", "public"), ("unreachable", "private")])
def test_a_verdict_stays_when_one_more_can_be_asked_until_that_one_answers(outcome: Outcome, verdict: str) -> None:
    dial_backs = book(1)
    asked(dial_backs, 1.0, all_say(outcome))
    dial_backs.set_servers({server(number): f"30.{number}.0.1" for number in range(2)})
    assert (dial_backs.classify(HOME).verdict, dial_backs.classify(HOME).is_likely) == (verdict, True)
    probe = dial_backs.next_probe(2.0)
    assert probe == DialBackProbe(server(1), HOME)
    dial_backs.note(probe, "refused", 2.0)
    assert dial_backs.classify(HOME).verdict == verdict
    dial_backs.note(probe, outcome, 3.0)
    assert (dial_backs.classify(HOME).verdict, dial_backs.classify(HOME).is_likely) == (verdict, False)
    dial_backs.note(probe, "reached" if outcome == "unreachable" else "unreachable", 4.0)
    assert dial_backs.classify(HOME).verdict == "unknown"


def test_a_verdict_does_not_outlive_the_only_answer_that_it_stands_on() -> None:
    dial_backs = book(1)
    asked(dial_backs, 1.0, all_say("reached"))
    dial_backs.set_servers({server(number): f"30.{number}.0.1" for number in range(2)})
    dial_backs.note(DialBackProbe(server(0), HOME), "unreachable", 2.0)
    assert dial_backs.classify(HOME).verdict == "unknown"


# What others see of us: votes are counted by networks, NATs are told apart, and the table is bounded.

TCP = Socket("tcp", 4001)
UDP = Socket("udp", 4001)
HOME_SEEN = Endpoint("tcp", "25.1.0.7", 4001)
LAN_IP = "192.168.1.10"


def seen(port: int, ip: str = "25.1.0.7", net: str = "tcp") -> Endpoint:
    return Endpoint(net, ip, port)  # type: ignore[arg-type]  # one of the two


def vote(table: ObservedAddresses, number: int, at: Endpoint, *, ip: str = "", is_outbound: bool = True) -> bool:
    socket = Socket(at.net, 4001, at.is_v6)
    observer_ip = ip or f"30.{number}.0.1"
    return table.add(socket, at, by=PeerId(f"p{number}"), observer_ip=observer_ip, is_outbound=is_outbound)


def test_one_voice_is_used_but_not_confirmed() -> None:
    table = ObservedAddresses()
    vote(table, 1, HOME_SEEN)
    (mapped,) = table.mapped(0.0)
    assert (mapped.endpoint, mapped.is_confirmed, mapped.num_networks) == (HOME_SEEN, False, 1)
    assert table.nat_kind([LAN_IP], 0.0) == "unknown"


def test_two_networks_confirm() -> None:
    table = ObservedAddresses()
    vote(table, 1, HOME_SEEN)
    vote(table, 2, HOME_SEEN)
    (mapped,) = table.mapped(0.0)
    assert mapped.is_confirmed
    assert table.nat_kind([LAN_IP], 0.0) == "endpoint_independent"


def test_two_peers_of_one_network_do_not_confirm() -> None:
    table = ObservedAddresses()
    vote(table, 1, HOME_SEEN, ip="30.1.0.1")
    vote(table, 2, HOME_SEEN, ip="30.1.0.2")
    assert [mapped.is_confirmed for mapped in table.mapped(0.0)] == [False]


def test_a_liar_cannot_make_us_publish_once_others_have_a_voice() -> None:
    table = ObservedAddresses(max_votes=8)
    vote(table, 1, HOME_SEEN)
    vote(table, 2, HOME_SEEN)
    for number in range(3, 40):  # one network, many peers and addresses
        vote(table, number, seen(666, "44.4.4.4"), ip=f"66.6.6.{number}")
    assert [mapped.endpoint for mapped in table.mapped(0.0)] == [HOME_SEEN]


def test_two_networks_that_disagree_publish_nothing() -> None:
    table = ObservedAddresses()
    vote(table, 1, seen(26_020))
    vote(table, 2, seen(63_169))
    assert table.mapped(0.0) == []
    assert table.nat_kind([LAN_IP], 0.0) == "symmetric"


def test_a_symmetric_nat_is_noticed_by_two_addresses_of_one_network() -> None:
    table = ObservedAddresses()
    vote(table, 1, seen(26_020), ip="30.1.0.1")
    vote(table, 2, seen(63_169), ip="30.1.0.2")
    assert table.nat_kind([LAN_IP], 0.0) == "symmetric"
    assert table.mapped(0.0) == []


def test_what_a_remote_dialed_says_nothing_about_how_we_are_mapped() -> None:
    table = ObservedAddresses()
    vote(table, 1, HOME_SEEN, is_outbound=False)
    vote(table, 2, HOME_SEEN, is_outbound=False)
    assert table.nat_kind([LAN_IP], 0.0) == "unknown"
    assert table.mapped(0.0)[0].is_confirmed


def test_no_nat_when_we_are_seen_at_an_interface() -> None:
    table = ObservedAddresses()
    vote(table, 1, HOME_SEEN)
    assert table.nat_kind([HOME_SEEN.ip], 0.0) == "none"


def test_the_worst_socket_decides_the_kind() -> None:
    table = ObservedAddresses()
    for number in (1, 2):
        vote(table, number, HOME_SEEN)
        vote(table, number, seen(4001 + number, net="udp"))
    assert table.nat_kind([LAN_IP], 0.0) == "symmetric"


def test_remotes_on_our_lan_and_private_addresses_have_no_say() -> None:
    table = ObservedAddresses()
    assert not vote(table, 1, HOME_SEEN, ip="192.168.1.2")
    assert not vote(table, 2, seen(4001, LAN_IP))
    assert not vote(table, 3, seen(0))
    assert not table.add(UDP, HOME_SEEN, by=PeerId("p"), observer_ip="30.1.0.1", is_outbound=True)
    assert table.mapped(0.0) == []


def test_a_peer_has_one_vote_and_the_newest_counts() -> None:
    table = ObservedAddresses()
    vote(table, 1, seen(1))
    vote(table, 1, HOME_SEEN, ip="31.0.0.1")
    assert [mapped.endpoint for mapped in table.mapped(0.0)] == [HOME_SEEN]


def test_votes_outlive_their_connection_by_a_while_but_not_the_kind() -> None:
    table = ObservedAddresses(ttl_s=600.0)
    vote(table, 1, HOME_SEEN)
    vote(table, 2, HOME_SEEN)
    table.disconnected(PeerId("p1"), 0.0)
    assert table.mapped(599.0)[0].is_confirmed
    assert table.nat_kind([LAN_IP], 1.0) == "unknown"
    assert not table.mapped(600.0)[0].is_confirmed
    table.disconnected(PeerId("p2"), 600.0)
    assert table.mapped(1200.0) == []


def test_an_open_connection_never_expires() -> None:
    table = ObservedAddresses()
    vote(table, 1, HOME_SEEN)
    assert table.mapped(1e9)


def test_another_network_begins_from_nothing() -> None:
    table = ObservedAddresses()
    vote(table, 1, HOME_SEEN)
    table.clear()
    assert table.mapped(0.0) == []


@given(
    st.lists(
        st.tuples(
            st.integers(0, 30),
            st.ip_addresses(v=4),
            st.ip_addresses(v=4),
            st.integers(0, 3),
            st.integers(0, 20),
            st.booleans(),
        ),
        max_size=200,
    )
)
def test_bounded_and_honest_whatever_comes(votes: list[tuple[int, object, object, int, int, bool]]) -> None:
    table = ObservedAddresses(max_votes=8, max_sockets=4)
    said: dict[Endpoint, set[str]] = {}
    for peer, ip, at, port, socket, is_outbound in votes:
        endpoint = Endpoint("tcp", str(at), port)
        if table.add(
            Socket("tcp", socket), endpoint, by=PeerId(str(peer)), observer_ip=str(ip), is_outbound=is_outbound
        ):
            said.setdefault(endpoint, set()).add(subnet_of(str(ip)))
    assert len(table._votes) <= 4
    assert all(len(of_one) <= 8 for of_one in table._votes.values())
    for mapped in table.mapped(0.0):
        assert mapped.num_networks <= len(said[mapped.endpoint])
        assert mapped.is_confirmed == (mapped.num_networks >= 2)


def test_address_of_yesterday_is_not_published_when_open_connections_show_another() -> None:
    """A router's new lease: all connections broke, and one peer has seen us since, on the other socket."""
    table = ObservedAddresses()
    for number in (1, 2):
        vote(table, number, HOME_SEEN)
    for number in (1, 2):
        table.disconnected(PeerId(f"p{number}"), 0.0)
    assert [mapped.endpoint for mapped in table.mapped(1.0)] == [HOME_SEEN], "no sign of another address yet"
    today = seen(4001, "25.1.0.99", "udp")
    vote(table, 1, today)
    assert [mapped.endpoint for mapped in table.mapped(1.0)] == [today]


def test_open_connections_at_two_addresses_keep_both() -> None:
    table = ObservedAddresses()
    for number in (1, 2):
        vote(table, number, HOME_SEEN)
    vote(table, 3, seen(4001, "25.1.0.99"))
    assert HOME_SEEN in [mapped.endpoint for mapped in table.mapped(0.0)]
    table.disconnected(PeerId("p1"), 0.0)
    assert HOME_SEEN in [mapped.endpoint for mapped in table.mapped(0.0)], "one of those who saw it is still there"


# What follows from what is known: the addresses to publish and their order, relays wanted, relaying for others.

LAN, LOOP = "/ip4/192.168.1.10/tcp/4001", "/ip4/127.0.0.1/tcp/4001"
OWN = "/ip4/25.9.0.10/tcp/4001"
OUTER = Endpoint("tcp", "25.1.0.7", 4001)
CIRCUIT = "/ip4/25.7.0.10/tcp/4001/p2p/relay/p2p-circuit/p2p/me"
PUBLIC, PRIVATE = ReachVerdict("public", "reached"), ReachVerdict("private", "not reached")


def mapped(endpoint: Endpoint = OUTER, *, is_confirmed: bool = True) -> MappedAddress:
    return MappedAddress(endpoint, Socket(endpoint.net, 4001), 2 if is_confirmed else 1, is_confirmed)


AT_HOME = ReachInputs(listening=(LOOP, LAN), seen=(mapped(),), nat="endpoint_independent")


def with_(known: ReachInputs, **changes: object) -> ReachInputs:
    return ReachInputs(**{**{name: getattr(known, name) for name in known.__dataclass_fields__}, **changes})


def test_a_mapped_address_is_published_until_it_is_found_unreachable() -> None:
    assert plan_reachability(AT_HOME, relay="auto").direct == (OUTER.address, LAN)
    found = with_(AT_HOME, asked=PRIVATE, private=(OUTER.address,))
    assert plan_reachability(found, relay="auto").direct == (LAN,)
    assert OUTER.address in plan_reachability(found, relay="auto").for_punching


def test_the_surest_address_is_first() -> None:
    quic = Endpoint("udp", "25.1.0.7", 4001)
    known = with_(AT_HOME, seen=(mapped(), mapped(quic)), public=(quic.address,), asked=PUBLIC)
    assert plan_reachability(known, relay="auto").direct == (quic.address, OUTER.address, LAN)
    announced = with_(known, announced=("/dns4/example.org/tcp/4001",))
    assert plan_reachability(announced, relay="auto").direct[0] == "/dns4/example.org/tcp/4001"


def test_a_public_peer_wants_no_relays_and_serves() -> None:
    known = ReachInputs(listening=(OWN,), asked=PUBLIC, public=(OWN,), circuits=(CIRCUIT,))
    now = plan_reachability(known, relay="auto")
    assert not now.wants_relays
    assert now.circuits == ()
    assert now.serves


def test_behind_a_nat_the_dial_backs_do_not_replace_the_relay() -> None:
    now = plan_reachability(with_(AT_HOME, asked=PUBLIC, public=(OUTER.address,), circuits=(CIRCUIT,)), relay="auto")
    assert now.wants_relays
    assert now.circuits == (CIRCUIT,)
    assert now.serves


def test_a_private_peer_publishes_its_circuits_last() -> None:
    now = plan_reachability(with_(AT_HOME, asked=PRIVATE, private=(OUTER.address,), circuits=(CIRCUIT,)), relay="auto")
    assert now.wants_relays
    assert not now.serves
    assert list(addresses(now, "me")) == [f"{LAN}/p2p/me", CIRCUIT]


def test_circuits_keep_their_place_when_there_are_many_interfaces() -> None:
    many = tuple(f"/ip4/10.0.{n}.1/tcp/4001" for n in range(20))
    now = plan_reachability(ReachInputs(listening=many, circuits=(CIRCUIT,) * 1), relay="auto")
    assert len(addresses(now, "me")) == MAX_ADDRESSES
    assert addresses(now, "me")[-1] == CIRCUIT


def test_loopback_is_published_when_there_is_nothing_else() -> None:
    now = plan_reachability(ReachInputs(listening=(LOOP,)), relay="auto")
    assert now.direct == (LOOP,)
    assert not now.wants_relays
    assert "loopback" in now.judgement.reason


def test_who_does_not_listen_is_reached_through_relays_only() -> None:
    now = plan_reachability(ReachInputs(), relay="auto")
    assert now.direct == ()
    assert now.wants_relays
    assert now.judgement.verdict == "private"


@pytest.mark.parametrize(
    ("mode", "known", "serves"),
    [
        ("never", with_(AT_HOME, asked=PUBLIC), False),
        ("always", AT_HOME, True),
        ("always", ReachInputs(listening=(LOOP,)), True),
        ("auto", AT_HOME, False),
        ("auto", ReachInputs(listening=(OWN,)), True),
        ("auto", ReachInputs(listening=(OWN,), asked=PRIVATE), False),
        ("auto", ReachInputs(listening=(LOOP,)), False),
    ],
)
def test_who_relays(mode: str, known: ReachInputs, serves: bool) -> None:
    assert plan_reachability(known, relay=mode).serves == serves  # type: ignore[arg-type]  # one of the three


def test_a_symmetric_nat_is_private_without_being_asked() -> None:
    known = with_(AT_HOME, nat="symmetric", seen=())
    assert plan_reachability(known, relay="auto").judgement.verdict == "private"
    assert plan_reachability(known, relay="auto").is_behind_nat


def test_what_one_voice_saw_of_a_symmetric_nat_is_of_no_use_to_others() -> None:
    known = with_(AT_HOME, nat="symmetric", seen=(mapped(is_confirmed=False),))
    assert candidates(known) == []
    assert OUTER.address not in plan_reachability(known, relay="auto").for_punching


def test_a_forwarded_port_makes_even_a_symmetric_nat_public() -> None:
    known = with_(AT_HOME, nat="symmetric", forwarded=(OUTER,), asked=PUBLIC, public=(OUTER.address,))
    assert plan_reachability(known, relay="auto").judgement.verdict == "public"


def test_a_forwarded_port_of_a_router_behind_another_one_is_not_published() -> None:
    known = ReachInputs(listening=(LAN,), forwarded=(Endpoint("tcp", "100.64.0.9", 4001),))
    assert candidates(known) == []
    assert plan_reachability(known, relay="auto").direct == (LAN,)


def test_an_unreachable_public_interface_is_still_told_after_the_lan() -> None:
    known = ReachInputs(listening=(OWN, LAN), asked=PRIVATE, private=(OWN,))
    assert plan_reachability(known, relay="auto").direct == (LAN, OWN)


def test_seen_at_an_interface_is_no_nat() -> None:
    at = Endpoint("tcp", "25.9.0.10", 4001)
    assert not plan_reachability(ReachInputs(listening=(OWN,), seen=(mapped(at),)), relay="auto").is_behind_nat
    assert plan_reachability(AT_HOME, relay="auto").is_behind_nat


def test_candidates_are_what_may_be_public() -> None:
    known = with_(AT_HOME, announced=("/ip4/25.2.2.2/tcp/1", "/dns4/x/tcp/1"), listening=(LOOP, LAN, OWN))
    assert candidates(known) == ["/ip4/25.2.2.2/tcp/1", OWN, OUTER.address]


NAMED = "/dns4/x/tcp/1"  # it can be announced, but no socket listens there
ANY = st.sampled_from([LAN, LOOP, OWN, OUTER.address, "/ip4/25.2.2.2/udp/1/quic-v1", NAMED])


@given(
    st.lists(ANY, max_size=4),
    st.lists(ANY, max_size=12),
    st.lists(ANY),
    st.lists(ANY),
    st.integers(0, 9),
    st.sampled_from(["public", "private", "unknown"]),
)
def test_never_too_many_never_twice(announced, listening, public, private, num_circuits, verdict) -> None:
    circuits = tuple(CIRCUIT.replace("25.7", f"25.{n}") for n in range(num_circuits))
    known = ReachInputs(
        announced=tuple(announced),
        listening=tuple(listening),
        public=tuple(public),
        private=tuple(private),
        circuits=circuits,
        asked=ReachVerdict(verdict, "r"),
    )
    published = addresses(plan_reachability(known, relay="auto"), "me")
    assert len(published) <= MAX_ADDRESSES
    assert len(set(published)) == len(published)
    if verdict == "private" and num_circuits and not set(listening) <= {LOOP, NAMED}:
        assert any("/p2p-circuit/" in address for address in published)
