"""The content store: adding files, and making room for them."""

import contextlib
import errno
import hashlib
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from peer.errors import RootError, StoreError
from peer.identity import Identity
from peer.store.content import MAX_PARTIALS, PARTIAL_EXPIRES_S, RANK_PER_USE_S, ContentStore
from peer.store.content_objects import StoredObject
from peer.store.dag import Root, decode_root, root_digest, sign_root
from peer.store.tensor_file import TensorData, TensorFile
from peer.system.atomic import atomic_write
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
from tests.store.power import FullDisk


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_large_file_with_known_bytes_needs_no_second_copy(
    store: ContentStore, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    monkeypatch.setattr("peer.store.content.LINKED_BYTES", CHUNK)
    own = add(store, content(1))
    if is_damaged:
        own.path.write_bytes(content(2))
    incoming = store.begin(block_of(content(1), "of another member"), pinned="offer")
    assert bool(incoming.missing()) == is_damaged
    receive(incoming, content(1))
    other = incoming.commit()
    assert (other.pins, is_damaged or other.path.samefile(own.path)) == (("offer",), True)
    store.remove(own.digest)
    assert bytes_in(store, other.digest) == content(1)


def test_pins_are_per_reason(store: ContentStore) -> None:
    stored = add(store, content(1))
    store.pin(stored.digest, "a")
    store.pin(stored.digest, "b")
    store.pin(stored.digest, "b")
    store.unpin(stored.digest, "a")
    store.unpin(stored.digest, "never there")
    assert store.get(stored.digest).pins == ("b",)
    store.unpin(stored.digest)
    assert store.get(stored.digest).pins == ()
    with pytest.raises(StoreError, match="is not in the store"):
        store.pin(b"x" * 32, "a")


def test_uses_are_counted_and_outlive_the_process(store: ContentStore) -> None:
    stored = add(store, content(1))
    with store.reader(stored.digest):
        store.touch(stored.digest)
    seen = store.get(stored.digest)
    assert seen.uses == stored.uses + 2
    assert seen.used_s > stored.used_s
    again = opened_again(store)
    assert again.get(stored.digest) == seen
    again.close()


def test_removing_takes_everything(store: ContentStore) -> None:
    stored = add(store, content(1), pinned="a")
    assert store.remove(stored.digest)
    assert not store.remove(stored.digest)
    with store.begin(block_of(content(1))):
        pass
    assert store.remove(stored.digest)
    assert files_under(store.folder) == []
    assert add(store, content(1)).pins == ()


def test_verify_finds_what_is_damaged_although_it_was_checked(store: ContentStore, heard: Heard) -> None:
    sane, broken = add(store, content(1)), add(store, content(2))
    damage(broken.path, 3 * CHUNK)
    told: list[tuple[int, int]] = []
    report = store.verify(lambda done, total: told.append((done, total)))
    assert report.num_objects == 2
    assert [each.cid for each in report.damaged] == [broken.cid]
    assert len(heard) == 1
    assert told == sorted(told)
    assert told[-1][1] == 2 * len(content(1)) == report.size_bytes
    assert [each.digest for each in store.objects()] == [sane.digest]
    assert store.verify().damaged == ()


@pytest.mark.parametrize("free_bytes", [0, 700, 3000])
def test_a_full_disk_costs_the_new_file_only(tmp_path: Path, free_bytes: int) -> None:
    first = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    kept = add(first, content(1))
    first.close()
    store = ContentStore(tmp_path / "content", max_bytes=GENEROUS, disk=FullDisk(free_bytes, errno.ENOSPC))
    with pytest.raises(StoreError, match="the disk is full"):
        add(store, content(2))
    assert sound(store) == {kept.digest: content(1)}
    assert files_under(store.folder) == [".data", ".root"]
    assert store.size_bytes() == kept.root.size_bytes + len(store.root(kept.digest) or b"")
    store.close()


def test_a_really_full_disk(small_disk: Path, tmp_path: Path) -> None:
    store = ContentStore(small_disk / "content", max_bytes=GENEROUS)
    path = new_file(tmp_path, content(1, 2000))
    with pytest.raises(StoreError, match="the disk is full"):
        store.add_file(path, in_place=False)
    other = ContentStore(tmp_path / "content", max_bytes=GENEROUS)
    root_block = other.root(other.add_file(path, in_place=True).digest)
    other.close()
    assert root_block is not None
    with pytest.raises(StoreError, match="the disk is full"):
        store.begin(root_block)
    assert files_under(store.folder) == []
    store.close()


# Files that are added to the content store: what is measured, described and kept.


@pytest.mark.parametrize("in_place", [True, False])
@pytest.mark.parametrize("size", [0, 1, CHUNK, CHUNK + 1, 5 * CHUNK - 1])
def test_what_is_added_is_read_back_also_by_the_next_process(
    store: ContentStore, tmp_path: Path, size: int, in_place: bool
) -> None:
    data = content(1, 5, 0)[:size]
    path = new_file(tmp_path, data)
    stored = store.add_file(path, in_place=in_place, pinned="test", chunk_bytes=CHUNK)
    assert bytes_in(store, stored.digest) == data
    assert stored.path.read_bytes() == data
    assert stored.path == path if in_place else stored.path.parent == store.folder / "objects"
    assert stored.pins == ("test",)
    block = store.root(stored.digest)
    assert block is not None
    assert root_digest(block) == stored.digest
    assert decode_root(block) == stored.root
    again = opened_again(store)
    assert sound(again) == {stored.digest: data}
    assert again.get(stored.digest).pins == ("test",)
    again.close()


def test_the_author_describes_what_the_store_measured(store: ContentStore, tmp_path: Path) -> None:
    author = Identity(b"a" * 32)

    def describe(outline: Root) -> Root:
        return sign_root(author, msgspec.structs.replace(outline, kind="snapshot", name="digits", round=3))

    tensors = TensorFile({"x": TensorData("F32", (256,), memoryview(content(1, 1, 0)))})

    class Sink:
        data = b""

        def write(self, data: bytes | memoryview) -> None:
            self.data += bytes(data)

    sink = Sink()
    tensors.write(sink)  # type: ignore[arg-type]  # as much of a Sink as is used
    stored = store.add_file(new_file(tmp_path, sink.data), describe, in_place=True)
    assert (stored.root.kind, stored.root.name, stored.root.round) == ("snapshot", "digits", 3)
    assert stored.root.author == author.public_key
    assert [(t.name, t.dtype, t.shape, t.length) for t in stored.root.layout] == [("x", "F32", (256,), 1024)]
    assert stored.root.chunk_bytes == 1 << 20


def test_the_author_may_not_change_what_was_measured(store: ContentStore, tmp_path: Path) -> None:
    path = new_file(tmp_path, content(1))
    with pytest.raises(ValueError, match="may not change"):
        store.add_file(path, lambda root: Root(size_bytes=0, chunks=()), in_place=False)
    with pytest.raises(RootError, match="a name of more than"):
        store.add_file(path, lambda root: msgspec.structs.replace(root, name="x" * 256), in_place=False)
    assert files_under(store.folder) == []


def test_the_same_content_twice_is_one_object(store: ContentStore, tmp_path: Path) -> None:
    first = add(store, content(1), pinned="a")
    second = add(store, content(1), pinned="b")
    assert second.digest == first.digest
    assert second.pins == ("a", "b")
    assert files_under(store.folder) == [".data", ".root"]
    in_place = store.add_file(new_file(tmp_path, content(1)), lambda _: first.root, in_place=True, chunk_bytes=CHUNK)
    assert not in_place.in_place, "our own copy is the safer one"


def test_a_snapshot_published_again_is_where_it_was_seen_last(store: ContentStore, tmp_path: Path) -> None:
    old, new = new_file(tmp_path, content(1), "old"), new_file(tmp_path, content(1), "new")
    first = store.add_file(old, in_place=True)
    assert store.add_file(new, in_place=True).digest == first.digest
    old.unlink()
    assert store.get(first.digest).path == new


def test_a_file_that_changes_while_it_is_read_is_refused(store: ContentStore, tmp_path: Path) -> None:
    path = new_file(tmp_path, content(1, 8, 0))

    class Meddling(ContentStore):
        def _hash(self, *arguments: object, **settings: object) -> tuple[bytes, ...]:
            os.utime(path, ns=(1, 1))
            return super()._hash(*arguments, **settings)  # type: ignore[arg-type]  # passed on

    store.close()
    meddling = Meddling(store.folder, max_bytes=GENEROUS)
    with pytest.raises(StoreError, match="changed while it was read"):
        meddling.add_file(path, in_place=False, chunk_bytes=CHUNK)
    assert files_under(store.folder) == []
    meddling.close()


@pytest.mark.parametrize("in_place", [True, False])
def test_a_missing_file_is_one_line(store: ContentStore, tmp_path: Path, in_place: bool) -> None:
    with pytest.raises(StoreError, match=r"cannot use .*/absent: No such file"):
        store.add_file(tmp_path / "absent", in_place=in_place)


@pytest.mark.parametrize("has_links", [True, False])
def test_a_final_file_is_kept_without_a_copy_where_the_file_system_can(
    store: ContentStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_links: bool
) -> None:
    """Its writer has hashed it; the file itself may go."""
    path = tmp_path / "written"
    written = atomic_write(path, content(1), durable=False, chunk_bytes=CHUNK)
    assert len(written.chunks) == 4 * 32
    if not has_links:
        monkeypatch.setattr(Path, "hardlink_to", lambda self, target: os.link("/absent", self))
    stored = store.add_file(path, in_place=False, is_final=True, chunks=written.chunks, chunk_bytes=CHUNK)
    assert stored.path.samefile(path) == has_links
    path.unlink()
    assert store.check(stored.digest) == hashlib.sha256(content(1)).digest()


# Room: the bound holds, the least useful goes first, and never what is pinned or open.


class Clock:
    def __init__(self) -> None:
        self.now = 1e9

    def __call__(self) -> float:
        self.now += 1
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def new_store(tmp_path: Path, clock: Clock) -> Iterator[Callable[[int], ContentStore]]:
    stores: list[ContentStore] = []

    def make(max_bytes: int) -> ContentStore:
        stores.append(ContentStore(tmp_path / "content", max_bytes=max_bytes, clock=clock))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


SIZE = len(content(1)) + 400  # with its root block, at most


def on_disk(store: ContentStore) -> int:
    """Bytes of all files of the store but the index, as the file system sees them."""
    paths = [path for path in store.folder.rglob("*") if path.is_file() and not path.name.startswith("index.sqlite")]
    return sum(path.stat().st_size for path in paths)


def left(store: ContentStore, *added: StoredObject) -> list[int]:
    """Which of these are still there."""
    return [number for number, stored in enumerate(added) if is_here(store, stored.digest)]


def test_nothing_is_remembered_of_what_went(new_store: Callable[[int], ContentStore]) -> None:
    """A daemon adds a snapshot of its own once a minute, for months."""
    store = new_store(2 * SIZE)
    for number in range(5):
        data = content(number)
        chunks = b"".join(decode_root(block_of(data)).chunks)
        add(store, data, f"model-{number}", is_final=True, chunks=chunks)
    assert len(store._checked) == len(store.objects()) < 5


def test_the_longest_unused_goes_first(new_store: Callable[[int], ContentStore]) -> None:
    store = new_store(3 * SIZE + 600)
    old = [add(store, content(number)) for number in range(3)]
    store.touch(old[0].digest)
    new = add(store, content(3))
    assert left(store, *old, new) == [0, 2, 3]
    assert on_disk(store) <= store.max_bytes


def test_each_use_counts_like_an_hour(new_store: Callable[[int], ContentStore], clock: Clock) -> None:
    store = new_store(2 * SIZE + 600)
    often = add(store, content(1))
    for _ in range(5):
        store.touch(often.digest)
    clock.now += 4 * RANK_PER_USE_S
    seldom = add(store, content(2))
    third = add(store, content(3))
    assert left(store, often, seldom, third) == [0, 2]
    clock.now += 10 * RANK_PER_USE_S
    fourth = add(store, content(4))
    fifth = add(store, content(5))
    assert left(store, often, third, fourth, fifth) == [2, 3]


def test_unfinished_files_go_before_whole_ones(new_store: Callable[[int], ContentStore]) -> None:
    store = new_store(3 * SIZE + 600)
    whole = add(store, content(1))
    store.begin(block_of(content(2))).close()
    assert files_under(store.folder) == [".data", ".part", ".root"]
    others = [add(store, content(3)), add(store, content(4))]
    assert left(store, whole, *others) == [0, 1, 2]
    assert ".part" not in files_under(store.folder)


def test_never_what_is_pinned_or_open(new_store: Callable[[int], ContentStore]) -> None:
    store = new_store(3 * SIZE)
    pinned, read = add(store, content(1), pinned="me"), add(store, content(2))
    block = block_of(content(3))
    with store.reader(read.digest) as reader, store.begin(block) as incoming:
        with pytest.raises(StoreError, match=r"no room .*`store.content_bytes`.*pinned"):
            add(store, content(4))
        with pytest.raises(StoreError, match="no room"):
            store.begin(block_of(content(5)))
        assert store.gc(0).num_objects == 0
        assert reader.read(0) == content(2)[:CHUNK]
        receive(incoming, content(3))
        incoming.commit()
    assert set(sound(store)) == {pinned.digest, read.digest, root_digest(block)}
    fourth = add(store, content(4))
    assert left(store, pinned, read, fourth) == [0, 1, 2]
    assert not is_here(store, root_digest(block)), "it was used once, the other twice"


def test_what_can_never_fit_removes_nothing(new_store: Callable[[int], ContentStore]) -> None:
    store = new_store(2 * SIZE)
    small = add(store, content(1))
    with pytest.raises(StoreError, match="no room"):
        add(store, content(2, 12))
    assert left(store, small) == [0]
    assert files_under(store.folder) == [".data", ".root"]


def test_room_is_kept_for_what_comes_in_at_once(new_store: Callable[[int], ContentStore]) -> None:
    store = new_store(2 * SIZE)
    blocks = [block_of(content(number)) for number in range(3)]
    with store.begin(blocks[0]) as first, store.begin(blocks[1]) as second:
        with pytest.raises(StoreError, match="no room"):
            store.begin(blocks[2])
        receive(first, content(0))
        receive(second, content(1))
        first.commit()
        second.commit()
    assert on_disk(store) <= store.max_bytes


def test_files_in_place_take_no_room(new_store: Callable[[int], ContentStore], tmp_path: Path) -> None:
    store = new_store(SIZE)
    paths = [new_file(tmp_path, content(number), str(number)) for number in range(5)]
    added = [store.add_file(path, in_place=True) for path in paths]
    copied = add(store, content(9))
    assert left(store, *added, copied) == [0, 1, 2, 3, 4, 5]
    assert store.gc(0).num_objects == 1
    assert left(store, *added) == [0, 1, 2, 3, 4]


def test_unfinished_files_are_few_and_expire(new_store: Callable[[int], ContentStore], clock: Clock) -> None:
    store = new_store(100 * SIZE)
    blocks = [block_of(content(number, 1)) for number in range(MAX_PARTIALS + 2)]
    for block in blocks[:-1]:
        store.begin(block, pinned="even so").close()
    assert len(files_under(store.folder)) == MAX_PARTIALS
    names = [path.stem for path in (store.folder / "partial").iterdir()]
    clock.now += PARTIAL_EXPIRES_S - 1000
    fresh = store.begin(blocks[-1])
    clock.now += 2000
    report = store.gc()
    assert report.num_partials == MAX_PARTIALS - 1
    assert files_under(store.folder) == [".part"]
    assert next((store.folder / "partial").iterdir()).stem not in names
    fresh.close()


def test_as_many_may_be_open_at_once_as_may_be_unfinished(new_store: Callable[[int], ContentStore]) -> None:
    store = new_store(100 * SIZE)
    blocks = [block_of(content(number, 1)) for number in range(MAX_PARTIALS + 1)]
    fetches = [store.begin(block) for block in blocks[:-1]]
    with pytest.raises(StoreError, match="which is the limit"):
        store.begin(blocks[-1])
    for fetch in fetches:
        fetch.close()
    store.begin(blocks[-1]).close()


def test_gc_goes_down_to_a_target(new_store: Callable[[int], ContentStore]) -> None:
    store = new_store(100 * SIZE)
    added = [add(store, content(number)) for number in range(4)]
    before = store.size_bytes()
    assert store.gc().freed_bytes == 0
    report = store.gc(2 * SIZE)
    assert left(store, *added) == [2, 3]
    assert report.num_objects == 2
    assert report.size_bytes == store.size_bytes() == before - report.freed_bytes <= 2 * SIZE
    assert on_disk(store) == store.size_bytes()


MAX_BYTES = 4 * SIZE


@contextlib.contextmanager
def no_room_allowed() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        if "no room" not in str(error):
            raise


class AnyOrder(RuleBasedStateMachine):
    """Whatever is done in whatever order: the bound holds, pins hold, and every object is what it was."""

    folders = itertools.count()
    base: Path

    def __init__(self) -> None:
        super().__init__()
        self.folder = self.base / f"machine-{next(self.folders)}"
        self.folder.mkdir()
        self.clock = Clock()
        self.open_store()
        self.pinned: set[bytes] = set()
        self.open: dict[bytes, tuple[object, bytes]] = {}

    def open_store(self) -> None:
        self.store = ContentStore(self.folder / "content", max_bytes=MAX_BYTES, clock=self.clock)

    numbers = st.integers(0, 7)

    @rule(number=numbers, chunks=st.integers(0, 5))
    def add(self, number: int, chunks: int) -> None:
        with no_room_allowed():
            add(self.store, content(number, chunks, 10))

    @rule(number=numbers, commits=st.booleans())
    def fetch(self, number: int, commits: bool) -> None:
        data = content(number, 3)
        block = block_of(data)
        with no_room_allowed(), self.store.begin(block, durable=number % 2 == 0) as incoming:
            for index in incoming.missing()[number % 2 :]:
                incoming.write(index, data[index * CHUNK : (index + 1) * CHUNK])
            if commits:
                receive(incoming, data)
                incoming.commit()

    @precondition(lambda self: self.store.objects())
    @rule(which=st.integers(0, 100))
    def pin(self, which: int) -> None:
        objects = self.store.objects()
        self.store.pin(objects[which % len(objects)].digest, "test")
        self.pinned.add(objects[which % len(objects)].digest)

    @precondition(lambda self: self.pinned)
    @rule(which=st.integers(0, 100))
    def unpin(self, which: int) -> None:
        digest = sorted(self.pinned)[which % len(self.pinned)]
        self.store.unpin(digest)
        self.pinned.remove(digest)

    @rule(to_bytes=st.integers(0, MAX_BYTES))
    def gc(self, to_bytes: int) -> None:
        self.store.gc(to_bytes)

    @rule()
    def start_again(self) -> None:
        self.store.close()
        self.open_store()

    @invariant()
    def holds(self) -> None:
        assert on_disk(self.store) <= self.store.size_bytes() <= MAX_BYTES
        objects = self.store.objects()
        assert self.pinned <= {stored.digest for stored in objects}
        for digest, data in sound(self.store).items():
            root = decode_root(self.store.root(digest) or b"")
            assert len(data) == root.size_bytes

    def teardown(self) -> None:
        self.store.close()


def test_any_order(tmp_path: Path) -> None:
    class Machine(AnyOrder):
        base = tmp_path

    run_state_machine_as_test(  # type: ignore[no-untyped-call]  # hypothesis
        Machine, settings=settings(max_examples=12, stateful_step_count=15, deadline=None)
    )
