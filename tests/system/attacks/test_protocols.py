"""Attacks on our own protocols, by a peer that has a connection."""

import pytest
import trio

from peer.core.messages import ChunkRequest, Chunks, FileHeader, FileRefused, FileRequest, Hello, OfferAck, Queued
from peer.errors import FetchError, NetError
from peer.net.content.protocol import CONTENT_PROTOCOL, DEFAULT_BOUNDS, SPARE_CHUNKS
from peer.net.link import LINK_PROTOCOL, MessageReader, encode_frame
from tests.waiting import until

from .conftest import BLOCK, CHUNKS, DATA, DIGEST, SWARM

HELLO = encode_frame(Hello(SWARM))
FOUR_GIGABYTES = b"\xff\xff\xff\xff"


async def until_closed(stream) -> None:
    try:
        while await stream.receive_some(65536):
            pass
    except NetError:
        pass


# On the link protocol


@pytest.mark.parametrize(
    ("data", "fault", "stays_connected"),
    [
        (FOUR_GIGABYTES, "frame_too_long", False),
        (HELLO + FOUR_GIGABYTES, "frame_too_long", False),
        (HELLO + b"\x00\x00\x00\x04abcd", "bad_message", False),
        (HELLO + encode_frame(FileRequest(1, bytes(32))), "bad_message", False),
        (HELLO + HELLO, "bad_message", False),
        (encode_frame(OfferAck(1)), "no_hello", False),
        (encode_frame(Hello(bytes([1]) * 32)), "wrong_swarm", False),
        (encode_frame(Hello(SWARM, version=9)), "wrong_version", False),
        (b"", "stalled", True),
        (HELLO[:7], "stalled", True),
    ],
)
async def test_a_broken_rule_of_the_link(stage, data, fault, stays_connected):
    with stage.one_fault(fault):
        await stage.attacker.dial(stage.victim.address)
        stream = await stage.attacker.open_stream(stage.victim.peer_id, LINK_PROTOCOL)
        await stream.send_all(data)
        await stage.honest_peer_goes_on()
        await until_closed(stream)
        await stage.counted(fault)
    assert not stage.victim.links.is_linked(stage.attacker.peer_id)
    if not stays_connected:
        await stage.attacker_is_out()
    await stage.honest_peer_goes_on()


@pytest.mark.parametrize("data", [HELLO, HELLO + b"\x00\x00\x00\x20half a fr"])
async def test_a_link_that_falls_silent_ends_without_a_fault(stage, data):
    """A frozen peer looks the same as one whose battery died: no rule is broken, but the link is over."""
    await stage.attacker.dial(stage.victim.address)
    stream = await stage.attacker.open_stream(stage.victim.peer_id, LINK_PROTOCOL)
    await stream.send_all(data)
    await until(lambda: stage.victim.links.is_linked(stage.attacker.peer_id))
    await stage.honest_peer_goes_on()
    await until(lambda: not stage.victim.links.is_linked(stage.attacker.peer_id))
    assert stage.victim.faults == {}


# On the content protocol, as the one who asks

WANT = encode_frame(FileRequest(1, DIGEST))


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (FOUR_GIGABYTES, "frame_too_long"),
        (b"\x00\x00\x00\x02{}", "bad_message"),
        (encode_frame(OfferAck(1)), "bad_message"),
        (encode_frame(ChunkRequest(0, 1)), "unexpected_message"),
        (b"", "stalled"),
        (WANT[:20], "stalled"),
        (WANT + WANT, "unexpected_message"),
        (WANT + FOUR_GIGABYTES, "frame_too_long"),
        (WANT + encode_frame(Chunks(0, 1)), "bad_message"),
        (WANT + encode_frame(ChunkRequest(0, 0)), "bad_request"),
        (WANT + encode_frame(ChunkRequest(0, 3)), "bad_request"),
        (WANT + encode_frame(ChunkRequest(2, 1)), "bad_request"),
        (WANT + encode_frame(ChunkRequest(2**53, 2**53)), "bad_request"),
    ],
)
async def test_a_bad_question_costs_the_stream(stage, data, fault):
    with stage.one_fault(fault):
        await stage.attacker.dial(stage.victim.address)
        stream = await stage.attacker.open_stream(stage.victim.peer_id, CONTENT_PROTOCOL)
        await stream.send_all(data)
        await stage.honest_peer_goes_on()
        await until_closed(stream)
        await stage.counted(fault)
    await stage.honest_peer_goes_on()


async def test_a_receiver_that_does_not_read_costs_the_stream(stage):
    with stage.one_fault("stalled"):
        await stage.attacker.dial(stage.victim.address)
        stream = await stage.attacker.open_stream(stage.victim.peer_id, CONTENT_PROTOCOL)
        await stream.send_all(WANT + 50 * encode_frame(ChunkRequest(0, 1)))
        await until(lambda: stage.victim.server._places.num_active == 1)
        await stage.honest_peer_goes_on()
        await stage.counted("stalled")
        await until(lambda: stage.victim.server._places.num_active == 0)


async def test_one_who_asks_for_the_same_again_and_again_gets_it_so_many_times_only(stage):
    with stage.one_fault("too_many_requests"):
        await stage.attacker.dial(stage.victim.address)
        stream = await stage.attacker.open_stream(stage.victim.peer_id, CONTENT_PROTOCOL)
        await stream.send_all(WANT + 200 * encode_frame(ChunkRequest(1, 1)))
        await stage.honest_peer_goes_on()
        await until_closed(stream)
        await stage.counted("too_many_requests")
        await until(lambda: stage.victim.server._places.num_active == 0)
    sent_bytes = stage.attacker.traffic.bytes_in
    assert sent_bytes < (2 * 2 + SPARE_CHUNKS + 1) * len(CHUNKS[1])


