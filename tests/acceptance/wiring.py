"""Who hears whom in a round: static graphs, random receivers, matchings, given matrices."""

# B nodes, K slots

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from aggregation.seeding import derived_seed
from topology.families import registry as families
from topology.graph import Graph

DRAWN = 1 << 32


@dataclass(frozen=True)
class Table:
    """Node i hears `ids[i, k]` wherever `ok[i, k]`; both [B, K]. `degree` [B] is what each node publishes of itself.

    `w` [B, K] float64, when given, are weights that the method's piece `Given` uses as they are.
    """

    ids: Tensor
    ok: Tensor
    degree: Tensor
    w: Tensor | None = None


Wiring = Callable[[int], Table]
"""Table of round t."""


def table(heard: Sequence[Sequence[int]], degree: Sequence[int] | None = None) -> Table:
    """Return the table of lists: node i hears `heard[i]`, in that order."""
    slots = max(1, *map(len, heard)) if len(heard) > 1 else max(1, len(heard[0]))
    ids = torch.zeros(len(heard), slots, dtype=torch.int64)
    ok = torch.zeros(len(heard), slots, dtype=torch.bool)
    for node, others in enumerate(heard):
        ids[node, : len(others)] = torch.tensor(list(others), dtype=torch.int64)
        ok[node, : len(others)] = True
    return Table(ids, ok, torch.tensor([len(o) for o in heard] if degree is None else list(degree)))


def static(graph: Graph[int]) -> Wiring:
    """Return the same graph over nodes 0..n-1 in every round."""
    fixed = table([graph.neighbours(node) for node in graph.nodes])
    return lambda t: fixed


def family(name: str, nodes: int, seed: int = 0, **params: object) -> Wiring:
    """Return one of our graph families: `family("regular", 20, degree=4)`."""
    return static(families.build(name, params).build(range(nodes), seed))


def ring(nodes: int) -> Wiring:
    """Return the ring 0-1-2-...-0, in the order of the numbers."""
    return static(Graph.from_edges(range(nodes), [(i, (i + 1) % nodes) for i in range(nodes)]))


def grid(rows: int, columns: int) -> Wiring:
    """Return the grid without wrap-around."""
    place = np.arange(rows * columns).reshape(rows, columns)
    edges = [*zip(place[:, :-1].ravel(), place[:, 1:].ravel(), strict=True)]
    edges += [*zip(place[:-1].ravel(), place[1:].ravel(), strict=True)]
    return static(Graph.from_edges(range(rows * columns), [(int(a), int(b)) for a, b in edges]))


def exponential(nodes: int) -> Wiring:
    """Return the undirected exponential graph: i is neighbour of i ± 2^k."""
    hops = [1 << k for k in range((nodes - 1).bit_length())]
    edges = {(min(i, j), max(i, j)) for i in range(nodes) for h in hops if (j := (i + h) % nodes) != i}
    return static(Graph.from_edges(range(nodes), sorted(edges)))


def matrix(w: Sequence[Sequence[float]] | Tensor) -> Wiring:
    """Return a given mixing matrix [B, B]: use it with the weights `Given`. Rows must sum to 1 for a mean."""
    whole = torch.as_tensor(w, dtype=torch.float64)
    off = whole - torch.diag(torch.diagonal(whole))
    base = table([row.nonzero()[:, 0].tolist() for row in off])
    fixed = Table(base.ids, base.ok, base.degree, off.gather(1, base.ids).masked_fill(~base.ok, 0.0))
    return lambda t: fixed


def epidemic(nodes: int, fanout: int, seed: int = 0) -> Wiring:
    """Return EL-Local: in each round every node pushes to `fanout` others, drawn uniformly; K varies."""

    def wiring(t: int) -> Table:
        random = np.random.RandomState(derived_seed(seed, "epidemic", 0, t, "push") % DRAWN)
        heard: list[list[int]] = [[] for _ in range(nodes)]
        for node in range(nodes):
            for draw in random.choice(nodes - 1, fanout, replace=False):
                heard[int(draw) + (draw >= node)].append(node)
        return table(heard, [fanout] * nodes)

    return wiring


def changing(name: str, nodes: int, seed: int = 0, **params: object) -> Wiring:
    """Return a fresh graph of a family in each round: `changing("regular", 32, degree=5)` is EL-Oracle."""
    return lambda t: family(name, nodes, derived_seed(seed, "graph", 0, t, name) >> 1, **params)(0)


def matchings(nodes: int, seed: int = 0) -> Wiring:
    """Return a random perfect matching per round: K = 1, both hear each other; with odd n one node rests."""

    def wiring(t: int) -> Table:
        random = np.random.RandomState(derived_seed(seed, "matching", 0, t, "pairs") % DRAWN)
        order = random.permutation(nodes).tolist()
        heard: list[list[int]] = [[] for _ in range(nodes)]
        for a, b in zip(order[::2], order[1::2], strict=False):
            heard[a], heard[b] = [b], [a]
        return table(heard)

    return wiring


def pairs(nodes: int, couples: Sequence[tuple[int, int]]) -> Table:
    """Return the table in which just these disjoint pairs hear each other."""
    heard: list[list[int]] = [[] for _ in range(nodes)]
    for a, b in couples:
        heard[a], heard[b] = [b], [a]
    return table(heard)


def one_peer_exponential(nodes: int) -> Wiring:
    """Return the directed graph in which i sends to i + 2^(t mod log₂ n): K = 1."""
    hops = [1 << k for k in range((nodes - 1).bit_length())]
    return lambda t: table([[(i - hops[t % len(hops)]) % nodes] for i in range(nodes)])


def quorum(nodes: int, num_heard: int, first: Sequence[int], seed: int = 0) -> Wiring:
    """Return, on the complete graph, whoever answers first: all of `first`, then random others, `num_heard` in all."""

    def wiring(t: int) -> Table:
        random = np.random.RandomState(derived_seed(seed, "quorum", 0, t, "arrivals") % DRAWN)
        heard = []
        for node in range(nodes):
            early = [other for other in first if other != node]
            late = [other for other in random.permutation(nodes).tolist() if other != node and other not in first]
            heard.append(sorted((early + late)[:num_heard]))
        return table(heard, [nodes - 1] * nodes)

    return wiring


def positions(wired: Table) -> tuple[Tensor, Tensor]:
    """Return which of its sender's receivers each slot is, int64 [B, K], and how many receivers each node has [B]."""
    position_BK = torch.zeros_like(wired.ids)
    senders = wired.ids[wired.ok]
    order = senders.argsort(stable=True)
    counts_B = torch.bincount(senders, minlength=len(wired.ids))
    starts_B = counts_B.cumsum(0) - counts_B
    rank = torch.empty_like(senders)
    rank[order] = torch.arange(len(senders)) - starts_B[senders[order]]
    position_BK[wired.ok] = rank
    return position_BK, counts_B


def receivers(
    wired: Table, position_BK: Tensor, place_B: Tensor, by_bad_BK: Tensor, num_bad: int
) -> tuple[Tensor, Tensor]:
    """Return the receivers of each attacker, [F, R], and which of them there are."""
    r = int(position_BK[by_bad_BK].max()) + 1 if bool(by_bad_BK.any()) else 1
    dst = torch.zeros(num_bad, r, dtype=torch.int64)
    ok = torch.zeros(num_bad, r, dtype=torch.bool)
    who, where = place_B[wired.ids[by_bad_BK]], position_BK[by_bad_BK]
    dst[who, where] = by_bad_BK.nonzero()[:, 0]
    ok[who, where] = True
    return dst, ok
