"""A pair of connections that have met, with small windows: the rules are the same, and the tests short."""

import functools

import pytest
import trio

from peer.net.stack import quic_connection, quic_stream

from .wire import Pair


@pytest.fixture
async def pair(nursery) -> Pair:
    pair = Pair(nursery)
    await pair.dial()
    await pair.serve()
    yield pair
    nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def small(monkeypatch):
    for module, name, size in (
        (quic_stream, "INITIAL_WINDOW", 32 * 1024),
        (quic_connection, "INITIAL_WINDOW", 32 * 1024),
        (quic_stream, "MAX_WINDOW", 128 * 1024),
        (quic_connection, "CONNECTION_WINDOW", 256 * 1024),
        (quic_connection, "SEND_BUFFER", 64 * 1024),
        (quic_connection, "SEND_BUFFER_ALL", 256 * 1024),
        (quic_connection, "SEND_BUFFER_LEAST", 16 * 1024),
        (quic_connection, "ROOM_WORTH_WAKING_FOR", 4 * 1024),
    ):
        monkeypatch.setattr(module, name, size)


GUARD_S = 2000  # virtual


@pytest.fixture(autouse=True)
def guard(request):
    """Fail instead of hanging."""
    if "autojump_clock" in request.fixturenames:
        request.node.obj = _guarded(request.node.obj)


def _guarded(test):
    @functools.wraps(test)
    async def run(*args, **kwargs):
        with trio.fail_after(GUARD_S):
            return await test(*args, **kwargs)

    return run
