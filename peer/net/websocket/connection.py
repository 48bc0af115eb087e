"""A WebSocket (RFC 6455) as a raw connection. The library `websockets` parses, and this file moves the bytes.

Binary messages form one stream of bytes, so their boundaries have no meaning.
"""

import contextlib
import ipaddress
import logging
import ssl
from collections import deque
from collections.abc import Iterator
from http import HTTPStatus

import trio
from libp2p.abc import IRawConnection
from libp2p.connection_types import ConnectionType
from libp2p.io.exceptions import ConnectionClosedError
from multiaddr import Multiaddr
from websockets.client import ClientProtocol
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import Protocol, State
from websockets.server import ServerProtocol
from websockets.uri import WebSocketURI

from peer.core.routing.addresses import WebSocketAddress, scope_of
from peer.net.stack.tcp import TcpConnection, multiaddr_of
from peer.net.websocket.tls import ByteStream, PlainStream, TlsStream

MAX_SENT_BYTES = 256 * 1024  # of one message; the remote decrypts one while we encrypt the next
MAX_RECEIVED_BYTES = 1024 * 1024  # of one message; other implementations send one Noise record of 64 KiB
CLOSE_S = 0.2  # for the Close frame, if the remote does not read

logging.getLogger("websockets").setLevel(logging.CRITICAL)  # it logs every stranger's mistake


class UpgradeRefusedError(Exception):
    """The server has answered with an ordinary HTTP response."""

    def __init__(self, response: Response) -> None:
        super().__init__(f"HTTP {response.status_code}")
        self.status = response.status_code
        self.squid_error = " ".join(response.headers.get_all("X-Squid-Error"))


class WebSocketConnection(IRawConnection):
    """The frames of a WebSocket on `stream`, which runs on `tcp`. One task reads, and one writes."""

    def __init__(self, tcp: TcpConnection, stream: ByteStream, protocol: Protocol) -> None:
        self.is_initiator = tcp.is_initiator
        self._tcp = tcp
        self._stream = stream
        self._protocol = protocol
        self._remote = tcp.get_remote_address()
        self._payloads: deque[memoryview] = deque()
        self._writing = trio.StrictFIFOLock()  # the reader writes too, when it answers a ping

    async def read(self, n: int | None = None) -> bytes:
        """Read 1..`n` bytes, or `b""` at the end. Raises `ConnectionClosedError`."""
        if not await self._wait_for_payload():
            return b""
        return bytes(self._take(n or MAX_RECEIVED_BYTES))

    async def read_into(self, buffer: memoryview) -> int:
        """Read into `buffer`, and return the number of bytes, or 0 at the end. Raises `ConnectionClosedError`."""
        await self._wait_for_payload()
        num_bytes = 0
        while self._payloads and num_bytes < len(buffer):
            piece = self._take(len(buffer) - num_bytes)
            buffer[num_bytes : num_bytes + len(piece)] = piece
            num_bytes += len(piece)
        return num_bytes

    def _take(self, max_bytes: int) -> memoryview:
        payload = self._payloads.popleft()
        if len(payload) > max_bytes:
            self._payloads.appendleft(payload[max_bytes:])
        return payload[:max_bytes]

    async def _wait_for_payload(self) -> bool:
        """Return False if the connection ends first."""
        while not self._payloads and self._protocol.state is State.OPEN:
            await self._receive()
        return bool(self._payloads)

    async def _receive(self) -> Request | Response | None:
        """Read once, queue the payloads, and answer control frames. Returns the handshake's message if it arrived."""
        for piece in await self._stream.read():
            if not piece:
                self._protocol.receive_eof()
                break
            self._protocol.receive_data(piece)  # type: ignore[arg-type]  # it copies from any buffer
        message = None
        for event in self._protocol.events_received():
            if not isinstance(event, Frame):
                message = event
            elif event.opcode in (Opcode.BINARY, Opcode.CONT) and event.data:
                self._payloads.append(memoryview(event.data))
        await self._flush()
        return message

    async def _receive_handshake(self) -> Request | Response:
        while (message := await self._receive()) is None:
            if self._protocol.handshake_exc is not None or self._protocol.state is State.CLOSED:
                raise ConnectionClosedError("no valid HTTP message arrived")
        return message

    async def write(self, data: bytes) -> None:
        async with self._writing:
            if self._protocol.state is not State.OPEN:
                raise ConnectionClosedError("the WebSocket is closed")
            await self._stream.write(self._frames_of(memoryview(data)))

    def _frames_of(self, data: memoryview) -> Iterator[bytes]:
        for start in range(0, len(data), MAX_SENT_BYTES):
            self._protocol.send_binary(data[start : start + MAX_SENT_BYTES])
            yield from self._protocol.data_to_send()

    async def _flush(self) -> None:
        if pieces := self._protocol.data_to_send():
            async with self._writing:
                await self._stream.write(pieces)

    async def close(self) -> None:
        """Send a Close frame, unless a write is under way, and close the socket without waiting for the answer."""
        if self._protocol.state is State.OPEN and not self._writing.locked():
            self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
            with trio.move_on_after(CLOSE_S, shield=True), contextlib.suppress(ConnectionClosedError):
                await self._flush()
        await self._tcp.close()

    def get_remote_address(self) -> tuple[str, int] | None:
        return self._remote

    def get_local_address(self) -> tuple[str, int] | None:
        return self._tcp.get_local_address()

    def get_transport_addresses(self) -> list[Multiaddr]:
        if self._remote is None:
            return []
        return [multiaddr_of(*self._remote).encapsulate("/ws")]

    def get_connection_type(self) -> ConnectionType:
        return ConnectionType.DIRECT


