"""What a peer gives out, to whom, and how fast: in virtual time, over minutes of it."""

import pytest
import trio

from peer.core.messages import ChunkRequest, Chunks, FileHeader, FileRefused, FileRequest, Queued
from peer.core.uploads import UploadLimits
from peer.net.content.protocol import CONTENT_PROTOCOL, MAX_QUEUED_S, TransferDeadlines, Uplink
from peer.net.link import MessageReader, send_message

from .stage import CHUNK, KIB, content

DATA = content(40 * CHUNK)
PATIENT = TransferDeadlines(stall_s=60, min_bytes_per_s=100)


async def ask(asker, giver, digest, request_id=1):
    stream = await asker.transport.open_stream(giver.peer_id, CONTENT_PROTOCOL)
    await send_message(stream, FileRequest(request_id, digest))
    return stream, MessageReader(stream, FileHeader | FileRefused | Queued | Chunks)


async def test_who_finds_all_places_taken_waits_in_line_and_is_told_where(autojump_clock, make_stage):
    giver, *askers = (await make_stage(4)).parties
    stored = giver.add(DATA)
    giver.restart_parts(bounds=UploadLimits(num_places=3, num_places_per_peer=2, max_waiting_per_peer=1))
    asked = [
        await ask(asker, giver, stored.digest)
        for asker in (askers[0], askers[0], askers[0], askers[0], askers[1], askers[2])
    ]
    answers = [await reader.receive() for _, reader in asked]
    assert [type(answer) for answer in answers] == [FileHeader, FileHeader, Queued, FileRefused, FileHeader, Queued]
    assert (answers[2].place, answers[3].reason, answers[5].place) == (1, "busy", 2)
    await asked[4][0].aclose()
    with trio.fail_after(0.5):
        answer = await asked[5][1].receive()
    assert isinstance(answer, FileHeader), "the other one has two places already"
    assert isinstance(await asked[2][1].receive(), Queued), "a sign of life"
    await trio.sleep(200)  # nobody asks for anything: all have to go
    assert giver.server._places.num_active == 0
    assert giver.server.faults == {}, "who has enough is no offender"


async def test_who_waits_gets_the_whole_object_in_the_end(autojump_clock, make_stage):
    giver, *askers = (await make_stage(6)).parties
    stored = giver.add(DATA)
    giver.restart_parts(bounds=UploadLimits(num_places=1), uplink=Uplink(bytes_per_s=100_000))
    got = []

    async def get(asker) -> None:
        got.append(await asker.get(stored.digest, giver))

    async with trio.open_nursery() as nursery:
        for asker in askers:
            nursery.start_soon(get, asker)
    assert got == [DATA] * 5, "the last one has waited for longer than any stall"


async def test_the_wait_in_line_ends_too(autojump_clock, make_stage):
    giver, one, other = (await make_stage(3)).parties
    stored = giver.add(DATA)
    giver.restart_parts(bounds=UploadLimits(num_places=1), pace=TransferDeadlines(stall_s=1000))
    await ask(one, giver, stored.digest)
    _, reader = await ask(other, giver, stored.digest)
    with trio.fail_after(MAX_QUEUED_S + 2):
        while isinstance(answer := await reader.receive(), Queued):
            pass
    assert answer == FileRefused(1, "busy")


async def test_who_leaves_the_line_is_not_waited_for(autojump_clock, make_stage):
    giver, one, other = (await make_stage(3)).parties
    stored = giver.add(DATA)
    giver.restart_parts(bounds=UploadLimits(num_places=1))
    first, _ = await ask(one, giver, stored.digest)
    leaving, _ = await ask(other, giver, stored.digest)
    await leaving.reset()
    await trio.sleep(2)
    await first.aclose()
    with trio.fail_after(1):
        assert await one.get(stored.digest, giver) == DATA


async def test_guests_leave_places_for_members(autojump_clock, make_stage):
    num_guests = UploadLimits().num_places_for_guests + 1
    giver, member, *guests = (await make_stage(2 + num_guests)).parties
    stored = giver.add(DATA)
    giver.server._is_guest = lambda peer: peer != member.peer_id
    answers = [await (await ask(guest, giver, stored.digest))[1].receive() for guest in guests]
    assert [type(answer) for answer in answers] == [FileHeader] * (num_guests - 1) + [Queued]
    assert await member.get(stored.digest, giver) == DATA


