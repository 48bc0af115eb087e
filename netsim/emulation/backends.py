"""The backends that run real daemons: processes on loopback, network namespaces, and containers.

To add a backend, implement `Backend` and add an entry to `LIVE_WORLDS`, whose keys are the values of `--in`.
"""

import contextlib
import math
import shlex
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from netsim.containers import engine
from netsim.containers.compose_file import PORT, ROUTER, ComposeService, address_in, compose_file, home_of
from netsim.containers.engine import ContainerDaemon
from netsim.containers.home_router import READY
from netsim.containers.plug_ins import places_of
from netsim.containers.router import SETUP_FILE, LinkChange, RouterSetup, send_change
from netsim.distributions import draw
from netsim.emulation.population import LivePopulation
from netsim.local_swarm import LocalDaemon
from netsim.namespaces import rootless
from netsim.namespaces.cables import qualities_of
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import PUBLIC, LinkPlan, Plan, placed
from netsim.namespaces.spaces import LabError, call, new_run, not_installed, why_not
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.population import distribution
from peer.config.net_settings import NetSettings

Refusal = tuple[str, str]
"""The path of a scenario key, and the reason why a backend cannot support it."""


class Backend(Protocol):
    """Runs the daemons of one run and controls their network. Peers are numbers."""

    def daemon(self, peer: int, folder: Path, peer_id: str) -> LocalDaemon:
        """Return the peer's daemon, not yet started, whose files are in `folder`.

        Send signals only through this object, because process ids may be those of a container.
        """

    def net(self, peer: int) -> NetSettings:
        """Return the `[net]` of the peer's daemon: its listen address, and timeouts that fit the network."""

    def partition(self, sides: Sequence[int] | None) -> None:
        """Block traffic between peers with different `sides`. None ends the partition."""

    def lose(self, share: float) -> None:
        """Drop this share of all packets. A negative share restores the initial loss."""

    def throttle(self, peers: Iterable[int], factor: float) -> None:
        """Set the capacity of the peers' access links to `factor` times the initial one."""


class BackendKind(NamedTuple):
    """A kind of backend."""

    unlike_simulation: str
    """How its network differs from that of a simulation."""
    refusals: Callable[[Scenario], Iterator[Refusal]]
    """Yields the settings of a scenario that this backend or this machine cannot support."""
    backend: Callable[[LivePopulation, Path], AbstractContextManager[Backend]]
    """Creates the backend for a population and a parent folder of devices, and removes it at the end."""


ELSEWHERE = "not possible on loopback; use --in namespaces, or --in compose (Docker)"
NETWORK_EVENTS = ("partition", "heal", "link-loss", "throttle")


class LoopbackBackend:
    """The `Backend` with plain processes. Scenarios with network events are rejected before it starts."""

    def daemon(self, peer: int, folder: Path, peer_id: str) -> LocalDaemon:
        return LocalDaemon(peer, folder, peer_id)

    def net(self, peer: int) -> NetSettings:  # noqa: ARG002  the interface
        return NetSettings(profile="local")

    def partition(self, sides: Sequence[int] | None) -> None:
        raise AssertionError(f"{ELSEWHERE}: {sides}")

    def lose(self, share: float) -> None:
        raise AssertionError(f"{ELSEWHERE}: {share}")

    def throttle(self, peers: Iterable[int], factor: float) -> None:
        raise AssertionError(f"{ELSEWHERE}: {peers}, {factor}")


def _loopback_refusals(scenario: Scenario) -> Iterator[Refusal]:
    """Yield the settings that loopback cannot support. Latencies are ignored, because every scenario has some."""
    if scenario.links.loss:
        yield "links.loss", ELSEWHERE
    for key in ("up_bytes_s", "down_bytes_s"):
        if getattr(scenario.links, key) is not None:
            yield f"links.{key}", ELSEWHERE
        for number, one in enumerate(scenario.peers.classes):
            if getattr(one, key) is not None:
                yield f"peers.classes[{number}].{key}", ELSEWHERE
    for number, one in enumerate(scenario.peers.classes):
        if one.nat is not None:
            yield f"peers.classes[{number}].nat", ELSEWHERE
    for number, entry in enumerate(scenario.timeline):
        if entry.event.name in NETWORK_EVENTS:
            yield f"timeline[{number}].event", ELSEWHERE


