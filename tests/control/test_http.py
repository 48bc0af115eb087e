"""The daemon's HTTP servers and their sockets."""

import json
import os
import socket
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio

from peer.config.addresses import parse_loopback
from peer.config.peer_file import ControlSettings
from peer.control.client import NoAnswerError, http_get, process_at
from peer.control.server import ControlAddress, serve_control
from peer.control.sockets import listening_loopback_socket, listening_unix_socket
from peer.errors import ConfigError
from peer.status.device import SavedStatus, SharedStatus, Status, TrainerStatus
from peer.status.prometheus import DaemonMetrics
from peer.status.waiting import Wait
from peer.system.socket_paths import short_path
from tests.control.a_status import a_status

GUARD_S = 10


@pytest.fixture
async def address(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[ControlAddress]:
    metrics = DaemonMetrics()
    metrics.watch(a_status)
    settings = ControlSettings(socket=tmp_path / "control.sock", http="127.0.0.1:0")
    with trio.fail_after(GUARD_S):
        yield await nursery.start(serve_control, settings, a_status, metrics)


async def raw(http: str, request: str) -> bytes:
    """Send bytes as they are and return all that comes back."""
    host, port = http.rsplit(":", 1)
    async with await trio.open_tcp_stream(host.strip("[]"), int(port)) as stream:
        await stream.send_all(request.encode("latin-1"))
        return b"".join([chunk async for chunk in stream])


def get(path: str, *headers: str) -> str:
    return "\r\n".join([f"GET {path} HTTP/1.1", *headers, "Connection: close", "", ""])


async def test_status_over_the_unix_socket(address: ControlAddress) -> None:
    body = await trio.to_thread.run_sync(http_get, address.unix_socket, "/status")
    assert msgspec.json.decode(body, type=Status) == a_status()
    assert json.loads(body)["schema"] == 1


async def test_metrics_and_health_over_loopback(address: ControlAddress) -> None:
    head, _, body = (await raw(address.http, get("/metrics", "Host: localhost"))).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200")
    assert b"content-type: text/plain; version=0.0.4" in head
    assert b"murmuration_rounds_total 7.0" in body
    assert b"server:" not in head
    assert b"access-control" not in head
    assert b'"round":7' in await raw(address.http, get("/status", "Host: localhost"))
    assert (await raw(address.http, get("/other", "Host: localhost"))).startswith(b"HTTP/1.1 404")
    post = get("/status", "Host: localhost", "Content-Length: 0").replace("GET", "POST")
    assert (await raw(address.http, post)).startswith(b"HTTP/1.1 405")


async def test_a_prometheus_elsewhere_gets_the_metrics_and_nothing_else(tmp_path: Path, nursery: trio.Nursery) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    metrics = DaemonMetrics()
    metrics.watch(a_status)
    settings = ControlSettings(socket=tmp_path / "control.sock")
    with trio.fail_after(GUARD_S):
        await nursery.start(partial(serve_control, metrics_at=address), settings, a_status, metrics)
        assert b"murmuration_rounds_total 7.0" in await raw(address, get("/metrics", "Host: device-7:9465"))
        assert (await raw(address, get("/readyz", "Host: 10.1.2.3:9465"))).startswith(b"HTTP/1.1 200")
        assert (await raw(address, get("/status", "Host: device-7:9465"))).startswith(b"HTTP/1.1 404")


@pytest.mark.parametrize(
    ("changes", "answer"),
    [
        ({}, "ready"),
        ({"state": "done"}, "ready"),
        ({"state": "relay"}, "ready"),
        ({"state": "waiting", "wait_reason": Wait.MEMBERS}, "ready"),
        ({"state": "starting", "wait_reason": Wait.PAUSE, "held_back": True}, "ready"),
        ({"state": "starting"}, "it is starting"),
        ({"state": "relay", "wait_reason": Wait.CONSENT}, "its owner has not agreed to the swarm's code"),
        ({"state": "waiting", "wait_reason": Wait.CORRECTION, "waiting_for": "'Smith'"}, "its data is unusable"),
        ({"state": "waiting", "wait_reason": Wait.DISK}, "it cannot write to its disk"),
        ({"saved": SavedStatus(error="full")}, "it cannot write to its disk"),
        ({"state": "waiting", "wait_reason": Wait.KEY_IN_USE}, "its key is in use on another device"),
        ({"trainer": TrainerStatus(failures=2)}, "its trainer fails"),
        ({"shared": SharedStatus(refused_by={"banned": 2}), "num_links": 0}, "the members reject it"),
    ],
)
async def test_readiness_fails_if_the_device_cannot_work(tmp_path: Path, nursery, changes, answer) -> None:
    settings = ControlSettings(socket=tmp_path / "control.sock", http="127.0.0.1:0")
    address = await nursery.start(serve_control, settings, partial(a_status, **changes), DaemonMetrics())
    got = await raw(address.http, get("/readyz", "Host: localhost"))
    assert got.startswith(b"HTTP/1.1 200" if answer == "ready" else b"HTTP/1.1 503")
    assert got.endswith(f"{answer}\n".encode())


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "LOCALHOST:1234", "127.0.0.1:80", "[::1]", "[::1]:80"])
async def test_loopback_names_are_answered(address: ControlAddress, host: str) -> None:
    assert (await raw(address.http, get("/healthz", f"Host: {host}"))).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:80", "127.0.0.1.evil.example", "0.0.0.0", "", "localhost:x", "127.0.0.1:"]
)
async def test_a_name_made_to_point_here_is_refused(address: ControlAddress, host: str) -> None:
    answer = await raw(address.http, get("/status", f"Host: {host}"))
    assert answer.startswith((b"HTTP/1.1 403", b"HTTP/1.1 400"))
    assert b"digits" not in answer


