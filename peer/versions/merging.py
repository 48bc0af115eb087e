"""A training member's work for the next version: it offers its models, merges them as the leader, and evaluates.

`peer.core.versions.planning` describes the steps. Only the leader computes the merge, so all get the same bytes.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgspec
import structlog
import trio

from peer.config.sites import counts_rows, is_plain_mean
from peer.config.swarm_file import SwarmFile, canonical
from peer.core.messages import PeerId
from peer.core.versions.log import Contributor, LogEntry, SignedEvaluation, Version
from peer.core.versions.planning import (
    Candidates,
    ModelOffer,
    Survey,
    VersionPlanner,
    best_candidate,
    contributors,
    version_entry,
)
from peer.errors import NetError, StoreError
from peer.identity import Identity
from peer.learning.shell import LearningLoop
from peer.node.content import TRAINED_ALONE
from peer.status.site_figures import SiteFigures
from peer.store.content_index import MERGED_MODEL, NEXT_VERSION
from peer.store.content_objects import StoredObject
from peer.store.tensor_file import snapshot_size
from peer.train.client.requests import AdmitModel, EvaluateModel, MergeModels, TrainerOpened
from peer.versions.best import BestModel
from peer.versions.files import VersionFiles
from peer.versions.posts import CANDIDATES, EVALUATIONS, LATE_EVALUATION, OFFER, PostBoard

MAX_MERGED = 16  # models, those of the largest sites; after many mixes, each of them has learned from all sites
MERGED_SHARE = 1 / 2  # of `store.content_bytes`

log = structlog.get_logger()


class MergeResult(NamedTuple):
    """The leader's candidates with the hashes of their files, and the members behind them."""

    models: dict[bytes, bytes]
    contributors: tuple[Contributor, ...]
    round: int


class MemberParts(NamedTuple):
    """The parts of a device that outlive a learning loop."""

    identity: Identity
    board: PostBoard
    files: VersionFiles
    planner: VersionPlanner


