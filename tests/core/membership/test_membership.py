"""Membership: signed records spread over links; merging commutes; silence is noticed; the table is bounded."""

import itertools
import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.core.membership.swim import Ack, Ping, PingFor
from peer.core.membership.view import (
    CHECKS_AT_ONCE,
    CHECKS_PER_S,
    BadRecord,
    IncarnationBehind,
    MembershipConfig,
    MembershipCore,
    MembershipEvent,
    ViewChanged,
)
from peer.core.messages import Message, PeerId, PeerRecord, Records

SWARM = b"s" * 32
GOOD = b"signed"


def key(name: str) -> bytes:
    return name.encode().ljust(32, b".")


def peer_id(public_key: bytes) -> PeerId:
    return PeerId(public_key.rstrip(b".").decode())


def record(name: str, revision: int = 0, **changes: object) -> PeerRecord:
    plain = PeerRecord(key(name), SWARM, 1, revision, (f"/memory/{name}",), signature=GOOD)
    return msgspec.structs.replace(plain, **changes)


def member(name: str, *, incarnation: int = 1, **knobs: object) -> MembershipCore:
    return MembershipCore(
        MembershipConfig(SWARM, **{"probe_interval_s": 1.0, "probe_timeout_s": 0.5, "forget_s": 60.0, **knobs}),  # type: ignore[arg-type]
        record(name, incarnation=incarnation, signature=b""),
        own_id=PeerId(name),
        sign=lambda message: GOOD,
        verify=lambda author, message, signature: signature == GOOD,
        author_of=lambda r: peer_id(r.author) if r.signature == GOOD else None,
        peer_id_of=peer_id,
        rng=random.Random(name),
        now=0.0,
    )


def events(core: MembershipCore) -> list[MembershipEvent]:
    found = []
    while (event := core.next_event()) is not None:
        found.append(event)
    return found


class Links:
    """Cores with links that deliver at once. Others can be dialed, unless they are gone or on another side."""

    def __init__(self, cores: dict[str, MembershipCore], edges: list[tuple[str, str]]) -> None:
        self.cores = cores
        self.edges: set[frozenset[str]] = set()
        self.gone = ""
        self.far_side = ""
        for a, b in edges:
            self.join(a, b, 0.0)

    def join(self, a: str, b: str, now: float) -> None:
        self.edges.add(frozenset((a, b)))
        self.cores[a].link_up(PeerId(b), now)
        self.cores[b].link_up(PeerId(a), now)
        self.settle(now)

    def cut(self, a: str, b: str, now: float = 0.0) -> None:
        self.edges.discard(frozenset((a, b)))
        self.cores[a].link_down(PeerId(b), now)
        self.cores[b].link_down(PeerId(a), now)

    def settle(self, now: float) -> None:
        busy = True
        while busy:
            busy = False
            for name, core in self.cores.items():
                for to, message in core.messages_to_send(now) if name not in self.gone else ():
                    if to in self.cores and to not in self.gone and (to in self.far_side) == (name in self.far_side):
                        busy = True
                        self.cores[to].receive_message(message, PeerId(name), now)

    def run(self, since: float, until: float) -> None:
        """Let time pass in steps of a tenth of a second."""
        for step in range(round(10 * since) + 1, round(10 * until) + 1):
            for name, core in self.cores.items():
                if name not in self.gone:
                    core.handle_timer(step / 10)
            self.settle(step / 10)


def line(names: str, **knobs: object) -> Links:
    return Links({n: member(n, **knobs) for n in names}, list(itertools.pairwise(names)))


def test_everybody_learns_of_everybody_along_a_line_within_a_second() -> None:
    links = line("abcdef")
    links.run(0, 1)
    for core in links.cores.values():
        assert "".join(core.members()) == "abcdef"
        assert core.members()[PeerId("f")].addresses == ("/memory/f",)


def test_silent_member_is_dropped_by_all_and_kept_as_lost_until_forgotten() -> None:
    links = line("abcd")
    links.run(0, 1)
    links.gone = "d"
    links.cut("c", "d", 1)
    links.run(1, 40)
    for name in "abc":
        assert "".join(links.cores[name].members()) == "abc"
        assert list(links.cores[name].lost()) == ["d"]
    links.run(40, 200)
    assert not links.cores["a"].lost()


