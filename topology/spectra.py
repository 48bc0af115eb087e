"""How fast peers agree, from the eigenvalues of the gossip matrix W or the Laplacian Λ, and how connected a graph is.

In each step, ‖x(t) − x̄‖ shrinks by λ = ‖W − J‖₂, where J = 11ᵀ/n. This is the second largest eigenvalue modulus of W.
For pairwise exchanges at random times, the rate is the smallest positive eigenvalue of
Λ = Σ_e λ_e (e_i − e_j)(e_i − e_j)ᵀ. I − W is a Laplacian too, so both need the eigenvalues of a Laplacian on vectors of
mean zero.

Up to `DENSE_UP_TO` nodes, and for any dense [n, n] argument, all eigenvalues are computed in O(n³), exact to rounding.
For larger graphs, the Lanczos method finds the two extremes from products with the E edges. Its relative error is 1e-6
in 1 − λ₂, in the algebraic connectivity and in the largest eigenvalue.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from topology.errors import GraphError, UnsolvedError
from topology.graph import Graph, Node, metropolis

# Sparse gossip matrices: W has W 1 = 1 and entries only on a graph's edges, so x ← W x is one step of averaging.
#
# Shapes: n nodes, E edges, A = 2 E arcs, D columns. `spectra` computes how fast a matrix mixes.

Matrix = npt.NDArray[np.float64]
Vector = npt.NDArray[np.float64]
Indices = npt.NDArray[np.int64]


def edge_indices(graph: Graph[Node]) -> Indices:
    """Return the edges as indices (i, j) into `graph.nodes`, i < j: int64 [E, 2], in the order of `graph.edges`."""
    index = {node: i for i, node in enumerate(graph.nodes)}
    return np.array([(index[a], index[b]) for a, b in graph.edges], dtype=np.int64).reshape(-1, 2)


def degrees(graph: Graph[Node]) -> Vector:
    """Return the degrees, float64 [n], in the order of `graph.nodes`."""
    return np.array([graph.degree(node) for node in graph.nodes], dtype=np.float64)


def sums_at_nodes(edges: Indices, along: Vector, n: int) -> Vector:
    """Return each node's sum, [n], of the numbers `along` [E] its `edges` [E, 2]."""
    return np.bincount(edges.ravel(), np.repeat(along, 2), n).astype(np.float64, copy=False)


@dataclass(frozen=True, eq=False)
class EdgeMatrix[Node: int | str]:
    """A real n × n matrix that is zero except on the diagonal and on a graph's edges. Memory O(n + E).

        M[i, j] = upper[e],  M[j, i] = lower[e]  for edge e = (i, j), i < j;   M[i, i] = diagonal[i]

    `edges` is int64 [E, 2] and indexes `nodes`. `upper` and `lower` are float64 [E], and the same array if M is
    symmetric. `diagonal` is float64 [n]. `M @ x` takes x [n] or [n, D], and costs O((n + E)·D).
    """

    nodes: tuple[Node, ...]
    edges: Indices
    upper: Vector
    lower: Vector
    diagonal: Vector

    def __len__(self) -> int:
        return len(self.nodes)

    @property
    def is_symmetric(self) -> bool:
        """Whether M = Mᵀ, to 1e-12."""
        return bool(np.allclose(self.upper, self.lower, rtol=0, atol=1e-12))

    def dense(self) -> Matrix:
        """Return the dense matrix, [n, n]."""
        matrix = np.diag(self.diagonal)
        i, j = self.edges.T
        matrix[i, j] = self.upper
        matrix[j, i] = self.lower
        return matrix

    def __matmul__(self, x: Matrix) -> Matrix:
        columns = x.reshape(len(self), -1)
        product = self.diagonal[:, None] * columns
        if len(self.edges):
            rows, starts, sources, values = self._by_row
            product[rows] += np.add.reduceat(values[:, None] * columns[sources], starts, axis=0)
        return product.reshape(x.shape)

    @cached_property
    def _by_row(self) -> tuple[Indices, Indices, Indices, Vector]:
        """The off-diagonal entries, sorted by row: non-empty rows, their start offsets, columns [A], values [A]."""
        i, j = self.edges.T
        targets = np.concatenate([i, j])
        order = np.argsort(targets, kind="stable")
        rows, starts = np.unique(targets[order], return_index=True)
        sources = np.concatenate([j, i])[order]
        return rows, starts.astype(np.int64), sources, np.concatenate([self.upper, self.lower])[order]


