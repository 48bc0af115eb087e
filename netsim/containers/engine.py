"""The containers of one run on a Docker engine, and the daemons in them.

A *caretaker* removes the containers when the run ends. It is a separate process that waits on a pipe, so it also cleans
up after SIGKILL.
"""

import contextlib
import functools
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from pathlib import Path

from netsim.containers import compose_file
from netsim.containers.compose_file import NETWORKS, NO_HOST_ADDRESS, ROUTER, Program, home_of
from netsim.local_swarm import LocalDaemon
from netsim.namespaces.spaces import LabError, call, not_installed

MAKING_S = 300.0
CLEANUP_SCRIPT = """
read word
[ "$word" = keep ] && exit
[ ! -e {file} ] || {down}
code=$?
[ "$word" = remove ] || rm -r {home}
exit $code
"""


def why_not() -> str:
    """Return why this machine lacks the tools for containers, in one line, or "" if it has them."""
    is_linux = sys.platform == "linux"
    if not is_linux:
        return "containers can only be watched from Linux; --write makes files to run elsewhere"
    try:
        compose()
    except LabError as error:
        return str(error)
    return "" if shutil.which("ip") else not_installed("ip", "iproute2")


@functools.cache
def compose() -> tuple[str, ...]:
    """Return the compose command: Docker's plugin, or the older `docker-compose`. Raises `LabError`."""
    if shutil.which("docker") is None:
        raise LabError(not_installed("docker", "docker.io docker-compose"))
    try:
        call("docker", "compose", "version")
    except LabError:
        if shutil.which("docker-compose") is None:
            raise LabError(not_installed("docker compose", "docker-compose")) from None
        return ("docker-compose",)
    return ("docker", "compose")


def free_networks(count: int, *, with_homes: bool = False) -> tuple[IPv4Network, ...]:
    """Return unused networks; `with_homes`: their home networks are unused too. Raises `LabError` if too few."""
    taken = re.findall(r'"subnet": *"([\d./]+)"', _networks(), re.IGNORECASE)
    used = [IPv4Network(text) for text in taken]
    free = [
        network
        for network in NETWORKS[1:]
        if not any(one.overlaps(other) for other in used for one in (network, *([home_of(network)] * with_homes)))
    ]
    if len(free) < count:
        raise LabError(f"{len(free)} networks of 198.18.0.0/15 are free; {count} are needed")
    return tuple(free[:count])


def check_isolation() -> None:
    """Raise `LabError` if the engine has taken the routers' addresses in the new networks, as Podman does."""
    if NO_HOST_ADDRESS not in _networks():
        raise LabError(
            f"this engine ignores the option {NO_HOST_ADDRESS}, so packets would bypass the emulated network;"
            " use Docker's engine instead of Podman, or --in namespaces"
        )


def _networks() -> str:
    """Return the JSON of all networks. Its fields differ between Docker and Podman."""
    names = call("docker", "network", "ls", "--quiet").split()
    return call("docker", "network", "inspect", *names)


def user() -> str:
    """Return the ids that this user's files have in a container. A rootless engine shows them as those of root."""
    is_rootless = not _info().isdisjoint(("rootless", "rootless: true"))  # Docker's line, and Podman's
    return "0:0" if is_rootless else f"{os.getuid()}:{os.getgid()}"


def _info() -> set[str]:
    """Return the lines of `docker info`, or none without an engine. Podman rejects Docker's fields in --format."""
    try:
        return {line.strip() for line in call("docker", "info").splitlines()}
    except LabError:
        return set()


def cgroup_parent() -> str:
    """Return the cgroup that gives a container the CPU share of a host process, or "" if the default does.

    With cgroup v1, all containers together get the share of a single process.
    """
    return "/" if _info() >= {"Cgroup Driver: cgroupfs", "Cgroup Version: 1"} else ""


