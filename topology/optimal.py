"""The best rates for the edges of a graph, found by semidefinite programs.

DADAO's optimal rates make it converge with the fewest exchanges in total:

    minimise Σ_e λ_e   such that   2 χ₁ χ₂ <= 1

χ₁ and χ₂ belong to Λ = Σ_e λ_e (e_i − e_j)(e_i − e_j)ᵀ, as in `spectra.chi`. Both are convex in λ, but their product is
not. For a fixed c₁ and c₂ = ½ / c₁, the set of all λ with χ₁ <= c₁ and χ₂ <= c₂ is convex. With μ = c₁ λ and M = c₁ Λ,
this gives the semidefinite program

    F(r) = minimise Σ_e μ_e   such that   M ⪰ I − J,   bₑᵀ M⁺ bₑ <= 2 r for each edge e,   r = c₂ / c₁ = 1 / (2 c₁²)

The total is T(r) = F(r) / c₁ = √(2 r) F(r). One matrix Y ⪰ (M + J)⁻¹ bounds all resistances at once, by the block
[[M + J, I], [I, Y]] ⪰ 0 and bₑᵀ Y bₑ <= 2 r.

The best r is in a known interval. Foster's theorem, Σ_e λ_e Rₑ = n − 1, gives F(r) >= (n−1) / (2 r). And F(r) >= F(1),
because χ₂ <= χ₁. So any r that matches the total T₁ of equal rates has ½ ((n−1) / T₁)² <= r <= ½ (T₁ / F(1))².
T may have several local minima, so a grid search comes first and a golden-section search refines it. Each candidate is
then scaled to 2 χ₁ χ₂ = 1 by its actual eigenvalues, and the one with the least total is returned.

This pays off on graphs with bridges and bottlenecks. It needs the optional packages cvxpy and Clarabel. Clarabel's
memory grows with n⁴ and its time with up to n⁶, so it is practical only for dozens of nodes.
Source: the condition, [Nabli & Oyallon 2023, DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization];
the program is ours.
"""

import importlib
import math
import warnings
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING, cast

import numpy as np

from topology.errors import MissingSolverError, UnsolvedError
from topology.graph import Graph, Node
from topology.spectra import Matrix, Vector, chi, edge_indices, least_rate

if TYPE_CHECKING:
    import cvxpy


TOLERANCE = 1e-7
"""Clarabel's limit for the absolute and relative duality gap, and for constraint violations. It fails to reach 1e-8 on
graphs with many equal eigenvalues, such as a torus. At 1e-7 it was accurate to 3e-8 in all cases that we know."""
GRID = 5  # points of the grid search over log r
PRECISION = 1e-2  # final width of the interval of log r; the total is flat there, so its error is about the square


def import_cvxpy() -> ModuleType:
    """Return the module cvxpy. Raises `MissingSolverError` when it, or Clarabel, is not installed."""
    try:
        import cvxpy

        importlib.import_module("clarabel")  # which cvxpy calls by name
    except ImportError:
        raise MissingSolverError("optimal rates need a solver of convex programs: pip install cvxpy clarabel") from None
    return cvxpy


def solve(problem: cvxpy.Problem, what: str) -> None:
    """Solve `problem` to `TOLERANCE`, in place. Otherwise raise `UnsolvedError`, naming `what`.

    Clarabel's "almost solved" (gap 5e-5, constraints 1e-4) is enough, because the rates are then measured and scaled.
    """
    cp = import_cvxpy()
    limits = {"tol_gap_abs": TOLERANCE, "tol_gap_rel": TOLERANCE, "tol_feas": TOLERANCE}
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="Solution may be inaccurate")  # the status is checked below
            problem.solve(solver=cp.CLARABEL, **limits)  # type: ignore[no-untyped-call]  # cvxpy is typed in part
    except cp.error.SolverError as error:
        raise UnsolvedError(f"{what}: the solver gave up: {error}") from error
    if problem.status not in (cp.OPTIMAL, cp.OPTIMAL_INACCURATE):
        raise UnsolvedError(f"{what}: the solver ended as {problem.status}, not optimal to {TOLERANCE}")


def laplacian_of(rates: cvxpy.Variable, graph: Graph[Node]) -> cvxpy.Expression:
    """Return Λ = Σ_e rates_e (e_i − e_j)(e_i − e_j)ᵀ, [n, n], linear in `rates`, [E]."""
    cp = import_cvxpy()
    sparse = importlib.import_module("scipy.sparse")  # cvxpy brings it
    n, (i, j) = len(graph), edge_indices(graph).T
    entries = np.concatenate([i * n + i, j * n + j, i * n + j, j * n + i])
    signs = np.repeat([1.0, -1.0], 2 * len(i))
    stacked = sparse.csr_array((signs, (entries, np.tile(np.arange(len(i)), 4))), shape=(n * n, len(i)))
    return cast("cvxpy.Expression", cp.reshape(stacked @ rates, (n, n), order="C"))


