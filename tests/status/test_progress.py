"""A site's progress, the estimate of its remaining time, and the columns that compare jobs."""

import msgspec
import pytest

from peer.status.job_columns import differing_training, score_columns
from peer.status.jobs import JobRow
from peer.status.progress import MAX_POINTS, CurvePoint, Progress, SiteProgress, TimeLeft
from peer.status.versions import SiteRow, VersionRow
from peer.versions.report.site_curves import SiteCurves, sites_figure


def test_an_outage_does_not_lengthen_the_estimate():
    left = TimeLeft()
    for number, now in enumerate([100, 110, 120, 3000, 3010], start=1):
        left.note(number / 10, now)
        left.note(number / 10, now + 1)
    assert left.seconds == pytest.approx(50)
    left.note(0.2, 3020)
    assert left.seconds is None


def test_progress_in_words():
    of_script = Progress(
        round=7, epoch=3.5, total_epochs=10, loss=0.41234, metric="accuracy", score=0.8, remaining_s=170
    )
    assert of_script.in_words() == "epoch 3.5 of 10, loss 0.412, accuracy 80.0 %, about 3 min left"
    assert Progress(round=7).in_words() == "round 7"


def test_a_long_curve_keeps_its_ends_and_fits_an_answer():
    known = SiteProgress()
    for first in range(1, 5000, 100):
        known = known.followed_by(SiteProgress(curve=tuple(CurvePoint(first + step, 0) for step in range(100))))
    rounds = [point.round for point in known.curve]
    assert (rounds[0], rounds[-1]) == (1, 5000)
    assert len(rounds) <= MAX_POINTS
    assert sum(round < 2500 for round in rounds) > 100


def test_a_value_that_cannot_be_drawn_is_rejected():
    content = msgspec.msgpack.encode(SiteProgress(curve=(CurvePoint(1, 0, float("nan")),)))
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(content, type=SiteProgress)


def test_a_mean_curve_has_only_the_rounds_of_all_sites_and_names_stay_text():
    north = [CurvePoint(round, 0, 1.0, 0.2) for round in (1, 2, 3)]
    curves = SiteCurves("<i>", {"<b>": north, "south": [CurvePoint(1, 0, 3.0, 0.4), CurvePoint(3, 0, None, 0.6)]})
    assert [(one.round, one.loss, round(one.score, 9)) for one in curves.mean()] == [(1, 2.0, 0.3), (3, None, 0.4)]
    assert all(tag not in sites_figure(curves) for tag in ("<i>", "<b>"))


def job(steps, disturbances=(), program="train.py"):
    sites = tuple(SiteRow(peer=str(place), name="", rows=1, share=1, steps=one) for place, one in enumerate(steps))
    facts = {"number": 1, "hash": "", "cid": "", "round": 1, "made_s": 0, "reason": "", "members": 2}
    return JobRow(name="", id="", program=program, version=VersionRow(**facts, sites=sites, disturbances=disturbances))


def test_steps_appear_only_if_they_differ_within_a_program():
    assert differing_training([job([10, 20]), job([10, 20], ("2 epochs repeated",)), job([5], program="table")]) == [
        "",
        "2 epochs repeated",
        "",
    ]
    assert differing_training([job([10, 20]), job([1000])]) == ["30 steps at 2 sites", "1,000 steps at 1 site"]


def test_weighted_and_plain_means_share_no_column():
    table, script = (JobRow(name="", id="", metric="f1", score=0.5, score_rows=rows) for rows in (40, 0))
    assert score_columns([script]) == {"score": ["f1 0.5"]}
    assert score_columns([table, script]) == {
        "score": ["f1 0.5 on 40 samples", "-"],
        "unweighted score": ["-", "f1 0.5"],
    }
