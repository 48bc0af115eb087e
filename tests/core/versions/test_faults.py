"""Versions under absent, lost and hostile members."""

from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from peer.core.marks import marks_of
from peer.core.versions.choice import FAN_OUT, best_candidate, contributors, is_parent_better, source_of, version_entry
from peer.core.versions.log import LogEntry, Provisional, ProvisionalId, RollbackOrder, SignedEvaluation
from peer.core.versions.paxos import LeaderBallot, Proposal, Vote
from peer.core.versions.posts import Approval, FounderOrder, ModelOffer, VoterOrder
from peer.core.versions.trust import is_acceptable, provisional_to_adopt, without_proposals
from tests.core.versions.test_planning import (
    BEST,
    NEWEST,
    next_version,
    planner_after,
    posting,
    survey_of,
    with_site,
    with_version,
)

OFFER = ModelOffer(0, 10, NEWEST, NEWEST)


def flat(members, **options):
    return survey_of(dict.fromkeys(members, "flat"), **options)


def robust(members, **options):
    return replace(flat(members, **options), is_robust=True, rule=None)


def with_online(survey, members):
    return replace(survey, online=frozenset(members), learners=frozenset(members))


def with_losses(survey, **losses):
    """Publish each site's losses of the models NEWEST and BEST."""
    for peer, pair in losses.items():
        signed = [SignedEvaluation(peer, *one) for one in zip((NEWEST, BEST), pair, strict=False)]
        survey = posting(survey, peer, evaluations=tuple(signed))
    return survey


def after_absence(rows, reason="no progress"):
    """Return a survey with a version of A, B and C, and a second one without C."""
    survey = with_version(with_losses(flat("ABC", rows={"C": rows}), C=[0.5]))
    return with_version(with_online(survey, "AB"), reason, model=BEST)


@pytest.mark.parametrize(
    ("rows", "reason", "default", "is_partial"),
    [
        (600, "no progress", 1, True),
        (50, "no progress", 1, False),
        (10, "no progress", 2, False),
        (600, "finish", 2, True),
    ],
)
def test_version_without_much_data_becomes_the_default_only_by_order(rows, reason, default, is_partial):
    log = after_absence(rows, reason).log
    assert (log.default.number, log.standing(log.current).is_partial) == (default, is_partial)


@pytest.mark.parametrize(("loss", "default"), [(0.51, 2), (0.9, 1), (None, 1)])
def test_partial_version_becomes_the_default_if_it_serves_the_returning_site(loss, default):
    log = after_absence(600).log
    log.append(b"e" * 32, LogEntry(log.head, log.voters, evaluations=(SignedEvaluation("C", BEST, loss),)))
    assert log.default.number == default


def test_finish_wakes_a_swarm_whose_newest_version_is_not_the_default():
    survey = after_absence(600)
    assert survey.is_resting
    assert planner_after(posting(survey, "A", order=FounderOrder(1, 2))).reason == "finish"


def test_site_that_has_lost_its_vote_still_counts_as_missing():
    survey = after_absence(600)
    survey.log.append(b"v" * 32, LogEntry(survey.log.head, tuple("AB")))
    assert with_version(replace(survey), model=BEST).log.default.number == 1
    assert with_version(replace(survey, gone=frozenset("C")), model=BEST).log.default.number == 4


def test_candidate_competes_with_the_last_version_that_had_a_returning_site():
    log = after_absence(10).log
    assert (log.parent_for("AB").number, log.parent_for("ABC").number) == (2, 1)


@pytest.mark.parametrize(
    ("makers", "losses", "wins"),
    [
        ("AB", {"A": (0.5, 0.52), "B": (0.5, 0.5)}, True),
        ("AB", {"A": (0.52, 0.5), "B": (0.5, 0.5)}, False),
        ("AB", {"A": (0.5, 0.55), "B": (0.7, 0.5)}, False),  # only the candidate has learned B's new rows
        ("AB", {"A": (0.5, 0.4), "B": (0.5, 3.0)}, True),  # the candidate has forgotten B
        ("A", {"A": (0.5, 0.52), "B": (0.5, 0.5)}, False),
        ("A", {"A": (0.5, 2.0), "B": (0.5, 2.0)}, True),
        ("AB", {}, False),
    ],
)
def test_parent_wins_against_a_worse_candidate(makers, losses, wins):
    survey = with_losses(flat("AB", rows={"A": 1000}), **losses)
    parent = next_version(with_online(survey, makers))
    assert is_parent_better(survey, next_version(survey, model=BEST), parent) == wins


def test_agreement_that_has_begun_continues_when_a_large_site_joins():
    survey = survey_of({"A": "flat", "B": "flat", "C": "improving"}, rows={"C": 1000})
    assert planner_after(posting(posting(survey, "A", offer=OFFER), "B", offer=OFFER)).reason == "no progress"


