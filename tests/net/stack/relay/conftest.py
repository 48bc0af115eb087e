"""Peers that only meet at a relay: three real hosts on loopback."""

import functools
import inspect
import itertools

import pytest
import trio

from peer.core.routing.relaying import RelayLimits
from peer.net.libp2p_host import Libp2pTransport
from peer.net.transport import Limits
from tests.waiting import until

ECHO = "/test/echo/1"
GUARD_S = 20  # only reached when something hangs


async def echo(stream) -> None:
    while data := await stream.receive_some(65536):
        await stream.send_all(data)
    await stream.aclose()


async def say(stream, text: bytes) -> bytes:
    await stream.send_all(text)
    data = b""
    while len(data) < len(text):
        more = await stream.receive_some(len(text) - len(data))
        assert more, "ended too early"
        data += more
    return data


def circuit(relay, target) -> str:
    """The address of `target` behind `relay`."""
    return f"{relay.addresses()[0]}/p2p-circuit/p2p/{target.peer_id}"


@pytest.fixture
async def start(nursery):
    """Run a transport until the end of the test; `relays=RelayLimits(..)` makes it a relay."""
    seeds = itertools.count(10_000)

    async def start(*, relays: RelayLimits | None = None, limits: Limits | None = None) -> Libp2pTransport:
        transport = Libp2pTransport(next(seeds).to_bytes(32, "big"), ["/ip4/127.0.0.1/tcp/0"], limits)
        transport.set_handler(ECHO, echo)
        await nursery.start(transport.run)
        if relays is not None:
            transport.hop.set_limits(relays)
            transport.hop.set_serving(True)
        return transport

    return start


async def reserve(transport, *relays) -> None:
    """Let a transport be reachable through these relays."""
    transport.reservations.set_candidates([relay.addresses()[0] for relay in relays])
    transport.reservations.set_want(len(relays))
    await until(lambda: len(transport.reservations.relays()) == len(relays))


@pytest.fixture(autouse=True)
def guard(request):
    """Fail instead of hanging; under a virtual clock a test that hangs is far in the future at once."""
    test = request.node.obj
    if "autojump_clock" in request.fixturenames or not inspect.iscoroutinefunction(test):
        return

    @functools.wraps(test)
    async def run(*args, **kwargs):
        with trio.fail_after(GUARD_S):
            return await test(*args, **kwargs)

    request.node.obj = run
