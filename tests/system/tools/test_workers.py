"""The test runner isolates files, reports their leftovers, and loses no result if a test ends its process."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from tests.waiting import GUARD_S, until

TESTS = """
import os

def test_passes(tmp_path):
    assert tmp_path.is_dir()

def test_fails():
    print("a word")
    assert [1, 2] == [1, 3]

def test_ends_its_process():
    os._exit(3)

def test_comes_after_that():
    pass
"""

POLLUTES = """
import sys

def test_is_first():
    assert not hasattr(sys, "mark")
    sys.mark = True

def test_shares_the_process():
    assert sys.mark
"""

LEAVES = """
import subprocess, threading, trio
from tests import leftovers

kept = []

def test_leaves():
    leftovers.PATIENCE_S = {patience_s}
    {statement}
"""

WAITS = """
import pathlib, pytest, time

@pytest.fixture
def mark():
    path = pathlib.Path(__file__).with_suffix(".mark")
    yield path
    path.unlink()

def test_waits(mark):
    mark.touch()
    time.sleep(600)
"""


def command(folder, workers=2):
    (folder / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    plugins = ["-p", "tests.workers", "-p", "tests.leftovers"]
    return [sys.executable, "-m", "pytest", *plugins, f"--workers={workers}", "-c", folder / "pytest.ini", folder]


def run(folder, *options, workers=2):
    return subprocess.run([*command(folder, workers), *options], capture_output=True, text=True, check=False)


def test_a_file_inherits_nothing_from_earlier_files(tmp_path):
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(POLLUTES)
    assert "6 passed" in run(tmp_path, workers=1).stdout


def test_only_the_files_with_leftovers_fail(tmp_path):
    leaks = {
        "child": "kept.append(subprocess.Popen(['sleep', '600']))",
        "thread": "threading.Thread(target=threading.Event().wait, name='forgotten', daemon=True).start()",
        "garbage": "cycle = [open(__file__)]; cycle.append(cycle)",
    }
    harmless = {
        "ending_thread": "threading.Timer(0.3, int).start()",
        "idle_thread": "trio.run(trio.to_thread.run_sync, int)",
    }
    for name, statement in (leaks | harmless).items():
        patience_s = GUARD_S if name == "ending_thread" else 0
        (tmp_path / f"test_{name}.py").write_text(LEAVES.format(statement=statement, patience_s=patience_s))
    output = run(tmp_path).stdout
    assert set(re.findall(r"^(?:ERROR|FAILED) \S*test_(\w+)\.py", output, re.MULTILINE)) == set(leaks), output
    assert re.search(r"process \d+: ", output)
    assert "thread forgotten" in output


def test_ctrl_c_ends_the_fixtures_of_all_workers(tmp_path):
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(WAITS)
    with subprocess.Popen(command(tmp_path), stdout=subprocess.DEVNULL) as runner:
        try:
            trio.run(until, lambda: len(list(tmp_path.glob("*.mark"))) == 2)
        finally:
            runner.send_signal(signal.SIGINT)
    assert runner.returncode == pytest.ExitCode.INTERRUPTED
    assert not list(tmp_path.glob("*.mark"))


def test_all_that_tests_say_is_reported(tmp_path: Path) -> None:
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(TESTS)
    for name in "de":
        (tmp_path / f"test_{name}.py").write_text(TESTS.partition("def test_comes_after")[0])
    (tmp_path / "test_f.py").write_text("def test_comes_last(): pass")
    done = run(tmp_path)
    assert done.returncode == 1
    assert "10 failed, 9 passed" in done.stdout
    assert done.stdout.count("a word") == 5 * 2  # in the source that is shown, and as printed
    assert done.stdout.count("ended with exit code 3") >= 5

    first = run(tmp_path, "--exitfirst")
    assert first.returncode == 1
    assert "stopping after 1 failures" in first.stdout
