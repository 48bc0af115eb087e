"""Downloads: which bytes arrive from which provider. In virtual time, and over TCP on loopback."""

import hashlib
from contextlib import closing

import pytest
import trio

from peer.core.messages import Chunks, FileRefused
from peer.errors import FetchError
from peer.net.content.download import MAX_PROVIDERS, Fetcher, FetchSpec
from peer.net.content.protocol import CONTENT_PROTOCOL, INLINE_BYTES, ContentServer
from peer.net.libp2p_host import Libp2pTransport
from peer.net.link import encode_frame
from peer.store.content import ContentStore
from peer.store.dag import root_digest
from tests.waiting import until

from .stage import CHUNK, answer, chunk, content, model, set_script

DATA = content(20 * CHUNK + 1000)


@pytest.mark.parametrize("size", [0, 1, CHUNK, CHUNK + 1, 7 * CHUNK, 20 * CHUNK + 1000])
async def test_an_object_arrives_whole(autojump_clock, make_stage, size):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA[:size])
    assert await asker.get(stored.digest, giver) == DATA[:size]
    await trio.sleep(1)
    assert (giver.server.num_served, giver.server._places.num_active) == (1, 0)
    assert giver.server.faults == {}
    assert asker.store.info(stored.digest).root == stored.root


async def test_a_small_object_takes_one_round_trip(autojump_clock, make_stage):
    asker, giver = (await make_stage(2, lambda one, other: 0.1)).parties
    stored = giver.add(DATA[: 3 * CHUNK], chunk_bytes=INLINE_BYTES)
    began = trio.current_time()
    await asker.get(stored.digest, giver)
    assert trio.current_time() - began == pytest.approx(0.2)


async def test_threads_do_the_same_work(make_stage, tmp_path):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)
    for party in (asker, giver):
        party.fetcher._offload = party.server.offload = trio.to_thread.run_sync
    with trio.fail_after(20):
        assert await asker.get(stored.digest, giver) == DATA


async def test_two_chunks_are_hashed_at_the_same_time(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)

    async def slowly(function, *args):
        await trio.sleep(1 if getattr(function, "__name__", "") == "write" else 0)
        return function(*args)

    asker.fetcher._offload = slowly
    began = trio.current_time()
    assert await asker.get(stored.digest, giver) == DATA
    assert trio.current_time() - began == pytest.approx(11), "21 chunks"


async def test_what_is_here_already_is_not_sent_again(autojump_clock, make_stage):
    """A partly frozen model: of 16 chunks two have changed since the last snapshot."""
    asker, giver = (await make_stage(2)).parties
    before = giver.add(DATA[: 16 * CHUNK], "before")
    changed = bytearray(DATA[: 16 * CHUNK])
    changed[3 * CHUNK] ^= 1
    changed[15 * CHUNK] ^= 1
    after = giver.add(bytes(changed), "after")
    await asker.get(before.digest, giver)
    bytes_before = asker.transport.traffic.bytes_in
    assert await asker.get(after.digest, giver) == changed
    assert asker.transport.traffic.bytes_in - bytes_before < 2 * CHUNK + 2000


