"""`--workers`: nothing that a test says gets lost, not even when it ends its process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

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


def run(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.workers",
        "--workers",
        "2",
        "-c",
        str(folder / "pytest.ini"),
    ]
    return subprocess.run([*command, *options, str(folder)], capture_output=True, text=True, check=False)


def test_all_that_tests_say_is_reported(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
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
