"""A swarm of real daemons on this machine, with one folder and one process each, on loopback.

Each daemon starts as an operator would start it (`murmuration run FOLDER`), with one bootstrap address. The processes
are in separate sessions, so Ctrl-C in the terminal reaches only their parent. They always die with that parent.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import msgspec
import psutil
from msgspec.structs import replace

from peer.admission.keyring import MembershipCard, write_card
from peer.config.net_settings import NetSettings
from peer.config.peer_file import (
    MAX_NAME,
    AttackerSettings,
    DataSettings,
    IdentitySettings,
    LogSettings,
    PeerFile,
    SwarmSettings,
)
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.config.template import peer_toml, swarm_toml
from peer.control.client import NoAnswerError, http_get
from peer.core.messages import Grant
from peer.errors import MurmurationError
from peer.identity import Identity
from peer.status.device import Status
from peer.system.platforms import die_with_parent, stop_signals
from topology.registry import ComponentSpec

START_S = 300.0
ON_LOOPBACK = PeerFile(net=NetSettings(profile="local"))


class Killable(Protocol):
    """An object that runs daemons."""

    def kill_all(self) -> None:
        """End all of them at once."""


@contextlib.contextmanager
def ends_all_on_second_interrupt() -> Iterator[list[Killable]]:
    """Raise `KeyboardInterrupt` at the first of the `stop_signals`, so that daemons can save.

    The next one, unless it is SIGHUP, kills everything in the yielded list.
    """
    running: list[Killable] = []
    interrupts = 0

    def interrupted(number: int, _frame: object) -> None:
        nonlocal interrupts
        if interrupts and number == signal.SIGHUP:
            return
        interrupts += 1
        if interrupts > 1:
            for one in running:
                one.kill_all()
        else:
            raise KeyboardInterrupt

    before = {number: signal.signal(number, interrupted) for number in stop_signals()}
    try:
        yield running
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def _reserved_port() -> Iterator[int]:
    """Yield a free TCP port on loopback. During the block, Linux gives it only to a process that names it."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        _, port = holder.getsockname()
        if sys.platform != "linux":  # there the daemon could not bind it either
            holder.close()
        yield port


def round_lines(log_path: Path) -> Iterator[dict[str, Any]]:
    """Yield the fields of each `round` event in a daemon's log, in order. Damaged lines are skipped."""
    return log_events(log_path, ("round",))