def symmetric_weights(graph: Graph[Node], weights: Vector) -> EdgeMatrix[Node]:
    """Return the symmetric W with w_e on the edges, [E] in the order of `graph.edges`, and w_ii = 1 − Σ_j w_ij."""
    ends = edge_indices(graph)
    return EdgeMatrix(graph.nodes, ends, weights, weights, 1.0 - sums_at_nodes(ends, weights, len(graph)))


def metropolis_weights(graph: Graph[Node]) -> EdgeMatrix[Node]:
    """Return W with Metropolis weights: w_ij = 1 / (1 + max(d_i, d_j)) (see `graph.metropolis`).

    W is symmetric and doubly stochastic with w_ii > 0, so it mixes on every connected graph. An isolated node has
    w_ii = 1.
    """
    ends, degree = edge_indices(graph), degrees(graph)
    return symmetric_weights(graph, metropolis(degree[ends[:, 0]], degree[ends[:, 1]]))


DENSE_UP_TO = 300  # nodes; both methods take hundredths of a second there, and above it Lanczos is faster even on rings
FIRST_CHECK = 64
MAX_STEPS = 1 << 16  # a ring of 10,000 nodes takes 2¹³; a graph that needs more is too sparse for gossip
GOLDEN_RATIO = (math.sqrt(5) - 1) / 2

Rates = float | Mapping[tuple[Node, Node], float]
"""Exchanges per unit of time: one rate for all edges, or one for each edge in `Graph.edges`."""


def start_vector(n: int) -> Vector:
    """Return a fixed pseudo-random vector of mean zero and length one, [n], from the fractional parts of k²·φ.

    An eigenvector would be missed only if it were orthogonal to this vector to 16 digits.
    """
    squares = np.arange(1, n + 1, dtype=np.float64) ** 2
    vector: Vector = np.mod(squares * GOLDEN_RATIO, 1.0)
    vector -= vector.mean()
    vector /= np.linalg.norm(vector)
    return vector


def extreme_eigenvalues(product: Callable[[Vector], Vector], n: int, accuracy: float = 1e-7) -> tuple[float, float]:
    """Return the extreme eigenvalues of a symmetric A on vectors of mean zero. `product` is x ↦ A x, and n >= 2.

    A must keep the mean at zero. The Lanczos recursion builds an orthonormal basis in which A is a tridiagonal T_m:

        β_k v_{k+1} = A v_k − α_k v_k − β_{k−1} v_{k−1}

    The extremes of T_m converge to those of A after about √(range of the spectrum / gap at its end) steps. Only three
    vectors are kept. Rounding then destroys orthogonality, which duplicates eigenvalues but never adds a wrong one.
    Each step removes the mean that rounding brings back.

    The number of steps doubles until both extremes move by less than `accuracy` (relative), or by less than 1e-13 of
    the largest magnitude, which is the rounding limit. Doubling squares the error, so it is far below the last move.
    The result is deterministic. Raises `UnsolvedError` after `MAX_STEPS`.
    Source: [Lanczos 1950]; without reorthogonalisation [Paige 1980, Accuracy and effectiveness of the Lanczos algorithm
    for the symmetric eigenproblem]; bisection with Sturm sequences [Barth, Martin & Wilkinson 1967].
    """
    alphas: list[float] = []
    betas: list[float] = []
    vector, before, beta = start_vector(n), np.zeros(n), 0.0
    scale, check, ends = 0.0, FIRST_CHECK, (math.inf, -math.inf)
    while True:
        image = product(vector) - beta * before
        alpha = float(vector @ image)
        alphas.append(alpha)
        image -= alpha * vector
        image -= image.mean()
        beta = float(np.linalg.norm(image))
        scale = max(scale, abs(alpha), beta)
        # The Krylov space is complete, so T_m has exact eigenvalues of A. This happens for stars and for small n.
        whole = beta <= 1e-12 * scale
        if whole or len(alphas) == check:
            last, ends = ends, _ends_of_tridiagonal(alphas, betas)
            magnitude = max(abs(ends[0]), abs(ends[1]))
            moved = max(
                abs(now - then) - max(accuracy * abs(now), 1e-13 * magnitude)
                for now, then in zip(ends, last, strict=True)
            )
            if whole or moved <= 0:
                return ends
            if check >= MAX_STEPS:
                raise UnsolvedError(
                    f"eigenvalues of {n} nodes are not known to {accuracy} after {check} steps: the graph is too thin"
                )
            check *= 2
        betas.append(beta)
        before, vector = vector, image / beta


