"""Where training continues after a ban, and which of two contradicting logs wins."""

from dataclasses import replace

import msgspec

from peer.core.versions.branches import other_branch, rank_of
from peer.core.versions.log import LogEntry, RollbackOrder
from peer.core.versions.paxos import Vote
from peer.core.versions.posts import FounderOrder
from peer.core.versions.trust import is_acceptable
from tests.core.versions.test_faults import flat, robust, with_online
from tests.core.versions.test_planning import BEST, NEWEST, planner_after, posting, with_version


def with_entry(survey, entry):
    survey.log.append(bytes([100 + len(survey.log)]) * 32, entry)
    return replace(survey)


def with_voters(survey, voters):
    return with_entry(with_online(survey, voters), LogEntry(survey.log.head, tuple(voters)))


def banning(survey, peer):
    online = survey.online - {peer}
    return replace(with_online(survey, online), gone=survey.gone | {peer}, banned=survey.banned | {peer})


def upkeep(survey):
    return planner_after(survey).upkeep_entry(survey)


def joined_later():
    """Return a survey with version 1 of A and B, and version 2 of A, B and C."""
    survey = replace(flat("AB"), posts=flat("ABC").posts)
    return with_version(with_voters(with_version(survey), "ABC"), model=BEST)


def test_ban_returns_to_the_last_version_before_the_member_and_wakes_the_swarm():
    survey = banning(joined_later(), "C")
    assert not survey.is_resting, "also before a majority has decided the entry"
    survey = with_entry(survey, upkeep(survey))
    assert (survey.log.default.number, survey.log.voters) == (1, ("A", "B"))
    assert survey.has_news
    assert upkeep(survey) is None
    survey = with_version(survey)
    assert survey.is_resting
    assert survey.log.teachers_of(survey.log.default) == {"A", "B"}


def test_member_stays_in_the_weights_of_later_versions_although_it_has_left():
    survey = replace(joined_later(), gone=frozenset("C"))
    assert survey.is_resting
    survey = with_version(with_voters(survey, "AB"))
    assert "C" in survey.log.teachers_of(survey.log.versions[3])
    assert upkeep(banning(survey, "C")).rollback.number == 1


def test_training_continues_from_the_current_version_if_the_member_has_taught_all():
    survey = banning(joined_later(), "B")
    survey = with_version(with_entry(survey, upkeep(survey)))
    assert survey.log.parents[3] == 2
    assert "B" in survey.log.teachers_of(survey.log.default)


def test_swarm_without_further_rounds_rests_after_a_ban():
    survey = banning(with_version(flat("ABC", has_last_round=True), "last round"), "C")
    assert with_entry(survey, upkeep(survey)).is_resting


def test_ban_of_a_device_that_never_trained_changes_nothing():
    survey = banning(joined_later(), "R")
    assert survey.is_resting
    assert upkeep(survey) is None


def test_later_rollback_to_a_banned_members_version_stays():
    survey = banning(joined_later(), "C")
    survey = posting(with_entry(survey, upkeep(survey)), "A", order=FounderOrder(5, 3, 2))
    survey = with_entry(survey, upkeep(survey))
    assert (survey.log.default.number, survey.is_resting, upkeep(survey)) == (2, True, None)


def test_hostile_leader_cannot_roll_back_by_a_forged_ban():
    survey = replace(joined_later(), is_robust=True)
    entry = upkeep(banning(survey, "C"))
    assert is_acceptable(banning(survey, "C"), entry)
    assert not is_acceptable(survey, entry)
    assert not is_acceptable(banning(survey, "B"), msgspec.structs.replace(entry, banned=("B",), voters=("A", "C")))


def test_majority_wins_against_a_longer_branch_that_a_founder_has_forced():
    agreed = with_version(flat("ABC", online="BC"))
    forced = with_version(with_version(with_voters(flat("ABC"), "A"), model=BEST))
    assert rank_of(agreed.log) > rank_of(with_voters(forced, "ADEF").log)
    assert rank_of(with_voters(agreed, "B").log) > rank_of(forced.log), "it was forced only later"


def test_hostile_member_cannot_replace_the_log_under_a_robust_rule():
    survey = with_version(robust("ABCD"))
    forged = Vote(2, b"f" * 32)
    assert other_branch(posting(survey, "D", vote=forged).poll, survey.log) is None
    backed = posting(posting(survey, "C", vote=forged), "D", vote=forged)
    assert other_branch(backed.poll, survey.log).holders == ["C", "D"]


def test_rollback_of_another_branch_applies_only_to_the_same_model():
    survey = with_version(with_version(flat("ABC")), model=BEST)
    finished = posting(survey, "A", order=FounderOrder(9, 7))
    assert posting(finished, "A", rollback=FounderOrder(5, 2, 1, NEWEST)).rollbacks == [RollbackOrder(5, "A", 1)]
    assert not posting(finished, "A", rollback=FounderOrder(5, 2, 2, NEWEST)).rollbacks
