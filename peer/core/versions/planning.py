"""Decides when the next entry of the version log is due.

    a version is due ─▶ each member offers its newest and its best model
                     ─▶ the leader merges the newest ones, and the best ones, into two candidates
                     ─▶ each member evaluates both and the default version on its held-out rows, and signs the results
                     ─▶ the leader proposes the model with the lowest loss (`choice.py`)

Each step needs a quorum, and waits up to `patience_s` for the other online members. All members decide
from their documents (`MemberPosts`), so a restarted member continues where it was.

The agreement does not depend on held-out rows. A member that must not use them reports "unmeasured", and signs
evaluations without figures. The newest models then win.

A member loses its vote after a ban, after `leave`, or when a majority has not seen it for an hour.
"""

import math
from collections.abc import Collection

from peer.core.messages import PeerId
from peer.core.versions.bans import ban_entry, new_bans, version_before_bans
from peer.core.versions.log import MAX_VOTERS, FinishReason, LogEntry, SignedEvaluation, Version
from peer.core.versions.runs import left_behind
from peer.core.versions.survey import Survey

FLAT_SHARE = 0.66  # of the sites' weight. All judge the same curves, but slow or hostile ones may not follow.
OFFLINE_S = 3600.0  # until a majority removes an offline voter
STRAGGLER_FACTOR = 20  # a majority that has finished its rounds waits this multiple of `patience_s` for the others
FEW_VOTERS = 16
MAX_AT_ONCE = 16  # models in the store; a median has no more than these
FORGED_ROWS = 10**9
S_PER_VOTER = 6.0  # between two changes of more voters, because a change costs each member three writes


class VersionPlanner:
    """Adds time to the surveys. Call `note` with each new one."""

    def __init__(self, now: float) -> None:
        self.reason: FinishReason | None = None  # why a version is due
        self._now = now
        self.patience_s = math.inf
        self._majority_at = now  # when a majority was last online
        self._seen_at: dict[PeerId, float] = {}  # when each voter was last online
        self._voters: tuple[PeerId, ...] = ()
        self._voters_since = now
        self._quorum_since: dict[str, float] = {}  # by step

    def note(self, survey: Survey, now: float, patience_s: float) -> None:
        self._now = now
        self.patience_s = patience_s
        if survey.has_majority:
            self._majority_at = now
        if survey.log.voters != self._voters:
            self._voters = survey.log.voters
            self._voters_since = now
        self._seen_at = {peer: self._seen_at.get(peer, now) for peer in self._voters if peer not in survey.online}
        done = survey.members_at("done")
        steps = {
            "done": list(set(done) - left_behind(survey)),  # a site in a new run is no straggler
            "offers": list(survey.offers),
            "evaluations": list(survey.evaluators(survey.candidates)) if survey.candidates else [],
        }
        reached = [step for step, members in steps.items() if survey.is_quorum(members)]
        self._quorum_since = {step: self._quorum_since.get(step, now) for step in reached}
        self.reason = self._reason(survey, done)

    def _reason(self, survey: Survey, done: Collection[PeerId]) -> FinishReason | None:
        sites = survey.participants
        if survey.is_resting or not survey.has_news or not any(site.trained for site in sites.values()):
            return None
        if self._now < self._majority_at + self.patience_s and not survey.has_majority:  # it may reconnect soon
            return None
        if survey.has_finish_order and survey.log.newest != survey.log.default:
            return "finish"
        if len(done) == len(sites) or self._waited_s("done") >= STRAGGLER_FACTOR * self.patience_s:
            return "last round"
        if survey.has_finish_order:
            return "finish"
        return "no progress" if _is_flat(survey) else None

    def _waited_s(self, step: str) -> float:
        return self._now - self._quorum_since.get(step, math.inf)

    def _is_complete(self, survey: Survey, step: str, members: Collection[PeerId]) -> bool:
        """Return whether a quorum has done a step, and the other members have done it too or are late."""
        expected = [peer for peer in survey.learners if peer in survey.poll.votes]  # a newcomer may have none yet
        is_over = all(peer in members for peer in expected) or self._waited_s(step) >= self.patience_s
        return survey.is_quorum(members) and is_over and survey.late_judges.issubset(members)

    def has_offers(self, survey: Survey) -> bool:
        """Return whether the leader can merge."""
        return self._is_complete(survey, "offers", survey.offers)

    def has_evaluations(self, survey: Survey) -> bool:
        """Return whether the leader can choose between its candidates."""
        return bool(survey.candidates) and self._is_complete(
            survey, "evaluations", survey.evaluators(survey.candidates)
        )

    def upkeep_entry(self, survey: Survey) -> LogEntry | None:
        """Return an entry that is due before any version: a rollback, a ban, other voters, or late evaluations."""
        log = survey.log
        if survey.rollbacks:
            return LogEntry(log.head, log.voters, rollback=survey.rollbacks[0], coverage=survey.present_coverage)
        if new_bans(survey):
            return ban_entry(survey, version_before_bans(survey))
        voters = self._next_voters(survey)
        late = late_evaluations(survey, log.current)
        if voters != log.voters or late:
            return LogEntry(log.head, voters, evaluations=late)
        return None

    def _next_voters(self, survey: Survey) -> tuple[PeerId, ...]:
        """Return the training members, without those that have been offline for long."""
        voters = survey.log.voters
        pause_s = S_PER_VOTER * len(voters) if len(voters) > FEW_VOTERS and self.reason is None else 0.0
        if (self._now < self._voters_since + pause_s and not survey.lost) or not survey.training:
            return voters
        forgotten = {peer for peer, seen_at in self._seen_at.items() if self._now >= seen_at + OFFLINE_S}
        staying = [peer for peer in voters if peer not in forgotten and peer not in survey.gone | survey.measuring]
        if not len(survey.log):  # the founder votes further only if it trains
            staying = [peer for peer in staying if peer in survey.sites or peer in survey.learners]
        joining = [peer for peer in survey.training if peer not in staying]
        remaining = [peer for peer in (*staying, *joining) if peer not in survey.lost]
        return tuple(sorted(remaining[:MAX_VOTERS] or survey.voters))


def _is_flat(survey: Survey) -> bool:
    """Return whether enough sites find that the loss has stopped falling."""
    flat = [peer for peer in survey.members_at("flat") if peer not in survey.broken]
    if flat and survey.is_quorum(survey.offers):  # the agreement has begun; later changes are news for the next version
        return True
    weights = survey.weights([peer for peer, site in survey.participants.items() if site.stage != "unmeasured"])
    if survey.is_bounded and len(flat) < min(2, len(weights.keys() - survey.broken)):
        return False  # one site may be broken, claim any size, and not be judged yet
    return sum(weights[peer] for peer in flat) >= FLAT_SHARE


def late_evaluations(survey: Survey, version: Version | None) -> tuple[SignedEvaluation, ...]:
    """Return the evaluations of a version by its contributors that the log lacks."""
    if version is None:
        return ()
    published = survey.counted_evaluations(version.model)
    known = survey.log.evaluations(version)
    return tuple(published[one.peer] for one in version.contributors if one.peer in published and one.peer not in known)