def centring(n: int) -> Matrix:
    """Return I − J, [n, n], J = 11ᵀ/n."""
    return np.eye(n) - 1.0 / n


def optimal_rates(graph: Graph[Node]) -> dict[tuple[Node, Node], float]:
    """Return the rate of each edge in `Graph.edges`, in exchanges per unit of time: the least total with 2 χ₁ χ₂ = 1.

    The total is accurate to about 1e-5, and never above that of equal rates (`least_rate`). The solution may not be
    unique. A rate near 0 means that the edge is not needed.
    Raises `GraphError` for a disconnected graph or a single node, `MissingSolverError` without the extra `optimal`, and
    `UnsolvedError` if the solver fails.
    Cost: 10 to 20 semidefinite programs with a block of 2n rows. That is 0.5 s for n = 8, 5 s for 16, and 30 s for 24.
    """
    equal = np.full(len(graph.edges), least_rate(graph))
    best = min([equal, *_candidates(graph, float(equal.sum()))], key=lambda rates: float(rates.sum()))
    return dict(zip(graph.edges, best.tolist(), strict=True))


def _candidates(graph: Graph[Node], equal: float) -> list[Vector]:
    """Return the rates, [E], for each r that the grid search and the golden-section search try."""
    program, n = _program(graph), len(graph)
    tried: list[Vector] = []

    def total(log_r: float) -> float:
        mu = program(math.exp(log_r))
        tried.append(_tight(graph, mu))
        # Search by T. The total of the scaled rates is flat where χ₁ has slack, and would hide the descent.
        return math.sqrt(2 * math.exp(log_r)) * float(mu.sum())

    least = float(program(1.0).sum())
    low, high = math.log(((n - 1) / equal) ** 2 / 2), math.log(min(1.0, (equal / least) ** 2 / 2))
    if high - low <= PRECISION:
        total((low + high) / 2)
        return tried
    grid = np.linspace(low, high, GRID)
    place = int(np.argmin([total(log_r) for log_r in grid]))
    _golden_section(total, float(grid[max(place - 1, 0)]), float(grid[min(place + 1, GRID - 1)]))
    return tried


def _golden_section(value: Callable[[float], float], low: float, high: float) -> None:
    """Call `value` at points that close in on its minimum in [low, high], down to `PRECISION`."""
    share = (math.sqrt(5) - 1) / 2
    left, right = high - share * (high - low), low + share * (high - low)
    at_left, at_right = value(left), value(right)
    while high - low > PRECISION:
        if at_left < at_right:
            high, right, at_right = right, left, at_left
            left = high - share * (high - low)
            at_left = value(left)
        else:
            low, left, at_left = left, right, at_right
            right = low + share * (high - low)
            at_right = value(right)


def _program(graph: Graph[Node]) -> Callable[[float], Vector]:
    """Return r ↦ the μ, [E], that attains F(r)."""
    cp = import_cvxpy()
    n, (i, j) = len(graph), edge_indices(graph).T
    mu, bound, ratio = cp.Variable(len(graph.edges), nonneg=True), cp.Variable((n, n), symmetric=True), cp.Parameter()
    mixed = laplacian_of(mu, graph)
    resistances = bound[i, i] + bound[j, j] - 2 * bound[i, j]
    identity = np.eye(n)
    constraints = [
        mixed - centring(n) >> 0,
        cp.bmat([[mixed + identity - centring(n), identity], [identity, bound]]) >> 0,
        resistances <= 2 * ratio,
        cp.sum(bound) <= 2 * n,  # bounds Y along 1, which no resistance depends on; (M + J)⁻¹ sums to n
    ]
    problem = cp.Problem(cp.Minimize(cp.sum(mu)), constraints)

    def solved(r: float) -> Vector:
        ratio.value = r
        solve(problem, f"rates of edges on {graph!r}")
        return np.maximum(np.asarray(mu.value, dtype=np.float64), 0.0)

    return solved


def _tight(graph: Graph[Node], rates: Vector) -> Vector:
    """Scale the rates so that 2 χ₁ χ₂ = 1."""
    chi1, chi2 = chi(graph, dict(zip(graph.edges, rates.tolist(), strict=True)))
    return rates * math.sqrt(2 * chi1 * chi2)
