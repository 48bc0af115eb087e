"""A QUIC connection over a network of our own: handshake, streams, windows, silence. Virtual time, no sockets."""

import itertools
from contextlib import suppress

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from libp2p.connection_types import ConnectionType
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable, MuxedStreamClosed, MuxedStreamEOF, MuxedStreamReset
from libp2p.transport.exceptions import OpenConnectionError, SecurityUpgradeFailure
from trio.testing import MockClock

from peer.net.stack import quic_connection, quic_stream
from peer.net.stack.quic_connection import STREAM_CREDIT_S
from peer.net.stack.upgrader import WrongPeerError
from peer.net.transport import Limits

from .wire import CLIENT, DELAY_S, SERVER, Pair, peer_id


async def streams(pair: Pair, first: bytes = b"?"):
    """A stream that the client opened, from both ends."""
    ours = await pair.client.open_stream()
    await ours.write(first)
    theirs = await pair.server.accept_stream()
    assert await theirs.read(len(first)) == first
    return ours, theirs


async def read_all(stream) -> bytes:
    pieces = []
    try:
        while True:
            pieces.append(await stream.read(65536))
    except MuxedStreamEOF:
        return b"".join(pieces)


def unread_bytes(connection) -> int:
    return sum(len(stream._buffer) for stream in connection._streams.values())


# Handshake


async def test_both_ends_learn_each_others_id_and_address(pair, autojump_clock):
    assert pair.client.peer_id == peer_id(2)
    assert pair.server.peer_id == peer_id(1)
    assert (pair.client.is_initiator, pair.server.is_initiator) == (True, False)
    assert pair.server.get_remote_address() == CLIENT
    assert [str(a) for a in pair.client.get_transport_addresses()] == [f"/ip4/{SERVER[0]}/udp/4001/quic-v1"]
    assert pair.client.get_connection_type() is ConnectionType.DIRECT
    assert 0.015 < pair.client.rtt() < 0.1


async def test_the_expected_peer_is_the_only_one_accepted(nursery, autojump_clock):
    pair = Pair(nursery, expected=peer_id(3))
    with pytest.raises(WrongPeerError, match="another peer"):
        await pair.dial()
    with pytest.raises(SecurityUpgradeFailure):
        await pair.server.handshaken()
    assert pair.client.is_closed
    assert pair.client_end.is_forgotten


async def test_nobody_there_is_noticed(nursery, autojump_clock):
    pair = Pair(nursery)
    pair.client_end.loss = 1.0
    with pytest.raises(OpenConnectionError):
        await pair.dial()


async def test_a_rejected_handshake_ends_at_once_on_both_ends(nursery, autojump_clock):
    pair = Pair(nursery)

    async def dial():
        with suppress(SecurityUpgradeFailure):  # the server's close may overtake a part of its answer
            await pair.dial()

    nursery.start_soon(dial)
    await trio.sleep(1.5 * DELAY_S)  # the first packet has arrived
    pair.server.refuse(SecurityUpgradeFailure("too many handshakes"))
    with pytest.raises(SecurityUpgradeFailure, match="too many handshakes"):
        await pair.server.handshaken()
    with trio.fail_after(1.0):
        await pair.client.event_closed.wait()
    assert pair.client_end.is_forgotten
    assert pair.server_end.is_forgotten


async def test_a_stalled_handshake_is_left_to_the_deadline_of_the_endpoint(nursery, autojump_clock):
    pair = Pair(nursery)
    pair.server_end.loss = 1.0
    nursery.start_soon(pair.dial)
    await trio.sleep(Limits().handshake_s + 1)
    assert not pair.server.is_closed


# Streams


async def test_an_end_in_one_direction_leaves_the_other_open(pair, autojump_clock):
    ours, theirs = await streams(pair)
    await ours.close_write()
    with pytest.raises(MuxedStreamClosed):
        await ours.write(b"more")
    with pytest.raises(MuxedStreamEOF):
        await theirs.read()
    await theirs.write(b"answer")
    await theirs.close_write()
    assert await read_all(ours) == b"answer"
    assert ours.is_over
    assert theirs.is_over
    assert (pair.client.num_streams, pair.server.num_streams) == (0, 0)


async def test_close_stops_the_remotes_writer(pair, autojump_clock):
    ours, theirs = await streams(pair)
    await ours.close()
    with pytest.raises(MuxedStreamReset, match="takes no more"):  # noqa: PT012  # some are written before it is known
        while True:
            await theirs.write(bytes(100_000))
    assert theirs.is_over
    await trio.sleep(1)
    assert (pair.client.num_streams, pair.server.num_streams) == (0, 0)
    assert not pair.client._streams


