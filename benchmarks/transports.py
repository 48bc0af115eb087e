"""The cost of a stream over each transport: `python -m benchmarks.transports [--size 100] [--repeats 5]`.

Two processes; one sends `size` MB from memory through one stream, the other reads and drops them; then echoes of 64
bytes and of 1 kB, one after the other, on the same connection. No files, no hashes: only what moves bytes.

    trio TCP        trio.SocketStream
    trio TLS        trio.SSLStream (TLS 1.3) on it
    noise + yamux   what Murmuration uses (Libp2pTransport on /tcp)
    tls + yamux     the same muxer on TLS 1.3 records of OpenSSL (ssl.MemoryBIO); no libp2p certificate: only its speed
    quic            Libp2pTransport on /udp/quic-v1
    wss             Libp2pTransport on /tls/ws: Noise and yamux in a WebSocket in TLS

Each way in turn, `repeats` times, medians. Prints a table and one JSON line.
"""

import argparse
import json
import os
import re
import ssl
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Protocol

import peer.net  # noqa: F401  it makes our copy of libp2p importable

# isort: split
import trio
from libp2p.connection_types import ConnectionType
from libp2p.crypto.keys import PrivateKey, PublicKey
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedStreamError
from multiaddr import Multiaddr
from rich.console import Console
from rich.table import Table

from benchmarks.measuring import PeerProcess, client_context, server_context
from peer.core.messages import PeerId
from peer.errors import NetError
from peer.net.libp2p_host import Libp2pTransport
from peer.net.stack.tcp import TcpConnection
from peer.net.stack.yamux import Secured, Yamux
from peer.net.transport import Limits, Stream

WAYS = ("trio TCP", "trio TLS", "noise + yamux", "tls + yamux", "quic", "wss")
ADDRESS_PATTERNS = {"noise + yamux": r"/tcp/\d+/p2p/", "quic": "/quic-v1/", "wss": "/tls/ws/"}
PIECE = 256 * 1024  # what is handed to a stream at once
READ = 64 * 1024
ECHOES = 500
PROTOCOL = "/murmuration/benchmark/1"


class Bytes(Protocol):
    """The interface of all transports that are compared."""

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send all of `data`."""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Receive some bytes, `b""` at the end."""


async def serve(stream: Bytes) -> None:
    """Read a command of 16 bytes at a time: `send <bytes>` or `echo <bytes>`, until the end."""
    payload = memoryview(os.urandom(PIECE))
    with suppress(trio.BrokenResourceError, MuxedStreamError, NetError):  # the other side went away: it has finished
        while command := await receive_exactly(stream, 16):
            verb, number = command.split()
            if verb == b"echo":
                await stream.send_all(await receive_exactly(stream, int(number)))
                continue
            left = int(number)
            while left > 0:
                await stream.send_all(payload[:left])
                left -= len(payload)


async def receive_exactly(stream: Bytes, size: int) -> bytes:
    """Return `size` bytes, `b""` at the end."""
    data = b""
    while len(data) < size:
        more = await stream.receive_some(size - len(data))
        if not more:
            return b""
        data += more
    return data


async def get(stream: Bytes, size_bytes: int) -> None:
    """Have the other side send that much, and drop it."""
    await stream.send_all(b"send %011d" % size_bytes)
    while size_bytes > 0:
        size_bytes -= len(await stream.receive_some(READ))


async def echo(stream: Bytes, size_bytes: int) -> list[float]:
    """Return the round-trip times of echoes, in seconds."""
    payload = bytes(size_bytes)
    times = []
    for _ in range(ECHOES):
        began = time.perf_counter()
        await stream.send_all(b"echo %011d" % size_bytes + payload)
        await receive_exactly(stream, size_bytes)
        times.append(time.perf_counter() - began)
    return times