class Project:
    """The containers of a compose file. `name` is the prefix of their names, and they can also read `places`."""

    def __init__(self, name: str, home: Path, places: Sequence[Path] = ()) -> None:
        self.name = name
        self.file = home / "compose.yaml"
        models = compose_file.pretrained_models()
        environment = {"HF_HOME": str(models), "HF_HUB_OFFLINE": "1"}
        if search_path := os.environ.get("PYTHONPATH"):
            environment["PYTHONPATH"] = os.pathsep.join(
                str(Path(one).absolute()) for one in search_path.split(os.pathsep)
            )
        self.program = Program(
            name,
            sys.executable,
            tuple(map(str, compose_file.outermost([*compose_file.needed(), models, *places]))),
            environment,
        )
        self.command = (*compose(), "--project-name", name, "--file", str(self.file))
        down = shlex.join([*self.command, "down", "--volumes", "--rmi", "all", "--timeout", "0"])
        script = CLEANUP_SCRIPT.format(file=shlex.quote(str(self.file)), home=shlex.quote(str(home)), down=down)
        self._cleanup_process = subprocess.Popen(  # noqa: S603  our own command
            ["/bin/sh", "-c", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def make(self, text: str, home_routers: Sequence[str] = ()) -> None:
        """Create the containers and networks of a compose file, and start only the routers. Raises `LabError`."""
        self.file.write_text(text)
        image = self.file.with_name("image.tar")
        image.write_bytes(compose_file.skeleton())
        call("docker", "import", str(image), self.name)
        call(*self.command, "up", "--no-start", timeout_s=MAKING_S)
        call(*self.command, "up", "--detach", ROUTER, *home_routers, timeout_s=MAKING_S)

    def close(self, *, keeps: bool = False) -> None:
        self._cleanup_process.communicate(b"keep\n" if keeps else b"remove\n")
        if self._cleanup_process.returncode:
            raise LabError(f"some containers or networks named {self.name} stay; `docker ps --all` shows them")


SHELL = "while read -r number pid; do kill -$number $pid; done"
"""Runs in the container, because the process ids in a daemon's status are valid only there."""


@dataclass
class ContainerDaemon(LocalDaemon):
    """A daemon in a container. Its folder is on this machine, so its control socket works as usual.

    `prepare` is called before each start, and creates the container if necessary.
    """

    container: str = ""
    prepare: Callable[[], None] = lambda: None
    _shell: subprocess.Popen[bytes] | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def command(self) -> tuple[str, ...]:
        """A client that stays attached, so it relays the log and the daemon's exit code."""
        return ("docker", "start", "--attach", self.container)

    def start(self) -> None:
        self.prepare()
        super().start()

    def kill(self) -> None:
        assert self.process is not None
        self._docker("kill")
        self.process.wait()

    cut_power = kill

    def ask_to_stop(self) -> None:
        if self.is_running:
            self._docker("kill", "--signal", "TERM")

    def freeze(self) -> None:
        self._docker("pause")

    def thaw(self) -> None:
        self._docker("unpause")

    def signal_trainer(self, pid: int, number: signal.Signals) -> None:
        """Send a signal from within the container."""
        with self._lock, contextlib.suppress(BrokenPipeError):
            if self._shell is None or self._shell.poll() is not None:
                self._end_shell()
                self._shell = subprocess.Popen(  # noqa: S603
                    ["docker", "exec", "--interactive", self.container, "sh", "-c", SHELL],  # noqa: S607
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                    bufsize=0,
                )
            assert self._shell.stdin is not None
            self._shell.stdin.write(f"{number.name.removeprefix('SIG')} {pid}\n".encode())

    def close(self) -> None:
        with self._lock:
            self._end_shell()

    def _end_shell(self) -> None:
        if self._shell is not None:
            self._shell.communicate()
            self._shell = None

    def _docker(self, verb: str, *options: str) -> None:
        with contextlib.suppress(LabError):  # it has just ended by itself
            call("docker", verb, *options, self.container)
