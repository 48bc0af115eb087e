"""Makes sure that a state folder has one daemon at a time, and belongs to one device and swarm."""

import contextlib
import fcntl
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from peer.core.messages import PeerId
from peer.errors import ConfigError, LockedError, UnavailableError
from peer.store.record import is_intact, with_check
from peer.system.atomic import atomic_write, plain_reason

FILE = "owner.json"
MAX_OWNER_BYTES = 4096
LOOK_S = 5.0  # the longest wait for commands that only look at a lock


class LockHolder(NamedTuple):
    """The process that holds a lock."""

    pid: str
    other_host: str  # "": this machine, or an unknown one


@contextlib.contextmanager
def only_one_daemon(path: Path, setting: str) -> Iterator[None]:
    """Hold an exclusive lock on `path`, and write pid and host into it. The kernel releases it if the process dies.

    Raises `LockedError`, naming `setting`, if another daemon holds it. The file is never removed, because two
    processes could then lock two different files of the same name.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise UnavailableError(f"{setting}: cannot write {path}: {plain_reason(error)}") from error
    try:
        _lock(descriptor, path, setting)
        yield
    finally:
        os.close(descriptor)


def lock_holder(path: Path) -> LockHolder | None:
    """Return the process that holds the lock `path`, or None. This writes nothing, and prevents no daemon's start."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        if not _takes(file.fileno(), fcntl.LOCK_SH):
            return _holder_in(file.fileno())
    return None


def _takes(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _holder_in(descriptor: int) -> LockHolder:
    pid, _, host = os.pread(descriptor, 512, 0).decode(errors="replace").strip().partition("\n")
    return LockHolder(pid.strip() or "unknown", "" if host == socket.gethostname() else host)


def _lock(descriptor: int, path: Path, setting: str) -> None:
    try:
        deadline = time.monotonic() + LOOK_S
        while not _takes(descriptor, fcntl.LOCK_EX):
            if not _takes(descriptor, fcntl.LOCK_SH) or time.monotonic() > deadline:
                raise LockedError(setting, path, *_holder_in(descriptor))
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # only `lock_holder` shares the lock
            time.sleep(0.01)
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n{socket.gethostname()}\n".encode(), 0)
        with contextlib.suppress(OSError):
            os.fsync(descriptor)  # so that other machines can read it
    except OSError as error:
        raise UnavailableError(f"{setting}: {path} cannot be locked: {plain_reason(error)}") from error


class Owner(msgspec.Struct, frozen=True, kw_only=True):
    """The swarm and the device that first used a state folder.

    Its models, documents and counters would be meaningless in another swarm, or would look forged there.
    """

    swarm: str  # its id in hex
    name: str  # of the swarm, for people
    peer: PeerId
    check: str = ""


def claim(folder: Path, owner: Owner) -> None:
    """Record the `owner` of `folder`. A folder of an older version has none, so it belongs to its first user.

    Raises `ConfigError` if it has another owner, and `StoreError` if the disk fails.
    """
    noted = owner_of(folder)
    if noted is None:
        atomic_write(folder / FILE, msgspec.json.format(msgspec.json.encode(with_check(owner))) + b"\n")
    elif noted.swarm != owner.swarm:
        raise ConfigError(
            f"store.folder: {folder} belongs to the swarm {noted.name!r} ({noted.swarm[:16]}), and swarm.toml "
            f"describes {owner.name!r} ({owner.swarm[:16]}); undo the change of swarm.toml, "
            "or name a new folder in peer.toml"
        )
    elif noted.peer != owner.peer:
        raise ConfigError(
            f"store.folder: {folder} belongs to the device {noted.peer}, and this one is {owner.peer}; name a new "
            f"folder in peer.toml, or delete {folder / FILE} if this device takes the place of that one"
        )


def release(folder: Path) -> None:
    """Forget the owner of `folder`, because its device gets a new key."""
    (folder / FILE).unlink(missing_ok=True)


def owner_of(folder: Path) -> Owner | None:
    """Return the recorded owner, or None if the file is missing or damaged."""
    try:
        with (folder / FILE).open("rb") as file:
            noted = msgspec.json.decode(file.read(MAX_OWNER_BYTES), type=Owner)
    except OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return msgspec.structs.replace(noted, check="") if is_intact(noted) else None
