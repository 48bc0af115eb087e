"""A Docker engine for one command, on a machine where none runs.

Its bridges, firewall rules and mounts are in namespaces that end with it, so the machine's network stays unchanged. A
shell that waits on a pipe ends the engine and removes its files, also after SIGKILL.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from netsim.namespaces.spaces import LabError, call
from peer.errors import ConfigError

HOST = "DOCKER_HOST"
TOOLS = ("dockerd", "containerd", "unshare", "iptables")
STARTING_S = 60.0
START_ONE = "start one with `sudo systemctl start docker`, or a rootless one with `systemctl --user start docker`"
SCRIPT = """
(
    unshare --net --mount --propagation private sh -c 'ip link set lo up; exec "$@"' sh dockerd \\
        --host="unix://$1/docker.sock" --data-root="$1/data" --exec-root="$1/exec" --pidfile="$1/pid" \\
        --config-file="$1/daemon.json" > "$1/log" 2>&1 &
    echo $! > "$1/started"
    wait
    mv "$1/started" "$1/ended"
) < /dev/null &
read word
until [ -s "$1/started" ] || [ -e "$1/ended" ]; do sleep 0.1; done
[ -e "$1/ended" ] || kill "$(cat "$1/started")"
wait
rm -r "$1"
"""


def why_not() -> str:
    """Return why no engine can be started here, or "" if one can."""
    if os.geteuid() != 0:
        return "only root can start one"
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    return f"these are not installed: {', '.join(missing)} (Debian package docker.io)" if missing else ""


@contextlib.contextmanager
def found_or_started(report: Callable[[str], None], *, keeps: bool = False) -> Iterator[None]:
    """Let `docker` reach an engine: the machine's, or a temporary one. `keeps` means that containers stay afterwards.

    Raises `ConfigError` with advice if there is none and none can start, and `LabError` if the start fails.
    """
    failure = _failure()
    if not failure:
        yield
        return
    if "permission denied" in failure.lower():
        raise ConfigError("--in compose: this user may not use Docker; run `sudo usermod -aG docker $USER` and log in")
    if host := os.environ.get(HOST):
        raise ConfigError(f"--in compose: no Docker engine answers at {HOST}={host}; start it, or unset {HOST}")
    if reason := why_not() or "--keep needs one that stays" * keeps:
        raise ConfigError(f"--in compose: no Docker engine runs, and {reason}; {START_ONE}")
    report("No Docker engine runs, so a temporary one starts.")
    with started() as host:
        os.environ[HOST] = host
        try:
            yield
        finally:
            del os.environ[HOST]


@contextlib.contextmanager
def started() -> Iterator[str]:
    """Run an engine that reaches only its containers, and yield its `DOCKER_HOST`. Raises `LabError`."""
    folder = Path(tempfile.mkdtemp(prefix="engine-"))  # a socket's path must be short
    (folder / "daemon.json").write_text("{}")  # the machine's settings could contradict the flags
    host = f"unix://{folder}/docker.sock"
    with subprocess.Popen(  # noqa: S603  our own command; leaving the block closes the pipe and waits
        ["/bin/sh", "-c", SCRIPT, "sh", str(folder)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ):
        deadline = time.monotonic() + STARTING_S
        while _failure("--host", host):
            if (folder / "ended").exists() or time.monotonic() > deadline:
                last = (folder / "log").read_text(errors="replace").strip().rpartition("\n")[2]
                raise LabError(f"a temporary Docker engine did not start: {last[-200:] or 'no log'}; {START_ONE}")
            time.sleep(0.1)
        yield host


def _failure(*options: str) -> str:
    """Return the client's error if no engine answers, otherwise ""."""
    try:
        call("docker", *options, "version")
    except LabError as error:
        return str(error)
    return ""
