"""Nothing acknowledged is lost and no number is used twice: kill -9 at any time, power lost at any byte, damage."""

import contextlib
import os
import random
import shutil
import signal
import sqlite3
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import trio

from peer.core.replication.chains import Accepted, Envelope, Forked, Superseded
from peer.errors import ConfigError, StoreError
from peer.identity import Identity
from peer.net.transport import inline
from peer.state.journal import ChainDeleted, Journal, open_journal
from peer.state.shared_state import SharedState
from tests.state.authors import SWARM, Author


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Journal]:
    journal = Journal(tmp_path / "state.sqlite")
    yield journal
    journal.close()


def kv(author: Author, value: int, *, is_checkpoint: bool = False) -> Envelope:
    return author.write({("kv", "x"): f"[{value},0]"}, is_checkpoint=is_checkpoint)


def test_what_is_written_is_there_again_in_order(journal: Journal) -> None:
    ada, bob, eve = Author("ada"), Author("bob"), Author("eve")
    own = [kv(ada, value) for value in range(3)]
    others = [kv(bob, value) for value in range(3)]
    for entry in own:
        journal.add_own(entry)
    lie = eve.entry(b"x"), eve.entry(b"y")
    journal.note([*map(Accepted, others), Accepted(lie[0]), Forked(lie[0].header(), lie[1].header())])
    assert sorted(journal.entries(), key=lambda entry: (entry.author != ada.key, entry.seq)) == own + others
    assert journal.forks() == [(lie[0].header(), lie[1].header())]

    checkpoint = kv(ada, 3, is_checkpoint=True)
    journal.add_own(checkpoint)
    later = kv(bob, 3, is_checkpoint=True)
    journal.note([Accepted(later), Superseded(bob.key, later.seq)])
    assert sorted(journal.entries(), key=lambda entry: entry.author != ada.key) == [checkpoint, later]
    journal.note([ChainDeleted(bob.key)])
    journal.withdraw(checkpoint)
    assert journal.entries() == []
    assert journal.num_damaged == 0


def test_other_users_of_the_machine_cannot_read_it(tmp_path: Path) -> None:
    path = tmp_path / "state.sqlite"
    with contextlib.closing(sqlite3.connect(path)) as older:
        older.execute("PRAGMA journal_mode = WAL")
    path.chmod(0o644)
    with contextlib.closing(Journal(path)):
        assert {file.stat().st_mode & 0o777 for file in tmp_path.iterdir()} == {0o600}


def test_only_own_entries_wait_for_the_disk(journal: Journal) -> None:
    levels: list[int] = []

    def trace(statement: str) -> None:
        if statement.startswith("COMMIT"):
            levels.extend(journal._db.execute("PRAGMA synchronous").fetchone())

    journal._db.set_trace_callback(trace)
    journal.add_own(kv(Author("ada"), 1))
    journal.note([Accepted(kv(Author("bob"), 1))])
    journal._db.set_trace_callback(None)
    assert levels == [2, 1], "FULL, NORMAL"


def test_an_entry_that_the_disk_has_changed_is_none(journal: Journal) -> None:
    ada = Author("ada")
    entries = [kv(ada, value) for value in range(3)]
    for entry in entries:
        journal.add_own(entry)
    (row,) = journal._db.execute("SELECT entry FROM entry WHERE seq = 2").fetchone()
    journal._db.execute("UPDATE entry SET entry = ? WHERE seq = 2", (row.replace(b"[1,0]", b"[7,0]"),))
    assert journal.entries() == [entries[0], entries[2]]
    assert journal.num_damaged == 1


def test_no_flipped_bit_costs_an_entry_or_changes_one(tmp_path: Path) -> None:
    """Wherever it is in the rows; a few places in the pages are worth the rows of one page."""
    path = tmp_path / "state.sqlite"
    ada, bob = Author("ada"), Author("bob")
    others = [kv(bob, value) for value in range(300)]
    with contextlib.closing(Journal(path)) as journal:
        journal.note([Accepted(entry) for entry in others])
        own = [kv(ada, 0, is_checkpoint=True), *(kv(ada, value) for value in range(1, 4))]
        for entry in own:
            journal.add_own(entry)
    data = path.read_bytes()
    rng = random.Random(1)
    most_lost = num_whole = 0
    for _ in range(40):
        place = rng.randrange(len(data))
        flipped = bytearray(data)
        flipped[place] ^= 1 << rng.randrange(8)
        path.write_bytes(flipped)
        with contextlib.closing(open_journal(path, lambda reason: None)) as journal:
            found = journal.entries()
        assert [entry for entry in found if entry.author == ada.key] == own
        assert set(found) <= {*own, *others}
        most_lost = max(most_lost, len(others) + len(own) - len(found))
        num_whole += len(found) == len(others) + len(own)
    assert most_lost < 30
    assert num_whole > 30


