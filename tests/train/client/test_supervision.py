"""The limits on a trainer process, without a process: its output and its silences."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.train.client.liveness import FACTOR, ResourceUsage, SilenceTimeout, process_tree, usage_of
from peer.train.client.output import BURST_LINES, KEPT_LINES, LINES_PER_S, MAX_LINE_BYTES, OutputSplitter


def collected() -> tuple[OutputSplitter, list[str]]:
    lines: list[str] = []
    return OutputSplitter(lines.append, lambda event, detail: None), lines


def test_lines_arrive_whole_however_they_are_cut() -> None:
    output, lines = collected()
    for piece in (b"on", b"e\ntwo\n\nthr", b"ee", b"\n\xff\n", b"rest"):
        output.feed(piece, 0.0)
    assert lines == ["one", "two", "three", "\ufffd"]
    output.finish()
    output.finish()
    assert lines[-1] == "rest"


def test_a_long_line_is_cut() -> None:
    output, lines = collected()
    for _ in range(100):
        output.feed(b"x" * 1000, 0.0)
    output.feed(b"\nnext\n", 0.0)
    assert lines == ["x" * MAX_LINE_BYTES, "next"]


def test_the_rate_is_bounded_and_the_rest_is_counted() -> None:
    output, lines = collected()
    output.feed(b"line\n" * 1000, 0.0)
    assert len(lines) == BURST_LINES
    assert output.num_dropped == 1000 - BURST_LINES
    output.feed(b"line\n" * 1000, 2.0)
    assert len(lines) == BURST_LINES + 2 * LINES_PER_S
    output.feed(b"line\n" * 1000, 1e9)
    assert len(lines) == 2 * BURST_LINES + 2 * LINES_PER_S
    assert len(output.kept) == KEPT_LINES


@given(st.lists(st.binary(max_size=50), max_size=20))
def test_no_bytes_raise_and_nothing_short_is_lost(pieces: list[bytes]) -> None:
    output, lines = collected()
    for piece in pieces:
        output.feed(piece, 0.0)
    output.finish()
    whole = [line.decode("utf-8", "replace").rstrip() for line in b"".join(pieces).split(b"\n")]
    expected = [line for line in whole if line]
    assert lines == expected[: int(BURST_LINES)]


# How much a process does: measured on this one.


def test_computing_is_work() -> None:
    before = usage_of(os.getpid())
    began = time.process_time()
    while time.process_time() < began + 0.05:
        pass
    after = usage_of(os.getpid())
    assert after.is_busy_since(before, seconds=1.0)
    assert not after.is_busy_since(before, seconds=1000.0)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts bytes")
def test_moving_bytes_is_work(tmp_path: Path) -> None:
    before = usage_of(os.getpid())
    (tmp_path / "download").write_bytes(bytes(100_000))
    after = usage_of(os.getpid())
    assert ResourceUsage(before.cpu_s, after.moved_bytes).is_busy_since(before, seconds=50.0)


def test_what_a_process_started_belongs_to_it() -> None:
    """Also what has a session of its own."""
    child = subprocess.Popen(["sleep", "60"], start_new_session=True)
    try:
        assert child.pid in {process.pid for process in process_tree(os.getpid())}
    finally:
        child.kill()
        child.wait()
    assert process_tree(child.pid) == []
    assert usage_of(child.pid) == ResourceUsage(0.0, 0)


def test_patience_grows_with_what_was_seen() -> None:
    patience = SilenceTimeout(120.0)
    assert patience.most_s == FACTOR * 120.0
    patience.note(30.0)
    assert patience.most_s == FACTOR * 120.0
    patience.note(200.0)
    patience.note(10.0)
    assert patience.most_s == FACTOR * 200.0
