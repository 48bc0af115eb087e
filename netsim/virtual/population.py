"""The peers of a simulated world: their classes, speeds, links and roles, and the directory of their neighbours."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import NormalDist

from netsim.distributions import Distribution, draw, uniform_of
from netsim.distributions import registry as distributions
from netsim.namespaces.plan import PUBLIC, can_be_direct
from netsim.scenario.measured_links import device_speeds
from netsim.scenario.peers import NodeNames, chosen, seed_for
from netsim.scenario.reading import nodes_of
from netsim.scenario.scenario_file import ONE_PLACE, PeerClass, Scenario
from peer.core.messages import PeerId
from topology.disruption import rounded_share
from topology.graph import Graph
from topology.registry import ComponentSpec

OTHERS = "peers"  # the class of peers that match no other class


@dataclass
class Population:
    """Peers 0 .. n − 1 of a run."""

    names: tuple[PeerId, ...]
    groups: tuple[str, ...]
    holds_data: list[bool]
    churns: list[bool]
    speed: list[float]
    up_bytes_s: list[float]
    down_bytes_s: list[float]
    attackers: tuple[int, ...]
    nats: tuple[str, ...]  # kinds of `netsim.namespaces.plan`; `PUBLIC` means no NAT
    positions: dict[PeerId, tuple[float, float]] = field(default_factory=dict)
    nodes: NodeNames = field(default_factory=lambda: NodeNames(()), compare=False)

    @property
    def is_limited(self) -> bool:
        return any(math.isfinite(rate) for rates in (self.up_bytes_s, self.down_bytes_s) for rate in rates)

    @property
    def has_nats(self) -> bool:
        return any(nat != PUBLIC for nat in self.nats)

    def needs_relay(self, one: int, other: int) -> bool:
        """Return whether two peers can only connect through a relay."""
        return not can_be_direct(self.nats[one], self.nats[other])

    def hit_by(
        self, who: ComponentSpec, number: int, graph: Graph[PeerId], among: Sequence[int], *, seed: int
    ) -> tuple[int, ...]:
        """Return the peers of `among` that the target `who` selects on `graph`, for entry `number` of the timeline."""
        candidates = [self.names[peer] for peer in among if self.names[peer] in graph]
        hit = set(
            chosen(who, graph, candidates, seed=seed * 1_000_003 + number, positions=self.positions, nodes=self.nodes)
        )
        return tuple(peer for peer in sorted(among) if self.names[peer] in hit)

    def parts(self, how: str, shares: Sequence[float], number: int, *, seed: int) -> list[tuple[int, ...]]:
        """Split all peers, online or not, into random groups or into strips of the map from west to east."""
        order = list(range(len(self.names)))
        if how == "area":
            order.sort(key=lambda peer: self.positions[self.names[peer]])
        else:
            order.sort(key=lambda peer: uniform_of(seed, "split", number, peer))
        bounds = [round(sum(shares[:place]) * len(order)) for place in range(len(shares) + 1)]
        return [tuple(sorted(order[a:b])) for a, b in pairwise(bounds)]


def key_of(name: PeerId) -> bytes:
    """Return a made-up public key. Keys sort like the names, and differ in their first bytes."""
    return name.encode()[-8:].ljust(32, b".")


def population_of(
    scenario: Scenario,
    seed: int,
    names: tuple[PeerId, ...],
    graph: Graph[PeerId],
    positions: dict[PeerId, tuple[float, float]],
) -> Population:
    """Draw the population of a run."""
    nodes = nodes_of(scenario, names)
    classes = _classes(scenario, seed, nodes, graph, positions)
    links = scenario.links
    normal = NormalDist()
    speed, up, down = [], [], []
    for name, its_class in zip(names, classes, strict=True):
        spread = scenario.world.spread and scenario.world.spread * normal.inv_cdf(uniform_of(seed, "speed", name))
        speed.append((its_class.speed if its_class else 1.0) * math.exp(spread))
        up.append(_rate((its_class and its_class.up_bytes_s) or links.up_bytes_s, seed, "up", name))
        down.append(_rate((its_class and its_class.down_bytes_s) or links.down_bytes_s, seed, "down", name))
    for peer, measured in device_speeds(scenario.peers.speeds, nodes).items():
        if peer < len(names):
            speed[peer] = measured.get("speed", speed[peer])
            up[peer] = measured.get("up_bytes_s", up[peer])
            down[peer] = measured.get("down_bytes_s", down[peer])
    if scenario.variant == ONE_PLACE:
        speed[0] = math.fsum(speed)
    index = {name: i for i, name in enumerate(names)}
    attackers: tuple[int, ...] = ()
    if scenario.attack.attack is not None:
        hit = chosen(scenario.attack.who, graph, names, seed=seed_for(seed, "attack"), positions=positions, nodes=nodes)
        attackers = tuple(sorted(index[name] for name in hit))
    return Population(
        names=names,
        groups=tuple(its_class.name if its_class else OTHERS for its_class in classes),
        holds_data=[its_class.holds_data if its_class else True for its_class in classes],
        churns=[its_class.churns if its_class else True for its_class in classes],
        speed=speed,
        up_bytes_s=up,
        down_bytes_s=down,
        attackers=attackers,
        nats=tuple((its_class and its_class.nat) or PUBLIC for its_class in classes),
        positions=positions,
        nodes=nodes,
    )


def _classes(
    scenario: Scenario,
    seed: int,
    nodes: NodeNames,
    graph: Graph[PeerId],
    positions: dict[PeerId, tuple[float, float]],
) -> list[PeerClass | None]:
    names = nodes.names
    taken: dict[PeerId, PeerClass] = {}
    for one in scenario.peers.classes:
        left = [name for name in names if name not in taken]
        if one.who is not None:
            hit = set(
                chosen(one.who, graph, names, seed=seed_for(seed, "class", one.name), positions=positions, nodes=nodes)
            )
            taken |= {name: one for name in left if name in hit}
        else:
            assert one.share is not None
            count = rounded_share(one.share, len(names))
            left.sort(key=lambda name: uniform_of(seed, "class", one.name, name))
            taken |= dict.fromkeys(left[:count], one)
    return [taken.get(name) for name in names]


def _rate(spec: ComponentSpec | None, seed: int, what: str, name: PeerId) -> float:
    if spec is None:
        return math.inf
    return draw(distribution(spec), seed, what, name)


def distribution(spec: ComponentSpec) -> Distribution:
    """Build the distribution that a scenario names."""
    return distributions.build(spec.name, spec.params)