def test_an_empty_file_and_a_missing_one_are_told_of_and_own_entries_come_back(tmp_path: Path) -> None:
    path = tmp_path / "state.sqlite"
    ada = Author("ada")
    own = [kv(ada, 0, is_checkpoint=True), kv(ada, 1)]
    heard: list[str] = []
    with contextlib.closing(open_journal(path, heard.append)) as journal:
        for entry in own:
            journal.add_own(entry)
    assert heard == [], "a new one is no loss"
    path.write_bytes(b"")
    with contextlib.closing(open_journal(path, heard.append)) as journal:
        assert journal.entries() == own
    path.unlink()
    with contextlib.closing(open_journal(path, heard.append)) as journal:
        assert journal.entries() == own
    assert heard == [f"{path} is damaged (it is empty), and was renamed to state.sqlite.damaged", f"{path} was missing"]


def test_an_own_entry_that_was_withdrawn_does_not_come_back(tmp_path: Path) -> None:
    path = tmp_path / "state.sqlite"
    entry = kv(Author("ada"), 0, is_checkpoint=True)
    with contextlib.closing(open_journal(path, pytest.fail)) as journal:
        journal.add_own(entry)
        journal.withdraw(entry)
        assert journal.entries() == []


def test_a_journal_of_a_later_version_is_refused_and_left_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "state.sqlite"
    Journal(path).close()
    with contextlib.closing(sqlite3.connect(path)) as db:
        db.execute("PRAGMA user_version = 2")
    before = path.read_bytes()
    with pytest.raises(ConfigError, match=r"state.sqlite: .*later version"):
        open_journal(path, pytest.fail)
    assert path.read_bytes() == before


