"""Saying nothing, or next to nothing, at every protocol that we serve: each ends it by a deadline of its own.

A stream that is held costs the victim a task and a place; so a peer that opens one and stalls must lose it, whatever it
stalls at, and whether it is silent or drips a byte now and then.
"""

from dataclasses import dataclass

import pytest
import trio
from libp2p.host.ping import ID as PING
from libp2p.identity.identify.identify import ID as IDENTIFY

from peer.core.messages import Hello
from peer.errors import NetError
from peer.net.content.protocol import CONTENT_PROTOCOL
from peer.net.link import LINK_PROTOCOL, MOVE_PROTOCOL, encode_frame
from peer.net.nat.autonat import AUTONAT
from peer.net.nat.punch import PROTOCOL as DCUTR
from peer.net.stack.circuits import HOP, STOP
from peer.net.stack.swarm import JANITOR_S
from peer.net.transport import Limits

from .conftest import DHT, SWARM

LINGER_S = Limits().linger_s + JANITOR_S + 1  # for a stream that we have closed and the remote has not
HALF_A_FRAME = encode_frame(Hello(SWARM))[:-1]


@dataclass(frozen=True)
class Place:
    """Where to stall: a protocol, the beginning of a message, and when it is over at the latest."""

    protocol: str
    beginning: bytes
    within_s: float
    is_relayed: bool = False


PLACES = {
    "link": Place(LINK_PROTOCOL, HALF_A_FRAME, 6),
    "move": Place(MOVE_PROTOCOL, HALF_A_FRAME, 6),
    "content": Place(CONTENT_PROTOCOL, b"\x00\x00\x00\x40" + bytes(30), 6),
    "dht": Place(DHT.protocol, b"\x40" + bytes(60), DHT.idle_s + 1),
    "hop": Place(HOP, b"\x40" + bytes(60), 11),
    "stop": Place(STOP, b"\x40" + bytes(60), 6 + LINGER_S),
    "autonat": Place(AUTONAT, b"\x40" + bytes(60), 6),
    "dcutr": Place(DCUTR, b"\x40" + bytes(60), 16, is_relayed=True),
    "identify": Place(str(IDENTIFY), bytes(60), LINGER_S),
    "ping": Place(str(PING), bytes(31), 61),
}


async def until_over(stage, attacker, before: int) -> None:
    while await stage.streams_of(attacker) > before:  # noqa: ASYNC110  # nobody tells when it happens
        await trio.sleep(0.25)


async def stall(stage, place: Place, drip_s: float | None) -> None:
    """Open a stream at `place`, and see that the victim is rid of it in time."""
    stage.victim.transport.circuits.may_relay = lambda relay: True
    attacker = await stage.attacker(is_relayed=place.is_relayed)
    await trio.sleep(1)
    before = await stage.streams_of(attacker)
    stream = await attacker.transport.open_stream(stage.victim.peer_id, place.protocol)
    await stage.honest_peer_goes_on()
    began = trio.current_time()
    with trio.fail_after(10 * place.within_s):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(drip, stream, place.beginning, drip_s)
            await until_over(stage, attacker, before)
            nursery.cancel_scope.cancel()
    assert trio.current_time() - began <= place.within_s
    await stage.honest_peer_goes_on()


async def drip(stream, beginning: bytes, drip_s: float | None) -> None:
    try:
        for byte in beginning if drip_s is not None else b"":
            await stream.send_all(bytes([byte]))
            await trio.sleep(drip_s)
    except NetError:
        pass


@pytest.mark.parametrize("name", PLACES)
async def test_silence_is_over_in_time(autojump_clock, stage, name):
    await stall(stage, PLACES[name], None)


@pytest.mark.parametrize("name", PLACES)
async def test_a_drip_is_no_progress(autojump_clock, stage, name):
    await stall(stage, PLACES[name], 0.9)