PATIENCE_S = 10.0
"""Timeout for replies over lossy lines. The other timeouts are those of the local profile."""

UNLIKE_SIMULATION = "a latency is the sum of two lines, and lost packets are sent again and arrive late"


class EmulatedLinks(ABC):
    """Base of the backends that give each peer a line to an emulated Internet. `links[i]` is peer i's initial line.

    The latency and loss between two peers are split between their lines. Each line gets half of the latency, and a loss
    q with 1 − (1 − q)² = p. Lines drop packets, so the transport retransmits and messages arrive late.
    """

    def __init__(self, links: Sequence[LinkPlan]) -> None:
        self._links = list(links)
        self._factors = [1.0] * len(links)
        self._loss: float | None = None

    @abstractmethod
    def address(self, peer: int) -> str:
        """Return the listen address of the peer's daemon, as a multiaddress."""

    @abstractmethod
    def change(self, links: Mapping[int, LinkPlan]) -> None:
        """Give the lines of peers other qualities."""

    def net(self, peer: int) -> NetSettings:
        return net_at(self.address(peer))

    def lose(self, share: float) -> None:
        self._loss = None if share < 0 else share
        self._change(range(len(self._links)))

    def throttle(self, peers: Iterable[int], factor: float) -> None:
        changed = list(peers)
        for peer in changed:
            self._factors[peer] = factor
        self._change(changed)

    def _change(self, peers: Iterable[int]) -> None:
        self.change({peer: self._now(peer) for peer in peers})

    def _now(self, peer: int) -> LinkPlan:
        link = self._links[peer]
        loss = link.loss if self._loss is None else line_loss(self._loss)
        return msgspec.structs.replace(link, loss=loss, rate_mbit_s=link.rate_mbit_s * self._factors[peer])


def net_at(address: str) -> NetSettings:
    """Return the `[net]` of a daemon that listens on a multiaddress, at the end of a line."""
    return NetSettings(
        profile="local",
        listen=(address,),
        request_timeout_s=PATIENCE_S,
        stall_s=PATIENCE_S,
        handshake_s=PATIENCE_S,
    )


def line_loss(share: float) -> float:
    """Return the loss of each of two lines that lose `share` together."""
    return 1.0 - math.sqrt(1.0 - share)


def links_of(population: LivePopulation) -> list[LinkPlan]:
    """Return the line of each peer. Both directions get the smaller of its two capacities."""
    scenario, roles, seed = population.scenario, population.roles, population.seed
    latency = distribution(scenario.links.latency_s)
    jitter_s = distribution(scenario.links.jitter_s).mean if scenario.links.jitter_s is not None else 0.0
    links = []
    for peer, name in enumerate(population.names):
        rate_bytes_s = min(roles.up_bytes_s[peer], roles.down_bytes_s[peer])
        links.append(
            LinkPlan(
                delay_ms=500.0 * draw(latency, seed, "latency", name),
                jitter_ms=500.0 * jitter_s,
                loss=line_loss(scenario.links.loss),
                rate_mbit_s=rate_bytes_s * 8e-6 if math.isfinite(rate_bytes_s) else 0.0,
                adjustable=True,
            )
        )
    return links


