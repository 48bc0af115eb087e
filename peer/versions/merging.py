"""A training member's work for the next version: it offers its models, merges them as the leader, and evaluates.

`peer.core.versions.planning` describes the steps. Only the leader computes the merge, so all get the same bytes.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import trio
from msgspec.structs import replace

from peer.config.components import SCRIPT_TASK
from peer.config.swarm_file import SwarmFile, canonical
from peer.core.marks import mark_of, marks_of
from peer.core.messages import PeerId
from peer.core.rounds.influence import WeightLossCause
from peer.core.run.course import Course
from peer.core.run.needs import Needs
from peer.core.versions.choice import (
    best_candidate,
    contributors,
    is_mixed,
    is_parent_better,
    is_settled,
    source_of,
    version_entry,
    with_model_of,
)
from peer.core.versions.joint import joint_models, missing_sites, must_win
from peer.core.versions.lineage import base_of
from peer.core.versions.log import Contributor, LogEntry, Version
from peer.core.versions.planning import VersionPlanner
from peer.core.versions.posts import MAX_AWAITED, Approval, Candidates, ModelOffer, OpenChoice
from peer.core.versions.runs import is_superseded, run_of
from peer.core.versions.survey import Survey
from peer.core.versions.trust import deserves_approval, is_approved
from peer.errors import InvalidModelError, NetError
from peer.identity import Identity
from peer.learning.shell import LearningLoop
from peer.node.node import Node
from peer.status.site_figures import SiteFigures, favours_earlier_models
from peer.store.content_index import NEXT_VERSION, OPEN_CANDIDATES
from peer.store.content_objects import StoredObject
from peer.store.tensor_file import snapshot_size
from peer.versions.averaging import Average, ModelAverager, too_few_models
from peer.versions.best import BestModel
from peer.versions.evaluating import ModelEvaluator
from peer.versions.files import VersionFiles
from peer.versions.ledger import figures_in
from peer.versions.member_log import outages_in
from peer.versions.posts import (
    APPROVAL,
    CANDIDATES,
    EVALUATIONS,
    LATE_EVALUATION,
    OFFER,
    OPEN_CHOICE,
    PARENT_EVALUATION,
    PostBoard,
)
from peer.versions.review import VersionReview

MAX_APPROVED = 12  # models in one post
MAX_DISTRUSTED = 100  # leaders in one post; this is more than a third of the voters
MAX_NEIGHBOURS = 200  # in one offer
REJECTED_PART = 0.1  # of its expected weight; a neighbour with less is not in the local model
SOURCE_PATIENCE = 1 / 3  # of a step's patience; then any member that has the candidates will do


class MergeResult(NamedTuple):
    """The leader's candidates with the hashes of their files, and the members behind them."""

    models: dict[bytes, bytes]
    contributors: tuple[Contributor, ...]
    round: int
    parent: Version | None
    joint: bytes = b""  # the candidate that all sites have trained, if later rounds have lacked some


class MemberParts(NamedTuple):
    """The parts of a device that outlive a learning loop."""

    identity: Identity
    node: Node
    board: PostBoard
    files: VersionFiles
    planner: VersionPlanner
    review: VersionReview
    looks_broken: Callable[[PeerId], bool | None]  # None: this device has not judged that member
    has_sent_invalid_model: Callable[[PeerId], bool]


