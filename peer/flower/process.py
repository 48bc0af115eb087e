"""Starts the host of a Flower app, and calls it."""

import contextlib
import os
import shlex
import socket
import subprocess
from typing import Any

import peer
from peer.config.peer_file import FlowerConfig, FlowerSettings
from peer.errors import ConfigError, TrainerError
from peer.flower import wire
from peer.flower.project import python_of, read_project

NO_TELEMETRY = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
NO_FLOWER = 78  # an exit code

# Makes only the package `peer` importable, because the packages beside it may be too new for the app.
BOOTSTRAP = f"""
import sys
sys.path[:] = filter(None, sys.path)
sys.modules["peer"] = type(sys)("peer")
sys.modules["peer"].__path__ = [sys.argv.pop()]
try:
    import flwr.serverapp.strategy
except ImportError as error:
    print(error)
    sys.exit({NO_FLOWER})
from peer.flower.host.main import main
main(parent=int(sys.argv.pop()), descriptor=int(sys.argv.pop()))
"""


class AppProcess:
    """A running app. `instruction` is the one that its ServerApp waits for.

    A crash raises `TrainerError`. An app that a swarm cannot run raises `ConfigError`.
    """

    def __init__(
        self, settings: FlowerSettings, run_config: FlowerConfig, *, node_id: int = 2, is_quiet: bool = False
    ) -> None:
        project = read_project(settings)
        self._folder = project.folder
        self._python = python_of(settings)
        ours, theirs = socket.socketpair()
        with ours, theirs:
            try:
                self._process = subprocess.Popen(  # noqa: S603  the user has named this app
                    [self._python, "-u", "-c", BOOTSTRAP, str(theirs.fileno()), str(os.getpid()), peer.__path__[0]],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL if is_quiet else None,
                    stderr=subprocess.STDOUT,
                    pass_fds=[theirs.fileno()],
                    cwd=settings.working_folder or project.folder,
                    env=os.environ | NO_TELEMETRY,
                )
            except OSError as error:
                raise ConfigError(f"{error.filename}: cannot start the Flower app: {error.strerror}") from None
            self._stream: Any = ours.makefile("rwb")
        config = project.config | run_config
        node_config = settings.node_config or {}
        launch = wire.Launch(str(project.folder), project.server, project.client, config, node_config, node_id)
        self.instruction: wire.Instruction = self._call(launch)

    def run_client(self, request: wire.RunClient) -> wire.ClientResult:
        result: wire.ClientResult = self._call(request)
        return result

    def proceed(self, answer: wire.Proceed) -> None:
        """Answer the ServerApp, and wait for its next instruction."""
        self.instruction = self._call(answer)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        with contextlib.suppress(OSError):
            self._stream.close()

    def _call(self, request: object) -> Any:
        with contextlib.suppress(ConnectionError):
            wire.send(self._stream, request)
        answer = wire.receive(self._stream)
        if answer is not None and not isinstance(answer, wire.Failure):
            return answer
        reason = self._why_ended() if answer is None else answer.reason
        self.close()
        kind = ConfigError if answer is not None and answer.is_lasting else TrainerError
        raise kind(f"{self._folder}: {reason}")

    def _why_ended(self) -> str:
        if (code := self._process.wait()) != NO_FLOWER:
            return f"the Flower app has ended with code {code}"
        app = shlex.quote(str(self._folder))
        install = f"python3 -m venv {app}/.venv && {app}/.venv/bin/pip install {app}"
        return f"{self._python} lacks Flower 1.22 or newer; give --flower-python, or install the app: {install}"
