"""Gossip matrices and eigenvalues that only tests need."""

from typing import Any

import numpy as np

from topology.graph import Graph, Node
from topology.spectra import (
    EdgeMatrix,
    Matrix,
    degrees,
    disagreement_extremes,
    edge_indices,
    metropolis_weights,
    symmetric_weights,
)


def metropolis_matrix(graph: Graph[Node]) -> tuple[tuple[Node, ...], Matrix]:
    """Return the nodes in their order and `metropolis_weights` as a dense matrix, float64 [n, n]."""
    return graph.nodes, metropolis_weights(graph).dense()


def max_degree_weights(graph: Graph[Node]) -> EdgeMatrix[Node]:
    """Return W with one weight on all edges, w_ij = 1 / (1 + d_max), d_max the largest degree.

    Symmetric and doubly stochastic with w_ii > 0. One hub slows all nodes down: Metropolis weights are at least as
    large on every edge, so that their λ₂ is never larger. The degree of the hub has to be known everywhere.
    Source: [Xiao & Boyd 2004, Fast linear iterations for distributed averaging, §4.1], there with 1 / d_max.
    """
    largest = degrees(graph).max(initial=0.0)
    return symmetric_weights(graph, np.full(len(graph.edges), 1.0 / (1.0 + largest)))


def uniform_weights(graph: Graph[Node]) -> EdgeMatrix[Node]:
    """Return W with which each node takes the plain mean of itself and its neighbours: w_ij = 1 / (1 + d_i).

    Row-stochastic, and symmetric only where all degrees are equal: on other graphs consensus is reached at the mean
    weighted by π_i = (1 + d_i) / Σ_j (1 + d_j), not at the mean.
    """
    ends, shares = edge_indices(graph), 1.0 / (1.0 + degrees(graph))
    return EdgeMatrix(graph.nodes, ends, shares[ends[:, 0]], shares[ends[:, 1]], shares)


def smallest_eigenvalue(weights: Matrix | EdgeMatrix[Any]) -> float:
    """Return λ_min of a symmetric gossip matrix: D² needs λ_min > −1/3, and (I + W)/2 always has λ_min >= 0."""
    return min(disagreement_extremes(weights)[0], 1.0) if len(weights) > 1 else 1.0
