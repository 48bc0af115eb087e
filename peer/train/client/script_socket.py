"""The socket by which a script reaches its daemon. Imports no torch.

Launchers such as `srun` pass on the environment, but no descriptors. So a variable has the socket's path.
The script may use that path hours later, so it is in the state folder: a logout may empty /dev/shm and $TMPDIR.
"""

import contextlib
import os
import shutil
import socket
import tempfile
from pathlib import Path

from peer.errors import TrainerError
from peer.system.socket_paths import short_path

SOCKET_VARIABLE = "MURMURATION_TRAINER"
ALL_CORES_VARIABLE = "MURMURATION_ALL_CORES"  # set if the site has not limited the threads of its script


class ScriptSocket:
    """Listens for one start of a script, in a new folder that only this user can open. Raises `OSError`.

    That folder is inside the first of `parents` that takes a socket, or else among the temporary files.
    """

    def __init__(self, *parents: Path) -> None:
        for parent in parents:
            with contextlib.suppress(OSError):  # its disk is full, or its file system has no sockets
                parent.mkdir(mode=0o700, exist_ok=True)
                self._listen_in(parent)
                return
        self._listen_in(None)

    def _listen_in(self, parent: Path | None) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="murmuration-script-", dir=parent), "socket").absolute()
        self.listener = socket.socket(socket.AF_UNIX)
        try:
            with short_path(self.path) as name:
                self.listener.bind(name)
            self.path.chmod(0o600)
            self.listener.listen(0)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self.listener.close()
        shutil.rmtree(self.path.parent, ignore_errors=True)


def take_socket_path() -> str:
    """Return the path that a daemon has given this script, or "". Later child processes do not get it."""
    return os.environ.pop(SOCKET_VARIABLE, "")


def connect_to_daemon(path: str) -> socket.socket:
    """Return a script's connection. Raises `TrainerError`."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        with short_path(Path(path)) as name:
            connection.connect(name)
    except OSError as error:
        connection.close()
        raise TrainerError(
            f"the script cannot reach its daemon at {path} ({error.strerror}); only one process may join, or several"
            " after torch.distributed.init_process_group, and rank 0 must run on the daemon's machine"
        ) from error
    return connection
