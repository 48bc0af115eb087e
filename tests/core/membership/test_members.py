"""Members by themselves: who is pinged, when a suspect counts as gone, and what a single liar can do."""

import random
from collections.abc import Iterable

import pytest

from peer.core.membership.suspicion import MESSAGES_PER_S, Rumors, timeout_s
from peer.core.membership.swim import (
    MAX_ERRANDS_EACH,
    MAX_SCORE,
    Ack,
    FailureDetector,
    LocalHealth,
    Nack,
    Ping,
    PingFor,
    Suspicion,
    Suspicions,
)
from peer.core.membership.view import MembershipCore
from peer.core.messages import Message, PeerId, PeerRecord, Records
from peer.core.routing.rate_limits import PeerTokenBuckets
from tests.core.membership.liveness import Liveness
from tests.core.membership.test_membership import GOOD, SWARM, bad, key, member, record

A, B, C, D, X = map(PeerId, "abcdx")


class Table:
    """Whom a member may ping: `swim.MemberTable`."""

    def __init__(self, links: str, strangers: str = "", watchers: str = "") -> None:
        self._links, self._strangers, self._watchers = links, strangers, watchers

    def live(self) -> list[PeerId]:
        return [PeerId(one) for one in self._links + self._strangers]

    def linked(self) -> list[PeerId]:
        return [PeerId(one) for one in self._links]

    def is_alive(self, peer: PeerId) -> bool:
        return peer in self.live()

    def is_suspected(self, peer: PeerId) -> bool:
        return False

    def watchers_of(self, peer: PeerId) -> Iterable[PeerId]:
        return [PeerId(one) for one in self._watchers]

    def key_of(self, peer: PeerId) -> bytes:
        return key(peer)


def probing(*table: str) -> FailureDetector:
    return FailureDetector(Table(*table), interval_s=100.0, timeout_s=1.0, num_helpers=2, rng=random.Random(1), now=0.0)


def sent(pings: FailureDetector) -> list[tuple[str, str]]:
    told, pings.outbox = pings.outbox, []
    return [(to, type(message).__name__) for to, message in told]


# Pings ---------------------------------------------------------------------------------------------------------------


def test_answer_ends_it() -> None:
    pings = probing("bcd")
    pings.ping(B, 0.0)
    assert sent(pings) == [("b", "Ping")]
    pings.receive_ack(1, B)
    pings.handle_timer(50.0)
    assert not pings.failed
    assert sent(pings) == []


def test_whoever_says_anything_is_there() -> None:
    """Thirty daemons that start at once on two cores have much to say, and no time to say `Ack`."""
    core = knowing("b", "c")
    core.link_up(B, 0.0)
    core.messages_to_send(0.0)
    pinged = 0
    for now in range(1, 100):
        core.handle_timer(float(now))
        pinged += sum(isinstance(message, Ping) for to, message in core.messages_to_send(float(now)) if to == B)
        core.receive_message(Records((record("c"),)), B, now + 0.5)
    assert pinged > 10
    assert not core.is_suspected(B)
    run(core, 200.0)
    assert core.is_suspected(B) or not core.is_alive(B), "it has fallen silent"


def test_answer_of_somebody_who_was_not_asked_counts_for_nothing() -> None:
    pings = probing("bcd")
    pings.ping(B, 0.0)
    pings.receive_ack(1, C)
    pings.handle_timer(1.0)
    pings.handle_timer(2.0)
    assert ("c", "PingFor") in sent(pings)


def test_helpers_are_asked_and_one_answer_is_enough() -> None:
    pings = probing("bcd")
    pings.ping(B, 0.0)
    sent(pings)
    pings.handle_timer(1.0)
    assert sent(pings) == [("b", "Ping")], "another ping costs less than three dials"
    pings.handle_timer(2.0)
    assert sent(pings) == [("c", "PingFor"), ("d", "PingFor"), ("b", "Ping")]
    pings.receive_nack(1, C, 3.0)
    pings.receive_ack(1, D)
    pings.handle_timer(10.0)
    assert not pings.failed


