"""When a version is due, who counts for it, and when the swarm rests."""

import dataclasses

import msgspec
import pytest

from aggregation.sites import SiteRule
from peer.core.marks import marks_of
from peer.core.versions.choice import best_candidate, contributors, is_outweighed, version_entry
from peer.core.versions.history import is_history_due, least_needed
from peer.core.versions.joint import must_win
from peer.core.versions.log import Coverage, LogEntry, RollbackOrder, SignedEvaluation, Version, VersionLog
from peer.core.versions.paxos import LeaderBallot, Vote
from peer.core.versions.planning import OFFLINE_S, VersionPlanner
from peer.core.versions.posts import Candidates, FounderOrder, JointModel, MemberPosts, SiteState
from peer.core.versions.survey import Survey

NEWEST, BEST = b"n" * 32, b"b" * 32


def survey_of(stages, *, online=None, rows=None, has_last_round=False):
    """Return a survey in which the members of `stages` vote, A is the founder, and A leads."""
    log = VersionLog("A")
    log.append(b"1" * 32, LogEntry(b"", tuple(stages)))
    vote = Vote(1, log.head, LeaderBallot(1, "A"))
    posts = {
        peer: MemberPosts(
            peer, vote, SiteState(b"data", b"data", (rows or {}).get(peer, 100), 0, b"settings", stage, b"")
        )
        for peer, stage in stages.items()
    }
    online = frozenset(online or stages)
    return Survey(log, posts, online, online, frozenset(), ["A"], b"settings", has_last_round, SiteRule("mix"))


def posting(survey, peer, **posts):
    changed = survey.posts.get(peer, MemberPosts())._replace(**posts)
    return dataclasses.replace(survey, posts={**survey.posts, peer: changed})


def with_site(survey, peer, **fields):
    return posting(survey, peer, site=msgspec.structs.replace(survey.posts[peer].site, **fields))


def next_version(survey, reason="no progress", model=NEWEST):
    return Version(survey.log.next_number, model, model, 4, 10, 0, reason, False, contributors(survey, survey.online))


def with_version(survey, reason="no progress", model=NEWEST):
    survey.log.append(bytes([len(survey.log)]) * 32, version_entry(survey, next_version(survey, reason, model)))
    return dataclasses.replace(survey)


def planner_after(survey, *times):
    planner = VersionPlanner(0.0)
    for now in times or [0.0]:
        planner.note(survey, now, patience_s=30.0)
    return planner


@pytest.mark.parametrize(
    ("stages", "rows", "reason"),
    [
        ({"A": "flat", "B": "flat", "C": "improving"}, {}, "no progress"),
        ({"A": "flat", "B": "flat", "C": "improving"}, {"C": 1000}, None),
        ({"A": "flat", "B": "unmeasured", "C": "unmeasured"}, {}, "no progress"),
        ({"A": "unmeasured", "B": "unmeasured"}, {}, None),
        ({"A": "done", "B": "done", "C": "done"}, {}, "last round"),
        ({"A": "done", "B": "done", "C": "improving"}, {}, None),
    ],
)
def test_the_stages_of_the_sites_decide_whether_a_version_is_due(stages, rows, reason):
    assert planner_after(survey_of(stages, rows=rows)).reason == reason


def test_a_member_that_never_finishes_does_not_block_the_version_forever():
    survey = survey_of({"A": "done", "B": "done", "C": "improving"})
    assert planner_after(survey, 0.0, 3600.0).reason == "last round"


def test_added_rounds_make_an_earlier_done_void():
    survey = dataclasses.replace(survey_of({"A": "done", "B": "done"}), settings=b"more rounds")
    assert planner_after(survey).reason is None


def test_only_a_founder_can_order_a_version_and_only_one():
    survey = survey_of({"A": "improving", "B": "improving"})
    assert planner_after(posting(survey, "B", order=FounderOrder(1, 0))).reason is None
    ordered = posting(survey, "A", order=FounderOrder(1, 0))
    assert planner_after(ordered).reason == "finish"
    assert planner_after(with_site(with_version(ordered), "B", data=b"new")).reason is None


def test_new_data_members_and_settings_end_the_rest_but_a_return_does_not():
    survey = with_version(survey_of(dict.fromkeys("ABC", "flat"), online="AB"))
    everyone = frozenset("ABCD")
    survey = dataclasses.replace(survey, online=everyone, learners=everyone)
    assert survey.is_resting
    assert not with_site(survey, "B", data=b"new").is_resting
    assert not posting(survey, "D", site=survey.posts["A"].site).is_resting
    assert not dataclasses.replace(survey, settings=b"other").is_resting


def test_a_finish_does_not_cover_data_that_was_never_trained_on():
    survey = with_site(survey_of(dict.fromkeys("ABC", "improving")), "C", trained=b"")
    survey = with_version(survey, "finish")
    assert [one.share for one in survey.current.contributors] == [0.5, 0.5, 0.0]
    assert not survey.is_resting


