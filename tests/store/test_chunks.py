"""Reading and receiving files chunk by chunk."""

import errno
import os
import threading
from pathlib import Path

import pytest

from peer.errors import IntegrityError, RootError, StoreError
from peer.store import chunks as incoming
from peer.store import chunks as reader
from peer.store.content import ContentStore
from peer.store.dag import decode_root, encode_root, root_digest
from tests.store.conftest import Heard
from tests.store.content_files import (
    CHUNK,
    GENEROUS,
    add,
    block_of,
    bytes_in,
    content,
    damage,
    files_under,
    is_here,
    new_file,
    opened_again,
    receive,
    sound,
)


def test_a_damaged_chunk_is_never_returned_and_only_it_has_to_come_again(store: ContentStore, heard: Heard) -> None:
    data = content(1)
    stored = add(store, data, pinned="kept")
    block = store.root(stored.digest)
    assert block is not None
    damage(stored.path, CHUNK + 5)
    again = opened_again(store, on_damaged=heard)
    with again.reader(stored.digest) as reader:
        assert reader.read(0) == data[:CHUNK]
        with pytest.raises(IntegrityError, match="the bytes of chunk 1"):
            reader.read(1)
        assert reader.read(2) == data[2 * CHUNK : 3 * CHUNK], "who reads already may go on"
    assert heard == [(stored.cid, heard[0][1])]
    assert again.num_damaged == 1
    assert not is_here(again, stored.digest)
    assert again.objects() == []
    with again.begin(block) as incoming:
        assert incoming.missing() == [1]
        receive(incoming, data)
        assert incoming.commit().pins == ("kept",)
    assert sound(again) == {stored.digest: data}
    again.close()


@pytest.mark.parametrize("how", ["cut", "grown", "gone"])
def test_a_file_of_another_length_is_no_object(store: ContentStore, heard: Heard, how: str) -> None:
    stored = add(store, content(1))
    if how == "gone":
        stored.path.unlink()
    else:
        stored.path.write_bytes(content(1)[:-1] if how == "cut" else content(1) + b"x")
    assert store.info(stored.digest) is None
    assert store.root(stored.digest) is None
    assert store.objects() == []
    assert [cid for cid, _ in heard] == [stored.cid]


@pytest.mark.parametrize("what", ["touched", "later"])
def test_a_chunk_is_hashed_again_when_the_file_was_touched_and_later_in_any_case(tmp_path: Path, what: str) -> None:
    now = [1e9]
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS, clock=lambda: now[0])
    stored = add(store, content(1))
    assert bytes_in(store, stored.digest) == content(1)
    if what == "touched":
        stored.path.write_bytes(bytes(len(content(1))))
    else:
        damage(stored.path, 5)
        now[0] += reader.FRESH_S
    with pytest.raises(IntegrityError):
        bytes_in(store, stored.digest)
    store.close()


