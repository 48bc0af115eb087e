"""`kv` and `peers` through the control socket of a small daemon, with the words that people read."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio

from peer.cli import kv
from peer.cli.main import EXIT_CONFIG, EXIT_FAILED
from peer.config.peer_file import ControlSettings
from peer.control.calls import WrittenRow
from peer.control.client import http_stream
from peer.control.handlers import state_routes
from peer.control.server import serve_control
from peer.monitoring.device_status import peer_rows
from peer.state.shared_state import SharedState
from peer.status.members import PeerList, PeerRow
from peer.status.prometheus import DaemonMetrics
from tests.cli.model.test_content import Says, device, says
from tests.control.a_status import a_status
from tests.state.swarm import state_swarm

__all__ = ["device", "says"]  # fixtures
GUARD_S = 60


async def with_daemon(device: Path, work: Callable[[], None], peers: PeerList | None = None) -> SharedState:
    """Run `work` in a thread while a daemon of `device` answers."""
    async with state_swarm(device / "state") as swarm:
        peer = await swarm.start("a")
        await peer.state.write({("member", "name"): '"desk"'})  # the first entry waits for others, the next ones do not
        found = (
            partial(peer_rows, peer.membership, peer.state, lambda _: "direct", 0.0) if peers is None else lambda: peers
        )
        serve = partial(serve_control, owner_routes=state_routes(peer.state, found))
        with trio.fail_after(GUARD_S):
            async with trio.open_nursery() as nursery:
                await nursery.start(serve, ControlSettings(socket=device / "control.sock"), a_status, DaemonMetrics())
                await trio.to_thread.run_sync(work)
                nursery.cancel_scope.cancel()
    return peer.state


async def test_keys_are_written_read_listed_and_deleted(device: Path, says: Says) -> None:
    def work() -> None:
        says("kv", "set", "model/rate", "0.5", device)
        says("kv", "set", "count", "-5", device)
        says("kv", "set", "who", "me\x1b[2J", device, "--text")
        assert says("kv", "get", "count", device) == "-5\n"
        row = json.loads(says("kv", "get", "who", device, "--json"))
        assert (row["key"], row["value"]) == ("who", "me\x1b[2J")
        assert row["author"].startswith("12D3Koo")
        assert says("kv", "list", device).splitlines() == ["count  -5", "model/rate  0.5", 'who  "me\\u001b[2J"']
        assert says("kv", "list", device, "--under", "model/") == "model/rate  0.5\n"
        says("kv", "delete", "count", device)
        assert [row["key"] for row in json.loads(says("kv", "list", device, "--json"))["keys"]] == ["model/rate", "who"]

    state = await with_daemon(device, work)
    assert list(state.values.all()) == ["model/rate", "who"]


async def test_what_is_wrong_is_one_line(device: Path, says: Says) -> None:
    mistakes = [
        (["get", "nope"], EXIT_FAILED, f"there is no key 'nope'; `murmuration kv list {device}` shows all"),
        (["delete", "nope"], EXIT_FAILED, "there is no key 'nope'"),
        (["set", "x", "hello"], EXIT_CONFIG, "VALUE is not JSON"),
        (["set", "x", "null"], EXIT_CONFIG, "null is not a value; `murmuration kv delete x` deletes the key"),
        (["set", "x", "[" * 10**6 + "]" * 10**6], EXIT_CONFIG, "VALUE is not JSON"),
        (["set", "x", "[" * 40 + "]" * 40], EXIT_FAILED, "the value nests more than 32 deep"),
        (["set", "x", json.dumps("a" * 5000)], EXIT_FAILED, "the value is too long: 4096 bytes of JSON are allowed"),
        (["set", "a\nb", "1"], EXIT_FAILED, "a key has 1 to 128 characters, and no control characters"),
        (["set", "", "1"], EXIT_FAILED, "a key has 1 to 128 characters, and no control characters"),
    ]

    def work() -> None:
        for words, code, complaint in mistakes:
            assert complaint in says("kv", *words, device, code=code)

    await with_daemon(device, work)


def test_without_a_daemon_it_says_so(device: Path, says: Says) -> None:
    assert "is not running. Start it" in says("kv", "list", device, code=EXIT_FAILED)
    assert "is not running. Start it" in says("peers", device, code=EXIT_FAILED)


async def test_a_watcher_hears_what_is_there_and_what_changes(device: Path, says: Says) -> None:
    heard: list[tuple[str, object]] = []

    def work() -> None:
        says("kv", "set", "a/x", "1", device)
        says("kv", "set", "b", "1", device)
        lines = http_stream(device / "control.sock", "/kv/watch", b'{"key": "a/"}')
        for step, line in enumerate(lines):
            row = json.loads(line)
            heard.append((row["key"], row["value"]))
            if step == 0:
                says("kv", "set", "b", "2", device)
                says("kv", "set", "a/x", "2", device)
            elif step == 1:
                says("kv", "delete", "a/x", device)
            else:
                break
        lines.close()

    state = await with_daemon(device, work)
    assert heard == [("a/x", 1), ("a/x", 2), ("a/x", None)]
    assert state.values.listeners == {}, "who is gone is not told"


async def test_the_members_are_a_table(device: Path, says: Says) -> None:
    peers = PeerList(
        peers=(
            PeerRow(peer="12D3KooWA4Xop1Ja", name="desk", state="here", since_s=0.0, round=7, accuracy=0.9, worth=0.75),
            PeerRow(peer="12D3KooWB4Xop1Jb", name="\x1b[2Jevil", state="lost", since_s=0.0, trains=False, relays=True),
        )
    )

    def work() -> None:
        shown = says("peers", device)
        header, first, second, total = shown.splitlines()
        assert header.split() == [
            "peer",
            "name",
            "state",
            "since",
            "path",
            "round",
            "accuracy",
            "loss",
            "rating",
            "samples",
            "expected",
            "weight",
            "can",
            "address",
        ]
        assert first.split()[:3] == ["A4Xop1Ja", "desk", "here"]
        assert "90.0 %" in first
        assert "0.75" in first.split()
        assert "\\x1b[2Jevil" in second
        assert "relays" in second
        assert total.strip() == "this device, and 1 lost"

    await with_daemon(device, work, peers)
    (row,) = json.loads(await _peers_of(device, says))["peers"]
    assert (row["state"], row["trains"], row["name"]) == ("here", True, "desk")


async def test_members_are_compared_by_the_metric_of_the_task(device: Path, says: Says) -> None:
    row = PeerRow(peer="12D3KooWA4Xop1Ja", state="here", since_s=0.0, accuracy=-0.25)
    found: list[str] = []
    await with_daemon(device, lambda: found.append(says("peers", device)), PeerList(peers=(row,), metric="R²"))
    assert "R²" in found[0]
    assert "-0.25" in found[0].split()
    assert "accuracy" not in found[0]


async def _peers_of(device: Path, says: Says) -> str:
    found: list[str] = []
    await with_daemon(device, lambda: found.append(says("peers", device, "--json")))
    return found[0]


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (WrittenRow(key="a", value=1, told_in_s=1.9), ""),
        (WrittenRow(key="a", value=1, told_in_s=41.2), "in about 42 s"),
        (
            WrittenRow(key="a", value=0, author="12D3x", stands_for_s=7100),
            "12D3x stays in force",
        ),
    ],
)
def test_who_writes_is_told_when_others_read_it(device, monkeypatch, capsys, answer, words) -> None:
    monkeypatch.setattr("peer.control.client.http_post", lambda *_: msgspec.json.encode(answer))
    kv.set_.callback("a", "1", device, text=False)
    said = capsys.readouterr().err
    assert words in said
    assert bool(words) == bool(said)
