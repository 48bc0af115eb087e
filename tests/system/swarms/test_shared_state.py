"""Several daemons' shared state over a memory network in virtual time: partitions, restarts, lost and old files."""

import shutil
from itertools import product
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from peer.control.calls import SetRequest
from peer.control.handlers import _set
from peer.errors import StateError
from peer.state.schema import MAX_VALUE_BYTES, Ban, as_text
from tests.state.swarm import FORGET_S, Peer, Swarm, state_swarm, until

WITHIN_S = 60.0


async def agree(swarm: Swarm, within_s: float = WITHIN_S) -> None:
    await until(swarm.agree, within_s=within_s, every_s=0.1)


async def test_what_one_writes_all_read(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with state_swarm(tmp_path) as swarm:
        a, b, c = [await swarm.start(name) for name in "abc"]
        await a.state.set_value("model/rate", 0.5)
        await b.state.set_value("who", {"b": [1, None, "é"]})
        await until(lambda: len(c.view()) == 2, within_s=WITHIN_S)
        assert c.view() == {"model/rate": 0.5, "who": {"b": [1, None, "é"]}}
        await c.state.set_value("who", None)
        await c.state.set_value("model/rate", 1)
        await until(lambda: a.view() == b.view() == {"model/rate": 1}, within_s=WITHIN_S)
        assert type(a.view()["model/rate"]) is int
        heard: list[object] = []
        a.state.values.listeners[lambda key, standing: heard.append((key, standing and standing.value))] = None
        await b.state.set_value("x", 1)
        await until(lambda: heard == [("x", 1)], within_s=WITHIN_S)


async def test_both_sides_of_a_partition_go_on_and_agree_afterwards(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with state_swarm(tmp_path) as swarm:
        peers = {name: await swarm.start(name) for name in "abcde"}
        await until(lambda: all(len(peer.links.peers()) == 4 for peer in peers.values()), within_s=WITHIN_S)
        for one, other in product("ab", "cde"):
            swarm.network.cut(one, other)
        for step in range(100):
            await peers["abcde"[step % 5]].state.set_value(f"{step % 7}", step)
        await peers["a"].state.set_value("both", "a")
        await trio.sleep(1)
        await peers["e"].state.set_value("both", "e")
        await trio.sleep(120)
        assert peers["b"].view() == peers["a"].view() != peers["c"].view() == peers["d"].view()
        for one, other in product("ab", "cde"):
            swarm.network.mend(one, other)
        await agree(swarm, within_s=300)
        assert peers["a"].view() == {**{f"{step % 7}": step for step in range(100)}, "both": "e"}, "the latest stands"


async def test_a_peer_that_was_killed_goes_on_where_it_was(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with state_swarm(tmp_path) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        for value in range(5):
            await a.state.set_value("x", value)
        seq = a.state.core.head(a.identity.public_key)[0]
        await a.stop()
        await b.state.set_value("y", 1)
        a = await swarm.start("a")
        assert a.view()["x"] == 4
        await a.state.set_value("x", 5)
        assert a.state.core.head(a.identity.public_key)[0] > seq
        await until(lambda: a.view() == b.view() == {"x": 5, "y": 1}, within_s=WITHIN_S)


@pytest.mark.parametrize("loss", ["backup", "no file", "damaged file"])
async def test_a_peer_that_has_lost_its_past_gets_it_back_before_it_writes(
    tmp_path: Path, autojump_clock: MockClock, loss: str
) -> None:
    """Else it would say something else under a number that it has used, and be banned as a liar."""
    async with state_swarm(tmp_path) as swarm:
        a, b, c = [await swarm.start(name) for name in "abc"]
        file = tmp_path / "a" / "state.sqlite"
        await a.state.set_value("x", 0)
        await a.stop()
        shutil.copy(file, tmp_path / "backup")
        a = await swarm.start("a")
        for value in range(1, 5):
            await a.state.set_value(f"{value}", value)
        await agree(swarm)
        await a.stop()
        if loss == "backup":
            shutil.copy(tmp_path / "backup", file)
        elif loss == "no file":
            file.unlink()
        else:
            file.write_bytes(b"\xa5" * 10_000)
        with capture_logs() as logs:
            a = await swarm.start("a")
        assert [entry.get("topic") for entry in logs].count("shared state") == (loss != "backup")
        await a.state.set_value("x", "after")
        await agree(swarm)
        assert a.view() == b.view() == c.view() == {"x": "after", **{f"{value}": value for value in range(1, 5)}}
        assert not [peer.state.liars() for peer in (a, b, c) if peer.state.liars()]


async def restored(swarm: Swarm, folder: Path) -> tuple[Peer, Peer]:
    """Return a, cut off, with all files of before it wrote 1 to 4; and b, which has read that."""
    a, b = await swarm.start("a"), await swarm.start("b")
    await a.state.set_value("x", 0)
    await a.stop()
    shutil.copytree(folder / "a", folder / "backup")
    a = await swarm.start("a")
    for value in range(1, 5):
        await a.state.set_value("x", value)
    await agree(swarm)
    await a.stop()
    shutil.rmtree(folder / "a")
    shutil.copytree(folder / "backup", folder / "a")
    swarm.starts["a"] = 1
    swarm.network.cut("a", "b")
    return await swarm.start("a"), b


async def test_a_backup_restored_where_nobody_can_be_asked_makes_no_liar(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """A device comes back from last month and writes at once, on a train: all its files are old."""
    async with state_swarm(tmp_path) as swarm:
        a, b = await restored(swarm, tmp_path)
        for value in range(3):
            await a.state.set_value("train", value)
        swarm.network.mend("a", "b")
        await until(lambda: b.view().get("train") == 2, within_s=300)
        await agree(swarm)
        assert a.state.liars() == b.state.liars() == []


async def test_what_a_restored_device_says_of_itself_sets_nothing_back(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """Its network takes some seconds to come up, and nobody has asked it to write anything."""
    async with state_swarm(tmp_path) as swarm:
        a, b = await restored(swarm, tmp_path)
        a.state.put({("member", "name"): '"a"'})
        await trio.sleep(10)
        swarm.network.mend("a", "b")
        await until(lambda: ("member", "name") in b.state.entries_by_author()[a.identity.public_key], within_s=300)
        assert a.view() == b.view() == {"x": 4}


async def test_alone_with_a_damaged_file_a_peer_uses_numbers_that_it_never_used(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with state_swarm(tmp_path) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        for value in range(5):
            await a.state.set_value("x", value)
        await agree(swarm)
        await a.stop()
        swarm.network.cut("a", "b")
        (tmp_path / "a" / "state.sqlite").write_bytes(b"\xa5" * 10_000)
        a = await swarm.start("a")
        await a.state.set_value("y", 1)
        assert a.view() == {"x": 4, "y": 1}, "the own chain has a copy"
        swarm.network.mend("a", "b")
        await until(lambda: b.view() == {"x": 4, "y": 1}, within_s=300)
        assert b.state.liars() == []


async def test_what_cannot_be_written_is_one_line_and_changes_nothing(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with state_swarm(tmp_path) as swarm:
        a = await swarm.start("a")
        await a.state.set_value("x", 1)
        seq = a.state.core.head(a.identity.public_key)
        with pytest.raises(StateError, match=r"too long: 4096 bytes"):
            await a.state.set_value("x", "a" * MAX_VALUE_BYTES)
        with pytest.raises(StateError, match=r"1 to 128 characters"):
            await a.state.set_value("a" * 300, 1)
        assert a.state.core.head(a.identity.public_key) == seq
        for place in range(7):
            await a.state.set_value(f"{place}", "a" * 4000)
        with pytest.raises(StateError, match="are at their limit"):
            await a.state.set_value("more", "a" * 4000)
        b = await swarm.start("b")
        await agree(swarm)
        await b.state.set_value("3", 0)
        await agree(swarm)
        await a.state.set_value("more", "a" * 4000)
        assert ("kv", "3") not in a.state.own_entries, "what b has written anew makes room"


async def test_full_shared_values_leave_room_for_bans_and_are_a_notice(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with state_swarm(tmp_path) as swarm:
        a = await swarm.start("a")
        for place in range(5):
            await a.state.set_value(f"{place}", "a" * 4000)
        assert a.notices.all() == ()
        for place in range(5, 7):
            await a.state.set_value(f"{place}", "a" * 4000)
        assert [notice.topic for notice in a.notices.all()] == ["shared values"]
        for place in range(20):
            await a.state.write({("bans", f"{place}"): as_text(Ban("stolen", with_invited=False, at=1))})
        with pytest.raises(StateError, match="are at their limit"):
            await a.state.set_value("5", "a" * 4001)
        await a.state.set_value("5", "b" * 4000)
        for place in range(4, 7):
            await a.state.set_value(f"{place}", None)
        assert a.notices.all() == ()


async def test_a_document_that_an_older_version_has_filled_can_still_be_changed(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with state_swarm(tmp_path) as swarm:
        a = await swarm.start("a")
        with monkeypatch.context() as older:
            older.setattr("peer.state.room.leaves_reserve", lambda present, changes: True)
            for place in range(8):
                await a.state.set_value(f"{place}", "a" * 4000)
        await a.state.set_value("0", "b" * 4000)
        await a.state.set_value("1", None)
        await a.state.write({("bans", "a"): as_text(Ban("s" * 40, with_invited=False, at=1))})
        assert a.view().keys() == {"0", "2", "3", "4", "5", "6", "7"}


async def test_deleted_values_make_room_for_new_ones(tmp_path: Path, autojump_clock: MockClock) -> None:
    """A job that stores each result under a new key and deletes the last one can go on for ever."""
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        await b.state.set_value("of b", 1)
        await agree(swarm)
        await a.state.set_value("of b", None)
        for run in range(300):
            await a.state.set_value(f"results/{run:0100}", run)
            await a.state.set_value(f"results/{run - 1:0100}", None)
        await agree(swarm, within_s=1000)
        assert a.view() == b.view() == {f"results/{299:0100}": 299}


async def test_tidying_takes_nothing_that_was_written_meanwhile(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.state.key_values.OVERWRITTEN_MS", 0)
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        await a.state.set_value("x", 1)
        await b.state.set_value("x", 2)
        await until(lambda: a.view() == {"x": 2}, within_s=WITHIN_S)
        a.state._tidy()
        await a.state.set_value("x", 3)
        await trio.sleep(300)
        assert a.view() == b.view() == {"x": 3}
        assert b.state.own_entries == {}, "what was overtaken"


async def test_members_that_are_gone_have_no_vote(tmp_path: Path, autojump_clock: MockClock) -> None:
    """The documents of those that have banned somebody are kept, also when nobody has seen them for long."""
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        for peer in (a, b):
            await peer.state.write(
                {("member", "joined"): "1", ("bans", "x"): as_text(Ban("", with_invited=False, at=1))}
            )
        await agree(swarm)
        both = {a.identity.public_key, b.identity.public_key}
        await b.stop()
        await trio.sleep(FORGET_S + 1800)
        assert set(a.state.electors()) == both, "b may only be offline"
        num_statements = a.state.num_statements
        await trio.sleep(3600)
        assert a.state.electors() == [a.identity.public_key]
        assert a.state.num_statements > num_statements
        assert set(a.state.documents.authors()) == both
        await swarm.start("b")
        await until(lambda: set(a.state.electors()) == both, within_s=300)


async def test_who_leaves_takes_with_it_what_it_said_of_itself_and_leaves_what_it_said_to_all(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b, c, d = [await swarm.start(name) for name in "abcd"]
        for peer in (b, c):
            await peer.state.write({("member", "name"): f'"{peer.name}"'})
        await b.state.set_value("stays", 1)
        await c.state.set_value("overtaken", 1)
        await agree(swarm)
        await d.state.set_value("overtaken", 2)
        await agree(swarm)
        for peer in (b, c):
            peer.node.leave()
            await trio.sleep(1)
            await peer.stop()
        await trio.sleep(FORGET_S + 120)
        for peer in (a, d):
            assert set(peer.state.documents.authors()) == {b.identity.public_key, d.identity.public_key}
            assert peer.view() == {"stays": 1, "overtaken": 2}
        newcomer = await swarm.start("e")
        await until(lambda: newcomer.view() == a.view(), within_s=WITHIN_S)
        await a.state.set_value("stays", None)
        await trio.sleep(300)
        for peer in (a, d, newcomer):
            said = {author: set(entries) for author, entries in peer.state.entries_by_author().items() if entries}
            assert said == {a.identity.public_key: {("kv", "stays")}, d.identity.public_key: {("kv", "overtaken")}}
            assert peer.view() == {"overtaken": 2}


# Who writes more than others take at once: the last value is read soon all the same, and the writer knows when.


NUM_WRITES = 100
LONG = "x" * 2000
"""All writes together are more than others take of one author in ten minutes."""


@pytest.mark.parametrize("num_keys", [1, 10])
async def test_the_last_of_many_values_overtakes_the_others(tmp_path, autojump_clock, num_keys):
    async with state_swarm(tmp_path) as swarm:
        writer, reader, other = [await swarm.start(name) for name in "abc"]
        await trio.sleep(20)
        for number in range(NUM_WRITES):
            row = await _set(writer.state, SetRequest(key=f"{number % num_keys}", value=[number, LONG]))
            await trio.sleep(0.2)
        assert row.told_in_s < 3
        await until(lambda: writer.view() == reader.view() == other.view(), within_s=5)
        assert reader.state.core.counters["entries_throttled"] == 0


async def test_who_never_pauses_is_told_how_long_it_takes(tmp_path, autojump_clock):
    async with state_swarm(tmp_path) as swarm:
        writer, reader = [await swarm.start(name) for name in "ab"]
        await trio.sleep(20)
        for number in range(NUM_WRITES):
            row = await _set(writer.state, SetRequest(key=f"{number % 7}", value=[number, LONG + LONG]))
            if row.told_in_s > 5:
                break
            await trio.sleep(2.5)
        assert row.told_in_s > 5
        await trio.sleep(row.told_in_s - 1)
        assert writer.view() != reader.view()
        await until(lambda: writer.view() == reader.view(), within_s=4)