class VersionMerge:
    """The work of one learning loop. Methods raise `NetError`, `StateError`, `StoreError` or `TrainerError`."""

    def __init__(self, parts: MemberParts, learning: LearningLoop, swarm: SwarmFile, best: BestModel) -> None:
        self._identity, self._board, self._files, self._planner = parts
        self._learning = learning
        self._swarm = swarm
        self._best = best
        self._period: object = None  # `_offer` and `_merged` are valid while this stays the same
        self._offer: ModelOffer | None = None
        self._merged: MergeResult | None = None

    async def step(self, period: bytes, *, may_offer: bool) -> None:
        """Do the work that is due. `period` is as in `BestModel.begin`."""
        survey = self._board.survey()
        is_due = self._planner.reason is not None and survey.poll.has_majority
        if self._period != (period, is_due):
            await self._withdraw()
            self._period = (period, is_due)
        if is_due and may_offer and self._offer is None:
            await self._make_offer(survey)
        elif is_due and survey.poll.leader == self._board.own_id and self._merged is None:
            if self._planner.has_offers(survey) and self._planner.upkeep_entry(survey) is None:
                await self._merge(survey)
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
        if not self._planner.has_evaluations(survey):
            return None
        model = best_candidate(survey)
        version = Version(
            number=survey.log.next_number,
            model=model,
            sha256=merged.models[model],
            size_bytes=self._size_bytes,
            round=merged.round,
            made_s=int(time.time()),
            reason=reason,
            is_earlier=model != survey.candidates[0],
            contributors=merged.contributors,
            settings=canonical(self._swarm),
        )
        return version_entry(survey, version)

    @property
    def _opened(self) -> TrainerOpened:
        opened = self._learning.progress.opened
        assert opened is not None, "the trainer is open"
        return opened

    @property
    def _size_bytes(self) -> int:
        return snapshot_size(self._opened.width)

    async def _withdraw(self) -> None:
        self._offer = None
        self._merged = None
        await self._board.publish(dict.fromkeys([OFFER, CANDIDATES]))
        await self._files.release(NEXT_VERSION)

    async def _make_offer(self, survey: Survey) -> None:
        newest = await self._best.write_newest("offered", NEXT_VERSION)
        best = newest
        if self._best.stored is not None:
            best = await self._files.fetch(self._best.stored.digest, (), NEXT_VERSION, self._size_bytes)
        offer = ModelOffer(survey.log.epoch, newest.root.round, newest.digest, best.digest)
        await self._board.publish({OFFER: offer})
        self._offer = offer

    async def _merge(self, survey: Survey) -> None:
        """Publish the merge of the newest models, and that of the best ones if these differ."""
        offers = survey.offers
        round = max(offer.round for offer in offers.values())
        name = f"version {survey.log.next_number}"
        try:
            chosen = self._largest(self._contributors(survey, offers))
            newest = await self._fetch_parts({peer: offers[peer].newest for peer in chosen})
            present = [peer for peer in offers if peer in newest or peer not in chosen]
            if not newest or not survey.is_majority(present):
                raise NetError("too few members have delivered a valid model for the version")
            members = self._contributors(survey, present)
            shares = {one.peer: one.share for one in members if one.peer in newest}
            models = [await self._merged_model(newest, shares, name, round)]
            if any(offers[peer].best != offers[peer].newest for peer in newest):
                await self._files.release(MERGED_MODEL)
                best = await self._fetch_parts({peer: offers[peer].best for peer in newest})
                if best.keys() == newest.keys():
                    models.append(await self._merged_model(best, shares, name, round))
        finally:
            with trio.CancelScope(shield=True):  # only the local store is involved
                await self._files.release(MERGED_MODEL)
        hashes = {stored.digest: await self._files.sha256(stored.digest) for stored in models}
        await self._board.publish({CANDIDATES: Candidates(survey.log.epoch, tuple(hashes))})
        self._merged = MergeResult(hashes, members, round)

    def _contributors(self, survey: Survey, present: Collection[PeerId]) -> tuple[Contributor, ...]:
        sites = self._learning.sites
        return contributors(survey, present, sites.mean_weights if counts_rows(sites.rule) else lambda _rows: ())

    def _largest(self, members: tuple[Contributor, ...]) -> list[PeerId]:
        room = int(MERGED_SHARE * self._files.max_bytes) // self._size_bytes
        by_share = sorted((one for one in members if one.share), key=lambda one: -one.share)
        return [one.peer for one in by_share[: max(1, min(MAX_MERGED, room))]]

    async def _fetch_parts(self, digests: Mapping[PeerId, bytes]) -> dict[PeerId, StoredObject]:
        """Return the members' models that have arrived and are valid."""
        parts = {}

        async def fetch(peer: PeerId) -> None:
            try:
                parts[peer] = await self._files.fetch(digests[peer], [peer], MERGED_MODEL, self._size_bytes)
            except (NetError, StoreError) as error:
                log.warning("model_not_in_version", peer=peer, reason=str(error))

        async with trio.open_nursery() as nursery:
            for peer in digests:
                nursery.start_soon(fetch, peer)
        return {peer: stored for peer, stored in sorted(parts.items()) if await self._is_valid(peer, stored)}

    async def _is_valid(self, peer: PeerId, stored: StoredObject) -> bool:
        reason = "wrong_space"
        if stored.root.space == self._opened.space:
            reason = (await self._learning.supervisor.call(AdmitModel(stored.path))).reason
        if reason:
            log.warning("model_not_in_version", peer=peer, reason=reason)
        return not reason

    async def _merged_model(
        self, parts: Mapping[PeerId, StoredObject], shares: Mapping[PeerId, float], name: str, round: int
    ) -> StoredObject:
        total = sum(shares.values())
        request = MergeModels(
            paths=tuple(stored.path for stored in parts.values()),
            weights=tuple(shares[peer] / total for peer in parts),
            is_robust=not is_plain_mean(self._swarm.method.mixer),
        )
        written = await self._learning.supervisor.call(request)
        return await self._files.add_model(written, name, round, self._opened.space, NEXT_VERSION)

    async def _evaluate_candidates(self, survey: Survey) -> None:
        leader = survey.poll.leader
        assert leader is not None, "it has published the candidates"
        if self._board.own_id in survey.evaluators(survey.candidates):
            return
        evaluations = []
        for model in survey.candidates:
            stored = await self._files.fetch(model, [leader], NEXT_VERSION, self._size_bytes)
            evaluations.append(await self._signed_evaluation(stored))
        await self._board.publish(dict(zip(EVALUATIONS, evaluations, strict=False)))

    async def _evaluate_late(self, survey: Survey) -> None:
        """Evaluate the current version, if this member has missed that."""
        version = survey.log.current
        own_id = self._board.own_id
        if version is None or all(one.peer != own_id for one in version.contributors):
            return
        if own_id not in survey.log.evaluations(version) and own_id not in survey.evaluations(version.model):
            stored = await self._files.keep_version(version, survey.online)
            await self._board.publish({LATE_EVALUATION: await self._signed_evaluation(stored)})

    async def _signed_evaluation(self, stored: StoredObject) -> SignedEvaluation:
        """Evaluate a model. If that crashes the trainer, the evaluation has no figures."""
        alone = next((one.path for one in await self._files.pinned(TRAINED_ALONE)), None)
        answer = await self._learning.supervisor.attempt(EvaluateModel(stored.path, alone=alone))
        figures = SiteFigures() if answer is None else answer.figures
        if figures is None or stored.root.space != self._opened.space:
            raise NetError(f"{stored.cid} does not fit this device's model, so it is not evaluated")
        main = figures.main
        evaluation = SignedEvaluation(
            peer=self._board.own_id,
            model=stored.digest,
            loss=main.loss if main else None,
            rows=main.rows if main else 0,
            figures=msgspec.msgpack.encode(figures),
        )
        signature = self._identity.sign(evaluation.signed_part(self._board.swarm_id))
        return msgspec.structs.replace(evaluation, signature=signature)