class VersionMerge:
    """The work of one learning loop. Methods raise `NetError`, `StateError`, `StoreError` or `TrainerError`."""

    def __init__(
        self, parts: MemberParts, learning: LearningLoop, swarm: SwarmFile, best: BestModel, evaluator: ModelEvaluator
    ) -> None:
        self._board = parts.board
        self._files = parts.files
        self._planner = parts.planner
        self._review = parts.review
        self._learning = learning
        self._swarm = swarm
        self._best = best
        self._evaluator = evaluator
        self._attempt: object = None  # `_offer` and `_merged` are valid while this stays the same
        self._offer: ModelOffer | None = None
        self._merged: MergeResult | None = None
        self._seen: tuple[tuple[bytes, ...], float] = ((), 0.0)  # the newest candidates, and since when

    async def withdraw_outdated(self) -> None:
        """Withdraw the offer and the candidates if their version has been made, or is no longer due."""
        attempt = self._attempt_in(self._board.survey())
        if attempt != self._attempt:
            self._offer = None
            self._merged = None
            await self._board.publish(dict.fromkeys([OFFER, CANDIDATES]))
            await self._files.release(NEXT_VERSION)
            self._attempt = attempt

    def _attempt_in(self, survey: Survey) -> object:
        return (
            survey.log.era,
            survey.settings,
            survey.has_majority,
            self._planner.reason is not None,
            survey.late_judges,
        )

    async def step(self, *, may_offer: bool, is_late: bool) -> None:
        """Do the work that is due. `is_late` is as in `SiteReporter`."""
        survey = self._board.survey()
        is_due = self._planner.reason is not None
        if self._attempt != self._attempt_in(survey):
            return
        if is_due and may_offer and self._offer is None:
            self._review.was_late = is_late and self._planner.reason == "no progress"
            await self._make_offer(survey)
        elif is_due and survey.leader == self._board.own_id and self._merged is None:
            awaits_upkeep = survey.has_majority and self._planner.upkeep_entry(survey) is not None
            if self._planner.has_offers(survey) and not awaits_upkeep:
                await (self._reopen(survey, survey.open_choice) if survey.open_choice else self._merge(survey))
        elif survey.candidates:
            await self._evaluate_candidates(survey)
        else:
            await self._evaluate_late(survey)

    def entry(self, survey: Survey) -> LogEntry | None:
        """Return the entry of the next version, if this member leads and has all evaluations."""
        merged = self._merged
        reason = self._planner.reason
        if merged is None or reason is None or tuple(merged.models) != survey.candidates:
            return None
        approved = self._approved(survey, merged.models)
        if self._attempt != self._attempt_in(survey) or not approved or not self._planner.has_evaluations(survey):
            return None
        is_decided = merged.joint in approved and must_win(survey, _ended_scripts(survey, merged.joint))
        model = merged.joint if is_decided else best_candidate(survey, approved)
        version = Version(
            number=survey.log.next_number if survey.has_majority else 0,
            model=model,
            sha256=merged.models[model],
            size_bytes=self._size_bytes,
            round=merged.round,
            made_s=int(time.time()),
            reason=reason,
            is_earlier=model != survey.candidates[0],
            contributors=merged.contributors,
            settings=canonical(self._swarm),
            is_robust=survey.is_robust,
            is_interim=reason == "no progress" and not is_settled(survey),
        )
        figures = [figures_in(one.figures) for one in survey.counted_evaluations(model).values()]
        parent = None if favours_earlier_models(figures, is_robust=survey.is_robust) else merged.parent
        if parent is not None and is_approved(survey, parent.model) and is_parent_better(survey, version, parent):
            version = with_model_of(parent, version)
        return version_entry(survey, version)

    def _approved(self, survey: Survey, models: Iterable[bytes]) -> list[bytes]:
        return [model for model in models if is_approved(survey, model)]

    @property
    def _size_bytes(self) -> int:
        opened = self._learning.progress.opened
        assert opened is not None, "the trainer is open"
        return snapshot_size(opened.width)

    async def _fetch(self, model: bytes, holders: Sequence[PeerId] = ()) -> StoredObject:
        return await self._files.fetch(model, holders, NEXT_VERSION, self._size_bytes)

    async def _make_offer(self, survey: Survey) -> None:
        generation = survey.log.generation
        newest = await self._best.write_newest("offered", NEXT_VERSION)
        best = newest if self._best.stored is None else await self._fetch(self._best.stored.digest)
        recent = list(self._learning.sites.influence.among(survey.training).items())[-MAX_NEIGHBOURS:]
        mixed = marks_of(peer for peer, one in recent if one.got > REJECTED_PART * one.due)
        dropped = marks_of(peer for peer, one in recent if one.is_left_out and one.cause is WeightLossCause.REJECTED)
        offer = ModelOffer(generation, newest.root.round, newest.digest, best.digest, mixed, dropped - mixed)
        await self._board.publish({OFFER: offer})
        self._offer = offer

    # The leader -------------------------------------------------------------------------------------------------------

    async def _merge(self, survey: Survey) -> None:
        """Publish the merge of the newest models, that of the best ones if these differ, and that of joint ones."""
        generation = survey.log.generation
        newest = await self._average(survey, {peer: offer.newest for peer, offer in survey.offers.items()})
        offers = {peer: offer for peer, offer in survey.offers.items() if peer not in newest.failed}
        present = [*offers, *(peer for peer in newest.unreached if is_mixed(survey, peer))]
        if not survey.is_quorum(offers if survey.is_robust else present):  # a median needs enough honest models
            raise too_few_models(newest.unreached, newest.cause)
        models = [newest.model]
        if any(offer.best != offer.newest for offer in offers.values()):
            with contextlib.suppress(NetError):
                best = await self._average(survey, {peer: offer.best for peer, offer in offers.items()})
                models += [] if best.failed else [best.model]
        lost: list[PeerId] = []
        joint = b""
        if joints := joint_models(survey):
            with contextlib.suppress(NetError):
                models.append((await self._average(survey, {peer: one.model for peer, one in joints.items()})).model)
                joint = models[-1].digest
                lost = sorted(missing_sites(survey) - set(present)) if self._planner.reason == "last round" else []
        hashes = {stored.digest: await self._files.sha256(stored.digest) for stored in models}
        parent = await self._stored_parent(survey)
        candidates = Candidates(
            generation, tuple(hashes), parent.model if parent else None, marks_of(lost[:MAX_AWAITED])
        )
        await self._board.publish({CANDIDATES: candidates})
        self._merged = MergeResult(hashes, contributors(survey, present), newest.model.root.round, parent, joint)

    async def _reopen(self, survey: Survey, choice: OpenChoice) -> None:
        """Publish the candidates of the last version again."""
        generation = survey.log.generation
        holders = [peer for peer in sorted(survey.online & survey.posts.keys()) if survey.posts[peer].open_choice]
        models = [await self._fetch(model, holders) for model in choice.models]
        hashes = {model: await self._files.sha256(model) for model in choice.models}
        present = sorted(survey.evaluators(choice.models).union(survey.offers))
        await self._board.publish({CANDIDATES: Candidates(generation, choice.models)})
        self._merged = MergeResult(hashes, contributors(survey, present), models[0].root.round, None)

    async def _average(self, survey: Survey, models: Mapping[PeerId, bytes]) -> Average:
        name = f"version {survey.log.next_number}" if survey.has_majority else "provisional version"
        rounds = sorted(offer.round for offer in survey.offers.values())
        round = rounds[len(rounds) // 2 if survey.is_robust else -1]
        averager = ModelAverager(self._files, self._learning.supervisor, name, round, is_robust=survey.is_robust)
        return await averager.average(
            models, {one.peer: one.share for one in contributors(survey, models) if one.share}
        )

    async def _stored_parent(self, survey: Survey) -> Version | None:
        """Return the version to beat, unless a banned member has a share in it, or no online member has its model."""
        parent = survey.log.parent_for(survey.offers)
        if parent is None or survey.banned & parent.learned_from or is_superseded(survey, parent):
            return None
        try:
            await self._fetch(parent.model, sorted(survey.online))
        except NetError:
            return None
        return parent

    # All members ------------------------------------------------------------------------------------------------------

    async def _evaluate_candidates(self, survey: Survey) -> None:
        if self._board.own_id in survey.evaluators(survey.candidates):
            if survey.open_choice is not None and (earlier := self._board.own.approval) is not None:
                await self._board.publish({APPROVAL: replace(earlier, generation=survey.log.generation)})
            return
        if not (sources := self._sources(survey)):
            return
        models = dict(zip(EVALUATIONS, survey.candidates, strict=False))
        if survey.parent is not None:
            models[PARENT_EVALUATION] = survey.parent
        figures: dict[bytes, SiteFigures] = {}
        for model in models.values():
            if (found := await self._evaluator.details(await self._fetch(model, sources))) is not None:
                figures[model] = self._with_start(self._with_course(found))
        approval = {APPROVAL: await self._approval(survey, figures)} if survey.is_robust else {}
        others = {**approval, **await self._keep_open(survey.choice_to_keep)}
        room_bytes = self._board.room_for_evaluations(others) // len(models)
        valid = {key: model for key, model in models.items() if model in figures}
        signed = {key: self._evaluator.signed(model, figures[model], room_bytes) for key, model in valid.items()}
        await self._board.publish({**dict.fromkeys([*EVALUATIONS, PARENT_EVALUATION]), **signed, **others})
        if valid != models:
            raise InvalidModelError("a candidate does not fit this device's model, so it is not evaluated")

    def _with_start(self, figures: SiteFigures, number: int = 0) -> SiteFigures:
        """Add where the training for version `number` has begun, by default for the next one."""
        survey = self._board.survey()
        base = base_of(survey.log, number)
        first_step = next((one.first_step for one in self._files.ledger.stints if one.base == base), None)
        run_start = run_of(survey, self._board.own_id).first_version
        return self._board.policy.redact(replace(figures, first_step=first_step, run_start=run_start))

    def _with_course(self, figures: SiteFigures) -> SiteFigures:
        """Add the epochs, outages and repeats of the local script, or the outages in the ledger."""
        if self._swarm.task.name != SCRIPT_TASK:
            return self._with_outages(figures)
        figures = self._with_needs(figures)
        course, position = self._board.own.course, self._board.own.position
        if position is None:
            return figures
        steps = position.at(self._learning.round).steps
        figures = replace(figures, epochs=min(steps, position.length or steps) / position.epoch_steps)
        if course is None or course.attempt != position.attempt:
            return figures
        shown = Course(repeats=course.repeats, outages=course.outages)
        return replace(figures, course=shown) if shown != Course() or figures.released else figures

    def _with_needs(self, figures: SiteFigures) -> SiteFigures:
        survey, own = self._board.survey(), self._board.own.needs or Needs()
        needed = {peer: survey.posts[peer].needs for peer in survey.sites_in(own.sites)}
        ended = marks_of(peer for peer, post in needed.items() if post and post.last_round is not None)
        offline = marks_of(needed.keys() - survey.learners)
        return replace(figures, released=own.released & marks_of(needed), ended=ended & offline - own.released)

    def _with_outages(self, figures: SiteFigures) -> SiteFigures:
        survey = self._board.survey()
        rounds = range(max((one.round for one in survey.log.versions.values()), default=0), self._learning.round)
        if outages := outages_in(self._files.ledger.events, survey.weights(survey.sites), rounds):
            return self._board.policy.redact(replace(figures, course=Course(outages=outages), rounds=len(rounds)))
        return figures

    async def _keep_open(self, choice: OpenChoice | None) -> dict[str, OpenChoice]:
        """Keep the fetched candidates for lost sites, and return the post about them."""
        if choice is None:
            return {}
        for model in choice.models:
            await self._files.fetch(model, (), OPEN_CANDIDATES, self._size_bytes)
        await self._files.release(OPEN_CANDIDATES, keep=choice.models)
        return {OPEN_CHOICE: choice}

    def _sources(self, survey: Survey) -> list[PeerId]:
        """Return the members to fetch the candidates from, or nothing to wait. Only a few use the leader's line."""
        if self._seen[0] != survey.candidates:
            self._seen = (survey.candidates, trio.current_time())
        waited = (trio.current_time() - self._seen[1]) / self._planner.patience_s
        leader = survey.leader
        source = source_of(survey, self._board.own_id)
        assert leader is not None and source is not None, "the leader has published the candidates"  # noqa: PT018
        holders = sorted(survey.evaluators(survey.candidates) & survey.online - {leader})
        if source == leader or source in holders:
            return [source]
        if waited < SOURCE_PATIENCE:
            return []
        return holders or [leader] * (waited >= 1)

    async def _approval(self, survey: Survey, figures: Mapping[bytes, SiteFigures]) -> Approval:
        """Approve the models that are about as good here as this site's offer, or else as its own merge."""
        before = survey.approvals.get(self._board.own_id, Approval(survey.log.generation))
        leader = survey.leader
        approved = await self._as_good_as(await self._fetch(self._offer.newest), figures) if self._offer else []
        if set(approved).isdisjoint(survey.candidates):  # the local model may fit the local rows unusually well
            own = await self._average(survey, {peer: offer.newest for peer, offer in survey.offers.items()})
            approved = await self._as_good_as(own.model, figures)
        distrusted = before.distrusted
        if leader is not None and set(approved).isdisjoint(survey.candidates) and len(distrusted) < MAX_DISTRUSTED:
            distrusted |= {mark_of(leader)}
        kept = [model for model in before.models if model not in approved]
        return Approval(before.generation, (*kept, *approved)[-MAX_APPROVED:], distrusted)

    async def _as_good_as(self, honest: StoredObject, figures: Mapping[bytes, SiteFigures]) -> list[bytes]:
        honest_loss = await self._evaluator.loss(honest)
        losses = {model: one.main.loss for model, one in figures.items() if one.main}
        return [model for model in figures if deserves_approval(losses.get(model), honest_loss)]

    def unevaluated(self, survey: Survey) -> Version | None:
        """Return the newest version, if this member has missed its evaluation."""
        version = survey.log.newest
        own_id = self._board.own_id
        if version is None or all(one.peer != own_id for one in version.contributors):
            return None
        has_evaluated = own_id in survey.log.evaluations(version) or own_id in survey.evaluations(version.model)
        return None if has_evaluated else version

    async def _evaluate_late(self, survey: Survey) -> None:
        if (version := self.unevaluated(survey)) is not None:
            stored = await self._files.keep_version(version, survey.online)
            if (figures := await self._evaluator.details(stored)) is None:
                raise InvalidModelError(f"{stored.cid} does not fit this device's model, so it is not evaluated")
            room_bytes = self._board.room_for_evaluations({})
            figures = self._with_start(self._with_course(figures), version.number)
            await self._board.publish({LATE_EVALUATION: self._evaluator.signed(stored.digest, figures, room_bytes)})


def _ended_scripts(survey: Survey, model: bytes) -> set[PeerId]:
    """Return the sites that could not judge a model, because their scripts had ended."""
    signed = survey.counted_evaluations(model)
    return {peer for peer, one in signed.items() if figures_in(one.figures).script_flaw == "unjudged"}
