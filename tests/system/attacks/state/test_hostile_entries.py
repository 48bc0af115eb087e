"""Whatever a peer sends as entries of the shared state costs it its connection, and changes nothing of others."""

from collections.abc import Callable
from functools import partial

import msgspec
import pytest

from peer.core.messages import PublicKey
from peer.core.replication.chains import MAX_BODY_BYTES, Envelope, Fork
from peer.core.replication.gossip import BURST_BYTES
from peer.identity import peer_id_of
from peer.state.documents import client_of
from peer.state.key_values import KeyValues
from tests.state.authors import Author
from tests.state.swarm import until
from tests.state.test_documents import deletions, known_key, new_key, update
from tests.system.attacks.state.conftest import Stage


def kv(value: object, at: int = 0) -> str:
    return msgspec.json.encode([value, at]).decode()


def values_of(stage: Stage) -> KeyValues:
    return stage.victim.state.values


async def test_nobody_writes_in_the_name_of_another(stage: Stage) -> None:
    eve = await stage.attacker()
    friend = stage.friend.identity.public_key
    seq, previous = stage.victim.state.core.head(friend)
    before = stage.victim.state.documents.entries(friend)
    body = stage.victim.state.documents.draft(friend, {("kv", "honest"): kv("forged")})
    entry = Envelope(stage.victim.state.core.config.swarm, friend, seq + 1, previous, 2**52, False, body)
    eve.tell(msgspec.structs.replace(entry, signature=eve.identity.sign(entry.signed_part())), to=stage.victim)
    await stage.is_out(eve, "forged_entry")
    assert stage.victim.state.documents.entries(friend) == before
    assert stage.victim.state.core.head(friend) == (seq, previous)
    await stage.honest_peers_go_on()


async def test_old_entries_told_again_bring_nothing_back(stage: Stage) -> None:
    eve = await stage.attacker()
    mallory = Author("mallory")
    first = mallory.write({("kv", "x"): kv("old", 1)})
    second = mallory.write({("kv", "x"): kv("new", 2)})
    third = mallory.write({("kv", "x"): None}, is_checkpoint=True)
    eve.tell(first, second, to=stage.victim)
    await until(lambda: stage.victim.view().get("x") == "new")
    eve.tell(first, to=stage.victim)
    eve.tell(third, to=stage.victim)
    await until(lambda: "x" not in stage.victim.view())
    for _ in range(10):
        eve.tell(first, second, to=stage.victim)
    await until(lambda: stage.victim.state.core.counters["entries_repeated"] >= 21)
    assert "x" not in stage.victim.view()
    await stage.honest_peers_go_on()


async def test_who_tells_two_stories_is_banned_by_all_and_for_good(stage: Stage) -> None:
    eve = await stage.attacker("eve", stage.friend)
    eve.tell(eve.entry(eve.documents.draft(eve.key, {("kv", "x"): kv("one", 1)})), to=stage.victim)
    eve.tell(eve.entry(eve.documents.draft(eve.key, {("kv", "x"): kv("two", 1)})), to=stage.friend)
    peers = (stage.victim, stage.friend)
    await until(lambda: all(peer.state.liars() == [eve.key] for peer in peers))
    await until(lambda: not any(peer.links.is_linked(eve.identity.peer_id) for peer in peers))
    for peer in peers:
        assert peer.links.is_banned(eve.identity.peer_id)
        assert "x" not in peer.view()
    await stage.honest_peers_go_on()
    await stage.victim.stop()
    stage.victim = await stage.peer("victim", incarnation=2)
    assert stage.victim.state.liars() == [eve.key], "the proof is in the journal"
    stage.friend.links.add_bootstrap(stage.victim.transport.addresses())
    await stage.honest_peers_go_on()


async def test_a_made_up_proof_bans_its_maker(stage: Stage) -> None:
    eve = await stage.attacker()
    friend = Author("friend")
    one, two = (eve.identity.sign(b"x"), eve.identity.sign(b"y"))
    first = msgspec.structs.replace(friend.entry(b"x").header(), signature=one)
    eve.say(Fork(first, msgspec.structs.replace(first, signature=two)), stage.victim)
    await stage.is_out(eve, "forged_proof")
    assert stage.victim.state.liars() == []
    await stage.honest_peers_go_on()


