"""The HTTP client by which commands reach the daemon."""

import contextlib
import http.client
import socket
import struct
from collections.abc import Generator, Iterator
from pathlib import Path

from peer.errors import MurmurationError
from peer.system.socket_paths import short_path

TIMEOUT_S = 5.0  # for a GET
LONG_TIMEOUT_S = 60.0  # for a POST, which may need the disk, and between two lines of a streamed answer
MAX_ANSWER_BYTES = 4 * 1024**2
MAX_LINE_BYTES = 64 * 1024
_CREDENTIALS = struct.Struct("3i")  # pid, user, group; unix(7)


class NoAnswerError(MurmurationError):
    """No daemon answers at the socket."""


class NoDaemonError(NoAnswerError):
    """No daemon listens there."""

    socket: Path | None = None


class NotListeningError(NoDaemonError):
    """No daemon listens there, but the device is not stopped, because a process holds its lock."""


class OtherMachineError(NotListeningError):
    """That process runs on another machine with the same disk. A unix socket works only within one machine."""


class RequestRefusedError(MurmurationError):
    """The daemon rejected a request. The message is the daemon's."""


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        with short_path(self._path) as name:
            self.sock.connect(name)


def http_get(unix_socket: Path, path: str) -> bytes:
    """Return the body of `GET path`. Raises as `http_post` does."""
    with _answer(unix_socket, "GET", path, None, TIMEOUT_S) as answer:
        body = answer.read(MAX_ANSWER_BYTES + 1)
        _check(unix_socket, answer, body)
    return body


def http_post(unix_socket: Path, path: str, request: bytes) -> bytes:
    """Return the body of `POST path`. Raises `RequestRefusedError` with the daemon's message, or `NoAnswerError`."""
    with _answer(unix_socket, "POST", path, request, LONG_TIMEOUT_S) as answer:
        body = answer.read(MAX_ANSWER_BYTES + 1)
        _check(unix_socket, answer, body)
    return body


def http_stream(unix_socket: Path, path: str, request: bytes) -> Generator[bytes]:
    """Yield the lines of the answer to `POST path` as they arrive. Raises as `http_post` does."""
    with _answer(unix_socket, "POST", path, request, LONG_TIMEOUT_S) as answer:
        if answer.status != http.HTTPStatus.OK:
            _check(unix_socket, answer, answer.read(MAX_LINE_BYTES))
        while line := answer.readline(MAX_LINE_BYTES):
            yield line


def process_at(unix_socket: Path, pid: int) -> int:
    """Return `pid`, which the daemon reported, after checking that this process listens on the socket.

    Raises `NoAnswerError` otherwise, because a daemon in a container has another pid namespace.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(TIMEOUT_S)
        try:
            with short_path(unix_socket) as name:
                probe.connect(name)
            if not hasattr(socket, "SO_PEERCRED"):  # macOS, where containers are other machines
                return pid
            listener, *_ = _CREDENTIALS.unpack(
                probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            )
        except OSError as error:
            raise NoAnswerError(f"the daemon at {unix_socket} does not answer: {error.strerror or error}") from error
    if listener != pid:
        raise NoAnswerError("the daemon runs in a container, or elsewhere: run this command there, too")
    return pid


@contextlib.contextmanager
def _answer(
    unix_socket: Path, method: str, path: str, request: bytes | None, timeout_s: float
) -> Iterator[http.client.HTTPResponse]:
    connection = _UnixConnection(unix_socket, timeout_s)
    try:
        with contextlib.suppress(BrokenPipeError):  # a daemon that needs no body may have answered already
            connection.request(method, path, body=request)
        with connection.getresponse() as answer:
            yield answer
    except FileNotFoundError, ConnectionRefusedError:
        error = NoDaemonError(f"no daemon is running at {unix_socket}; start it with `murmuration run`")
        error.socket = unix_socket
        raise error from None
    except PermissionError:
        raise NoAnswerError(f"{unix_socket} belongs to another user; run the command as that user") from None
    except TimeoutError:
        raise NoAnswerError(f"the daemon at {unix_socket} did not answer within {timeout_s:g} s") from None
    except (OSError, http.client.HTTPException) as error:
        raise NoAnswerError(f"the daemon at {unix_socket} did not answer properly; see its log ({error!r})") from error
    finally:
        connection.close()


def _check(unix_socket: Path, answer: http.client.HTTPResponse, body: bytes) -> None:
    if answer.status in (http.HTTPStatus.CONFLICT, http.HTTPStatus.BAD_REQUEST):
        raise RequestRefusedError(body.decode(errors="replace").strip())
    if answer.status == http.HTTPStatus.NOT_FOUND:
        raise RequestRefusedError(
            f"the daemon at {unix_socket} does not know this command; does it run another version?"
        )
    if answer.status != http.HTTPStatus.OK or len(body) > MAX_ANSWER_BYTES:
        detail = f"it answered {answer.status} {answer.reason}, {len(body)} bytes"
        raise NoAnswerError(f"the daemon at {unix_socket} did not answer properly; see its log ({detail})")
