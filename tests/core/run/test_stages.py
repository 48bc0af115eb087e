"""Whether a loop is over, by its posts and by its steps."""

import pytest

from peer.core.run.course import Course
from peer.core.run.position import Position
from peer.core.run.stages import LoopStage, PostedLoops, StepCounts


def test_any_post_can_show_that_a_loop_is_over():
    loops = PostedLoops(
        positions={"running": Position(), "ended": Position(has_ended=True), "done": Position()},
        courses={"finished": Course(is_finished=True)},
        done={"done"},
    )
    assert {site: loops.stage_of(site) for site in ("unknown", "running", "ended", "finished", "done")} == {
        "unknown": LoopStage.RUNNING,
        "running": LoopStage.RUNNING,
        "ended": LoopStage.ENDED,
        "finished": LoopStage.FINISHED,
        "done": LoopStage.FINISHED,
    }


@pytest.mark.parametrize(
    ("steps", "keeps_pace"),
    [((10,), False), ((10, 11), True), ((10, 10), False), ((10, 20, 26), True), ((10, 20, 25), False)],
)
def test_the_last_few_steps_of_a_loop_keep_no_pace(steps, keeps_pace):
    counts = StepCounts()
    for round, count in enumerate(steps):
        counts.note("A", round, count)
    assert counts.keeps_pace("A") is keeps_pace


def test_a_forgotten_site_needs_two_new_manifests():
    counts = StepCounts()
    for round in (0, 1):
        counts.keep({"B"})
        counts.note("A", round, 10)
        counts.note("B", round, 10)
    assert (counts.trains("A"), counts.trains("B")) == (None, False)