def log_events(log_path: Path, names: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield the fields of each event of these names in a daemon's log, in order."""
    with log_path.open("rb") as log:
        for line in log:
            event = event_in(line)
            if event.get("event") in names:
                yield event


def event_in(line: bytes) -> dict[str, Any]:
    """Return the fields of a line of a daemon's log. They are empty if the line is no event."""
    try:
        event = msgspec.json.decode(line)
    except msgspec.DecodeError:  # a line cut by kill -9, or one that a library printed
        return {}
    return event if isinstance(event, dict) else {}


_DECODER = msgspec.json.Decoder(Status)


class SwarmError(MurmurationError):
    """A daemon of the local swarm failed."""


@dataclass
class LocalDaemon:
    """One device of the swarm: its folder, and its process while it runs."""

    index: int
    folder: Path
    peer_id: str
    process: subprocess.Popen[bytes] | None = None
    num_starts: int = 0
    prefix: tuple[str, ...] = ()  # goes before the command, e.g. to enter a namespace
    script: tuple[str, ...] = ()  # a command that trains
    options: tuple[str, ...] = ()  # of `run`
    default_environment: dict[str, str] = field(default_factory=dict)  # the user's variables override it
    log_path: Path = field(init=False)

    def __post_init__(self) -> None:
        self.log_path = self.folder / "daemon.log"

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def command(self) -> tuple[str, ...]:
        trained_by = ("--", *self.script) if self.script else ()
        run = ("run", str(self.folder), *self.options, *trained_by)
        return (*self.prefix, sys.executable, "-P", "-m", "peer.cli.main", *run)

    def start(self) -> None:
        """Start the daemon; its log is appended to."""
        assert not self.is_running
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(  # noqa: S603  # our own command
                self.command,
                env=self.default_environment | os.environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=die_with_parent,
            )
        self.num_starts += 1

    def kill(self) -> None:
        """Kill the daemon (SIGKILL). Its trainer notices that and ends, unless it is frozen."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def cut_power(self) -> None:
        """Kill the daemon and its trainer at once, even if they are frozen."""
        self._signal_all(signal.SIGKILL)
        self.kill()

    def ask_to_stop(self) -> None:
        """Ask the process to save and end (SIGTERM)."""
        if self.is_running:
            assert self.process is not None
            self.process.send_signal(signal.SIGTERM)

    def freeze(self) -> None:
        """Suspend the daemon and its trainer, like a laptop with its lid closed."""
        self._signal_all(signal.SIGSTOP)

    def thaw(self) -> None:
        self._signal_all(signal.SIGCONT)

    def signal_trainer(self, pid: int, number: signal.Signals) -> None:
        """Send a signal only to the trainer. `pid` is the process id in the daemon's status."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

    def _signal_all(self, number: signal.Signals) -> None:
        if not self.is_running:
            return
        assert self.process is not None
        with contextlib.suppress(psutil.NoSuchProcess):
            daemon = psutil.Process(self.process.pid)
            for process in (daemon, *daemon.children(recursive=True)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def status(self) -> Status | None:
        """Return the daemon's status, or None if it does not answer."""
        if not self.is_running:
            return None
        with contextlib.suppress(NoAnswerError, msgspec.DecodeError):
            return _DECODER.decode(http_get(self.folder / "control.sock", "/status"))
        return None

    def log_tail(self, num_lines: int = 5) -> str:
        """Return the end of the log, for error messages."""
        with contextlib.suppress(OSError):
            return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-num_lines:])
        return ""


def admit_all(swarm: SwarmFile, folders: Sequence[Path]) -> None:
    """Write the devices' membership cards, so that none needs a ticket. The first one is the founder."""
    founder, *others = (Identity.load(folder / "identity.key", None) for folder in folders)
    plain = [Grant(founder.public_key, other.public_key, may_invite=False, at=0) for other in others]
    signed = [replace(one, signature=founder.sign(one.signed_part(swarm_id(swarm)))) for one in plain]
    door_key = os.urandom(32)
    for folder, grants in zip(folders, [(), *((grant,) for grant in signed)], strict=True):
        write_card(folder / SwarmSettings().card, MembershipCard(door_key=door_key, grants=grants))