async def test_an_abort_after_close_still_delivers_what_was_written(pair, autojump_clock):
    ours, theirs = await streams(pair)
    await ours.write(bytes(30_000))
    await ours.close()
    ours.abort("its handler has ended")
    assert len(await read_all(theirs)) == 30_000


async def test_a_reset_breaks_both_directions(pair, autojump_clock):
    ours, theirs = await streams(pair)
    await ours.reset()
    for use in (theirs.read, lambda: theirs.write(b"x"), ours.read, lambda: ours.write(b"x")):
        with pytest.raises(MuxedStreamReset):
            await use()
    await trio.sleep(1)
    assert pair.server.num_streams == 0
    assert not pair.client._streams
    assert not pair.server._streams


async def test_the_remotes_bound_on_streams_is_kept_and_moves_on(nursery, autojump_clock):
    pair = Pair(nursery, limits=Limits(max_streams_per_peer=4))
    await pair.dial()
    await pair.serve()
    opened = [await streams(pair) for _ in range(4)]
    before = trio.current_time()
    with pytest.raises(MuxedConnUnavailable, match="no more streams"):
        await pair.client.open_stream()
    assert trio.current_time() - before == pytest.approx(STREAM_CREDIT_S)
    for ours, _ in opened[:3]:
        await ours.reset()
    for _ in range(3):
        await streams(pair)
    nursery.cancel_scope.cancel()


async def test_many_streams_leave_nothing_behind(pair, autojump_clock):
    for _ in range(80):
        ours, theirs = await streams(pair)
        await ours.close_write()
        await theirs.close()
        assert await read_all(ours) == b""
    await trio.sleep(1)
    for connection in (pair.client, pair.server):
        assert not connection._streams
        assert connection.session.num_kept_streams == 0


async def test_a_closed_stream_that_the_remote_never_finishes_is_reset(pair, autojump_clock):
    ours, theirs = await streams(pair)
    theirs.receive_stop = lambda: None  # a remote that does not care
    pair.server.session._streams[ours.stream_id].sender.reset = lambda error_code: None
    await ours.close()
    await trio.sleep(Limits().linger_s + 20)
    assert ours.failure == "never finished by the remote"
    assert pair.client.num_streams == 0


# Windows


async def test_what_nobody_reads_is_bounded_and_goes_on_when_read(pair, autojump_clock):
    ours, theirs = await streams(pair)
    data = bytes(range(256)) * 1024

    async def send():
        await ours.write(data)
        await ours.close_write()

    pair.nursery.start_soon(send)
    await trio.sleep(10)
    assert unread_bytes(pair.server) == quic_stream.INITIAL_WINDOW - 1  # one byte was read and half a window not yet
    assert pair.client.unconfirmed(ours) <= quic_connection.SEND_BUFFER
    assert await read_all(theirs) == data


async def test_the_window_of_a_fast_reader_grows_to_its_bound(pair, autojump_clock):
    ours, theirs = await streams(pair)
    pair.nursery.start_soon(ours.write, bytes(8 * quic_stream.MAX_WINDOW))
    received = 0
    while received < 8 * quic_stream.MAX_WINDOW:
        received += len(await theirs.read(65536))
    assert theirs.window == quic_stream.MAX_WINDOW


async def test_a_stream_that_is_not_read_does_not_hold_up_others(pair, autojump_clock):
    stuck = [await streams(pair) for _ in range(6)]
    for ours, _ in stuck:
        pair.nursery.start_soon(ours.write, bytes(4 * quic_connection.SEND_BUFFER))
    await trio.sleep(10)
    ours, theirs = await streams(pair)
    await ours.write(b"urgent")
    assert await theirs.read(6) == b"urgent"


