"""The trial of a task ends with the command that started it."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.clinic import LISTEN

TASK = """
import subprocess, sys, torch

def model():
    return torch.nn.Linear(1, 1)

def data(path):
    subprocess.run([sys.executable, "-c", "import time; print('loading', flush=True); time.sleep(600)"])
"""


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGINT, marks=pytest.mark.slow)])
def test_no_process_and_no_folder_outlives_the_command(tmp_path: Path, number: int) -> None:
    (tmp_path / "slow.py").write_text(TASK)
    words = ["swarm", "new", "clinic", "--task", "slow.py", "--data", "slow.py", "-y", *LISTEN]
    with subprocess.Popen(
        [sys.executable, "-m", "peer.cli.main", *words],
        cwd=tmp_path,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        stderr=subprocess.PIPE,
        text=True,
    ) as command:
        assert command.stderr is not None
        assert "loading\n" in iter(command.stderr.readline, "")
        assert list(tmp_path.glob("murmuration-*"))
        command.send_signal(number)
        command.communicate(timeout=120)  # the pipe closes when its last writer has ended
    assert not list(tmp_path.glob("murmuration-*"))
