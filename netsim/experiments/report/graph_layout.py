"""The places of the peers in a picture of their graph.

Shapes: E edges.
"""

import functools
from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt

from netsim.results.run_folder import RunRecord

MAX_BY_FORCES = 600
SHORT_EDGES = 0.7  # of the mean distance of two peers: graphs that ignore positions have 1, geometric ones 0.3

Edges = npt.NDArray[np.int64]
Points = npt.NDArray[np.float64]


def layout_of(record: RunRecord) -> tuple[Points, str]:
    """Return the `layout` of all edges that a run had at its beginning and at its end."""
    return layout(record, as_edges([*record.edges_before, *record.edges_after]))


def as_edges(pairs: Iterable[Sequence[int]]) -> Edges:
    """Return pairs of peers as [E, 2], with the lower number first."""
    return np.sort(np.array(list(pairs), dtype=np.int64).reshape(-1, 2), axis=1)


def layout(record: RunRecord, edges_E2: Edges) -> tuple[Points, str]:
    """Return the positions of all peers in the unit square or disc, and a caption that explains them.

    The scenario's positions are used if they matter. Otherwise a small graph gets a force-directed layout, which shows
    clusters and bridges. A large graph is laid out by degree, which is cheap and shows whether the hubs are missing.
    """
    positions = [peer.position for peer in record.peers]
    known = [position for position in positions if position is not None and len(position) == 2]
    if len(known) == len(positions) and _positions_matter(record, np.array(known, dtype=np.float64), edges_E2):
        return np.array(known, dtype=np.float64), "Places are those of the scenario."
    num_peers = len(record.peers)
    if num_peers <= MAX_BY_FORCES:
        return _remembered(num_peers, edges_E2.tobytes()), "Linked peers are drawn near each other."
    return by_degree(num_peers, edges_E2), "The best connected peers are drawn in the middle; nearness means nothing."


@functools.lru_cache(maxsize=32)  # several pictures show the same graph
def _remembered(num_peers: int, edges: bytes) -> Points:
    return by_forces(num_peers, np.frombuffer(edges, dtype=np.int64).reshape(-1, 2))


def _positions_matter(record: RunRecord, points: Points, edges_E2: Edges) -> bool:
    """Return whether a map is informative: an event hit an area, or linked peers are closer than random pairs."""
    if not len(edges_E2) or record.has_places or any(event.name.startswith("area") for event in record.events):
        return True
    pairs = np.random.default_rng(len(points)).integers(len(points), size=(2000, 2))
    lengths = [np.linalg.norm(points[ends[:, 0]] - points[ends[:, 1]], axis=1).mean() for ends in (edges_E2, pairs)]
    return bool(lengths[0] < SHORT_EDGES * lengths[1])


def by_degree(num_peers: int, edges_E2: Edges) -> Points:
    """Return a sunflower: peers sorted by degree, each at the golden angle from the one before.

    Source: [Vogel 1979, A better way to construct the sunflower head].
    """
    degree = np.bincount(edges_E2.ravel(), minlength=num_peers)
    place = np.empty(num_peers)
    place[np.argsort(-degree, kind="stable")] = np.arange(num_peers)
    radius, angle = np.sqrt((place + 0.5) / num_peers), place * np.pi * (3 - np.sqrt(5))
    return np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1)


def by_forces(num_peers: int, edges_E2: Edges, steps: int = 160) -> Points:
    """Return a force-directed layout: all peers repel, linked peers attract, and gravity keeps components together.

        force on i = Σ_j k²/d_ij (away) + Σ_{j ∼ i} d_ij²/k (towards) + gravity,   k = 1/√n, steps cooled to 0

    Each step costs O(n²). The seed depends only on the number of peers.
    Source: [Fruchterman & Reingold 1991, Graph drawing by force-directed placement].
    """
    points = by_degree(num_peers, edges_E2) + 0.01 * np.random.default_rng(num_peers).normal(size=(num_peers, 2))
    if num_peers < 2:
        return points
    ideal = 1.0 / np.sqrt(num_peers)
    a, b = np.unique(np.sort(edges_E2, axis=1), axis=0).T if len(edges_E2) else np.empty((2, 0), dtype=np.int64)
    for step in range(steps):
        across, up = (np.subtract.outer(one, one) for one in points.T.copy())
        push = ideal**2 / (across * across + up * up + 1e-9)
        force = np.stack([np.einsum("ij,ij->i", one, push) for one in (across, up)], axis=1)
        along = points[b] - points[a]
        pull = along * (np.linalg.norm(along, axis=1, keepdims=True) / ideal)
        force += np.stack([np.bincount(a, one, num_peers) - np.bincount(b, one, num_peers) for one in pull.T], axis=1)
        force -= 0.6 * ideal * points * np.linalg.norm(points, axis=1, keepdims=True) / max(np.abs(points).max(), 1e-9)
        length = np.linalg.norm(force, axis=1, keepdims=True) + 1e-12
        points = points + force / length * np.minimum(length, 0.25 * (1 - step / steps) ** 1.5)
    centred: Points = points - points.mean(axis=0)
    return centred
