"""Remembers the call that has made a device, so that a notebook's cell can run twice."""

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path

from peer.cli.init import SWARM_FILE
from peer.cli.terminal import peer_file_in
from peer.system.atomic import atomic_write

FILE = "python-call"  # in the state folder
COPIED = ("--task", "--test", "--start")  # the swarm has a copy of these files, so their content counts
PLACES = ("--data", "--from", "--flower", "--model")


class SetupCall:
    """A call that sets up the device in `folder` with these options, such as "--data=north.csv"."""

    def __init__(self, folder: Path, options: Iterable[str]) -> None:
        self._folder = folder
        self._digest = hashlib.sha256(b"\0".join(sorted(map(_meaning_of, options)))).hexdigest().encode()

    @property
    def has_device(self) -> bool:
        return (self._folder / SWARM_FILE).exists()

    @property
    def is_repeated(self) -> bool:
        return self.has_device and self._path.exists() and self._path.read_bytes() == self._digest

    def save(self) -> None:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        atomic_write(self._path, self._digest)

    @property
    def _path(self) -> Path:
        return peer_file_in(self._folder).store.folder / FILE


def _meaning_of(option: str) -> bytes:
    name, _, value = option.partition("=")
    if name in COPIED and (path := Path(value).expanduser()).is_file():
        return name.encode() + hashlib.sha256(path.read_bytes()).digest()
    return os.fsencode(f"{name}={Path(value).expanduser().resolve()}" if name in PLACES else option)
