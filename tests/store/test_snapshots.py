"""The folder of snapshots: newest sound one first, bounded, and whole after whatever happens to the disk."""

import errno
import json
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from peer.errors import ConfigError, IntegrityError, StoreError
from peer.store.snapshots import Kind, Origin, SnapshotStore, StoredSnapshot, committed, verify_file
from peer.system.atomic import Disk, HashingWriter
from tests.store.power import FailingPower, FullDisk, names, plug_in_again

GENEROUS = 1 << 30


def content(round: int, size_bytes: int = 1000) -> bytes:
    return bytes([round]) * size_bytes


class Bytes:
    """Content of a file that is just these bytes."""

    def __init__(self, data: bytes) -> None:
        self.size_bytes = len(data)
        self._data = data

    def write(self, sink: HashingWriter) -> None:
        sink.write(self._data)


class CountingDisk(Disk):
    """Counts how often something waited for the disk."""

    num_forced = 0

    def fsync(self, fd: int) -> None:
        self.num_forced += 1

    def fsync_folder(self, folder: Path) -> None:
        self.num_forced += 1


def origin(round: int) -> Origin:
    return Origin(swarm=b"s" * 32, space=b"p" * 32, round=round, steps=10 * round)


def commit(store: SnapshotStore, round: int, kind: Kind = "checkpoint", size_bytes: int = 1000) -> StoredSnapshot:
    return store.commit(kind, Bytes(content(round, size_bytes)), origin(round))


def commit_draft(store: SnapshotStore, round: int) -> StoredSnapshot:
    data = memoryview(content(round))
    return store.draft([data[:300], data[300:]], len(data), origin(round)).commit()


Commit = Callable[[SnapshotStore, int], StoredSnapshot]
both_ways = pytest.mark.parametrize("commit", [commit, commit_draft])


def new_store(folder: Path, **settings: object) -> SnapshotStore:
    return SnapshotStore(folder, **({"max_bytes": GENEROUS} | settings))  # type: ignore[arg-type]  # test shorthand


def rounds(store: SnapshotStore, kind: Kind = "checkpoint") -> list[int]:
    headers = sorted(store.folder.glob(f"{kind}-*.json"))
    return [json.loads(path.read_text())["round"] for path in headers]


@both_ways
def test_what_was_committed_is_found_by_the_next_process(tmp_path: Path, commit: Commit) -> None:
    snapshot = commit(new_store(tmp_path), 3)
    found = new_store(tmp_path).newest_intact("checkpoint")
    assert found == snapshot
    assert found.path.read_bytes() == content(3)
    assert (found.header.round, found.header.steps) == (3, 30)
    assert found.header.swarm == (b"s" * 32).hex()
    assert new_store(tmp_path).newest_intact("snapshot") is None


def test_an_empty_folder_has_none(tmp_path: Path) -> None:
    assert new_store(tmp_path / "new" / "folder").newest_intact("snapshot") is None


def test_the_same_round_again_does_not_touch_the_first(tmp_path: Path) -> None:
    store = new_store(tmp_path)
    first, second = commit(store, 5), commit(store, 5)
    assert first.path != second.path
    assert store.newest_intact("checkpoint") == second


@pytest.mark.parametrize(
    "damage", ["flip", "cut", "grow", "missing", "header", "header_kind", "deep_header", "empty_header"]
)
def test_a_damaged_file_is_set_aside_for_the_one_before(tmp_path: Path, damage: str) -> None:
    store = new_store(tmp_path)
    first, second = commit(store, 1), commit(store, 2)
    header = second.path.with_suffix(".json")
    data = second.path.read_bytes()
    if damage == "flip":
        second.path.write_bytes(b"\xff" + data[1:])
    elif damage == "cut":
        second.path.write_bytes(data[:-1])
    elif damage == "grow":
        second.path.write_bytes(data + b"\0")
    elif damage == "missing":
        second.path.unlink()
    elif damage == "header":
        header.write_text(header.read_text().replace("sha256", "sha255"))
    elif damage == "header_kind":
        header.write_text(header.read_text().replace("checkpoint", "snapshot"))
    elif damage == "deep_header":
        header.write_bytes(b'{"a":' + b"[" * 2000)
    else:
        header.write_bytes(b"")
    heard: list[tuple[str, str]] = []
    store = new_store(tmp_path, on_damaged=lambda name, reason: heard.append((name, reason)))
    assert store.newest_intact("checkpoint") == first
    assert store.newest_intact("checkpoint") == first
    assert store.num_damaged == 1
    assert [name for name, _ in heard] == [second.name]
    assert second.name in heard[0][1]
    assert header.with_name(header.name + ".damaged").exists()
    assert commit(store, 3).name > second.name, "a name is never used again"


