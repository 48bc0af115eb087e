"""Who may see the page: its rules, without a socket; and that it is served when `murmuration open` asks."""

import json
import re
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from peer.cli.main import exit_code_of
from peer.config.peer_file import ControlSettings
from peer.control.handlers import exported
from peer.control.page import MAX_TOKENS, UNUSED_S, Page, PageAccess, PageActions, content_policy, page_app
from peer.control.server import serve_control
from peer.errors import ConfigError, MurmurationError
from peer.status.prometheus import DaemonMetrics
from tests.control.a_status import a_status
from tests.page.a_view import MARKUP, a_view, history

HOST = "127.0.0.1:4321"
COOKIE = "murmuration-4321"


async def ask(
    access: PageAccess, path: str, body: object = None, actions: PageActions | None = None, **headers: str
) -> tuple[int, dict[str, str], str]:
    """Return status, headers and text of an answer; a request with a `body` is a POST."""
    sent = []

    async def receive():
        return {"type": "http.request", "body": json.dumps(body).encode()}

    async def send(message):
        sent.append(message)

    scope = {
        "type": "http",
        "method": "GET" if body is None else "POST",
        "path": path,
        "query_string": b"",
        "headers": [(name.encode(), value.encode()) for name, value in ({"host": HOST} | headers).items()],
    }
    await page_app(access, COOKIE, a_view, history, actions)(scope, receive, send)
    answered = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
    return sent[0]["status"], answered, b"".join(message.get("body", b"") for message in sent[1:]).decode()


async def test_figures_are_for_who_has_traded_a_token() -> None:
    access = PageAccess()
    for path in ("/view", "/history"):
        for cookie in ("", f"{COOKIE}=guessed", f"other={access.cookie}", f"{COOKIE}="):
            status, _, text = await ask(access, path, cookie=cookie)
            assert status == 403
            assert "digits" not in text
    status, headers, _ = await ask(access, "/enter", {"token": access.new_token()})
    assert status == 200
    assert {"HttpOnly", "SameSite=strict", "Path=/"} <= set(headers["set-cookie"].split("; "))
    cookie = headers["set-cookie"].partition(";")[0]
    status, headers, text = await ask(access, "/view", cookie=cookie)
    assert (status, json.loads(text)["swarm"], headers["cache-control"]) == (200, "digits", "no-store")
    assert len(json.loads((await ask(access, "/history", cookie=cookie))[2])) == len(history())


async def test_a_token_is_good_once_and_only_the_newest_count() -> None:
    access = PageAccess()
    tokens = [access.new_token() for _ in range(MAX_TOKENS + 1)]
    assert (await ask(access, "/enter", {"token": tokens[1]}))[0] == 200
    for token in (tokens[1], tokens[0], "", "é" * 40):
        status, headers, _ = await ask(access, "/enter", {"token": token})
        assert status == 403
        assert "set-cookie" not in headers
    assert (await ask(access, "/enter", {"token": "x" * 65}))[0] == 400
    assert (await ask(access, "/enter", {"token": tokens[-1]}))[0] == 200


@pytest.mark.parametrize(
    "headers",
    [
        {"host": "evil.example"},
        {"host": "127.0.0.1.evil.example:4321"},
        {"origin": "http://evil.example"},
        {"origin": "http://127.0.0.1:9999"},
        {"origin": f"https://{HOST}"},
        {"origin": "null"},
    ],
)
async def test_pages_from_elsewhere_get_nothing(headers: dict[str, str]) -> None:
    access = PageAccess()
    cookie = f"{COOKIE}={access.cookie}"
    assert (await ask(access, "/", **headers))[0] == 403
    assert (await ask(access, "/view", cookie=cookie, **headers))[0] == 403
    assert (await ask(access, "/enter", {"token": access.new_token()}, **headers))[0] == 403
    assert (await ask(access, "/view", cookie=cookie, origin=f"http://{HOST}"))[0] == 200