class OutboundWebSocket(WebSocketConnection):
    """The client's end. Call `handshake` first."""

    def __init__(self, tcp: TcpConnection, stream: ByteStream, target: WebSocketAddress, *, is_proxied: bool) -> None:
        uri = WebSocketURI(target.is_secure, target.server_name, target.port, target.path, query="")
        self._client = ClientProtocol(uri, max_size=MAX_RECEIVED_BYTES)
        super().__init__(tcp, stream, self._client)
        self.is_proxied = is_proxied
        if is_proxied:
            self._remote = None  # only the proxy knows the member's IP

    async def handshake(self) -> None:
        """Raises `UpgradeRefusedError` and `ConnectionClosedError`."""
        self._client.send_request(self._client.connect())
        await self._flush()
        response = await self._receive_handshake()
        assert isinstance(response, Response)
        if self._client.handshake_exc is not None:
            raise UpgradeRefusedError(response)


class InboundWebSocket(WebSocketConnection):
    """The server's end, with TLS if there is a `context`. Call `handshake` first."""

    def __init__(self, tcp: TcpConnection, context: ssl.SSLContext | None) -> None:
        stream: ByteStream = PlainStream(tcp)
        if context is not None:
            stream = TlsStream(stream, context)
        self._server = ServerProtocol(max_size=MAX_RECEIVED_BYTES)
        super().__init__(tcp, stream, self._server)

    async def handshake(self) -> None:
        """Raises `ConnectionClosedError`. A request for a page is answered with the status 426."""
        if isinstance(self._stream, TlsStream):
            await self._stream.handshake()
        request = await self._receive_handshake()
        if not isinstance(request, Request) or self._server.close_expected():
            raise ConnectionClosedError("frames arrived before the handshake was complete")
        response = self._server.accept(request)
        self._server.send_response(response)
        await self._flush()
        if response.status_code != HTTPStatus.SWITCHING_PROTOCOLS:
            raise ConnectionClosedError("the request was not for a WebSocket")
        if not isinstance(self._stream, TlsStream):
            self._note_forwarded(request)

    def _note_forwarded(self, request: Request) -> None:
        """Use the client's IP that a local web server reports. Otherwise all its clients would share one quota."""
        if self._remote is None or scope_of(self._remote[0]) not in ("loopback", "private"):
            return
        last = ",".join(request.headers.get_all("X-Forwarded-For")).rpartition(",")[2]
        try:
            ip = ipaddress.ip_address(last.strip())
        except ValueError:
            return
        self._remote = (str(ip), self._remote[1])
