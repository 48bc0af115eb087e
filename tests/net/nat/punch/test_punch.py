"""Hole punching in virtual time: who starts a punch and when, and the messages of DCUtR (relay/DCUtR.md)."""

from contextlib import suppress

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from multiaddr import Multiaddr

from peer.core.messages import PeerId
from peer.core.routing.hole_punching import MAX_ANSWERS_PER_PEER, MAX_READ, NUM_ATTEMPTS, PunchRole
from peer.errors import FramingError, NetError
from peer.identity import Identity
from peer.net.nat.punch import (
    MAX_AT_ONCE,
    MAX_BYTES,
    UNILATERAL_S,
    PunchMessage,
    PunchPlan,
    accept,
    encode,
    propose,
    receive,
    send,
    wait_for_go,
)
from peer.net.transport import encode_protobuf
from tests.net.dht.test_wire import Bytes

from .pipes import Pipe, pipe
from .stage import ME, OWN, THEM, Scene

THEIRS = ["/ip4/25.2.0.10/tcp/4001", "/ip4/25.2.0.10/udp/4001/quic-v1"]


@pytest.fixture
async def scene(nursery):
    scene = Scene()
    await nursery.start(scene.run)
    return scene


async def answer_all(scene: Scene) -> None:
    """Play `A` on every stream, as often as asked."""
    async with trio.open_nursery() as nursery:
        async for stream in scene.transport.served:
            nursery.start_soon(answer, stream)


async def answer(stream: Pipe) -> None:
    with suppress(NetError):  # given up
        while await accept(stream, THEIRS) is not None:
            await wait_for_go(stream)


async def test_who_accepted_the_circuit_starts_and_begins_half_a_round_trip_after_the_sync(
    autojump_clock, scene, nursery
):
    scene.volley.hits_at = 1
    nursery.start_soon(answer_all, scene)
    began = trio.current_time()
    scene.swarm.meet(scene.id)
    await trio.sleep(1)
    (at, aims, part), *more = scene.volley.fired
    assert at - began == pytest.approx(0.3), "connect, connect, and half of that: 0.1 s each"
    assert (aims, part, more) == (THEIRS, PunchRole.SERVER, [])
    assert (scene.punching.num_punched, scene.punching.num_failed) == (1, 0)


async def test_three_attempts_on_one_stream_then_minutes_of_rest(autojump_clock, scene, nursery):
    nursery.start_soon(answer_all, scene)
    scene.swarm.meet(scene.id)
    await trio.sleep(20)
    assert len(scene.volley.fired) == NUM_ATTEMPTS
    assert len(scene.transport.opened) == 1
    assert scene.punching.num_failed == 1
    assert scene.volley.fired[-1][0] - scene.volley.fired[0][0] < 10
    await trio.sleep(60)
    assert len(scene.volley.fired) == 2 * NUM_ATTEMPTS


async def test_new_addresses_end_the_rest(autojump_clock, scene, nursery):
    nursery.start_soon(answer_all, scene)
    scene.swarm.meet(scene.id)
    await trio.sleep(20)
    scene.volley.hits_at = NUM_ATTEMPTS + 1
    scene.punching.addresses_changed()
    await trio.sleep(2)
    assert scene.punching.num_punched == 1


async def test_a_remote_that_serves_one_attempt_per_stream_gets_more_streams(autojump_clock, scene, nursery):
    """As go-libp2p does."""

    async def answer_once_each() -> None:
        async for stream in scene.transport.served:
            await accept(stream, THEIRS)
            await wait_for_go(stream)
            await stream.aclose()

    nursery.start_soon(answer_once_each)
    scene.swarm.meet(scene.id)
    await trio.sleep(20)
    assert len(scene.volley.fired) == len(scene.transport.opened) == NUM_ATTEMPTS


async def test_a_remote_that_does_not_punch_is_left_alone(autojump_clock, scene):
    scene.transport.refuses = True
    scene.swarm.meet(scene.id)
    await trio.sleep(20)
    assert (scene.volley.fired, scene.punching.num_failed, scene.faults) == ([], 1, {})


async def test_a_remote_that_stalls_is_given_up(autojump_clock, scene):
    scene.swarm.meet(scene.id)
    await trio.sleep(20)
    assert (scene.volley.fired, scene.punching.num_failed) == ([], 1)
    assert [stream.is_reset for stream in scene.transport.opened] == [True]


async def test_who_can_be_dialed_is_dialed(autojump_clock, scene):
    """The unilateral upgrade: no message at all."""
    scene.swarm.peerstore.known[scene.id] = [THEIRS[0], "/ip4/10.0.0.1/tcp/4001", "/ip4/127.0.0.1/tcp/4001"]
    scene.swarm.dials_work = True
    scene.swarm.meet(scene.id)
    await trio.sleep(1)
    assert scene.swarm.dialed == [THEIRS[0]]
    assert (scene.transport.opened, scene.punching.num_punched) == ([], 1)


