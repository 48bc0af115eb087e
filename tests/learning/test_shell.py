"""The parts that all shells share: transfers of models, and messages that wait for the disk."""

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from peer.core.messages import PeerId
from peer.errors import StoreError
from peer.learning.protocols.events import PairRecord
from peer.learning.protocols.transfers import KEPT_RELEASED, ModelTransfers
from peer.learning.protocols.write_ahead import WriteAheadSender
from peer.status.notices import Notices
from peer.store.content import ContentStore
from peer.store.content_objects import StoredObject
from peer.store.record import read_record
from peer.train.client.requests import CheckSnapshot, SnapshotVerdict

ALICE, BOB = PeerId("alice"), PeerId("bob")


class Street:
    """A courier whose peers all send one file, and a trainer that says of each look in turn what it finds."""

    def __init__(self, folder: Path, *verdicts: str) -> None:
        self.store = ContentStore(folder / "content", max_bytes=10**6)
        (folder / "model").write_bytes(b"weights")
        self.file = folder / "model"
        self.blamed: list[PeerId] = []
        self._verdicts = list(verdicts)
        node: Any = SimpleNamespace(
            notices=Notices(),
            layouts=None,
            store=self.store,
            offload=self._offload,
            fetcher=self,
            punish=lambda peer, _: self.blamed.append(peer),
        )
        self.node = node
        self.transfers = ModelTransfers(node, self, size_bytes=7, rng=None)  # type: ignore[arg-type]

    async def _offload(self, act: Any, *arguments: Any) -> Any:
        await trio.sleep(0.1)
        return act(*arguments)

    async def fetch(self, wanted: Any, providers: list[PeerId]) -> StoredObject:
        await trio.sleep(1.0)
        return self.store.add_file(self.file, lambda root: root, in_place=False, pinned=wanted.pinned, durable=False)

    async def attempt(self, look: CheckSnapshot) -> SnapshotVerdict:
        await trio.sleep(len(self._verdicts))  # the first look takes longest
        assert look.path.read_bytes() == b"weights", "removed while it was looked at"
        return SnapshotVerdict(self._verdicts.pop(0))


async def fetch_twice(street: Street) -> dict[PeerId, bool]:
    digest = street.store.add_file(street.file, lambda root: root, in_place=False, durable=False).digest
    street.store.remove(digest)
    found: dict[PeerId, bool] = {}

    async def fetch(peer: PeerId, after_s: float) -> None:
        await trio.sleep(after_s)
        found[peer] = await street.transfers.fetch(digest, peer)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetch, ALICE, 0.0)
        nursery.start_soon(fetch, BOB, 0.5)
    assert street.transfers.holds(digest) == (street.store.info(digest) is not None)
    return found


async def test_one_is_refused_while_the_other_is_looked_at(tmp_path: Path, autojump_clock: MockClock) -> None:
    street = Street(tmp_path, "crashes_trainer", "")
    assert await fetch_twice(street) == {ALICE: False, BOB: True}
    assert street.blamed == [ALICE]


async def test_what_all_are_refused_for_is_gone(tmp_path: Path, autojump_clock: MockClock) -> None:
    street = Street(tmp_path, "not_finite", "not_finite")
    assert await fetch_twice(street) == {ALICE: False, BOB: False}


async def test_a_next_life_regains_what_it_names_and_nothing_else(tmp_path: Path, autojump_clock: MockClock) -> None:
    street = Street(tmp_path, "")
    digests = []
    for content in (b"one", b"two"):
        path = tmp_path / content.decode()
        path.write_bytes(content)
        digests.append(await street.transfers.keep(path, lambda root: root, durable=True))
    next_life = Street(tmp_path, "").transfers
    await next_life.regain({digests[0], b"never heard of".ljust(32)})
    assert [next_life.holds(digest) for digest in digests] == [True, False]
    assert next_life.path(digests[0]).read_bytes() == b"one"
    assert street.store.info(digests[1]) is None


async def kept_models(street: Street, count: int) -> list[bytes]:
    digests = []
    for number in range(count):
        path = street.file.with_name(f"model-{number}")
        path.write_bytes(bytes([number]))
        digests.append(await street.transfers.keep(path, lambda root: root, durable=True))
    return digests


async def test_only_the_last_released_models_stay_in_the_store(tmp_path, autojump_clock):
    street = Street(tmp_path)
    digests = await kept_models(street, KEPT_RELEASED + 2)
    async with trio.open_nursery() as street.node.nursery:
        for digest in digests:
            street.transfers.release(digest)
    assert [stored.digest for stored in street.store.objects()] == digests[2:]


@pytest.mark.parametrize("failing", ["pin", "unpin"])
async def test_an_interrupted_mark_leaves_no_model_behind(failing, tmp_path, autojump_clock, monkeypatch):
    def fail(*_):
        raise StoreError("the disk is full")

    street = Street(tmp_path)
    first, second, third = await kept_models(street, 3)
    await street.transfers.mark(first)
    with monkeypatch.context() as patched:
        patched.setattr(street.store, failing, fail)
        with pytest.raises(StoreError):
            await street.transfers.mark(second)
    await street.transfers.mark(third)
    restarted = Street(tmp_path)
    assert (await restarted.transfers.resume()).digest == third
    assert [stored.digest for stored in restarted.store.objects()] == [third]


async def test_messages_wait_until_the_disk_accepts_their_record(tmp_path, autojump_clock):
    path, sent, tries = tmp_path / "record", [], []

    async def offload(write):
        tries.append(trio.current_time())
        if trio.current_time() < 100.0:
            raise StoreError("the disk is full")
        write()

    sender = WriteAheadSender(
        SimpleNamespace(offload=offload, notices=Notices()),
        path,
        PairRecord(),
        record=lambda: PairRecord(num_changes=1),
        send=lambda peer, message: sent.append((peer, message, read_record(path, PairRecord).num_changes)),
        rng=random.Random(1),
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.run)
        sender.queue([(ALICE, "first"), (BOB, "second")])
        await trio.sleep(99.0)
        assert not sent
        assert len(tries) < 15, "the pauses between tries grow"
        await trio.sleep(100.0)
        assert sent == [(ALICE, "first", 1), (BOB, "second", 1)]
        nursery.cancel_scope.cancel()
