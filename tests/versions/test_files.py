"""Models reach the store intact. Versions and the history stay within its budget."""

import hashlib
from contextlib import closing
from types import SimpleNamespace

import pytest

from peer.core.versions.log import LogEntry, Version, VersionLog
from peer.identity import Identity
from peer.net.transport import inline
from peer.store.content import ContentStore
from peer.train.client.requests import OutgoingFile
from peer.train.client.version_requests import WriteModel
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.snapshots import merged_model
from peer.versions.files import HISTORY, VersionFiles
from tests.train.samples import digits

MODEL_BYTES = 10_000
NUM_FITTING = 24  # in the store, so it keeps six versions and three models of the history


@pytest.fixture
def store(tmp_path):
    with closing(ContentStore(tmp_path / "content", max_bytes=NUM_FITTING * MODEL_BYTES)) as opened:
        yield opened


@pytest.fixture
def files(store, tmp_path):
    async def forget(digest):
        store.remove(digest)

    membership = SimpleNamespace(config=SimpleNamespace(swarm=bytes(32)))
    node = SimpleNamespace(
        store=store, offload=inline, membership=membership, snapshot_cache=SimpleNamespace(forget=forget)
    )
    return VersionFiles(node, Identity(bytes(32)), tmp_path)


async def add(files, name, round):
    path = files.state_folder / f"{name}-{round}"
    path.write_bytes(hashlib.shake_128(path.name.encode()).digest(MODEL_BYTES))
    return await files.add_model(OutgoingFile(path, MODEL_BYTES, b""), name, round, bytes(32), None)


async def test_a_full_store_keeps_the_current_version_and_the_newest_ones(files, store):
    log = VersionLog("A")
    for number in range(1, 11):
        model = (await add(files, "version", number)).digest
        log.append(
            model, LogEntry(log.head, ("A",), Version(number, model, model, MODEL_BYTES, 1, 0, "finish", False, ()))
        )
    await files.keep_versions(log, log.versions[2], ())
    for round in range(2 * NUM_FITTING):
        await add(files, "other", round)
    assert [number for number, version in log.versions.items() if store.info(version.model)] == [2, 6, 7, 8, 9, 10]


async def test_the_history_is_thinned_between_its_first_and_its_last_model(files):
    for round in range(1, 11):
        await add(files, HISTORY, round)
        await files.thin_history()
    first, _, last = (stored.root.round for stored in await files.history())
    assert (first, last) == (1, 10)


async def test_two_tasks_that_get_a_model_from_the_trainer_each_store_their_own(files, store, tmp_path):
    store.grow_to(10**7)
    trainer, written = new_trainer(digits(tmp_path / "trainer")), {}
    for value in (1, 2):  # the trainer answers the second task before the first one has stored its file
        trainer.learner.x.fill_(value)
        written[value] = trainer.do(WriteModel())
    for value, file in written.items():
        stored = await files.add_model(file, HISTORY, value, bytes(32), None)
        await files.sha256(stored.digest)
        assert merged_model([stored.path], trainer.learner.space.width).unique().tolist() == [value]
    assert not any(file.path.exists() for file in written.values())


def test_the_next_loop_deletes_a_model_that_a_cancelled_task_has_left(tmp_path):
    trainer = new_trainer(config := digits(tmp_path))
    left = trainer.do(WriteModel()).path
    trainer.reconfigure(config)
    assert not left.exists()