async def test_a_chunk_that_occurs_often_is_sent_once(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    zeros = giver.add(bytes(50 * CHUNK))
    assert await asker.get(zeros.digest, giver) == bytes(50 * CHUNK)
    assert asker.transport.traffic.bytes_in < CHUNK + 4000


async def test_what_is_here_whole_is_not_asked_for_beyond_its_root(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)
    asker.add(DATA)
    assert await asker.get(stored.digest, giver) == DATA
    assert asker.transport.traffic.bytes_in < 2000


async def test_several_providers_bring_one_object(autojump_clock, make_stage):
    asker, *givers = (await make_stage(4, lambda one, other: 0.05)).parties
    stored, *_ = [giver.add(DATA) for giver in givers]
    assert await asker.get(stored.digest, *givers) == DATA
    assert all(giver.server.uplink.num_bytes > 2 * CHUNK for giver in givers)
    assert asker.transport.traffic.bytes_in < len(DATA) + 4 * CHUNK, "next to nothing comes twice"


async def test_a_giver_with_a_failing_disk_gives_no_wrong_byte_and_is_no_liar(autojump_clock, make_stage):
    asker, honest, failing = (await make_stage(3, lambda one, other: 0.05)).parties
    stored = honest.add(DATA)
    path = failing.add(DATA).path
    path.write_bytes(DATA[: 9 * CHUNK] + bytes(len(DATA) - 9 * CHUNK))
    assert await asker.get(stored.digest, failing, honest) == DATA
    assert asker.misbehaviour == []
    assert failing.store.info(stored.digest) is None


async def test_a_liar_costs_its_ban_and_nothing_else(autojump_clock, make_stage):
    asker, honest, liar = (await make_stage(3, lambda one, other: 0.05)).parties
    stored = honest.add(DATA)
    liar.add(DATA)

    async def lie(stream, reader, want):
        await stream.send_all(model(stored, liar.store, want))
        while (get := await reader.receive()) is not None:
            await stream.send_all(encode_frame(Chunks(get.first, get.count)) + bytes(get.count * CHUNK))

    set_script(liar, lie)
    assert await asker.get(stored.digest, liar, honest) == DATA
    assert asker.misbehaviour == [(liar.peer_id, "wrong_hash")]


async def test_a_root_block_that_is_a_lie(autojump_clock, make_stage):
    asker, honest, liar = (await make_stage(3)).parties
    stored = honest.add(DATA)
    other = liar.add(DATA[::-1])

    async def lie(stream, reader, want):
        await stream.send_all(model(other, liar.store, want))

    set_script(liar, lie)
    assert await asker.get(stored.digest, liar, honest) == DATA
    assert asker.misbehaviour == [(liar.peer_id, "wrong_hash")]
    assert asker.store.info(other.digest) is None


async def test_a_provider_that_dies_in_the_middle(autojump_clock, make_stage):
    asker, honest, mortal = (await make_stage(3, lambda one, other: 0.05)).parties
    stored = honest.add(DATA)
    mortal.add(DATA)

    async def die(stream, reader, want):
        await stream.send_all(model(stored, mortal.store, want))
        get = await reader.receive()
        await stream.send_all(answer(DATA, get)[: CHUNK // 2])
        await mortal.transport.disconnect(stream.peer)

    set_script(mortal, die)
    assert await asker.get(stored.digest, mortal, honest) == DATA
    assert asker.misbehaviour == []


async def test_a_provider_that_never_delivers_does_not_hold_up_the_others(autojump_clock, make_stage):
    """It is out after `stall_s`; what it was asked for is here long before."""
    asker, honest, idler = (await make_stage(3, lambda one, other: 0.01)).parties
    stored = honest.add(DATA)
    idler.add(DATA)

    async def idle(stream, reader, want):
        await stream.send_all(model(stored, idler.store, want))
        await trio.sleep_forever()

    set_script(idler, idle)
    began = trio.current_time()
    assert await asker.get(stored.digest, idler, honest) == DATA
    assert trio.current_time() - began < 3


async def test_a_cut_connection_and_then_the_rest(autojump_clock, make_stage):
    stage = await make_stage(2)
    asker, giver = stage.parties
    stored = giver.add(DATA)

    async def vanish(stream, reader, want):
        await stream.send_all(model(stored, giver.store, want))
        await stream.send_all(answer(DATA, await reader.receive()))
        await trio.sleep(1)
        stage.network.drop("a", "b")

    set_script(giver, vanish)
    error = await asker.failure(stored.digest, giver)
    assert (error.kind, error.misbehaved) == ("broken", False)
    first_bytes = asker.transport.traffic.bytes_in
    giver.restart_parts()
    await asker.transport.dial("/memory/b")
    assert await asker.get(stored.digest, giver) == DATA
    assert first_bytes > 2 * CHUNK
    assert asker.transport.traffic.bytes_in < len(DATA) + CHUNK, "what had come was not sent again"


async def test_a_broken_stream_is_opened_again_while_the_connection_stands(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)

    async def break_off(stream, reader, want):
        giver.restart_parts()
        await stream.send_all(model(stored, giver.store, want))
        await stream.send_all(answer(DATA, await reader.receive()))
        await stream.reset()

    set_script(giver, break_off)
    assert await asker.get(stored.digest, giver) == DATA


async def test_a_fetch_moves_to_a_better_path_with_what_is_left(autojump_clock, make_stage):
    """What is on its way still comes on the old one; nothing comes twice."""
    stage = await make_stage(2, lambda one, other: 0.1)
    asker, giver = stage.parties
    data = content(100 * CHUNK)
    stored = giver.add(data)
    stage.network.open_direct("a", "b", "quic")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(asker.get, stored.digest, giver)
        await trio.sleep(0.7)
        (old,) = asker.transport.connections[giver.peer_id].streams
        stage.network.open_direct("a", "b")
        await until(lambda: asker.transport.connections[giver.peer_id].streams, within_s=5, every_s=0.1)
        (new,) = asker.transport.connections[giver.peer_id].streams
        assert (old.path, old.is_over, new.path) == ("quic", True, "direct")
    assert asker.store.info(stored.digest) is not None
    assert asker.transport.traffic.bytes_in < len(data) + CHUNK
    await trio.sleep(1)
    assert giver.server._places.num_active == 0
    assert giver.server.faults == {}


async def test_a_cancelled_fetch_and_a_restart_and_then_the_rest(autojump_clock, make_stage):
    asker, giver = (await make_stage(2, lambda one, other: 0.1)).parties
    stored = giver.add(DATA)
    with trio.move_on_after(0.75):
        await asker.get(stored.digest, giver)
    come_bytes = asker.transport.traffic.bytes_in
    assert 2 * CHUNK < come_bytes < len(DATA) - 2 * CHUNK
    assert asker.store.info(stored.digest) is None
    asker.reopen_store()
    assert await asker.get(stored.digest, giver) == DATA
    assert asker.transport.traffic.bytes_in < len(DATA) + 4 * CHUNK
    await trio.sleep(1)
    assert asker.transport.connections[giver.peer_id].streams == []


async def test_two_who_want_the_same_share_one_fetch(autojump_clock, make_stage, nursery):
    asker, one, other = (await make_stage(3, lambda one, other: 0.1)).parties
    stored = one.add(DATA)
    other.add(DATA)
    got = []

    async def get(provider, reason):
        got.append(await asker.get(stored.digest, provider, pinned=reason))

    async with trio.open_nursery() as both:
        both.start_soon(get, one, "first")
        both.start_soon(get, other, "second")
    assert got == [DATA, DATA]
    assert asker.transport.traffic.bytes_in < len(DATA) + 4 * CHUNK
    assert asker.store.info(stored.digest).pins == ("first", "second")


async def test_who_asks_while_the_last_byte_is_written_gets_it_too(autojump_clock, make_stage, nursery):
    asker, giver, late = (await make_stage(3)).parties
    stored, writes, asked = giver.add(DATA), trio.Event(), []

    async def slow_disk(work, *args):
        if getattr(work, "__name__", "") == "commit":
            writes.set()
            await trio.sleep(1)
        return work(*args)

    async def ask(provider):
        asked.append(await asker.get(stored.digest, provider))

    asker.fetcher._offload = slow_disk
    nursery.start_soon(ask, giver)
    await writes.wait()
    await ask(late)
    await until(lambda: asked == [DATA, DATA])


async def test_providers_that_are_found_meanwhile(autojump_clock, make_stage):
    asker, one, other = (await make_stage(3, lambda one, other: 0.1)).parties
    stored = one.add(DATA)
    other.add(DATA)

    async def find(add):
        for giver in (one, other, one):
            await trio.sleep(0.1)
            add(giver.peer_id)

    progress = []
    await asker.fetcher.fetch(FetchSpec(stored.digest), find=find, on_progress=progress.append)
    assert asker.store.info(stored.digest).path.read_bytes() == DATA
    assert other.server.uplink.num_bytes > CHUNK
    assert [p.have_bytes for p in progress] == sorted(p.have_bytes for p in progress)
    assert progress[-1].have_bytes == progress[-1].size_bytes == len(DATA)


async def test_nobody_has_it(autojump_clock, make_stage):
    asker, *others = (await make_stage(3)).parties
    error = await asker.failure(bytes(32), *others)
    assert (error.kind, error.misbehaved) == ("no_provider", False)
    assert (await asker.failure(bytes(32))).kind == "no_provider"
    assert (await asker.failure(bytes(32), others[0])).kind == "refused:unknown"


async def test_more_providers_than_are_asked_at_once_are_kept_in_reserve(autojump_clock, make_stage):
    asker, *others = (await make_stage(MAX_PROVIDERS + 3)).parties
    stored = others[-1].add(DATA)
    assert await asker.get(stored.digest, *others) == DATA


async def test_the_size_that_an_author_states_is_kept_to(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)
    error = await asker.failure(stored.digest, giver, size_bytes=len(DATA) - 1)
    assert (error.kind, error.misbehaved) == ("wrong_size", True)
    error = await asker.failure(stored.digest, giver, max_bytes=len(DATA) - 1)
    assert (error.kind, error.misbehaved) == ("too_large", False)
    assert await asker.get(stored.digest, giver, size_bytes=len(DATA), max_bytes=len(DATA)) == DATA


async def test_a_full_store_is_our_own_trouble(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)
    asker.reopen_store(max_bytes=1000)
    error = await asker.failure(stored.digest, giver)
    assert (error.kind, error.misbehaved) == ("disk", False)


def hang(*pieces):
    async def script(stream, reader, want):
        for piece in pieces:
            await stream.send_all(piece(want) if callable(piece) else piece)
        await trio.sleep_forever()

    return script


def then_end(*pieces):
    async def script(stream, reader, want):
        for piece in pieces:
            await stream.send_all(piece(want) if callable(piece) else piece)
        await stream.aclose()

    return script


BAD_BLOCK = b"no root block"
REFUSE = staticmethod(lambda reason, request_id=1: encode_frame(FileRefused(request_id, reason)))


@pytest.mark.parametrize(
    ("answer_of", "kind", "misbehaved"),
    [
        (lambda good: then_end(), "cut_short", True),
        (lambda good: hang(), "stalled", False),
        (lambda good: hang(b"\x00\x00"), "stalled", False),
        (lambda good: then_end(b"\xff" * 8), "frame_too_long", True),
        (lambda good: then_end(b"\x00\x00\x00\x02{}"), "bad_message", True),
        (lambda good: then_end(lambda want: good(want, request_id=2)), "wrong_request_id", True),
        (lambda good: then_end(lambda want: good(want, sha256=bytes(32))), "wrong_hash", True),
        (lambda good: then_end(lambda want: good(want, size_bytes=1)), "wrong_size", True),
        (lambda good: then_end(lambda want: good(want, root_bytes=1)), "wrong_hash", True),
        (lambda good: then_end(lambda want: good(want, root_bytes=1 << 40)), "too_long", True),
        (lambda good: then_end(lambda want: good(want)[:-1]), "cut_short", True),
        (lambda good: hang(lambda want: good(want)[:-1]), "stalled", False),
        (lambda good: then_end(good), "cut_short", True),
        (lambda good: hang(good), "stalled", False),
        (lambda good: hang(good, encode_frame(Chunks(1, 1))), "unsolicited", True),
        (lambda good: hang(good, encode_frame(Chunks(0, 60))), "unsolicited", True),
        (lambda good: hang(good, lambda want: good(want)), "unsolicited", True),
        (lambda good: hang(good, encode_frame(Chunks(0, 0))), "gone", False),
        (lambda good: hang(encode_frame(Chunks(0, 1))), "unsolicited", True),
        (lambda good: hang(good, encode_frame(Chunks(0, 1)), bytes(CHUNK)), "wrong_hash", True),
        (lambda good: then_end(good, encode_frame(Chunks(0, 1)), chunk(DATA, 0)[:-1]), "cut_short", True),
        (lambda good: hang(good, encode_frame(Chunks(0, 1)), chunk(DATA, 0)[:-1]), "stalled", False),
        (lambda good: then_end(encode_frame(FileRefused(1, "busy"))), "refused:busy", False),
        (lambda good: then_end(encode_frame(FileRefused(1, "x" * 64))), "refused:other", False),
        (lambda good: then_end(encode_frame(FileRefused(2, "busy"))), "wrong_request_id", True),
    ],
)
async def test_bad_answers(autojump_clock, make_stage, answer_of, kind, misbehaved):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)

    def good(want, **changes):
        return model(stored, giver.store, want, **changes)

    set_script(giver, answer_of(good))
    with trio.fail_after(200):
        error = await asker.failure(stored.digest, giver, request_id=1)
    assert (error.kind, error.misbehaved) == (kind, misbehaved)
    assert asker.misbehaviour == ([(giver.peer_id, kind)] if misbehaved else [])
    await trio.sleep(1)
    assert asker.transport.connections[giver.peer_id].streams == []


async def test_a_digest_of_something_that_is_no_root_block(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)

    async def junk(stream, reader, want):
        head = model(stored, giver.store, want, root_bytes=len(BAD_BLOCK))
        await stream.send_all(head[: head.index(giver.store.root(stored.digest))] + BAD_BLOCK)

    set_script(giver, junk)
    error = await asker.failure(root_digest(BAD_BLOCK), giver)
    assert (error.kind, error.misbehaved) == ("bad_root", False)
    error = await asker.failure(hashlib.sha256(BAD_BLOCK).digest(), giver, size_bytes=len(DATA))
    assert (error.kind, error.misbehaved) == ("bad_root", True), "its author offered it"


async def test_chunks_that_trickle_are_a_stall(autojump_clock, make_stage):
    """A byte every four seconds never stalls for five, and would take days."""
    asker, giver = (await make_stage(2)).parties
    stored = giver.add(DATA)

    async def trickle(stream, reader, want):
        await stream.send_all(model(stored, giver.store, want))
        get = await reader.receive()
        for byte in answer(DATA, get):
            await stream.send_all(bytes([byte]))
            await trio.sleep(4)

    set_script(giver, trickle)
    with trio.fail_after(3 * 69 + 10):
        error = await asker.failure(stored.digest, giver)
    assert error.kind == "stalled"


async def test_a_peer_that_does_not_speak_it_is_broken_not_bad(autojump_clock, make_stage):
    asker, giver = (await make_stage(2)).parties
    del giver.transport.handlers[CONTENT_PROTOCOL]
    error = await asker.failure(bytes(32), giver)
    assert (error.kind, error.misbehaved) == ("broken", False)


async def test_a_fetch_that_everybody_gave_up_fails_for_who_waits(autojump_clock, make_stage, nursery):
    asker, giver = (await make_stage(2, lambda one, other: 1.0)).parties
    stored = giver.add(DATA)
    with trio.CancelScope() as first:
        failed = trio.Event()

        async def wait_too():
            await trio.sleep(0.1)
            with pytest.raises(FetchError):
                await asker.get(stored.digest, giver)
            failed.set()

        async def give_up():
            await trio.sleep(1)
            first.cancel()

        nursery.start_soon(wait_too)
        nursery.start_soon(give_up)
        await asker.get(stored.digest, giver)
    with trio.fail_after(5):
        await failed.wait()


LARGE = content(12_345_678)


async def test_two_providers_and_both_directions(nursery, tmp_path):
    names = ["asker", "one", "other"]
    transports = [Libp2pTransport(name.encode().ljust(32, b"."), ["/ip4/127.0.0.1/tcp/0"]) for name in names]
    stores = [ContentStore(tmp_path / name, max_bytes=1 << 30) for name in names]
    (tmp_path / "model").write_bytes(LARGE)
    (tmp_path / "back").write_bytes(LARGE[::-1])
    with closing(stores[0]), closing(stores[1]), closing(stores[2]), trio.fail_after(60):
        servers = []
        for transport, store in zip(transports, stores, strict=True):
            await nursery.start(transport.run)
            servers.append(ContentServer(store, lambda peer, want: ""))
            servers[-1].register(transport)
        for provider in transports[1:]:
            await transports[0].dial(provider.addresses()[0])
        there = [store.add_file(tmp_path / "model", in_place=True) for store in stores[1:]]
        back = stores[0].add_file(tmp_path / "back", in_place=True)
        got = {}

        async def fetch(index, digest, providers):
            fetcher = Fetcher(transports[index], stores[index])
            stored = await fetcher.fetch(FetchSpec(digest), [transports[i].peer_id for i in providers])
            got[index] = stored.path.read_bytes()

        async with trio.open_nursery() as both:
            both.start_soon(fetch, 0, there[0].digest, [1, 2])
            both.start_soon(fetch, 1, back.digest, [0])
        assert got == {0: LARGE, 1: LARGE[::-1]}
        assert all(server.uplink.num_bytes > 1_000_000 for server in servers), "each has brought its share"
