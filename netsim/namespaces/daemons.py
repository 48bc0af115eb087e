"""Real daemons in a lab: `murmuration run` inside the namespace of a host.

Their folders are outside the namespaces. Control sockets are files, so they work across namespaces.
"""

import contextlib
import datetime
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from netsim.local_swarm import LocalDaemon, SwarmError, log_events
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import LinkPlan, pair_plan, relay_name
from peer.config.net_settings import NetSettings
from peer.config.peer_file import DataSettings, LogSettings, PeerFile, SwarmSettings, TrainSettings
from peer.config.swarm_file import MembershipSettings, MethodSettings, RoundSettings, SwarmFile
from peer.config.template import peer_toml, swarm_toml
from peer.identity import Identity
from peer.status.device import NeighbourRow
from topology.registry import ComponentSpec

POLL_S = 0.05
DEFAULTS = NetSettings()


def pair_swarm(*, hidden: int = 8, interval_s: float = 0.5) -> SwarmFile:
    """Return a swarm that learns digits without a round limit. A model has about 300 * `hidden` bytes."""
    return SwarmFile(
        name="lab",
        task=ComponentSpec("digits-mlp", {"hidden": hidden}),
        topology=ComponentSpec("complete"),
        method=MethodSettings(),
        rounds=RoundSettings(total=0, start_members=1, quorum=1.0, deadline_s=5.0, interval_s=interval_s),
        membership=MembershipSettings(probe_interval_s=1.0, probe_timeout_s=0.5, suspicion_mult=20.0),
    )


class LabSwarm:
    """Daemons on the hosts of a network; a context manager that kills them all.

    The path of `folder` must be short, because the path of a control socket has at most 107 bytes. `net` is each
    daemon's `[net]`, except for `listen`.
    """

    def __init__(self, network: LabNetwork, folder: Path, swarm: SwarmFile, *, net: NetSettings = DEFAULTS) -> None:
        self.network = network
        self.daemons: dict[str, LocalDaemon] = {}
        self._folder, self._swarm, self._net = folder, swarm, net

    def __enter__(self) -> LabSwarm:
        return self

    def __exit__(self, *_: object) -> None:
        for daemon in self.daemons.values():
            if daemon.is_running:
                daemon.kill()

    def add(
        self, host: str, *, bootstrap: Sequence[LocalDaemon] = (), trains: bool = True, step_s: float = 0.0
    ) -> LocalDaemon:
        """Create a daemon on a host, with the addresses of the `bootstrap` daemons. It is not started."""
        folder = self._folder / host
        folder.mkdir()
        identity = Identity.create(folder / "identity.key")
        settings = PeerFile(
            swarm=SwarmSettings(bootstrap=tuple(self.address(one) for one in bootstrap)),
            net=msgspec.structs.replace(self._net, listen=self.listen()),
            train=TrainSettings(enabled=trains, step_s=step_s, checkpoint_every_s=0.0),
            data=DataSettings(how="iid", of=8, index=len(self.daemons) % 8),
            log=LogSettings(format="json", level="debug"),
        )
        (folder / "peer.toml").write_text(peer_toml(settings))
        (folder / "swarm.toml").write_text(swarm_toml(self._swarm))
        prefix = self.network.space(host).prefix
        daemon = LocalDaemon(len(self.daemons), folder, identity.peer_id, prefix=prefix)
        self.daemons[host] = daemon
        return daemon

    def listen(self) -> tuple[str, ...]:
        """Return the listen addresses of every daemon: all interfaces, TCP and QUIC on one port number."""
        port = self.network.plan.port
        return (f"/ip4/0.0.0.0/tcp/{port}", f"/ip4/0.0.0.0/udp/{port}/quic-v1")

    def address(self, daemon: LocalDaemon) -> str:
        """Return the dial address of a public daemon."""
        host = self.host_of(daemon)
        return f"/ip4/{self.network.outside(host)}/tcp/{self.network.plan.port}/p2p/{daemon.peer_id}"

    def host_of(self, daemon: LocalDaemon) -> str:
        return next(host for host, one in self.daemons.items() if one is daemon)

    def wait_for(self, condition: Callable[[], bool], what: str, timeout_s: float) -> None:
        """Wait for a condition. Raises `SwarmError` at the timeout, or if a daemon ends."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            for host, daemon in self.daemons.items():
                if daemon.num_starts and not daemon.is_running:
                    raise SwarmError(f"{host}: the daemon ended; its log ends with:\n{daemon.log_tail()}")
            if time.monotonic() > deadline:
                raise SwarmError(f"{what}: not within {timeout_s:g} s")
            time.sleep(POLL_S)

    def answers(self, daemon: LocalDaemon) -> bool:
        """Return whether a daemon is up, network included."""
        status = daemon.status()
        return status is not None and bool(status.addresses)


def row_of(daemon: LocalDaemon, other: LocalDaemon) -> NeighbourRow | None:
    """Return the row for `other` among a daemon's neighbours, or None if it reports none."""
    status = daemon.status()
    return next((row for row in status.neighbours if row.peer == other.peer_id), None) if status else None