def _ends_of_tridiagonal(alphas: list[float], betas: list[float]) -> tuple[float, float]:
    """Return the smallest and the largest eigenvalue of the symmetric matrix with these two diagonals."""
    squares = [beta * beta for beta in betas]
    smallest = _smallest_of_tridiagonal(alphas, squares)
    return smallest, -_smallest_of_tridiagonal([-alpha for alpha in alphas], squares)


def _smallest_of_tridiagonal(alphas: list[float], squares: list[float]) -> float:
    reach = [math.sqrt(square) for square in [0.0, *squares, 0.0]]
    radii = [a + b for a, b in pairwise(reach)]
    low = min(alpha - radius for alpha, radius in zip(alphas, radii, strict=True))
    high = min(alphas)
    finest = 2e-16 * max(abs(low), abs(high))
    while high - low > finest:
        middle = (low + high) / 2
        if not low < middle < high:
            break
        if _has_eigenvalue_below(middle, alphas, squares):
            high = middle
        else:
            low = middle
    return (low + high) / 2


def _has_eigenvalue_below(x: float, alphas: list[float], squares: list[float]) -> bool:
    """Return whether T − x has a negative pivot, and so a negative eigenvalue (Sylvester's law of inertia)."""
    pivot = alphas[0] - x
    for alpha, square in zip(alphas[1:], squares, strict=True):
        if pivot < 0:
            return True
        pivot = alpha - x - square / (pivot or 1e-300)
    return pivot < 0


def edge_rates(graph: Graph[Node], rates: Rates[Node] = 1.0) -> Vector:
    """Return the rates in the order of `graph.edges`, float64 [E]. Raises `GraphError` for an edge without a rate."""
    if not isinstance(rates, Mapping):
        return np.full(len(graph.edges), float(rates))
    try:
        return np.array([rates[edge] for edge in graph.edges], dtype=np.float64)
    except KeyError as missing:
        raise GraphError(f"edge {missing.args[0]!r} has no rate; edges are (smaller, larger) node") from None


def sparse_laplacian(graph: Graph[Node], rates: Rates[Node] = 1.0) -> EdgeMatrix[Node]:
    """Return Λ = Σ_e λ_e (e_i − e_j)(e_i − e_j)ᵀ as a sparse matrix. O(n + E)."""
    ends, along = edge_indices(graph), edge_rates(graph, rates)
    return EdgeMatrix(graph.nodes, ends, -along, -along, sums_at_nodes(ends, along, len(graph)))


def laplacian(graph: Graph[Node], rates: Rates[Node] = 1.0) -> Matrix:
    """Return `sparse_laplacian` as a dense matrix, float64 [n, n]."""
    return sparse_laplacian(graph, rates).dense()