def test_silence_of_all_is_a_failure_and_silent_helpers_speak_against_ourselves() -> None:
    for nacks, score in (((), 2), ((C,), 1), ((C, D), 0)):
        pings = probing("bcd")
        pings.ping(B, 0.0)
        pings.handle_timer(1.0)
        pings.handle_timer(2.0)
        for helper in nacks:
            pings.receive_nack(1, helper, 3.0)
        pings.handle_timer(4.0)
        assert pings.failed == [B]
        assert pings.health.score == score


def test_peer_without_a_link_has_time_to_be_dialed_and_its_neighbours_help_first() -> None:
    pings = probing("bc", "x", "yd")
    table = pings._table
    assert isinstance(table, Table)
    table._strangers = "xyd"
    pings.ping(X, 0.0)
    sent(pings)
    pings.handle_timer(1.0)
    assert sent(pings) == []
    pings.handle_timer(4.0)
    assert sent(pings) == [("d", "PingFor"), ("y", "PingFor")]


def test_peer_that_cannot_be_dialed_is_not_waited_for() -> None:
    pings = probing("bc", "x")
    pings.ping(X, 0.0)
    pings.unreachable(X, 0.1)
    pings.handle_timer(0.1)
    assert sent(pings) == [("x", "Ping"), ("b", "PingFor"), ("c", "PingFor")]
    pings.receive_nack(1, B, 0.2)
    pings.handle_timer(0.2)
    assert not pings.failed
    pings.receive_nack(1, C, 0.3)
    pings.handle_timer(0.3)
    assert pings.failed == [X]


def test_helper_says_no_in_time_and_passes_on_a_late_yes() -> None:
    pings = probing("bcd")
    pings.ping_for(B, 77, C, 0.0)
    assert sent(pings) == [("c", "Ping")]
    pings.handle_timer(1.6)
    assert pings.outbox == [(B, Nack(77))]
    pings.receive_ack(1, C)
    assert pings.outbox[1:] == [(B, Ack(77))]


def test_one_asker_gets_few_errands_at_once() -> None:
    pings = probing("bcd")
    for number in range(100):
        pings.ping_for(B, number, C, 0.0)
    assert len(sent(pings)) == MAX_ERRANDS_EACH


def test_who_wakes_up_late_reads_its_messages_before_it_suspects() -> None:
    core = member("a")
    core.link_up(B, 0.0)
    core.receive_message(Records((record("b"),)), B, 0.0)
    core.link_down(B, 0.0)
    core.link_up(B, 0.0)
    (number,) = [message.number for _, message in core.messages_to_send(0.0) if isinstance(message, Ping)]
    core.handle_timer(1000.0)
    core.receive_message(Ack(number), B, 1000.0)
    core.handle_timer(1000.5)
    assert not core.counters["members_suspected"]


# Numbers -------------------------------------------------------------------------------------------------------------


def test_time_to_refute_shrinks_with_each_confirmation() -> None:
    """Lifeguard, section IV-B, with Min = 10, Max = 60, K = 3."""
    assert [timeout_s(10.0, 60.0, count, 3) for count in range(5)] == pytest.approx(
        [60.0, 35.0, 20.376, 10.0, 10.0], 1e-3
    )
    assert timeout_s(10.0, 60.0, 0, 0) == 10.0, "nobody is there to confirm"


def test_health_is_bounded_and_stretches_time() -> None:
    health = LocalHealth()
    health.add(-3)
    assert health.scale(2.0) == 2.0
    health.add(100)
    assert health.scale(2.0) == 2.0 * (MAX_SCORE + 1)


def test_allowance_is_used_up_and_comes_back() -> None:
    allowances = PeerTokenBuckets(burst=2, per_s=1.0, max_peers=10)
    assert [allowances.take(A, 0.0) for _ in range(3)] == [True, True, False]
    assert allowances.take(A, 1.0)
    allowances.penalize(B, 5.0, 0.0)
    assert not allowances.take(B, 2.9)
    assert allowances.take(B, 3.0)
    for number in range(100):
        allowances.take(PeerId(str(number)), 2.0)
    assert len(allowances._tokens) == 10


# Suspicions ----------------------------------------------------------------------------------------------------------


