"""The view and the history that the page and `top` show."""

import datetime
import io
import itertools
import math
import os
from functools import partial
from pathlib import Path

import pytest
import trio
from rich.console import Console

from peer.cli.main import exit_code_of
from peer.cli.status import screen
from peer.config.peer_file import ControlSettings
from peer.control.page import Page
from peer.control.server import serve_control
from peer.status.device import CommonStatus, NeighbourRow
from peer.status.history import MAX_NEW_LINES, MAX_POINTS, Point, RoundHistory, outage_spans
from peer.status.members import PeerRow
from peer.status.prometheus import DaemonMetrics
from peer.status.view import MAX_MEMBERS_SHOWN, view_of
from peer.store.daily_totals import DailyCounter, DailyTotals, ProcessTotals, counts_of
from tests.control.a_status import a_status
from tests.page.a_view import MARKUP, NOW_S, a_view, history


@pytest.mark.parametrize(
    ("changes", "headline", "words"),
    [
        ({}, "Learning", "Accuracy was 96.1 % an hour ago. Neighbours linked: 4 of 4."),
        ({"state": "done"}, "Done", "All rounds are over."),
        ({"state": "waiting", "waiting_for": "members: 1 of 3"}, "Waiting", "This device waits for members: 1 of 3."),
        ({"state": "relay"}, "Relaying", "does not train"),
        ({"num_members": 1}, "Learning", "No other member is online."),
    ],
)
def test_a_sentence_says_how_it_goes(changes: dict[str, object], headline: str, words: str) -> None:
    view = a_view(**changes)
    assert view.headline == headline
    assert words in view.explains


@pytest.mark.parametrize(
    ("age_s", "words"),
    [(30, ""), (70, "a minute ago"), (500, "8 minutes ago"), (3700, "an hour ago"), (7000, "2 hours ago")],
)
def test_progress_is_told_from_what_was_noted(age_s: int, words: str) -> None:
    then = Point(at_s=int(NOW_S) - age_s, round=1, accuracy=0.5)
    explains = view_of(a_status(), (), (), None, [then], NOW_S).explains
    assert (f"Accuracy was 50.0 % {words}." in explains) == bool(words)


def test_another_metric_than_accuracy_has_its_name() -> None:
    then = Point(at_s=int(NOW_S) - 3700, round=1, accuracy=-0.5)
    view = view_of(a_status(metric="token chance", accuracy_mixed=0.03), (), (), None, [then], NOW_S)
    assert (view.metric, view.accuracy) == ("token chance", 0.03)
    assert "Token chance was -0.5 an hour ago." in view.explains
    shown = Console(width=100, file=io.StringIO())
    shown.print(screen(view))
    assert "Learning at token chance 0.03 " in shown.file.getvalue()  # type: ignore[attr-defined]  # the StringIO
    assert "accuracy" not in shown.file.getvalue()  # type: ignore[attr-defined]  # the StringIO


def test_a_model_that_diverged_has_no_accuracy() -> None:
    assert a_view(accuracy_mixed=math.nan).accuracy is None


def test_rounds_of_neighbours_are_the_newest_known_and_the_list_ends() -> None:
    rows = [PeerRow(peer=str(number), state="alive", since_s=0.0, round=5) for number in range(MAX_MEMBERS_SHOWN + 9)]
    neighbours = (NeighbourRow(peer="1", linked=True, round=7), NeighbourRow(peer="2", linked=True, round=4))
    view = view_of(a_status(neighbours=neighbours), rows, (), None, (), NOW_S)
    assert [row.round for row in view.members[1:4]] == [7, 5, None]
    assert (len(view.members), view.num_members) == (MAX_MEMBERS_SHOWN, MAX_MEMBERS_SHOWN + 9)


@pytest.mark.parametrize(
    ("peer", "state", "published", "newest", "shown"),
    [
        ("neighbour", "alive", 85, 90, (90, 0.5)),
        ("neighbour", "alive", 40, 90, (90, None)),
        ("neighbour", "alive", 99, 100, (100, None)),  # after the last round, only the final figure counts
        ("neighbour", "alive", 100, 100, (100, 0.5)),
        ("other", "alive", 85, 90, (85, 0.5)),
        ("other", "alive", 40, 90, (None, None)),
        ("other", "lost", 40, 90, (40, 0.5)),
    ],
)
def test_figures_of_members_are_fresh_or_left_out(
    peer: str, state: str, published: int, newest: int, shown: tuple[int | None, float | None]
) -> None:
    rows = [PeerRow(peer=name, state=state, since_s=0.0, round=published, accuracy=0.5) for name in ("own", peer)]
    neighbours = (NeighbourRow(peer="neighbour", linked=True, round=newest),)
    row = view_of(a_status(round=newest, total_rounds=100, neighbours=neighbours), rows, (), None, (), NOW_S).members[1]
    assert (row.round, row.accuracy) == shown


DAY = DailyTotals(date="2026-12-22", sent_bytes=5)


def point(round: int, at_s: int | None = None) -> Point:
    return Point(at_s=10 * round if at_s is None else at_s, round=round, accuracy=0.5)


def rounds(history: RoundHistory) -> list[int]:
    return [point.round for point in history.points]


def test_a_restart_goes_on_from_the_file(tmp_path: Path) -> None:
    history = RoundHistory(tmp_path / "history.jsonl")
    for number in range(5):
        history.add(point(number))
    history.write(DAY)
    again = RoundHistory(tmp_path / "history.jsonl")
    assert again.points == history.points
    assert again.day == DAY
    assert (tmp_path / "history.jsonl").stat().st_mode & 0o077 == 0  # nobody else's business
    again.add(point(5))
    again.write(None)
    assert rounds(RoundHistory(tmp_path / "history.jsonl")) == [0, 1, 2, 3, 4, 5]