class TlsSession(Secured):
    """TLS 1.3 below our muxer: what Noise is compared with. Not libp2p's TLS: nobody's key is checked."""

    def __init__(self, conn: TcpConnection, context: ssl.SSLContext, server_side: bool) -> None:
        self.is_initiator = not server_side
        self._conn = conn
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)

    async def handshake(self) -> None:
        """Shake hands."""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._conn.write(self._outgoing.read())
                self._incoming.write(await self._conn.read())
            else:
                await self._conn.write(self._outgoing.read())
                return

    def seal(self, parts: Sequence[bytes | memoryview]) -> memoryview:
        """Encrypt."""
        for part in parts:
            self._tls.write(part)
        return memoryview(self._outgoing.read())

    async def send(self, sealed: memoryview) -> None:
        """Send."""
        await self._conn.write(sealed)  # type: ignore[arg-type]  # as Noise does

    async def receive(self) -> Sequence[bytes]:
        """Receive."""
        records: list[bytes] = []
        while not records:
            data = await self._conn.read()
            if not data:
                raise ConnectionClosedError("closed")
            self._incoming.write(data)
            try:
                while True:
                    records.append(self._tls.read(16384))
            except ssl.SSLWantReadError, ssl.SSLZeroReturnError:
                pass
        return records

    async def read(self, n: int | None = None) -> bytes:
        """Unused."""
        raise NotImplementedError

    async def write(self, data: bytes) -> None:
        """Unused."""
        raise NotImplementedError

    async def close(self) -> None:
        """Close."""
        await self._conn.close()

    def get_remote_peer(self) -> ID:
        """Nobody in particular."""
        return ID(b"benchmark")

    get_local_peer = get_remote_peer

    def get_local_private_key(self) -> PrivateKey:
        """Unused."""
        raise NotImplementedError

    def get_remote_public_key(self) -> PublicKey:
        """Unused."""
        raise NotImplementedError

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return IP and port of the remote."""
        return self._conn.get_remote_address()

    def get_transport_addresses(self) -> list[Multiaddr]:
        """Return the remote's address."""
        return self._conn.get_transport_addresses()

    def get_connection_type(self) -> ConnectionType:
        """Direct."""
        return ConnectionType.DIRECT


class MuxedBytes:
    """A yamux stream as `Bytes`."""

    def __init__(self, stream: Any) -> None:
        self.send_all: Callable[..., Any] = stream.write
        self.receive_some: Callable[..., Any] = stream.read


class Peer:
    """One process of the benchmark: all servers, and the client of each way."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._server_context = server_context(folder)
        listen = ["/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.1/udp/0/quic-v1", "/ip4/127.0.0.1/tcp/0/tls/ws"]
        self._transport = Libp2pTransport(seed.to_bytes(32, "big"), listen)
        self._transport.set_handler(PROTOCOL, self._serve_stream)
        self._other: dict[str, Any] = {}

    async def run(self) -> None:
        """Serve, and obey standard input until it ends."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._transport.run)
            tcp = await nursery.start(trio.serve_tcp, serve, 0)
            tls = await nursery.start(trio.serve_ssl_over_tcp, serve, 0, self._server_context)
            muxed = await nursery.start(trio.serve_tcp, self._serve_muxed, 0)
            ports = [listeners[0].socket.getsockname()[1] for listeners in (tcp, [tls[0].transport_listener], muxed)]
            say(
                addresses=list(self._transport.addresses()),
                ports=dict(zip(("tcp", "tls", "muxed"), ports, strict=True)),
            )
            async for line in trio.wrap_file(sys.stdin):
                command = json.loads(line)
                say(**await getattr(self, f"_{command.pop('do')}")(**command))
            nursery.cancel_scope.cancel()

    async def _serve_stream(self, stream: Stream) -> None:
        await serve(stream)

    async def _serve_muxed(self, stream: trio.SocketStream) -> None:
        session = TlsSession(TcpConnection(stream, is_initiator=False), self._server_context, server_side=True)
        await session.handshake()
        muxer = Yamux(session, ID(b"benchmark"), Limits())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(muxer.start)
            await serve(MuxedBytes(await muxer.accept_stream()))
            nursery.cancel_scope.cancel()

    async def _meet(self, hello: dict[str, Any]) -> dict[str, Any]:
        self._other = hello
        return {}

    async def _cpu(self) -> dict[str, Any]:
        return {"cpu_s": time.process_time()}

    async def _get(self, way: str, size_mb: int) -> dict[str, Any]:
        async with self._connect(way) as stream:
            await get(stream, 1_000_000)  # warms windows and caches
            began = time.perf_counter()
            await get(stream, size_mb * 1_000_000)
            return {"time_s": time.perf_counter() - began}

    async def _echo(self, way: str) -> dict[str, Any]:
        async with self._connect(way) as stream:
            return {str(size): statistics.median(await echo(stream, size)) for size in (64, 1024)}

    @asynccontextmanager
    async def _connect(self, way: str) -> AsyncIterator[Bytes]:
        if way in ADDRESS_PATTERNS:
            address = next(address for address in self._other["addresses"] if re.search(ADDRESS_PATTERNS[way], address))
            peer = await self._transport.dial(address)
            stream = await self._transport.open_stream(PeerId(peer), PROTOCOL)
            yield stream
            await stream.aclose()
            await self._transport.disconnect(peer)
            return
        port = {"trio TCP": "tcp", "trio TLS": "tls", "tls + yamux": "muxed"}[way]
        socket = await trio.open_tcp_stream("127.0.0.1", self._other["ports"][port])
        if way == "tls + yamux":
            session = TlsSession(TcpConnection(socket, is_initiator=True), client_context(), server_side=False)
            await session.handshake()
            muxer = Yamux(session, ID(b"benchmark"), Limits())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(muxer.start)
                await muxer.event_started.wait()
                yield MuxedBytes(await muxer.open_stream())
                nursery.cancel_scope.cancel()
            return
        plain: trio.abc.Stream = socket
        if way == "trio TLS":
            plain = trio.SSLStream(socket, client_context(), https_compatible=True)
        yield plain  # type: ignore[misc]  # bytes or bytearray
        await trio.aclose_forcefully(plain)


