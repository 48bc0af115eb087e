"""The daemon's routes. Those for content run over a real unix socket, with a fake network and the real store."""

import contextlib
import http.client
import json
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio
from starlette.requests import Request

from peer.config.peer_file import ControlSettings
from peer.control import calls
from peer.control.client import NoAnswerError, NoDaemonError, RequestRefusedError, http_get, http_post, http_stream
from peer.control.handlers import content_routes, training_routes
from peer.control.page import Page
from peer.control.server import ControlAddress, serve_control
from peer.daemon import owner_routes
from peer.errors import NetError
from peer.identity import Identity
from peer.jobs.commands import JobCommands
from peer.status.content import (
    CallProgress,
    CidRequest,
    FetchResult,
    ModelList,
    ModelRow,
    OnProgress,
    ProvideRequest,
    model_list,
    row_of,
    unpin,
)
from peer.status.prometheus import DaemonMetrics
from peer.store.content import PROVIDED, ContentStore, GcReport, VerifyReport, add_provided
from peer.store.content_index import FETCHED
from tests.control.a_status import a_status
from tests.store.content_files import add, content
from tests.waiting import until

GUARD_S = 20
OWNER = Identity(b"o" * 32)


class FakeNetwork:
    """Content whose peers are a script; provides into the real store."""

    def __init__(self, store: ContentStore) -> None:
        self.store = store
        self.progress: list[CallProgress] = [CallProgress(what="looking for providers")]
        self.answer: FetchResult | Exception | None = None  # None: goes on for ever
        self.num_fetching = 0

    async def fetch(self, digest: bytes, on_progress: OnProgress) -> FetchResult:
        self.num_fetching += 1
        try:
            for progress in self.progress:
                on_progress(progress)
            if self.answer is None:
                await trio.sleep_forever()
            if isinstance(self.answer, Exception):
                raise self.answer
            assert self.answer is not None
            return self.answer
        finally:
            self.num_fetching -= 1

    async def provide(self, path: Path, name: str) -> ModelRow:
        stored = await trio.to_thread.run_sync(add_provided, self.store, path, name, OWNER)
        return row_of(stored, providers=0)

    async def unpin(self, wish: CidRequest) -> ModelRow:
        return await trio.to_thread.run_sync(unpin, self.store, wish)

    async def models(self) -> ModelList:
        return await trio.to_thread.run_sync(model_list, self.store, lambda _: 3)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[ContentStore]:
    with contextlib.closing(ContentStore(tmp_path / "content", max_bytes=1 << 20)) as store:
        yield store


@pytest.fixture
def network(store: ContentStore) -> FakeNetwork:
    return FakeNetwork(store)


@pytest.fixture
async def address(
    tmp_path: Path, nursery: trio.Nursery, store: ContentStore, network: FakeNetwork
) -> AsyncIterator[ControlAddress]:
    settings = ControlSettings(socket=tmp_path / "control.sock", http="127.0.0.1:0")
    serve = partial(serve_control, owner_routes=content_routes(network, store))
    with trio.fail_after(GUARD_S):
        yield await nursery.start(serve, settings, a_status, DaemonMetrics())


async def in_thread(work: Callable[..., bytes], *arguments: object) -> bytes:
    return await trio.to_thread.run_sync(work, *arguments)


async def lines(address: ControlAddress, path: str, request: msgspec.Struct | None = None) -> list[dict[str, object]]:
    body = msgspec.json.encode(request or {})
    found = await trio.to_thread.run_sync(lambda: list(http_stream(address.unix_socket, path, body)))
    return [json.loads(line) for line in found]


async def test_what_is_provided_is_listed(address: ControlAddress, store: ContentStore, tmp_path: Path) -> None:
    (tmp_path / "model.bin").write_bytes(content(1))
    request = ProvideRequest(path=str(tmp_path / "model.bin"), name="mine")
    row = msgspec.convert((await lines(address, "/provide", request))[-1]["result"], ModelRow)
    assert (row.name, row.author, row.providers, row.kind) == ("mine", OWNER.peer_id, 0, "file")
    (stored,) = store.objects()
    assert PROVIDED in stored.pins
    assert stored.path.read_bytes() == content(1)
    found = msgspec.json.decode(await in_thread(http_get, address.unix_socket, "/models"), type=ModelList)
    assert [(each.cid, each.providers) for each in found.models] == [(stored.cid, 3)]
    assert (found.size_bytes, found.max_bytes) == (store.size_bytes(), 1 << 20)