async def test_a_plain_dial_without_answer_delays_the_punch_only_a_little(autojump_clock, scene, nursery):
    scene.swarm.peerstore.known[scene.id] = [THEIRS[0]]
    scene.volley.hits_at = 1
    nursery.start_soon(answer_all, scene)
    began = trio.current_time()
    scene.swarm.meet(scene.id)
    await trio.sleep(2)
    assert scene.volley.fired[0][0] - began == pytest.approx(UNILATERAL_S + 0.3)


async def test_the_one_who_opened_the_circuit_answers_as_client(autojump_clock, scene, nursery):
    scene.swarm.connections[scene.id] = []
    scene.volley.hits_at = 1
    stream = await scene.ask(nursery)
    agreement = await propose(stream, THEIRS)
    assert agreement.addresses == tuple(OWN)
    assert agreement.begin_in_s == pytest.approx(0.1)
    await trio.sleep(1)
    assert [(aims, part) for _, aims, part in scene.volley.fired] == [(THEIRS, PunchRole.CLIENT)]


async def test_an_offer_without_sync_costs_nothing(autojump_clock, scene, nursery):
    stream = await scene.ask(nursery)
    await stream.send_eof()
    await trio.sleep(60)
    assert (scene.volley.fired, scene.faults) == ([], {})


@pytest.mark.parametrize("me", [ME, THEM])
async def test_when_both_start_the_smaller_id_goes_on(nursery, autojump_clock, me):
    scene = Scene(me=me)
    await nursery.start(scene.run)
    nursery.start_soon(answer_all, scene)
    scene.swarm.meet(scene.id)
    await trio.sleep(0.05)
    stream = await scene.ask(nursery)
    nursery.start_soon(propose_quietly, stream)
    await trio.sleep(2)
    assert [part for _, _, part in scene.volley.fired] == [PunchRole.SERVER if me == ME else PunchRole.CLIENT]


async def propose_quietly(stream: Pipe) -> None:
    with suppress(NetError, EOFError):  # refused
        await propose(stream, THEIRS)


async def test_a_peer_that_leaves_ends_its_punch(autojump_clock, scene, nursery):
    nursery.start_soon(answer_all, scene)
    scene.swarm.meet(scene.id)
    await trio.sleep(1)
    scene.leave()
    await trio.sleep(200)
    assert len(scene.volley.fired) == 1
    assert scene.punching._starting == {}


async def test_a_direct_path_that_dies_while_the_circuit_lives_is_punched_again(autojump_clock, scene, nursery):
    nursery.start_soon(answer_all, scene)
    scene.volley.hits_at = 1
    scene.swarm.meet(scene.id)
    await trio.sleep(2)
    scene.swarm.connections[scene.id].pop()
    scene.volley.hits_at = 2
    await trio.sleep(10)
    assert scene.punching.num_punched == 2


async def test_who_got_through_over_quic_only_is_punched_towards_over_tcp_soon(autojump_clock, scene, nursery):
    nursery.start_soon(answer_all, scene)
    scene.volley.hits_at, scene.volley.path = 1, "quic"
    scene.swarm.meet(scene.id)
    await trio.sleep(2)
    assert scene.transport.path(scene.them) == "quic"
    scene.volley.hits_at, scene.volley.path = 2, "direct"
    await trio.sleep(10)
    assert [aims for _, aims, _ in scene.volley.fired] == [THEIRS, THEIRS[:1]]
    assert (scene.transport.path(scene.them), scene.punching.num_punched) == ("direct", 2)
    await trio.sleep(3600)
    assert len(scene.volley.fired) == 2


async def test_a_connection_over_quic_that_nobody_uses_is_left_as_it_is(autojump_clock, scene, nursery):
    nursery.start_soon(answer_all, scene)
    scene.swarm.meet(scene.id, "quic")
    (connection,) = scene.swarm.connections[scene.id]
    connection.is_used = False
    await trio.sleep(60)
    assert (scene.volley.fired, scene.swarm.dialed) == ([], [])
    connection.is_used = True
    await trio.sleep(10)
    assert scene.volley.fired[0][1] == THEIRS[:1]


async def test_punches_at_once_are_bounded(autojump_clock, scene, nursery):
    nursery.start_soon(answer_all, scene)
    scene.volley.lasts_s = 1000.0
    for i in range(10, 10 + 2 * MAX_AT_ONCE):
        scene.swarm.meet(ID.from_string(Identity(bytes(31) + bytes([i])).peer_id))
        scene.host.agents[list(scene.swarm.connections)[-1]] = "x"
    await trio.sleep(30)
    assert len(scene.volley.fired) == MAX_AT_ONCE
    nursery.cancel_scope.cancel()


