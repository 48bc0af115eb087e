import io
import json
import os
import re
import termios
import time
from pathlib import Path

import msgspec
import pytest
from rich.console import Console
from rich.text import Text

from aggregation.features import Feature
from peer.cli.formatting import bytes_, seconds
from peer.cli.main import exit_code_of
from peer.cli.status_view import SwarmView, decode, short_view, view
from peer.config.features import SCRIPT_HAS_ENDED
from peer.control.client import NoAnswerError
from peer.core.rounds.round_time import RoundTime
from peer.core.routing.reachability import ReachStatus
from peer.release import AGENT
from peer.status.device import (
    CommonStatus,
    DataStatus,
    Finding,
    GainStatus,
    NeighbourRow,
    Notice,
    PrivacyStatus,
    SavedStatus,
    Status,
    TrainerStatus,
)
from peer.status.members import PeerList, PeerRow
from peer.status.versions import VersionRow, VersionStatus
from peer.status.view import View, view_of
from peer.status.waiting import Wait
from tests.control.a_status import PEER, a_status
from tests.page.a_view import a_round
from tests.wording import mentions


def shown(status: Status) -> str:
    console = Console(width=120, file=io.StringIO())
    console.print(view(status))
    return console.file.getvalue()  # type: ignore[attr-defined]  # the StringIO


