"""Starts and stops the process of a device's daemon."""

import contextlib
import os
import shlex
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

import click

from peer.cli.passphrases import VARIABLE
from peer.cli.status_view import status_of
from peer.cli.terminal import command_for
from peer.config.peer_file import PeerFile
from peer.control.client import (
    NoAnswerError,
    NoDaemonError,
    NotListeningError,
    OtherMachineError,
    RequestRefusedError,
    process_at,
)
from peer.errors import MurmurationError
from peer.quoting import escape_unprintable
from peer.status.device import Status
from peer.train.client.prewarming import PrewarmedTrainer

PROGRAM = (sys.executable, "-P", "-m", "peer.cli.main")
"""The command line. -P keeps the current folder off the import path, because it contains files from the swarm."""

START_S = 60.0  # from the lock to the first answer
STOP_S = 900.0  # the time to save a large model, as in the service's file
POLL_S = 0.1

UNTIL_DONE = "--until-done"
until_done_option = click.option(
    UNTIL_DONE, is_flag=True, help="End when the members have the version. The exit code is 0 only after a success."
)


def with_script(command: str, script: Sequence[str]) -> str:
    """Return `command` with a script's command line at its end, quoted for a shell."""
    return escape_unprintable(f"{command} -- {shlex.join(script)}") if script else command


def restart_command(folder: Path, script: Sequence[str], until_done: bool) -> str:
    """Return the command line that runs the device in `folder` in the same way again."""
    return with_script(command_for("run", folder) + f" {UNTIL_DONE}" * until_done, script)


def run_here(
    folder: Path,
    passphrase: str | None,
    prewarmed: PrewarmedTrainer | None = None,
    *,
    script: Sequence[str] = (),
    options: Sequence[str] = (),
    until_done: bool = False,
) -> NoReturn:
    """Replace this process by `murmuration run`. This also removes a ticket from the public process list."""
    click.echo(f"running {folder}; Ctrl-C stops, `{restart_command(folder, script, until_done)}` starts again")
    options = (*options, UNTIL_DONE) if until_done else options
    sys.stdout.flush()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # the daemon must not prompt again
    environment = dict(os.environ) if passphrase is None else {**os.environ, VARIABLE: passphrase}
    environment |= prewarmed.for_exec() if prewarmed is not None else {}
    command = [*PROGRAM, "run", as_argument(folder), *options, *(("--", *script) if script else ())]
    os.execve(sys.executable, command, environment)  # noqa: S606  # our own command, without a shell


def as_argument(path: Path) -> str:
    """Return `path` so that a command does not read it as an option."""
    return f"./{path}" if str(path).startswith("-") else str(path)


def status_of_process(peer: PeerFile, pid: int) -> Status | None:
    """Return the device's status, or None unless the process `pid` answers."""
    try:
        status = status_of(peer)
    except NoAnswerError, RequestRefusedError:
        return None
    return status if status.pid == pid else None


def running_process(peer: PeerFile) -> int | None:
    """Return the process id of the device's daemon, or None if none runs. It waits for a daemon that is starting.

    Raises `NoAnswerError` if the daemon hangs, or runs in a container or on another machine.
    """
    deadline = time.monotonic() + START_S
    while True:
        try:
            return process_at(peer.control.socket, status_of(peer).pid)
        except NotListeningError as error:
            if isinstance(error, OtherMachineError) or time.monotonic() > deadline:
                raise
        except NoDaemonError:
            return None
        time.sleep(POLL_S)


def script_of(pid: int) -> list[str]:
    """Return the command line of the script that the daemon `pid` trains with. It is empty if there is none."""
    import psutil

    with contextlib.suppress(psutil.Error, ValueError):
        words: list[str] = psutil.Process(pid).cmdline()
        return words[words.index("--") + 1 :]
    return []


def stop_process(peer: PeerFile, pid: int) -> None:
    """Stop the daemon as Ctrl-C does, and wait until it has saved. `pid` must come from `process_at`."""
    from peer.store.ownership import lock_holder

    if not _is_stopping(peer):  # a second signal would end it without saving
        os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + STOP_S
    while lock_holder(peer.store.folder / "daemon.lock") is not None:
        if time.monotonic() > deadline:
            raise MurmurationError(f"the daemon (process {pid}) does not end; it notifies the swarm when it does")
        time.sleep(POLL_S)


def _is_stopping(peer: PeerFile) -> bool:
    try:
        return status_of(peer).state == "stopping"
    except NoAnswerError as error:
        return isinstance(error, NoDaemonError)  # it has closed its socket
