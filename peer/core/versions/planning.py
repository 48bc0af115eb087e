"""Decides when the swarm rests, when the next entry of the version log is due, and what that entry contains.

    a version is due ─▶ each member offers its newest and its best model
                     ─▶ the leader merges the newest ones, and the best ones, into two candidates
                     ─▶ each member evaluates both on its held-out rows, and signs the results
                     ─▶ the leader proposes the candidate with the lower loss

Each step needs a majority of the voters, and waits up to `patience_s` for the other online members. All members decide
from their documents (`MemberPosts`), so a restarted member continues where it was.

The agreement does not depend on held-out rows. A member that must not use them reports "unmeasured", and signs
evaluations without figures. The newest models then win.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Literal, NamedTuple

import msgspec

from peer.core.messages import Count, Digest, PeerId
from peer.core.versions.log import (
    MAX_VOTERS,
    Contributor,
    Coverage,
    FinishReason,
    LogEntry,
    RollbackOrder,
    SignedEvaluation,
    Stamp,
    Version,
    VersionLog,
)
from peer.core.versions.paxos import Poll, Vote

FLAT_SHARE = 2 / 3  # of the online rows; some site always sets a record by chance in a large swarm
OFFLINE_S = 3600.0  # until a majority removes an offline voter
STRAGGLER_FACTOR = 20  # a majority that has finished its rounds waits this multiple of `patience_s` for the others
FEW_VOTERS = 16
S_PER_VOTER = 6.0  # between two changes of more voters, because a change costs each member three writes

SiteStage = Literal["improving", "unmeasured", "flat", "done"]


class SiteState(msgspec.Struct, frozen=True, array_like=True):
    """The state of a member's training. "flat": its held-out loss has stopped improving in `epoch`."""

    data: Stamp
    trained: Stamp  # the data of its last finished round; empty before the first one
    rows: Count
    epoch: Count
    settings: Stamp  # that it trains with
    stage: SiteStage


class ModelOffer(msgspec.Struct, frozen=True, array_like=True):
    """A member's models for the version that follows `epoch`."""

    epoch: Count
    round: Count
    newest: Digest
    best: Digest


class Candidates(msgspec.Struct, frozen=True, array_like=True):
    """The leader's merge of the newest models, and perhaps that of the best ones."""

    epoch: Count
    models: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=2)]


class FounderOrder(msgspec.Struct, frozen=True, array_like=True):
    """A founder's newest order: to return to version `number`, or with 0 to finish `epoch`."""

    at: Count
    epoch: Count
    number: Count = 0


class MemberPosts(NamedTuple):
    """The parts of one member's document that concern versions."""

    name: str = ""
    vote: Vote | None = None
    site: SiteState | None = None
    offer: ModelOffer | None = None
    candidates: Candidates | None = None
    evaluations: tuple[SignedEvaluation, ...] = ()  # with valid signatures
    order: FounderOrder | None = None


