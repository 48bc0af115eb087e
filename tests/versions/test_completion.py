"""When a run with `--until-done` ends, and with which result."""

import dataclasses

import pytest
from msgspec.structs import replace

from peer.core.versions.failures import FailureCount
from peer.core.versions.posts import RunState
from peer.status.versions import VersionRow
from peer.versions.completion import (
    MEETING_S,
    OFFLINE_WAIT_S,
    ONLINE_WAIT_S,
    START_WAIT_S,
    Completion,
    LocalRun,
    RunEnd,
)
from peer.versions.until_done import judgement
from tests.core.versions.test_planning import NEWEST, posting, survey_of, with_site, with_version

READY = LocalRun(is_idle=True, version=RunEnd("success", "Version 1 is ready."))
STAGES = {"A": "done", "B": "done"}


def ending(survey, local):
    """Return the time and the result of A's end if nothing changes, or None."""
    completion = Completion("A", 0.0)
    for now in (0.0, *(at + off for at in (MEETING_S, OFFLINE_WAIT_S, ONLINE_WAIT_S, START_WAIT_S) for off in (-1, 0))):
        if end := completion.end(survey, local, now):
            return now, end.result
    return None


def finished(online, run):
    return posting(with_version(survey_of(STAGES, online=online)), "B", run=run)


@pytest.mark.parametrize(
    ("online", "run", "wait_s"),
    [
        ("AB", RunState(1, NEWEST), MEETING_S),
        ("A", RunState(1, NEWEST), MEETING_S),
        ("A", RunState(), OFFLINE_WAIT_S),
        ("A", RunState(0, NEWEST), OFFLINE_WAIT_S),
        ("AB", RunState(), ONLINE_WAIT_S),
    ],
)
def test_only_members_without_the_version_are_awaited(online, run, wait_s):
    survey = finished(online, run)
    assert ending(survey, READY) == (wait_s, "success")
    assert ending(dataclasses.replace(survey, gone=frozenset("B")), READY) == (MEETING_S, "success")


def test_a_site_lacks_the_version_until_it_has_posted_its_run():
    survey = with_site(finished("AB", None), "B", generation=1)
    assert ending(survey, READY) == (ONLINE_WAIT_S, "success")


@pytest.mark.parametrize(
    ("local", "end"),
    [
        (READY._replace(is_script_running=True), None),
        (READY._replace(script_failure="It has failed."), (OFFLINE_WAIT_S, "failure")),
        (LocalRun(), None),
        (LocalRun(is_idle=True, is_script_running=True), (OFFLINE_WAIT_S, "failure")),
        (LocalRun(awaits_start=True), (START_WAIT_S, "failure")),
        (LocalRun(has_versions=False), (MEETING_S, "unfit")),
        (LocalRun(obstacle=RunEnd("failure", "")), (0.0, "failure")),
    ],
)
def test_the_end_while_the_other_site_is_offline(local, end):
    assert ending(finished("A", RunState()), local) == end


@pytest.mark.parametrize("local", [LocalRun(is_idle=True), LocalRun(awaits_start=True)])
def test_a_site_that_keeps_failing_counts_as_offline(local):
    survey = survey_of(STAGES)
    assert ending(survey, local) == ((START_WAIT_S, "failure") if local.awaits_start else None)
    assert ending(posting(survey, "B", run=RunState(keeps_failing=True)), local) == (OFFLINE_WAIT_S, "failure")


def test_a_version_without_a_site_that_never_started_is_no_success():
    survey = posting(finished("AB", RunState(1, NEWEST)), "C", run=RunState(keeps_failing=True))
    assert ending(survey, READY) == (MEETING_S, "failure")


def test_the_wait_begins_again_after_a_site_has_reconnected():
    completion = Completion("A", 0.0)
    for now, online in [(0.0, "A"), (1.0, "AB"), (2.0, "A"), (OFFLINE_WAIT_S, "A")]:
        assert completion.end(survey_of(STAGES, online=online), LocalRun(is_idle=True), now) is None


def test_repeated_steps_are_no_progress():
    failures = FailureCount()
    for steps, num_new in [(60, 1), (20, 0), (60, 1), (20, 0), (60, 0)]:
        failures.note(steps, num_new)
    assert failures.number == 2
    failures.note(80, 1)
    assert failures.number == 1


@pytest.mark.parametrize(
    ("fields", "word"),
    [({"number": 0}, "provisional"), ({"is_partial": True}, "partial"), ({"flaw": "diverged"}, "diverged")],
)
def test_only_a_whole_and_sound_version_is_a_success(fields, word):
    row = VersionRow(number=1, hash="ab", cid="", round=1, made_s=0.0, reason="last round", members=2)
    assert [judgement(row, is_default=one).result for one in (True, False)] == ["success", "failure"]
    result, says, _ = judgement(replace(row, **fields), is_default=True)
    assert result == "failure"
    assert word in says
