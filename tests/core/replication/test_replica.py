"""Replicas back to back: entries spread, what is lost is mended, chains stay short."""

import msgspec
import pytest

from peer.core.messages import PeerId
from peer.core.reconciliation import version_of
from peer.core.replication.chains import (
    MAX_BODY_BYTES,
    MAX_SEQ,
    MAX_TAIL_BYTES,
    MAX_TAIL_ENTRIES,
    Chain,
    ChainPosition,
    Entries,
    Envelope,
    proves_fork,
)
from peer.core.replication.gossip import PROMPT_BURST
from tests.core.replication.swarm import Swarm, entry, key
from tests.core.replication.swarm import chain as entries_of


def test_an_entry_reaches_a_linked_peer() -> None:
    swarm = Swarm("ab")
    swarm["a"].write(b"hello")
    swarm.settle(1)
    assert swarm["b"].documents.of == {key("a"): [b"hello"]}
    assert swarm["b"].heads == {"a": 1}


def test_only_a_short_series_of_entries_skips_the_batching() -> None:
    swarm = Swarm("ab")
    swarm.settle(1)
    for _ in range(PROMPT_BURST + 5):
        swarm["a"].write(b"vote")
        swarm.calm(seconds=0.0, times=1)
    assert swarm["b"].heads == {"a": 1 + PROMPT_BURST}
    swarm.settle(1)
    assert swarm.agrees()


def test_an_entry_reaches_peers_over_others() -> None:
    swarm = Swarm("abcd")
    for a, b in ("ac", "ad", "bd"):
        swarm.link(a, b, is_up=False)
    swarm["a"].write(b"hello")
    swarm.settle(3)
    assert swarm["d"].heads == {"a": 1}


def test_a_newcomer_gets_everything() -> None:
    swarm = Swarm("abc")
    swarm.link("a", "c", is_up=False)
    swarm.link("b", "c", is_up=False)
    for i in range(100):
        swarm["a"].write(b"%d" % i)
        swarm["b"].write(b"%d" % i)
        swarm.wait(3.0)
        swarm.calm(seconds=0.0, times=1)
    swarm.link("b", "c", is_up=True)
    swarm.settle(2)
    assert swarm["c"].heads == {"a": 100, "b": 100}
    assert swarm["c"].documents.of == swarm["a"].documents.of


def test_what_was_lost_is_found_by_comparison() -> None:
    swarm = Swarm("ab")
    swarm.settle(1)
    swarm["a"].write(b"hello")
    swarm.wait(1.0)
    swarm.flying.clear()
    assert not swarm["b"].heads
    swarm.settle()
    assert swarm["b"].heads == {"a": 1}


def test_who_joins_is_heard_soon_also_when_the_entry_was_faster_than_the_news() -> None:
    swarm = Swarm("ab", reconcile_s=1000.0)
    swarm["b"].members.discard(key("a"))
    swarm["a"].write(b"hello")
    swarm.calm(seconds=0.1, times=2)
    assert not swarm["b"].heads
    swarm["b"].members.add(key("a"))
    swarm.calm(seconds=1.0, times=3)
    assert swarm["b"].heads == {"a": 1}


def test_who_stays_a_stranger_is_asked_about_less_and_less() -> None:
    swarm = Swarm("ab")
    swarm["b"].members.discard(key("a"))
    swarm["a"].write(b"hello")
    swarm.calm(seconds=10.0, times=10)
    early = swarm["b"].core.counters["entries_of_strangers"]
    swarm.calm(seconds=10.0, times=360)
    assert swarm["b"].core.counters["entries_of_strangers"] < early + 10


def test_a_proof_that_was_forgotten_is_shown_to_whoever_still_believes_the_liar() -> None:
    swarm = Swarm("abe")
    swarm.link("a", "b", is_up=False)
    for name, body in (("a", b"one"), ("b", b"one"), ("b", b"two")):
        story = Entries((entry("e", body=body),))
        swarm[name].handle(lambda name=name, story=story: swarm[name].core.receive_message(story, PeerId("e"), 0.0))
    swarm["b"].expel("e")
    swarm.link("a", "e", is_up=False)
    swarm.link("b", "e", is_up=False)
    assert swarm["a"].heads == {"e": 1}
    swarm.link("a", "b", is_up=True)
    swarm.settle(3)
    assert swarm["a"].heads == {}
    assert len(swarm["a"].forks) == 1


def test_a_device_whose_clock_stands_in_1970_takes_part() -> None:
    swarm = Swarm("abc")
    for name in "bc":
        swarm[name].wall_ms = lambda: 1_700_000_000_000 + int(swarm.now * 1000)
        swarm.restart(name)
    swarm["b"].write(b"from today")
    swarm.settle(2)
    swarm["a"].write(b"from 1970")
    swarm.settle(2)
    assert swarm["a"].heads == swarm["b"].heads == {"a": 1, "b": 1}
    assert swarm["a"].journal[key("a")][0].at > swarm["b"].journal[key("b")][0].at


@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_after_a_partition_of_days_sixteen_peers_agree_again(loss: float) -> None:
    names = "abcdefghijklmnop"
    swarm = Swarm(names)
    ring = {frozenset((names[i], names[(i + step) % 16])) for i in range(16) for step in (1, 5)}
    for link in swarm.links - ring:
        swarm.link(*sorted(link), is_up=False)
    across = [tuple(sorted(link)) for link in ring if len(link & set(names[:8])) == 1]
    for a, b in across:
        swarm.link(a, b, is_up=False)
    for day in range(3):
        for name in names:
            swarm[name].write(b"day %d" % day, is_checkpoint=day == 1)
        swarm.settle(2)
        swarm.wait(86_400.0)
    assert set(swarm["a"].heads) == set(names[:8])
    for a, b in across:
        swarm.link(a, b, is_up=True)
    for _ in range(60):
        swarm.wait(5.0)
        while swarm.flying:
            if swarm.rng.random() < loss:
                swarm.flying.pop(0)
            else:
                swarm.deliver(0)
    assert swarm["a"].heads == dict.fromkeys(names, 3)
    assert swarm.agrees()


