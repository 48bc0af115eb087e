"""Poisson clocks: the laws of their counts and gaps, and that all peers agree on them."""

import itertools
import math
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topology.clocks import PoissonClock
from topology.families import registry
from topology.families.base import scatter
from topology.mobility import RandomWaypoint

rates = st.floats(1e-3, 1e3)
seeds = st.integers(-(2**63), 2**63)
owners = st.text(max_size=4) | st.tuples(st.text(max_size=4), st.text(max_size=4))


def distance_from_exponential(gaps, rate):
    """Return the Kolmogorov–Smirnov statistic."""
    found = np.sort(gaps)
    expected = 1 - np.exp(-rate * found)
    steps = np.arange(len(found) + 1) / len(found)
    return max(np.abs(expected - steps[1:]).max(), np.abs(expected - steps[:-1]).max())


# One clock


@settings(max_examples=40, deadline=None)
@given(rate=rates, seed=seeds, owner=owners, asked=st.lists(st.integers(0, 60), max_size=8))
def test_an_event_is_where_it_is_in_whatever_order_one_asks(rate, seed, owner, asked):
    plain, jumping = (PoissonClock(rate, seed, owner, "train") for _ in range(2))
    times = [plain.event(k) for k in range(61)]
    assert [jumping.event(k) for k in asked] == [times[k] for k in asked]
    assert times == sorted(times)
    assert times[0] >= 0


@settings(max_examples=40, deadline=None)
@given(rate=rates, seed=seeds, now=st.floats(-1, 50))
def test_after_and_count(rate, seed, now):
    clock = PoissonClock(rate, seed, "a", "train")
    now /= rate
    number = clock.count(now)
    assert clock.after(now) == clock.event(number) > now
    assert number == 0 or clock.event(number - 1) <= now
    assert clock.count(clock.event(number)) > number


@pytest.mark.parametrize("rate", [0.25, 3.0])
def test_counts_have_the_mean_and_the_variance_of_poisson(rate):
    """800 clocks for 10 units of mean time each: standard errors are 0.11 and 0.5."""
    counts = np.array([PoissonClock(rate, 7, i, "test").count(10 / rate) for i in range(800)])
    assert counts.mean() == pytest.approx(10, abs=0.35)
    assert counts.var() == pytest.approx(10, abs=1.6)


def test_counts_of_disjoint_times_are_not_related():
    clocks = [PoissonClock(1.0, 1, i, "test") for i in range(800)]
    counts = np.array([[clock.count(5), clock.count(10) - clock.count(5)] for clock in clocks])
    assert abs(np.corrcoef(counts.T)[0, 1]) < 0.12


def test_gaps_are_exponential():
    clock = PoissonClock(2.0, 3, "a", "test")
    times = [0.0, *(clock.event(k) for k in range(3000))]
    assert distance_from_exponential([b - a for a, b in pairwise(times)], 2.0) < 1.63 / math.sqrt(3000)  # 1 %


def test_seed_owner_and_purpose_make_a_clock_of_its_own():
    clocks = [
        PoissonClock(1.0, seed, owner, purpose)
        for seed in (0, 1)
        for owner in ("a", "b", "ab", ("a", "b"), ("a", "a"))
        for purpose in ("train", "mix")
    ]
    assert len({clock.event(3) for clock in clocks}) == len(clocks)
    assert PoissonClock(1.0, 0, 1, "x").event(0) != PoissonClock(1.0, 0, "1", "x").event(0)


def test_both_ends_of_an_edge_agree():
    one, other = PoissonClock(1.0, 5, ("b", "a"), "pair"), PoissonClock(1.0, 5, ("a", "b"), "pair")
    assert [one.event(k) for k in range(9)] == [other.event(k) for k in range(9)]


def test_times_are_frozen():
    """A change here moves all events of running swarms and of recorded simulations."""
    clock = PoissonClock(1.0, 1, "peer", "train")
    assert [clock.event(k) for k in range(3)] == pytest.approx(FROZEN, rel=1e-12)


@settings(max_examples=40, deadline=None)
@given(rate=rates, factor=st.floats(0.01, 100), seed=seeds, owner=owners)
def test_at_another_rate_it_is_the_same_clock(rate, factor, seed, owner):
    clock = PoissonClock(rate, seed, owner, "train")
    scaled = PoissonClock(rate * factor, seed, owner, "train")
    assert [scaled.event(k) * factor for k in range(20)] == pytest.approx([clock.event(k) for k in range(20)])


