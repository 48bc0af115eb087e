"""Each file of the content store damaged in each way, alone: what was promised to stay is there, and no byte wrong."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.store import content_objects
from peer.store.content import ContentStore
from peer.store.content_objects import RECOVERED
from peer.store.dag import root_cid, root_digest
from tests.store.content_files import CHUNK, GENEROUS, add, block_of, bytes_in, content, files_under, receive, sound

PINNED, CACHED, UNFINISHED = (content(number, 3) for number in range(3))
DIGESTS = {data: root_digest(block_of(data)) for data in (PINNED, CACHED, UNFINISHED)}
WHOLE = {DIGESTS[PINNED]: PINNED, DIGESTS[CACHED]: CACHED}


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 4
    path.write_bytes(data)


def cut(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def empty(path: Path) -> None:
    os.truncate(path, 0)


DAMAGES = pytest.mark.parametrize("damage", [flip, cut, empty, Path.unlink])
Damage = Callable[[Path], None]


class Opened:
    """The store after a damage, with what it reported."""

    def __init__(self, folder: Path) -> None:
        self.heard: list[str] = []
        self.store = ContentStore(folder, max_bytes=GENEROUS, on_damaged=lambda name, _: self.heard.append(name))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """What a killed daemon leaves: a pinned file, another one, and an unfinished one that has its first chunk."""
    with contextlib.closing(ContentStore(tmp_path / "live", max_bytes=GENEROUS)) as store:
        add(store, PINNED, pinned="operator")
        add(store, CACHED)
        with store.begin(block_of(UNFINISHED)) as incoming:
            incoming.write(0, UNFINISHED[:CHUNK])
        shutil.copytree(tmp_path / "live", tmp_path / "content")
    return tmp_path / "content"


@pytest.fixture
def opened(folder: Path) -> Iterator[Callable[[], Opened]]:
    with contextlib.ExitStack() as stack:

        def open_it() -> Opened:
            found = Opened(folder)
            stack.callback(found.store.close)
            return found

        yield open_it


def file_of(folder: Path, data: bytes, suffix: str) -> Path:
    (path,) = (path for path in folder.rglob(f"*{suffix}") if root_cid(DIGESTS[data]) in path.name)
    return path


def missing(store: ContentStore, data: bytes) -> list[int]:
    """What would have to be fetched again; then it is."""
    with store.begin(block_of(data)) as incoming:
        found = incoming.missing()
        receive(incoming, data)
        assert bytes_in(store, incoming.commit().digest) == data
    return found


# One file ------------------------------------------------------------------------------------------------------------


@DAMAGES
@pytest.mark.parametrize("name", ["index.sqlite", "index.sqlite-wal", "index.sqlite-shm", "index.sqlite.pins"])
def test_no_damage_to_the_index_costs_a_file_or_a_pin(
    folder: Path, opened: Callable[[], Opened], name: str, damage: Damage
) -> None:
    damage(folder / name)
    for _ in range(2):
        store = opened().store
        assert sound(store) == WHOLE
        assert [store.get(DIGESTS[data]).pins for data in (PINNED, CACHED)] == [("operator",), ()]
        store.close()
    assert missing(opened().store, UNFINISHED) == [1, 2]


@DAMAGES
def test_a_damaged_root_block_is_written_again(folder: Path, opened: Callable[[], Opened], damage: Damage) -> None:
    path = file_of(folder, PINNED, ".root")
    damage(path)
    after = opened()
    assert sound(after.store) == WHOLE
    assert path.read_bytes() == block_of(PINNED)
    assert after.heard == []


@pytest.mark.parametrize(("damage", "lost"), [(flip, [1]), (cut, [1, 2]), (empty, [0, 1, 2]), (Path.unlink, [0, 1, 2])])
def test_a_damaged_file_is_reported_and_only_what_is_wrong_in_it_has_to_come_again(
    folder: Path, opened: Callable[[], Opened], damage: Damage, lost: list[int]
) -> None:
    damage(file_of(folder, PINNED, ".data"))
    after = opened()
    after.store.verify()
    assert after.heard == [root_cid(DIGESTS[PINNED])]
    assert sound(after.store) == {DIGESTS[CACHED]: CACHED}
    assert missing(after.store, PINNED) == lost
    assert after.store.get(DIGESTS[PINNED]).pins == ("operator",)


@pytest.mark.parametrize(
    ("damage", "lost"), [(flip, [1, 2]), (cut, [0, 1, 2]), (empty, [0, 1, 2]), (Path.unlink, [0, 1, 2])]
)
def test_a_damaged_unfinished_file_is_finished_all_the_same(
    folder: Path, opened: Callable[[], Opened], damage: Damage, lost: list[int]
) -> None:
    damage(file_of(folder, UNFINISHED, ".part"))
    store = opened().store
    assert sound(store) == WHOLE
    assert missing(store, UNFINISHED) == lost


def test_a_lost_file_is_reported_until_it_is_here_again_or_not_pinned(
    folder: Path, opened: Callable[[], Opened]
) -> None:
    file_of(folder, PINNED, ".data").unlink()
    for _ in range(2):
        after = opened()
        assert after.heard == [root_cid(DIGESTS[PINNED])]
        assert after.store.lost() == [DIGESTS[PINNED]]
        after.store.close()
    store = opened().store
    store.unpin(DIGESTS[PINNED])
    store.close()
    assert opened().heard == []


# The index and something else ----------------------------------------------------------------------------------------


def lose_index(folder: Path) -> None:
    for path in folder.glob("index.sqlite*"):
        path.unlink()


def test_without_any_index_everything_is_here_and_pinned(folder: Path, opened: Callable[[], Opened]) -> None:
    lose_index(folder)
    after = opened()
    assert sound(after.store) == WHOLE
    assert {stored.pins for stored in after.store.objects()} == {(RECOVERED,)}
    assert after.heard == ["index.sqlite"]
    assert missing(after.store, UNFINISHED) == [1, 2]


@DAMAGES
def test_without_index_and_root_block_the_bytes_still_count(
    folder: Path, opened: Callable[[], Opened], damage: Damage
) -> None:
    lose_index(folder)
    damage(file_of(folder, PINNED, ".root"))
    after = opened()
    assert sound(after.store) == {DIGESTS[CACHED]: CACHED}
    assert root_cid(DIGESTS[PINNED]) in after.heard
    after.store.close()
    assert missing(opened().store, PINNED) == []


@DAMAGES
def test_without_index_a_damaged_file_is_reported(folder: Path, opened: Callable[[], Opened], damage: Damage) -> None:
    lose_index(folder)
    damage(file_of(folder, PINNED, ".data"))
    after = opened()
    assert sound(after.store) == {DIGESTS[CACHED]: CACHED}
    assert root_cid(DIGESTS[PINNED]) in after.heard


def test_an_index_from_a_backup_learns_what_came_since(tmp_path: Path, opened: Callable[[], Opened]) -> None:
    store = opened().store
    store.close()
    backup = (store.folder / "index.sqlite").read_bytes()
    store = opened().store
    new = add(store, UNFINISHED, pinned="provided")
    store.pin(DIGESTS[CACHED], "fetched")
    store.remove(DIGESTS[PINNED])
    store.close()
    (store.folder / "index.sqlite").write_bytes(backup)
    after = opened()
    assert sound(after.store) == {DIGESTS[CACHED]: CACHED, new.digest: UNFINISHED}
    assert after.store.get(new.digest).pins == ("provided",)
    assert after.store.get(DIGESTS[CACHED]).pins == ("fetched",)


def test_an_index_of_a_later_version_is_left_alone(folder: Path, opened: Callable[[], Opened]) -> None:
    store = opened().store
    store._index._db.execute("PRAGMA user_version = 99")
    store.close()
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"later version"):
            opened()
    assert {path: path.read_bytes() for path in before} == before


def test_flipped_bits_all_over_the_index(folder: Path, tmp_path: Path) -> None:
    Opened(folder).store.close()
    data = (folder / "index.sqlite").read_bytes()
    written = [offset for offset, byte in enumerate(data) if byte]
    for number, offset in enumerate(written[:: len(written) // 40]):
        copy = tmp_path / str(number)
        shutil.copytree(folder, copy)
        (copy / "index.sqlite").write_bytes(
            data[:offset] + bytes([data[offset] ^ 1 << number % 8]) + data[offset + 1 :]
        )
        with contextlib.closing(ContentStore(copy, max_bytes=GENEROUS)) as store:
            assert sound(store) == WHOLE, offset
            assert "operator" in store.get(DIGESTS[PINNED]).pins


# What may be forgotten -----------------------------------------------------------------------------------------------


def test_received_models_are_forgotten_with_the_index_and_do_not_pile_up(tmp_path: Path) -> None:
    now = [1e9]
    folder = tmp_path / "content"

    def opened() -> ContentStore:
        return ContentStore(folder, max_bytes=GENEROUS, clock=lambda: now[0])

    with contextlib.closing(opened()) as store:
        add(store, PINNED, durable=False)
    lose_index(folder)
    with contextlib.closing(opened()) as store:
        assert store.objects() == []
        assert files_under(folder) == [".part"]
        now[0] += 8 * 86_400
        store.gc()
        assert files_under(folder) == []


def test_a_pin_makes_a_received_model_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    boot = tmp_path / "boot"
    monkeypatch.setattr(content_objects, "_BOOT_ID", boot)
    boot.write_text("one")
    with contextlib.closing(ContentStore(tmp_path / "content", max_bytes=GENEROUS)) as store:
        add(store, PINNED, durable=False)
        add(store, CACHED, durable=False)
        store.pin(DIGESTS[PINNED], "operator")
        assert files_under(store.folder) == [".data", ".data", ".root"]
    boot.write_text("two")
    with contextlib.closing(ContentStore(tmp_path / "content", max_bytes=GENEROUS)) as store:
        assert sound(store) == {DIGESTS[PINNED]: PINNED}
