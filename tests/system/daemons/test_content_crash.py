"""Whatever ends the process or the machine, at any step: the store opens, and lists only whole and sound objects."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from peer.errors import StoreError
from peer.store import content_objects
from peer.store.content import ContentStore
from peer.store.content_index import ContentIndex
from peer.store.dag import root_digest
from peer.system.atomic import Disk
from tests.store.content_files import CHUNK, GENEROUS, add, block_of, content, files_under, receive, sound

FIRST, SECOND, THIRD, FOURTH = (content(number, 3) for number in range(4))
BLOCKS = {data: block_of(data) for data in (FIRST, SECOND, THIRD, FOURTH)}
DIGESTS = {data: root_digest(block) for data, block in BLOCKS.items()}
CALLS = ("create", "write", "allocate", "write_at", "fsync", "close", "replace", "unlink", "fsync_folder")


def a_life(store: ContentStore, step: Callable[[bytes], None] = lambda _: None) -> None:
    """Everything that changes a store, once. `step` hears of each object that was promised to stay."""
    add(store, FIRST, pinned="test")
    step(FIRST)
    with store.begin(BLOCKS[SECOND]) as incoming:
        incoming.write(1, SECOND[CHUNK : 2 * CHUNK])
    with store.begin(BLOCKS[SECOND], pinned="test") as incoming:
        receive(incoming, SECOND)
        incoming.commit()
    step(SECOND)
    with store.begin(BLOCKS[THIRD], durable=False) as incoming:
        receive(incoming, THIRD)
        incoming.commit()
    with store.begin(BLOCKS[FOURTH]) as incoming:
        incoming.write(0, FOURTH[:CHUNK])
    store.gc(0)


def check(store: ContentStore) -> dict[bytes, bytes]:
    """Return what is in the store, after using it: sound, and nothing else lies about."""
    found = sound(store)
    for digest, data in found.items():
        assert DIGESTS[data] == digest
    assert len([name for name in files_under(store.folder) if name == ".data"]) == len(found)
    assert ".tmp" not in files_under(store.folder)
    with store.begin(BLOCKS[FOURTH]) as incoming:
        receive(incoming, FOURTH)
        assert incoming.commit().path.read_bytes() == FOURTH
    return found


# Power ---------------------------------------------------------------------------------------------------------------


class FailingPower(Disk):
    """Notes after each call what a start after a power failure would find: `(files, index)`.

    Two for each call. Strict: only names and bytes that were forced to the disk, and the index as of its last durable
    commit. Eager: names as they are, yet of the bytes only those that were forced, and the newest index.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.index: ContentIndex | None = None
        self.durable_index = b""
        self.found: list[tuple[dict[str, bytes], bytes]] = []
        self._bytes: dict[int, bytes] = {}
        self._names: dict[str, int] = {}
        self._inodes: dict[int, int] = {}

    def create(self, path: Path) -> int:
        fd = super().create(path)
        self._inodes[fd] = os.fstat(fd).st_ino
        self._bytes[self._inodes[fd]] = b""
        self.note()
        return fd

    def write(self, fd: int, data: memoryview) -> int:
        count = super().write(fd, data[: max(1, len(data) // 2)])
        self.note()
        return count

    def write_at(self, fd: int, data: memoryview, offset: int) -> int:
        count = super().write_at(fd, data[: max(700, len(data) // 2)], offset)
        self.note()
        return count

    def fsync(self, fd: int) -> None:
        super().fsync(fd)
        inode = os.fstat(fd).st_ino
        path = next(path for path in self.folder.rglob("*") if path.stat().st_ino == inode)
        self._bytes[inode] = path.read_bytes()
        self.note()

    def replace(self, source: Path, target: Path) -> None:
        super().replace(source, target)
        self.note()

    def unlink(self, path: Path) -> None:
        super().unlink(path)
        self.note()

    def fsync_folder(self, folder: Path) -> None:
        super().fsync_folder(folder)
        inside = {name: inode for name, inode in self._now().items() if (self.folder / name).parent == folder}
        kept = {name: inode for name, inode in self._names.items() if (self.folder / name).parent != folder}
        self._names = kept | inside
        self.note()

    def note(self) -> None:
        for names, index in ((self._names, self.durable_index), (self._now(), self.newest_index())):
            self.found.append(({name: self._bytes.get(inode, b"") for name, inode in names.items()}, index))

    def newest_index(self) -> bytes:
        return self.index._db.serialize() if self.index else b""

    def _now(self) -> dict[str, int]:
        return {
            str(path.relative_to(self.folder)): path.stat().st_ino
            for path in self.folder.rglob("*")
            if path.is_file() and not path.name.startswith("index.sqlite")
        }


def test_power_may_fail_after_any_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FailingPower(tmp_path / "live")
    transaction = ContentIndex._transaction

    @contextlib.contextmanager
    def noted(index: ContentIndex, *, durable: bool) -> Iterator[None]:
        with transaction(index, durable=durable):
            yield
        if disk.index is None:
            disk.index = index
        if durable:
            disk.durable_index = disk.newest_index()
        disk.note()

    monkeypatch.setattr(ContentIndex, "_transaction", noted)
    store = ContentStore(tmp_path / "live", max_bytes=GENEROUS, disk=disk)
    promised: list[tuple[int, bytes]] = []
    a_life(store, lambda data: promised.append((len(disk.found), data)))
    store.close()
    monkeypatch.setattr(ContentIndex, "_transaction", transaction)
    boot = tmp_path / "boot"
    boot.write_text("another run of the machine\n")
    monkeypatch.setattr(content_objects, "_BOOT_ID", boot)
    assert len(promised) == 2
    assert len(disk.found) > 100
    last = {(tuple(sorted(files.items())), index): number for number, (files, index) in enumerate(disk.found)}
    for number in last.values():  # each state when most was promised
        files, index = disk.found[number]
        again = plugged_in(tmp_path / "after", files, index)
        with contextlib.closing(again):
            found = check(again)
            assert THIRD not in found.values(), "it was never forced to the disk"
            for since, data in promised:
                assert number < since or data in found.values()
        remove(tmp_path / "after")


def plugged_in(folder: Path, files: dict[str, bytes], index: bytes) -> ContentStore:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    folder.mkdir(exist_ok=True)
    if index:
        (folder / "index.sqlite").write_bytes(index)
    return ContentStore(folder, max_bytes=GENEROUS)


def remove(folder: Path) -> None:
    for path in sorted(folder.rglob("*"), reverse=True):
        path.rmdir() if path.is_dir() else path.unlink()


# Kill -9 -------------------------------------------------------------------------------------------------------------


class Killer:
    """Ends the process at the n-th step."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def __call__(self) -> None:
        self.steps -= 1
        if self.steps < 0:
            os.kill(os.getpid(), signal.SIGKILL)


class Killed(Disk):
    """A disk each call of which is a step."""

    def __init__(self, step: Killer) -> None:
        self._step = step

    def __getattribute__(self, name: str) -> object:
        if name in CALLS:
            super().__getattribute__("_step")()
        return super().__getattribute__(name)


def live_until_killed(folder: Path, steps: int) -> None:
    """In a process of its own: live, and be killed."""
    step = Killer(steps)
    transaction = ContentIndex._transaction

    @contextlib.contextmanager
    def stepped(index: ContentIndex, *, durable: bool) -> Iterator[None]:
        step()
        with transaction(index, durable=durable):
            yield
            step()
        step()

    ContentIndex._transaction = stepped  # type: ignore[method-assign]  # this process ends here
    store = ContentStore(folder, max_bytes=GENEROUS, disk=Killed(step))
    a_life(store)
    store.close()


def test_kill_9_at_every_step(tmp_path: Path) -> None:
    """The forks come from a new, small process. Those of a worker that has imported torch cost far more."""
    code = f"import pathlib, {__name__} as test; test.kill_at_every_step(pathlib.Path({str(tmp_path)!r}))"
    subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[3], check=True)


def kill_at_every_step(tmp_path: Path) -> None:
    found: list[int] = []
    steps, status = 0, -signal.SIGKILL
    while status:
        folder = tmp_path / str(steps)
        child = os.fork()
        if not child:  # a new interpreter for each step would take minutes
            with contextlib.suppress(BaseException):
                live_until_killed(folder, steps)
                os._exit(0)
            os._exit(1)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert status in (0, -signal.SIGKILL)
        with contextlib.closing(ContentStore(folder, max_bytes=GENEROUS)) as store:
            found.append(len(check(store)))
        remove(folder)
        steps += 1 if status else 0
    assert steps > 60
    assert found[0] == 0
    assert found[-1] == 2, "two are pinned; the third was not to outlive the process"
    assert found == sorted(found), "what is there stays there"


# The index -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("damage", ["garbage", "header", "cut"])
def test_a_damaged_index_is_made_again_from_the_objects(tmp_path: Path, damage: str) -> None:
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    kept = add(store, FIRST, pinned="operator")
    broken = add(store, SECOND)
    store.close()
    index = tmp_path / "content" / "index.sqlite"
    data = bytearray(index.read_bytes())
    if damage == "garbage":
        data[4096:] = b"\xa5" * (len(data) - 4096)
    elif damage == "header":
        data[:16] = b"not a database!!"
    else:
        del data[len(data) // 2 :]
    index.write_bytes(data)
    broken.path.write_bytes(bytes(len(SECOND)))
    heard: list[str] = []
    with contextlib.closing(
        ContentStore(tmp_path / "content", max_bytes=GENEROUS, on_damaged=lambda cid, _: heard.append(cid))
    ) as again:
        assert sound(again) == {kept.digest: FIRST}
        assert again.get(kept.digest).pins == ("operator",)
        assert heard == [broken.cid, "index.sqlite"]
        assert files_under(again.folder) == [".data", ".part", ".root"]
        assert (tmp_path / "content" / "index.sqlite.damaged").exists()


def test_what_was_not_forced_to_the_disk_outlives_the_process_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    boot = tmp_path / "boot"
    monkeypatch.setattr(content_objects, "_BOOT_ID", boot)
    boot.write_text("one")
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    durable = add(store, FIRST)
    volatile = add(store, SECOND, durable=False)
    assert (durable.volatile, volatile.volatile) == (False, True)
    store.close()
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    assert set(sound(store).values()) == {FIRST, SECOND}
    store.close()
    boot.write_text("two")
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    assert set(sound(store).values()) == {FIRST}
    assert files_under(store.folder) == [".data", ".root"]
    store.close()


def test_a_volatile_object_can_be_made_durable(tmp_path: Path) -> None:
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    add(store, FIRST, durable=False, pinned="a")
    stored = add(store, FIRST, pinned="b")
    assert not stored.volatile
    assert stored.pins == ("a", "b")
    assert files_under(store.folder) == [".data", ".root"]
    store.close()


def test_files_of_others_are_left_alone(tmp_path: Path) -> None:
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    store.close()
    for name in ("notes.txt", "x.data", ".hidden"):
        (tmp_path / "content" / "objects" / name).write_text("mine")
    ContentStore(tmp_path / "content", max_bytes=GENEROUS).close()
    assert len(list((tmp_path / "content" / "objects").iterdir())) == 3


def test_a_refusal_of_the_index_costs_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise StoreError("cannot use the index: database or disk is full")

    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    with store.begin(BLOCKS[FIRST]) as incoming:
        receive(incoming, FIRST)
        with monkeypatch.context() as patched:
            patched.setattr(store._index, "add_object", refuse)
            with pytest.raises(StoreError, match="is full"):
                incoming.commit()
            with pytest.raises(StoreError, match="is full"):
                add(store, SECOND)
    assert files_under(store.folder) == [".part"]
    with store.begin(BLOCKS[FIRST]) as incoming:
        assert incoming.missing() == []
        incoming.commit()
    assert set(sound(store).values()) == {FIRST}
    store.close()


def test_a_finished_file_that_the_index_never_heard_of_has_not_to_come_again(tmp_path: Path) -> None:
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    with store.begin(BLOCKS[FIRST]) as incoming:
        receive(incoming, FIRST)
    store.close()
    (part,) = (tmp_path / "content" / "partial").iterdir()
    part.rename(tmp_path / "content" / "objects" / part.with_suffix(".data").name)  # as far as a commit got
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    assert store.objects() == []
    with store.begin(BLOCKS[FIRST]) as incoming:
        assert incoming.missing() == []
    store.close()


def test_only_what_must_stay_waits_for_the_disk(tmp_path: Path) -> None:
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    levels: list[str] = []

    def trace(statement: str) -> None:
        if statement.startswith("COMMIT"):
            (level,) = store._index._db.execute("PRAGMA synchronous").fetchone()
            levels.append({1: "normal", 2: "full"}[level])

    store._index._db.set_trace_callback(trace)
    for durable in (True, False):
        with store.begin(BLOCKS[FIRST if durable else SECOND], pinned="x", durable=durable) as incoming:
            receive(incoming, FIRST if durable else SECOND)
            incoming.commit()
    store._index._db.set_trace_callback(None)
    assert levels == ["full", "full", "normal", "normal"]
    store.close()
