"""The epochs in which a model has lacked a site, and whether they have harmed the run."""

import pytest
from msgspec.structs import replace

from peer.core.marks import mark_of
from peer.core.run.course import MAX_OUTAGES, Course, Outage
from peer.core.run.outages import (
    OutageWatch,
    are_harmful,
    interruptions,
    most_important,
    spans_by_site,
    waits_ahead,
    witnessed,
)
from peer.core.run.stages import PostedLoops
from tests.core.run.test_loops import AHEAD, BEHIND


def watched(absent_by_epoch, ended=None):
    """Return the outages after one round in each epoch. A site must lack for more than two epochs."""
    watch, outages = OutageWatch(), ()
    for epoch, absent in enumerate(absent_by_epoch):
        outages = watch.noted(outages, absent, ended or {}, epoch, 2)
    return outages


def test_an_outage_lasts_from_the_first_missed_round_until_the_return():
    lost = [{}] * 3 + [{1: 0.25}] * 5
    assert watched(lost) == (Outage(1, 0.25, 3),)
    assert watched([*lost, {}]) == (Outage(1, 0.25, 3, 8),)
    assert watched([*lost, {}, {}]) == (Outage(1, 0.25, 3, 8),)
    assert watched([*lost, {}, *[{1: 0.25}] * 4]) == (Outage(1, 0.25, 3, 8), Outage(1, 0.25, 9))


@pytest.mark.parametrize(
    ("ended", "is_interruption"),
    [
        ({"steps": 1000.0}, True),
        ({"steps": 400.0}, False),
        ({"steps": 400.0, "has_ended": False}, True),
        ({"steps": 400.0, "pass_steps": 4, "epoch_steps": 4, "follows_rows": False}, False),
    ],
    ids=["finished alone", "fewer epochs", "still running", "shorter epochs"],
)
def test_the_end_of_a_shorter_loop_is_no_interruption(ended, is_interruption):
    outage = Outage(mark_of("b"), 0.5, 41.0)
    positions = {"a": AHEAD, "b": replace(AHEAD, **{"has_ended": True} | ended)}
    loops = PostedLoops(positions=positions, courses={"a": Course(outages=(outage,))})
    assert interruptions(loops) == [outage] * is_interruption


def test_a_loop_that_follows_the_rows_waits_far_ahead():
    assert waits_ahead(AHEAD, BEHIND)
    assert not waits_ahead(BEHIND, BEHIND)
    assert not waits_ahead(replace(AHEAD, follows=False), BEHIND)
    assert not waits_ahead(replace(AHEAD, follows_rows=False), BEHIND)


def test_a_short_gap_is_no_outage():
    assert watched([{1: 0.25}] * 3 + [{}]) == ()


def test_a_site_whose_loop_has_ended_lacks_too():
    assert watched([{}] * 4, ended={1: 0.25}) == (Outage(1, 0.25, 0),)


def test_a_minority_marks_its_outages():
    assert watched([{1: 0.75}] * 5) == (Outage(1, 0.75, 0, is_of_minority=True),)
    assert watched([{1: 0.75}] * 5 + [{}]) == (Outage(1, 0.75, 0, 5, is_of_minority=True),)
    assert watched([{1: 0.5}] * 5 + [{}]) == (Outage(1, 0.5, 0, 5),)


@pytest.mark.parametrize(
    ("of_b", "counts"),
    [
        (None, False),
        (Outage(mark_of("a"), 1 / 3, 4, 19), False),
        (Outage(mark_of("a"), 1 / 3, 3, 5, is_of_minority=True), True),
        (Outage(mark_of("a"), 1 / 3, 1, 3, is_of_minority=True), False),
        (Outage(mark_of("c"), 2 / 3, 0, 6, is_of_minority=True), False),
    ],
    ids=["b was stopped", "b had most rows on its side", "all were cut off", "at another time", "from another site"],
)
def test_a_minority_is_a_witness_if_the_missing_site_was_in_one_too(of_b, counts):
    of_a = Outage(mark_of("b"), 1 / 3, 4, 19, is_of_minority=True)
    courses = {"a": Course(outages=(of_a,))} | ({"b": Course(outages=(of_b,))} if of_b else {})
    assert witnessed(courses)["a"] == [of_a] * counts


def test_a_lasting_outage_of_a_minority_counts_unless_the_larger_side_names_that_minority():
    of_a = Outage(mark_of("b"), 2 / 3, 4, is_of_minority=True)
    courses = {"a": Course(outages=(of_a,)), "b": Course()}
    assert witnessed(courses)["a"] == [of_a]
    assert witnessed(courses | {"b": Course(outages=(Outage(mark_of("a"), 1 / 3, 4),))})["a"] == []


def test_a_full_post_keeps_the_lasting_and_the_largest_outages():
    lasting = Outage(99, 0.01, 50)
    ended = [Outage(site, 0.1, 0, site + 1) for site in range(MAX_OUTAGES)]
    assert set(most_important([lasting, *reversed(ended)])) == {lasting, *ended[1:]}


def test_reports_are_joined_and_a_tenth_of_the_run_is_ignored():
    outages = [Outage(1, 0.2, 4, 9), Outage(1, 0.2, 2, 6), Outage(1, 0.2, 25), Outage(2, 0.2, 5, 7)]
    assert spans_by_site(outages, 30) == {1: [(2, 9), (25, 30)]}


@pytest.mark.parametrize(
    ("outages", "is_harmed"),
    [
        ([Outage(1, 0.2, 24)], True),
        ([Outage(1, 0.2, 26)], False),
        ([Outage(1, 0.19, 0)], False),
        ([Outage(1, 0.1, 0), Outage(2, 0.1, 0)], True),
        ([Outage(1, 0.1, 0), Outage(1, 0.1, 1)], False),
        ([Outage(1, 0.5, 10, 24)], False),
        ([Outage(1, 0.5, 4, 22)], True),
    ],
)
def test_outages_harm_if_a_fifth_has_missed_most_of_the_run_or_of_its_last_third(outages, is_harmed):
    assert are_harmful(outages, 30) == is_harmed
