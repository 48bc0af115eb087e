"""Where a script continues when other sites call."""

import dataclasses

import pytest
from msgspec.structs import replace

from peer.core.rounds.attendance import CatchUp
from peer.core.run.course import Course
from peer.core.run.position import Restart
from peer.core.run.steering import LocalLoop, Steering
from tests.core.run.test_loops import BEHIND, ROUND, called_by

AT_EPOCH_80 = LocalLoop(ROUND, steps=800, pass_steps=10, num_starts=1, waypoint=100)


def test_a_script_goes_back_from_its_waypoint():
    steering, (loops, call) = Steering(Course()), called_by("ab")
    directions = steering.situation(loops, AT_EPOCH_80, 0.0).directions
    assert (directions.restart, directions.position.steps) == (Restart.FROM_WAYPOINT, BEHIND.steps)
    assert (steering.course.call, steering.course.repeated_epochs) == (call, 60)


@pytest.mark.parametrize("has_kept", [True, False])
def test_a_caller_that_has_kept_training_makes_up_for_a_late_waypoint(has_kept):
    loops, call = called_by("de", sites="cde", has_kept=has_kept)
    late = replace(BEHIND, steps=BEHIND.steps + 30)
    loops = dataclasses.replace(
        loops, courses={**loops.courses, "c": Course(call=call)}, positions={**loops.positions, "c": late}
    )
    directions = Steering(Course()).situation(loops, AT_EPOCH_80._replace(steps=200), 0.0).directions
    assert (directions.position.steps, directions.makes_up) == (late.steps, has_kept)


def test_a_script_without_a_waypoint_declines():
    steering, (loops, call) = Steering(Course()), called_by("ab")
    assert steering.situation(loops, AT_EPOCH_80._replace(waypoint=None), 0.0).directions.restart is Restart.NONE
    assert (steering.course.declined, steering.course.repeats) == (call.round, ())


def test_a_caller_that_takes_a_higher_round_calls_again():
    steering, (loops, call) = Steering(Course()), called_by("de", sites="cde", has_kept=True)
    behind = AT_EPOCH_80._replace(steps=200)
    steering.situation(loops, behind, 0.0)
    assert steering.course.call == call
    later = behind._replace(round=ROUND + 13, catch_up=CatchUp(ROUND + 12, True, frozenset("d"), frozenset("c")))
    steering.situation(loops, later, 1.0)
    assert (steering.course.call, steering.placed.steps) == (replace(call, round=later.round), 200)


@pytest.mark.parametrize(
    ("loop", "restart"),
    [
        (AT_EPOCH_80, Restart.FROM_WAYPOINT),
        (AT_EPOCH_80._replace(steps=0, num_returns=1, is_starting=True), Restart.NONE),
    ],
    ids=["before the restart", "during it"],
)
def test_two_calls_count_as_one_repeat(loop, restart):
    steering, (loops, call) = Steering(Course()), called_by("ab")
    steering.situation(loops, AT_EPOCH_80, 0.0)
    later = replace(call, round=ROUND + 5)  # a site of that side has seen a higher round
    loops = dataclasses.replace(
        loops,
        courses={**loops.courses, "b": Course(call=later), "e": steering.course},
        positions={**loops.positions, "b": replace(BEHIND, round=later.round)},
    )
    directions = steering.situation(loops, loop, 1.0).directions
    assert (directions.restart, directions.retraces) == (restart, True)
    assert (steering.course.call, steering.course.repeated_epochs, len(steering.course.repeats)) == (later, 60, 1)