@pytest.mark.parametrize("damage", ["garbage", "header", "cut"])
def test_a_damaged_file_is_set_aside(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "state.sqlite"
    with contextlib.closing(Journal(path)) as journal:
        ada = Author("ada")
        for value in range(50):
            journal.add_own(kv(ada, value))
    data = bytearray(path.read_bytes())
    if damage == "garbage":
        data[4096:] = b"\xa5" * (len(data) - 4096)
    elif damage == "header":
        data[:16] = b"not a database!!"
    else:
        del data[len(data) // 2 :]
    path.write_bytes(data)
    heard: list[str] = []
    with contextlib.closing(open_journal(path, heard.append)) as journal:
        assert len(journal.entries()) < 50
        assert journal.num_damaged == 1
    assert len(heard) == 1
    assert heard[0].startswith(str(path))
    assert heard[0].endswith("was renamed to state.sqlite.damaged")


# Power ---------------------------------------------------------------------------------------------------------------


def test_power_may_fail_at_any_byte(tmp_path: Path) -> None:
    """What sqlite has appended since its last fsync may be there, cut anywhere, or torn: what was promised is there."""
    path = tmp_path / "live.sqlite"
    wal = path.with_name(path.name + "-wal")
    rng = random.Random(1)
    ada, bob = Author("ada"), Author("bob")
    with contextlib.closing(Journal(path)) as journal:
        promised: list[Envelope] = []
        durable_bytes = 0
        for step in range(40):
            if rng.random() < 0.5:
                journal.note([Accepted(kv(bob, step))])
            else:
                entry = kv(ada, step, is_checkpoint=step % 7 == 6)
                journal.add_own(entry)
                promised = [entry] if entry.is_checkpoint else [*promised, entry]
                durable_bytes = wal.stat().st_size
            for cut in {durable_bytes, wal.stat().st_size, rng.randint(durable_bytes, wal.stat().st_size)}:
                found = tmp_path / "found.sqlite"
                shutil.copy(path, found)
                torn = bytearray(wal.read_bytes()[:cut])
                torn[durable_bytes:] = bytes(b if rng.random() < 0.999 else 0 for b in torn[durable_bytes:])
                found.with_name(found.name + "-wal").write_bytes(torn)
                with contextlib.closing(Journal(found)) as again:
                    assert [entry for entry in again.entries() if entry.author == ada.key] == promised
                for left in tmp_path.glob("found*"):
                    left.unlink()
    assert len(promised) > 1


# Kill -9 -------------------------------------------------------------------------------------------------------------


def write_until_killed(path: Path, life: int, told: int) -> None:
    """In a process of its own: write values, tell each entry that may be told, and acknowledge each value."""

    async def live() -> None:
        state = SharedState(
            SWARM,
            Identity(b"w" * 32),
            path,
            rng=random.Random(life),
            send=lambda peer, message: None,
            is_member=lambda author: True,
            on_misbehaviour=lambda peer, kind: None,
            offload=inline,
        )
        state._chain._asks_since = None  # there is nobody to ask
        append = state.core.append_own

        def tell(entry: Envelope, now: float) -> None:
            data = msgspec.msgpack.encode(entry.header())
            os.write(told, struct.pack("<cI", b"T", len(data)) + data)
            append(entry, now)

        state.core.append_own = tell  # type: ignore[method-assign, assignment]  # this process ends here
        for count in range(10**9):
            value = life * 10**6 + count
            await state.set_value(f"{count % 40}", value)
            os.write(told, struct.pack("<cI", b"A", value))

    trio.run(live)


def kill_writers(folder: Path, times: int) -> None:
    rng = random.Random(1)
    path = folder / "state.sqlite"
    headers: dict[int, bytes] = {}  # by number, what was told
    newest: dict[str, int] = {}  # by key, what was acknowledged last
    lengths = []
    for life in range(1, times + 1):
        ours, theirs = os.pipe()
        child = os.fork()
        if not child:  # a new interpreter for each life would take minutes
            with contextlib.suppress(BaseException):
                os.close(ours)
                write_until_killed(path, life, theirs)
            os._exit(1)
        os.close(theirs)
        with os.fdopen(ours, "rb") as pipe:
            first = pipe.read(1)
            time.sleep(rng.random() ** 2 * 0.2)  # not to wait for something, but to hit it anywhere
            os.kill(child, signal.SIGKILL)
            said = first + pipe.read()
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
        lengths.append(len(said))
        acknowledged = list(take_apart(said, headers))
        newest.update({f"{value % 10**6 % 40}": value for value in acknowledged})
        check(path, headers, newest)
    assert len(set(lengths)) > 5, "they were killed in different places"


def take_apart(said: bytes, headers: dict[int, bytes]) -> Iterator[int]:
    """Note what was told, in which no number may come twice; yield what was acknowledged."""
    offset = 0
    while offset + 5 <= len(said):
        kind, number = struct.unpack_from("<cI", said, offset)
        offset += 5
        if kind == b"A":
            yield number
        else:
            header, offset = said[offset : offset + number], offset + number
            seq = msgspec.msgpack.decode(header)[2]
            assert headers.setdefault(seq, header) == header
            assert seq == max(headers), "numbers grow"


def check(path: Path, headers: dict[int, bytes], newest: dict[str, int]) -> None:
    """What is on the disk holds everything that was acknowledged, and the newest entry that was told."""
    copy = path.with_name("copy.sqlite")
    for suffix in ("", "-wal"):
        if (left := path.with_name(path.name + suffix)).exists():
            shutil.copy(left, copy.with_name(copy.name + suffix))
    with contextlib.closing(Journal(copy)) as journal:
        entries = journal.entries()
        assert journal.num_damaged == 0
    for left in path.parent.glob("copy*"):
        left.unlink()
    assert max(entry.seq for entry in entries) >= max(headers)
    author = Author("reader")
    assert not [reason for entry in entries if (reason := author.documents.apply(entry))]
    for key, value in newest.items():
        text = author.documents.entries(entries[0].author)["kv", key]
        found = msgspec.json.decode(text)[0]
        assert found == value or found > value, "a value may have been written and not acknowledged"


def test_kill_9_loses_nothing_and_uses_no_number_twice(tmp_path: Path) -> None:
    kill_writers(tmp_path, 12)


@pytest.mark.slow
def test_kill_9_two_hundred_times(tmp_path: Path) -> None:
    kill_writers(tmp_path, 200)


def test_a_full_disk_is_one_line(journal: Journal) -> None:
    journal._db.execute("PRAGMA max_page_count = 8")
    ada = Author("ada")

    def fill() -> None:
        for value in range(1000):
            journal.add_own(kv(ada, value))

    with pytest.raises(StoreError, match=r"state.sqlite: .*disk is full.*make room"):
        fill()
    assert journal.entries()[0].seq == 1


def test_a_database_that_cannot_be_opened_names_the_remedy(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match=r"state\.sqlite: .*check its owner"):
        Journal(tmp_path / "absent" / "state.sqlite")
