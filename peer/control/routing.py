"""Turns calls into HTTP routes, and rejects requests that are not meant for loopback."""

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import Any

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from peer.control.calls import (
    Call,
    Empty,
    LongCall,
)
from peer.errors import MurmurationError
from peer.status.content import CallDone, CallFailed, CallProgress, Line, OnProgress

MAX_REQUEST_BYTES = 64 * 1024

LOOPBACK_NAMES = frozenset({"127.0.0.1", "localhost", "[::1]"})

PROGRESS_INTERVAL_S = 0.25
REPEAT_AFTER = 8  # intervals without progress; then the last line is repeated as a keep-alive


class Routes(list[Route]):
    """A list of routes, each made from a `Call` and its handler.

    A malformed request gets status 400. A `MurmurationError` from a handler gets 409, with the message as text.
    """

    def handle[RequestT: msgspec.Struct, AnswerT: msgspec.Struct](
        self, call: Call[RequestT, AnswerT]
    ) -> Callable[[Callable[[RequestT], Awaitable[AnswerT | Response]]], None]:
        """Decorate the handler of a call."""
        return partial(self._add, call)

    def handle_long[RequestT: msgspec.Struct, AnswerT: msgspec.Struct](
        self, call: LongCall[RequestT, AnswerT]
    ) -> Callable[[Callable[[RequestT, OnProgress], Awaitable[AnswerT]]], None]:
        """Decorate the handler of a long call. The handler is cancelled when the client disconnects."""

        def add(handler: Callable[[RequestT, OnProgress], Awaitable[AnswerT]]) -> None:
            async def start(request: RequestT) -> Response:
                return _ProgressLines(partial(handler, request))

            self._add(call, start)

        return add

    def _add(self, call: Call[Any, Any], handler: Callable[[Any], Awaitable[object]]) -> None:
        async def endpoint(http_request: Request) -> Response:
            request = Empty() if call.request_type is Empty else await read_request(http_request, call.request_type)
            if isinstance(request, Response):
                return request
            try:
                answer = await handler(request)
            except MurmurationError as error:
                return PlainTextResponse(f"{error}\n", HTTPStatus.CONFLICT)
            if isinstance(answer, Response):
                return answer
            return Response(msgspec.json.encode(answer), media_type="application/json")

        self.append(Route(call.path, endpoint, methods=[call.method]))


async def read_request[RequestT: msgspec.Struct](request: Request, kind: type[RequestT]) -> RequestT | Response:
    """Return the decoded body, or an error response."""
    body = b""
    async with contextlib.aclosing(request.stream()) as parts:
        async for part in parts:
            body += part
            if len(body) > MAX_REQUEST_BYTES:
                return PlainTextResponse("the request is too long\n", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
    try:
        return msgspec.json.decode(body or b"{}", type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return PlainTextResponse(f"{error}\n", HTTPStatus.BAD_REQUEST)


class JsonLines(Response):
    """A streamed answer of JSON lines. `send_lines` is cancelled when the client disconnects."""

    def __init__(self) -> None:
        super().__init__(media_type="application/jsonl")

    async def send_lines(self, send: Send) -> None:
        raise NotImplementedError

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002  # ASGI's signature
        async def cancel_on_disconnect(sending: trio.CancelScope) -> None:
            while (await receive())["type"] != "http.disconnect":
                pass
            sending.cancel()

        headers = [(name, value) for name, value in self.raw_headers if name != b"content-length"]
        await send({"type": "http.response.start", "status": HTTPStatus.OK, "headers": headers})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on_disconnect, nursery.cancel_scope)
            await self.send_lines(send)
            await send({"type": "http.response.body", "body": b"", "more_body": False})
            nursery.cancel_scope.cancel()


async def send_line(send: Send, line: msgspec.Struct) -> None:
    """Send one line of a `JsonLines` answer."""
    await send({"type": "http.response.body", "body": msgspec.json.encode(line) + b"\n", "more_body": True})


class _ProgressLines(JsonLines):
    """Runs `work`, and sends its progress a few times a second, then its result."""

    def __init__(self, work: Callable[[OnProgress], Awaitable[msgspec.Struct]]) -> None:
        super().__init__()
        self._work = work
        self._is_over = trio.Event()
        self._line: Line = CallProgress()  # the newest

    async def send_lines(self, send: Send) -> None:
        sent: Line | None = None
        num_quiet = 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run)
            while not self._is_over.is_set():
                num_quiet = num_quiet + 1 if self._line is sent else 0
                if not num_quiet or num_quiet >= REPEAT_AFTER:
                    sent, num_quiet = self._line, 0
                    await send_line(send, sent)
                with trio.move_on_after(PROGRESS_INTERVAL_S):
                    await self._is_over.wait()
        await send_line(send, self._line)

    async def _run(self) -> None:
        try:
            result = await self._work(self._note)
            self._line = CallDone(result=msgspec.Raw(msgspec.json.encode(result)))
        except MurmurationError as error:
            self._line = CallFailed(reason=str(error))
        self._is_over.set()

    def _note(self, progress: CallProgress) -> None:
        self._line = progress


class LoopbackOnly:
    """Rejects requests whose `Host` is not a loopback name, as a defence against DNS rebinding."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] in ("http", "websocket") and not _is_for_loopback(scope):
            await PlainTextResponse("this address answers to 127.0.0.1 and localhost only\n", 403)(scope, receive, send)
        else:
            await self._app(scope, receive, send)


def _is_for_loopback(scope: Scope) -> bool:
    hosts = [value.decode("latin-1").lower() for name, value in scope["headers"] if name == b"host"]
    if len(hosts) != 1:
        return False
    name, colon, port = hosts[0].rpartition(":")
    if not colon or not port.isdecimal():
        name = hosts[0]  # no port given, or the colons of [::1]
    return name in LOOPBACK_NAMES