@pytest.fixture
def device(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Path:
    assert exit_code_of(["init", str(tmp_path)]) == 0
    capsys.readouterr()
    monkeypatch.setattr("peer.control.client.http_get", lambda _socket, _path: msgspec.json.encode(a_status()))
    return tmp_path


def test_status_and_page_show_where_the_time_of_a_round_goes() -> None:
    status = msgspec.structs.replace(a_status(), round_time=RoundTime(2.0, 8.0, 1.5, PEER, 7.0))
    line = "2.0 s training, 1.5 s transfer, 8.0 s waiting, longest for "
    assert line in shown(status)
    assert (
        view_of(status, [PeerRow(peer=PEER, name="south", state="alive", since_s=0.0)], (), None, (), 0.0).round_time
        == f"{line}south"
    )


def test_a_short_round_shows_its_milliseconds() -> None:
    status = a_status(round_time=RoundTime(0.021, 0.004, 0.002))
    assert "0.021 s training, 0.002 s transfer, 0.004 s waiting" in shown(status)


def test_a_finished_script_shows_the_features_of_its_training() -> None:
    text = shown(a_status(features=(Feature("momentum", 0.5, SCRIPT_HAS_ENDED),)))
    assert "in effect  momentum 0.5" in text
    assert SCRIPT_HAS_ENDED not in text


def test_a_pipe_has_the_plain_words_too(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    status = a_status(disagreement=0.01, mixed_age_mean_s=0.2, features=(Feature("hops", True, "it is small"),))
    members = PeerList(peers=(PeerRow(peer=PEER, state="here", since_s=0.0),))
    answers = {"/status": status, "/view": swarm_of(status), "/peers": members}
    monkeypatch.setattr("peer.control.client.http_get", lambda _socket, path: msgspec.json.encode(answers[path]))
    monkeypatch.setenv("COLUMNS", "200")

    assert exit_code_of(["status", str(device), "--all"]) == exit_code_of(["peers", str(device)]) == 0
    words = set(re.split(r"\s{2,}|\n", capsys.readouterr().out))
    assert {"model distance", "model age", "not in effect", "expected", "rating"} <= words


def test_json_is_the_document_as_it_came(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["status", str(device), "--json"]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert json.loads(line)["round"] == 7


def test_a_table_without_a_terminal(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["status", str(device), "--all"]) == 0
    out = capsys.readouterr().out
    assert "\x1b" not in out
    assert "94.2 % mixed, 91.3 % after local steps" in out
    assert "up, relayed" in out


def swarm_of(status: Status, *problems: Finding) -> View:
    members = [PeerRow(peer="12D3KooWneighbourA", name="budapest", state="alive", since_s=0.0)]
    return view_of(status, members, problems, None, [], 0.0)


def in_short(status: Status, swarm: View | None = None) -> list[str]:
    part = swarm and msgspec.json.decode(msgspec.json.encode(swarm), type=SwarmView)
    return [line.strip() for line in short_view(status, part, Path("my clinic"), 80).plain.splitlines()]


def test_the_last_rounds_have_names_as_text() -> None:
    name, peer = "[red]\x1b[2J", a_status().neighbours[0].peer
    rounds = tuple(a_round(number, mixed=(name,), dropped=(peer,)) for number in range(7))
    status = a_status(recent_rounds=rounds)
    short = in_short(status)
    assert rf"last rounds  6: mixed [red]\x1b[2J; dropped {peer}" in short
    assert [line[0] for line in short if line[0].isdigit()] == ["5", "4"]
    assert re.search(rf"^ +0  \[red]\\x1b\[2J  {peer}", shown(status), re.MULTILINE)
    assert re.search(r"up, relayed .* dropped", shown(status))
    assert "last rounds" not in " ".join(in_short(a_status(recent_rounds=(a_round(6, mixed=(name,)),))))


def test_a_sampled_swarm_does_not_seem_to_lack_neighbours() -> None:
    status = a_status(has_samples=True, neighbours=(), num_neighbours=0, num_neighbours_linked=0, num_members=4)
    assert "neighbours  a new sample in each round; other members online: 3" in in_short(status)
    assert "0 of 0" not in shown(status)


def test_an_old_figure_has_its_round() -> None:
    assert "accuracy  94.2 % on the common test set, as of round 3" in in_short(a_status(measured_round=3))
    common = CommonStatus(value=0.167, members=4, rows=200, oldest_round=2)
    assert "as of round 2" in shown(a_status(common=common, round=7))
    assert "as of round" not in shown(a_status(common=common, round=2))


def test_the_short_status_shows_a_notice_that_is_only_advice() -> None:
    status = a_status(notices=(Notice(topic="score", says="It falls.", do="Say so."),))
    notes = [Finding("score", "note", "It falls.", "Say so."), Finding("listening", "note", "Only TCP.")]
    shown = " ".join(in_short(status, swarm_of(status, *notes)))
    assert "It falls. Say so." in shown
    assert "Only TCP" not in shown


def test_the_short_status_has_names_and_ends_with_the_gain(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    status = a_status(name="cleveland", gain=GainStatus(together=0.842, alone=0.708))
    answers = {"/status": status, "/view": swarm_of(status)}
    monkeypatch.setattr("peer.control.client.http_get", lambda _socket, path: msgspec.json.encode(answers[path]))
    assert exit_code_of(["status", str(device)]) == 0
    piped = capsys.readouterr().out.splitlines()
    short = [
        "      device  cleveland",
        "       swarm  digits",
        "       state  training",
        "       round  7 of 30",
        "    accuracy  94.2 % on the common test set",
        "  neighbours  budapest, ighbourB (not linked)",
        "",
        "Together 84 %, alone 71 %",
    ]
    assert piped[: len(short) - 2] + piped[-2:] == short
    with monkeypatch.context() as on_terminal:
        on_terminal.setattr(Console, "is_terminal", True)
        assert exit_code_of(["status", str(device)]) == 0
    assert Text.from_ansi(capsys.readouterr().out).plain.splitlines() == short
    assert exit_code_of(["status", str(device), "--all"]) == 0
    assert re.search(r"^budapest +up, relayed", capsys.readouterr().out, re.MULTILINE)


def test_a_pipe_gets_each_row_of_the_long_status_once(device: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["status", str(device)]) == 0
    lines = [line.strip() for line in capsys.readouterr().out.splitlines()]
    for label in ("peer", "round", "loss", "swarm size", "trainer", "saved", "daemon", "neighbours", "neighbour"):
        assert sum(line.startswith(f"{label}  ") for line in lines) == 1, label
    assert a_status().addresses[0] in lines


def test_the_status_has_the_number_of_samples_and_since_when() -> None:
    since_s = time.mktime((2026, 3, 1, 6, 0, 0, 0, 0, -1))
    status = a_status(data=DataStatus(samples=1271, held_out=32, since_s=since_s))
    assert "data  1,271 training samples and 32 held out, since 2026-03-01 06:00" in in_short(status)
    stream = a_status(data=DataStatus(samples=640, is_stream=True))
    assert "data  a stream, 640 training samples a round" in in_short(stream)


def test_the_gain_in_another_metric() -> None:
    status = a_status(metric="R²", gain=GainStatus(together=0.8312, alone=-0.5))
    assert in_short(status)[-1] == "Together 0.831, alone -0.5 (R²)"


def test_the_gain_names_its_samples() -> None:
    status = a_status(gain=GainStatus(together=0.9, alone=0.76, rows=42, members=3))
    gain = (
        "Together 90 %, alone 76 %, on 42 held-out samples of 3 devices; too few to measure a gain below about 9 points"
    )
    assert in_short(status)[-1] == gain


def test_the_short_status_has_problems_with_whole_commands() -> None:
    command = f"`murmuration swarm unban {PEER} DIR`"
    status = a_status(notices=(Notice(topic="membership", says="Banned\x1b[2J.", do=f"A member types {command}."),))
    assert in_short(status)[-3:] == [r"attention  membership: Banned\x1b[2J.", "A member types", f"{command}."]
    full = swarm_of(status, Finding("disk", "problem", "It is full.", "Make room."))
    assert in_short(status, full)[-2:] == ["attention  disk: It is full.", "Make room."]
    paused = a_status(state="waiting", waiting_for="you (`murmuration resume`)")
    assert "state  waiting, for you (`murmuration resume 'my clinic'`)" in in_short(paused)


def test_the_short_status_is_the_same_in_all_parts_of_a_round() -> None:
    between = a_status(state="waiting", waiting_for="the time of the next round", wait_reason=Wait.NEXT_ROUND)
    assert in_short(between) == in_short(a_status(state="mixing")) == in_short(a_status(state="training"))


def test_many_neighbours_are_counted() -> None:
    rows = tuple(NeighbourRow(peer=f"n{number:02}", linked=True) for number in range(30))
    assert in_short(a_status(neighbours=rows))[-1].endswith("n06, n07 and 22 more")


@pytest.mark.parametrize("command", [["top"], ["status", "--watch"]])
def test_q_quits_and_the_terminal_is_restored(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, command: list[str]
) -> None:
    keyboard, terminal = os.openpty()
    before, keys = termios.tcgetattr(terminal), [b"x", b"q"]

    def ask(_socket: Path, path: str) -> bytes:
        if path == "/view":
            os.write(keyboard, keys.pop(0))
        return msgspec.json.encode(swarm_of(a_status()) if path == "/view" else a_status())

    monkeypatch.setattr("peer.control.client.http_get", ask)
    monkeypatch.setattr("peer.cli.status.STDIN", terminal)
    monkeypatch.setattr("os.tcgetpgrp", lambda _: os.getpgrp())
    monkeypatch.setattr(Console, "is_terminal", True)
    monkeypatch.setenv("TERM", "xterm")
    try:
        assert exit_code_of([*command, str(device)]) == 0
        assert termios.tcgetattr(terminal) == before
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert not keys
    assert "q quits" in capsys.readouterr().out


def test_without_a_desktop_the_tunnel_is_ready_to_type(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.control.client.http_post", lambda *_: b'{"url": "http://127.0.0.1:1234/#secret"}')
    monkeypatch.setattr("peer.cli.status.has_desktop", lambda: False)
    monkeypatch.setenv("LOGNAME", "ada")
    monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 50000 192.0.2.7 2222")
    assert exit_code_of(["open", str(device)]) == 0
    said = capsys.readouterr().err
    assert "  ssh -L 1234:127.0.0.1:1234 -p 2222 ada@192.0.2.7\n" in said
    assert said.endswith(f"murmuration top {device}\n")


def test_watch_goes_on_until_interrupted(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses = iter([None, None])

    def pause(_seconds: float) -> None:
        if next(pauses, "over") == "over":
            raise KeyboardInterrupt

    monkeypatch.setattr("peer.cli.status.time.sleep", pause)
    assert exit_code_of(["status", str(device), "--json", "--watch"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 3
    pauses = iter([None, None])
    assert exit_code_of(["status", str(device), "--watch"]) == 0
    assert "7 of 30" in capsys.readouterr().out


def test_no_daemon(device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert exit_code_of(["status", str(device)]) == 1
    assert capsys.readouterr().err == f"murmuration: {device} is not running. Start it: murmuration run {device}\n"


def test_how_all_members_get_on() -> None:
    common = CommonStatus(value=0.912, members=3, rows=1254)
    assert "91.2 % on 1,254 held-out samples of 3 members, likely 90 to 93 %\n" in re.sub(
        " +\n", "\n", shown(a_status(common=common))
    )
    flat = msgspec.structs.replace(common, rounds_without_progress=260)
    assert "93 %; no progress for 260 rounds" in shown(a_status(common=flat))
    off = shown(a_status(why_not_common="the merge is secret (protocol.secret)"))
    assert "held-out results stay on each device, because the merge is secret" in off


def test_the_figure_of_all_members_is_told_from_that_of_the_version() -> None:
    common = CommonStatus(value=0.912, members=3, rows=1254)
    first = VersionRow(number=1, hash="ab" * 32, cid="", round=5, made_s=0, reason="finish", members=3)
    before = in_short(a_status(common=common, version=VersionStatus(state="training")))
    after = in_short(a_status(common=common, version=VersionStatus(state="ready", current=first)))
    assert "not on the version" not in " ".join(before)
    assert "93 %; measured during training, not on the version" in " ".join(after)


def test_what_people_see() -> None:
    text = shown(a_status())
    for part in (
        PEER,
        "digits (abababababababab)",
        "gathering",
        "7 of 30",
        "94.2 % mixed",
        "0.8 s old in the last mix, and 1.5 s at most",
        "1 of 2 linked",
        "8 members, 3 links",
        "1.2 MB in, 999 B out",
        "busy, pid 4712, on cpu, 300.0 MB, 2 restarts",
        "round 6, 3.0 s ago",
        "wrong_hash 2",
        f"pid 4711, up 75.2 s, {AGENT}",
    ):
        assert part in text
    rows = [line.split() for line in text.splitlines()]
    assert ["ighbourA", "up,", "relayed", "7", "0", "0.4", "s", "-", "-", "yes"] in rows
    assert ["ighbourB", "down", "-", "-", "-", "-", "-", "no"] in rows


def test_no_model_is_called_mixed_before_it_is() -> None:
    text = shown(a_status(accuracy_mixed=None))
    assert "accuracy  91.3 % after local steps" in " ".join(text.split(" "))
    assert "94.2 %  " in shown(a_status(is_mixed=False))
    assert "94.2 % mixed" not in shown(a_status(is_mixed=False))


def test_another_metric_than_accuracy_has_its_name() -> None:
    text = shown(a_status(metric="R²", accuracy_local=-0.5, accuracy_mixed=0.8312, accuracy_own=0.7))
    assert "R²  0.831 mixed, -0.5 after local steps" in text
    assert "on local data 0.7" in text
    assert "accuracy" not in text


def test_what_was_given_away_is_shown_where_rounds_are_hidden() -> None:
    assert "privacy" not in shown(a_status())
    spent = PrivacyStatus(epsilon=3.1234, delta=1e-5, rounds=40)
    assert "eps 3.12 at delta 1e-05 after 40 rounds" in shown(msgspec.structs.replace(a_status(), privacy=spent))


def test_the_reason_why_labels_are_not_checked_is_shown() -> None:
    assert "not checked" not in shown(a_status())
    assert "not checked: noise hides the data" in shown(a_status(labels_unchecked="noise hides the data"))


def test_an_address_is_on_one_line_however_narrow_the_screen() -> None:
    address = "/ip4/127.0.0.1/tcp/33993/p2p/" + PEER
    console = Console(width=40, file=io.StringIO())
    console.print(view(a_status(addresses=(address,))), crop=False)
    assert address in console.file.getvalue().splitlines()  # type: ignore[attr-defined]  # the StringIO


def test_features_are_shown_with_their_values_or_reasons() -> None:
    features = (Feature("hops", True), Feature("method.mean_rounds", 8), Feature("method.changes", True, "it is small"))
    text = shown(decode(msgspec.json.encode(a_status(features=features))))
    assert mentions(
        text, "in effect … the all-reduce, method.mean_rounds 8 … not in effect … method.changes, because it is small"
    )


def test_trouble_is_shown() -> None:
    text = shown(
        a_status(
            state="waiting",
            waiting_for="the trainer, 4 s",
            trainer=TrainerStatus(state="backoff", restarts=3, last_error="killed by signal 9 (out of memory?)"),
            saved=SavedStatus(error="the disk is full"),
            faults={"wrong_swarm": 2, "not_a_member": 3, "unknown_protocol": 1},
        )
    )
    assert "met 2 times: their swarm.toml differs" in text
    assert "waiting, for the trainer, 4 s" in text
    assert "last error: killed by signal 9 (out of memory?)" in text
    assert "FAILED: the disk is full" in text
    assert "not_a_member" not in text, "whoever joins knocks first"


def test_nothing_known_yet() -> None:
    bare = Status(peer=PEER, swarm="s", swarm_id="", agent="", pid=1, uptime_s=0.0, state="starting")
    assert "after local steps" not in shown(bare)
    assert "nothing yet" in shown(bare)


def test_texts_are_neither_markup_nor_obeyed() -> None:
    text = shown(a_status(agent="[red]x[/red]\x1b[2J", trainer=TrainerStatus(last_error="[bold]a\nb")))
    assert r"[red]x[/red]\x1b[2J" in text
    assert r"[bold]a\nb" in text


@pytest.mark.parametrize("answer", [b"", b"{}", b'{"schema": 1}', b"\xff", b'{"schema": "x"}'])
def test_an_answer_that_cannot_be_read(answer: bytes) -> None:
    with pytest.raises(NoAnswerError, match="cannot be read"):
        decode(answer)


def test_a_newer_daemon() -> None:
    document = msgspec.to_builtins(a_status())
    assert decode(msgspec.json.encode(document | {"added_later": 1})) == a_status()
    with pytest.raises(NoAnswerError, match="schema 2, this command 1"):
        decode(msgspec.json.encode(document | {"schema": 2}))


def test_units() -> None:
    assert [bytes_(value) for value in (0, 999, 1000, 1_500_000, 2 * 10**9)] == [
        "0 B",
        "999 B",
        "1.0 kB",
        "1.5 MB",
        "2.0 GB",
    ]
    assert [seconds(value) for value in (None, 0.04, 119.0, 120.0, 7200.0, 200_000.0)] == [
        "-",
        "0.0 s",
        "119.0 s",
        "2 min",
        "2 h",
        "2 d",
    ]


def test_how_it_is_reached_is_shown() -> None:
    reach = ReachStatus(
        verdict="private",
        reason="peers in 2 networks could not reach it",
        nat="endpoint_independent",
        observed=("/ip4/25.1.0.7/tcp/4001",),
        relays=("12D3KooWrelayrelay",),
        num_direct=2,
        num_relayed=1,
    )
    text = shown(a_status(reach=reach))
    assert "private (peers in 2 networks could not reach it); NAT: endpoint-independent" in text
    assert "2 direct, 1 relayed" in text
    assert "layrelay" in text
    assert "relaying" not in text
    public = shown(a_status(reach=ReachStatus(verdict="public", is_likely=True, is_relay=True, num_reserved_here=3)))
    assert "public, likely" in public
    assert "3 peers, 0 circuits" in public


@pytest.mark.parametrize("accuracy", [None, 0.75])
def test_a_terminal_shows_no_empty_column_of_figures(
    device: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, accuracy: float | None
) -> None:
    rows = PeerList(peers=(PeerRow(peer=PEER, state="here", since_s=0.0, round=77, accuracy=accuracy, loss=0.5),))
    monkeypatch.setattr("peer.control.client.http_get", lambda _socket, _path: msgspec.json.encode(rows))
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "200")
    assert exit_code_of(["peers", str(device)]) == 0
    out = Text.from_ansi(capsys.readouterr().out).plain
    assert ("accuracy" in out) == (accuracy is not None)
    assert re.search(r"77 +75\.0 % +0\.5" if accuracy else r"77 +0\.5", out)