class NamespaceBackend(EmulatedLinks):
    """The `Backend` with a network namespace for each peer. Behind a NAT, the peer's line is that of its router."""

    def __init__(self, network: LabNetwork, links: Sequence[LinkPlan]) -> None:
        super().__init__(links)
        self._network = network

    def daemon(self, peer: int, folder: Path, peer_id: str) -> LocalDaemon:
        return LocalDaemon(peer, folder, peer_id, prefix=self._network.space(host_of(peer)).prefix)

    def address(self, peer: int) -> str:
        return f"/ip4/{self._network.address(host_of(peer))}/tcp/{self._network.plan.port}"

    def partition(self, sides: Sequence[int] | None) -> None:
        of = {side: [host_of(peer) for peer, its in enumerate(sides or ()) if its == side] for side in set(sides or ())}
        self._network.divide([of[side] for side in sorted(of)])

    def change(self, links: Mapping[int, LinkPlan]) -> None:
        for peer, link in links.items():
            line = self._network.layout.outside(host_of(peer), self._network.plan)
            self._network.change_link(line, link)


def host_of(peer: int) -> str:
    """Return the name of a peer's host."""
    return f"host-{peer}"


def plan_of(population: LivePopulation, links: Sequence[LinkPlan]) -> Plan:
    """Return the network: a host for each peer, with a separate router for each peer that is behind a NAT."""
    places = [placed(host_of(peer), population.roles.nats[peer], link) for peer, link in enumerate(links)]
    return Plan(
        name="emulation",
        seed=population.seed,
        routers=tuple(router for routers, _ in places for router in routers),
        hosts=tuple(host for _, host in places),
    )


def _namespace_refusals(scenario: Scenario) -> Iterator[Refusal]:  # noqa: ARG001  the interface
    if reason := why_not():
        yield "--in namespaces", reason


@contextlib.contextmanager
def _spaces(population: LivePopulation, home: Path) -> Iterator[NamespaceBackend]:  # noqa: ARG001  the interface
    links = links_of(population)
    with lab(plan_of(population, links)) as network:
        yield NamespaceBackend(network, links)


STARTING_S = 60.0


