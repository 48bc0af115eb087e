"""What exchanges in pairs go by of the graph follows the graph of live members."""

from collections.abc import Callable
from typing import Any, cast

import pytest
import trio

from aggregation.algorithms.dadao import Dadao
from aggregation.algorithms.pairwise import SPARE, fit_to_graph
from peer.config.swarm_file import MethodSettings
from peer.core.messages import PeerId
from peer.core.rounds.partners import EdgeClocks
from peer.core.step_throttle import StepThrottle
from peer.core.timers import UnitTime
from peer.learning.protocols import pairs
from peer.learning.protocols.events import TrainerChanges
from peer.learning.protocols.pairs import GraphFit
from peer.node.node import Node
from peer.status.notices import Notices
from topology.families import registry as families
from topology.graph import Graph
from topology.registry import ComponentSpec
from topology.spectra import chi, least_rate

ACID, DADAO = ComponentSpec("acid"), ComponentSpec("dadao", {"mu": 0.1, "smoothness": 1.0})


def graph_of(count: int, family: str = "ring") -> Graph[PeerId]:
    return families.build(family, {}).build([PeerId(f"p{place:02}") for place in range(count)], 1)


class Place:
    """As much of a node as has a graph."""

    def __init__(self) -> None:
        self.graph: Graph[PeerId] = Graph({})
        self.notices = Notices()
        self.view_changed = trio.Event()

    def see(self, graph: Graph[PeerId]) -> None:
        self.graph = graph
        self.view_changed.set()
        self.view_changed = trio.Event()

    async def offload[T](self, work: Callable[..., T], *args: object) -> T:
        await trio.lowlevel.checkpoint()
        return work(*args)

    def flush(self) -> None:
        """Nothing waits for it."""


class Told:
    """Writes down what the trainer is told."""

    def __init__(self) -> None:
        self.algorithms: list[ComponentSpec] = []

    async def set_algorithm(self, algorithm: ComponentSpec) -> None:
        await trio.lowlevel.checkpoint()
        self.algorithms.append(algorithm)


async def told_of(
    algorithm: ComponentSpec, *graphs: Graph[PeerId], is_optimal: bool = False
) -> tuple[EdgeClocks, list[ComponentSpec]]:
    place, told = Place(), Told()
    meetings = EdgeClocks(PeerId("p00"), rate=1.0, seed=1, time=UnitTime(0.0, 1.0))
    pace = StepThrottle(PeerId("p00"), seed=1, time=meetings.time, is_needed=False)
    fit = GraphFit(
        cast(Node, place), meetings, pace, MethodSettings(algorithm=algorithm), rate=1.0, has_optimal_rates=is_optimal
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fit.run, cast(TrainerChanges, told))
        for graph in graphs:
            place.see(graph)
            await trio.sleep(10.0)
        nursery.cancel_scope.cancel()
    return meetings, told.algorithms


async def test_momentum_is_fitted_anew_when_a_member_comes_or_goes(autojump_clock: Any) -> None:
    graphs = [graph_of(8), graph_of(7), graph_of(16)]
    _, algorithms = await told_of(ACID, *graphs)
    assert [(one.params["chi1"], one.params["chi2"]) for one in algorithms] == [
        pytest.approx(chi(graph, 0.5)) for graph in graphs
    ]


async def test_a_graph_in_parts_is_waited_out(autojump_clock: Any) -> None:
    parts = Graph.from_edges(
        [PeerId(name) for name in "abcd"], [(PeerId("a"), PeerId("b")), (PeerId("c"), PeerId("d"))]
    )
    _, algorithms = await told_of(ACID, parts, graph_of(8))
    assert len(algorithms) == 1


async def test_edges_have_optimal_rates_as_long_as_those_can_be_found(
    autojump_clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pairs, "MAX_OPTIMAL", 8)
    lollipop = Graph.from_edges(
        [PeerId(f"p{place:02}") for place in range(6)],
        [
            (PeerId(f"p{one:02}"), PeerId(f"p{other:02}"))
            for one, other in [(0, 1), (0, 2), (1, 2), (2, 3), (3, 4), (4, 5)]
        ],
    )
    optimal, _ = await told_of(ComponentSpec("ad-psgd"), lollipop, is_optimal=True)
    many, _ = await told_of(ComponentSpec("ad-psgd"), graph_of(9), is_optimal=True)
    alike = 1.0 * 6 / 2 / 6
    assert {clock.rate for clock in optimal._clocks.values()} != {alike}
    assert {clock.rate for clock in many._clocks.values()} == {0.5}


@pytest.mark.parametrize("family", ["ring", "star", "complete"])
@pytest.mark.parametrize("rate", [0.01, 50.0])
def test_dadao_gets_the_meetings_that_it_needs_and_the_chi_that_is_right_for_them(family: str, rate: float) -> None:
    """2 χ₁ χ₂ ≤ 1 at the rates of the edges, with χ₁ as the authors have it: at the least rates that do."""
    graph = graph_of(12, family)
    fit = fit_to_graph(DADAO, Dadao.traits, graph, rate, is_optimal=False)
    chi1, chi2 = chi(graph, fit.rates)
    assert 2 * chi1 * chi2 <= 1 / SPARE**2 + 1e-9
    assert sum(fit.rates.values()) == pytest.approx(max(rate * 12 / 2, SPARE * least_rate(graph) * len(graph.edges)))
    assert fit.algorithm.params["chi1"] == pytest.approx(chi(graph, least_rate(graph))[0])
    assert fit.algorithm.params["mu"] == 0.1
    degree = graph.degree(graph.nodes[0])
    assert fit.least_of(graph.nodes[0]) == pytest.approx(degree * least_rate(graph))