async def test_requests_beyond_the_bounds_wait_in_line_and_then_are_told_busy(stage):
    """A flood of questions on streams that stay open: two are served at once, four wait, the honest one goes before."""
    await stage.attacker.dial(stage.victim.address)
    streams = [await stage.attacker.open_stream(stage.victim.peer_id, CONTENT_PROTOCOL) for _ in range(8)]
    answers = []
    for stream in streams:
        await stream.send_all(WANT)
        answers.append(await MessageReader(stream, FileHeader | FileRefused | Queued).receive())
    kinds = [type(answer) for answer in answers]
    most, line = DEFAULT_BOUNDS.num_places_per_peer, DEFAULT_BOUNDS.max_waiting_per_peer
    assert kinds == [FileHeader] * most + [Queued] * line + [FileRefused] * (len(streams) - most - line)
    assert answers[-1].reason == "busy"
    await stage.honest_peer_goes_on()


# On the content protocol, as the one who answers


SIZE, ROOT_BYTES = len(DATA), len(BLOCK)


def header(request_id=None, sha256=DIGEST, size_bytes=SIZE, root_bytes=ROOT_BYTES):
    def make(want):
        number = want.request_id if request_id is None else request_id
        return encode_frame(FileHeader(number, sha256, size_bytes, root_bytes)) + BLOCK

    return make


def chunks(first, count, *bodies):
    return encode_frame(Chunks(first, count)) + b"".join(bodies)


@pytest.mark.parametrize(
    ("head", "body", "kind"),
    [
        (header(request_id=4711), b"", "wrong_request_id"),
        (header(sha256=bytes(32)), b"", "wrong_hash"),
        (header(size_bytes=8 << 30), b"", "wrong_size"),
        (header(root_bytes=len(BLOCK) - 1), b"", "wrong_hash"),
        (header(root_bytes=8 << 30), b"", "too_long"),
        (header(), chunks(0, 2, CHUNKS[0], CHUNKS[1][:-1] + b"!"), "wrong_hash"),
        (header(), chunks(0, 2, CHUNKS[0], CHUNKS[1][:-1]), "cut_short"),
        (header(), chunks(1, 1, CHUNKS[1]), "unsolicited"),
        (header(), chunks(0, 3, *CHUNKS), "unsolicited"),
        (header(), chunks(0, 2**53), "unsolicited"),
        (header(), encode_frame(FileRefused(1, "x")), "unsolicited"),
        (header(), b"", "cut_short"),
        (lambda want: chunks(0, 1, CHUNKS[0]), b"", "unsolicited"),
        (lambda want: FOUR_GIGABYTES, b"", "frame_too_long"),
        (lambda want: b"\x00\x00\x00\x01\xc1", b"", "bad_message"),
    ],
)
async def test_a_bad_answer_is_recognised(stage, head, body, kind):
    async def give(stream):
        reader = MessageReader(stream, FileRequest | ChunkRequest)
        await stream.send_all(head(await reader.receive()))
        with trio.move_on_after(0.2):  # a request comes only after a sound header
            await reader.receive()
        await stream.send_all(body)
        await stream.aclose()

    await fetch_fails(stage, give, kind, misbehaved=True)


@pytest.mark.parametrize("size", [0, 5, 100, 100_000])
async def test_an_answer_that_stalls_ends(stage, size):
    """Before the header, inside of it, inside the root block, and inside a chunk."""

    async def give_in_part(stream):
        want = await MessageReader(stream, FileRequest).receive()
        await stream.send_all((header()(want) + chunks(0, 2, *CHUNKS))[:size])
        await trio.sleep_forever()

    await fetch_fails(stage, give_in_part, "stalled", misbehaved=False)


async def test_a_flood_of_chunks_stays_in_the_window(stage):
    """What nobody asked for is not read: the flooder fills its window, not our memory."""
    sent_bytes = 0

    async def flood(stream):
        nonlocal sent_bytes
        want = await MessageReader(stream, FileRequest).receive()
        await stream.send_all(header()(want) + chunks(0, 2, *CHUNKS))
        while True:
            await stream.send_all(bytes(65536))
            sent_bytes += 65536

    stage.attacker.set_handler(CONTENT_PROTOCOL, flood)
    await stage.victim.transport.dial(stage.attacker.addresses()[0])
    await stage.victim.get(stage.attacker.peer_id)
    await stage.honest_peer_goes_on()
    assert sent_bytes < 32 << 20
    assert stage.victim.misbehaviour == []


async def fetch_fails(stage, handler, kind, *, misbehaved):
    stage.attacker.set_handler(CONTENT_PROTOCOL, handler)
    await stage.victim.transport.dial(stage.attacker.addresses()[0])
    with pytest.raises(FetchError) as caught:
        await stage.victim.get(stage.attacker.peer_id)
    assert (caught.value.kind, caught.value.misbehaved) == (kind, misbehaved)
    assert stage.victim.misbehaviour == ([(stage.attacker.peer_id, kind)] if misbehaved else [])
    assert stage.victim.received.objects() == [], "nothing of it counts"
    await stage.honest_peer_goes_on()