async def test_a_fetch_tells_how_far_it_is(address: ControlAddress, network: FakeNetwork, store: ContentStore) -> None:
    stored = add(store, content(1), pinned=FETCHED)
    network.answer = FetchResult(cid=stored.cid, path=str(stored.path), size_bytes=stored.root.size_bytes)
    network.progress = [CallProgress(done_bytes=1, total_bytes=3996, providers=2)]
    found = await lines(address, "/fetch", CidRequest(cid=stored.cid))
    assert found[-1]["type"] == "done"
    assert found[-1]["result"] == msgspec.json.decode(msgspec.json.encode(network.answer))
    assert all(line["type"] == "progress" for line in found[:-1])


async def test_progress_comes_while_it_goes_on_and_ends_when_the_client_goes(
    address: ControlAddress, network: FakeNetwork, store: ContentStore
) -> None:
    request = msgspec.json.encode(CidRequest(cid=add(store, content(1)).cid))

    def first_news() -> CallProgress:
        with contextlib.closing(http_stream(address.unix_socket, "/fetch", request)) as following:
            told = (msgspec.json.decode(line, type=CallProgress) for line in following)
            return next(progress for progress in told if progress != CallProgress())

    news = await trio.to_thread.run_sync(first_news)
    assert news == CallProgress(what="looking for providers")
    assert network.num_fetching <= 1
    await until(lambda: network.num_fetching == 0)


async def test_a_failed_fetch_says_why(address: ControlAddress, network: FakeNetwork, store: ContentStore) -> None:
    network.answer = NetError("nobody offers it")
    found = await lines(address, "/fetch", CidRequest(cid=add(store, content(1)).cid))
    assert found[-1] == {"type": "failed", "reason": "nobody offers it"}
    found = await lines(address, "/provide", ProvideRequest(path="/absent/file"))
    assert found[-1]["type"] == "failed"
    assert "No such file" in str(found[-1]["reason"])


