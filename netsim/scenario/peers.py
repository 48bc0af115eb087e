"""The names and seeds of a scenario's peers, and choices among them."""

from __future__ import annotations

from collections.abc import Sequence

from netsim.seeded_random import SeededRandom
from peer.core.messages import PeerId
from topology.disruption import registry as targets
from topology.graph import Graph
from topology.registry import ComponentSpec


def names_of(count: int) -> tuple[PeerId, ...]:
    """Return the names of `count` peers. They sort in the order of their numbers."""
    digits = max(4, len(str(count - 1)))
    return tuple(PeerId(f"peer-{i:0{digits}d}") for i in range(count))


def chosen(
    who: ComponentSpec,
    graph: Graph[PeerId],
    candidates: Sequence[PeerId],
    *,
    seed: int,
    positions: dict[PeerId, tuple[float, float]],
) -> tuple[PeerId, ...]:
    """Return the peers that the target `who` selects. Get `seed` from `seed_for`."""
    target = targets.build(who.name, who.params)
    return target.choose(graph, candidates, seed=seed, positions=positions)


def seed_for(seed: int, *purpose: str) -> int:
    """Return the seed for one selection of peers, so that equal targets with different purposes differ."""
    return SeededRandom(seed, "who", *purpose).bits() >> 11  # seeds have 53 bits