BOMBS: dict[str, Callable[[int], bytes]] = {
    "13 bytes that take 200 MB": lambda client: b"\x80\x80\x80\x13\x84\x01\x01\xff\xff\xff\xff\x07\xc8",
    "16,000 arrays in each other": lambda client: update(
        b"\x28\x01\x02kv\x01a\x01" + b"u\x01" * 16_000 + b"~", client=client
    ),
    "16,000 arrays in each other, as text": lambda client: update(
        new_key(value=b"[" * 16_000 + b"]" * 16_000), client=client
    ),
    "2,000 arrays in each other, as text": lambda client: update(
        new_key(value=b"[" * 2000 + b"]" * 2000), client=client
    ),
    "four billion deleted items": lambda client: update(b"\x00\xff\xff\xff\xff\x0f", client=client),
    "a number of items that never come": lambda client: b"\x01\xff\xff\xff\xff\x0f" + b"\0" * 10,
    "two thousand writers of one key": lambda client: update(*[new_key()] * 2000, client=client),
    "what was never there deleted": lambda client: update(deletions=deletions((0, 2**31), client=client)),
    "after what does not exist": lambda client: update(new_key(), known_key(2**31, client=client), client=client),
    "another author's client": lambda client: update(new_key(), client=client ^ 1),
    "garbage": lambda client: b"\xa5" * MAX_BODY_BYTES,
    "nothing": lambda client: b"",
}


@pytest.mark.parametrize("is_checkpoint", [False, True])
async def test_updates_that_would_harm_cost_their_author_its_connection(stage: Stage, is_checkpoint: bool) -> None:
    for count, (bomb, body) in enumerate(BOMBS.items(), 1):
        eve = await stage.attacker(bomb[:32])
        eve.tell(eve.entry(body(client_of(eve.key)), is_checkpoint=is_checkpoint), to=stage.victim)
        await stage.is_out(eve, "refused_entry", count)
        assert stage.victim.state.documents.entries(eve.key) == {}, bomb
    await stage.honest_peers_go_on()


async def test_who_floods_is_taken_slowly_and_delays_nobody(stage: Stage) -> None:
    eve = await stage.attacker()
    for step in range(60):
        text = kv(f"{step}" * 4 + "x" * 3900, step)
        eve.tell(eve.write({("kv", f"{place}"): text for place in range(6)}, is_checkpoint=True), to=stage.victim)
        if step % 10 == 0:
            await stage.honest_peers_go_on()
    await until(lambda: stage.victim.state.core.counters["entries_throttled"] > 0)
    taken = stage.victim.state.core.counters["entries_accepted"]
    assert taken * 24_000 < 2 * BURST_BYTES + 20 * 24_000
    await stage.honest_peers_go_on()
    assert stage.victim.links.is_linked(eve.identity.peer_id), "to write much is no crime"


async def test_of_strangers_a_bounded_number_is_heard_and_none_is_kept(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.state.retention.MAX_STRANGERS", 2)
    eve = await stage.attacker()
    made_up = [Author(f"nobody {number}") for number in range(20)]
    for author in made_up:
        eve.tell(author.write({("member", "name"): '"me"'}), to=stage.victim)
    state = stage.victim.state
    await until(lambda: state.core.counters["entries_of_strangers"] >= 16)
    assert len(strangers(stage, made_up)) == 4
    state._tidy()
    assert strangers(stage, made_up) == set()
    await stage.honest_peers_go_on()


async def test_made_up_authors_drive_out_neither_the_founder_nor_each_other_differently(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The founder is away, and its bans must outlive a thousand documents that say nothing."""
    monkeypatch.setattr("peer.state.retention.MAX_STRANGERS", 3)
    founder, state = Author("founder"), stage.victim.state
    state.retention.founders = frozenset({founder.key})
    eve = await stage.attacker()
    made_up = [Author(f"nobody {number}") for number in range(12)]
    for number, author in enumerate(made_up):
        eve.tell(author.write({("kv", f"{number}"): kv(1, 1)}), to=stage.victim)
        await until(partial(stage.has_read, author.key))
        state._tidy()
    eve.tell(founder.write({("bans", "somebody"): '{"reason":"","with_invited":false,"at":1}'}), to=stage.victim)
    await until(lambda: founder.key in state.documents.authors())
    state._tidy()
    assert founder.key in state.documents.authors()
    assert strangers(stage, made_up) == set(sorted(author.key for author in made_up)[:2])
    await stage.honest_peers_go_on()


def strangers(stage: Stage, made_up: list[Author]) -> set[PublicKey]:
    return {author.key for author in made_up} & set(stage.victim.state.documents.authors())


async def test_the_journal_of_an_attacked_peer_is_sound(stage: Stage) -> None:
    eve = await stage.attacker()
    eve.tell(eve.write({("kv", "from eve"): kv(1, 1)}), to=stage.victim)
    await until(lambda: "from eve" in stage.victim.view())
    eve.tell(eve.entry(b"\xa5" * 100), to=stage.victim)
    await stage.is_out(eve, "refused_entry")
    await stage.victim.stop()
    stage.victim = await stage.peer("victim", incarnation=2)
    assert stage.victim.view()["from eve"] == 1
    assert stage.victim.state.core.counters["entries_not_loaded"] == 0
    assert peer_id_of(eve.key) == eve.identity.peer_id