async def test_what_takes_long_is_not_cut_off(
    tmp_path: Path, nursery: trio.Nursery, store: ContentStore, network: FakeNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.control.server.READ_TIMEOUT_S", 0.01)
    monkeypatch.setattr("peer.control.routing.PROGRESS_INTERVAL_S", 0.01)
    settings = ControlSettings(socket=tmp_path / "control.sock")
    serve = partial(serve_control, owner_routes=content_routes(network, store))
    with trio.fail_after(GUARD_S):
        address = await nursery.start(serve, settings, a_status, DaemonMetrics())
        cid = add(store, content(1)).cid

        async def fetch(digest: bytes, on_progress: OnProgress) -> FetchResult:
            await trio.sleep(0.3)  # the client is silent for much longer than a request may take to come in
            return FetchResult(cid=cid, path="/x", size_bytes=1)

        monkeypatch.setattr(network, "fetch", fetch)
        found = await lines(address, "/fetch", CidRequest(cid=cid))
    assert found[-1]["type"] == "done"
    assert len(found) > 2, "signs of life without news"


async def test_pins_gc_and_verify(address: ControlAddress, store: ContentStore) -> None:
    one, two = add(store, content(1)), add(store, content(2))

    async def post(path: str, request: msgspec.Struct) -> dict[str, object]:
        answer: dict[str, object] = json.loads(
            await in_thread(http_post, address.unix_socket, path, msgspec.json.encode(request))
        )
        return answer

    assert (await post("/store/pin", CidRequest(cid=one.cid)))["pins"] == ["operator"]
    assert (await post("/store/pin", CidRequest(cid=one.cid, reason="me")))["pins"] == ["me", "operator"]
    assert (await post("/store/unpin", CidRequest(cid=one.cid, reason="me")))["pins"] == ["operator"]
    report = msgspec.json.decode(
        await in_thread(http_post, address.unix_socket, "/store/gc", b'{"to_bytes": 0}'), type=GcReport
    )
    assert report.num_objects == 1
    assert store.info(two.digest) is None
    one.path.write_bytes(bytes(one.root.size_bytes))
    found = await lines(address, "/store/verify")
    verified = msgspec.convert(found[-1]["result"], VerifyReport)
    assert [damage.cid for damage in verified.damaged] == [one.cid]
    assert (await post("/store/unpin", CidRequest(cid=one.cid)) if store.info(one.digest) else {}) == {}


@pytest.mark.parametrize(
    ("path", "request_", "complaint"),
    [
        ("/fetch", b"", "missing required field `cid`"),
        ("/fetch", b'{"cid": "Qm"}', "begins with `b`"),
        ("/fetch", b'{"cid": "' + b"b" * 200 + b'"}', "length <= 128"),
        ("/store/pin", b"garbage", "malformed"),
        ("/store/pin", b"\xff", "malformed"),
        ("/store/pin", b'{"cid": "bafyreigbtj4x7ip5legnfznufuopl4sg4knzc2cof6duas4b3q2fy6swua"}', "not in the store"),
        ("/store/unpin", b'{"cid": "bafyreigbtj4x7ip5legnfznufuopl4sg4knzc2cof6duas4b3q2fy6swua"}', "not in the store"),
        ("/store/gc", b'{"to_bytes": -1}', ">= 0"),
        ("/store/gc", b'{"to": 1}', "unknown field `to`"),
        ("/provide", b'{"path": "relative"}', "matching regex"),
        ("/other", b"", "does not know this command"),
    ],
)
async def test_a_bad_request_is_one_line(address: ControlAddress, path: str, request_: bytes, complaint: str) -> None:
    with pytest.raises(RequestRefusedError, match=complaint):
        await in_thread(http_post, address.unix_socket, path, request_)
    with pytest.raises(RequestRefusedError, match=complaint):
        await trio.to_thread.run_sync(lambda: list(http_stream(address.unix_socket, path, request_)))


async def test_a_request_has_a_bound(address: ControlAddress) -> None:
    with pytest.raises(NoAnswerError, match="413"):
        await in_thread(http_post, address.unix_socket, "/provide", b" " * 70_000)


async def test_loopback_may_not_change_or_list_anything(address: ControlAddress) -> None:
    def status_of(method: str, path: str) -> int:
        host, _, port = address.http.rpartition(":")
        connection = http.client.HTTPConnection(host, int(port), timeout=GUARD_S)
        with contextlib.closing(connection):
            connection.request(method, path, body=b"{}" if method == "POST" else None)
            return connection.getresponse().status

    for method, path in [("GET", "/models"), ("POST", "/provide"), ("POST", "/fetch"), ("POST", "/store/gc")]:
        assert await trio.to_thread.run_sync(status_of, method, path) == http.HTTPStatus.NOT_FOUND
    assert await trio.to_thread.run_sync(status_of, "GET", "/healthz") == http.HTTPStatus.OK


def test_no_daemon_is_told_apart_from_a_bad_one(tmp_path: Path) -> None:
    for work in (
        lambda: http_post(tmp_path / "s", "/provide", b"{}"),
        lambda: list(http_stream(tmp_path / "s", "/fetch", b"")),
    ):
        with pytest.raises(NoDaemonError, match="no daemon is running at"):
            work()


async def test_each_declared_call_has_one_route() -> None:
    parts = dict.fromkeys(
        ["pauses", "admission", "leave", "settings", "members", "state", "content", "store", "versions"]
    )
    daemon = SimpleNamespace(**parts, current=SimpleNamespace(save=None, pace=None), page=Page(list, list))
    daemon.host, daemon.workload = None, JobCommands(*[None] * 9)
    served = [(min(route.methods), route.path) for route in owner_routes(daemon)]
    declared = [(call.method, call.path) for call in vars(calls).values() if isinstance(call, calls.Call)]
    assert sorted([*served, ("GET", "/status")]) == sorted(declared)


async def test_a_device_that_does_not_train_says_so() -> None:
    async def receive() -> dict[str, object]:
        return {"type": "http.request", "body": b'{"is_paused":true}', "more_body": False}

    (route,) = (route for route in training_routes(None, None) if route.path == "/pause")
    answer = await route.endpoint(Request({"type": "http", "method": "POST", "headers": []}, receive))
    assert b"this device does not train" in answer.body
