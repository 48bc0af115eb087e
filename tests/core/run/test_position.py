"""The line that a post describes."""

import pytest
from msgspec.structs import replace

from tests.core.run.test_loops import AHEAD, ROUND


@pytest.mark.parametrize(("steps", "length", "is_over"), [(900, 1000, True), (800, 1000, False), (900, 0, False)])
def test_a_run_is_nearly_over_in_its_last_sixth(steps, length, is_over):
    assert replace(AHEAD, steps=steps, length=length).is_nearly_over == is_over


@pytest.mark.parametrize(
    ("pace", "later", "predicts"),
    [
        (10.0, {"steps": 812.0}, True),
        (10.0, {"steps": 813.0}, False),
        (10.0, {"steps": 810.0, "has_ended": True}, False),
        (0.0, {"steps": 815.0}, True),
    ],
)
def test_a_post_makes_a_later_one_needless_if_it_predicts_it(pace, later, predicts):
    posted = replace(AHEAD, pace=pace)
    assert posted.predicts(replace(posted, round=ROUND + 1, **later)) == predicts