# One author's chain: what follows, what is a fork, what is refused, and what somebody else lacks of it.


def held(entries: list[Envelope]) -> Chain:
    chain = Chain()
    for one in entries:
        assert chain.place(one) is ChainPosition.NEXT
        assert not chain.refuses(one)
        chain.append(one)
    return chain


STORY = entries_of("a", 5)
CHECKPOINT = entry("a", 6, STORY[-1].digest(), is_checkpoint=True)


def test_each_entry_has_its_place() -> None:
    chain = held(STORY[:3])
    assert chain.place(STORY[3]) is ChainPosition.NEXT
    assert chain.place(STORY[4]) is ChainPosition.AFTER_GAP
    assert {chain.place(old) for old in STORY[:3]} == {ChainPosition.KNOWN}
    assert chain.place(CHECKPOINT) is ChainPosition.NEXT, "a checkpoint holds all before it"
    assert chain.place(entry("a", 4, STORY[1].digest())) is ChainPosition.FORK
    assert chain.place(entry("a", 2, STORY[0].digest(), body=b"other")) is ChainPosition.FORK


def test_a_checkpoint_takes_the_place_of_all_before_it() -> None:
    chain = held([*STORY, CHECKPOINT])
    assert chain.entries == [CHECKPOINT]
    assert chain.place(STORY[2]) is ChainPosition.OLD


def test_a_chain_begins_at_its_start_or_at_a_checkpoint() -> None:
    assert Chain().place(STORY[0]) is ChainPosition.NEXT
    assert Chain().place(STORY[1]) is ChainPosition.AFTER_GAP
    assert Chain().place(CHECKPOINT) is ChainPosition.NEXT


@pytest.mark.parametrize("at", range(1, 4))
def test_the_two_sides_of_a_fork_are_proof_wherever_it_is(at: int) -> None:
    chain = held(STORY[:3])
    fork = entry("a", at + 1, STORY[at - 1].digest(), body=b"other") if at < 3 else entry("a", 4, b"x" * 32)
    assert chain.place(fork) is ChainPosition.FORK
    beside = chain.beside(fork)
    assert proves_fork(beside.header(), fork.header())


def test_an_honest_chain_proves_nothing() -> None:
    headers = [one.header() for one in (*STORY, CHECKPOINT)]
    assert not any(proves_fork(first, second) for first in headers for second in headers)
    other = msgspec.structs.replace(headers[2], author=b"b" * 32)
    assert not proves_fork(headers[2], other)


def test_another_replica_gets_what_it_lacks() -> None:
    chain = held(STORY)
    assert chain.after(bytes(16)) == STORY
    assert chain.after(version_of(3, STORY[2].digest())) == STORY[3:]
    assert chain.after(chain.version) == []
    assert chain.after(version_of(9, b"")) == []
    assert held([CHECKPOINT]).after(version_of(3, STORY[2].digest())) == [CHECKPOINT]


def test_who_was_told_another_story_gets_the_entry_that_shows_it() -> None:
    assert held(STORY).after(version_of(3, b"other")) == STORY[2:]


def test_a_tail_has_bounds() -> None:
    chain = held(entries_of("a", MAX_TAIL_ENTRIES + 1))
    following = entry("a", chain.seq + 1, chain.digest)
    assert chain.refuses(following) == "checkpoint_missing"
    assert not chain.refuses(entry("a", chain.seq + 1, chain.digest, is_checkpoint=True))
    long = b"x" * MAX_BODY_BYTES
    chain = held([STORY[0]])
    for _ in range(MAX_TAIL_BYTES // MAX_BODY_BYTES):
        chain.append(entry("a", chain.seq + 1, chain.digest, body=long))
    assert chain.refuses(entry("a", chain.seq + 1, chain.digest)) == "checkpoint_missing"


@pytest.mark.parametrize("body_bytes", [0, 100, 1000, MAX_BODY_BYTES])
def test_a_checkpoint_is_due_long_before_it_is_missing(body_bytes: int) -> None:
    chain = held([entry("a", body=b"x" * body_bytes)])
    assert not chain.is_checkpoint_due
    num_entries = 1
    while not chain.is_checkpoint_due:
        chain.append(entry("a", chain.seq + 1, chain.digest, body=b"x" * 50))
        num_entries += 1
        assert not chain.refuses(entry("a", chain.seq + 1, chain.digest, body=b"x" * (MAX_TAIL_BYTES // 4)))
    assert num_entries > 5
    assert not Chain().is_checkpoint_due


def test_times_grow_between_checkpoints() -> None:
    chain = held(STORY)
    assert chain.refuses(entry("a", 6, chain.digest, at=5)) == "clock_stands"
    assert not chain.refuses(entry("a", 6, chain.digest, at=5, is_checkpoint=True))


@pytest.mark.parametrize("seq", [0, MAX_SEQ])
def test_numbers_that_comparisons_cannot_tell_are_refused(seq: int) -> None:
    assert Chain().refuses(entry("a", seq, is_checkpoint=True)) == "impossible_number"
