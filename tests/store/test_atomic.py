"""Files and folders are replaced whole or not at all."""

import contextlib
import errno
import hashlib
import os
import resource
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from peer.errors import StoreError
from peer.system.atomic import Disk, HashingWriter, atomic_path, atomic_write, is_temporary
from tests.store.power import FailingPower, FullDisk, names

OLD = b"old " * 100
NEW = b"the new content " * 100


@pytest.fixture
def target(tmp_path: Path) -> Path:
    path = tmp_path / "state.json"
    atomic_write(path, OLD)
    return path


def test_returns_what_reached_the_disk_and_only_the_owner_may_read_it(tmp_path: Path) -> None:
    written = atomic_write(tmp_path / "a", NEW)
    assert (tmp_path / "a").read_bytes() == NEW
    assert written.size_bytes == len(NEW)
    assert written.sha256 == hashlib.sha256(NEW).digest()
    assert stat.S_IMODE((tmp_path / "a").stat().st_mode) == 0o600


def test_a_writer_may_write_in_pieces_of_any_buffer(tmp_path: Path) -> None:
    def write(sink: HashingWriter) -> None:
        sink.write(b"one ")
        sink.write(memoryview(bytearray(b"two")))

    written = atomic_write(tmp_path / "a", write)
    assert (tmp_path / "a").read_bytes() == b"one two"
    assert written.sha256 == hashlib.sha256(b"one two").digest()


def test_power_may_fail_after_any_call(target: Path) -> None:
    disk = FailingPower(target.parent)
    disk.fsync_folder(target.parent)
    disk._durable_bytes[target.stat().st_ino] = OLD
    atomic_write(target, NEW, disk=disk)
    for found in disk.strict[1:] + disk.eager[1:]:
        assert found["state.json"] in (OLD, NEW)
    assert disk.strict[-1] == {"state.json": NEW}, "durable once atomic_write has returned"


@pytest.mark.parametrize("call", ["create", "write", "fsync", "close", "replace"])
def test_a_refused_call_leaves_the_old_file_and_no_temporary_one(target: Path, call: str) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EIO, "broken")

    disk = Disk()
    setattr(disk, call, refuse)
    with pytest.raises(StoreError, match=rf"{target}: the disk reports an input/output error"):
        atomic_write(target, NEW, disk=disk)
    assert target.read_bytes() == OLD
    assert names(target.parent) == [target.name]


def test_a_refused_fsync_of_the_folder_is_reported(target: Path) -> None:
    class NoFolderSync(Disk):
        def fsync_folder(self, folder: Path) -> None:
            raise OSError(errno.EIO, "broken")

    with pytest.raises(StoreError):
        atomic_write(target, NEW, disk=NoFolderSync())
    assert target.read_bytes() == NEW, "whole, but nobody may rely on it"


@pytest.mark.parametrize(("error", "reason"), [(errno.ENOSPC, "the disk is full"), (errno.EDQUOT, "quota")])
def test_a_full_disk_is_named(target: Path, error: int, reason: str) -> None:
    with pytest.raises(StoreError, match=reason):
        atomic_write(target, NEW, disk=FullDisk(700, error))
    assert target.read_bytes() == OLD
    assert names(target.parent) == [target.name]


def test_an_exception_of_the_writer_comes_through(target: Path) -> None:
    def write(sink: HashingWriter) -> None:
        sink.write(b"half")
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        atomic_write(target, write)
    assert target.read_bytes() == OLD
    assert names(target.parent) == [target.name]


def test_a_missing_folder_is_one_plain_line(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match=r"cannot write .*/absent/a: No such file"):
        atomic_write(tmp_path / "absent" / "a", NEW)


KILLED = """
import os, signal, sys
from pathlib import Path
from peer.system.atomic import Disk, atomic_write

calls = int(sys.argv[2])
class Killed(Disk):
    def __getattribute__(self, name):
        global calls
        calls -= 1
        if calls < 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().__getattribute__(name)
    def write(self, fd, data):
        return Disk.write(self, fd, data[:900])

atomic_write(Path(sys.argv[1]), b"the new content " * 100, disk=Killed())
"""


def test_kill_9_at_every_step(target: Path) -> None:
    codes = []
    for calls in range(8):
        child = subprocess.run([sys.executable, "-c", KILLED, str(target), str(calls)], check=False)
        codes.append(child.returncode)
        assert target.read_bytes() in (OLD, NEW)
        assert all(is_temporary(name) or name == target.name for name in names(target.parent))
    assert codes[0] == -signal.SIGKILL, "killed before the first call"
    assert codes[-1] == 0, "and finally not at all"
    assert target.read_bytes() == NEW