async def test_nothing_stays_behind(autojump_clock):
    scene = Scene()
    async with trio.open_nursery() as nursery:
        await nursery.start(scene.run)
        nursery.cancel_scope.cancel()
    assert (scene.transport.handlers, scene.swarm.on_slow_path, scene.host.on_gone) == ({}, [], [])
    scene.swarm.meet(scene.id)


def test_an_honest_pair_stays_within_the_quota():
    assert MAX_ANSWERS_PER_PEER >= NUM_ATTEMPTS
    assert PeerId(ME) < PeerId(THEM)


A, B = PeerId("a"), PeerId("b")
OURS, OFFERED = ("/ip4/25.1.0.10/tcp/4001",), ("/ip4/25.2.0.10/udp/4001/quic-v1", "/ip6/2a00::1/tcp/4001")


async def received(data: bytes) -> PunchMessage | None:
    return await receive(Bytes(data))


def test_a_connect_is_the_protobuf_of_the_specification():
    expected = HolePunch(type=100, ObsAddrs=[Multiaddr(address).to_bytes() for address in OFFERED]).SerializeToString()
    assert encode(PunchMessage("connect", OFFERED)) == bytes([len(expected)]) + expected
    assert encode(PunchMessage("sync")) == b"\x03\x08\xac\x02"


@given(st.lists(st.tuples(st.ip_addresses(v=4), st.integers(0, 65535)), max_size=MAX_READ))
async def test_what_is_written_is_read(endpoints):
    message = PunchMessage("connect", tuple(f"/ip4/{ip}/tcp/{port}" for ip, port in endpoints))
    assert await received(encode(message)) == message


async def test_addresses_beyond_the_bound_are_not_sent():
    assert len((await received(encode(PunchMessage("connect", OURS * 100)))).addresses) == MAX_READ


async def test_addresses_that_nobody_knows_are_left_out():
    raw = HolePunch(type=100, ObsAddrs=[b"\xff\xff\xff", b"", b"x" * 1000, Multiaddr(OURS[0]).to_bytes()])
    assert OURS[0] in (await received(encode_protobuf(raw))).addresses


async def test_messages_may_arrive_in_pieces(autojump_clock):
    one, other = pipe(A, B)
    for i, byte in enumerate(encode(PunchMessage("connect", OFFERED * 8))):  # a length of two bytes
        await one.send_all(bytes([byte]))
        if i == 50:
            break
    data = encode(PunchMessage("connect", OFFERED * 8))
    assert data[0] >= 0x80
    await one.send_all(data[51:])
    assert await receive(other) == PunchMessage("connect", OFFERED * 8)


async def test_both_begin_at_the_same_moment(autojump_clock):
    """The SYNC needs half a round trip, and so long waits who sent it."""
    b, a = pipe(B, A, delay_s=0.3)
    began: dict[str, float] = {}

    async def start() -> None:
        agreement = await propose(b, OURS)
        assert agreement == PunchPlan(OFFERED, pytest.approx(0.3))
        await trio.sleep(agreement.begin_in_s)
        began["b"] = trio.current_time()

    async def answer() -> None:
        assert await accept(a, OFFERED) == OURS
        await wait_for_go(a)
        began["a"] = trio.current_time()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(start)
        nursery.start_soon(answer)
    assert began["a"] == pytest.approx(began["b"], abs=1e-6)


async def test_the_end_of_the_stream_is_no_offence(autojump_clock):
    one, other = pipe(A, B)
    await one.send_eof()
    assert await accept(other, OURS) is None
    with pytest.raises(EOFError):
        await propose(other, OURS)


@pytest.mark.parametrize(
    "sent",
    [
        encode(PunchMessage("sync")),
        b"\x00",
        b"\x02\x08\x05",
        b"\x05hello",
        bytes([MAX_BYTES + 1 & 0x7F | 0x80, MAX_BYTES + 1 >> 7]),
        b"\xff\xff\x01",
        b"\xff",
        b"\x10short",
        encode(PunchMessage("connect", OFFERED)) * 2,
    ],
)
async def test_anything_else_is(autojump_clock, sent):
    one, other = pipe(A, B)
    await one.send_all(sent)
    await one.send_eof()

    async def play_a() -> None:
        await accept(other, OURS)
        await wait_for_go(other)

    with pytest.raises(FramingError):
        await play_a()


async def test_an_answer_must_be_a_connect(autojump_clock):
    one, other = pipe(A, B)
    await send(one, PunchMessage("sync"))
    with pytest.raises(FramingError):
        await propose(other, OURS)
