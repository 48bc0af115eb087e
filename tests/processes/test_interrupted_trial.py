"""Ctrl-C while a task is tried: it reaches all processes of the terminal's group."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from peer.cli.terminal import EXIT_INTERRUPTED

SOURCE = """
import signal

def model():
    open({fifo!r}, "w").close()
    signal.pause()

def data(path):
    return []
"""


def test_ctrl_c_while_a_task_is_tried_shows_no_traceback(tmp_path: Path) -> None:
    fifo = tmp_path / "begun"
    os.mkfifo(fifo)
    (tmp_path / "task.py").write_text(SOURCE.format(fifo=str(fifo)))
    words = ["swarm", "new", "clinic", "--task", "task.py", "--data", "task.py", "--yes"]
    with subprocess.Popen(
        [sys.executable, "-m", "peer.cli.main", *words],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as command:
        fifo.read_bytes()  # until the model is being made
        os.killpg(command.pid, signal.SIGINT)
        _, said = command.communicate()
    assert said.splitlines()[1:] == ["", "murmuration: interrupted"]
    assert command.returncode == EXIT_INTERRUPTED
    assert not (tmp_path / "clinic").exists()
