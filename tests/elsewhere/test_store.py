"""Files where the system has fewer calls than Linux: macOS, and file systems that refuse some."""

import errno
import fcntl
import os
from contextlib import closing
from pathlib import Path

import pytest

from peer.errors import ConfigError, StoreError
from peer.store.content import ContentStore
from peer.store.ownership import only_one_daemon
from peer.system.atomic import Disk, atomic_write
from tests.store.content_files import CHUNK, GENEROUS, block_of, content, receive

DATA = content(1)


def begin_and_go_on(folder: Path) -> None:
    """Receive a file in two runs."""
    with closing(ContentStore(folder, max_bytes=GENEROUS)) as store, store.begin(block_of(DATA)) as incoming:
        incoming.write(2, DATA[2 * CHUNK : 3 * CHUNK])
    with closing(ContentStore(folder, max_bytes=GENEROUS)) as store, store.begin(block_of(DATA)) as incoming:
        assert incoming.missing() == [0, 1, 3]
        receive(incoming, DATA)
        assert incoming.commit().path.read_bytes() == DATA


@pytest.mark.usefixtures("not_linux")
def test_a_file_is_received_in_two_runs(tmp_path: Path) -> None:
    assert not hasattr(os, "posix_fallocate")
    begin_and_go_on(tmp_path / "store")


@pytest.mark.usefixtures("not_linux")
def test_a_file_for_which_there_is_no_room_is_refused_beforehand(tmp_path: Path) -> None:
    with (tmp_path / "file").open("wb") as file:
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            Disk().allocate(file.fileno(), 1 << 62)
        Disk().allocate(file.fileno(), 5000)
    assert (tmp_path / "file").read_bytes() == bytes(5000)


def test_a_file_system_that_reserves_no_room_and_tells_no_holes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: int) -> None:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    seek = os.lseek
    monkeypatch.setattr(os, "posix_fallocate", refuse)
    monkeypatch.setattr(os, "lseek", lambda fd, at, how: refuse() if how == os.SEEK_DATA else seek(fd, at, how))
    begin_and_go_on(tmp_path / "store")


def test_a_full_disk_is_no_reason_to_go_on_without_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    with (
        closing(ContentStore(tmp_path / "store", max_bytes=GENEROUS)) as store,
        pytest.raises(StoreError, match="the disk is full"),
    ):
        store.begin(block_of(DATA))


@pytest.mark.parametrize("is_known", [True, False], ids=["macOS", "macOS, a network disk"])
def test_the_cache_of_the_disk_is_written_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_known: bool) -> None:
    full_sync, calls = 51, []

    def control(fd: int, command: int) -> int:
        calls.append(command)
        if not is_known:
            raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
        return 0

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", full_sync, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    atomic_write(tmp_path / "file", b"content")
    once = [full_sync] if is_known else [full_sync, "fsync"]
    assert calls == once * 2, "the file, then its folder"


@pytest.mark.usefixtures("not_linux")
def test_one_daemon_at_a_time(tmp_path: Path) -> None:
    with (
        only_one_daemon(tmp_path / "lock", "store.folder"),
        pytest.raises(ConfigError, match=f"another daemon runs here .pid {os.getpid()}"),
        only_one_daemon(tmp_path / "lock", "store.folder"),
    ):
        pass