async def test_garbage_and_silence_do_not_stop_it(address: ControlAddress) -> None:
    assert b"digits" not in await raw(address.http, "\x00\xff garbage\r\n\r\n")
    host, port = address.http.rsplit(":", 1)
    silent = [await trio.open_tcp_stream(host, int(port)) for _ in range(20)]
    assert (await raw(address.http, get("/healthz", "Host: localhost"))).startswith(b"HTTP/1.1 200")
    for stream in silent:
        await stream.aclose()


async def test_http_is_off_by_default_and_stopping_leaves_nothing(tmp_path: Path, nursery: trio.Nursery) -> None:
    settings = ControlSettings(socket=tmp_path / "control.sock")
    with trio.fail_after(GUARD_S):
        async with trio.open_nursery() as inner:
            address = await inner.start(serve_control, settings, a_status, DaemonMetrics())
            assert address == ControlAddress(tmp_path / "control.sock", "")
            assert await trio.to_thread.run_sync(http_get, address.unix_socket, "/healthz") == b"gathering\n"
            inner.cancel_scope.cancel()
    assert not settings.socket.exists()
    with pytest.raises(NoAnswerError, match="no daemon is running at"):
        http_get(settings.socket, "/healthz")


async def test_a_port_in_use_is_a_config_error_and_frees_the_socket(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        settings = ControlSettings(socket=tmp_path / "s", http=f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(ConfigError, match=r"^control\.http: cannot listen"):
            await serve_control(settings, a_status, DaemonMetrics())
    assert not (tmp_path / "s").exists()


@pytest.mark.address("::1")
async def test_ipv6_loopback(tmp_path: Path, nursery: trio.Nursery) -> None:
    settings = ControlSettings(socket=tmp_path / "s", http="[::1]:0")
    address = await nursery.start(serve_control, settings, a_status, DaemonMetrics())
    assert address.http.startswith("[::1]:")
    assert (await raw(address.http, get("/healthz", "Host: [::1]"))).startswith(b"HTTP/1.1 200")


def answering(path: Path, answer: bytes) -> Callable[[], None]:
    """Listen at `path`; the returned function answers one client with these bytes."""
    listener = socket.socket(socket.AF_UNIX)
    with short_path(path) as name:
        listener.bind(name)
    listener.listen()

    def answer_one() -> None:
        with listener, listener.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(answer)

    return answer_one


@pytest.mark.parametrize(
    ("answer", "line"),
    [
        (b"", "did not answer properly"),
        (b"garbage\r\n\r\n", "did not answer properly"),
        (b"HTTP/1.1 500 No\r\nContent-Length: 1\r\n\r\nx", "answered 500 No, 1 bytes"),
        (b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * (4 * 1024**2 + 1), "answered 200 OK, 4194305 bytes"),
    ],
)
async def test_the_client_says_what_is_wrong_with_an_answer(
    tmp_path: Path, nursery: trio.Nursery, answer: bytes, line: str
) -> None:
    nursery.start_soon(trio.to_thread.run_sync, answering(tmp_path / "s", answer))
    with pytest.raises(NoAnswerError, match=line):
        await trio.to_thread.run_sync(http_get, tmp_path / "s", "/status")


def test_the_client_does_not_wait_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.control.client.TIMEOUT_S", 0.05)
    with socket.socket(socket.AF_UNIX) as mute, short_path(tmp_path / "s") as name:
        mute.bind(name)
        mute.listen()
        with pytest.raises(NoAnswerError, match=r"did not answer within 0\.05 s"):
            http_get(tmp_path / "s", "/status")


def connects(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client, short_path(path) as name:
        try:
            client.connect(name)
        except OSError:
            return False
        return True


def test_only_the_owner_may_connect_and_nothing_stays(tmp_path: Path) -> None:
    path = tmp_path / "run" / "control.sock"
    before = os.umask(0)
    try:
        with listening_unix_socket(path):
            assert path.stat().st_mode & 0o777 == 0o600
            assert connects(path)
    finally:
        os.umask(before)
    assert not path.exists()


@pytest.mark.skipif(not hasattr(socket, "SO_PEERCRED"), reason="only Linux has pid namespaces")
def test_a_process_that_only_has_the_daemons_number_is_not_taken_for_it(tmp_path: Path) -> None:
    """In a container, the daemon is process 1 or so: on the host, that is another one."""
    with listening_unix_socket(tmp_path / "control.sock"):
        assert process_at(tmp_path / "control.sock", os.getpid()) == os.getpid()
        with pytest.raises(NoAnswerError, match="container"):
            process_at(tmp_path / "control.sock", 1)
    with pytest.raises(NoAnswerError, match="does not answer"):
        process_at(tmp_path / "control.sock", 1)


def test_the_socket_of_a_dead_daemon_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "control.sock"
    with socket.socket(socket.AF_UNIX) as dead, short_path(path) as name:
        dead.bind(name)
    assert path.is_socket()
    with listening_unix_socket(path):
        assert connects(path)


def test_a_living_daemon_is_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "control.sock"
    with listening_unix_socket(path):
        with pytest.raises(ConfigError) as caught, listening_unix_socket(path):
            pass
        assert str(caught.value).startswith(f"control.socket: another daemon runs here (pid {os.getpid()}, ")
        assert connects(path)
    with listening_unix_socket(path):  # gone: free again
        pass


def test_what_is_no_socket_is_not_removed(tmp_path: Path) -> None:
    path = tmp_path / "precious"
    path.write_text("data")
    with pytest.raises(ConfigError, match=r"not a socket"), listening_unix_socket(path):
        pass
    assert path.read_text() == "data"


async def test_daemon_in_a_deep_folder_answers(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep = tmp_path / ("ä" * 100)
    deep.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(deep))
    path = deep / "control.sock"
    await nursery.start(serve_control, ControlSettings(socket=path), a_status, DaemonMetrics())
    assert await trio.to_thread.run_sync(http_get, path, "/healthz") == b"gathering\n"
    assert process_at(path, os.getpid()) == os.getpid()
    assert sorted(file.name for file in deep.iterdir()) == ["control.sock", "control.sock.lock"]


def test_file_name_that_the_kernel_would_cut_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / ("x" * 108)
    with pytest.raises(ConfigError, match=r"^control\.socket: .*too long"), listening_unix_socket(path):
        pass


def test_a_folder_without_rights_is_a_config_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"^control\.socket: "), listening_unix_socket(tmp_path / "file" / "s"):
        pass


def test_a_port_in_use_is_named() -> None:
    with listening_loopback_socket("127.0.0.1:0") as first:
        port = first.getsockname()[1]
        with pytest.raises(ConfigError) as caught:
            listening_loopback_socket(f"127.0.0.1:{port}")
    assert str(caught.value).startswith(f"control.http: cannot listen on 127.0.0.1:{port}: port in use; ")
    with listening_loopback_socket(f"localhost:{port}"):  # free again at once
        pass


@pytest.mark.parametrize(
    ("address", "parsed"),
    [
        ("127.0.0.1:0", ("127.0.0.1", 0)),
        ("127.1.2.3:65535", ("127.1.2.3", 65535)),
        ("localhost:80", ("127.0.0.1", 80)),
        ("[::1]:80", ("::1", 80)),
    ],
)
def test_loopback_addresses(address: str, parsed: tuple[str, int]) -> None:
    assert parse_loopback(address) == parsed


@pytest.mark.parametrize(
    "address",
    ["", ":", "80", "127.0.0.1", "127.0.0.1:", "127.0.0.1:65536", "127.0.0.1:-1", "127.0.0.1:٣", "0.0.0.0:80", ":80"],
)
def test_what_has_no_port_or_no_host_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match=r"; write e\.g\. "):
        parse_loopback(address)


@pytest.mark.parametrize(
    "address", ["192.168.0.1:80", "[::]:80", "example.org:80", "localhost.evil:80", "::ffff:1.2.3.4:80", "127.1:80"]
)
def test_what_others_can_reach_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match="is not on loopback"):
        parse_loopback(address)