START_S = 600.0  # a trainer imports torch, which takes long on a busy machine
EXCHANGE_S = 300.0  # ditto: only reached when models do not come at all


@dataclass
class Pair:
    """Two daemons that must find each other through public relays. Methods that wait raise `SwarmError` on timeout."""

    network: LabNetwork
    swarm: LabSwarm
    relays: Sequence[LocalDaemon]
    a: LocalDaemon
    b: LocalDaemon
    received_at: dict[str, float] = field(default_factory=dict)  # host -> arrival of its first model, Unix time

    def start(self) -> None:
        """Start the relays, then `a` until it trains, then `b` until its trainer is ready."""
        for relay in self.relays:
            relay.start()
        self.swarm.wait_for(lambda: all(map(self.swarm.answers, self.relays)), "the relays answer", START_S)
        self.a.start()
        self.swarm.wait_for(lambda: when(self.a, "round") is not None, "the first peer learns", START_S)
        self.b.start()
        self.swarm.wait_for(self._second_is_ready, "the second peer's trainer is ready", START_S)

    def exchange(self, num_models: int, timeout_s: float = EXCHANGE_S) -> None:
        """Wait until each has mixed in `num_models` more models of the other."""
        ends = (self.a, self.b)
        goals = [num(daemon, "models_mixed") + num_models for daemon in ends]

        def is_done() -> bool:
            self._note_received()
            return all(num(daemon, "models_mixed") >= goal for daemon, goal in zip(ends, goals, strict=True))

        self.swarm.wait_for(is_done, f"{num_models} models each way", timeout_s)

    def wait_for_path(self, path: str, timeout_s: float) -> None:
        """Wait until both report this path to each other."""
        self.swarm.wait_for(lambda: self.paths() == {path}, f"{path} path", timeout_s)

    def paths(self) -> set[str]:
        """Return the paths to each other that the two report; an empty string means no link."""
        return {row.path if (row := row_of(x, y)) is not None else "" for x, y in self.both_ways()}

    def first(self, names: Collection[str], **fields: str) -> tuple[float, dict[str, Any]] | None:
        """Return the first event about the other daemon, in either log, with one of these names and these fields."""
        found = [
            (at, event)
            for daemon, other in self.both_ways()
            for at, event in events(daemon, names)
            if event.get("peer") == other.peer_id and all(event.get(key) == value for key, value in fields.items())
        ]
        return min(found, key=lambda entry: entry[0], default=None)

    def both_ways(self) -> tuple[tuple[LocalDaemon, LocalDaemon], ...]:
        return ((self.a, self.b), (self.b, self.a))

    def _second_is_ready(self) -> bool:
        self._note_received()
        return when(self.b, "trainer_ready") is not None

    def _note_received(self) -> None:
        for host, daemon in (("a", self.a), ("b", self.b)):
            if host not in self.received_at and num(daemon, "models_received"):
                self.received_at[host] = time.time()


@contextlib.contextmanager
def create_pair(
    one: str,
    other: str,
    swarm_file: SwarmFile,
    link: LinkPlan | None = None,
    *,
    num_relays: int = 1,
    net: NetSettings = DEFAULTS,
) -> Iterator[Pair]:
    """Create the network for two kinds of NAT, with daemons that are not started. Raises `LabError`."""
    with (
        lab(pair_plan(one, other, link, num_relays=num_relays)) as network,
        tempfile.TemporaryDirectory(prefix="mur-") as folder,
        LabSwarm(network, Path(folder), swarm_file, net=net) as swarm,
    ):
        relays = [swarm.add(relay_name(number), trains=False) for number in range(num_relays)]
        yield Pair(network, swarm, relays, swarm.add("a", bootstrap=relays), swarm.add("b", bootstrap=relays))


def num(daemon: LocalDaemon, event: str) -> int:
    """Return a daemon's count of an event."""
    status = daemon.status()
    return status.events.get(event, 0) if status is not None else 0


def when(daemon: LocalDaemon, event: str) -> float | None:
    """Return the Unix time when a daemon first logged an event, or None."""
    return next((at for at, _ in events(daemon, (event,))), None)


def events(daemon: LocalDaemon, names: Collection[str]) -> Iterator[tuple[float, dict[str, Any]]]:
    """Yield the Unix time and the fields of each logged event with one of these names."""
    if daemon.log_path.exists():
        for event in log_events(daemon.log_path, names):
            yield datetime.datetime.fromisoformat(event["timestamp"]).timestamp(), event


def settle(pair: Pair, path: str, timeout_s: float) -> bool:
    """Wait for a path, and return whether both use it."""
    with contextlib.suppress(SwarmError):
        pair.wait_for_path(path, timeout_s)
    return pair.paths() == {path}