@pytest.mark.parametrize("change", [{"version": 2}, {"version": 12, "round": "3/4"}, {"kind": "difference"}])
def test_a_file_of_a_later_version_is_refused_and_left_as_it_is(tmp_path: Path, change: dict[str, object]) -> None:
    store = new_store(tmp_path)
    commit(store, 1)
    header = commit(store, 2).path.with_suffix(".json")
    header.write_text(json.dumps(json.loads(header.read_text()) | change))
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for look in (lambda: new_store(tmp_path).newest_intact("checkpoint"), lambda: committed(tmp_path)):
        with pytest.raises(ConfigError, match=f"^{header}: written by a later version of Murmuration"):
            look()
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_further_fields_and_missing_new_ones_are_no_matter(tmp_path: Path) -> None:
    """The first released program writes no `check`."""
    second = commit(new_store(tmp_path), 2)
    header = second.path.with_suffix(".json")
    fields = json.loads(header.read_text())
    del fields["check"]
    for known in (fields, fields | {"colour": "green"}):
        header.write_text(json.dumps(known))
        found = new_store(tmp_path).newest_intact("checkpoint")
        assert found is not None
        assert found.header.round == 2


def test_no_flipped_bit_of_a_header_changes_what_it_says_or_stops_the_device(tmp_path: Path) -> None:
    snapshot = commit(new_store(tmp_path), 12)
    header = snapshot.path.with_suffix(".json")
    written = header.read_bytes()
    for bit in range(8 * len(written)):
        header.write_bytes((int.from_bytes(written, "big") ^ 1 << bit).to_bytes(len(written), "big"))
        for found in committed(tmp_path):
            assert msgspec.structs.replace(found.header, check=snapshot.header.check) == snapshot.header


def test_all_damaged_means_none_and_one_is_kept_to_look_at(tmp_path: Path) -> None:
    store = new_store(tmp_path)
    for path in (commit(store, 1).path, commit(store, 2).path):
        path.write_bytes(b"")
    store = new_store(tmp_path)
    assert store.newest_intact("checkpoint") is None
    assert store.num_damaged == 2
    assert len(list(tmp_path.glob("*.safetensors.damaged"))) == 1


def test_an_unreadable_file_is_not_taken_for_a_damaged_one(tmp_path: Path) -> None:
    path = commit(new_store(tmp_path), 1).path
    path.unlink()
    path.mkdir()
    with pytest.raises(StoreError) as caught:
        new_store(tmp_path).newest_intact("checkpoint")
    assert not isinstance(caught.value, IntegrityError)


def test_only_the_newest_are_kept_of_each_kind(tmp_path: Path) -> None:
    store = new_store(tmp_path, keep=2)
    for turn in range(5):
        commit(store, turn)
        commit(store, turn, "snapshot")
    assert rounds(store) == [3, 4]
    assert rounds(store, "snapshot") == [3, 4]


def test_the_byte_bound_holds_and_spares_the_newest_of_each_kind(tmp_path: Path) -> None:
    store = new_store(tmp_path, keep=10, max_bytes=10_000)
    for turn in range(8):
        commit(store, turn, "snapshot")
        commit(store, turn, size_bytes=1000)
        assert sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file()) <= 10_000
    full = rounds(store) + rounds(store, "snapshot")
    with pytest.raises(StoreError, match=r"no room .* of `store.max_bytes`"):
        commit(store, 9, size_bytes=5000)
    assert rounds(store) == [7]
    assert rounds(store, "snapshot") == [7]
    assert len(full) > 2


def test_pruning_never_takes_the_last_sound_one(tmp_path: Path) -> None:
    store = new_store(tmp_path, keep=3)
    sound = commit(store, 1)
    for turn in (2, 3):
        commit(store, turn).path.write_bytes(b"damaged meanwhile" * 100)
    store = new_store(tmp_path, keep=1, max_bytes=7000)
    store.prune()
    assert store.newest_intact("checkpoint") == sound
    assert commit(store, 4, size_bytes=1500).header.round == 4
    assert not list(tmp_path.glob("*.damaged")), "room is made at their cost first"


def test_cleaning_removes_what_interrupted_writes_left(tmp_path: Path) -> None:
    store = new_store(tmp_path)
    kept = commit(store, 1)
    (tmp_path / ".checkpoint-0000000002.safetensors.0123456789abcdef.tmp").write_bytes(b"half")
    (tmp_path / "checkpoint-0000000002.safetensors").write_bytes(b"no header yet")
    (tmp_path / "snapshot-0000000003.json").write_bytes(b"no tensors any more")
    (tmp_path / "notes.txt").write_bytes(b"not ours")
    assert store.clean() == 3
    assert names(tmp_path) == [kept.name + ".json", kept.name + ".safetensors", "notes.txt"]