@dataclass(frozen=True)
class Survey:
    """One member's knowledge at one moment."""

    log: VersionLog
    posts: Mapping[PeerId, MemberPosts]
    online: frozenset[PeerId]
    learners: frozenset[PeerId]  # the online members that have a trainer and no pause
    gone: frozenset[PeerId]  # banned, or has left
    founders: Collection[PeerId]
    settings: bytes  # a stamp that includes scheduled changes
    has_last_round: bool

    @cached_property
    def sites(self) -> dict[PeerId, SiteState]:
        """The members that have loaded their data, online or not."""
        return {peer: posts.site for peer, posts in sorted(self.posts.items()) if posts.site and peer not in self.gone}

    @cached_property
    def training(self) -> dict[PeerId, SiteState]:
        return {peer: site for peer, site in self.sites.items() if peer in self.learners}

    def members_at(self, stage: SiteStage) -> list[PeerId]:
        """Return the online members that have reached `stage` since the newest version and settings."""
        wanted = (stage, self.log.epoch, self.settings)
        return [peer for peer, site in self.training.items() if (site.stage, site.epoch, site.settings) == wanted]

    @cached_property
    def poll(self) -> Poll:
        voters = frozenset(self.log.voters) - self.gone
        if not voters:  # the first founder that remains takes over
            voters = frozenset([peer for peer in self.founders if peer not in self.gone][:1])
        votes = {peer: posts.vote for peer, posts in self.posts.items() if posts.vote and peer not in self.gone}
        leaders = sorted(voters & self.training.keys()) or sorted(voters & self.online)
        return Poll(Vote(len(self.log), self.log.head), voters, votes, self.online, leaders)

    @property
    def is_behind(self) -> bool:
        """Whether an online member has entries that the local log lacks."""
        return any(vote.length > len(self.log) for peer, vote in self.poll.votes.items() if peer in self.online)

    @cached_property
    def rollbacks(self) -> list[RollbackOrder]:
        """The rollbacks that are not in the log yet, oldest first. They apply at once, even without a majority."""
        found = (RollbackOrder(order.at, founder, order.number) for founder, order in self._orders.items())
        return sorted(one for one in found if one.number in self.log.versions and one not in self.log.rollbacks)

    @property
    def current(self) -> Version | None:
        """The version that commands use."""
        if self.rollbacks:
            return self.log.versions[self.rollbacks[-1].number]
        return self.log.current

    @property
    def restart_point(self) -> tuple[int, ...]:
        """Changes each time that trainers must continue from `current`. It is empty if they need not."""
        if self.rollbacks:
            return self.log.epoch, self.rollbacks[-1].at
        return (self.log.epoch,) if self.log.ends_training else ()

    @property
    def has_finish_order(self) -> bool:
        return any(order.epoch == self.log.epoch and not order.number for order in self._orders.values())

    @cached_property
    def has_news(self) -> bool:
        """Whether members, data or settings differ from those of the newest version or rollback."""
        coverage = self.log.coverage
        if coverage is None or coverage.settings != self.settings:
            return True
        for peer, site in self.sites.items():
            covered = coverage.data.get(peer, b"")
            if covered != site.data and (peer in self.training or covered != site.trained):
                return True
        return False

    @property
    def is_resting(self) -> bool:
        return bool(self.rollbacks) or (self.log.ends_training and not self.has_news)

    @cached_property
    def offers(self) -> dict[PeerId, ModelOffer]:
        found = {peer: self.posts[peer].offer for peer in self.training}
        return {peer: offer for peer, offer in found.items() if offer and offer.epoch == self.log.epoch}

    @property
    def candidates(self) -> tuple[bytes, ...]:
        """The models that the leader wants evaluated."""
        leader = self.poll.leader
        found = self.posts[leader].candidates if leader in self.training else None
        return found.models if found and found.epoch == self.log.epoch else ()

    def evaluations(self, model: bytes) -> dict[PeerId, SignedEvaluation]:
        """Return the evaluations of a model that are in the members' documents."""
        return {peer: one for peer in self.sites for one in self.posts[peer].evaluations if one.model == model}

    def evaluators(self, models: Iterable[bytes]) -> set[PeerId]:
        """Return the members that have evaluated all these models."""
        return set(self.sites).intersection(*map(self.evaluations, models))

    def is_majority(self, members: Iterable[PeerId]) -> bool:
        return len(self.poll.voters.intersection(members)) >= self.poll.num_needed

    @property
    def _orders(self) -> dict[PeerId, FounderOrder]:
        found = {founder: self.posts.get(founder, MemberPosts()).order for founder in self.founders}
        return {founder: order for founder, order in found.items() if order}


class VersionPlanner:
    """Adds time to the surveys. Call `note` with each new one."""

    def __init__(self, now: float) -> None:
        self.reason: FinishReason | None = None  # why a version is due, even if no majority is online
        self._now = now
        self._patience_s = math.inf
        self._seen_at: dict[PeerId, float] = {}  # when each voter was last online
        self._voters: tuple[PeerId, ...] = ()
        self._voters_since = now
        self._majority_since: dict[str, float] = {}  # by step

    def note(self, survey: Survey, now: float, patience_s: float) -> None:
        self._now = now
        self._patience_s = patience_s
        if survey.log.voters != self._voters:
            self._voters = survey.log.voters
            self._voters_since = now
        self._seen_at = {peer: self._seen_at.get(peer, now) for peer in self._voters if peer not in survey.online}
        steps = {
            "done": survey.members_at("done"),
            "offers": list(survey.offers),
            "evaluations": list(survey.evaluators(survey.candidates)) if survey.candidates else [],
        }
        reached = [step for step, members in steps.items() if survey.is_majority(members)]
        self._majority_since = {step: self._majority_since.get(step, now) for step in reached}
        self.reason = self._reason(survey, steps["done"])

    def _reason(self, survey: Survey, done: Collection[PeerId]) -> FinishReason | None:
        sites = survey.training
        if survey.is_resting or not survey.has_news or not any(site.trained for site in sites.values()):
            return None
        if len(done) == len(sites) or self._waited_s("done") >= STRAGGLER_FACTOR * self._patience_s:
            return "last round"
        if survey.has_finish_order:
            return "finish"
        flat = [sites[peer] for peer in survey.members_at("flat")]
        measured = [site for site in sites.values() if site.stage != "unmeasured"]
        if flat and _rows(flat) >= FLAT_SHARE * _rows(measured):
            return "no progress"
        return None

    def _waited_s(self, step: str) -> float:
        return self._now - self._majority_since.get(step, math.inf)

    def _is_complete(self, survey: Survey, step: str, members: Collection[PeerId]) -> bool:
        """Return whether a majority has done a step, and the other members have done it too or are late."""
        expected = [peer for peer in survey.learners if peer in survey.poll.votes]  # older releases have no vote
        is_over = all(peer in members for peer in expected) or self._waited_s(step) >= self._patience_s
        return survey.is_majority(members) and is_over

    def has_offers(self, survey: Survey) -> bool:
        """Return whether the leader can merge."""
        return self._is_complete(survey, "offers", survey.offers)

    def has_evaluations(self, survey: Survey) -> bool:
        """Return whether the leader can choose between its candidates."""
        return bool(survey.candidates) and self._is_complete(
            survey, "evaluations", survey.evaluators(survey.candidates)
        )

    def upkeep_entry(self, survey: Survey) -> LogEntry | None:
        """Return an entry that is due before any version: a rollback, other voters, or late evaluations."""
        log = survey.log
        if survey.rollbacks:
            coverage = Coverage(survey.settings, {peer: site.data for peer, site in survey.sites.items()})
            return LogEntry(log.head, log.voters, rollback=survey.rollbacks[0], coverage=coverage)
        voters = self._next_voters(survey)
        late = _late_evaluations(survey)
        if voters != log.voters or late:
            return LogEntry(log.head, voters, evaluations=late)
        return None

    def _next_voters(self, survey: Survey) -> tuple[PeerId, ...]:
        """Return the training members, without those that have been offline for long."""
        voters = survey.log.voters
        pause_s = S_PER_VOTER * len(voters) if len(voters) > FEW_VOTERS and self.reason is None else 0.0
        if self._now < self._voters_since + pause_s or not survey.training:
            return voters
        forgotten = {peer for peer, seen_at in self._seen_at.items() if self._now >= seen_at + OFFLINE_S}
        staying = [peer for peer in voters if peer not in forgotten and peer not in survey.gone]
        if not len(survey.log):  # the founder votes further only if it trains
            staying = [peer for peer in staying if peer in survey.sites or peer in survey.learners]
        joining = [peer for peer in survey.training if peer not in staying]
        return tuple(sorted([*staying, *joining][:MAX_VOTERS]))


