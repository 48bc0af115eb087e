"""Opens the sockets on which the daemon serves HTTP."""

import contextlib
import errno
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

from peer.config.addresses import parse_loopback
from peer.errors import ConfigError, UnavailableError
from peer.store.ownership import only_one_daemon
from peer.system.atomic import plain_reason
from peer.system.socket_paths import short_path

BACKLOG = 16


@contextlib.contextmanager
def listening_unix_socket(path: Path) -> Iterator[socket.socket]:
    """Listen on a unix socket with mode 0600, and remove it afterwards.

    A killed daemon leaves its socket file behind. So a lock file beside it shows whether a daemon runs, and the holder
    of the lock may replace the old socket. Raises `ConfigError` if the path is in use or not writable.
    """
    with only_one_daemon(path.with_name(path.name + ".lock"), "control.socket"), _bound(path) as listener:
        try:
            yield listener
        finally:
            path.unlink(missing_ok=True)


@contextlib.contextmanager
def _bound(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        try:
            _remove_stale(path)
            with short_path(path) as name:
                listener.bind(name)
            path.chmod(0o600)  # before `listen`, so that the umask never lets another user connect
            listener.listen(BACKLOG)
        except OSError as error:
            raise UnavailableError(f"control.socket: {path}: {plain_reason(error)}") from error
        yield listener


def _remove_stale(path: Path) -> None:
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise ConfigError(f"control.socket: {path} exists and is not a socket; move it away or name another path")
    path.unlink()


def listening_loopback_socket(address: str) -> socket.socket:
    """Listen on loopback TCP at `host:port` (port 0: a free one). Raises `UnavailableError` naming `control.http`."""
    return listening_tcp_socket(parse_loopback(address), "control.http")


def listening_tcp_socket(address: tuple[str, int], setting: str) -> socket.socket:
    """Listen on TCP at a host and port. Raises `UnavailableError` naming the setting."""
    host, port = address
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, port))
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        reason = "port in use" if error.errno == errno.EADDRINUSE else error.strerror
        raise UnavailableError(
            f'{setting}: cannot listen on {host}:{port}: {reason}; write another port, or "{host}:0" for a free one'
        ) from error
    return listener
