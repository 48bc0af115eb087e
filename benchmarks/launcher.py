"""Starts the benchmarks' swarms on loopback, with the commands that users type.

`output_of` runs a short command, and `processes` those that keep running. `joined` and `on_loopback` make and start an
open swarm without tickets. A benchmark that writes all settings itself uses `netsim.local_swarm` instead.
"""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from netsim.local_swarm import LocalDaemon, SwarmError
from peer.config.net_settings import DiscoverySettings, NetSettings, ReachSettings
from peer.config.reading import read_peer_file
from peer.config.template import peer_toml
from peer.identity import Identity
from peer.system.platforms import die_with_parent

MURMURATION = (sys.executable, "-P", "-m", "peer.cli.main")
LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/0")


def output_of(*words: object, prefix: Sequence[str] = (), given: str = "", limit_s: float | None = None) -> str:
    """Run `murmuration` behind `prefix` with the input `given`, and return its output. Raises `SwarmError`."""
    command = [*prefix, *MURMURATION, *map(str, words)]
    try:
        return subprocess.run(command, input=given, capture_output=True, text=True, check=True, timeout=limit_s).stdout
    except subprocess.CalledProcessError as error:
        raise SwarmError(f"{words[0]} failed: {error.stderr.strip()}") from error
    except subprocess.TimeoutExpired as error:
        raise SwarmError(f"{words[0]} did not end within the time limit") from error


class Processes:
    """The processes of one run, with a log for each in `folder`. A wait takes at most `limit_s`."""

    def __init__(self, folder: Path, limit_s: float, variables: Mapping[str, str]) -> None:
        self.folder = folder
        self.running: list[subprocess.Popen[bytes]] = []
        self._limit_s = limit_s
        self._environment = {**os.environ, **variables}

    def start(self, name: str, *command: object) -> Path:
        """Start a process in the folder, and return its log."""
        path = self.folder / f"{name}.log"
        with path.open("wb") as log:
            process = subprocess.Popen(
                list(map(str, command)),
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=die_with_parent,
            )
        self.running.append(process)
        return path

    def until[T](self, find: Callable[[], T | None], every_s: float = 0.5) -> T:
        """Return the first true result of `find`. Raises `SwarmError` if a process fails or the time is over."""
        ends_at = time.monotonic() + self._limit_s
        while time.monotonic() < ends_at and not any(process.poll() for process in self.running):
            if found := find():
                return found
            time.sleep(every_s)
        ends = (f"{log.name}: {log.read_text()[-500:]}" for log in sorted(self.folder.glob("*.log")))
        raise SwarmError("\n".join(["a process has failed or hangs", *ends]))


@contextlib.contextmanager
def processes(folder: Path, limit_s: float, **variables: str) -> Iterator[Processes]:
    """Yield an empty run with further environment variables, and end its processes afterwards."""
    run = Processes(folder, limit_s, variables)
    try:
        yield run
    finally:
        for process in run.running:
            process.terminate()
        for process in run.running:
            process.wait()


@contextlib.contextmanager
def on_loopback(daemons: list[LocalDaemon]) -> Iterator[None]:
    """Run the daemons while the block runs. The others know the address of the first."""
    try:
        daemons[0].start()
        while not (status := daemons[0].status()) or not status.addresses:
            _check(daemons)
            time.sleep(0.1)
        for daemon in daemons[1:]:
            _set(daemon.folder, (status.addresses[0],))
            daemon.start()
        yield
    finally:
        for daemon in daemons:
            if daemon.is_running:
                daemon.cut_power()


def joined(devices: list[Path], data: Path, every_s: float | None = None) -> list[LocalDaemon]:
    """Create the further `devices` in the open swarm of the first. All read `data`, and save every `every_s`."""
    first, *others = devices
    for device in others:
        output_of("init", device, "--swarm", first / "swarm.toml")
    founder = read_peer_file(first / "peer.toml")
    daemons = []
    for number, device in enumerate(devices):
        peer = read_peer_file(device / "peer.toml")
        store = replace(founder.store, folder=peer.store.folder)
        train = replace(peer.train, trusts=founder.train.trusts)
        if every_s is not None:
            train = replace(train, checkpoint_every_s=every_s)
        peer = replace(peer, train=train, data=replace(peer.data, path=data), store=store)
        (device / "peer.toml").write_text(peer_toml(peer))
        _set(device, ())
        daemons.append(LocalDaemon(number, device, Identity.load(device / "identity.key").peer_id))
    return daemons


def _set(folder: Path, bootstrap: tuple[str, ...]) -> None:
    """Have a device stay on loopback, and know these addresses."""
    peer = read_peer_file(folder / "peer.toml")
    peer = replace(
        peer,
        swarm=replace(peer.swarm, bootstrap=bootstrap),
        net=NetSettings(profile="local", listen=("/ip4/127.0.0.1/tcp/0",)),
        reach=ReachSettings(portmap=False),
        discovery=DiscoverySettings(mdns="off"),
    )
    (folder / "peer.toml").write_text(peer_toml(peer))


def wait_for_rounds(daemons: list[LocalDaemon], rounds: int) -> None:
    """Wait until each device has mixed so often."""
    while min(daemon.log_path.read_bytes().count(b'"event": "round"') for daemon in daemons) < rounds:
        _check(daemons)
        time.sleep(0.02)


def _check(daemons: list[LocalDaemon]) -> None:
    for daemon in daemons:
        if daemon.num_starts and not daemon.is_running:
            raise SystemExit(f"a daemon has ended:\n{daemon.log_tail()}")