def test_a_member_that_joins_after_the_last_round_has_no_share():
    survey = with_version(survey_of(dict.fromkeys("AB", "done"), has_last_round=True), "last round")
    survey.log.append(b"v" * 32, LogEntry(survey.log.head, tuple("ABC")))
    survey = posting(survey, "C", site=survey.posts["A"].site)
    assert [one.share for one in contributors(survey, "ABC")] == [0.5, 0.5, 0.0]


def test_a_rollback_applies_before_a_majority_has_logged_it():
    survey = with_version(with_site(with_version(survey_of(dict.fromkeys("ABC", "flat"))), "B", data=b"bad"))
    survey = dataclasses.replace(posting(survey, "A", order=FounderOrder(7, 2, 1)), online=frozenset("A"))
    assert (survey.current.number, survey.is_resting, survey.poll.has_majority) == (1, True, False)
    entry = planner_after(survey).upkeep_entry(survey)
    assert entry.rollback == RollbackOrder(7, "A", 1)
    assert entry.coverage == Coverage(b"settings", {"A": b"data", "B": b"bad", "C": b"data"})
    survey.log.append(b"r" * 32, entry)
    survey = dataclasses.replace(survey)
    assert (survey.current.number, survey.log.next_number, survey.rollbacks) == (1, 3, [])


def test_an_offline_voter_counts_for_an_hour_and_a_banned_one_not_at_all():
    survey = survey_of(dict.fromkeys("ABC", "improving"), online="AB")
    assert planner_after(survey, 0.0, OFFLINE_S - 1).upkeep_entry(survey) is None
    assert planner_after(survey, 0.0, OFFLINE_S).upkeep_entry(survey).voters == ("A", "B")
    alone = dataclasses.replace(survey, online=frozenset("A"))
    assert not alone.poll.has_majority
    assert dataclasses.replace(alone, gone=frozenset("BC")).poll.has_majority


@pytest.mark.parametrize(
    ("losses", "winner"),
    [
        ({"A": (0.5, 0.4), "B": (0.5, 0.7)}, BEST),  # A has ten times the rows
        ({"A": (0.4, 0.5), "B": (0.7, 0.5)}, NEWEST),
        ({"A": (None, None), "B": (None, None)}, NEWEST),
        ({"A": (float("nan"), 0.9), "B": (0.7, 0.5)}, BEST),
    ],
)
def test_the_candidate_with_the_lowest_loss_on_all_rows_wins(losses, winner):
    survey = posting(
        survey_of(dict.fromkeys("AB", "flat"), rows={"A": 1000}), "A", candidates=Candidates(0, (NEWEST, BEST))
    )
    for peer, rows in (("A", 100), ("B", 10)):
        signed = [SignedEvaluation(peer, *pair, rows) for pair in zip((NEWEST, BEST), losses[peer], strict=True)]
        survey = posting(survey, peer, evaluations=tuple(signed))
    assert best_candidate(survey, survey.candidates) == winner


@pytest.mark.parametrize(
    ("lacked", "ended", "rows", "expected"),
    [("AB", "AB", {}, True), ("AB", "A", {}, False), ("AB", "AB", {"C": 300}, False), ("C", "AB", {}, False)],
    ids=["join after the end", "one script stays", "large newcomer", "the ended sites have trained on"],
)
def test_the_joint_model_wins_for_the_sites_that_cannot_judge(lacked, ended, rows, expected):
    survey = survey_of(dict.fromkeys("ABC", "done"), rows=rows)
    survey = posting(survey, "C", joint=JointModel(survey.log.generation, b"data", 5, BEST, marks_of(lacked)))
    assert must_win(survey, set(ended)) == expected


def test_the_history_keeps_the_first_model_and_is_densest_at_its_end():
    rounds = [1]
    for round in range(2, 3000):
        if is_history_due(round, rounds[-1], waited_s=10.0 * (round - rounds[-1])):
            rounds.append(round)
        if len(rounds) > 12:
            del rounds[least_needed(rounds)]
    assert (len(rounds), rounds[0]) == (12, 1)
    assert rounds[-1] - rounds[-2] == 90 < rounds[2] - rounds[1]


@pytest.mark.parametrize(
    ("present", "online", "rows", "reason", "expected"),
    [
        ("A", "ABCD", {}, "last round", True),
        ("AB", "ABCD", {}, "last round", True),
        ("ABC", "ABCD", {}, "last round", False),
        ("ABC", "ABCD", {"D": 1000}, "last round", True),
        ("A", "ABCD", {"A": 1000}, "last round", False),
        ("AB", "ABC", {}, "last round", False),
        ("A", "ABCD", {}, "finish", False),
    ],
)
def test_a_version_is_outweighed_by_as_many_online_rows_as_it_has(present, online, rows, reason, expected):
    stages = dict.fromkeys("ABCD", "improving")
    version = next_version(survey_of(stages, online=present, rows=rows), reason)
    assert is_outweighed(survey_of(stages, online=online, rows=rows), version) == expected