def say(**answer: Any) -> None:
    """Answer the parent."""
    print(json.dumps(answer), flush=True)


def measure(size_mb: int, repeats: int, ways: Sequence[str], folder: Path) -> list[dict[str, Any]]:
    """Return one row for each way."""
    sender = PeerProcess("benchmarks.transports", folder / "a", 1)
    receiver = PeerProcess("benchmarks.transports", folder / "b", 2)
    runs: dict[str, list[dict[str, float]]] = {way: [] for way in ways}
    try:
        receiver.ask(do="meet", hello=sender.hello)
        for _ in range(repeats):
            for way in ways:
                runs[way].append(_run(sender, receiver, way, size_mb))
        echoes = {way: receiver.ask(do="echo", way=way) for way in ways}
    finally:
        for process in (sender, receiver):
            process.stop()
    rows = []
    for way in ways:
        middle = {key: statistics.median(run[key] for run in runs[way]) for key in runs[way][0]}
        rows.append(
            {"way": way, "size_mb": size_mb, **middle, "echo_ms": {k: 1000 * v for k, v in echoes[way].items()}}
        )
    return rows


def _run(sender: PeerProcess, receiver: PeerProcess, way: str, size_mb: int) -> dict[str, float]:
    before = [peer.ask(do="cpu")["cpu_s"] for peer in (sender, receiver)]
    time_s = receiver.ask(do="get", way=way, size_mb=size_mb)["time_s"]
    after = [peer.ask(do="cpu")["cpu_s"] for peer in (sender, receiver)]
    cpu = [(now - then) / (size_mb + 1) * 1000 for now, then in zip(after, before, strict=True)]
    return {"mb_per_s": size_mb / time_s, "send_cpu_s_per_gb": cpu[0], "receive_cpu_s_per_gb": cpu[1]}


def show(rows: list[dict[str, Any]], console: Console) -> None:
    """Print the table."""
    table = Table(title=f"{rows[0]['size_mb']} MB through one stream, loopback, two processes")
    for heading in ("transport", "MB/s", "CPU s/GB sending", "CPU s/GB receiving", "64 B echo ms", "1 kB echo ms"):
        table.add_column(heading, justify="left" if heading == "transport" else "right")
    for row in rows:
        figures = (row["mb_per_s"], row["send_cpu_s_per_gb"], row["receive_cpu_s_per_gb"])
        echoes = (row["echo_ms"]["64"], row["echo_ms"]["1024"])
        table.add_row(
            row["way"], f"{figures[0]:.0f}", *(f"{x:.2f}" for x in figures[1:]), *(f"{x:.2f}" for x in echoes)
        )
    console.print(table)


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.transports", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--size", type=int, default=100, metavar="MB")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--ways", nargs="+", default=list(WAYS), choices=WAYS, metavar="WAY")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="murmuration-transports-") as folder:
        rows = measure(options.size, options.repeats, options.ways, Path(folder))
    show(rows, Console())
    print(json.dumps({"benchmark": "transports", "repeats": options.repeats, "rows": rows}))


if __name__ == "__main__":
    if len(sys.argv) == 4 and sys.argv[1] == "--peer":
        trio.run(Peer(Path(sys.argv[2]), int(sys.argv[3])).run)
    else:
        main()