def test_minority_rests_at_a_provisional_version_until_a_majority_is_online():
    survey = flat("ABCDE", online="DE")
    assert (planner_after(survey).reason, planner_after(survey, 0.0, 30.0).reason) == (None, "no progress")
    version = msgspec.structs.replace(next_version(survey), number=0)
    made = ProvisionalId(0, 7, BEST, NEWEST)
    assert provisional_to_adopt(posting(survey, "E", provisional=made)) == made
    survey.log.set_provisionals([Provisional(made, version, version_entry(survey, version).coverage, ())])
    assert (replace(survey).is_resting, survey.log.default) == (True, version)
    assert not with_online(survey, "CDE").is_resting
    assert with_version(with_online(survey, "CDE")).log.default.number == 1


def test_founder_replaces_lost_voters_once():
    survey = flat("ABC", online="A")
    order = VoterOrder(survey.log.voters_since, marks_of("BC"))
    assert not posting(survey, "B", voter_order=order).has_majority
    survey = posting(survey, "A", voter_order=order)
    entry = planner_after(survey).upkeep_entry(survey)
    assert (survey.has_majority, entry.voters) == (True, ("A",))
    survey.log.append(b"v" * 32, entry)
    survey = with_online(survey, "ABC")
    assert planner_after(survey).upkeep_entry(survey).voters == tuple("ABC")


def test_sites_that_no_model_has_learned_from_have_no_share():
    survey = with_site(with_site(robust("ABCDE"), "C", has_contributed=False), "D", has_contributed=False)
    for peer in "AB":
        survey = posting(survey, peer, offer=ModelOffer(0, 10, NEWEST, NEWEST, marks_of("C"), marks_of("E")))
    assert [one.peer for one in contributors(survey, "ABCDE") if one.share] == list("ABC")


def test_no_member_sends_the_candidates_to_more_than_a_few():
    survey = flat(["A", *(f"m{number}" for number in range(49))])
    for peer in survey.sites:
        survey = posting(survey, peer, offer=OFFER)
    assert max(Counter(source_of(survey, peer) for peer in survey.sites if peer != "A").values()) == FAN_OUT


def test_liar_does_not_choose_the_candidate_under_a_robust_rule():
    losses = {**dict.fromkeys("ABC", (0.4, 0.5)), "D": (1e6, 0.0)}
    assert best_candidate(with_losses(flat("ABCD"), **losses), (NEWEST, BEST)) == BEST
    assert best_candidate(with_losses(robust("ABCD"), **losses), (NEWEST, BEST)) == NEWEST


@pytest.mark.parametrize(
    ("losses", "winner"),
    [
        ({"A": (0.17, 0.163), "B": (0.372, 0.274), "C": (0.16, 0.981)}, NEWEST),
        ({"A": (0.17, 0.163), "B": (0.372, 0.274), "C": (0.16, 0.17)}, BEST),
        ({"A": (0.5, 0.4), "B": (0.5, 0.4), "C": (0.0, 1e6)}, BEST),
    ],
    ids=["forgotten site", "no harm", "liar against a clear gain"],
)
def test_a_median_needs_a_clear_gain_to_harm_a_site(losses, winner):
    assert best_candidate(with_losses(robust("ABC"), **losses), (NEWEST, BEST)) == winner


def test_voters_reject_unapproved_models_invented_rollbacks_and_their_removal():
    survey = robust("ABCD")
    log = survey.log
    entry = version_entry(survey, msgspec.structs.replace(next_version(survey), is_robust=True))
    for peer in "ABC":
        assert not is_acceptable(survey, entry)
        survey = posting(survey, peer, approval=Approval(0, (NEWEST,)))
    assert is_acceptable(survey, entry)
    assert not is_acceptable(survey, LogEntry(log.head, ("D",)))
    assert not is_acceptable(survey, LogEntry(log.head, log.voters, rollback=RollbackOrder(1, "A", 1)))


def test_rejected_proposal_does_not_bind_the_next_leader():
    survey = robust("ABCD")
    ballot = LeaderBallot(1, "A")
    survey = posting(survey, "A", vote=Vote(1, survey.log.head, ballot, Proposal(ballot, BEST)))
    poll = without_proposals(survey.poll, [BEST])
    assert list(poll.votes) == poll.leaders == list("BCD")


def test_one_member_cannot_invent_a_longer_log_or_a_provisional_version():
    survey = posting(robust("ABCD"), "D", vote=Vote(2, BEST))
    assert not survey.is_behind
    assert posting(survey, "C", vote=Vote(2, BEST)).is_behind
    minority = robust("ABCDEFGHI", online="ABCD")
    assert provisional_to_adopt(posting(minority, "D", provisional=ProvisionalId(0, 7, BEST, NEWEST))) is None