def test_a_metric_may_be_below_0(tmp_path: Path) -> None:
    """R² is, for a model that is worse than the mean."""
    history = RoundHistory(tmp_path / "history.jsonl")
    history.add(Point(at_s=1, round=1, accuracy=-2.5))
    history.write(None)
    assert RoundHistory(tmp_path / "history.jsonl").points == history.points


def test_a_device_that_went_back_begins_there(tmp_path: Path) -> None:
    history = RoundHistory(tmp_path / "history.jsonl")
    for number in (0, 5, 6, 7, 7, 6):
        history.add(point(number))
        history.write(None)
    assert rounds(history) == rounds(RoundHistory(tmp_path / "history.jsonl")) == [0, 5, 6]


def test_years_take_little_room(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    history = RoundHistory(path)
    sizes, num_rounds = [], 30_000
    for number in range(num_rounds):
        history.add(point(number, at_s=number * 3600))  # 3.4 years
        if number % 50 == 49:
            before = path.stat().st_size if path.exists() else 0
            history.write(DAY)
            sizes.append(path.stat().st_size)
            assert sizes[-1] < before + MAX_NEW_LINES * 256
    assert max(sizes) < 2 * MAX_POINTS * 256
    kept = rounds(history)
    assert len(kept) <= MAX_POINTS
    assert (kept[0], kept[-15:]) == (0, list(range(num_rounds - 15, num_rounds)))
    gaps = [later - earlier for earlier, later in itertools.pairwise(kept)]
    assert max(gaps) < num_rounds / 100
    assert rounds(RoundHistory(path))[-1] == num_rounds - 1


@pytest.mark.parametrize(
    "damage", [b'{"at_s": 30, "rou', b"\xff\xfe\n", b'{"at_s": 1, "round": -4}\n', b"[" * 9999, b"\n"]
)
def test_damaged_lines_are_left_out_and_do_not_stay(tmp_path: Path, damage: bytes) -> None:
    path = tmp_path / "history.jsonl"
    history = RoundHistory(path)
    history.add(point(1))
    history.write(DAY)
    path.write_bytes(path.read_bytes() + damage)
    again = RoundHistory(path)
    assert rounds(again) == [1]
    again.add(point(2))
    again.write(DAY)
    assert len(path.read_bytes().splitlines()) == 2
    assert rounds(RoundHistory(path)) == [1, 2]


def test_a_folder_that_cannot_be_written_costs_the_record_only(tmp_path: Path) -> None:
    history = RoundHistory(tmp_path / "gone" / "history.jsonl")
    history.add(point(1))
    history.write(DAY)
    assert rounds(history) == [1]


def test_the_sums_of_a_day_outlive_processes_and_end_at_midnight() -> None:
    noon = datetime.datetime(2026, 12, 22, 12).timestamp()
    count = DailyCounter(DailyTotals(date="2026-12-22", sent_bytes=100, computed_s=5.0), {1: ProcessTotals(1000, 50.0)})
    first = count.add(noon, 7, 8, [(1, ProcessTotals(1500, 51.0)), (2, ProcessTotals(10, 1.0))])
    assert first == DailyTotals(date="2026-12-22", received_bytes=7, sent_bytes=108, written_bytes=510, computed_s=7.0)
    second = count.add(noon + 1, 7, 9, [(1, ProcessTotals(1500, 51.0)), (3, ProcessTotals(20, 2.0))])  # another trainer
    assert (second.sent_bytes, second.written_bytes, second.computed_s) == (109, 530, 9.0)
    tomorrow = count.add(noon + 86_400, 10, 9, [(1, ProcessTotals(1501, 51.5))])
    assert tomorrow == DailyTotals(date="2026-12-23", received_bytes=3, written_bytes=1, computed_s=0.5)


def test_the_system_counts() -> None:
    assert counts_of(os.getpid()).computed_s > 0
    assert counts_of(2**22 + 1) == ProcessTotals()  # more than Linux gives


def test_the_common_figure_and_rounds_without_progress_are_told() -> None:
    common = CommonStatus(value=0.912, members=3, rows=1254, rounds_without_progress=260)
    line = "All together: 91.2 % on 1,254 held-out samples of 3 members, likely 90 to 93 %. No progress for 260 rounds."
    assert line in a_view(common=common).explains
    assert "held-out" not in a_view().explains


async def test_a_pipe_gets_one_look(
    tmp_path: Path, nursery: trio.Nursery, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "160")
    (tmp_path / "peer.toml").write_text("")
    settings = ControlSettings(socket=tmp_path / "control.sock")
    routes = Page(a_view, history).routes()
    await nursery.start(partial(serve_control, owner_routes=routes), settings, a_status, DaemonMetrics())
    assert await trio.to_thread.run_sync(exit_code_of, ["top", str(tmp_path)]) == 0
    shown = capsys.readouterr().out
    for words in ("digits  Learning at 96.9 %  round 412 of 1,000", "! clock: The clock", MARKUP, "38.0 MB written"):
        assert words in shown


@pytest.mark.parametrize(
    ("members", "expected_now", "spans"),
    [
        ([1, 2, 4, 4], 4, []),  # they are still joining
        ([4, 2, 2, 3, 4], 4, [(1, 3, 2), (3, 4, 3)]),
        ([4, 3, 3], 4, [(1, 2, 3)]),  # one is lost
        ([4, 3, 3], 3, []),  # one has left
        ([None, None], 4, []),  # the points of an older release
    ],
)
def test_an_outage_has_fewer_members_than_before_and_afterwards(members, expected_now, spans) -> None:
    points = [Point(at_s=0, round=round, members=count) for round, count in enumerate(members)]
    assert [(one.first, one.last, one.online) for one in outage_spans(points, expected_now)] == spans
