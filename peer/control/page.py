"""Serves the status page, and decides who may use its buttons.

The page is on loopback, where every user of the machine can connect. So a link works once, and only the browser that
has used it gets the figures. That browser can make tickets with the default terms, pause training and download the
model. A download runs `murmuration export`, which runs the swarm's code only if the device trusts it.
"""

import base64
import hashlib
import re
import secrets
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
import trio
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from peer.control.calls import (
    HISTORY,
    PAGE,
    PAUSE,
    VIEW,
    Call,
    Empty,
    PageAddress,
    PauseRequest,
    PauseResult,
)
from peer.control.routing import LoopbackOnly, Routes, read_request
from peer.control.server import http_server
from peer.control.sockets import listening_loopback_socket
from peer.errors import ConfigError, MurmurationError
from peer.status.history import Point, Points, Since
from peer.status.view import View

UNUSED_S = 3600.0  # the page's port closes after this time without a request
MAX_TOKENS = 8  # unused tokens that stay valid
DOWNLOAD_S = 900  # to export a model and send it; the page's port uses this in place of `READ_TIMEOUT_S`
KEY_HEADER = "Murmuration-Key"
HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class LoginRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A browser's request to exchange a token for the cookie."""

    token: Annotated[str, msgspec.Meta(max_length=64)]