def suspicion(accuser: str, suspect: str, revision: int = 0, **changes: object) -> Suspicion:
    parts = {"incarnation": 1, "signature": GOOD, "swarm": SWARM, **changes}
    return Suspicion(key(accuser), suspect=key(suspect), revision=revision, **parts)  # type: ignore[arg-type]


def knowing(*names: str) -> MembershipCore:
    """Return `a`, who knows some others and has links to none."""
    core = member("a")
    core.receive_message(Records(tuple(record(name) for name in names)), X, 0.0)
    core.messages_to_send(0.0)
    return core


def tell(
    core: MembershipCore, *suspicions: Suspicion, sender: PeerId = B, now: float = 0.0
) -> list[tuple[PeerId, Message]]:
    core.receive_message(Suspicions(suspicions), sender, now)
    return core.messages_to_send(now)


def run(core: MembershipCore, until: float, answers: str = "") -> None:
    """Let time pass; some answer its pings, at once."""
    while core.get_timer() <= until:
        now = core.get_timer()
        core.handle_timer(now)
        for to, message in core.messages_to_send(now):
            if to in answers and isinstance(message, Ping):
                core.receive_message(Ack(message.number), to, now)


def test_who_is_suspected_says_that_it_lives() -> None:
    core = knowing("b", "c")
    core.link_up(B, 0.0)
    core.messages_to_send(0.0)
    ((to, message),) = tell(core, suspicion("c", "a"), now=1.0)
    assert to == B
    assert isinstance(message, Records)
    assert message.records[0].revision == 1
    assert tell(core, suspicion("c", "a"), now=2.0) == [(B, Records((core.own_record,)))], (
        "that is refuted: once is enough"
    )
    assert core.own_record.revision == 1


def test_one_accuser_alone_buries_nobody_who_answers() -> None:
    core = knowing("b", "c", "d")
    for revision in range(20):
        tell(core, suspicion("b", "c", revision), now=100.0 * revision)
        run(core, 100.0 * (revision + 1), answers="bcd")
    assert core.is_alive(C)
    assert core.counters["members_lost"] == 0


def test_two_accusers_are_enough_unless_the_suspect_refutes() -> None:
    for refutes in (False, True):
        core = knowing("b", "c", "d")
        tell(core, suspicion("b", "c"), suspicion("d", "c"))
        if refutes:
            core.receive_message(Records((record("c", 1),)), D, 1.0)
        run(core, 200.0, answers="bcd")
        assert core.is_alive(C) == refutes


def test_word_of_one_is_tried_by_the_ping_of_another() -> None:
    core = knowing("b", "c", "d")
    tell(core, suspicion("b", "c"))
    run(core, 200.0, answers="bd")
    assert "".join(core.members()) == "abd"


def test_forged_suspicion_costs_its_teller_and_nobody_else() -> None:
    core = knowing("b", "c", "d")
    assert tell(core, suspicion("d", "c", signature=b"?"), suspicion("d", "c", swarm=bytes(32))) == []
    assert tell(core, suspicion("d", "a", signature=b"?")) == []
    assert bad(core) == ["b:bad_suspicion"] * 3
    assert not core.is_suspected(C)
    assert core.own_record.revision == 0


@pytest.mark.parametrize(
    "nonsense",
    [
        suspicion("z", "c"),  # an accuser whom nobody knows
        suspicion("b", "z"),
        suspicion("b", "c", 2**53),  # of a record that is not there: else its subject would run out of numbers
        suspicion("b", "a", 2**53),
    ],
)
def test_suspicions_that_mean_nothing_change_nothing(nonsense: Suspicion) -> None:
    core = knowing("b", "c", "d")
    assert tell(core, nonsense) == []
    assert not len(core._suspects)
    assert core.own_record.revision == 0


def test_who_cries_wolf_is_not_listened_to_for_a_while() -> None:
    core = knowing("b", "c", "d")
    core.link_up(D, 0.0)
    core.messages_to_send(0.0)
    passed_on = 0
    for revision in range(100):
        now = revision / 10
        told = tell(core, suspicion("b", "c", revision), now=now)
        passed_on += any(isinstance(message, Suspicions) for _, message in told)
        core.receive_message(Records((record("c", revision + 1),)), C, now)
    assert passed_on < 10