def laplacian_extremes(graph: Graph[Node], rates: Rates[Node] = 1.0) -> tuple[float, float]:
    """Return the second smallest and the largest eigenvalue of Λ, or (0, 0) for one node."""
    along = edge_rates(graph, rates)
    if not (along >= 0).all() or not np.isfinite(along).all():
        raise GraphError("rates of edges must be finite and not negative")
    smallest, largest = _ends(edge_indices(graph), along, len(graph))
    return max(smallest, 0.0) if _joins_all(graph, along) else 0.0, largest


def algebraic_connectivity(graph: Graph[Node], rates: Rates[Node] = 1.0) -> float:
    """Return the second smallest eigenvalue of Λ. It is 0 exactly for a disconnected graph or a single node.

    It equals 1/χ₁: 2 − 2 cos(2π/n) for a ring, n for a complete graph, and at most the least degree for any other.
    Source: [Fiedler 1973, Algebraic connectivity of graphs].
    """
    return laplacian_extremes(graph, rates)[0]


def chi(graph: Graph[Node], rates: Rates[Node] = 1.0) -> tuple[float, float]:
    """Return (χ₁, χ₂) of a connected graph with these `rates`: how slowly it mixes, globally and between neighbours.

        χ₁ = 1 / λ₂(Λ),   χ₂ = ½ max_{(i,j) ∈ E} (e_i − e_j)ᵀ Λ⁺ (e_i − e_j)

    χ₂ ≤ χ₁, with equality on the complete graph. Multiplying the rates by c divides both by c. χ₂ is half the largest
    effective resistance between neighbours, including those whose edge has rate 0. Cost O(n³).
    Raises `GraphError` for one node, a negative rate, or if the edges with positive rates do not connect the graph.
    Source: [Nabli & Oyallon 2023, DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization].
    """
    along = edge_rates(graph, rates)
    usable = len(graph) > 1 and bool(((along >= 0) & np.isfinite(along)).all()) and _joins_all(graph, along)
    if not usable:
        raise GraphError(f"χ₁ and χ₂ need a connected graph of two nodes or more and positive rates; got {graph!r}")
    n, matrix = len(graph), laplacian(graph, rates)
    # On differences (Λ + cJ)⁻¹ is Λ⁺ for every c > 0; the mean rate keeps the matrix well conditioned.
    inverse = np.linalg.inv(matrix + np.trace(matrix) / n**2)
    i, j = edge_indices(graph).T
    resistance = inverse[i, i] + inverse[j, j] - 2 * inverse[i, j]
    return 1.0 / algebraic_connectivity(graph, rates), float(resistance.max() / 2)


def least_rate(graph: Graph[Node]) -> float:
    """Return the rate per edge that DADAO needs if all edges have the same one, so that 2 χ₁ χ₂ = 1.

    This is √(2 χ₁ χ₂) at rate 1. Times the number of edges, it is the total λ_mix. DADAO diverges below this rate and
    gains nothing above it. `optimal_rates` finds the least total if edges may differ.
    """
    chi1, chi2 = chi(graph)
    return math.sqrt(2 * chi1 * chi2)


def second_eigenvalue(weights: Matrix | EdgeMatrix[Any]) -> float:
    """Return λ = ‖W − J‖₂ = max(λ₂, |λₙ|), the factor by which one step of W shrinks disagreement.

    It is 0 for a complete graph or n = 1, 1 for a disconnected graph, and above 1 if W diverges.
    Raises `GraphError` unless W is symmetric and its rows sum to 1.
    """
    smallest, largest = disagreement_extremes(weights)
    return max(abs(smallest), abs(largest))


def spectral_gap(weights: Matrix | EdgeMatrix[Any]) -> float:
    """Return 1 − λ (see `second_eigenvalue`)."""
    return 1.0 - second_eigenvalue(weights)


