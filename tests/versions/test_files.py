"""Versions and the history stay within the store's budget."""

import hashlib
from contextlib import closing
from types import SimpleNamespace

import pytest

from peer.core.versions.log import LogEntry, Version, VersionLog
from peer.identity import Identity
from peer.net.transport import inline
from peer.store.content import ContentStore
from peer.train.client.requests import OutgoingFile
from peer.versions.files import HISTORY, VersionFiles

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