def test_living_members_are_never_dropped_while_connected() -> None:
    links = line("abcdef")
    links.run(0, 100)
    assert all(len(core.members()) == 6 for core in links.cores.values())
    assert not any(core.counters["members_suspected"] for core in links.cores.values())


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_device_that_wakes_up_waits_once_more_for_answers(is_answered: bool) -> None:
    """An answer that arrived during the sleep is not read yet when the timers fire."""
    core, silent, helper = member("a"), PeerId("b"), PeerId("c")
    for peer in (silent, helper):
        core.link_up(peer, 0.0)
        core.receive_message(Records((record(peer),)), peer, 0.0)

    def send(now: float) -> list[Message]:
        """Let timers fire; the helper answers pings, and the other member does not."""
        core.handle_timer(now)
        messages = core.messages_to_send(now)
        for to, message in messages:
            if to == helper and isinstance(message, Ping):
                core.receive_message(Ack(message.number), helper, now)
        return [message for _, message in messages]

    now, asked = 0.0, None
    while asked is None:
        now += 0.1
        asked = next((message for message in send(now) if isinstance(message, PingFor)), None)
    now += 3600.0
    send(now)
    assert core.counters["members_suspected"] == 0
    if is_answered:
        core.receive_message(Ack(asked.number), silent, now)
    send(now + 0.6)
    assert core.counters["members_suspected"] == (0 if is_answered else 1)


def test_partition_heals() -> None:
    links = line("abcd")
    links.run(0, 1)
    links.far_side = "cd"
    links.cut("b", "c", 1)
    links.run(1, 60)
    assert "".join(links.cores["a"].members()) == "ab"
    links.far_side = ""
    links.join("b", "c", 60.0)
    links.run(60, 62)
    assert all("".join(core.members()) == "abcd" for core in links.cores.values())


def test_departure_is_announced_and_is_not_a_loss() -> None:
    links = line("abc")
    links.run(0, 1)
    links.cores["c"].leave()
    links.run(1, 2)
    for name in "ab":
        assert "".join(links.cores[name].members()) == "ab"
        assert not links.cores[name].lost()
    assert "c" not in links.cores["c"].members()


def test_departed_member_is_forgotten_and_not_kept_alive_by_gossip() -> None:
    links = line("abc")
    links.run(0, 1)
    links.cores["c"].leave()
    links.run(1, 2)
    links.gone = "c"
    links.cut("b", "c", 2)
    links.run(2, 200)
    assert all(PeerId("c") not in links.cores[name]._roster.entries for name in "ab")


def test_return_with_a_larger_incarnation_is_news() -> None:
    links = line("ab")
    links.gone = "b"
    links.cut("a", "b")
    links.run(0, 30)
    assert "".join(links.cores["a"].members()) == "a"
    links.gone = ""
    links.cores["b"] = member("b", incarnation=2)
    links.join("a", "b", 30.0)
    assert "".join(links.cores["a"].members()) == "ab"


def test_peer_that_lost_its_state_hears_of_its_former_life() -> None:
    links = line("ab")
    links.cut("a", "b")
    links.cores["b"] = member("b", incarnation=0)
    links.join("a", "b", 1.0)
    assert IncarnationBehind(1) in events(links.cores["b"])


def test_peer_that_tells_something_outdated_is_told_better() -> None:
    core = member("a")
    core.receive_message(Records((record("c", 7),)), PeerId("x"), 0.0)
    core.messages_to_send(0.0)
    core.receive_message(Records((record("c", 3),)), PeerId("b"), 0.0)
    assert core.messages_to_send(0.0) == [(PeerId("b"), Records((record("c", 7),)))]


