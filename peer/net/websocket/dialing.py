"""One attempt to open a WebSocket, directly or through a proxy's tunnel (CONNECT, RFC 9110 §9.3.6).

The step that fails shows the cause:

    step                    failure through a proxy
    TCP to the proxy        it is offline
    CONNECT                 407: password; 5xx: the member is offline; other statuses: the host is forbidden
    TLS to the member       the host is forbidden, by a filter that reads the name in the handshake
    the WebSocket request   WebSockets are blocked, unless an ordinary request is forbidden too

A proxy that opens TLS accepts every CONNECT, and reports its refusal only in the last step.
"""

import base64
import contextlib
from collections.abc import AsyncIterator, Sequence
from http import HTTPStatus

import h11
import trio
from libp2p.io.exceptions import ConnectionClosedError

from peer.core.routing.addresses import WebSocketAddress
from peer.core.routing.proxy import DialCause, DialObstacle, Proxy, authority
from peer.errors import NetError
from peer.net.stack.tcp import TcpConnection, connect, system_reason
from peer.net.websocket.connection import OutboundWebSocket, UpgradeRefusedError
from peer.net.websocket.tls import ByteStream, PlainStream, TlsStream, member_context, proxy_context

GATEWAY_ERRORS = (500, 502, 503, 504)
SQUID_REJECTS_CERTIFICATE = "ERR_SECURE_CONNECT_FAIL"


class ObstacleError(NetError):
    """An attempt has failed for a known cause."""

    def __init__(self, obstacle: DialObstacle) -> None:
        super().__init__(obstacle.says)
        self.obstacle = obstacle


class WebSocketAttempt:
    """A dial to `target` that ends by `deadline`. Without a proxy, a target that is silent has the cause `no_proxy`."""

    def __init__(self, target: WebSocketAddress, proxy: Proxy | None, deadline: float) -> None:
        self._target = target
        self._proxy = proxy
        self._deadline = deadline
        self._authority = authority(target.host, target.port)

    async def run(self) -> OutboundWebSocket:
        """Return the open WebSocket. Raises `ObstacleError`."""
        async with contextlib.AsyncExitStack() as cleanup:
            tcp, stream = await self._open_stream(cleanup)
            connection = OutboundWebSocket(tcp, stream, self._target, is_proxied=self._proxy is not None)
            try:
                async with self._step("websockets_blocked", direct="no_upgrade"):
                    await connection.handshake()
            except UpgradeRefusedError as refusal:
                raise self._error(await self._cause_of(refusal), str(refusal)) from refusal
            cleanup.pop_all()
            return connection

    async def _open_stream(self, cleanup: contextlib.AsyncExitStack) -> tuple[TcpConnection, ByteStream]:
        """Return the socket, which `cleanup` closes, and the stream on it that carries HTTP to the target."""
        first_hop = self._proxy or self._target
        async with self._step("proxy_offline"):
            tcp = TcpConnection(await connect(first_hop.host, first_hop.port), is_initiator=True)
        cleanup.push_async_callback(tcp.close)
        stream: ByteStream = PlainStream(tcp)
        if self._proxy is not None:
            stream = await self._open_tunnel(stream, self._proxy)
        if self._target.is_secure:
            stream = TlsStream(stream, member_context(), self._target.server_name)
            async with self._step("host_forbidden"):
                await stream.handshake()
        return tcp, stream

    async def _open_tunnel(self, stream: ByteStream, proxy: Proxy) -> ByteStream:
        """Request a tunnel. The proxy resolves the target's name."""
        if proxy.is_secure:
            stream = TlsStream(stream, proxy_context(), proxy.host)
            async with self._step("proxy_offline"):
                await stream.handshake()
        headers = [("Host", self._authority)]
        if proxy.credentials:
            token = base64.b64encode(proxy.credentials.encode(errors="surrogateescape")).decode()
            headers.append(("Proxy-Authorization", f"Basic {token}"))
        async with self._step("proxy_offline", silent="member_offline"):
            response = await _request(stream, "CONNECT", self._authority, headers)
        if response.status_code // 100 == 2:
            return stream
        detail = f"HTTP {response.status_code}"
        if response.status_code == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED and _lacks_basic(response):
            detail += "; it does not offer Basic authentication, which is the only supported kind"
        raise self._error(self._cause_of_status(response.status_code, otherwise="host_forbidden"), detail)

    def _cause_of_status(self, status: int, *, otherwise: DialCause) -> DialCause:
        assert self._proxy is not None
        if status in GATEWAY_ERRORS:
            return "member_offline"
        if status != HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            return otherwise
        if self._proxy.credentials:
            return "password_rejected"
        return "password_needed"

    async def _cause_of(self, refusal: UpgradeRefusedError) -> DialCause:
        if self._proxy is None:
            return "no_upgrade"
        if refusal.squid_error.startswith(SQUID_REJECTS_CERTIFICATE):
            return "certificate_rejected"
        if refusal.status == HTTPStatus.FORBIDDEN and await self._forbids_pages():
            return "host_forbidden"
        if refusal.status == HTTPStatus.NOT_FOUND:  # a web server without the member behind it
            return "member_offline"
        return self._cause_of_status(refusal.status, otherwise="websockets_blocked")

    async def _forbids_pages(self) -> bool:
        """Return whether an ordinary request to the target is forbidden too."""
        with contextlib.suppress(ObstacleError):
            async with contextlib.AsyncExitStack() as cleanup:
                _, stream = await self._open_stream(cleanup)
                host = authority(self._target.server_name, self._target.port)
                async with self._step("websockets_blocked"):
                    response = await _request(stream, "GET", self._target.path, [("Host", host)])
                return response.status_code == HTTPStatus.FORBIDDEN
        return False

    @contextlib.asynccontextmanager
    async def _step(
        self, cause: DialCause, *, silent: DialCause | None = None, direct: DialCause = "no_proxy"
    ) -> AsyncIterator[None]:
        """Raise `ObstacleError` with `cause` if the block fails, or with `silent` if it reaches the deadline."""
        silent = silent or cause
        if self._proxy is None:
            cause = silent = direct
        try:
            with trio.fail_at(self._deadline):
                yield
        except trio.TooSlowError:
            raise self._error(silent, "no answer in time") from None
        except h11.RemoteProtocolError as error:
            raise self._error(cause, "no valid HTTP message arrived") from error
        except (OSError, ConnectionClosedError) as error:
            raise self._error(cause, system_reason(error)) from error

    def _error(self, cause: DialCause, detail: str) -> ObstacleError:
        return ObstacleError(DialObstacle(cause, self._authority, str(self._proxy or ""), detail))


async def _request(stream: ByteStream, method: str, target: str, headers: Sequence[tuple[str, str]]) -> h11.Response:
    """Send a request without a body, and return the head of the response. h11 limits its size."""
    client = h11.Connection(h11.CLIENT)
    await stream.write([client.send(h11.Request(method=method, target=target, headers=list(headers)))])
    client.send(h11.EndOfMessage())
    while not isinstance(event := client.next_event(), h11.Response):
        if event is h11.NEED_DATA:
            for piece in await stream.read():
                client.receive_data(bytes(piece))
        elif not isinstance(event, h11.InformationalResponse):
            raise ConnectionClosedError("closed without an answer")
    return event


def _lacks_basic(response: h11.Response) -> bool:
    offered = [value.lower() for name, value in response.headers if name == b"proxy-authenticate"]
    return bool(offered) and not any(b"basic" in value for value in offered)