class ContainerBackend(EmulatedLinks):
    """The `Backend` with a container for each peer.

    Containers are created when the first daemon starts, because all folders are complete by then.
    """

    def __init__(self, population: LivePopulation, home: Path) -> None:
        super().__init__(links_of(population))
        self._population = population
        self._home = home
        self._networks = engine.free_networks(len(population.names), with_homes=population.roles.has_nats)
        self._daemons: list[ContainerDaemon] = []
        self._is_made = self._is_kept = False
        self.project = engine.Project(new_run().rstrip("-"), home, places_of(population.plug_ins))

    def daemon(self, peer: int, folder: Path, peer_id: str) -> ContainerDaemon:
        name = f"{self.project.name}-{self._population.names[peer]}"
        daemon = ContainerDaemon(peer, folder, peer_id, container=name, prepare=self._make)
        self._daemons.append(daemon)
        return daemon

    def address(self, peer: int) -> str:
        return address_of(self._networks[peer], self._population.roles.nats[peer])

    def partition(self, sides: Sequence[int] | None) -> None:
        self._send(LinkChange(sides=tuple(sides or [0] * len(self._networks))))

    def change(self, links: Mapping[int, LinkPlan]) -> None:
        self._send(link_change(links))

    def keep(self) -> str:
        """Keep the containers running after the run. Return instructions to inspect and remove them."""
        self._is_kept = True
        call(*self.project.command, "up", "--detach", timeout_s=engine.MAKING_S)
        end = shlex.join([*self.project.command, "down", "--volumes", "--rmi", "all"])
        return (
            f"The network is still up: containers {self.project.name}-*, folders in {self._home}\n"
            f"  murmuration status {self._daemons[0].folder}\n"
            f"  {end} && rm -r {shlex.quote(str(self._home))}    # ends it"
        )

    def close(self) -> None:
        for daemon in self._daemons:
            daemon.close()
        self.project.close(keeps=self._is_kept)

    def _send(self, wires: LinkChange) -> None:
        send_change(self._home / ROUTER, wires)

    def _make(self) -> None:
        if self._is_made:
            return
        self._is_made = True
        write_router_setup(self._home / ROUTER, self._networks, self._links)
        services = [
            ComposeService(
                self._population.names[daemon.index],
                str(daemon.folder),
                tuple(f"{path}:{path}" for path in reads_of(self._population, daemon.index)),
                self._population.roles.nats[daemon.index],
                self._population.script_of(daemon.index),
            )
            for daemon in self._daemons
        ]
        text = compose_file(
            self.project.program,
            services,
            self._networks,
            router_folder=str(self._home / ROUTER),
            user=engine.user(),
            project=self.project.name,
            cgroup_parent=engine.cgroup_parent(),
        )
        home_routers = [service.home_router for service in services if service.home_router]
        self.project.make(text, home_routers)
        engine.check_isolation()
        self._wait_for(ROUTER, self._routes)
        for name in home_routers:
            self._wait_for(name, partial(self._translates, name))

    def _wait_for(self, router: str, is_ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + STARTING_S
        while not is_ready():
            state = call("docker", "inspect", "--format", "{{.State.Running}}", f"{self.project.name}-{router}").strip()
            if state != "true" or time.monotonic() > deadline:
                raise LabError(
                    f"the container {router!r} did not start: {self._last_log_line(router) or 'its log is empty'}"
                )
            time.sleep(0.05)

    def _routes(self) -> bool:
        """Return whether the central router accepts requests."""
        try:
            self._send(LinkChange())
        except OSError:
            return False
        return True

    def _translates(self, home_router: str) -> bool:
        """Return whether a NAT has loaded its rules."""
        return self._last_log_line(home_router) == READY

    def _last_log_line(self, service: str) -> str:
        return call("/bin/sh", "-c", f"docker logs --tail 1 {self.project.name}-{service} 2>&1").strip()


def address_of(line: IPv4Network, nat: str) -> str:
    """Return the listen address of the device on a line, as a multiaddress."""
    return f"/ip4/{address_in(line if nat == PUBLIC else home_of(line))}/tcp/{PORT}"


def write_router_setup(folder: Path, networks: Sequence[IPv4Network], links: Sequence[LinkPlan]) -> None:
    """Write the router's initial settings."""
    folder.mkdir()
    setup = RouterSetup(networks=tuple(map(str, networks)), wires=link_change(dict(enumerate(links))))
    (folder / SETUP_FILE).write_bytes(msgspec.json.encode(setup))


def link_change(links: Mapping[int, LinkPlan]) -> LinkChange:
    """Return the request that gives lines these qualities."""
    return LinkChange(lines={peer: qualities_of(link) for peer, link in links.items()})


def reads_of(population: LivePopulation, peer: int) -> list[Path]:
    """Return the files and folders outside the device's folder that the peer's daemon reads."""
    data = population.data_of(peer)
    scenario = population.scenario
    params = [*scenario.task.params.values(), *scenario.topology.method_graph.params.values()]
    named = [data.path, data.test, *map(Path, map(str, params))]
    return sorted({_existing(path) for path in named if path is not None and path.is_absolute()})


def _existing(path: Path) -> Path:
    """Return the path, or the folder that a pattern looks in."""
    return path if path.exists() else _existing(path.parent)


def _container_refusals(scenario: Scenario) -> Iterator[Refusal]:
    if reason := engine.why_not():
        yield "--in compose", reason
    for number, one in enumerate(scenario.peers.classes):
        if one.nat is not None and shutil.which("nft", path=rootless.search_path()) is None:
            yield f"peers.classes[{number}].nat", not_installed("nft", "nftables")


@contextlib.contextmanager
def _containers(population: LivePopulation, home: Path) -> Iterator[ContainerBackend]:
    containers = ContainerBackend(population, home)
    try:
        yield containers
    finally:
        containers.close()


LIVE_WORLDS = {
    "compose": BackendKind(UNLIKE_SIMULATION, _container_refusals, _containers),
    "namespaces": BackendKind(UNLIKE_SIMULATION, _namespace_refusals, _spaces),
    "processes": BackendKind(
        "latencies are ignored (--in namespaces and --in compose have them)",
        _loopback_refusals,
        lambda _population, _home: contextlib.nullcontext(LoopbackBackend()),
    ),
}
