"""One process of `benchmarks.transfer`: serves its snapshots in three ways, and gets those of others on command."""

import hashlib
import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import structlog
import trio

from benchmarks.measuring import client_context, server_context
from peer.core.messages import FileRequest, PeerId
from peer.net.content.download import Fetcher, FetchSpec
from peer.net.content.protocol import ContentServer
from peer.net.libp2p_host import Libp2pTransport
from peer.net.transport import Stream
from peer.store.content import ContentStore
from peer.store.dag import DEFAULT_CHUNK_BYTES, Root, encode_root, root_digest

PIECE = 1024 * 1024  # read, written and hashed at once by the baselines, as by us
STATUS = "/murmuration/benchmark/status/1"
STATUS_BYTES = 1024


class TransferPeer:
    """Files by hash, three servers, and the asker's side of each."""

    def __init__(self, folder: Path, seed: int, host: str) -> None:
        self._folder = folder
        self._seed = seed
        self._host = host
        self._files: dict[bytes, Path] = {}
        self._transport = Libp2pTransport(seed.to_bytes(32, "big"), [f"/ip4/{host}/tcp/0"])
        self._store = ContentStore(folder / "content", max_bytes=1 << 40)
        self._fetcher = Fetcher(self._transport, self._store)
        ContentServer(self._store, _everybody).register(self._transport)
        self._transport.set_handler(STATUS, _echo)
        self._wss = Libp2pTransport(seed.to_bytes(32, "little"), [f"/ip4/{host}/tcp/0/tls/ws"])
        self._wss_fetcher = Fetcher(self._wss, self._store)
        ContentServer(self._store, _everybody).register(self._wss)
        self._other: dict[str, Any] = {}
        self._server_context = server_context(folder)

    async def run(self) -> None:
        """Serve, and obey standard input until it ends."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._transport.run)
            await nursery.start(self._wss.run)
            tcp = await nursery.start(trio.serve_tcp, self._serve_tcp, 0)
            tls = await nursery.start(trio.serve_ssl_over_tcp, self._serve_tcp, 0, self._server_context)
            ports = [listeners[0].socket.getsockname()[1] for listeners in (tcp, [tls[0].transport_listener])]
            address = self._transport.addresses()[0]
            wss = self._wss.addresses()[0]
            _say(address=address, wss=wss, host=self._host, tcp=ports[0], tls=ports[1], seed=self._seed)
            async for line in trio.wrap_file(sys.stdin):
                command = json.loads(line)
                _say(**await getattr(self, f"_{command.pop('do')}")(**command))
            nursery.cancel_scope.cancel()

    # Commands

    async def _meet(self, hello: dict[str, Any]) -> dict[str, Any]:
        self._other = hello
        await self._transport.dial(hello["address"])
        return {}

    async def _make(self, size_mb: int) -> dict[str, Any]:
        """Write a file of this size. Every process can compute the hash of the others' files."""
        path = self._folder / f"{size_mb}-own"
        with path.open("wb") as file:
            for piece in _content(self._seed, size_mb):
                file.write(piece)
        self._files[_sha256(self._seed, size_mb)] = path
        self._store.add_file(path, in_place=True)
        return {}

    async def _usage(self) -> dict[str, Any]:
        """CPU seconds so far, resident memory now, and its peak since the last call."""
        status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak (Linux)
        return {
            "cpu_s": time.process_time(),
            "rss_mb": int(status["VmRSS"].split()[0]) / 1000,
            "peak_mb": int(status["VmHWM"].split()[0]) / 1000,
        }

    async def _learn(self, size_mb: int) -> dict[str, Any]:
        """Know what the other's file of this size is called, before the clock runs."""
        self._wanted = (_root_digest(self._other["seed"], size_mb), _sha256(self._other["seed"], size_mb))
        return {}

    async def _get(self, way: str, size_mb: int) -> dict[str, Any]:
        digest, sha256 = self._wanted
        destination = self._folder / "received"
        wanted = FetchSpec(digest, size_bytes=size_mb * 1_000_000, durable=False)
        began = time.perf_counter()
        if way == "murmuration":
            await self._fetcher.fetch(wanted, [self._other_peer])
        elif way == "wss":  # the warm-up dials, and both directions then use that connection
            await self._wss_fetcher.fetch(wanted, [await self._wss.dial(self._other["wss"])])
        else:
            await self._get_raw(way, sha256, destination)
        time_s = time.perf_counter() - began
        if way in ("murmuration", "wss"):
            await trio.to_thread.run_sync(self._store.remove, digest)
        else:
            destination.unlink()
        return {"time_s": time_s}

    async def _ask(self, times: int) -> dict[str, Any]:
        """Median of `times` exchanges of 1 kB, one after the other: on one stream, and on a stream for each."""
        stream = await self._transport.open_stream(self._other_peer, STATUS)
        kept = [await _exchange(stream) for _ in range(times)]
        await stream.aclose()
        fresh = []
        for _ in range(times):
            began = time.perf_counter()
            stream = await self._transport.open_stream(self._other_peer, STATUS)
            await _exchange(stream)
            fresh.append(time.perf_counter() - began)
            await stream.aclose()
        return {"kept_ms": 1000 * statistics.median(kept), "fresh_ms": 1000 * statistics.median(fresh)}

    async def _get_and_ask(self, size_mb: int) -> dict[str, Any]:
        """Exchange 1 kB every 10 ms, on the connection that carries a model meanwhile."""
        exchanges: list[float] = []
        stream = await self._transport.open_stream(self._other_peer, STATUS)

        async def ask() -> None:
            while True:
                exchanges.append(await _exchange(stream))
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            answer = await self._get("murmuration", size_mb)
            nursery.cancel_scope.cancel()
        await stream.reset()
        return {**answer, "exchanges_ms": [1000 * exchange for exchange in exchanges]}

    @property
    def _other_peer(self) -> PeerId:
        return PeerId(self._other["address"].rpartition("/")[2])

    # The baselines

    async def _serve_tcp(self, stream: trio.abc.Stream) -> None:
        wanted = await stream.receive_some(32)
        with self._files[bytes(wanted)].open("rb", buffering=0) as file:
            while piece := await trio.to_thread.run_sync(file.read, PIECE):
                await stream.send_all(piece)

    async def _get_raw(self, way: str, sha256: bytes, destination: Path) -> None:
        port = self._other["tls" if "TLS" in way else "tcp"]
        stream: trio.abc.Stream = await trio.open_tcp_stream(self._other["host"], port)
        if "TLS" in way:
            stream = trio.SSLStream(stream, client_context(), https_compatible=True)
        digest = hashlib.sha256()
        with destination.open("xb", buffering=0) as file:

            def keep(piece: bytes) -> None:
                file.write(piece)
                digest.update(piece)

            await stream.send_all(sha256)
            is_over = False
            while not is_over:
                piece = await _receive_piece(stream)
                await trio.to_thread.run_sync(keep, piece)
                is_over = len(piece) < PIECE
        assert digest.digest() == sha256
        await trio.aclose_forcefully(stream)


