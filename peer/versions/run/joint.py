"""Saves a script's roll, and keeps the models that `peer.core.versions.joint` needs. Only a gap writes one."""

from __future__ import annotations

import math

import structlog
import trio
from msgspec.structs import replace

from peer.core.marks import marks_of
from peer.core.messages import PeerId
from peer.core.run.roll import Column, Roll, SavedRoll
from peer.core.versions.joint import is_current, missing_sites
from peer.core.versions.posts import MAX_AWAITED, JointModel
from peer.errors import StoreError, TrainerError
from peer.learning.shell import LearningLoop
from peer.store.content_index import JOINT_MODEL, OPEN_CANDIDATES
from peer.versions.best import BestModel
from peer.versions.files import VersionFiles
from peer.versions.ledger import KeptJoint, RunRoll, figures_in
from peer.versions.posts import JOINT, OPEN_CHOICE, PostBoard

MIN_GAP = 2  # rounds for each piece; the loops of unequal sites may end one round apart
SAVE_EVERY_S = 30.0  # at most, because a late site can change the roll in each round

log = structlog.get_logger()


class JointKeeper:
    """The last joint model of the loop `learning`."""

    def __init__(self, board: PostBoard, files: VersionFiles, learning: LearningLoop, best: BestModel) -> None:
        self._board = board
        self._files = files
        self._learning = learning
        self._best = best
        self._kept: JointModel | None = None  # before the newest gap, which may be too short for a post
        self._has_roll = False
        self._save_at = -math.inf

    @property
    def is_contested(self) -> bool:
        """Whether the last mix may have forgotten a site that is online, and that will judge the next version."""
        survey, own = self._board.survey(), self._post()
        missing = missing_sites(survey) | survey.sites_in(own.missing if own else frozenset())
        return bool(missing & survey.training.keys() or survey.late_judges)

    def load_roll(self) -> None:
        """Continue the saved roll, if it belongs to the next version. Call this before the first mix."""
        saved, self._kept = self._files.ledger.roll, self._post()
        if saved.roll.changes and saved == self._labelled(saved.roll):
            self._learning.sites.roll = Roll(saved.roll)
        elif self._kept is not None:
            self._learning.sites.roll = Roll(self._roll_before(self._kept))
        self._has_roll = True

    async def before_mix(self, round: int) -> None:
        """Store the model if the mix of `round` begins a gap. Without scores, it could never win."""
        survey, site = self._board.survey(), self._board.own.site
        is_kept = self._kept is not None and self._kept.round == round  # in an earlier hop
        if is_kept or site is None or self._learning.progress.own_accuracy is None:
            return
        if not self._learning.sites.roll.begins_gap(round):
            return
        try:
            stored = await self._best.write_newest(JOINT_MODEL, JOINT_MODEL)
            self._kept = JointModel(survey.log.generation, site.data, round, stored.digest)
            await self._release()
        except (StoreError, TrainerError) as error:
            log.warning("whole_model_not_kept", error=str(error))

    async def publish(self) -> None:
        """Update the posts, and delete the models that are no longer needed. Raises `StateError` or `StoreError`."""
        post, own, survey = self._post(), self._board.own, self._board.survey()
        if self._has_roll and (post != own.joint or trio.current_time() >= self._save_at):
            await self._save_roll(is_needed=post != own.joint)
        if post != own.joint:
            if post is not None:
                await self._files.fetch(post.model, (), JOINT_MODEL, 0)  # makes it durable
            await self._board.publish({JOINT: post})
            await self._release()
        if self._kept is not None and not is_current(survey, self._board.own_id, self._kept):
            self._kept = None
            await self._release()
        if (
            own.open_choice
            and own.open_choice.generation < survey.log.generation
            and not survey.is_open(own.open_choice)
        ):
            await self._files.release(OPEN_CANDIDATES)
            await self._board.publish({OPEN_CHOICE: None})
        await self._files.update_ledger(joint=self._kept_for_lost_sites())

    def _kept_for_lost_sites(self) -> KeptJoint:
        """The scores stay in the ledger, because the next version replaces the members' evaluations."""
        choice, saved = self._board.own.open_choice, self._files.ledger.joint
        if choice is None:
            return KeptJoint()
        kept = saved if saved.model == choice.models[-1] else KeptJoint(choice.models[-1], choice.models[:-1])
        for peer, signed in self._board.survey().evaluations(kept.model).items():
            if (figure := figures_in(signed.figures).main) is not None:
                kept = replace(kept, metric=figure.metric, scores={**kept.scores, peer: figure.value})
        return kept

    def _post(self) -> JointModel | None:
        """Return the newest model before a gap that is long enough."""
        survey, own_id = self._board.survey(), self._board.own_id
        for model in (self._kept, self._board.own.joint):
            if model is None or not is_current(survey, own_id, model):
                continue
            if not self._has_roll:
                return model
            if (gap := self._learning.sites.roll.gap(model.round)).length >= self._min_gap:
                return replace(model, missing=marks_of(sorted(gap.missing)[:MAX_AWAITED]))
        return None

    @property
    def _min_gap(self) -> int:
        return MIN_GAP * self._learning.progress.num_pieces

    def _labelled(self, roll: SavedRoll) -> RunRoll:
        site = self._board.own.site
        return RunRoll(self._board.log.generation, site.data if site else b"", roll)

    async def _save_roll(self, *, is_needed: bool) -> None:
        saved, roll = self._files.ledger.roll, self._learning.sites.roll.saved
        if is_needed or saved != self._labelled(replace(roll, round=saved.roll.round)):
            self._save_at = trio.current_time() + SAVE_EVERY_S
            await self._files.update_ledger(roll=self._labelled(roll))

    def _roll_before(self, posted: JointModel) -> SavedRoll:
        """Return the roll that a post implies, because version 0.10.0 has saved none."""
        missing = self._board.survey().sites_in(posted.missing)
        trained: dict[PeerId, tuple[int, ...]] = dict.fromkeys(missing, (0, posted.round))
        trained[self._board.own_id] = (0,)
        return SavedRoll(max(self._learning.round, posted.round + self._min_gap), {Column.TRAINED: trained})

    async def _release(self) -> None:
        await self._files.release(JOINT_MODEL, keep=[one.model for one in (self._kept, self._board.own.joint) if one])
