"""Peers with content stores in a memory network, in virtual time; files of them are read in the calling task."""

import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from peer.core.messages import ChunkRequest, Chunks, FileHeader, FileRequest, PeerId
from peer.errors import FetchError
from peer.net.content.download import Fetcher, FetchSpec
from peer.net.content.protocol import CONTENT_PROTOCOL, ContentServer, TransferDeadlines, Uplink
from peer.net.link import MessageReader, encode_frame
from peer.net.transport import Stream, StreamHandler, inline
from peer.store.content import ContentStore
from peer.store.content_objects import StoredObject
from tests.doubles.memory_transport import MemoryNetwork
from tests.net.swarm import peer_ids

KIB = 1024
CHUNK = 64 * KIB
PACE = TransferDeadlines(stall_s=5, min_bytes_per_s=1024)


def content(size_bytes: int, seed: str = "") -> bytes:
    """Bytes of which no two chunks are alike."""
    return hashlib.shake_256(seed.encode()).digest(size_bytes)


class Party:
    """A peer that serves and fetches."""

    def __init__(self, network: MemoryNetwork, name: str, peer_id: PeerId, folder: Path) -> None:
        self.name = name
        self.peer_id = peer_id
        self.folder = folder / name
        self.folder.mkdir(parents=True)
        self.transport = network.transport(name, peer_id)
        self.store = ContentStore(self.folder / "content", max_bytes=1 << 30)
        self.misbehaviour: list[tuple[PeerId, str]] = []
        self.refusal = ""
        self.restart_parts()

    def restart_parts(self, *, pace: TransferDeadlines = PACE, uplink: Uplink | None = None, **server: Any) -> None:
        """Make server and fetcher anew, as a restart of the daemon does."""
        self.fetcher = Fetcher(
            self.transport,
            self.store,
            pace=pace,
            offload=inline,
            on_misbehaviour=lambda peer, kind: self.misbehaviour.append((peer, kind)),
        )
        self.server = ContentServer(
            self.store, lambda peer, want: self.refusal, pace=pace, uplink=uplink, offload=inline, **server
        )
        self.server.register(self.transport)

    def reopen_store(self, max_bytes: int = 1 << 30) -> None:
        """Lose everything in memory."""
        self.store.close()
        self.store = ContentStore(self.folder / "content", max_bytes=max_bytes)
        self.restart_parts()

    def add(self, data: bytes, name: str = "model", chunk_bytes: int = CHUNK) -> StoredObject:
        path = self.folder / name
        path.write_bytes(data)
        return self.store.add_file(path, in_place=False, chunk_bytes=chunk_bytes)

    async def get(self, digest: bytes, *providers: Party, **wanted: object) -> bytes:
        """Fetch from these; return the bytes that are in the store then."""
        ids = [provider.peer_id for provider in providers]
        stored = await self.fetcher.fetch(FetchSpec(digest, **wanted), ids)  # type: ignore[arg-type]
        return stored.path.read_bytes()

    async def failure(self, digest: bytes, *providers: Party, **wanted: object) -> FetchError:
        try:
            await self.get(digest, *providers, **wanted)
        except FetchError as error:
            return error
        raise AssertionError("it came")


class Stage:
    """Parties a, b, c, ...; a knows all the others."""

    def __init__(self, folder: Path, count: int, delay_s: Callable[[str, str], float] = lambda one, other: 0.0) -> None:
        self.network = MemoryNetwork(delay_s)
        names = [chr(ord("a") + i) for i in range(count)]
        self.parties = [
            Party(self.network, name, peer_id, folder)
            for name, (_, peer_id) in zip(names, peer_ids(count), strict=True)
        ]

    def close(self) -> None:
        for party in self.parties:
            party.store.close()


# Hostile and broken providers, by hand


def model(stored: StoredObject, store: ContentStore, want: FileRequest, **changes: object) -> bytes:
    """The honest beginning of an answer: header and root block."""
    block = store.root(stored.digest)
    assert block is not None
    fields = {"request_id": want.request_id, "sha256": want.sha256, "size_bytes": stored.root.size_bytes}
    return encode_frame(FileHeader(**{**fields, "root_bytes": len(block), **changes})) + block  # type: ignore[arg-type]


Script = Callable[[Stream, MessageReader, FileRequest], object]


def scripted(script: Script) -> StreamHandler:
    """A handler that reads the `FileRequest` and then does as `script` says."""

    async def handle(stream: Stream) -> None:
        reader = MessageReader[FileRequest | ChunkRequest](stream, FileRequest | ChunkRequest)
        want = await reader.receive()
        assert isinstance(want, FileRequest)
        await script(stream, reader, want)  # type: ignore[misc]

    return handle


def chunk(data: bytes, index: int, size: int = CHUNK) -> bytes:
    return data[index * size : (index + 1) * size]


def answer(data: bytes, get: ChunkRequest) -> bytes:
    """The honest answer to a request."""
    body = b"".join(chunk(data, index) for index in range(get.first, get.first + get.count))
    return encode_frame(Chunks(get.first, get.count)) + body


def set_script(party: Party, script: Script) -> None:
    party.transport.set_handler(CONTENT_PROTOCOL, scripted(script))