def _rows(sites: Iterable[SiteState]) -> int:
    return sum(max(1, site.rows) for site in sites)


def _late_evaluations(survey: Survey) -> tuple[SignedEvaluation, ...]:
    """Return the evaluations of the current version by its contributors that the log lacks."""
    version = survey.log.current
    if version is None:
        return ()
    published = survey.evaluations(version.model)
    missing = [one.peer for one in version.contributors if one.peer not in survey.log.evaluations(version)]
    return tuple(published[peer] for peer in missing if peer in published)


def contributors(
    survey: Survey, present: Collection[PeerId], weigh: Callable[[list[int]], Sequence[float]]
) -> tuple[Contributor, ...]:
    """Return the voters with their shares in a merge of the `present` members' models.

    `weigh(rows)` returns the weights of sites, or nothing if all count the same. A member has no share if it has not
    trained, or if it has joined after the last round.
    """
    log = survey.log
    sites = {peer: site for peer, site in survey.sites.items() if peer in survey.poll.voters}
    counted = [peer for peer, site in sites.items() if peer in present and site.trained]
    has_same_rounds = log.coverage is not None and log.coverage.settings == survey.settings and not log.ends_training
    if survey.has_last_round and has_same_rounds and log.current is not None:
        earlier = {one.peer for one in log.current.contributors if one.share or not one.is_present}
        counted = [peer for peer in counted if peer in earlier] or counted
    weights = weigh([sites[peer].rows for peer in counted]) or [1 / len(counted) for _ in counted]
    shares = dict(zip(counted, weights, strict=True))
    return tuple(
        Contributor(peer, survey.posts[peer].name, site.rows, min(1.0, shares.get(peer, 0.0)), peer in present)
        for peer, site in sites.items()
    )


def best_candidate(survey: Survey) -> bytes:
    """Return the candidate with the lowest loss on the rows of all members. The first one wins a tie."""
    models = survey.candidates
    results = {model: survey.evaluations(model) for model in models}
    judges = [peer for peer in sorted(survey.evaluators(models)) if all(_has_loss(results[m][peer]) for m in models)]

    def total_loss(model: bytes) -> float:
        evaluations = (results[model][peer] for peer in judges)
        return sum(max(1, one.rows) * (one.loss or 0.0) for one in evaluations)

    return min(models, key=total_loss)


def _has_loss(evaluation: SignedEvaluation) -> bool:
    return evaluation.loss is not None and math.isfinite(evaluation.loss)


def version_entry(survey: Survey, version: Version) -> LogEntry:
    """Return the entry of a new version. Data that a member has not trained on yet remains news."""
    data = {peer: site.trained for peer, site in survey.sites.items()}
    if version.reason != "finish":  # online members have had their chance
        data |= {peer: site.data for peer, site in survey.training.items()}
    published = survey.evaluations(version.model)
    evaluations = tuple(published[one.peer] for one in version.contributors if one.peer in published)
    coverage = Coverage(survey.settings, data)
    return LogEntry(survey.log.head, survey.log.voters, version, coverage=coverage, evaluations=evaluations)