class LocalSwarm:
    """`num_peers` daemons in `folder`, each with its share of the data; a context manager that ends them all.

    `data` is the data of each daemon, or one split from which each gets its share. `trains=False` makes relays.
    The first daemon is the founder of a swarm with versions, and has admitted the others to a private one.
    `device` has the settings that no other argument gives.
    """

    def __init__(
        self,
        folder: Path,
        swarm: SwarmFile,
        num_peers: int,
        *,
        data: DataSettings | Sequence[DataSettings],
        names: Sequence[str] = (),
        trains: bool = True,
        log: LogSettings = LogSettings(format="json", rounds_every_s=0.0),  # noqa: B008  frozen; rounds are read there
        checkpoint_every_s: float = 0.0,  # models are looked at there
        device: PeerFile = ON_LOOPBACK,
    ) -> None:
        self._device = device
        self._names = names or [""] * num_peers
        self._trains = trains
        self._log = log
        self._checkpoint_every_s = checkpoint_every_s
        if isinstance(data, DataSettings):
            data = [replace(data, of=num_peers, index=index) for index in range(num_peers)]
        self._data = data
        self._attacks: dict[int, AttackerSettings] = {}
        self.daemons = [self._make_daemon(folder / f"{index:02d}", index) for index in range(num_peers)]
        is_private = swarm.membership.admission != "open"
        if is_private or (swarm.rounds.versions and not swarm.membership.founder):
            membership = replace(swarm.membership, founder=self.daemons[0].peer_id)
            swarm = replace(swarm, membership=membership)
        self.swarm = swarm
        for daemon in self.daemons:
            (daemon.folder / "swarm.toml").write_text(swarm_toml(swarm))
        if is_private:
            admit_all(swarm, [daemon.folder for daemon in self.daemons])

    def __enter__(self) -> LocalSwarm:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.stop()

    def start(self, *, timeout_s: float = START_S) -> str:
        """Start the first daemon, then all others with its address as the only one they know; return that address."""
        self.daemons[0].start()
        bootstrap = self._first_address(timeout_s)
        self._start_others(bootstrap)
        return bootstrap

    def start_together(self) -> str:
        """Like `start`, but the others do not wait for the first daemon, because it gets a known port on loopback."""
        first = self.daemons[0]
        with _reserved_port() as port:
            address = f"/ip4/127.0.0.1/tcp/{port}"
            self._write_settings(first.folder, first.index, (), listen=(address,))
            first.start()
            self._start_others(f"{address}/p2p/{first.peer_id}")
            return self._first_address(START_S)

    def _start_others(self, bootstrap: str) -> None:
        for daemon in self.daemons[1:]:
            self.tell(daemon, (bootstrap,))
            daemon.start()

    def _first_address(self, timeout_s: float) -> str:
        """Wait until the first daemon listens. Raises `SwarmError`."""
        first = self.daemons[0]
        deadline = time.monotonic() + timeout_s
        while not (status := first.status()) or not status.addresses:
            if not first.is_running or time.monotonic() > deadline:
                raise SwarmError(f"the first daemon did not start; its log ends with:\n{first.log_tail()}")
            time.sleep(0.05)
        return status.addresses[0]

    def tell(self, daemon: LocalDaemon, bootstrap: tuple[str, ...]) -> None:
        """Write bootstrap addresses into a daemon's settings, for its next start."""
        self._write_settings(daemon.folder, daemon.index, bootstrap)

    def make_attacker(self, indices: Sequence[int], attack: ComponentSpec) -> None:
        """Have these daemons attack together, from their next start."""
        names = {index: self.daemons[index].peer_id for index in indices}
        for index in indices:
            others = tuple(name for other, name in names.items() if other != index)
            self._attacks[index] = AttackerSettings(attack=attack, accomplices=others)
            self.tell(self.daemons[index], ())

    def stop(self, *, timeout_s: float = 15.0) -> None:
        """Ask all daemons to save and end; kill those that have not ended in time."""
        for daemon in self.daemons:
            daemon.ask_to_stop()
        deadline = time.monotonic() + timeout_s
        for daemon in self.daemons:
            if daemon.process is None:
                continue
            try:
                daemon.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                daemon.kill()

    def kill_all(self) -> None:
        """End all daemons at once."""
        for daemon in self.daemons:
            if daemon.is_running:
                daemon.kill()

    def data_of(self, index: int) -> DataSettings:
        return self._data[index]

    def _make_daemon(self, folder: Path, index: int) -> LocalDaemon:
        folder.mkdir(parents=True)
        identity = Identity.create(folder / "identity.key")
        self._write_settings(folder, index, ())
        return LocalDaemon(index, folder, identity.peer_id)

    def _write_settings(
        self, folder: Path, index: int, bootstrap: tuple[str, ...], listen: tuple[str, ...] = ()
    ) -> None:
        settings = replace(
            self._device,
            identity=IdentitySettings(name=self._names[index][:MAX_NAME]),
            net=replace(self._device.net, listen=listen or self._device.net.listen),
            swarm=SwarmSettings(bootstrap=bootstrap),
            train=replace(self._device.train, enabled=self._trains, checkpoint_every_s=self._checkpoint_every_s),
            data=self.data_of(index),
            log=self._log,
            attack=self._attacks.get(index, AttackerSettings()),
        )
        (folder / "peer.toml").write_text(peer_toml(settings))