def test_view_changes_with_members_and_addresses_but_not_with_revisions() -> None:
    core = member("a")
    core.link_up(PeerId("b"), 0.0)

    def changes(*records: PeerRecord) -> int:
        events(core)
        core.receive_message(Records(records), PeerId("b"), 0.0)
        return sum(isinstance(event, ViewChanged) for event in events(core))

    assert changes(record("b", 1)) == 1
    assert changes(record("b", 2)) == 0
    assert changes(record("b", 3, addresses=("/memory/elsewhere",))) == 1
    assert changes(record("b", 2)) == 0
    assert changes(record("b", 4, addresses=("/memory/elsewhere",), relays=True)) == 1


def test_relay_is_a_member_but_no_learner() -> None:
    core = member("a")
    core.receive_message(Records((record("b", trains=False), record("c"))), PeerId("b"), 0.0)
    assert "".join(core.members()) == "abc"
    assert core.learners() == ["a", "c"]


def test_first_news_go_at_once_and_the_next_together() -> None:
    core = member("a")
    core.link_up(PeerId("b"), 0.0)
    core.messages_to_send(0.0)
    core.update_own(relays=True)
    assert len(core.messages_to_send(1.0)) == 1
    core.update_own(relays=False)
    core.receive_message(Records((record("c"),)), PeerId("x"), 1.0)
    assert not core.messages_to_send(1.05)
    ((to, message),) = core.messages_to_send(1.2)
    assert to == "b"
    assert isinstance(message, Records)
    assert [peer_id(one.author) for one in message.records] == ["a", "c"]


def test_what_was_said_already_makes_no_news_unless_it_refutes() -> None:
    core = member("a")
    core.link_up(PeerId("b"), 0.0)
    core.update_own(relays=True)
    core.messages_to_send(1.0)
    before = core.own_record
    core.update_own(relays=True, addresses=before.addresses)
    assert core.own_record is before
    assert not core.messages_to_send(2.0)
    core.update_own()
    assert core.own_record.revision == before.revision + 1
    assert core.messages_to_send(3.0)


def test_newcomer_asks_for_what_it_lacks_and_gets_it_in_messages_of_bounded_size() -> None:
    old, new = member("a"), member("n")
    crowd = tuple(record(f"{place:08}", addresses=(f"/memory/{'x' * 200}",) * 8) for place in range(200))
    old.receive_message(Records(crowd), PeerId("x"), 0.0)
    old.messages_to_send(0.0)
    links = Links({"a": old, "n": new}, [])
    sizes = []
    receive = new.receive_message

    def weigh(message: Message, sender: PeerId, now: float) -> None:
        sizes.append(len(msgspec.msgpack.encode(message)))
        receive(message, sender, now)

    new.receive_message = weigh  # type: ignore[method-assign]
    links.join("a", "n", 0.0)
    assert len(new.members()) == 202
    assert max(sizes) < 48 * 1024


def test_record_that_got_lost_is_mended() -> None:
    links = line("ab")
    links.cores["c"] = member("c")
    links.cores["a"].receive_message(Records((record("c"),)), PeerId("c"), 1.0)
    links.cores["a"].messages_to_send(1.0)  # and dropped
    assert "c" not in links.cores["b"].members()
    links.run(1, 1 + 1.5 * links.cores["a"].config.sync_s)
    assert "c" in links.cores["b"].members()


# Hostile records -------------------------------------------------------------------------------------------------


def bad(core: MembershipCore) -> list[str]:
    return [f"{event.peer}:{event.kind}" for event in events(core) if isinstance(event, BadRecord)]


def test_forged_record_and_record_of_another_swarm_blame_the_sender_and_change_nothing() -> None:
    core = member("a")
    core.receive_message(Records((record("b", 1),)), PeerId("b"), 0.0)
    core.receive_message(Records((record("b", 9, signature=b"?"),)), PeerId("x"), 0.0)
    core.receive_message(Records((record("c", swarm=b"o" * 32),)), PeerId("y"), 0.0)
    assert bad(core) == ["x:bad_record", "y:wrong_swarm"]
    assert core.members()[PeerId("b")].revision == 1
    assert "".join(core.members()) == "ab"


def test_forged_record_of_oneself_is_ignored() -> None:
    core = member("a")
    core.receive_message(Records((record("a", 99, incarnation=7, signature=b"?"),)), PeerId("x"), 0.0)
    assert not [event for event in events(core) if isinstance(event, IncarnationBehind)]


