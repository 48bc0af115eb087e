"""Logs and notices."""

import contextlib
import io
import json
import logging
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from peer.config.peer_file import LogSettings, PeerFile
from peer.errors import ConfigError
from peer.monitoring.diagnostics import Evidence, findings
from peer.monitoring.logs import RotatingFile, RoundLogSampler, configure_logs
from peer.quoting import escape_unprintable
from peer.status.notices import MAX_NOTICES, Notices
from peer.system.atomic import quarantine
from tests.control.a_status import a_status


@pytest.fixture(autouse=True)
def _logging_as_before() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    yield
    root.handlers, root.level = handlers, level


def configured(**settings: str) -> io.StringIO:
    stream = io.StringIO()
    configure_logs(LogSettings(**settings), stream)  # type: ignore[arg-type]  # literals
    return stream


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_one_json_object_a_line_where_there_is_no_terminal() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        stream = configured()
        structlog.get_logger().info("round_done", round=3, peer="x\ny", blob=b"\x00")
        logging.getLogger("hypercorn.error").warning("lost %s", "it")
        warnings.warn("old", UserWarning, stacklevel=1)
    first, second, third = map(json.loads, stream.getvalue().splitlines())
    assert {key: first[key] for key in ("event", "level", "round", "peer")} == {
        "event": "round_done",
        "level": "info",
        "round": 3,
        "peer": "x\ny",
    }
    assert first["timestamp"].endswith("Z")
    assert (second["event"], second["level"], second["logger"]) == ("lost it", "warning", "hypercorn.error")
    assert "UserWarning: old" in third["event"]


def test_an_event_begins_with_its_sentence() -> None:
    stream = configured()
    structlog.get_logger().info("link_up", peer="ann")
    assert stream.getvalue().startswith('{"says": "A member is connected.", "peer": "ann", "event": "link_up"')
    stream = configured(format="console")
    structlog.get_logger().info("link_up", peer="ann")
    Notices().say("clock", "The clock is wrong.", "Set it.")
    assert [" ".join(line.partition("] ")[2].split()) for line in stream.getvalue().splitlines()] == [
        "link_up: A member is connected. peer=ann",
        "notice: The clock is wrong. Set it. topic=clock",
    ]


def test_an_exception_is_one_line_of_json() -> None:
    stream = configured()
    try:
        raise ValueError("inner")
    except ValueError:
        structlog.get_logger().exception("trainer_failed")
    (line,) = stream.getvalue().splitlines()
    assert "ValueError: inner" in json.loads(line)["exception"]


def test_log_level_filters_events_and_library_warnings_are_logged() -> None:
    stream = configured(level="warning")
    structlog.get_logger().info("not_shown")
    logging.getLogger("hypercorn").info("not shown")
    assert stream.getvalue() == ""
    stream = configured(level="debug")
    structlog.get_logger().debug("shown")
    logging.getLogger("hypercorn").debug("not shown")
    assert len(stream.getvalue().splitlines()) == 1


def test_terminal_log_has_colours_and_escapes_remote_text() -> None:
    stream = Terminal()
    configure_logs(LogSettings(), stream)
    structlog.get_logger().info("link_up", agent="\x1b[2Jevil\r\n\u202e")
    logging.getLogger("x").warning("\x1b]0;title\x07")
    text = stream.getvalue()
    assert "\x1b[2J" not in text
    assert "\x1b]0" not in text
    assert r"\x1b[2Jevil\r\n\u202e" in text
    assert "\x1b[" in text  # ours


def test_without_colours_off_a_terminal() -> None:
    stream = configured(format="console")
    structlog.get_logger().info("link_up", num_links=3)
    assert "link_up" in stream.getvalue()
    assert "\x1b" not in stream.getvalue()


def test_long_fields_are_cut() -> None:
    stream = configured()
    structlog.get_logger().info("trainer_failed", error="x" * 100_000)
    assert len(stream.getvalue()) < 3000
    assert "(100000 characters)" in stream.getvalue()


def test_logging_to_a_broken_pipe_raises_nothing() -> None:
    class Broken(io.StringIO):
        def write(self, _text: str) -> int:
            raise BrokenPipeError

        def flush(self) -> None:
            raise ValueError("closed")

    configure_logs(LogSettings(), Broken())
    structlog.get_logger().info("nobody_hears")
    logging.getLogger("x").warning("nobody hears")


def test_visible() -> None:
    assert escape_unprintable("größe – 5") == "größe – 5"  # a text as people write it
    assert escape_unprintable("a\tb\x00") == r"a\tb\x00"


