"""The clocks of pairwise meetings."""

import pytest

from peer.core.messages import PeerId
from peer.core.rounds.partners import EdgeClocks
from peer.core.timers import UnitTime
from topology.families import registry as families
from topology.graph import Graph

# Who proposes an exchange to whom, and when; and the time by which that goes.

PEERS = [PeerId(f"p{i}") for i in range(6)]


def ring(count: int = 6) -> Graph[PeerId]:
    return families.build("ring", {}).build(PEERS[:count], 1)


def meetings(peer: PeerId, rate: float = 2.0) -> EdgeClocks:
    return EdgeClocks(peer, rate=rate, seed=1, time=UnitTime(100.0, 5.0))


def played(one: EdgeClocks, until: float) -> list[tuple[float, PeerId]]:
    """Return all meetings until then, as a shell finds them by its timer."""
    found = []
    while (due := one.get_timer()) is not None and due <= until:
        found += [(due, peer) for peer in one.due(due)]
    return found


def test_each_edge_has_one_end_that_proposes_at_the_rate_asked_for() -> None:
    graph, num_meetings = ring(), 0
    for peer in PEERS:
        one = meetings(peer)
        one.set_graph(graph, 100.0)
        found = played(one, 100.0 + 5.0 * 200)
        assert {other for _, other in found} == {other for other in graph.neighbours(peer) if other > peer}
        num_meetings += len(found)
    assert num_meetings == pytest.approx(2.0 * 6 / 2 * 200, rel=0.1)


def test_a_view_that_changes_nothing_changes_no_meeting() -> None:
    still, told = meetings(PEERS[0]), meetings(PEERS[0])
    for one in (still, told):
        one.set_graph(ring(), 100.0)
    before = played(told, 150.0)
    told.set_graph(ring(), 150.0)
    assert before + played(told, 300.0) == played(still, 300.0)


def test_who_is_no_neighbour_any_more_is_not_met() -> None:
    one = meetings(PEERS[0])
    one.set_graph(ring(), 100.0)
    one.set_graph(ring(3), 200.0)
    assert {peer for _, peer in played(one, 1000.0)} == {PEERS[1], PEERS[2]}
    one.set_graph(Graph({}), 1000.0)
    assert one.get_timer() is None


def test_edges_keep_the_rates_that_are_set_as_long_as_the_graph_is_the_same() -> None:
    one, graph = meetings(PEERS[0]), ring(3)
    one.set_graph(graph, 100.0)
    one.set_rates({edge: 3.0 if edge == (PEERS[0], PEERS[1]) else 1e-9 for edge in graph.edges}, 100.0)
    one.set_graph(ring(3), 100.0)
    found = played(one, 1100.0)
    assert {peer for _, peer in found} == {PEERS[1]}
    assert len(found) == pytest.approx(3.0 * 200, rel=0.1)
    one.set_graph(ring(), 1100.0)
    assert {peer for _, peer in played(one, 2100.0)} == set(ring().neighbours(PEERS[0]))


def test_time_that_has_passed_stays_when_its_unit_changes() -> None:
    time = UnitTime(100.0, 5.0)
    assert time.at(90.0) == 0.0
    assert time.at(110.0) == 2.0
    time.measured(1.0, 110.0)
    assert time.unit_s == 3.0
    assert time.at(110.0) == 2.0
    assert time.at(116.0) == 4.0
    assert time.when(4.0) == 116.0