@pytest.mark.parametrize("free_bytes", [0, 500, 1000, 1100])
@both_ways
def test_a_full_disk_costs_the_new_file_only(tmp_path: Path, free_bytes: int, commit: Commit) -> None:
    first = commit(new_store(tmp_path), 1)
    before = names(tmp_path)
    store = new_store(tmp_path, disk=FullDisk(free_bytes, errno.ENOSPC))
    with pytest.raises(StoreError, match="the disk is full"):
        commit(store, 2)
    assert names(tmp_path) == before
    assert store.newest_intact("checkpoint") == first


def test_a_draft_is_no_checkpoint_until_it_is_committed(tmp_path: Path) -> None:
    store = new_store(tmp_path, keep=1)
    first = commit(store, 1)
    draft = store.draft([memoryview(content(2))], 1000, origin(2))
    commit(store, 2, "snapshot")  # prunes
    assert draft.path.read_bytes() == content(2)
    assert new_store(tmp_path).newest_intact("checkpoint") == first
    assert draft.commit() == new_store(tmp_path).newest_intact("checkpoint") != first


def test_a_draft_that_cannot_be_flushed_leaves_no_file_and_frees_its_room(tmp_path: Path) -> None:
    class BadDisk(Disk):
        def fsync(self, fd: int) -> None:
            raise OSError(errno.EIO, "Input/output error")

    store = new_store(tmp_path, max_bytes=6000, disk=BadDisk())
    for round in (1, 2):
        with pytest.raises(StoreError, match=r"cannot write .* input/output error"):
            commit_draft(store, round)
    assert not names(tmp_path)


@both_ways
def test_power_may_fail_after_any_call(tmp_path: Path, commit: Commit) -> None:
    folder = tmp_path / "live"
    disk = FailingPower(folder)
    store = new_store(folder, keep=1, disk=disk)
    num_calls = []
    for turn in (1, 2, 3):
        commit(store, turn)
        num_calls.append(len(disk.calls))
    for call, found in enumerate(zip(disk.strict, disk.eager, strict=True), start=1):
        promised = max((i for i, done in enumerate(num_calls, start=1) if done <= call), default=0)
        for variant, files in enumerate(found):
            after = tmp_path / f"after-{call}-{variant}"
            plug_in_again(after, files)
            again = new_store(after)
            again.clean()
            newest = again.newest_intact("checkpoint")
            assert (newest.header.round if newest else 0) >= promised
            if newest is not None:
                assert newest.path.read_bytes() == content(newest.header.round)


class WatchedDisk(Disk):
    """Lets another thread look whenever something waits for the disk."""

    def __init__(self) -> None:
        self.look: Callable[[], None] = lambda: None

    def fsync_folder(self, folder: Path) -> None:
        self.look()
        super().fsync_folder(folder)


def test_no_older_checkpoint_goes_for_the_sake_of_one_that_waits_for_the_disk(tmp_path: Path) -> None:
    """Snapshots are written, and old files removed, meanwhile."""
    disk = WatchedDisk()
    store = new_store(tmp_path, keep=1, disk=disk)
    first = commit(store, 1)
    found = []

    def look() -> None:
        store.prune()
        found.append(store.newest_intact("checkpoint"))

    disk.look = look
    second = commit(store, 2)
    assert found == [first, first], "its tensors, then its header"
    disk.look = lambda: None
    assert store.newest_intact("checkpoint") == second
    assert rounds(store) == [2]


@pytest.mark.parametrize(("kind", "chunk_bytes"), [("checkpoint", 0), ("snapshot", 1 << 20), ("snapshot", 1000)])
def test_a_file_is_verified_to_its_end(tmp_path: Path, kind: Kind, chunk_bytes: int) -> None:
    """By one hash, or by those of its chunks, which others fetch it by."""
    store = new_store(tmp_path)
    written = store.commit(kind, Bytes(content(1, (1 << 20) + 7)), origin(1), chunk_bytes=chunk_bytes)
    found = new_store(tmp_path).newest_intact(kind)
    assert found == written._replace(chunks=b"")
    data = bytearray(found.path.read_bytes())
    data[-1] ^= 1
    found.path.write_bytes(data)
    with pytest.raises(IntegrityError, match="SHA-256"):
        verify_file(found.path, found.header)


def test_our_own_misuse_raises(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="keep"):
        new_store(tmp_path, keep=0)


def test_snapshots_wait_for_no_disk(tmp_path: Path) -> None:
    """Neighbours want the newest, and the next round writes another one."""
    disk = CountingDisk()
    store = new_store(tmp_path, disk=disk)
    commit(store, 1, "snapshot")
    assert disk.num_forced == 0
    commit(store, 2)
    assert disk.num_forced == 4, "file, folder, header, folder"