def test_of_many_rounds_the_first_and_then_one_a_minute_are_written() -> None:
    now = [0.0]
    seldom = RoundLogSampler(60.0, lambda: now[0])
    written = []
    for second in range(200):
        now[0] = float(second)
        with contextlib.suppress(structlog.DropEvent):
            written.append(seldom(None, "info", {"event": "round", "round": second})["round"])
    assert written == [*range(10), 69, 129, 189]
    assert seldom(None, "info", {"event": "link_up"})


@pytest.mark.parametrize(("every_s", "expected"), [(0.0, 30), (3600.0, 10)])
def test_rounds_every_s_decides_how_many_rounds_are_written(every_s, expected) -> None:
    stream = configured(rounds_every_s=every_s)
    for round in range(30):
        structlog.get_logger().info("round", round=round)
    assert len(stream.getvalue().splitlines()) == expected


def test_a_log_file_begins_anew_when_it_has_grown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.monitoring.logs.MAX_FILE_BYTES", 1000)
    path = tmp_path / "state" / "log"
    path.parent.mkdir()
    with RotatingFile(path) as stream:
        configure_logs(LogSettings(), stream)
        for number in range(50):
            structlog.get_logger().info("link_up", number=number)
        logging.getLogger("library").warning("said %s", "so")
    assert sorted(found.name for found in path.parent.iterdir()) == ["log", "log.1", "log.2"]
    assert all(found.stat().st_size <= 1000 for found in path.parent.iterdir())
    lines = [
        json.loads(line) for name in ("log.2", "log.1", "log") for line in (path.parent / name).read_text().splitlines()
    ]
    assert [line["number"] for line in lines[:-1]] == list(range(50 - len(lines) + 1, 50))
    assert lines[-1]["event"] == "said so"


def test_a_log_file_does_not_open_the_state_folder_to_others(tmp_path: Path) -> None:
    configure_logs(LogSettings(file=tmp_path / "state" / "log"))
    assert (tmp_path / "state").stat().st_mode & 0o777 == 0o700


def test_a_log_file_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"^log.file: cannot write {tmp_path}"):
        configure_logs(LogSettings(file=tmp_path))


def test_a_notice_is_logged_once_and_shown_until_it_is_over():
    notices = Notices(wall_s=lambda: 7.0)
    with structlog.testing.capture_logs() as logs:
        notices.say("clock", "The clock is 3 h behind.", "Set the clock.")
        notices.say("clock", "The clock is 3 h behind.", "Set the clock.")
        assert [(n.topic, n.since_s) for n in notices.all()] == [("clock", 7.0)]
        notices.end("clock")
        notices.end("clock")
    assert notices.all() == ()
    assert [entry["event"] for entry in logs] == ["notice", "notice_ended"]


def test_notices_are_bounded():
    notices = Notices()
    for number in range(MAX_NOTICES + 5):
        notices.say(f"file {number}", "It is damaged.")
    assert len(notices.all()) == MAX_NOTICES
    assert notices.all()[-1].topic == f"file {MAX_NOTICES + 4}"


def test_a_damaged_file_is_renamed_with_what_belongs_to_it_and_found_again(tmp_path):
    for name in ("index.sqlite", "index.sqlite-wal"):
        (tmp_path / name).write_text(name)
    quarantine(tmp_path / "index.sqlite", with_suffixes=("-wal", "-shm"))
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "index.sqlite.damaged": "index.sqlite",
        "index.sqlite.damaged-wal": "index.sqlite-wal",
    }
    notices = Notices()
    notices.find_quarantined(tmp_path)
    assert [notice.topic for notice in notices.all()] == ["index.sqlite.damaged"]
    (tmp_path / "index.sqlite.damaged").unlink()
    assert notices.all() == (), "the user has followed the advice"


def test_doctor_names_every_notice():
    notices = Notices()
    notices.say("clock", "The clock is 3 h behind.", "Set the clock.")
    found = findings(Evidence(peer=PeerFile(), status=a_status(notices=notices.all())))
    assert [(f.topic, f.level, f.do) for f in found][-1] == ("clock", "problem", "Set the clock.")


def test_json_has_null_for_numbers_that_are_not_finite() -> None:
    stream = io.StringIO()
    configure_logs(LogSettings(format="json"), stream)
    structlog.get_logger().info("round", accuracy=float("nan"), losses=[1.5, float("-inf")])
    line = json.loads(stream.getvalue())
    assert (line["accuracy"], line["losses"]) == (None, [1.5, None])
