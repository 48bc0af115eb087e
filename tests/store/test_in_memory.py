"""Small models of a few rounds lie in memory, and nothing else does."""

import contextlib
import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from peer.store import content_folder
from peer.store.content import ContentStore
from peer.store.content_folder import memory_folder
from peer.store.snapshots import Origin, SnapshotStore
from peer.store.tensor_file import TensorFile
from peer.system.atomic import Disk
from tests.store.content_files import GENEROUS, add, block_of, content, files_under, receive, sound

FIRST, SECOND = content(1, 3), content(2, 3)


@pytest.fixture
def memory(tmp_path: Path) -> Path:
    return tmp_path / "memory"


def new_store(tmp_path: Path, memory: Path) -> ContentStore:
    return ContentStore(tmp_path / "content", max_bytes=GENEROUS, memory=memory)


def receive_volatile(store: ContentStore, data: bytes) -> bytes:
    with store.begin(block_of(data), durable=False) as incoming:
        receive(incoming, data)
        return incoming.commit().digest


def test_what_need_not_stay_never_touches_the_disk(tmp_path: Path, memory: Path) -> None:
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        kept = add(store, FIRST)
        digest = receive_volatile(store, SECOND)
        assert sound(store) == {kept.digest: FIRST, digest: SECOND}
        assert files_under(store.folder) == [".data", ".root"]
        assert store.get(digest).path.parent == memory
        store.remove(digest)
        assert not list(memory.iterdir())
        receive_volatile(store, SECOND)
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        assert set(sound(store).values()) == {FIRST}
        assert not list(memory.iterdir())


def test_what_is_pinned_later_comes_to_the_disk(tmp_path: Path, memory: Path) -> None:
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        digest = receive_volatile(store, FIRST)
        with store.reader(digest) as reader:
            path = store.get(digest).path
            store.pin(digest, "operator")
            assert reader.read(0)
            assert path.exists(), "the trainer may be about to map it"
        assert files_under(store.folder) == [".data", ".root"]
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        assert sound(store) == {digest: FIRST}
        store.remove(digest)


def test_path_of_a_received_model_stays_valid_when_an_equal_local_one_is_added(tmp_path: Path, memory: Path) -> None:
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        received = store.get(receive_volatile(store, FIRST))
        assert add(store, FIRST).digest == received.digest
        assert received.path.read_bytes() == FIRST, "the trainer may be about to check it"
        assert sound(store) == {received.digest: FIRST}
        store.remove(received.digest)
        assert not list(memory.iterdir())


def test_objects_with_a_pin_are_listed_from_memory_and_disk(tmp_path: Path, memory: Path) -> None:
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        on_disk, in_memory, other = (receive_volatile(store, content(seed)) for seed in (1, 2, 3))
        store.pin(on_disk, "best")
        store.pin(in_memory, "best", durable=False)
        store.pin(other, "best of all")
        assert {stored.digest for stored in store.objects("best")} == {on_disk, in_memory}
        assert store.objects("unused") == []
        assert len(store.objects()) == 3


class WatchedDisk(Disk):
    """Lets somebody look whenever something waits for the disk."""

    def __init__(self) -> None:
        self.look: Callable[[], None] = lambda: None

    def fsync(self, fd: int) -> None:
        self.look()
        super().fsync(fd)


def test_what_comes_to_the_disk_can_be_read_meanwhile(tmp_path: Path, memory: Path) -> None:
    disk, found, damaged = WatchedDisk(), [], []
    store = ContentStore(
        tmp_path / "content",
        max_bytes=GENEROUS,
        memory=memory,
        disk=disk,
        on_damaged=lambda cid, _reason: damaged.append(cid),
    )
    with contextlib.closing(store):
        digest = receive_volatile(store, FIRST)
        disk.look = lambda: found.append(store.info(digest) is not None)
        store.pin(digest, "operator")
        assert found
        assert all(found)
        assert not damaged
        assert sound(store) == {digest: FIRST}