async def _receive_piece(stream: trio.abc.Stream) -> bytes:
    """Return `PIECE` bytes, less at the end only: a hop to a thread for each TLS record would be the baseline's own."""
    parts: list[bytes | bytearray] = []
    missing = PIECE
    while missing and (part := await stream.receive_some(missing)):
        parts.append(part)
        missing -= len(part)
    return b"".join(parts)


async def _exchange(stream: Stream) -> float:
    began = time.perf_counter()
    await stream.send_all(bytes(STATUS_BYTES))
    missing = STATUS_BYTES
    while missing:
        missing -= len(await stream.receive_some(missing))
    return time.perf_counter() - began


async def _echo(stream: Stream) -> None:
    while data := await stream.receive_some(STATUS_BYTES):
        await stream.send_all(data)


def _everybody(_peer: PeerId, _want: FileRequest) -> str:
    return ""


def _content(seed: int, size_mb: int) -> list[bytes]:
    """Bytes that compress to nothing, no two chunks alike, and that every process can make from the seed."""
    block = hashlib.shake_256(f"{seed}/{size_mb}".encode()).digest(1_000_000)  # no divisor of a chunk of 1 MiB
    return [block] * size_mb


def _sha256(seed: int, size_mb: int) -> bytes:
    digest = hashlib.sha256()
    for piece in _content(seed, size_mb):
        digest.update(piece)
    return digest.digest()


def _root_digest(seed: int, size_mb: int) -> bytes:
    """Return the digest of the root block of that file, as `ContentStore.add_file` makes it."""
    buffer = bytearray()
    chunks: list[bytes] = []
    for piece in _content(seed, size_mb):
        buffer += piece
        while len(buffer) >= DEFAULT_CHUNK_BYTES:
            chunks.append(hashlib.sha256(buffer[:DEFAULT_CHUNK_BYTES]).digest())
            del buffer[:DEFAULT_CHUNK_BYTES]
    if buffer:
        chunks.append(hashlib.sha256(buffer).digest())
    return root_digest(encode_root(Root(size_bytes=size_mb * 1_000_000, chunks=tuple(chunks))))


def _say(**answer: Any) -> None:
    print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))  # standard output carries answers
    trio.run(TransferPeer(Path(sys.argv[2]), int(sys.argv[3]), os.environ.get("BENCHMARK_HOST", "127.0.0.1")).run)