def test_many_accusers_do_not_silence_their_victim() -> None:
    """Its records are passed on at a bounded rate, unless they refute."""
    accusers = [f"m{number}" for number in range(40)]
    core = knowing("b", "c", *accusers)
    core.link_up(D, 0.0)
    core.messages_to_send(0.0)
    for revision, accuser in enumerate(accusers):
        now = 0.3 * (revision + 1)
        tell(core, suspicion(accuser, "c", revision), now=now)
        core.receive_message(Records((record("c", revision + 1),)), C, now)
        told = core.messages_to_send(now + 0.2)
        assert (D, Records((record("c", revision + 1),))) in told


def test_what_is_kept_of_a_suspect_is_bounded() -> None:
    names = [f"m{number}" for number in range(100)]
    core = knowing("c", *names)
    tell(core, *(suspicion(name, "c") for name in names[:60]))
    assert len(core._suspects.against(C)) == 4


def test_stranger_gets_no_answer() -> None:
    core = knowing("b")
    core.receive_message(Ping(1), X, 0.0)
    core.receive_message(PingFor(1, key("b")), X, 0.0)
    assert core.messages_to_send(0.0) == []
    core.receive_message(Ping(1, record("x")), X, 0.0)
    assert (X, Ack(1)) in core.messages_to_send(0.0)


# Swarms --------------------------------------------------------------------------------------------------------------


def test_member_whose_watchers_have_all_died_is_noticed() -> None:
    """A member with links to three; all four lose power at once."""
    links = [{(one - 1) % 30, (one + 1) % 30, (one + 15) % 30} for one in range(30)]
    swarm = Liveness(links, probe_interval_s=1.0, probe_timeout_s=0.3)
    swarm.run(5)
    for one in (7, 6, 8, 22):
        swarm.cut_power(one)
    swarm.run(90)
    assert len(swarm.detected_s(7, 5)) == 26
    assert not swarm.false_deaths


def test_killed_process_is_noticed_sooner_than_the_next_ping() -> None:
    swarm = Liveness([[other for other in range(10) if other != one] for one in range(10)], suspicion_mult=1.0)
    swarm.run(5.9)
    swarm.kill(3)
    swarm.run(10)
    assert max(swarm.detected_s(3, 5.9).values()) < 2.0 + 0.5, "the least time of a suspect, and some round trips"


# News that wait to be told: at once when there were none for a while, together when there are many.

PAUSE_S = 0.2
LINKS = [PeerId(f"link-{number:02d}") for number in range(20)]
P, Q = PeerId("p"), PeerId("q")


def at_revision(revision: int) -> PeerRecord:
    return PeerRecord(b"a" * 32, b"s" * 32, 1, revision)


def test_the_first_news_go_out_at_once_and_the_next_ones_together():
    rumors = Rumors(PAUSE_S)
    rumors.add((P, None), at_revision(1))
    assert [peer for peer, *_ in rumors.take(LINKS[:2], 10.0)] == LINKS[:2]
    rumors.add((P, None), at_revision(2))
    rumors.add((P, None), at_revision(3))
    rumors.add((Q, None), at_revision(1))
    assert rumors.take(LINKS[:2], 10.1) == []
    assert rumors.get_timer() == 10.0 + PAUSE_S
    told = rumors.take(LINKS[:2], 10.0 + PAUSE_S)
    assert [records for _, records, _ in told] == [[at_revision(3), at_revision(1)]] * 2


def test_who_has_many_links_pauses_for_longer():
    """However much happens, a member sends no more than so many messages a second."""
    rumors, now, num_sent, num_news = Rumors(PAUSE_S), 0.0, 0, 0
    while now < 60.0:
        num_news += 1
        rumors.add((P, None), at_revision(num_news))
        num_sent += len(rumors.take(LINKS, now))
        now += 0.05
    assert 0.9 * MESSAGES_PER_S <= num_sent / now <= 1.02 * MESSAGES_PER_S


def test_who_is_known_to_have_it_is_not_told():
    rumors = Rumors(PAUSE_S)
    rumors.add((P, None), at_revision(1), LINKS[0])
    rumors.add_holder((P, None), at_revision(1), LINKS[1])
    assert [peer for peer, *_ in rumors.take(LINKS[:3], 0.0)] == [LINKS[2]]