# Bad input


@pytest.mark.parametrize("rate", [0.0, -1.0, math.inf, math.nan])
def test_a_rate_that_is_none_is_refused(rate):
    with pytest.raises(ValueError, match="positive, finite rate"):
        PoissonClock(rate, 0, "a", "test")


def test_times_and_numbers_that_no_event_has_are_refused():
    clock = PoissonClock(1.0, 0, "a", "test")
    for end in (math.inf, math.nan):
        with pytest.raises(ValueError, match="finite time"):
            clock.after(end)
    with pytest.raises(ValueError, match="numbered from 0"):
        clock.event(-1)


FROZEN = [1.346149348081648, 2.2737941677533717, 2.7023140933419953]


def walkers(slowest=0.1, fastest=0.3, pause=2.0, seed=4):
    return RandomWaypoint(RandomWaypoint.Config(slowest, fastest, pause), seed)


def test_movement_begins_where_members_are_scattered():
    assert walkers().positions(range(5), 0.0) == scatter(range(5), 4)


@given(times=st.lists(st.floats(0, 500), min_size=1, max_size=6))
def test_a_place_is_a_function_of_time_whatever_was_asked_before(times):
    asked = walkers()
    found = [asked.position("a", time_s) for time_s in times]
    assert found == [walkers().position("a", time_s) for time_s in times]
    assert found[::-1] == [asked.position("a", time_s) for time_s in reversed(times)]
    assert all(0 <= x < 1 and 0 <= y < 1 for x, y in found)


def test_the_way_is_continuous_straight_and_within_the_speeds():
    moving = walkers()
    legs, time_s = [], 0.0
    while time_s < 300:
        legs.append(moving.leg(1, time_s))
        time_s = legs[-1].ends_s
    assert len(legs) > 20
    for before, after in itertools.pairwise(legs):
        assert (before.end, before.ends_s) == (after.start, after.leaves_s)
    for leg in legs:
        assert leg.ends_s - leg.arrives_s == pytest.approx(2.0)
        assert 0.1 - 1e-9 <= math.dist(leg.start, leg.end) / (leg.arrives_s - leg.leaves_s) <= 0.3 + 1e-9
        halfway = moving.position(1, (leg.leaves_s + leg.arrives_s) / 2)
        assert halfway == pytest.approx([(a + b) / 2 for a, b in zip(leg.start, leg.end, strict=True)])
        assert moving.position(1, leg.leaves_s) == pytest.approx(leg.start)
        assert moving.position(1, leg.arrives_s) == leg.end == moving.position(1, leg.arrives_s + 1.999)
    speeds = [math.dist(leg.start, leg.end) / (leg.arrives_s - leg.leaves_s) for leg in legs]
    assert max(speeds) - min(speeds) > 0.1


def test_members_move_independently_and_come_to_crowd_the_middle():
    moving = walkers(pause=0.0)
    assert moving.position(1, 50.0) != moving.position(2, 50.0)
    assert moving.position(1, 50.0) != walkers(pause=0.0, seed=5).position(1, 50.0)
    at = np.array(list(moving.positions(range(1500), 60.0).values()))
    middle = (np.abs(at - 0.5) < 0.25).all(axis=1).mean()
    assert middle > 0.33  # 0.25 of them when they are uniform
    lengths = [math.dist(leg.start, leg.end) for leg in (moving.leg(name, 0.0) for name in range(1500))]
    assert np.mean(lengths) == pytest.approx(0.5214, rel=0.05)


def test_a_geometric_graph_follows_those_who_move():
    family = registry.build("geometric", {"radius": 0.3})
    moving = walkers(pause=0.0, seed=4)
    assert family.build_at(moving.positions(range(30), 0.0)) == family.build(range(30), 4)
    graphs = [family.build_at(moving.positions(range(30), time_s)) for time_s in (0.0, 0.2, 20.0)]
    kept = [len(set(graphs[0].edges) & set(graph.edges)) / len(graphs[0].edges) for graph in graphs[1:]]
    assert kept[0] > 0.7 > kept[1]


@pytest.mark.parametrize("time_s", [-1.0, math.nan, math.inf])
def test_times_that_are_none_are_refused(time_s):
    with pytest.raises(ValueError, match="time must be"):
        walkers().position(1, time_s)


def test_speeds_in_the_wrong_order_are_refused():
    with pytest.raises(ValueError, match="slowest_per_s"):
        walkers(slowest=0.4)
