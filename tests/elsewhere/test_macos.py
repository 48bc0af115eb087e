"""Rules of macOS that Linux lacks."""

import errno
import os
import resource
import socket
import sys

import pytest
import trio

from peer.net.nat import port_mapping, punch_attempt
from peer.net.stack.tcp import open_socket
from peer.system.platforms import peak_memory_bytes

CLOSED = b"\x07"  # the first byte of Linux's tcp_info is the state


@pytest.fixture
def closed_sockets_take_no_options(monkeypatch):
    """Let `setsockopt` fail once a connection was refused or reset (xnu, bsd/kern/uipc_socket.c, `sosetoptlock`)."""
    if not hasattr(socket, "TCP_INFO"):
        return
    set_option = socket.socket.setsockopt

    def strict(sock, *option):
        is_used = sock.family == socket.AF_INET and sock.getsockname()[1] != 0
        if is_used and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == CLOSED:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return set_option(sock, *option)

    monkeypatch.setattr(socket.socket, "setsockopt", strict)


@pytest.mark.usefixtures("closed_sockets_take_no_options")
async def test_a_refused_punch_is_only_a_failed_attempt():
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        assert await punch_attempt._connect(socket.AF_INET, deaf.getsockname(), ("127.0.0.1", 0)) is None


@pytest.mark.usefixtures("closed_sockets_take_no_options")
async def test_a_punched_connection_may_be_reset_at_once():
    with socket.create_server(("127.0.0.1", 0)) as server, open_socket(socket.AF_INET, is_shared=False) as sock:
        await sock.connect(server.getsockname())
        stream = trio.SocketStream(sock)
        server.close()  # resets the connection that it has not accepted
        await trio.lowlevel.wait_readable(sock)
        await punch_attempt.PunchedConnection(stream, is_initiator=True).close()


def test_the_gateway_is_found_without_proc(tmp_path, monkeypatch):
    printed = "   route to: default\ndestination: default\n    gateway: 192.168.1.1\n  interface: en0"
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(port_mapping, "ROUTE_COMMAND", ("echo", printed))
    assert port_mapping.default_gateway(tmp_path / "missing") == "192.168.1.1"
    monkeypatch.setattr(port_mapping, "ROUTE_COMMAND", ("echo", "route: writing to routing socket: not in table"))
    assert port_mapping.default_gateway(tmp_path / "missing") is None


@pytest.mark.parametrize(("system", "expected"), [("darwin", 5), ("linux", 5 * 1024)])
def test_peak_memory_is_in_bytes(system, expected, monkeypatch):
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr(resource, "getrusage", lambda who: resource.struct_rusage([5] * 16))
    assert peak_memory_bytes() == expected
