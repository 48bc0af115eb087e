"""Decides when a run with `--until-done` ends, and whether it is a success. It does no I/O.

    the device cannot go on                  ─▶ a failure, at once
    too few members have come for the start  ─▶ wait for them ─▶ a failure
    its loop waits for a needed site         ─▶ wait for it   ─▶ a failure
    it is idle, and too few members train    ─▶ wait for them ─▶ a failure
    it has the version, and its script ended ─▶ wait for the members that lack the version ─▶ the version decides

A device waits up to 6 hours for the starting members, an hour for an online member, and 10 minutes for an offline one.
With `rounds.site_wait_s` below 600, a script trains on without an absent site before that wait fails.

A member's `RunState` outlasts its daemon. So the last site does not wait for those that have left with the version.
"""

import math
from collections.abc import Iterable
from typing import Literal, NamedTuple, Protocol

from peer.advice import change_setting
from peer.core.messages import PeerId
from peer.core.versions.posts import MemberPosts
from peer.core.versions.survey import Survey
from peer.errors import NO_CAUSE, Cause
from peer.quoting import listed, short_id

MAX_FAILURES = 3  # without progress
OFFLINE_WAIT_S = 600.0  # enough for a restart; the job keeps its GPUs meanwhile
ONLINE_WAIT_S = 3600.0  # for a download or a member's last rounds, which may never end
START_WAIT_S = 6 * 3600.0  # the job of another site may still be in its queue
MEETING_S = 10.0  # a device that has just started has the news of the online members after this time
SETTLING_S = 2.0  # posts that are under way may still call for another version


class RunEnd(NamedTuple):
    """The result of a run, and its cause in whole sentences. "unfit": a setting or a file must be changed."""

    result: Literal["success", "failure", "unfit"]
    says: str
    cause: Cause = NO_CAUSE


class LocalRun(NamedTuple):
    """The facts about this device that a survey lacks."""

    obstacle: RunEnd | None = None  # waiting does not remove it
    has_versions: bool = True
    awaits_start: bool = False  # too few members have been online for the first round
    missing_sites: str = ""  # the sites that its loop waits for
    is_idle: bool = False  # it has no local steps to do
    version: RunEnd | None = None  # the judgement of the version with which its training has ended
    is_script_running: bool = False  # without a version, its process may never end
    script_failure: str = ""  # a sentence
    script_cause: Cause = NO_CAUSE

    @property
    def script_end(self) -> RunEnd:
        """The end of a run that only the script's last lines can still spoil."""
        return RunEnd("failure" if self.script_failure else "success", self.script_failure, self.script_cause)


class Outlook(NamedTuple):
    """The `end` that follows if nothing changes for `wait_s`. `awaited` describes the members that could change it."""

    end: RunEnd
    wait_s: float
    awaited: str = ""


class EndRule(Protocol):
    """Decides when a run ends."""

    outlook: Outlook | None

    def end(self, survey: Survey, local: LocalRun, now: float) -> RunEnd | None:
        """Return the end of the run once it is due. It is called regularly."""


class Completion:
    """Adds time to the outlooks of the member `own_id`."""

    def __init__(self, own_id: PeerId, now: float) -> None:
        self.outlook: Outlook | None = None
        self._own_id = own_id
        self._started_at = now
        self._due_at = math.inf

    def end(self, survey: Survey, local: LocalRun, now: float) -> RunEnd | None:
        """Return the end of the run once it is due. Call it regularly."""
        if local.obstacle is not None:
            return local.obstacle
        before = self.outlook
        self.outlook = outlook = _outlook(survey, local, self._own_id)
        if outlook is None:
            return None
        if before is None or before.wait_s != outlook.wait_s:
            self._due_at = max(now + outlook.wait_s, self._started_at + MEETING_S)
        if now < self._due_at or (local.version is not None and local.is_script_running):
            return None
        if local.script_failure:
            return RunEnd("failure", f"{local.script_failure} {outlook.end.says}")
        return outlook.end