@pytest.mark.parametrize("path", ["/invite", "/pause", "/download"])
async def test_an_action_needs_post_cookie_key_and_the_own_origin(path: str) -> None:
    access, calls = PageAccess(), []

    def act(*arguments: object):
        calls.append(arguments)
        raise ConfigError("not here")

    actions, body = PageActions(act, act, act), {"is_paused": True}
    good = {"cookie": f"{COOKIE}={access.cookie}", "murmuration-key": access.key, "origin": f"http://{HOST}"}
    for wrong in (
        {"cookie": ""},
        {"murmuration-key": ""},
        {"murmuration-key": access.cookie},
        {"origin": "http://127.0.0.1:9999"},
        {"host": "other.example"},
    ):
        assert (await ask(access, path, body, actions, **good | wrong))[0] == 403
    assert (await ask(access, path, None, actions, **good))[0] == 405
    assert not calls
    status, headers, text = await ask(access, path, body, actions, **good)
    assert (status, headers["cache-control"], text) == (409, "no-store", "not here\n")


async def test_a_failed_export_shows_the_message_of_the_command(tmp_path: Path) -> None:
    with pytest.raises(MurmurationError, match="no-device"):
        await exported(tmp_path / "no-device", tmp_path)


async def test_the_page_itself_tells_nothing_and_asks_nobody_else() -> None:
    status, headers, text = await ask(PageAccess(), "/")
    assert status == 200
    assert "laptop" not in text
    assert set(re.findall(r"https?://[^\"'\s]+", text)) == {"http://www.w3.org/2000/svg"}  # a name, never fetched
    assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\b", text)
    assert headers["content-security-policy"] == content_policy(text)
    assert "default-src 'none'" in content_policy(text)
    assert "'unsafe-inline'" not in content_policy(text)


async def test_it_closes_an_hour_after_the_last_look(autojump_clock: trio.testing.MockClock) -> None:
    access = PageAccess()
    began = trio.current_time()

    async def look_later() -> None:
        await trio.sleep(UNUSED_S / 2)
        assert access.accepts(access.cookie)
        await trio.sleep(UNUSED_S / 4)
        assert not access.accepts("guessed")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look_later)
        await access.until_unused()
    assert trio.current_time() - began == pytest.approx(1.5 * UNUSED_S)


async def test_the_command_opens_it(tmp_path: Path, nursery: trio.Nursery, capsys: pytest.CaptureFixture[str]) -> None:
    page = Page(a_view, history)
    await nursery.start(page.run)
    (tmp_path / "peer.toml").write_text("")
    settings = ControlSettings(socket=tmp_path / "control.sock")
    await nursery.start(partial(serve_control, owner_routes=page.routes()), settings, a_status, DaemonMetrics())
    command = ["open", str(tmp_path), "--no-open"]
    urls = []
    for _ in range(2):
        assert await trio.to_thread.run_sync(exit_code_of, command) == 0
        urls.append(capsys.readouterr().out.strip())
    (first, one), (second, other) = (url.split("/#") for url in urls)
    assert first == second
    assert one != other
    assert re.fullmatch(r"http://127\.0\.0\.1:\d+", first)

    def get(path: str) -> int:
        try:
            with urllib.request.urlopen(first + path, timeout=10) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    assert await trio.to_thread.run_sync(get, "/") == 200
    assert await trio.to_thread.run_sync(get, "/view") == 403


async def test_a_browser_is_opened_where_there_is_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "peer.toml").write_text("")
    (tmp_path / "state").mkdir()
    opened: list[str] = []
    monkeypatch.setattr("peer.control.client.http_post", lambda *_: b'{"url": "http://127.0.0.1:1234/#secret"}')
    monkeypatch.setattr("webbrowser.open", lambda url: not opened.append(url))
    monkeypatch.setattr("peer.cli.status.has_desktop", lambda: True)
    assert exit_code_of(["open", str(tmp_path)]) == 0
    file = tmp_path / "state" / "open.html"
    assert opened == [file.as_uri()], "every user can read the browser's command line, so the secret is not on it"
    assert "url=http://127.0.0.1:1234/#secret" in file.read_text()
    assert file.stat().st_mode & 0o777 == 0o600
    assert capsys.readouterr() == ("http://127.0.0.1:1234/#secret\n", "")
    monkeypatch.setattr("peer.cli.status.has_desktop", lambda: False)
    assert exit_code_of(["open", str(tmp_path)]) == 0
    assert "ssh -L 1234:127.0.0.1:1234" in capsys.readouterr().err
    assert len(opened) == 1


def test_names_stay_what_they_are() -> None:
    assert MARKUP in [member.name for member in a_view().members]
