"""Which run a changed script belongs to, and what that means for versions."""

import dataclasses

import pytest

from peer.core.versions import runs
from peer.core.versions.posts import ModelOffer, ScriptRun
from tests.core.versions.test_planning import BEST, NEWEST, planner_after, posting, survey_of, with_version

ASKING = ScriptRun(is_waiting=True, asked_at=5, answered_at=5, round=10)
LOOPING, ENDED = ScriptRun(answered_at=5, is_in_loop=True), ScriptRun(answered_at=5)
STALE = ScriptRun(answered_at=4, is_in_loop=True)
SECOND = ScriptRun(b"attempt", number=1, first_version=2, answered_at=5, is_in_loop=True, round=11)


def with_runs(*posts, online="ABC", survey=None):
    survey = survey or survey_of({"A": "unmeasured", "B": "done", "C": "done"}, online=online)
    for peer, post in zip("ABC", posts, strict=True):
        survey = posting(survey, peer, script_run=post)
    return survey


@pytest.mark.parametrize(
    ("others", "online", "number"),
    [((ASKING, ASKING), "ABC", 1), ((LOOPING, None), "AB", 0), ((SECOND, LOOPING), "ABC", 1)],
)
def test_a_script_joins_a_running_loop_or_begins_with_all_others(others, online, number):
    assert runs.chosen_number(with_runs(ASKING, *others, online=online), "A", is_overdue=False) == number


@pytest.mark.parametrize(("last", "online"), [(ENDED, "ABC"), (STALE, "ABC"), (None, "ABC"), (LOOPING, "AB")])
def test_it_waits_a_limited_time_for_a_site_that_has_ended_or_not_answered(last, online):
    survey = with_runs(ASKING, ASKING, last, online=online)
    assert runs.awaited_sites(survey, "A") == {"C"}
    assert [runs.chosen_number(survey, "A", is_overdue=is_overdue) for is_overdue in (False, True)] == [None, 1]


def test_positions_count_only_within_a_run():
    survey = with_runs(None, ASKING, SECOND)
    assert [runs.are_in_one_run(survey, "A", peer) for peer in "ABC"] == [True, False, False]


def test_sites_begin_in_one_round_unless_one_is_far_behind():
    survey = with_runs(ASKING, SECOND, ScriptRun(is_waiting=True, answered_at=5, round=3))
    assert [runs.first_round(survey, peer, 2, num_pieces=1) for peer in "ABC"] == [12, 12, 3]
    assert runs.first_round(survey, "A", 2, num_pieces=8) == 16


@pytest.mark.parametrize("post", [ASKING, SECOND])
def test_the_finished_sites_of_an_earlier_run_do_not_cut_a_new_one_short(post):
    assert planner_after(with_runs(post, None, None), 0.0, 3600.0).reason is None


def test_the_earlier_version_competes_unless_all_its_sites_have_run_again():
    survey = with_version(with_runs(None, None, None), "last round")
    trial = survey.current
    for peer in "ABC":
        survey = posting(survey, peer, offer=ModelOffer(1, 20, BEST, BEST))
    again = with_runs(SECOND, SECOND, SECOND, survey=survey)
    assert runs.is_superseded(again, trial)
    assert not runs.is_superseded(dataclasses.replace(again, learners=frozenset("AB")), trial)
    assert not runs.is_superseded(with_runs(SECOND, SECOND, None, survey=survey), trial)
    assert not runs.is_superseded(survey, trial)
    assert runs.earlier_winner(again) is None
    assert runs.earlier_winner(with_version(again, model=BEST)) is None
    assert runs.earlier_winner(with_version(again, model=NEWEST)) == trial