def test_table_is_bounded() -> None:
    core = member("a", max_members=10)
    for place in range(100):
        core.receive_message(Records((record(f"m{place}"),)), PeerId("x"), 0.0)
    assert len(core.members()) == 10
    assert core.counters["members_refused"] == 91


def test_a_flood_of_sound_records_is_not_read_to_its_end() -> None:
    """Signing is cheap, and checking is not: one linked peer could keep a device busy with nothing else."""
    core = member("a", max_members=10)
    core.link_up(PeerId("eve"), 0.0)
    for revision in range(1, 10_000):
        core.receive_message(Records((record("eve", revision),)), PeerId("eve"), revision / 1000)
    num_read = 10_000 - 1 - core.counters["news_unread"]
    assert num_read <= CHECKS_AT_ONCE + CHECKS_PER_S * 10 + 1
    core.receive_message(Records((record("b"),)), PeerId("honest"), 10.0)
    assert core.is_alive(PeerId("b"))


def test_members_that_somebody_has_made_up_keep_no_newcomer_out_for_long() -> None:
    """Their records are sound, but nobody answers at their addresses."""
    core = member("a", max_members=10, forget_s=1e6)
    core.link_up(PeerId("eve"), 0.0)
    core.receive_message(Records(tuple(record(f"fake {number}") for number in range(9))), PeerId("eve"), 0.0)
    core.receive_message(Records((record("b"),)), PeerId("eve"), 0.0)
    assert not core.is_alive(PeerId("b"))
    now = 0.0
    while len(core.members()) > 1 and now < 3600:
        now = core.get_timer()
        core.handle_timer(now)
        for peer, _ in core.messages_to_send(now):
            core.unreachable(peer, now)
    core.receive_message(Records((record("b"),)), PeerId("eve"), now)
    assert core.is_alive(PeerId("b"))
    assert len(core.known()) == 9


def test_what_waits_to_be_told_is_bounded_when_the_table_is_full() -> None:
    core = member("a", max_members=10)
    core.link_up(PeerId("x"), 0.0)
    for place in range(1000):
        core.receive_message(Records((record(f"m{place}"),)), PeerId("x"), 0.0)
    assert len(core._rumors._news) <= 10


def test_author_who_never_stops_is_passed_on_at_a_bounded_rate() -> None:
    core = member("a")
    core.link_up(PeerId("b"), 0.0)
    core.messages_to_send(0.0)
    passed_on = 0
    for step in range(1000):
        core.receive_message(Records((record("x", step + 1),)), PeerId("x"), step / 10)
        passed_on += len(core.messages_to_send(step / 10))
    assert passed_on <= 8 + 100
    assert core.members()[PeerId("x")].revision == 1000


def test_lost_members_come_in_the_order_in_which_they_were_lost() -> None:
    links = line("abcd", forget_s=600.0)
    links.run(0, 1)
    for name, at in (("d", 1), ("c", 40)):
        links.gone += name
        links.cut("b" if name == "c" else "c", name, at)
        links.run(at, at + 39)
    assert "".join(links.cores["a"].lost()) == "cd"


histories = st.lists(
    st.builds(
        record,
        st.sampled_from("bcd"),
        st.integers(0, 5),
        incarnation=st.integers(1, 3),
        trains=st.booleans(),
    ),
    max_size=20,
)


@given(histories, st.randoms(use_true_random=False))
@settings(deadline=None, derandomize=True)
def test_merging_commutes_and_is_idempotent(history: list[PeerRecord], rng: random.Random) -> None:
    # One author never signs two records with one (incarnation, revision): keep the first of each.
    unique = list({(r.author, r.incarnation, r.revision): r for r in history}.values())
    shuffled = [*unique, *unique]
    rng.shuffle(shuffled)
    one, other = member("a"), member("a")
    for r in unique:
        one.receive_message(Records((r,)), PeerId("x"), 0.0)
    for r in shuffled:
        other.receive_message(Records((r,)), PeerId("x"), 0.0)
    assert one.members() == other.members()