@pytest.mark.skipif(not hasattr(os, "RWF_NOWAIT"), reason="only Linux reads without waiting")
def test_only_a_verified_unchanged_whole_chunk_is_read_without_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    preadv, now, data = os.preadv, [1e9], content(1)
    monkeypatch.setattr(os, "preadv", lambda *args: preadv(*args[:3]))  # some file systems reject the flag
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS, clock=lambda: now[0])
    stored = add(store, data)
    with store.reader(stored.digest) as held:
        assert held.read_cached(1) is None, "not verified yet"
        assert held.read(1) == held.read_cached(1) == data[CHUNK : 2 * CHUNK]
        with monkeypatch.context() as patched:
            patched.setattr(os, "preadv", lambda *_: CHUNK // 2)
            assert held.read_cached(1) is None, "a part is not in the page cache"
        now[0] += reader.FRESH_S
        assert held.read_cached(1) is None, "verified too long ago"
        assert held.read(1) == held.read_cached(1)
        os.utime(stored.path, ns=(0, 0))
        assert held.read_cached(1) is None, "the file has changed"
    store.close()


def test_a_bad_sector_is_damage(store: ContentStore, heard: Heard, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    stored = add(store, content(1))
    block = store.root(stored.digest)
    assert block is not None
    with monkeypatch.context() as patched:
        patched.setattr(reader, "read_exactly", refuse)
        with pytest.raises(IntegrityError, match="the disk cannot read chunk 0"):
            bytes_in(store, stored.digest)
        assert [cid for cid, _ in heard] == [stored.cid]
        patched.setattr(incoming, "read_exactly", refuse)
        with store.begin(block) as again:
            assert again.missing() == [0, 1, 2, 3]
            receive(again, content(1))
            again.commit()
    assert sound(store) == {stored.digest: content(1)}


def test_a_file_that_is_added_again_replaces_a_damaged_copy(store: ContentStore) -> None:
    stored = add(store, content(1), pinned="a")
    damage(stored.path, 5)
    assert add(store, content(1)).pins == ("a",)
    assert sound(store) == {stored.digest: content(1)}


def test_a_fetch_of_what_is_here_looks_at_its_bytes(store: ContentStore) -> None:
    stored = add(store, content(1), pinned="a")
    damage(stored.path, 5)
    with store.begin(block_of(content(1))) as again:
        assert again.missing() == [0]
        receive(again, content(1))
        assert again.commit().pins == ("a",)
    assert sound(store) == {stored.digest: content(1)}


def test_a_wrong_place_of_a_chunk_in_the_index_costs_nothing(store: ContentStore) -> None:
    add(store, content(1, 2, 0))
    store._index._db.execute("UPDATE chunk SET offset = ? - offset", (CHUNK,))
    new = content(1, 2, 0) + b"!"
    with store.begin(block_of(new)) as fetched:
        assert fetched.missing() == [0, 1, 2]
        receive(fetched, new)
        assert bytes_in(store, fetched.commit().digest) == new


@pytest.mark.parametrize("how", ["changed", "gone"])
def test_a_file_in_place_that_is_not_the_same_any_more_drops_out(
    store: ContentStore, tmp_path: Path, heard: Heard, how: str
) -> None:
    path = new_file(tmp_path, content(1))
    stored = store.add_file(path, in_place=True, pinned="own")
    if how == "gone":
        path.unlink()
    else:
        path.write_bytes(content(2))
    assert store.info(stored.digest) is None
    assert store.objects() == []
    assert heard == []
    assert path.exists() == (how == "changed"), "it is not ours to move"
    with pytest.raises(StoreError, match="is not in the store"):
        store.reader(stored.digest)


def test_a_file_in_place_that_changes_while_it_is_read(store: ContentStore, tmp_path: Path, heard: Heard) -> None:
    path = new_file(tmp_path, content(1))
    stored = store.add_file(path, in_place=True, chunk_bytes=CHUNK)
    with store.reader(stored.digest) as reader:
        reader.read(0)
        os.utime(path, ns=(1, 1))
        with pytest.raises(IntegrityError, match="changed since it was added"):
            reader.read(0)
    assert heard == []
    assert store.objects() == []


def test_a_file_in_place_that_the_disk_damaged_is_reported(store: ContentStore, tmp_path: Path, heard: Heard) -> None:
    path = new_file(tmp_path, content(1))
    stored = store.add_file(path, in_place=True, chunk_bytes=CHUNK)
    damage(path, 5)
    again = opened_again(store, on_damaged=heard)
    with pytest.raises(IntegrityError):
        bytes_in(again, stored.digest)
    assert [cid for cid, _ in heard] == [stored.cid]
    assert path.exists()
    again.close()


def test_a_pruned_snapshot_can_be_read_to_the_end(store: ContentStore, tmp_path: Path) -> None:
    path = new_file(tmp_path, content(1))
    stored = store.add_file(path, in_place=True, chunk_bytes=CHUNK)
    with store.reader(stored.digest) as reader:
        path.unlink()
        assert b"".join(map(reader.read, range(4))) == content(1)
    with pytest.raises(StoreError):
        reader.read(0)


def test_there_is_no_other_chunk(store: ContentStore) -> None:
    stored = add(store, content(1))
    with store.reader(stored.digest) as reader, pytest.raises(IndexError):
        reader.read(4)
    with store.reader(stored.digest) as reader, pytest.raises(IndexError):
        reader.read(-1)


# Chunks that come from others into the content store, in any order.


def test_chunks_may_come_in_any_order_and_twice(store: ContentStore) -> None:
    data = content(1)
    block = block_of(data)
    with store.begin(block, pinned="core") as incoming:
        assert incoming.digest == root_digest(block)
        assert incoming.missing() == [0, 1, 2, 3]
        incoming.write(2, memoryview(data)[2 * CHUNK : 3 * CHUNK])
        incoming.write(2, b"a duplicate is not even looked at")
        assert incoming.missing() == [0, 1, 3]
        assert incoming.have_bytes == CHUNK
        with pytest.raises(StoreError, match=r"3 chunks of .* are missing"):
            incoming.commit()
        receive(incoming, data)
        stored = incoming.commit()
    assert stored.path.read_bytes() == data
    assert stored.pins == ("core",)
    assert sound(store) == {stored.digest: data}
    assert files_under(store.folder) == [".data", ".root"]


@pytest.mark.parametrize("wrong", [b"", b"x" * CHUNK, b"x" * (CHUNK + 1)])
def test_wrong_bytes_are_refused_and_cost_nothing(store: ContentStore, wrong: bytes) -> None:
    data = content(1)
    with store.begin(block_of(data)) as incoming:
        with pytest.raises(IntegrityError, match="chunk 1 of bafy"):
            incoming.write(1, wrong)
        with pytest.raises(IntegrityError):
            incoming.write(0, data[CHUNK : 2 * CHUNK])
        assert incoming.missing() == [0, 1, 2, 3]
        receive(incoming, data)
        digest = incoming.commit().digest
        assert sound(store)[digest] == data


def test_a_chunk_that_occurs_often_comes_once(store: ContentStore) -> None:
    data = (b"a" * CHUNK + b"b" * CHUNK) * 3 + b"c" * 10
    with store.begin(block_of(data)) as incoming:
        assert incoming.missing() == [0, 1, 6]
        incoming.write(1, b"b" * CHUNK)
        assert incoming.missing() == [0, 6]
        assert incoming.have_bytes == 3 * CHUNK
        receive(incoming, data)
        assert bytes_in(store, incoming.commit().digest) == data


def test_what_is_here_already_is_not_asked_for(store: ContentStore) -> None:
    old = content(1)
    new = content(2, 1, 0) + old[CHUNK:-10] + content(3, 1, 0)
    add(store, old)
    with store.begin(block_of(new)) as incoming:
        assert incoming.missing() == [0, 3, 4]
        receive(incoming, new)
        assert bytes_in(store, incoming.commit().digest) == new


def test_a_damaged_source_of_a_chunk_is_not_copied(store: ContentStore, heard: Heard) -> None:
    old = add(store, content(1, 4, 0))
    damage(old.path, 2 * CHUNK)
    new = content(1, 4, 0) + b"!"
    with store.begin(block_of(new)) as incoming:
        assert 2 in incoming.missing()
        assert 4 in incoming.missing()
        receive(incoming, new)
        assert bytes_in(store, incoming.commit().digest) == new
    assert [cid for cid, _ in heard] == [old.cid]
    assert not is_here(store, old.digest)


def test_an_interrupted_fetch_goes_on_where_it_was(store: ContentStore) -> None:
    data = content(1, 6)
    block = block_of(data)
    with store.begin(block) as incoming:
        incoming.write(3, data[3 * CHUNK : 4 * CHUNK])
        incoming.write(5, data[5 * CHUNK :])
    assert not is_here(store, root_digest(block))
    with pytest.raises(StoreError, match="is closed"):
        incoming.write(0, data[:CHUNK])
    with store.begin(block) as incoming:
        assert incoming.missing() == [0, 1, 2, 4]
    again = opened_again(store)
    with again.begin(block) as incoming:
        assert incoming.missing() == [0, 1, 2, 4]
        receive(incoming, data)
        incoming.commit()
    assert sound(again) == {root_digest(block): data}
    again.close()


def test_nothing_wrong_in_what_was_left_counts(store: ContentStore) -> None:
    data = content(1, 6)
    block = block_of(data)
    with store.begin(block) as incoming:
        receive(incoming, data)
    (part,) = (store.folder / "partial").iterdir()
    damage(part, 4 * CHUNK + 7)
    with store.begin(block) as incoming:
        assert incoming.missing() == [4]
    part.write_bytes(b"short")
    with store.begin(block) as incoming:
        assert incoming.missing() == [0, 1, 2, 3, 4, 5]


def test_one_fetch_at_a_time_and_none_of_what_is_here(store: ContentStore) -> None:
    data = content(1)
    block = block_of(data)
    with store.begin(block) as incoming:
        with pytest.raises(StoreError, match="being fetched already"):
            store.begin(block)
        with pytest.raises(StoreError, match="is being fetched"):
            store.remove(root_digest(block))
        receive(incoming, data)
        stored = incoming.commit()
        with store.begin(block, pinned="again") as whole:
            assert whole.missing() == []
            assert whole.have_bytes == len(data)
            assert whole.commit().digest == stored.digest
    assert store.get(stored.digest).pins == ("again",)


def test_a_bad_block_begins_nothing(store: ContentStore) -> None:
    with pytest.raises(RootError):
        store.begin(b"no root")
    assert files_under(store.folder) == []


def test_several_threads_write_one_file(store: ContentStore) -> None:
    data = content(1, 64)
    with store.begin(block_of(data)) as incoming:

        def work(first: int) -> None:
            for index in range(first, 64, 3):  # each chunk by one thread or two
                incoming.write(index, data[index * CHUNK : (index + 1) * CHUNK])

        threads = [threading.Thread(target=work, args=(first,)) for first in (0, 1, 2, 0)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert bytes_in(store, incoming.commit().digest) == data


def test_what_somebody_added_meanwhile_is_not_lost_by_the_fetch(store: ContentStore, tmp_path: Path) -> None:
    data = content(1)
    path = new_file(tmp_path, data)
    root = decode_root(block_of(data))
    for finishes in (True, False):
        incoming = store.begin(encode_root(root))
        stored = store.add_file(path, lambda _: root, in_place=True, chunk_bytes=CHUNK)
        receive(incoming, data)
        if finishes:
            assert not incoming.commit().in_place
        incoming.close()
        assert sound(store) == {stored.digest: data}
        assert files_under(store.folder) == ([".data", ".root"] if finishes else [])
        store.remove(stored.digest)
