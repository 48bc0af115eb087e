"""The daemon's HTTP servers: sockets, routes made from calls, and the status page.

    address                     serves                                      access
    control.socket (unix)       status, metrics, health, `owner_routes`     the owner, by file mode
    control.http (loopback)     status, metrics, health                     all users of this machine
    net.metrics                 metrics, readiness                          any host that can reach it
    a free loopback port        the status page (`Page`) and its actions    a browser with a token

Only the unix socket and the page can change anything. Web pages cannot read the loopback ports, even with DNS
rebinding: a request with another `Host` is rejected, and no header allows another origin to read an answer.
"""

import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

import trio
from hypercorn.config import Config, Sockets
from hypercorn.trio import serve
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from peer.config.addresses import parse_address
from peer.config.peer_file import ControlSettings
from peer.control.calls import (
    STATUS,
    Empty,
)
from peer.control.routing import LoopbackOnly, Routes
from peer.control.sockets import BACKLOG, listening_loopback_socket, listening_tcp_socket, listening_unix_socket
from peer.status.device import Status
from peer.status.prometheus import DaemonMetrics
from peer.status.readiness import why_not_ready

READ_TIMEOUT_S = 10  # for a request on a TCP port


class ControlAddress(NamedTuple):
    """The daemon's addresses. `http` is `host:port` with the real port, or empty if it is off."""

    unix_socket: Path
    http: str


async def serve_control(
    settings: ControlSettings,
    status: Callable[[], Status],
    metrics: DaemonMetrics,
    *,
    owner_routes: Sequence[Route] = (),
    metrics_at: str = "",
    task_status: trio.TaskStatus[ControlAddress] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled. Calls `started` with the addresses once all sockets listen.

    `status` is called for each request and must not block. Raises `ConfigError` if a socket cannot be opened.
    """
    public = Routes()

    @public.handle(STATUS)
    async def get_status(_: Empty) -> Status:
        return status()

    async def get_health(_request: Request) -> Response:
        return PlainTextResponse(f"{status().state}\n")

    async def get_readiness(_request: Request) -> Response:
        if cause := why_not_ready(status()):
            return PlainTextResponse(f"not ready: {cause}\n", HTTPStatus.SERVICE_UNAVAILABLE)
        return PlainTextResponse("ready\n")

    async def get_metrics(_request: Request) -> Response:
        return Response(metrics.render(), media_type=CONTENT_TYPE_PLAIN_0_0_4)

    for_monitors = [Route("/metrics", get_metrics), Route("/readyz", get_readiness)]
    public.extend([*for_monitors, Route("/healthz", get_health)])
    with contextlib.ExitStack() as sockets:
        unix_socket = sockets.enter_context(listening_unix_socket(settings.socket))
        tcp_socket = sockets.enter_context(listening_loopback_socket(settings.http)) if settings.http else None
        async with trio.open_nursery() as nursery:
            await nursery.start(http_server(Starlette(routes=[*public, *owner_routes]), unix_socket, None))
            address = ControlAddress(settings.socket, "")
            if tcp_socket is not None:
                host, port = tcp_socket.getsockname()[:2]
                address = address._replace(http=f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
                await nursery.start(http_server(LoopbackOnly(Starlette(routes=public)), tcp_socket, READ_TIMEOUT_S))
            if metrics_at:
                listener = sockets.enter_context(listening_tcp_socket(parse_address(metrics_at), "net.metrics"))
                await nursery.start(http_server(Starlette(routes=for_monitors), listener, READ_TIMEOUT_S))
            task_status.started(address)


def http_server(app: ASGIApp, listener: socket.socket, read_timeout_s: int | None) -> Callable[..., Awaitable[None]]:
    """Return hypercorn's server for `app` on a listening socket. The server takes `task_status`.

    `read_timeout_s` also cuts off a slow answer, because hypercorn counts a waiting client as silent.
    """
    config = _OnSocket(listener)
    config.backlog = BACKLOG
    config.accesslog = None
    config.errorlog = logging.getLogger("hypercorn.error")  # hypercorn's default handler would bypass our logs
    config.read_timeout = read_timeout_s
    config.graceful_timeout = 1.0
    config.include_server_header = False
    return partial(serve, app, config, mode="asgi")  # type: ignore[arg-type]  # ASGI types of two libraries


class _OnSocket(Config):
    """Gives hypercorn a socket that we have opened, in place of an address."""

    def __init__(self, listener: socket.socket) -> None:
        super().__init__()
        self._listener = listener

    def create_sockets(self) -> Sockets:
        return Sockets([], [self._listener], [])