@contextlib.contextmanager
def file_size_limit(size_bytes: int) -> Iterator[None]:
    """Hold for as short as possible: the limit is the whole process', also for a log that pytest writes into."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_the_system_really_refuses(tmp_path: Path) -> None:
    with file_size_limit(1000):
        atomic_write(tmp_path / "small", b"x" * 1000)
        with pytest.raises(StoreError, match="larger than this process"):
            atomic_write(tmp_path / "large", b"x" * 1001)
    assert names(tmp_path) == ["small"]


def test_a_really_full_disk(small_disk: Path) -> None:
    atomic_write(small_disk / "state", OLD)
    with pytest.raises(StoreError, match="the disk is full"):
        atomic_write(small_disk / "state", b"x" * (2 << 20))
    assert (small_disk / "state").read_bytes() == OLD
    assert names(small_disk) == ["state"]
    atomic_write(small_disk / "state", NEW)


# Folders and files of an export: there and complete, or not there.


def write(target: Path, text: str, *, replaces: bool = False) -> None:
    with atomic_path(target, replaces=replaces) as path:
        path.mkdir()
        (path / "model").write_text(text)


def killed_while_writing(target: Path, *, replaces: bool = False) -> None:
    child = os.fork()
    if not child:
        with atomic_path(target, replaces=replaces) as path:
            path.mkdir()
            (path / "model").write_text("half")
            os.kill(os.getpid(), signal.SIGKILL)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL


def test_a_killed_writer_leaves_nothing_half_written(tmp_path: Path) -> None:
    target = tmp_path / "out"
    killed_while_writing(target)
    assert not target.exists()
    write(target, "whole")
    assert (target / "model").read_text() == "whole"
    killed_while_writing(target, replaces=True)
    assert (target / "model").read_text() == "whole"
    write(target, "new", replaces=True)
    assert [path.name for path in tmp_path.iterdir()] == ["out"], "what the killed ones left is gone, too"
    assert (target / "model").read_text() == "new"


def test_an_error_changes_nothing(tmp_path: Path) -> None:
    target = tmp_path / "out"
    write(target, "old")
    with pytest.raises(KeyError), atomic_path(target, replaces=True) as path:
        path.mkdir(parents=bool({}["the team's code may raise anything"]))
    assert [(path.name, (path / "model").read_text()) for path in tmp_path.iterdir()] == [("out", "old")]


def test_what_is_there_is_replaced_only_when_told(tmp_path: Path) -> None:
    file = tmp_path / "model.pt"
    file.write_text("old")
    with pytest.raises(StoreError, match="exists already"), atomic_path(file):
        raise AssertionError("nothing is written")
    with atomic_path(file, replaces=True) as path:
        path.write_text("new")
    assert file.read_text() == "new"
    (tmp_path / "empty").mkdir()
    write(tmp_path / "empty", "an empty folder is nothing")


def test_two_writers_of_one_target(tmp_path: Path) -> None:
    with atomic_path(tmp_path / "out") as path:
        path.mkdir()
        with pytest.raises(StoreError, match="another process is writing"), atomic_path(tmp_path / "out"):
            raise AssertionError("one at a time")
    assert (tmp_path / "out").is_dir()


def test_a_replacement_that_was_killed_between_two_steps_is_taken_back(tmp_path: Path) -> None:
    """A folder cannot be replaced at once: the old one is moved away for a moment."""
    workshop = tmp_path / ".out.murmuration-tmp"
    (workshop / "replaced").mkdir(parents=True)
    (workshop / "replaced" / "model").write_text("old")
    with pytest.raises(StoreError, match="exists already"):
        write(tmp_path / "out", "new")
    assert (tmp_path / "out" / "model").read_text() == "old"


@pytest.mark.parametrize(("free_bytes", "num_threads"), [(1 << 40, 1), (1 << 20, 0)])
def test_a_thread_frees_a_large_file_unless_the_disk_needs_its_room(tmp_path, monkeypatch, free_bytes, num_threads):
    started = []
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free_bytes))
    monkeypatch.setattr("threading.Thread.start", lambda thread: started.append(thread.run()))
    (tmp_path / "large").write_bytes(bytes(2 << 20))
    Disk().unlink(tmp_path / "large")
    assert not list(tmp_path.iterdir())
    assert len(started) == num_threads