async def test_who_does_not_read_loses_the_stream(autojump_clock, make_stage):
    giver, asker = (await make_stage(2)).parties
    stored = giver.add(DATA)
    stream, _ = await ask(asker, giver, stored.digest)
    await send_message(stream, ChunkRequest(0, 40))
    await trio.sleep(200)
    assert giver.server._places.num_active == 0
    assert giver.server.faults == {"stalled": 1}


async def test_who_takes_a_byte_at_a_time_loses_the_stream(autojump_clock, make_stage):
    giver, asker = (await make_stage(2)).parties
    stored = giver.add(DATA)
    stream, reader = await ask(asker, giver, stored.digest)
    assert isinstance(await reader.receive(), FileHeader)
    await send_message(stream, ChunkRequest(0, 40))
    taken = 0
    with trio.fail_after(400):
        while giver.server._places.num_active:
            taken += len(await stream.receive_some(1))
            await trio.sleep(1)
    assert giver.server.faults == {"stalled": 1}
    assert 0 < taken < 200


async def test_what_is_not_permitted_is_refused_with_the_reason(autojump_clock, make_stage):
    giver, asker = (await make_stage(2)).parties
    stored = giver.add(DATA)
    giver.refusal = "not_a_member"
    assert (await asker.failure(stored.digest, giver)).kind == "refused:not_a_member"
    giver.refusal = ""
    assert await asker.get(stored.digest, giver) == DATA


async def test_an_object_that_is_damaged_on_the_way_breaks_off(autojump_clock, make_stage):
    """Nothing wrong is ever sent: the store says so, and the upload ends."""
    giver, asker = (await make_stage(2)).parties
    stored = giver.add(DATA)
    giver.reopen_store()
    with stored.path.open("r+b") as file:
        file.seek(39 * CHUNK)
        file.write(b"rot")
    error = await asker.failure(stored.digest, giver)
    assert (error.kind, error.misbehaved) in [("broken", False), ("refused:unknown", False)]
    assert giver.store.num_damaged == 1


async def test_the_rate_in_total_holds(autojump_clock, make_stage):
    """Within 5 % over virtual minutes, whoever asks."""
    stage = await make_stage(4)
    giver, *askers = stage.parties
    stored = giver.add(content(12 * 1024 * KIB))
    giver.restart_parts(uplink=Uplink(bytes_per_s=50_000), pace=PATIENT)
    sent = await send_for(120, giver, askers, stored)
    assert sum(sent) == pytest.approx(120 * 50_000, rel=0.05)


async def test_the_rate_per_peer_holds(autojump_clock, make_stage):
    stage = await make_stage(3)
    giver, *askers = stage.parties
    stored = giver.add(content(6 * 1024 * KIB))
    giver.restart_parts(uplink=Uplink(bytes_per_s_per_peer=20_000), pace=PATIENT)
    sent = await send_for(120, giver, askers, stored)
    assert sent == [pytest.approx(120 * 20_000, rel=0.05)] * 2


async def test_receivers_share_fairly_and_a_slow_one_holds_up_nobody(autojump_clock, make_stage):
    """Four receivers of a line of 200 kB/s: one takes 10 kB/s, the other three share what it leaves."""
    stage = await make_stage(5)
    giver, slow, *fast = stage.parties
    stored = giver.add(content(12 * 1024 * KIB))
    giver.restart_parts(uplink=Uplink(bytes_per_s=200_000), pace=PATIENT)
    slow_bytes = 0

    async def take_slowly():
        nonlocal slow_bytes
        stream, _ = await ask(slow, giver, stored.digest)
        await send_message(stream, ChunkRequest(0, 64))
        while True:
            slow_bytes += len(await stream.receive_some(1000))
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_slowly)
        sent = await send_for(120, giver, fast, stored)
        nursery.cancel_scope.cancel()
    assert slow_bytes == pytest.approx(120 * 10_000, rel=0.05)
    expected = (120 * 200_000 - slow_bytes - 256 * KIB) / 3  # a window full lies in front of the slow one
    assert sent == [pytest.approx(expected, rel=0.05)] * 3


async def send_for(seconds, giver, askers, stored):
    """Have these fetch at the same time; return how many bytes each has got."""
    before = [asker.transport.traffic.bytes_in for asker in askers]
    for asker in askers:
        asker.restart_parts(pace=PATIENT)
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for asker in askers:
                nursery.start_soon(asker.get, stored.digest, giver)
            await trio.sleep_forever()
    return [asker.transport.traffic.bytes_in - had for asker, had in zip(askers, before, strict=True)]
