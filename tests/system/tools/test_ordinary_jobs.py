"""The benchmark of ordinary jobs notices repeated failures and wrong answers."""

import json

import numpy as np
import pytest

from benchmarks.ordinary_jobs.data import records
from benchmarks.ordinary_jobs.scores import score
from benchmarks.ordinary_jobs.sites import repeated_failures


def test_a_failure_counts_from_its_third_line_at_any_level():
    events = [("version_step_failed", "info"), ("message_too_long", "warning"), ("notice_ended", "info")]
    log = "no event\n" + "".join(json.dumps({"event": name, "level": level}) + "\n" for name, level in events)
    assert repeated_failures(2 * log.encode()) == []
    assert repeated_failures(3 * log.encode()) == ["version_step_failed", "message_too_long"]


@pytest.mark.parametrize("num_classes", [0, 2])
def test_constant_or_misplaced_answers_miss(num_classes):
    samples = records(1000, np.random.default_rng(0), num_classes)
    trained, fresh = np.split(np.arange(1000), 2)
    right = list(samples.table["target"][fresh])
    scores = [score(answers, samples, trained, fresh) for answers in (right, right[::-1], right[:1] * 500)]
    assert [one.swarm >= one.needed for one in scores] == [True, False, False]
