"""Network namespaces. Creating one needs root.

The name of a namespace begins with `mur-` and its creator's process id, so the leftovers of a killed run can be found.
Removing a namespace also removes its interfaces, addresses, rules and connections.
"""

import contextlib
import ctypes
import functools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from peer.errors import MurmurationError

FOLDER = Path("/run/netns")  # where iproute2 keeps named namespaces
COMMAND_S = 20.0  # no command of ours takes a second; a hung kernel should not hang a test
ENDING_S = 5.0
PREFIX = "mur-"
TOOLS = ("ip", "nft", "tc", "conntrack")
_CLONE_NEWNET = 0x40000000  # linux/sched.h
_LIBC = ctypes.CDLL(None, use_errno=True)
_run_number = 0


class LabError(MurmurationError):
    """A namespace or container could not be made or changed."""


class Namespace:
    """A network namespace by name."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __repr__(self) -> str:
        return f"Space({self.name!r})"

    @property
    def prefix(self) -> tuple[str, ...]:
        """The prefix that runs a command in this namespace. The process keeps its id."""
        return ("ip", "netns", "exec", self.name)

    def create(self) -> None:
        """Create the namespace, with loopback up and IPv6 off. Raises `LabError`."""
        call("ip", "netns", "add", self.name)
        self.ip("link set lo up")
        self.sysctl("net.ipv6.conf.all.disable_ipv6=1", "net.ipv6.conf.default.disable_ipv6=1")

    def remove(self) -> None:
        """Kill the processes in the namespace and remove it, if it exists."""
        if not (FOLDER / self.name).exists():
            return
        with contextlib.suppress(LabError):
            self._end_processes()
        with contextlib.suppress(LabError):
            call("ip", "netns", "delete", self.name)

    def run(self, *command: str, stdin: str | None = None) -> str:
        """Run a command in the namespace and return its output. Raises `LabError` if it fails."""
        return call(*self.prefix, *command, stdin=stdin)

    def ip(self, *lines: str) -> None:
        """Run commands of `ip`, in one process. Raises `LabError`."""
        call("ip", "-netns", self.name, "-batch", "-", stdin="\n".join(lines) + "\n")

    def nft(self, script: str) -> str:
        """Run an nft script as one transaction. Raises `LabError`."""
        return self.run("nft", "-f", "-", stdin=script)

    def sysctl(self, *settings: str) -> None:
        """Set kernel parameters of this namespace. Raises `LabError`."""
        with entered(self.name):
            for setting in settings:
                name, _, value = setting.partition("=")
                try:
                    Path("/proc/sys", *name.split(".")).write_text(value)
                except OSError as error:
                    raise LabError(f"{self.name}: {name} cannot be set: {error.strerror}") from None

    def processes(self) -> list[int]:
        return [int(pid) for pid in call("ip", "netns", "pids", self.name).split()]

    def _end_processes(self) -> None:
        deadline = time.monotonic() + ENDING_S
        while (running := self.processes()) and time.monotonic() < deadline:
            for pid in running:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)


@contextlib.contextmanager
def entered(name: str) -> Iterator[None]:
    """Move this thread into a namespace. Sockets created in the block stay there. Raises `LabError`."""
    with open("/proc/thread-self/ns/net", "rb") as own:  # noqa: PTH123  # a descriptor is what setns wants
        try:
            there = open(FOLDER / name, "rb")  # noqa: PTH123, SIM115
        except OSError as error:
            raise LabError(f"{name}: {error.strerror}") from None
        with there:
            _set_namespace(there.fileno())
        try:
            yield
        finally:
            _set_namespace(own.fileno())


def _set_namespace(descriptor: int) -> None:
    if _LIBC.setns(descriptor, _CLONE_NEWNET) != 0:
        raise LabError(f"setns: {os.strerror(ctypes.get_errno())}")


def call(*command: str, stdin: str | None = None, timeout_s: float = COMMAND_S) -> str:
    """Run a command of the system and return its output. Raises `LabError`, one line."""
    try:
        done = subprocess.run(  # noqa: S603  # our own commands
            command, input=stdin or "", capture_output=True, text=True, timeout=timeout_s, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LabError(f"{' '.join(command)}: {error}") from None
    if done.returncode != 0:
        output = " ".join((done.stderr or done.stdout).split()) or f"exit code {done.returncode}"
        raise LabError(f"{' '.join(command)}: {output[:500]}")
    return done.stdout


def new_run() -> str:
    """Return a prefix for the names of one lab's namespaces, unique on this machine."""
    global _run_number
    _run_number += 1
    return f"{PREFIX}{os.getpid()}-{_run_number}-"


def leftovers(*, of_the_living: bool = False) -> list[Namespace]:
    """Return the namespaces of labs whose process has ended, or of all labs with `of_the_living`."""
    found = []
    for path in sorted(FOLDER.glob(f"{PREFIX}*")) if FOLDER.is_dir() else ():
        owner = re.match(rf"{PREFIX}(\d+)-", path.name)
        if owner and (of_the_living or not Path("/proc", owner[1]).exists()):
            found.append(Namespace(path.name))
    return found


@functools.cache
def why_not() -> str:
    """Return why this machine cannot run a lab, in one line, or "" if it can."""
    is_linux = sys.platform == "linux"
    if not is_linux:
        return "network namespaces are Linux's"
    if os.geteuid() != 0:
        return "making network namespaces needs root"
    for tool in TOOLS:
        if shutil.which(tool) is None:
            return not_installed(tool, "iproute2 nftables conntrack")
    return _trial()


def not_installed(tool: str, packages: str) -> str:
    """Return the line for a missing program, with the command that installs it."""
    return f"`{tool}` is not installed (Debian, Ubuntu: sudo apt-get install {packages})"


def _trial() -> str:
    """Try the kernel features that a lab needs in a temporary namespace. Return the failure, or an empty string."""
    trial = Namespace(f"{new_run()}trial")
    try:
        trial.create()
        trial.ip(f"link add wan type veth peer name eth0 netns {trial.name}", "link add lan type bridge")
        trial.nft(
            "table ip t {\n set s {\n type ipv4_addr . inet_proto\n flags dynamic\n counter\n }\n chain c {\n"
            "type nat hook postrouting priority srcnat;\n oifname wan masquerade fully-random\n }\n }\n"
            "table bridge t {\n chain c {\n type filter hook prerouting priority 0;\n }\n }\n"
        )
        trial.run("conntrack", "-F")
        with open("/dev/net/tun", "rb"):  # noqa: PTH123  # whether it opens is the question
            pass
    except (LabError, OSError) as error:
        return f"the kernel or this sandbox forbids it: {error}"
    finally:
        trial.remove()
    return ""
