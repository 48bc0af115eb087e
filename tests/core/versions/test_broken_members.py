"""A member that most of its judges find broken has no say in a version."""

import dataclasses

import pytest

from peer.core.marks import mark_of, marks_of
from peer.core.versions.choice import best_candidate, contributors, version_entry
from peer.core.versions.log import SignedEvaluation
from peer.core.versions.planning import FORGED_ROWS
from peer.status.notices import Notices
from peer.versions.left_out import note_left_out
from tests.core.versions.test_planning import BEST, NEWEST, next_version, planner_after, posting, survey_of, with_site
from tests.wording import mentions


def judged(broken, sound=None, flat="", members="ABCD"):
    """Return a survey in which A claims nearly all rows. `broken` and `sound` have the verdicts of each judge."""
    stages = {peer: "flat" if peer in flat else "improving" for peer in members}
    survey = dataclasses.replace(survey_of(stages, rows={"A": FORGED_ROWS}), is_bounded=True)
    for peer in members:
        verdicts = {"broken": marks_of(broken.get(peer, "")), "sound": marks_of((sound or {}).get(peer, ""))}
        survey = with_site(survey, peer, **verdicts)
    return survey


AGAINST_A = dict.fromkeys("BCD", "A")


@pytest.mark.parametrize(
    ("broken", "sound", "expected"),
    [
        (AGAINST_A, {}, "A"),
        ({"B": "A"}, {}, ""),
        ({"B": "A", "C": "A"}, {"A": "A"}, "A"),
        ({"B": "A", "C": "A"}, {"D": "A"}, ""),
        ({"C": "AB", "D": "AB"}, {}, ""),
        ({**AGAINST_A, "A": "BCD"}, {"B": "CD", "C": "BD", "D": "BC"}, "A"),
        ({"A": "BCD"}, {}, ""),
    ],
)
def test_most_judges_decide_and_a_majority_is_never_broken(broken, sound, expected):
    assert judged(broken, sound).broken == set(expected)


def test_of_two_sites_neither_loses_its_share():
    survey = judged({"A": "B"}, members="AB")
    assert all(one.share for one in contributors(survey, "AB"))


@pytest.mark.parametrize(("sound", "leaders"), [({}, ["B"]), ({"A": "A"}, ["A", "B"])])
def test_the_leader_is_that_of_version_0_7_0(sound, leaders):
    assert judged({"B": "A"}, sound, members="AB").poll.leaders == leaders


@pytest.mark.parametrize(
    ("posted", "words"),
    [
        ({"broken": marks_of("A")}, "more than training can explain"),
        ({"broken": marks_of("A"), "left_out": ((mark_of("A"), "invalid"),)}, "limits.norm_cap_factor"),
        ({"left_out": ((mark_of("A"), "rejected"),)}, "mixing rule rejects"),
        ({"left_out": ((mark_of("A"), "late"),)}, "rounds.max_wait_s"),
    ],
)
def test_a_site_learns_why_another_leaves_it_out(posted, words):
    notices = Notices()
    note_left_out(notices, with_site(judged({}), "B", **posted), "A")
    (notice,) = notices.all()
    assert mentions(f"{notice.says} {notice.do}", words)
    note_left_out(notices, with_site(judged({}), "B", **posted), "C")
    assert not notices.all()


def test_verdicts_count_only_in_a_swarm_with_the_bound():
    assert not dataclasses.replace(judged(AGAINST_A), is_bounded=False).broken


def test_a_broken_member_has_no_share_and_does_not_lead():
    survey = judged(AGAINST_A)
    assert [one.share for one in contributors(survey, "ABCD")] == pytest.approx([0, 1 / 3, 1 / 3, 1 / 3])
    assert [one.rows for one in contributors(survey, "ABCD")] == [100] * 4
    assert survey.poll.leaders == ["B", "C", "D"]


@pytest.mark.parametrize(
    ("broken", "flat", "reason"),
    [({}, "A", None), ({}, "AB", "no progress"), (AGAINST_A, "AB", None), (AGAINST_A, "BC", "no progress")],
)
def test_one_member_cannot_end_the_training_by_its_size(broken, flat, reason):
    assert planner_after(judged(broken, flat=flat)).reason == reason


def test_the_figures_of_a_broken_member_neither_choose_nor_describe_the_model():
    survey = judged(AGAINST_A)
    for peer in "ABCD":
        losses = {NEWEST: 0.1, BEST: -1000.0 if peer == "A" else 0.2}
        signed = tuple(SignedEvaluation(peer, model, loss, 50, b"") for model, loss in losses.items())
        survey = posting(survey, peer, evaluations=signed)
    assert best_candidate(survey, [NEWEST, BEST]) == NEWEST
    assert [one.peer for one in version_entry(survey, next_version(survey)).evaluations] == ["B", "C", "D"]
