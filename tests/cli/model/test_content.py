"""`models`, `provide`, `fetch` and `store`: in the store itself, and through a daemon, with the same words."""

import contextlib
import hashlib
import json
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import trio

from peer.cli.main import EXIT_CONFIG, EXIT_FAILED, exit_code_of
from peer.cli.model.content import content_of, progress_bar
from peer.cli.model.store import copy_out
from peer.cli.terminal import peer_file_in
from peer.config.peer_file import ControlSettings
from peer.control.handlers import content_routes
from peer.control.server import serve_control
from peer.errors import IntegrityError
from peer.status.content import CallProgress, FetchResult, ModelRow, row_of
from peer.status.prometheus import DaemonMetrics
from peer.store.content import ContentStore
from peer.store.content_index import PROVIDED
from peer.store.ownership import only_one_daemon
from tests.control.a_status import a_status
from tests.control.test_content import FakeNetwork
from tests.store.content_files import add, content
from tests.wording import mentions

GUARD_S = 30
ABSENT = "bafyreigbtj4x7ip5legnfznufuopl4sg4knzc2cof6duas4b3q2fy6swua"


@pytest.fixture
def device(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("MURMURATION_PASSPHRASE", raising=False)
    assert exit_code_of(["init", str(tmp_path / "device")]) == 0
    (tmp_path / "model.bin").write_bytes(content(1))
    capsys.readouterr()
    return tmp_path / "device"


@contextlib.contextmanager
def store_of(device: Path) -> Iterator[ContentStore]:
    with contextlib.closing(ContentStore(device / "state" / "content", max_bytes=1 << 30)) as store:
        yield store


class Says:
    """Runs the command line and returns what it prints."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, *words: object, code: int = 0) -> str:
        found = exit_code_of([str(word) for word in words])
        printed = self._capsys.readouterr()
        assert found == code, printed.err
        if code:
            assert printed.err.count("\n") == 1, "one line"
            return printed.err
        return printed.out


@pytest.fixture
def says(capsys: pytest.CaptureFixture[str]) -> Says:
    return Says(capsys)


def test_a_file_goes_in_is_listed_and_comes_out(device: Path, says: Says, tmp_path: Path) -> None:
    cid = says("provide", tmp_path / "model.bin", device, "--name", "mine\x1b[2J").strip()
    (row,) = json.loads(says("models", device, "--json"))["models"]
    assert (row["cid"], row["name"], row["pins"]) == (cid, "mine\x1b[2J", [PROVIDED])
    shown = says("models", device)
    assert cid in shown
    assert "\x1b" not in shown
    assert "1 files; " in shown
    listed = says("store", "list", device)
    assert cid in listed
    assert PROVIDED in listed
    assert json.loads(says("store", "list", device, "--json")) == json.loads(says("models", device, "--json"))
    assert says("fetch", cid, device, "-o", tmp_path / "out").strip() == str(tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == content(1)
    assert says("fetch", cid, device).strip() == row["path"]
    assert json.loads(says("fetch", cid, device, "--json")) == {
        "cid": cid,
        "path": row["path"],
        "size_bytes": len(content(1)),
        "name": "mine\x1b[2J",
        "sha256": hashlib.sha256(content(1)).hexdigest(),
        "was_damaged": False,
        "senders": [],
    }


def test_the_store_is_looked_after(device: Path, says: Says) -> None:
    with store_of(device) as store:
        one, two = add(store, content(1)), add(store, content(2))
    assert says("store", "pin", one.cid, device) == f"{one.cid}: pinned for operator\n"
    assert says("store", "pin", one.cid, device, "--reason", "me") == f"{one.cid}: pinned for me, operator\n"
    assert says("store", "verify", device) == "2 files, 8.0 kB, 0 damaged\n"
    assert says("store", "gc", device, "--to", "0").startswith("removed 1 files and 0 unfinished ones, 4.")
    assert json.loads(says("store", "gc", device, "--json"))["num_objects"] == 0
    assert says("store", "unpin", one.cid, device, "--reason", "me") == f"{one.cid}: pinned for operator\n"
    assert says("store", "unpin", one.cid, device) == f"{one.cid}: not pinned\n"
    assert two.cid not in says("models", device)
    one.path.write_bytes(bytes(len(content(1))))
    exit_code = exit_code_of(["store", "verify", str(device)])
    assert exit_code == EXIT_FAILED


def test_damage_is_shown_and_is_a_failure(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with store_of(device) as store:
        broken = add(store, content(1))
    broken.path.write_bytes(bytes(len(content(1))))
    assert exit_code_of(["store", "verify", str(device)]) == EXIT_FAILED
    printed = capsys.readouterr()
    assert f"damaged: {broken.cid}: " in printed.out
    assert printed.err == f"murmuration: damaged files: 1; `murmuration fetch CID {device}` gets them again\n"
    assert exit_code_of(["store", "verify", str(device), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["damaged"] == []


@pytest.mark.parametrize(
    ("words", "code", "complaint"),
    [
        (["fetch", "QmfM2r8seH2GiRaC4esTjeraXEachRt8ZsSeGaWTPLyMoG"], EXIT_CONFIG, "version 0"),
        (["fetch", ABSENT], EXIT_FAILED, "not here, and no daemon"),
        (["store", "pin", ABSENT], EXIT_FAILED, "is not in the store"),
        (["store", "unpin", ABSENT], EXIT_FAILED, "is not in the store"),
        (["store", "pin", "x"], EXIT_CONFIG, "'x' is not a CID"),
        (["store", "gc", "--to", "-1"], EXIT_CONFIG, "-1"),
        (["provide", "/absent/file"], EXIT_CONFIG, "does not exist"),
        (["store", "nonsense"], EXIT_CONFIG, "nonsense"),
    ],
)
def test_what_is_wrong_is_one_line(device: Path, says: Says, words: list[str], code: int, complaint: str) -> None:
    folder = [device] if words[1:] != ["nonsense"] else []
    assert complaint in says(*words, *folder, code=code)


def test_an_output_that_cannot_be_written_is_one_line(device: Path, says: Says, tmp_path: Path) -> None:
    cid = says("provide", tmp_path / "model.bin", device).strip()
    assert "cannot write" in says("fetch", cid, device, "-o", tmp_path / "absent" / "out", code=EXIT_FAILED)


def test_a_damaged_file_is_not_handed_out(device: Path, says: Says, tmp_path: Path) -> None:
    cid = says("provide", tmp_path / "model.bin", device).strip()
    with store_of(device) as store:
        path = store.objects()[0].path
    path.write_bytes(bytes(len(content(1))))
    error = says("fetch", cid, device, "-o", tmp_path / "out", code=EXIT_FAILED)
    assert mentions(error, "chunk 0 … hash … no daemon")
    assert not (tmp_path / "out").exists()


def test_a_file_that_changes_while_it_is_copied_is_not_handed_out(tmp_path: Path) -> None:
    (tmp_path / "stored").write_bytes(b"other")
    fetched = FetchResult(
        cid="", path=str(tmp_path / "stored"), size_bytes=5, sha256=hashlib.sha256(b"bytes").hexdigest()
    )
    (tmp_path / "out").write_bytes(b"old")
    with pytest.raises(IntegrityError, match=r"has changed since"):
        copy_out(fetched, tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == b"old"


def test_what_the_store_finds_is_said(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with store_of(device) as store:
        cid = add(store, content(1), pinned="operator").cid
        store.objects()[0].path.unlink()
    assert exit_code_of(["models", str(device)]) == 0
    assert capsys.readouterr().err == f"damaged: {cid}: its file is missing\n"


def test_a_daemon_that_starts_or_stops_is_waited_for_by_the_operator(device: Path, says: Says) -> None:
    with only_one_daemon(device / "state" / "daemon.lock", "store.folder"):
        assert "another daemon runs here" in says("models", device, code=EXIT_CONFIG)


# Through a daemon ----------------------------------------------------------------------------------------------------


async def with_daemon(device: Path, work: Callable[[ContentStore, FakeNetwork], None]) -> None:
    """Run `work` in a thread while a daemon of `device` answers."""
    with store_of(device) as store, only_one_daemon(device / "state" / "daemon.lock", "store.folder"):
        network = FakeNetwork(store)
        settings = ControlSettings(socket=device / "control.sock")
        serve = partial(serve_control, owner_routes=content_routes(network, store))
        with trio.fail_after(GUARD_S):
            async with trio.open_nursery() as nursery:
                await nursery.start(serve, settings, a_status, DaemonMetrics())
                await trio.to_thread.run_sync(work, store, network)
                nursery.cancel_scope.cancel()


async def test_through_the_daemon_the_words_are_the_same(device: Path, says: Says, tmp_path: Path) -> None:
    def work(store: ContentStore, network: FakeNetwork) -> None:
        os.chdir(tmp_path)
        cid = says("provide", "model.bin", device).strip()
        (stored,) = store.objects()
        assert (stored.cid, stored.root.name) == (cid, "model.bin")
        assert cid in says("models", device)
        assert says("store", "pin", cid, device) == f"{cid}: pinned for operator, provided\n"
        assert says("store", "unpin", cid, device) == f"{cid}: not pinned\n"
        assert says("store", "verify", device) == "1 files, 4.0 kB, 0 damaged\n"
        sha256 = hashlib.sha256(content(1)).hexdigest()
        network.answer = FetchResult(cid=cid, path=str(stored.path), size_bytes=3996, sha256=sha256)
        assert says("fetch", cid, device, "-o", "out").strip() == "out"
        assert Path("out").read_bytes() == content(1)
        *told, last = map(json.loads, says("fetch", cid, device, "--json").splitlines())
        assert last["cid"] == cid
        assert all(line["type"] == "progress" for line in told)
        assert says("store", "gc", device, "--to", "0").startswith("removed 1 files")
        assert "not in the store" in says("store", "pin", cid, device, code=EXIT_FAILED)
        network.answer = IntegrityError("all of them lied")
        assert says("fetch", cid, device, code=EXIT_FAILED) == "murmuration: all of them lied\n"

    here = Path.cwd()
    try:
        await with_daemon(device, work)
    finally:
        os.chdir(here)


async def test_progress_arrives_while_the_daemon_works(device: Path) -> None:
    def work(store: ContentStore, network: FakeNetwork) -> None:
        network.progress = [CallProgress(done_bytes=10, total_bytes=20, providers=2)]
        told: list[CallProgress] = []

        class EnoughError(Exception):
            pass

        def stop(progress: CallProgress) -> None:
            if progress.total_bytes:
                told.append(progress)
                raise EnoughError

        with content_of(peer_file_in(device)) as access, pytest.raises(EnoughError):
            access.fetch(add(store, content(1)).cid, stop)
        assert told == network.progress

    await with_daemon(device, work)


def test_a_bar_obeys_no_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    for is_shown in (True, False):
        with progress_bar("fetching", is_shown=is_shown) as show:
            show(CallProgress(done_bytes=1, total_bytes=0, what="looking[bold]\x1b[2J"))
            show(CallProgress(done_bytes=1, total_bytes=2, providers=3))
        printed = capsys.readouterr()
        assert printed.out == ""
        assert "\x1b" not in printed.err


def test_a_row_shows_what_the_root_says(tmp_path: Path) -> None:
    with contextlib.closing(ContentStore(tmp_path / "content", max_bytes=1 << 20)) as store:
        row = row_of(add(store, content(1)), providers=2)
    assert isinstance(row, ModelRow)
    assert (row.kind, row.author, row.num_tensors, row.providers) == ("file", "", 0, 2)
