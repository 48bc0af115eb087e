"""Saves a script's roll, and keeps the models that `peer.core.versions.joint` needs. Only a gap writes one."""

import structlog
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

log = structlog.get_logger()


class JointKeeper:
    """The last joint model of the loop `learning`."""

    def __init__(self, board: PostBoard, files: VersionFiles, learning: LearningLoop, best: BestModel) -> None:
        self._board = board
        self._files = files
        self._learning = learning
        self._best = best
        self._kept: list[JointModel] | None = None  # newest first; None until `load_roll`

    @property
    def is_contested(self) -> bool:
        """Whether the last mix may have forgotten a site that is online, and that will judge the next version."""
        survey, own = self._board.survey(), self._post()
        missing = missing_sites(survey) | survey.sites_in(own.missing if own else frozenset())
        return bool(missing & survey.training.keys() or survey.late_judges)

    def load_roll(self) -> None:
        """Continue the saved roll, if it belongs to the next version. Call this before the first mix."""
        saved, posted = self._files.ledger.roll, self._post()
        self._kept = [posted] if posted else []
        if saved.roll.changes and saved == self._labelled(saved.roll):
            self._learning.sites.roll = Roll(saved.roll)
        elif posted is not None:
            self._learning.sites.roll = Roll(self._roll_before(posted))

    async def before_mix(self, round: int) -> None:
        """Store the model if the mix of `round` begins a gap. Without scores, it could never win."""
        survey, site, roll = self._board.survey(), self._board.own.site, self._learning.sites.roll
        is_kept = any(model.round >= round for model in self._kept or ())  # in an earlier hop, or before a crash
        if is_kept or site is None or self._learning.progress.own_accuracy is None or not roll.begins_gap(round):
            return
        if roll.num_passed > 1:  # this device was absent, so the others have a later model than its checkpoint
            self._kept = []
            return
        try:
            stored = await self._best.write_newest(JOINT_MODEL, JOINT_MODEL)
            newest, earlier = JointModel(survey.log.generation, site.data, round, stored.digest), self._post()
            self._kept = [newest, earlier] if earlier else [newest]  # the new gap may be too short for a post
            await self._release()
        except (StoreError, TrainerError) as error:
            log.warning("whole_model_not_kept", error=str(error))

    async def publish(self) -> None:
        """Update the posts, and delete the models that are no longer needed. Raises `StateError` or `StoreError`."""
        post, own, survey = self._post(), self._board.own, self._board.survey()
        if self._kept is not None:
            await self._save_roll(is_needed=post != own.joint)
        if post != own.joint:
            if post is not None:
                await self._files.fetch(post.model, (), JOINT_MODEL, 0)  # makes it durable
            await self._board.publish({JOINT: post})
        kept = self._kept and [model for model in self._kept if self._is_needed(model, post)]
        if post != own.joint or kept != self._kept:
            self._kept = kept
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
        kept, posted = saved, self._board.own.joint
        if kept.model != choice.models[-1]:
            kept = KeptJoint(choice.models[-1], choice.models[:-1], round=posted.round if posted else None)
        for peer, signed in self._board.survey().evaluations(kept.model).items():
            if (figure := figures_in(signed.figures).main) is not None:
                kept = replace(kept, metric=figure.metric, scores={**kept.scores, peer: figure.value})
        return kept

    def _is_needed(self, model: JointModel, post: JointModel | None) -> bool:
        return is_current(self._board.survey(), self._board.own_id, model) and (
            post is None or model.round >= post.round
        )

    def _post(self) -> JointModel | None:
        """Return the newest model before a gap that is long enough."""
        if self._kept is None:
            posted = self._board.own.joint
            return posted if posted and self._is_needed(posted, None) else None
        for model in self._kept:
            gap = self._learning.sites.roll.gap(model.round)
            if gap.length >= self._min_gap and self._is_needed(model, None):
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
            await self._files.update_ledger(roll=self._labelled(roll))

    def _roll_before(self, posted: JointModel) -> SavedRoll:
        """Return the roll that a post implies, because version 0.10.0 has saved none."""
        missing = self._board.survey().sites_in(posted.missing)
        trained: dict[PeerId, tuple[int, ...]] = dict.fromkeys(missing, (0, posted.round))
        trained[self._board.own_id] = (0,)
        return SavedRoll(max(self._learning.round, posted.round + self._min_gap), {Column.TRAINED: trained})

    async def _release(self) -> None:
        await self._files.release(
            JOINT_MODEL, keep=[one.model for one in (*(self._kept or ()), self._board.own.joint) if one]
        )