def names_of(survey: Survey, peers: Iterable[PeerId]) -> str:
    """Return the members' names for a sentence."""
    return listed(sorted(survey.name_of(peer) or short_id(peer) for peer in peers))


def duration(wait_s: float) -> str:
    """Return one of the waits for a sentence."""
    return f"{wait_s / 3600:.0f} hours" if wait_s > ONLINE_WAIT_S else f"{wait_s / 60:.0f} minutes"


def failing_members(survey: Survey) -> set[PeerId]:
    """Return the members whose trainers fail again and again, or did so when they went offline."""
    return {peer for peer, posts in survey.posts.items() if posts.run and posts.run.keeps_failing} - survey.gone


def _outlook(survey: Survey, local: LocalRun, own_id: PeerId) -> Outlook | None:
    if not local.has_versions:
        turn_on = f"A founder turns them on: {change_setting('rounds.versions', 'true')}"
        remedy = turn_on if survey.founders else "`murmuration swarm new` makes a swarm with versions."
        return Outlook(RunEnd("unfit", f"This swarm makes no versions, which --until-done needs. {remedy}"), 0.0)
    if local.version is not None:
        return _handing_over(survey, _with_failed_starts(survey, local.version), own_id)
    if local.awaits_start and not failing_members(survey) - {own_id}:
        says = f"Training has not begun, because too few members have come within {duration(START_WAIT_S)}."
        end = RunEnd("failure", f"{says} All starting members must run at the same time.")
        return Outlook(end, START_WAIT_S, "the other starting members")
    if local.missing_sites:
        says = f"Training cannot go on without {local.missing_sites}. The same command resumes it."
        return Outlook(RunEnd("failure", says), OFFLINE_WAIT_S, local.missing_sites)
    if needed := _needed_members(survey, local) - {own_id}:
        awaited = f"{names_of(survey, needed)} (offline, paused or failing)"
        return Outlook(RunEnd("failure", f"No version can be agreed without {awaited}."), OFFLINE_WAIT_S, awaited)
    return None


def _with_failed_starts(survey: Survey, end: RunEnd) -> RunEnd:
    """A version does not list a site that has never loaded its data, so it does not look partial."""
    if unknown := failing_members(survey) - survey.sites.keys():
        return RunEnd("failure", f"{end.says} It lacks {names_of(survey, unknown)}, where each start has failed.")
    return end


def _handing_over(survey: Survey, end: RunEnd, own_id: PeerId) -> Outlook:
    others = survey.online.union(survey.sites) - survey.gone - {own_id}
    lacking = {peer for peer in others if lacks_version(survey, peer)}
    if not lacking:
        return Outlook(end, SETTLING_S)
    end = end._replace(says=f"{end.says} It may be missing at {names_of(survey, lacking)}.")
    if online := lacking & survey.online:
        return Outlook(end, ONLINE_WAIT_S, f"{names_of(survey, online)} (still training or downloading)")
    return Outlook(end, OFFLINE_WAIT_S, f"{names_of(survey, lacking)} (offline)")


def lacks_version(survey: Survey, peer: PeerId) -> bool:
    """Return whether a member still needs others."""
    posts, version = survey.posts.get(peer, MemberPosts()), survey.current
    assert version is not None
    if posts.run is None:
        return posts.site is not None
    return (posts.run.generation, posts.run.model) != (survey.log.generation, version.model)


def _needed_members(survey: Survey, local: LocalRun) -> set[PeerId]:
    """Return the absent members that keep this device waiting."""
    failing = failing_members(survey)
    if local.awaits_start:
        return failing
    absent = {peer for peer in survey.voters if peer in failing or peer not in survey.learners}
    has_begun = any(site.trained for site in survey.sites.values())
    return absent if local.is_idle and has_begun and 2 * len(absent) >= len(survey.voters) else set()
