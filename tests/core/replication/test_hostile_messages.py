"""Whatever a linked peer says: nothing raises, nothing of others changes, memory and work stay bounded."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.core.hybrid_clock import LOGICAL_BITS
from peer.core.messages import Message, PeerId
from peer.core.reconciliation import CHAINS, KEY_BYTES, Buckets, Heads, RootDigest, key_of, version_of
from peer.core.replication.chains import MAX_BODY_BYTES, MAX_ENTRIES, START, Entries, Fork, Pull
from peer.core.replication.gossip import BURST_BYTES, BYTES_PER_S, MAX_OFFERS
from tests.core.replication.swarm import Replica, Swarm, chain, entry, key

EVE = PeerId("e")


@pytest.fixture
def swarm() -> Swarm:
    """Two honest peers who have written, and eve, a member who says what she likes."""
    swarm = Swarm("abe")
    swarm["a"].write(b"a1")
    swarm["a"].write(b"a2")
    swarm["b"].write(b"b1")
    swarm.settle(2)
    return swarm


def say(to: Replica, *messages: Message) -> list[str]:
    """Let eve say something; returns what she is accused of."""
    to.misbehaved.clear()
    for message in messages:
        to.handle(lambda message=message: to.core.receive_message(message, EVE, to.world.now))
    return [fault.kind for fault in to.misbehaved]


def test_a_forged_entry_accuses_its_sender(swarm: Swarm) -> None:
    seq, previous = swarm["b"].core.head(key("a"))
    forged = msgspec.structs.replace(entry("a", seq + 1, previous, at=2**40), signature=b"x" * 64)
    assert say(swarm["b"], Entries((forged,))) == ["forged_entry"]
    assert swarm["b"].core.head(key("a")) == (seq, previous)


def test_what_comes_after_a_forged_entry_is_not_looked_at(swarm: Swarm) -> None:
    forged = msgspec.structs.replace(entry("e"), signature=b"x" * 64)
    applied = swarm["b"].documents.num_applied
    assert say(swarm["b"], Entries((forged, *chain("e", 5)))) == ["forged_entry"]
    assert swarm["b"].documents.num_applied == applied


def test_an_entry_of_another_swarm(swarm: Swarm) -> None:
    assert say(swarm["b"], Entries((entry("e", swarm=b"t" * 32),))) == ["wrong_swarm"]


def test_old_entries_change_nothing(swarm: Swarm) -> None:
    old = swarm["a"].journal[key("a")]
    before = swarm["b"].state
    assert say(swarm["b"], *[Entries(tuple(old))] * 10) == []
    assert swarm["b"].state == before


def test_entries_of_no_member_are_not_taken(swarm: Swarm) -> None:
    assert say(swarm["b"], Entries(tuple(chain("nobody", 5)))) == []
    assert swarm["b"].core.head(key("nobody")) == (0, START)


def test_a_refused_entry_changes_nothing_and_is_not_passed_on(swarm: Swarm) -> None:
    assert say(swarm["b"], Entries((entry("e", body=b"bad idea"),))) == ["refused_entry"]
    assert swarm["b"].core.counters["refused_bad_word"] == 1
    swarm.settle(3)
    assert "e" not in swarm["a"].heads | swarm["b"].heads


def test_who_passes_on_what_we_refuse_is_not_accused(swarm: Swarm) -> None:
    """It may be a newer version, which knows more than ours."""
    bad = entry("a", 3, swarm["a"].core.head(key("a"))[1], at=2**32, body=b"bad")
    assert say(swarm["b"], Entries((bad, bad, entry("e")))) == []
    assert swarm["b"].heads["a"] == 2
    assert swarm["b"].heads["e"] == 1


def test_who_was_refused_goes_on_with_a_checkpoint(swarm: Swarm) -> None:
    first = entry("e", body=b"good")
    bad = entry("e", 2, first.digest(), body=b"bad")
    after = entry("e", 3, bad.digest(), body=b"good")
    assert say(swarm["b"], Entries((first, bad, after))) == ["refused_entry"]
    assert say(swarm["b"], Entries((after,))) == []
    assert swarm["b"].heads["e"] == 1
    assert say(swarm["b"], Entries((entry("e", 4, after.digest(), is_checkpoint=True, body=b"fine"),))) == []
    assert swarm["b"].documents.of[key("e")] == [b"fine"]


def test_two_stories_end_in_proof_everywhere(swarm: Swarm) -> None:
    swarm.link("a", "b", is_up=False)
    assert say(swarm["a"], Entries((entry("e", body=b"one"),))) == []
    assert say(swarm["b"], Entries((entry("e", body=b"two"),))) == []
    assert swarm["a"].heads["e"] == swarm["b"].heads["e"] == 1
    swarm.link("a", "e", is_up=False)
    swarm.link("b", "e", is_up=False)
    swarm.link("a", "b", is_up=True)
    swarm.settle(2)
    for name in "ab":
        assert [first.author for first, _ in swarm[name].forks] == [key("e")]
        assert key("e") not in swarm[name].documents.of
        assert say(swarm[name], Entries((entry("e", body=b"one"),))) == []
        assert not swarm[name].misbehaved
        assert "e" not in swarm[name].heads


def test_a_made_up_proof_accuses_its_sender(swarm: Swarm) -> None:
    first, second = (one.header() for one in swarm["a"].journal[key("a")])
    other = msgspec.structs.replace(second, at=second.at + 1)
    for proof in (Fork(first, second), Fork(second, first), Fork(first, first), Fork(second, other)):
        assert say(swarm["b"], proof) == ["forged_proof"]
    assert swarm["b"].heads["a"] == 2


def test_an_entry_from_the_future_waits_for_its_time_and_moves_no_clock(swarm: Swarm) -> None:
    hour_ms = 3_600_000
    late = entry("e", at=swarm["b"].wall_ms() + hour_ms << LOGICAL_BITS)
    before = swarm["b"].clock.timestamp()
    assert say(swarm["b"], Entries((late,))) == []
    assert swarm["b"].clock.timestamp() == before + 1
    assert "e" not in swarm["b"].heads
    swarm.now += hour_ms / 1000
    say(swarm["b"], Entries((late,)))
    assert swarm["b"].heads["e"] == 1


def test_a_flood_of_own_entries_is_taken_at_a_rate(swarm: Swarm) -> None:
    """And leaves nobody behind for ever: the last checkpoint is taken in the end."""
    previous, taken, seq = START, 0, 0
    for seq in range(1, 200):
        made = entry("e", seq, previous, is_checkpoint=True, body=b"x" * 8000)
        say(swarm["b"], Entries((made,)))
        taken += swarm["b"].heads.get("e") == seq
        previous = made.digest()
        swarm.now += 1.0
    assert taken * 8000 <= BURST_BYTES + 200 * BYTES_PER_S
    assert taken < 30
    assert swarm["b"].core.counters["entries_throttled"] > 100
    swarm.now += 3600.0
    say(swarm["b"], Entries((entry("e", seq + 1, previous, is_checkpoint=True),)))
    assert swarm["b"].heads["e"] == seq + 1


def test_one_call_checks_so_many_entries_and_says_that_it_is_not_done(swarm: Swarm) -> None:
    victim = swarm["b"]
    before = victim.documents.num_applied
    say(victim, Entries(tuple(chain("e", 100))))
    assert victim.documents.num_applied - before == victim.config.max_checks
    assert victim.core.get_timer() <= swarm.now
    swarm.wait(0.0)
    assert victim.heads["e"] == 100


def test_entries_that_wait_are_bounded_for_each_link(swarm: Swarm) -> None:
    victim = swarm["b"]
    flood = [Entries(tuple(chain("e", MAX_ENTRIES)))] * 50
    for message in flood:
        victim.core.receive_message(message, EVE, swarm.now)
    assert victim.core.counters["entries_dropped"] >= 40 * MAX_ENTRIES


def test_who_claims_to_know_more_of_us_than_we_do_is_not_believed(swarm: Swarm) -> None:
    own = key_of(key("b"))
    say(swarm["b"], Heads(CHAINS, own + version_of(10**6, b"x"), b"\xff" * 8))
    assert not swarm["b"].behind
    swarm["b"].write(b"b2")
    swarm.settle(3)
    assert swarm["a"].heads["b"] == 2


def test_who_announces_everything_and_sends_nothing_delays_a_change_once() -> None:
    """`b` hears of what `c` writes from `a`, and from eve, who is always first and never answers."""
    swarm = Swarm("abce")
    swarm.link("b", "c", is_up=False)
    swarm.link("e", "c", is_up=False)
    swarm.settle(1)
    delays = []
    for i in range(4):
        news = swarm["c"].write(b"news%d" % i)
        say(swarm["b"], Heads(CHAINS, key_of(key("c")) + version_of(news.seq, news.digest())))
        began = swarm.now
        while swarm["b"].heads.get("c", 0) < news.seq:
            swarm.wait(0.25)
            while swarm.flying:
                if EVE in swarm.flying[0][:2]:
                    swarm.flying.pop(0)
                else:
                    swarm.deliver(0)
        delays.append(swarm.now - began)
    answer_s = swarm["b"].config.answer_s
    assert answer_s <= delays[0] <= answer_s + 1.0
    assert max(delays[1:]) <= 2.0


def test_offers_are_bounded(swarm: Swarm) -> None:
    victim = swarm["b"]
    for start in range(10):
        heads = [(start * 2000 + i).to_bytes(KEY_BYTES, "big") + version_of(1, b"") for i in range(2000)]
        victim.core.receive_message(Heads(CHAINS, b"".join(heads)), EVE, swarm.now)
    sent = victim.core.messages_to_send(swarm.now)
    assert len(sent) == 1, "one question at a time"
    assert len(victim.core._pull_scheduler._offers[EVE]) <= MAX_OFFERS


def test_many_questions_get_few_answers(swarm: Swarm) -> None:
    victim = swarm["b"]
    everything = Pull(key_of(key("a")) + bytes(16))
    for _ in range(1000):
        victim.core.receive_message(everything, EVE, swarm.now)
    answers = [message for to, message in victim.core.messages_to_send(swarm.now) if to == EVE]
    assert len(answers) == 1
    victim.core.receive_message(RootDigest(CHAINS, b"x" * 8), EVE, swarm.now)
    for _ in range(1000):
        victim.core.receive_message(RootDigest(CHAINS, b"x" * 8), EVE, swarm.now)
    assert len(victim.core.messages_to_send(swarm.now)) < 200


bits = st.binary(max_size=100)
digests = st.sampled_from([START, b"x" * 32, chain("e", 1)[0].digest()])
own_entries = st.builds(
    entry,
    st.sampled_from("ez"),
    st.sampled_from([0, 1, 2, 3, 2**53]),
    digests,
    at=st.sampled_from([0, 1, 2, 2**40, 2**53]),
    is_checkpoint=st.booleans(),
    body=st.sampled_from([b"", b"bad", b"x", b"y" * MAX_BODY_BYTES]),
)
forged_entries = st.builds(
    lambda made, name: msgspec.structs.replace(made, author=key(name)), own_entries, st.sampled_from("ab")
)
entries = own_entries | forged_entries
headers = entries.map(lambda made: made.header())
messages = st.one_of(
    st.builds(RootDigest, st.integers(0, 3), st.binary(min_size=8, max_size=8)),
    st.builds(Buckets, st.just(CHAINS), st.one_of(bits, st.binary(min_size=512, max_size=512))),
    st.builds(Heads, st.just(CHAINS), bits, st.binary(max_size=8), st.booleans()),
    st.builds(Pull, bits),
    st.builds(Fork, headers, headers),
    st.builds(Entries, st.lists(entries, max_size=4).map(tuple), st.booleans(), st.sampled_from([0, 1, 2**53])),
)


@settings(max_examples=120, deadline=None)
@given(said=st.lists(messages, max_size=12), pause=st.sampled_from([0.0, 1.0, 100.0]))
def test_nothing_that_is_said_raises_or_parts_the_others(said: list[Message], pause: float) -> None:
    swarm = Swarm("abe")
    swarm["a"].write(b"a1")
    swarm["b"].write(b"b1")
    for message in said:
        say(swarm["b"], message)
        swarm.wait(pause)
    swarm.link("a", "e", is_up=False)
    swarm.link("b", "e", is_up=False)
    del swarm.shells[EVE]
    swarm.converge()
    assert swarm["a"].heads | {"a": 1, "b": 1} == swarm["a"].heads
