"""Providers of a model that lie, stall, flood or say what nobody asked, beside one that delivers."""

from contextlib import suppress

import pytest
import trio

from peer.core.messages import ChunkRequest, Chunks, FileHeader, FileRequest
from peer.errors import FetchError, NetError
from peer.net.content.download import FetchSpec
from peer.net.content.protocol import CONTENT_PROTOCOL
from peer.net.link import MessageReader, encode_frame

from .conftest import CHUNK, DATA


async def head(stage, stream):
    """Read the request, and answer with the sound beginning of an answer."""
    reader = MessageReader(stream, FileRequest | ChunkRequest)
    want = await reader.receive()
    root = stage.friend.store.get(stage.friend.digest).block
    await stream.send_all(encode_frame(FileHeader(want.request_id, want.sha256, len(DATA), len(root))) + root)
    return reader


async def lie(stage, stream):
    """Wrong bytes in the place of every chunk."""
    reader = await head(stage, stream)
    while isinstance(get := await reader.receive(), ChunkRequest):
        sizes = [len(DATA[one * CHUNK : (one + 1) * CHUNK]) for one in range(get.first, get.first + get.count)]
        await stream.send_all(encode_frame(Chunks(get.first, get.count)) + bytes(sum(sizes)))


async def stall(stage, stream):
    """Nothing, for ever."""
    await head(stage, stream)
    await trio.sleep_forever()


async def say_nothing(stage, stream):
    """Not even a beginning."""
    await trio.sleep_forever()


async def flood(stage, stream):
    """Chunks that nobody has asked for, without end."""
    await head(stage, stream)
    while True:
        await stream.send_all(encode_frame(Chunks(0, 1)) + DATA[:CHUNK])


HOSTILE = {"lies": lie, "stalls": stall, "says nothing": say_nothing, "floods": flood}


async def provider(stage, deed, ip: str):
    attacker = await stage.attacker(ip)

    async def give(stream):
        with suppress(NetError):
            await deed(stage, stream)

    attacker.transport.set_handler(CONTENT_PROTOCOL, give)
    return attacker


@pytest.mark.parametrize("deed", HOSTILE.values(), ids=HOSTILE)
async def test_a_hostile_provider_alone_delivers_nothing_and_costs_little(autojump_clock, stage, deed):
    attacker = await provider(stage, deed, "25.9.9.9")
    with pytest.raises(FetchError), trio.fail_after(60):
        await stage.victim.fetcher.fetch(FetchSpec(stage.friend.digest, durable=False), [attacker.peer_id])
    assert stage.victim.received.objects() == []
    await stage.honest_peer_goes_on()


async def test_one_that_delivers_is_enough_among_all_of_them(autojump_clock, stage):
    blamed = []
    stage.victim.fetcher._on_misbehaviour = lambda peer, kind: blamed.append((peer, kind))
    hostile = {name: await provider(stage, deed, f"25.9.{i}.1") for i, (name, deed) in enumerate(HOSTILE.items())}
    providers = [*(one.peer_id for one in hostile.values()), stage.friend.peer_id]
    with trio.fail_after(60):
        stored = await stage.victim.fetcher.fetch(FetchSpec(stage.friend.digest, durable=False), providers)
    assert stored.path.read_bytes() == DATA
    assert dict(blamed).keys() <= {hostile["lies"].peer_id, hostile["floods"].peer_id}
    await stage.honest_peer_goes_on()
