"""The relay, message by message under a virtual clock: what it answers, what it bounds, what it gives back."""

from dataclasses import replace

import pytest
import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.envelope import unmarshal_envelope
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status, Voucher

from peer.core.routing.relaying import RelayLimits
from peer.errors import NetError
from peer.net.stack import circuits

from .stage import UNIX, Stage, say

LIMITS = RelayLimits(reservation_ttl_s=600, circuits_per_peer=2, data_bytes=200_000, duration_s=60, bytes_per_s=0)


async def test_a_reservation_says_until_when_and_what_circuits_may(autojump_clock):
    async with Stage(LIMITS, 1).running() as stage:
        (user,) = stage.users
        stage.hop._key = create_new_key_pair(bytes([200]) * 32).private_key
        answer = await user.reserve(stage.relay.peer_id)
        assert (answer.type, answer.status) == (HopMessage.STATUS, Status.OK)
        assert (answer.limit.duration, answer.limit.data) == (60, 200_000)
        assert answer.reservation.expire == UNIX + 600
        assert stage.kept == {user.peer_id}
        envelope = unmarshal_envelope(answer.reservation.voucher)
        envelope.validate("libp2p-relay-rsvp")
        assert envelope.payload_type == b"\x03\x02"
        assert ID.from_pubkey(envelope.public_key).to_base58() == stage.relay.peer_id
        voucher = Voucher.FromString(envelope.raw_payload)
        assert ID(voucher.relay).to_base58() == stage.relay.peer_id
        assert ID(voucher.peer).to_base58() == user.peer_id
        assert voucher.expiration == UNIX + 600


