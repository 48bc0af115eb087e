"""Forked command lines are processes of their own, where they are told to run."""

import gc
import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from netsim.local_swarm import LocalDaemon
from peer.cli import main
from tests.forked_commands import OWN

pytestmark = pytest.mark.usefixtures("forked_commands")
NETWORK = Path("/proc/self/ns/net")


def tell(words: list[str]) -> int:
    """Stand in for the command line, which would not tell."""
    found = (os.getpid(), os.getsid(0), NETWORK.stat().st_ino, Path.cwd(), os.environ.get("MARK"), *words)
    click.echo(" ".join(map(str, found)))
    click.echo(sys.stdin.read(), err=True)
    return 3


def test_a_command_has_its_own_process_folder_environment_and_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(main, "exit_code_of", tell)
    process = subprocess.Popen(
        [*OWN, "run", "here"],
        cwd=tmp_path,
        env={"MARK": "seen"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    told, error = process.communicate("given")
    here = str(NETWORK.stat().st_ino)
    assert told.split() == [str(process.pid), str(process.pid), here, str(tmp_path), "seen", "run", "here"]
    assert error.strip() == "given"
    assert process.returncode == 3


class Garbage:
    """Keeps a file open until the garbage collector comes, as an abandoned socket does."""

    def __init__(self) -> None:
        self.itself = self
        self.fd = os.open("/dev/null", os.O_RDONLY)

    def __del__(self) -> None:
        os.close(self.fd)


def test_what_a_command_opens_stays_open_when_garbage_of_the_tests_is_collected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def collect(_words: list[str]) -> int:
        opened = [os.open("/dev/null", os.O_RDONLY) for _ in range(number)]
        gc.collect()
        os.close(number)  # as a native library does with its descriptors
        for fd in opened:
            os.fstat(fd)
        return 7

    monkeypatch.setattr(main, "exit_code_of", collect)
    gc.disable()
    try:
        number = Garbage().fd
        done = subprocess.run(OWN, capture_output=True, text=True, check=False)
    finally:
        gc.enable()
    assert (done.returncode, done.stderr) == (7, "")


def test_a_command_can_fork_after_a_test_has_read_a_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import pyarrow.csv

    def read_and_fork(words: list[str]) -> int:
        assert pyarrow.csv.read_csv(tmp_path / "a.csv").num_rows == 1
        return 7 if words else subprocess.run([*OWN, "again"], check=False).returncode

    (tmp_path / "a.csv").write_text("age\n50\n")
    pyarrow.csv.read_csv(tmp_path / "a.csv")
    monkeypatch.setattr(main, "exit_code_of", read_and_fork)
    done = subprocess.run(OWN, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (7, "")


def test_daemons_of_a_local_swarm_are_forked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another way to start them would cost each test the imports again, and nobody would notice."""
    monkeypatch.setattr(main, "exit_code_of", tell)
    daemon = LocalDaemon(0, tmp_path, "peer")
    daemon.start()
    assert daemon.process is not None
    assert daemon.process.wait() == 3
    assert daemon.log_path.read_text().split()[0] == str(daemon.process.pid)
