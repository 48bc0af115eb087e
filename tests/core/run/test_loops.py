"""Which calls the swarm backs, and which sites can go back for them."""

import dataclasses

import pytest
from msgspec.structs import replace

from peer.core.marks import mark_of
from peer.core.run.course import Call, Course
from peer.core.run.loops import Loops, is_far
from peer.core.run.position import Position

ROUND = 50
AHEAD = Position(ROUND, 800.0, pace=10.0, pass_steps=10, epoch_steps=10, length=1000.0, follows=True)
BEHIND = replace(AHEAD, steps=200.0)


def swarm_position(posts):
    """Return the position that a device follows if the others have these posts, and no site calls."""
    positions = {f"site {number}": one for number, one in enumerate(posts)}
    return Loops(own_id="me", shares={}, positions=positions, courses={}, online=positions.keys()).line_of(None)


def called_by(callers, *, sites="abcde", has_kept=False, line=BEHIND, ahead=AHEAD, course=None, **fields):
    """Return the loops of equal sites, and the call of those at `line`. The others are `ahead`, and have `course`."""
    call = Call(ROUND, frozenset(map(mark_of, callers)), has_kept)
    loops = Loops(
        own_id=sites[-1],
        shares=dict.fromkeys(sites, 1 / len(sites)),
        positions={site: line if site in callers else ahead for site in sites},
        courses={site: Course(call=call) if site in callers else course or Course() for site in sites},
        online=set(sites),
        most_repeats=1.0,
    )
    return dataclasses.replace(loops, **fields), call


def is_backed(callers, **case):
    loops, call = called_by(callers, **case)
    return loops.is_backed(call)


def test_the_swarm_goes_back_for_a_fifth_of_all_rows():
    assert is_backed("a")
    assert not is_backed("a", sites="abcdef")
    assert not is_backed("a", sites="abcdef", online=set("af")), "offline sites count too"


def test_without_repeats_only_a_half_that_has_trained_apart_keeps_its_position():
    assert not is_backed("abcd", most_repeats=0.0)
    assert not is_backed("ab", has_kept=True, most_repeats=0.0)
    assert is_backed("ab", has_kept=True, most_repeats=0.0, online=set("abde"))


def test_the_swarm_never_goes_back_for_an_ended_loop():
    assert not is_backed("ab", line=replace(BEHIND, has_ended=True))


@pytest.mark.parametrize(
    "case",
    [
        {"course": Course(is_finished=True)},
        {"course": Course(declined=ROUND)},
        {"ahead": replace(AHEAD, follows=False)},
    ],
    ids=["finished", "declined", "does not follow"],
)
def test_the_sites_that_cannot_go_back_must_have_fewer_rows_than_the_callers(case):
    assert not is_backed("ab", sites="abcd", **case)
    assert is_backed("abc", **case)


@pytest.mark.parametrize(
    ("repeated_epochs", "most_repeats", "goes_back"),
    [(40, 1.0, True), (41, 1.0, False), (41, 2.0, True), (0, 0.5, False)],
)
def test_repeats_add_up_to_their_bound(repeated_epochs, most_repeats, goes_back):
    """The call costs 60 of 100 epochs."""
    assert is_backed("a", course=Course(repeated_epochs=repeated_epochs), most_repeats=most_repeats) == goes_back


def test_the_rest_of_the_loop_must_fit_into_limited_rounds():
    assert is_backed("a", total_rounds=ROUND + 80)
    assert not is_backed("a", total_rounds=ROUND + 79)
    assert not is_backed("a", total_rounds=ROUND + 80, line=replace(BEHIND, length=0.0)), "its length is unknown"


def test_the_newest_call_is_first_and_calls_of_one_round_count_together():
    loops, call = called_by("ab")
    smaller, later = Call(ROUND, frozenset({mark_of("c")})), Call(ROUND + 5, frozenset({mark_of("d")}))
    loops = dataclasses.replace(loops, courses={**loops.courses, "c": Course(call=smaller), "d": Course(call=later)})
    assert loops.calls == [later, call]
    assert loops.followers(call) == set("abc")


@pytest.mark.parametrize(("limit", "epoch", "least"), [(10, 8, 1), (20, 15, 2), (200, 15, 2), (200, 50, 5)])
def test_far_behind_is_a_tenth_of_the_run_however_generous_its_limit(limit, epoch, least):
    line = replace(AHEAD, steps=10.0 * epoch, length=10.0 * limit, pace=1.0)
    assert (is_far(10 * least, line), is_far(10 * least + 1, line)) == (False, True)


def test_a_call_settles_at_the_latest_near_position():
    loops, call = called_by("abc")
    positions = {**loops.positions, "b": replace(BEHIND, steps=250.0), "c": AHEAD}
    assert dataclasses.replace(loops, positions=positions).line_of(call, is_settling=True).steps == 250


def test_an_ended_loop_counts_only_if_all_have_ended():
    ended = replace(AHEAD, has_ended=True)
    assert (swarm_position([BEHIND, ended, ended]), swarm_position([ended])) == (BEHIND, ended)