async def test_a_reservation_ends_with_its_time(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users
        await target.reserve(stage.relay.peer_id)
        await trio.sleep(599)
        assert (await source.connect(stage.relay.peer_id, target.peer_id))[0].status == Status.OK
        await trio.sleep(20)
        assert stage.kept == set()
        assert (await source.connect(stage.relay.peer_id, target.peer_id))[0].status == Status.NO_RESERVATION


async def test_a_reservation_ends_with_its_connection(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users
        await target.reserve(stage.relay.peer_id)
        await target.transport.disconnect(stage.relay.peer_id)
        assert (await source.connect(stage.relay.peer_id, target.peer_id))[0].status == Status.NO_RESERVATION
        assert (stage.kept, stage.hop.num_reservations) == (set(), 0)


async def test_a_peer_that_left_gives_its_place_back_without_being_asked_for(autojump_clock):
    async with Stage(LIMITS, 1).running() as stage:
        (user,) = stage.users
        await user.reserve(stage.relay.peer_id)
        await user.transport.disconnect(stage.relay.peer_id)
        await trio.sleep(20)
        assert (stage.kept, stage.hop.num_reservations) == (set(), 0)


async def test_both_ends_are_told_the_limits_and_the_target_the_source(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users
        await target.reserve(stage.relay.peer_id)
        answer, stream = await source.connect(stage.relay.peer_id, target.peer_id)
        assert (answer.status, answer.limit.duration, answer.limit.data) == (Status.OK, 60, 200_000)
        (stop,) = target.stops
        assert ID(stop.peer.id).to_base58() == source.peer_id
        assert (stop.limit.duration, stop.limit.data) == (60, 200_000)
        assert await say(stream, b"hello") == b"hello"
        assert stage.hop.relayed_bytes == 10
        await stream.send_eof()
        assert await stream.receive_some(1) == b""
        await trio.sleep(1)
        assert stage.hop.num_circuits == 0
        assert stage.fault_log.counts == {}


async def test_a_circuit_ends_with_its_time_and_another_can_be_opened(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users
        await target.reserve(stage.relay.peer_id)
        _, stream = await source.connect(stage.relay.peer_id, target.peer_id)
        with pytest.raises(NetError):
            await stream.receive_some(1)
        assert trio.current_time() == pytest.approx(60, abs=0.1)
        _, stream = await source.connect(stage.relay.peer_id, target.peer_id)
        assert await say(stream, b"again") == b"again"


async def draw(stream, got: list[int]) -> None:
    """Ask for bytes, and count what comes."""
    await stream.send_all(b"x")
    while data := await stream.receive_some(1 << 20):
        got.append(len(data))


@pytest.mark.parametrize("from_target", [False, True])
async def test_a_circuit_ends_with_its_bytes_in_either_direction(autojump_clock, from_target):
    async with Stage(LIMITS, 4).running() as stage:
        target, source, honest, friend = stage.users
        for user in (target, honest):
            await user.reserve(stage.relay.peer_id)
        _, good = await friend.connect(stage.relay.peer_id, honest.peer_id)
        if from_target:

            async def pour(stream):
                await stream.receive_some(1)
                await stream.send_all(bytes(1_000_000))

            target.serve = pour
        _, stream = await source.connect(stage.relay.peer_id, target.peer_id)
        got: list[int] = []
        with pytest.raises(NetError):
            await (draw(stream, got) if from_target else stream.send_all(bytes(2_000_000)))
        assert sum(got) <= LIMITS.data_bytes
        await trio.sleep(1)
        assert stage.hop.relayed_bytes <= 2 * LIMITS.data_bytes + 1
        assert await say(good, b"honest") == b"honest"
        assert stage.hop.num_circuits == 1


async def test_all_circuits_share_the_rate(autojump_clock):
    limits = replace(LIMITS, data_bytes=0, duration_s=0, bytes_per_s=100_000.0)
    async with Stage(limits, 4).running() as stage:
        first, second, one, other = stage.users
        took: list[float] = []

        async def move(user, target):
            await target.reserve(stage.relay.peer_id)
            _, stream = await user.connect(stage.relay.peer_id, target.peer_id)
            assert await say(stream, bytes(500_000)) == bytes(500_000)
            took.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(move, one, first)
            nursery.start_soon(move, other, second)
        total = stage.hop.relayed_bytes
        assert total == 4 * 500_000
        assert took[1] == pytest.approx((total - 256 * 1024) / 100_000, rel=0.1)
        assert took[0] > 0.8 * took[1], "neither had more than its part"


async def test_a_reader_that_stalls_holds_up_the_writer_and_nobody_else(autojump_clock):
    """What the relay holds meanwhile is one piece in each direction, and the windows of the two streams."""
    limits = replace(LIMITS, data_bytes=0, duration_s=0)
    async with Stage(limits, 4).running() as stage:
        target, source, honest, friend = stage.users

        async def never_read(stream):  # a handler
            await trio.sleep_forever()

        target.serve = never_read
        for user in (target, honest):
            await user.reserve(stage.relay.peer_id)
        _, stalled = await source.connect(stage.relay.peer_id, target.peer_id)
        _, good = await friend.connect(stage.relay.peer_id, honest.peer_id)
        sent = 0
        with trio.move_on_after(10):
            while True:
                await stalled.send_all(bytes(10_000))
                sent += 10_000
        assert sent < 2 * 256 * 1024 + 64 * 1024 + 10_000
        assert await say(good, bytes(300_000)) == bytes(300_000)


@pytest.mark.parametrize("breaks", ["source", "target"])
async def test_an_end_that_breaks_breaks_the_other(autojump_clock, breaks):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users
        other_end = []

        async def wait(stream):
            other_end.append(stream)
            await trio.sleep_forever()

        target.serve = wait
        await target.reserve(stage.relay.peer_id)
        _, stream = await source.connect(stage.relay.peer_id, target.peer_id)
        await trio.sleep(1)
        broken, left = (stream, other_end[0]) if breaks == "source" else (other_end[0], stream)
        await broken.reset()
        with pytest.raises(NetError):
            await left.receive_some(1)
        await trio.sleep(1)
        assert stage.hop.num_circuits == 0


async def test_a_circuit_of_which_one_direction_has_ended_is_not_kept_for_the_other(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users

        async def finish_and_wait(stream):
            await stream.send_eof()
            await trio.sleep_forever()

        target.serve = finish_and_wait
        await target.reserve(stage.relay.peer_id)
        _, stream = await source.connect(stage.relay.peer_id, target.peer_id)
        assert await stream.receive_some(1) == b""
        await stream.send_all(b"still taken")
        await trio.sleep(5)
        assert stage.hop.num_circuits == 1
        await trio.sleep(10)
        assert stage.hop.num_circuits == 0


@pytest.mark.parametrize("answer", [Status.PERMISSION_DENIED, Status.RESOURCE_LIMIT_EXCEEDED, Status.MALFORMED_MESSAGE])
async def test_a_target_that_declines_fails_the_connection(autojump_clock, answer):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users
        target.verdict = answer
        await target.reserve(stage.relay.peer_id)
        got, _ = await source.connect(stage.relay.peer_id, target.peer_id)
        assert got.status == Status.CONNECTION_FAILED
        assert stage.hop.num_circuits == 0


async def test_a_target_that_does_not_answer_fails_the_connection_in_time(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users

        async def silent(stream):  # a handler
            await trio.sleep_forever()

        await target.reserve(stage.relay.peer_id)
        target.transport.set_handler(circuits.STOP, silent)
        got, _ = await source.connect(stage.relay.peer_id, target.peer_id)
        assert got.status == Status.CONNECTION_FAILED
        assert trio.current_time() <= 11
        target.transport.remove_handler(circuits.STOP)
        got, _ = await source.connect(stage.relay.peer_id, target.peer_id)
        assert got.status == Status.CONNECTION_FAILED
        assert stage.hop.num_circuits == 0


async def test_circuits_of_one_peer_are_bounded_and_counted(autojump_clock):
    async with Stage(LIMITS, 3).running() as stage:
        target, source, other = stage.users
        await target.reserve(stage.relay.peer_id)
        await other.reserve(stage.relay.peer_id)
        for _ in range(2):
            assert (await source.connect(stage.relay.peer_id, target.peer_id))[0].status == Status.OK
        refused, _ = await source.connect(stage.relay.peer_id, target.peer_id)
        assert refused.status == Status.RESOURCE_LIMIT_EXCEEDED
        assert (await target.connect(stage.relay.peer_id, other.peer_id))[0].status == Status.RESOURCE_LIMIT_EXCEEDED
        assert stage.fault_log.counts == {"relay_circuit_refused": 2}


async def test_places_of_one_subnet_are_bounded(autojump_clock):
    async with Stage(replace(LIMITS, reservations_per_subnet=2), 4).running() as stage:
        for i, user in enumerate(stage.users[:3]):
            stage.ips[user.peer_id] = f"192.0.2.{i + 1}"
        statuses = [(await user.reserve(stage.relay.peer_id)).status for user in stage.users]
        assert statuses == [Status.OK, Status.OK, Status.RESERVATION_REFUSED, Status.OK]
        assert stage.fault_log.counts == {"relay_reservation_refused": 1}


async def test_who_may_not_use_it_is_told_so(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        member, stranger = stage.users
        stage.hop.may_use = lambda peer: peer == member.peer_id
        assert (await member.reserve(stage.relay.peer_id)).status == Status.OK
        assert (await stranger.reserve(stage.relay.peer_id)).status == Status.PERMISSION_DENIED
        got, _ = await stranger.connect(stage.relay.peer_id, member.peer_id)
        assert got.status == Status.PERMISSION_DENIED


async def test_a_relay_that_stops_serving_forgets_its_reservations_and_speaks_no_more(autojump_clock):
    async with Stage(LIMITS, 2).running() as stage:
        target, source = stage.users
        await target.reserve(stage.relay.peer_id)
        _, stream = await source.connect(stage.relay.peer_id, target.peer_id)
        stage.hop.set_serving(False)
        assert (stage.kept, stage.hop.num_reservations) == (set(), 0)
        with pytest.raises(NetError, match="speak"):
            await target.reserve(stage.relay.peer_id)
        assert await say(stream, b"goes on") == b"goes on"


async def test_who_comes_through_a_relay_is_not_served(autojump_clock):
    async with Stage(LIMITS, 1).running() as stage:
        (user,) = stage.users
        stage.network.relay("user0", "relay")
        await user.transport.disconnect(stage.relay.peer_id)
        await user.transport.dial(stage.relay.addresses()[0])
        assert (await user.reserve(stage.relay.peer_id)).status == Status.PERMISSION_DENIED


# What is no request


@pytest.mark.parametrize(
    ("data", "status", "fault"),
    [
        (b"\x02\x08\x02", Status.UNEXPECTED_MESSAGE, {}),
        (b"\x00", Status.MALFORMED_MESSAGE, {"relay_message": 1}),
        (b"\x03\xff\xff\xff", Status.MALFORMED_MESSAGE, {"relay_message": 1}),
        (b"\x02\x08\x01", Status.MALFORMED_MESSAGE, {"relay_message": 1}),  # CONNECT to nobody
        (b"\x06\x08\x01\x12\x02\x0a\x00", Status.MALFORMED_MESSAGE, {"relay_message": 1}),
        (b"\xff\xff\x7f", Status.MALFORMED_MESSAGE, {"relay_message": 1}),
        (b"\x81\x20", Status.MALFORMED_MESSAGE, {"relay_message": 1}),  # one byte more than is allowed
        (b"\x02\x08", Status.MALFORMED_MESSAGE, {"relay_message": 1}),
    ],
)
async def test_what_is_no_request_is_told_so_and_counted(autojump_clock, data, status, fault):
    async with Stage(LIMITS, 1).running() as stage:
        stream = await stage.users[0].transport.open_stream(stage.relay.peer_id, circuits.HOP)
        await stream.send_all(data)
        await stream.send_eof()
        assert (await circuits.receive(stream, HopMessage)).status == status
        assert stage.fault_log.counts == fault


async def test_who_says_nothing_is_not_waited_for(autojump_clock):
    async with Stage(LIMITS, 1).running() as stage:
        stream = await stage.users[0].transport.open_stream(stage.relay.peer_id, circuits.HOP)
        with pytest.raises(NetError):
            await stream.receive_some(1)
        assert trio.current_time() == pytest.approx(10, abs=0.1)
        assert stage.fault_log.counts == {"relay_message": 1}