def disagreement_extremes(weights: Matrix | EdgeMatrix[Any]) -> tuple[float, float]:
    """Return the smallest and the largest eigenvalue of W on vectors of mean zero; (0, 0) for n = 1.

    Raises `GraphError` unless W is symmetric and its rows sum to 1.
    """
    if not _is_symmetric(weights):
        raise GraphError("the second eigenvalue is defined here for symmetric matrices only")
    if not np.allclose(weights @ np.ones(len(weights)), 1.0, rtol=0, atol=1e-9):
        raise GraphError("a gossip matrix has rows that sum to 1")
    if isinstance(weights, EdgeMatrix):
        if len(weights) < 2:
            return 0.0, 0.0
        slowest, fastest = _ends(weights.edges, weights.upper, len(weights))
        return 1.0 - fastest, 1.0 - slowest
    values = np.linalg.eigvalsh(_on_disagreement(np.asarray(weights, dtype=np.float64)))
    return (float(values[0]), float(values[-1])) if len(values) else (0.0, 0.0)


def _is_symmetric(weights: Matrix | EdgeMatrix[Any]) -> bool:
    if isinstance(weights, EdgeMatrix):
        return weights.is_symmetric
    return np.allclose(weights, weights.T, rtol=0, atol=1e-12)


def _ends(edges: Indices, along: Vector, n: int) -> tuple[float, float]:
    """Return both ends of the spectrum of a Laplacian on vectors of mean zero; (0, 0) for n = 1."""
    i, j = edges.T
    if n < 2:
        return 0.0, 0.0
    if n <= DENSE_UP_TO:
        matrix = np.zeros((n, n))
        matrix[i, j] = matrix[j, i] = -along
        np.fill_diagonal(matrix, -matrix.sum(axis=1))
        values = np.linalg.eigvalsh(_on_disagreement(matrix))
        return float(values[0]), float(values[-1])

    def product(x: Vector) -> Vector:
        # Subtracting first keeps the digits of small eigenvalues that I - W would lose.
        flow = along * (x[i] - x[j])
        return (np.bincount(i, flow, n) - np.bincount(j, flow, n)).astype(np.float64, copy=False)

    return extreme_eigenvalues(product, n)


def _on_disagreement(matrix: Matrix) -> Matrix:
    """Restrict a symmetric matrix [n, n] with the eigenvector 1 to the vectors of mean zero, [n−1, n−1].

    A Householder reflection swaps 1/√n with the first axis, so the other axes are a basis of those vectors.
    """
    n = len(matrix)
    normal: Vector = np.full(n, 1 / math.sqrt(n))
    normal[0] += 1.0
    normal /= np.linalg.norm(normal)
    half = matrix - 2 * np.outer(matrix @ normal, normal)
    reflected: Matrix = half - 2 * np.outer(normal, normal @ half)
    return reflected[1:, 1:]


def _joins_all(graph: Graph[Node], along: Vector) -> bool:
    """Return whether the edges with positive rates connect all nodes."""
    if (along > 0).all():
        return graph.is_connected()
    used = (edge for edge, rate in zip(graph.edges, along, strict=True) if rate > 0)
    return Graph.from_edges(graph.nodes, used).is_connected()


class Connectivity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How connected a graph is, for example after a disaster. All values are 0 for the empty graph."""

    num_nodes: int
    num_edges: int
    num_components: int  # an isolated node counts as one
    largest_component: int  # in nodes
    num_isolated: int
    algebraic_connectivity: float | None = None  # 0 unless the graph is connected; None if it was not requested


def connectivity(graph: Graph[Node], *, algebraic: bool = False) -> Connectivity:
    """Measure the connectivity of `graph` in O(n + E): 0.02 s for 10,000 nodes and 20,000 edges.

    `algebraic` adds the algebraic connectivity, which costs far more.
    """
    sizes = [len(component) for component in graph.components()]
    value = None
    if algebraic:
        value = algebraic_connectivity(graph) if len(sizes) == 1 else 0.0
    return Connectivity(
        num_nodes=len(graph),
        num_edges=sum(map(graph.degree, graph.nodes)) // 2,
        num_components=len(sizes),
        largest_component=max(sizes, default=0),
        num_isolated=sizes.count(1),
        algebraic_connectivity=value,
    )
