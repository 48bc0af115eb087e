"""Command lines that are forked from the tests' own process, where all that they import is there already.

Each is a process as before: with its own pid, session, folder, sockets and log, ended by the same signals. So is the
trainer that a daemon among them starts. Only the start of a new Python is left out, which costs seconds of work;
`tests/system/daemons/test_local_swarm.py` has it, and `make demo`.
"""

import importlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NoReturn

import pytest

import peer.launch  # noqa: F401  imports libp2p, for all processes
from netsim.namespaces.spaces import entered
from peer.cli import main
from peer.cli.daemon_process import PROGRAM
from peer.train.client.prewarming import WORKER
from peer.train.trainer import worker
from tests.forked_program import become
from tests.train.forked import fork_trainers

OWN = [sys.executable, "-m", "peer.cli.main"]
SPACE = ["ip", "netns", "exec"]  # then its name


def fork_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have `subprocess` fork where it would start the command line in a new Python, from now on."""
    monkeypatch.setattr(subprocess, "Popen", _Forked)
    fork_trainers(monkeypatch)


def fork_setups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also fork the trial of `swarm new --run` and `join`, and let them become the daemon without a new Python."""
    importlib.import_module("peer.tasks.table.alone")  # scikit-learn, for all trainers
    fork_commands(monkeypatch)
    monkeypatch.setattr(subprocess, "Popen", _ForkedWithTrial)
    monkeypatch.setattr(os, "execve", _continue_as)


def _continue_as(_python: str, command: list[str], environment: dict[str, str]) -> NoReturn:
    os._exit(_command_line(command[len(PROGRAM) :], "", None, environment))


class _Forked(subprocess.Popen[Any]):
    def __init__(self, command: Sequence[str], **options: Any) -> None:
        words = list(command)
        space = words[3] if words[:3] == SPACE else ""
        own = words[4:] if space else words
        if own[1:2] == ["-P"]:  # the working folder is in nobody's way here
            own = [own[0], *own[2:]]
        if own[:3] == OWN:
            program = partial(_command_line, own[3:], space, options.get("preexec_fn"), options.get("env"))
            options["preexec_fn"] = partial(become, program)
        super().__init__(command, **options)


class _ForkedWithTrial(_Forked):
    def __init__(self, command: Sequence[str], **options: Any) -> None:
        if list(command[1:-2]) == list(WORKER):
            options["preexec_fn"] = partial(become, partial(worker.main, command[-2:]), keeps=options["pass_fds"])
        super().__init__(command, **options)


def _command_line(
    words: list[str], space: str, before: Callable[[], None] | None, environment: dict[str, str] | None
) -> int:
    if before is not None:
        before()
    if environment is not None:
        os.environ.clear()
        os.environ.update(environment)
        tempfile.tempdir = None  # it may be another one there
    with entered(space) if space else nullcontext():
        return main.exit_code_of(words)