def test_an_unfinished_file_in_memory_does_not_become_one_that_was_promised_to_stay(
    tmp_path: Path, memory: Path
) -> None:
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        with store.begin(block_of(FIRST), durable=False) as incoming:
            incoming.write(0, FIRST[: incoming.root.chunk_bytes])
        with store.begin(block_of(FIRST)) as incoming:
            receive(incoming, FIRST)
            digest = incoming.commit().digest
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        assert sound(store) == {digest: FIRST}


def test_large_files_lie_on_the_disk(tmp_path: Path, memory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.store.content_folder.MAX_BYTES", len(FIRST) - 1)
    with contextlib.closing(new_store(tmp_path, memory)) as store:
        receive_volatile(store, FIRST)
        assert files_under(store.folder) == [".data"]


class FullMemory(Disk):
    """Has no room left in `memory`, and plenty elsewhere."""

    def __init__(self, memory: Path) -> None:
        self._memory = memory

    def create(self, path: Path) -> int:
        if path.parent == self._memory:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().create(path)


def test_what_finds_no_room_in_memory_lies_on_the_disk(tmp_path: Path, memory: Path) -> None:
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS, memory=memory, disk=FullMemory(memory))
    with contextlib.closing(store):
        digest = receive_volatile(store, FIRST)
        assert sound(store) == {digest: FIRST}
        assert files_under(store.folder) == [".data"]


@pytest.fixture
def shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A place in memory; that it is on another device than the rest is pretended."""
    monkeypatch.setattr(content_folder, "_is_in_memory", lambda *_: False)
    (tmp_path / "shm").mkdir()
    return tmp_path / "shm"


@pytest.fixture
def state(tmp_path: Path) -> Path:
    (tmp_path / "state").mkdir()
    return tmp_path / "state"


def test_there_is_none_for_a_state_that_lies_in_memory_itself(tmp_path: Path, state: Path) -> None:
    with memory_folder(state, tmp_path) as folder:
        assert folder is None


def test_the_folder_in_memory_is_ours_while_the_daemon_runs(
    state: Path, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with memory_folder(state, shared) as folder:
        assert folder is not None
        assert folder.stat().st_mode & 0o777 == 0o700
        (folder / "model").touch()
    assert not list(shared.iterdir())
    folder.mkdir(mode=0o755)
    with memory_folder(state, shared) as found:
        assert found is None, "others could put files there"
    folder.rmdir()
    monkeypatch.setattr(content_folder, "MIN_FREE_BYTES", 1 << 60)
    with memory_folder(state, shared) as found:
        assert found is None


def test_what_a_killed_daemon_has_left_goes(state: Path, shared: Path) -> None:
    with memory_folder(state, shared) as folder:
        assert folder is not None
    folder.mkdir(mode=0o700)  # a lock goes with its process, the files do not
    (folder / "daemon.lock").touch()
    (folder / "model").touch()
    with memory_folder(shared.parent, shared):
        assert not folder.exists()


def test_two_containers_that_share_their_memory_leave_each_other_alone(state: Path, shared: Path) -> None:
    """In both, the state folder has the same path, and is another one."""
    with memory_folder(state, shared) as first:
        assert first is not None
        state.rename(state.with_name("elsewhere"))
        state.mkdir()
        with memory_folder(state, shared) as second:
            assert second not in (None, first)
            assert first.exists()
        assert first.exists()


@pytest.mark.parametrize("who", ["trainer", "daemon"])
def test_what_comes_after_a_logout_is_ours_alone_as_before(tmp_path: Path, state: Path, shared: Path, who: str) -> None:
    """Which removes the files of a user. The daemon is killed then, and starts again."""
    with memory_folder(state, shared) as folder:
        assert folder is not None
        snapshots = SnapshotStore(folder / "snapshots", max_bytes=GENEROUS)
        with contextlib.closing(new_store(tmp_path, folder / "content")) as store:
            shutil.rmtree(folder)
            if who == "trainer":
                snapshots.commit("snapshot", TensorFile({}), Origin(b"s" * 32, b"p" * 32, 0, 0))
            else:
                receive_volatile(store, FIRST)
            assert folder.stat().st_mode & 0o777 == 0o700