async def test_the_largest_holder_of_unread_bytes_is_dropped(nursery, autojump_clock):
    pair = Pair(nursery, limits=Limits(max_unread_bytes=10_000))
    await pair.dial()
    await pair.serve()
    violations = []
    pair.server.on_violation = violations.append
    ours, theirs = await streams(pair)
    await ours.write(bytes(8_000))
    await trio.sleep(1)
    assert len(await theirs.read()) == 8_000
    await ours.write(bytes(15_000))
    await pair.client.event_closed.wait()
    assert violations == ["too_much_unread"]
    assert pair.server._unread.total_bytes == 0
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "end", ["read", "close", "reset by the reader", "reset by the writer", "reset after a loss", "not read"]
)
async def test_the_connections_window_has_every_byte_back(nursery, autojump_clock, end):
    """Twice the window goes through streams that end in each way: a leak of any size would stop the sender."""
    pair = Pair(nursery)
    await pair.dial()
    await pair.serve()
    size = 30_000
    for _ in range(2 * quic_connection.CONNECTION_WINDOW // size):
        ours, theirs = await streams(pair)
        pair.client_end.loss = 1.0 if end == "reset after a loss" else 0.0
        await ours.write(bytes(size))
        pair.client_end.loss = 0.0
        if end == "read":
            await ours.close_write()
            await read_all(theirs)
            await theirs.close()
        elif end == "close":
            await theirs.close()
            await ours.close()
        elif end == "reset by the reader":
            await theirs.reset()
        elif end in ("reset by the writer", "reset after a loss"):
            await ours.reset()
        else:
            await ours.close_write()
            await theirs.close_write()
        await trio.sleep(1)
        assert not pair.server._streams
    assert pair.server._num_taken == pair.server.session._local_max_data.used
    assert pair.server._unread.total_bytes == 0
    nursery.cancel_scope.cancel()


# The network


@given(seed=st.integers(0, 2**32 - 1), loss=st.sampled_from([0.0, 0.05, 0.2]), jitter_s=st.sampled_from([0.0, 0.05]))
@settings(max_examples=5, deadline=None)
def test_loss_and_reordering_alter_nothing(seed, loss, jitter_s):
    data = bytes(range(256)) * 200

    async def main():
        async with trio.open_nursery() as nursery:
            pair = Pair(nursery, seed=seed)
            for end in (pair.client_end, pair.server_end):
                end.loss, end.jitter_s = loss, jitter_s
            await pair.dial()
            await pair.serve()
            ours, theirs = await streams(pair)

            async def send():
                await ours.write(data)
                await ours.close_write()

            nursery.start_soon(send)
            assert await read_all(theirs) == data
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


async def test_question_and_answer_are_one_packet_each_way(pair, autojump_clock):
    ours, theirs = await streams(pair)
    await trio.sleep(1)
    for end in (pair.client_end, pair.server_end):
        end.sent_at.clear()
    for _ in range(100):
        await ours.write(b"?")
        assert await theirs.read() == b"?"
        await theirs.write(b"!")
        assert await ours.read() == b"!"
    assert len(pair.server_end.sent_at) == 100
    assert len(pair.client_end.sent_at) == 100


async def test_a_quiet_connection_keeps_its_nat_mapping_and_itself(pair, autojump_clock):
    for end in (pair.client_end, pair.server_end):
        end.sent_at.clear()
    start = trio.current_time()
    await trio.sleep(600)
    for end in (pair.client_end, pair.server_end):
        times = [start, *end.sent_at, start + 600]
        assert max(later - earlier for earlier, later in itertools.pairwise(times)) <= 20.1
    assert not pair.client.is_closed
    await streams(pair)


async def test_silence_ends_the_connection(pair, autojump_clock):
    ours, _ = await streams(pair)
    pair.server_end.loss = 1.0
    with trio.fail_after(2 * Limits().keepalive_s + 1), pytest.raises(MuxedStreamReset, match="Idle timeout"):
        await ours.read()
    assert pair.client.is_closed
    assert pair.client_end.is_forgotten


async def test_a_remote_that_moves_is_followed(pair, autojump_clock):
    ours, theirs = await streams(pair)
    moved = ("198.51.100.7", 50000)
    pair.client_end.address = moved
    await ours.write(b"from elsewhere")
    assert await theirs.read(14) == b"from elsewhere"
    await theirs.write(b"back")
    assert await ours.read(4) == b"back"
    assert pair.server.get_remote_address() == moved


async def test_a_full_socket_delays_and_loses_nothing(pair, autojump_clock):
    ours, theirs = await streams(pair)
    pair.client_end.is_blocked = True
    await ours.write(b"later")
    await trio.sleep(5)
    assert not theirs._buffer
    pair.client_end.is_blocked = False
    pair.client.settle()
    assert await theirs.read(5) == b"later"


# The end


async def test_close_sends_what_was_written_and_tells_the_remote(pair, autojump_clock):
    ours, theirs = await streams(pair)
    await ours.write(bytes(30_000))
    await ours.close_write()
    await pair.client.close()
    assert len(await theirs.read()) == 30_000
    await pair.server.event_closed.wait()
    with pytest.raises(MuxedConnUnavailable):
        await pair.server.open_stream()
    with pytest.raises(MuxedConnUnavailable):
        await pair.server.accept_stream()
    assert pair.client_end.is_forgotten
    assert pair.server_end.is_forgotten


async def test_close_does_not_wait_for_ever(pair, autojump_clock):
    ours, _ = await streams(pair)
    pair.client_end.loss = 1.0
    await ours.write(b"never confirmed")
    before = trio.current_time()
    await pair.client.close()
    assert trio.current_time() - before == pytest.approx(Limits().close_s)
