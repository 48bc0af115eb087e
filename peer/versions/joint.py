"""Keeps the models that `peer.core.versions.joint` needs. A run without a gap writes none."""

from __future__ import annotations

from collections.abc import Set

import structlog
from msgspec.structs import replace

from peer.core.messages import PeerId
from peer.core.rounds.gaps import Gaps
from peer.core.versions.joint import is_current, missing_sites
from peer.core.versions.posts import MAX_AWAITED, JointModel, marks_of
from peer.errors import StoreError, TrainerError
from peer.learning.shell import LearningLoop
from peer.store.content_index import JOINT_MODEL, OPEN_CANDIDATES
from peer.versions.best import BestModel
from peer.versions.files import VersionFiles
from peer.versions.posts import JOINT, OPEN_CHOICE, PostBoard

MIN_GAP = 2  # rounds for each piece; the loops of unequal sites may end one round apart

log = structlog.get_logger()


class JointKeeper:
    """The last joint model of the loop `learning`."""

    def __init__(self, board: PostBoard, files: VersionFiles, learning: LearningLoop, best: BestModel) -> None:
        self._board = board
        self._files = files
        self._learning = learning
        self._best = best
        self._gaps: Gaps | None = None  # None before the first mix
        self._kept: JointModel | None = None

    @property
    def is_contested(self) -> bool:
        """Whether the last mix may have forgotten a site that is online, and that will judge the next version."""
        survey, own = self._board.survey(), self._post()
        missing = missing_sites(survey) | survey.sites_in(own.missing if own else frozenset())
        return bool(missing & survey.training.keys() or survey.late_judges)

    async def before_mix(self, trainers: Set[PeerId], ends_round: bool) -> None:
        """Store the model if the next mix begins a gap. Without scores, it could never win."""
        survey, site = self._board.survey(), self._board.own.site
        if self._gaps is None:
            self._kept = kept = self._post()
            self._gaps = Gaps(survey.sites_in(kept.missing), self._gap_after(kept)) if kept else Gaps()
        begins_gap = self._gaps.note(trainers, survey.gone, ends_round=ends_round)
        if not begins_gap or site is None or self._learning.progress.own_accuracy is None:
            return
        try:
            stored = await self._best.write_newest(JOINT_MODEL, JOINT_MODEL)
            self._kept = JointModel(survey.log.generation, site.data, stored.root.round, stored.digest)
            await self._release()
        except (StoreError, TrainerError) as error:
            log.warning("whole_model_not_kept", error=str(error))

    async def publish(self) -> None:
        """Update the posts, and delete the models that are no longer needed. Raises `StateError` or `StoreError`."""
        post, own, survey = self._post(), self._board.own, self._board.survey()
        if post != own.joint:
            if post is not None:
                await self._files.fetch(post.model, (), JOINT_MODEL, 0)  # makes it durable
            await self._board.publish({JOINT: post})
        if (kept := self._kept or own.joint) and not is_current(survey, self._board.own_id, kept):
            self._kept = None
            await self._release()
        if (
            own.open_choice
            and own.open_choice.generation < survey.log.generation
            and not survey.is_open(own.open_choice)
        ):
            await self._files.release(OPEN_CANDIDATES)
            await self._board.publish({OPEN_CHOICE: None})

    @property
    def _min_gap(self) -> int:
        return MIN_GAP * self._learning.progress.num_pieces

    def _gap_after(self, kept: JointModel) -> int:
        return max(self._min_gap, self._learning.round - kept.round)

    def _post(self) -> JointModel | None:
        post = self._board.own.joint if self._gaps is None else None
        if self._gaps is not None and self._kept is not None and self._gaps.length >= self._min_gap:
            post = replace(self._kept, missing=marks_of(sorted(self._gaps.missing)[:MAX_AWAITED]))
        return post if post and is_current(self._board.survey(), self._board.own_id, post) else None

    async def _release(self) -> None:
        await self._files.release(JOINT_MODEL, keep=[one.model for one in (self._kept, self._board.own.joint) if one])
