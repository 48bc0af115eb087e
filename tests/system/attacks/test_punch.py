"""Hole punching turned against us or third parties: garbage, floods, addresses of others."""

import pytest
import trio

from peer.core.messages import PeerId
from peer.core.routing.hole_punching import (
    MAX_ANSWERS_PER_PEER,
    MAX_DIALS,
    MAX_HOSTS,
    PacketBudget,
    PunchRole,
    punch_methods,
    targets,
)
from peer.errors import NetError
from peer.net.libp2p_host import Libp2pTransport
from peer.net.nat import punch_attempt
from peer.net.nat.punch import IDLE_S, MAX_BYTES, PROTOCOL, PunchMessage, encode, propose
from tests.net.nat.punch.stage import Scene
from tests.waiting import until

from .conftest import Stage

HONEST = ["/ip4/25.2.0.10/tcp/4001"]


@pytest.fixture
async def scene(nursery):
    scene = Scene()
    await nursery.start(scene.run)
    return scene


@pytest.mark.parametrize(
    "sent",
    [
        b"\x05hello",
        encode(PunchMessage("sync")),
        bytes([MAX_BYTES + 1 & 0x7F | 0x80, MAX_BYTES + 1 >> 7]),
        b"\xff\xff\xff\xff",
        encode(PunchMessage("connect", tuple(HONEST))) * 2,
    ],
)
async def test_garbage_costs_the_stream_and_is_counted(autojump_clock, scene, nursery, sent):
    stream = await scene.ask(nursery)
    await stream.send_all(sent)
    await until(lambda: stream.other.is_reset)
    assert scene.faults == {"bad_punch": 1}
    assert scene.volley.fired == []
    scene.volley.hits_at = 1
    await propose(await scene.ask(nursery), HONEST)  # an honest one goes on
    await until(lambda: scene.volley.fired)


async def test_silence_costs_a_stream_for_some_seconds(autojump_clock, scene, nursery):
    stream = await scene.ask(nursery)
    await trio.sleep(IDLE_S + 1)
    assert stream.other.is_reset
    assert scene.punching._answering == set()


async def test_a_flood_of_connects_is_answered_a_few_times_a_minute(autojump_clock, scene, nursery):
    """Each answer makes us send packets, so their number is what is bounded, not that of streams."""
    for _ in range(20):
        stream = await scene.ask(nursery)
        try:
            while True:
                await propose(stream, HONEST)
        except NetError, EOFError:
            pass
        if scene.faults:
            break
    assert len(scene.volley.fired) == MAX_ANSWERS_PER_PEER
    assert scene.faults == {"too_many_punches": 1}


async def test_one_peer_gets_one_punch_at_a_time(autojump_clock, scene, nursery):
    streams = [await scene.ask(nursery) for _ in range(5)]
    await trio.sleep(0.1)
    assert sorted(stream.other.is_reset for stream in streams) == [False, True, True, True, True]


async def test_addresses_of_third_parties_are_few_and_never_private(autojump_clock, scene, nursery):
    """Nobody uses us to scan a network."""
    scan = [f"/ip4/192.168.0.{i}/tcp/22" for i in range(1, 8)] + [f"/ip4/25.9.0.{i}/tcp/22" for i in range(1, 9)]
    await propose(await scene.ask(nursery), scan)
    await until(lambda: scene.volley.fired)
    (_, aims, _), *_ = scene.volley.fired
    assert aims == [f"/ip4/25.9.0.{i}/tcp/22" for i in range(1, 1 + MAX_HOSTS)]


async def test_on_a_direct_connection_there_is_nothing_to_punch(autojump_clock, scene, nursery):
    stream = await scene.ask(nursery, path="direct")
    with pytest.raises((NetError, EOFError)):
        await propose(stream, HONEST)
    assert (scene.volley.fired, scene.faults) == ([], {"bad_punch": 1})


async def test_a_punch_costs_a_bounded_number_of_packets(autojump_clock, monkeypatch):
    """However fast the other side refuses."""
    dialed = []

    async def refused(family, address, source):
        dialed.append(address)
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(punch_attempt, "_connect", refused)
    budget = PacketBudget()

    class Always:
        def uniform(self, a: float, b: float) -> float:
            return a

    opener = punch_attempt.Opener(lambda family, ip: ("0.0.0.0", 4001), budget, Always())
    aims = targets([f"/ip4/25.9.0.{i}/tcp/22" for i in range(1, 20)], [], [])
    async with trio.open_nursery() as nursery:
        for shot in punch_methods(PunchRole.CLIENT, aims):
            nursery.start_soon(opener.open, shot.target.endpoint, PunchRole.CLIENT)
    assert len(dialed) == MAX_DIALS


async def test_a_peer_without_a_circuit_cannot_start_a_punch(stage: Stage):
    """On the real transport: an authenticated peer asks for a punch over its direct connection."""
    attacker: Libp2pTransport = stage.attacker
    await attacker.dial(stage.victim.address)
    with stage.one_fault("unknown_protocol"):
        for _ in range(2):  # to ask once is no fault
            with pytest.raises(NetError):
                await attacker.open_stream(PeerId(stage.victim.peer_id), PROTOCOL)
        await stage.counted("unknown_protocol")
    await stage.honest_peer_goes_on()