class LoginReply(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to `LoginRequest`. The page sends `key` with each action."""

    key: str


class JoinCommand(msgspec.Struct, frozen=True, kw_only=True):
    """The command that joins the swarm with a new ticket. Secret."""

    command: str
    note: str


class PageActions(NamedTuple):
    """The work behind the page's buttons. Each function may raise `MurmurationError`."""

    invite: Callable[[], JoinCommand]
    pause: Callable[[PauseRequest], PauseResult]
    export: Callable[[Path], Awaitable[Path]]  # writes a ZIP file of the model into an empty folder


class PageAccess:
    """The tokens, the cookie and the key of the status page, and the time of its last use."""

    def __init__(self) -> None:
        self.cookie = secrets.token_urlsafe(32)
        self.key = secrets.token_urlsafe(32)
        self._tokens: list[str] = []
        self._used_at = trio.current_time()

    def new_token(self) -> str:
        """Return a token for one browser. Only the newest `MAX_TOKENS` unused tokens stay valid."""
        self._used_at = trio.current_time()
        self._tokens = [*self._tokens[1 - MAX_TOKENS :], secrets.token_urlsafe(32)]
        return self._tokens[-1]

    def redeem(self, token: str) -> bool:
        """Return whether a token is valid, and use it up."""
        found = [known for known in self._tokens if _is_same(known, token)]
        self._tokens = [known for known in self._tokens if known not in found]
        return bool(found)

    def accepts(self, cookie: str) -> bool:
        """Return whether a cookie is valid. A valid one counts as a use of the page."""
        if not _is_same(self.cookie, cookie):
            return False
        self._used_at = trio.current_time()
        return True

    async def until_unused(self) -> None:
        while (ends_at := self._used_at + UNUSED_S) > trio.current_time():  # noqa: ASYNC110  # no event to wait for
            await trio.sleep_until(ends_at)


class Page:
    """Serves the status page (`page.html`) on demand, with the data from `view` and `history`.

        murmuration open ──/page over the unix socket──▶ a free loopback port, and a token
        browser ──http://127.0.0.1:PORT/#TOKEN──▶ page.html ──/enter with the token──▶ cookie ──▶ /view, /history

    All users of this machine can connect to the port, so the data need a cookie, and each token buys one cookie.
    Browsers do not send it for other sites (`SameSite=Strict`). Requests with another `Host` or `Origin` are rejected.

    The `actions` are POST requests that also need a key in a header. A browser sends the cookie to every port of this
    host, so another user's server could get it. Only the page's own origin can read the key.
    """

    def __init__(
        self, view: Callable[[], View], history: Callable[[], Sequence[Point]], actions: PageActions | None = None
    ) -> None:
        self._view, self._history, self._actions = view, history, actions
        self._access: PageAccess | None = None  # None: the port is closed
        self._port = 0
        self._opening = trio.Lock()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep a nursery open for the server, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def routes(self) -> Routes:
        """Return the routes of `murmuration open`, `top` and `curves`, for the unix socket."""
        routes = Routes()

        @routes.handle(VIEW)
        async def view(_: Empty) -> View:
            return self._view()

        @routes.handle(HISTORY)
        async def history(since: Since) -> Points:
            return Points(tuple(point for point in self._history() if point.round >= since.round))

        @routes.handle(PAGE)
        async def page(_: Empty) -> PageAddress:
            return await self.open()

        return routes

    async def open(self) -> PageAddress:
        """Open the port if it is closed, and admit one more browser."""
        assert self._nursery is not None
        async with self._opening:
            if self._access is None:
                await self._nursery.start(self._serve)
            assert self._access is not None
            return PageAddress(url=f"http://127.0.0.1:{self._port}/#{self._access.new_token()}")

    async def _serve(self, *, task_status: trio.TaskStatus[None]) -> None:
        listener = listening_loopback_socket("127.0.0.1:0")
        port, access = listener.getsockname()[1], PageAccess()
        app = page_app(access, f"murmuration-{port}", self._view, self._history, self._actions)
        async with trio.open_nursery() as nursery:
            await nursery.start(http_server(app, listener, DOWNLOAD_S))
            self._port, self._access = port, access
            task_status.started()
            await access.until_unused()
            self._access = None
            nursery.cancel_scope.cancel()


def page_app(
    access: PageAccess,
    cookie_name: str,
    view: Callable[[], View],
    history: Callable[[], Sequence[Point]],
    actions: PageActions | None = None,
) -> ASGIApp:
    """Return the page's ASGI application. `cookie_name` must differ by port, because ports share their cookies."""
    html = Path(__file__).with_name("page.html").read_bytes()
    policy = {"Content-Security-Policy": content_policy(html.decode())}

    async def get_page(_request: Request) -> Response:
        return Response(html, media_type="text/html", headers=HEADERS | policy)

    async def post_enter(request: Request) -> Response:
        entry = await read_request(request, LoginRequest)
        if isinstance(entry, Response):
            return entry
        if not access.redeem(entry.token):
            return _refusal()
        answer = Response(
            msgspec.json.encode(LoginReply(key=access.key)), media_type="application/json", headers=HEADERS
        )
        answer.set_cookie(cookie_name, access.cookie, httponly=True, samesite="strict")
        return answer

    def figures(source: Callable[[], object]) -> Callable[[Request], Awaitable[Response]]:
        async def get(request: Request) -> Response:
            if not access.accepts(request.cookies.get(cookie_name, "")):
                return _refusal()
            return Response(msgspec.json.encode(source()), media_type="application/json", headers=HEADERS)

        return get

    def guarded(action: Route) -> Route:
        async def post(request: Request) -> Response:
            has_key = _is_same(access.key, request.headers.get(KEY_HEADER, ""))
            if not (has_key and access.accepts(request.cookies.get(cookie_name, ""))):
                return _refusal()
            answer: Response = await action.endpoint(request)
            answer.headers.update(HEADERS)
            return answer

        return Route(action.path, post, methods=["POST"])

    routes = [
        *map(guarded, () if actions is None else _action_routes(actions, view)),
        Route("/", get_page),
        Route("/enter", post_enter, methods=["POST"]),
        Route("/view", figures(view)),
        Route("/history", figures(history)),
    ]
    return LoopbackOnly(OwnOriginOnly(Starlette(routes=routes)))


def _action_routes(actions: PageActions, view: Callable[[], View]) -> Routes:
    routes, one_export = Routes(), trio.Lock()

    @routes.handle(Call("POST", "/invite", Empty, JoinCommand))
    async def invite(_: Empty) -> JoinCommand:
        if view().is_job:
            raise ConfigError("a job has the members of its site; invite a device on the site's page")
        return actions.invite()

    @routes.handle(PAUSE)
    async def pause(request: PauseRequest) -> PauseResult:
        return actions.pause(request)

    @routes.handle(Call("POST", "/download", Empty, Empty))
    async def download(_: Empty) -> Response:
        return _Download(actions.export, one_export)

    return routes


class _Download(Response):
    """Sends the file that `write` puts into a temporary folder, and removes the folder. Downloads take turns."""

    def __init__(self, write: Callable[[Path], Awaitable[Path]], turn: trio.Lock) -> None:
        super().__init__()
        self._write, self._turn = write, turn

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with self._turn:
            with tempfile.TemporaryDirectory(prefix="murmuration-") as folder:
                answer: Response = PlainTextResponse("the export took too long\n", HTTPStatus.CONFLICT)
                try:
                    with trio.move_on_after(DOWNLOAD_S):
                        answer = FileResponse(await self._write(Path(folder)), headers=HEADERS)
                except MurmurationError as error:
                    answer = PlainTextResponse(f"{error}\n", HTTPStatus.CONFLICT, headers=HEADERS)
                await answer(scope, receive, send)


def content_policy(html: str) -> str:
    """Return a Content-Security-Policy that allows only the page's inline script and style, and requests to us."""

    def hashes(element: str) -> str:
        texts = re.findall(rf"<{element}>(.*?)</{element}>", html, re.DOTALL)
        digests = (base64.b64encode(hashlib.sha256(text.encode()).digest()).decode() for text in texts)
        return " ".join(f"'sha256-{digest}'" for digest in digests)

    return (
        f"default-src 'none'; script-src {hashes('script')}; style-src {hashes('style')}; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


class OwnOriginOnly:
    """Rejects requests that a browser makes for a page of another origin."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = scope.get("headers", ())
        hosts = {b"http://" + value for name, value in headers if name == b"host"}
        if {value for name, value in headers if name == b"origin"} <= hosts:
            await self._app(scope, receive, send)
        else:
            await PlainTextResponse("this address answers its own page only\n", 403)(scope, receive, send)


def _refusal() -> Response:
    return PlainTextResponse("run `murmuration open` for a link to this page\n", HTTPStatus.FORBIDDEN, headers=HEADERS)


def _is_same(known: str, given: str) -> bool:
    return secrets.compare_digest(known.encode(), given.encode(errors="replace"))
