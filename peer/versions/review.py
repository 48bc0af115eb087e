"""Checks a version that was made without this site, and wakes the swarm if it serves the site badly.

An *objection* changes the site's data stamp. So all members see news.

A site cannot wake the swarm after the last round of `rounds.total`, after a rollback, or with scripts. The default
version then stays.
"""

import structlog

from peer.core.versions.log import Version, is_clearly_worse
from peer.core.versions.survey import Survey
from peer.status.site_figures import SetFigures
from peer.versions.evaluating import ModelEvaluator
from peer.versions.files import VersionFiles
from peer.versions.ledger import LastMerge
from peer.versions.posts import PostBoard

MAX_IN_A_ROW = 3  # objections, because a site that is too slow for every merge must not keep the swarm awake

log = structlog.get_logger()


class VersionReview:
    """The reviews of one device, over all its learning loops."""

    def __init__(self, board: PostBoard, files: VersionFiles) -> None:
        self.was_late = False  # at its last offer, this site had only just reconnected
        self.has_trained = False  # since this daemon's start and the last numbered version
        self.own_loss: float | None = None  # of the local model that the newest version has replaced
        self._board = board
        self._files = files
        self._num_in_a_row = 0

    def is_due(self, survey: Survey) -> bool:
        """Return whether the swarm rests at a version that this site has not checked. A rollback is never undone."""
        is_rolled_back = bool(survey.rollbacks) or (survey.log.is_rolled_back and not survey.log.provisionals)
        return survey.is_resting and not is_rolled_back and self._files.ledger.reviewed != survey.log.era

    async def review(self, evaluator: ModelEvaluator, *, can_train: bool) -> None:
        """Check the newest version. Raises `NetError`, `StoreError` or `TrainerError`."""
        survey = self._board.survey()
        era = survey.log.era
        version = survey.current
        assert version is not None, "the swarm rests"
        ledger = self._files.ledger
        if self._board.own_id in version.present and not self.was_late:
            await self._files.update_ledger(reviewed=era, last_merge=self._merge_in(survey, version))
            self._num_in_a_row = 0
            return
        found = await evaluator.figures(await self._files.keep_version(version, survey.online))
        objects = can_train and self._num_in_a_row < MAX_IN_A_ROW and self._is_served_badly(survey, version, found)
        await self._files.update_ledger(reviewed=era, objections=ledger.objections + objects)
        self._num_in_a_row = self._num_in_a_row + 1 if objects else 0
        if objects:
            log.info("version_serves_badly", version=version.number)

    def _merge_in(self, survey: Survey, version: Version) -> LastMerge:
        ledger = self._files.ledger
        if not version.number and len(version.present) == 1:  # no other member has learned from this site
            return ledger.last_merge
        loss = survey.log.standing(version).loss_at(self._board.own_id)
        return LastMerge(
            ledger.data.stamp, loss, ledger.data.stamp if version.number else ledger.last_merge.numbered_data
        )

    def _is_served_badly(self, survey: Survey, version: Version, found: SetFigures | None) -> bool:
        own_id = self._board.own_id
        last = self._files.ledger.last_merge
        has_same_data = (last.numbered_data if version.number else last.data) == self._files.ledger.data.stamp
        has_same_data |= not last.data and self._has_taught(survey)  # a restored device has lost its ledger
        if version.reason == "no progress" and (found is None or not has_same_data):
            return True  # nothing shows that the version has learned these rows
        earlier = [self.own_loss]
        if has_same_data and survey.log.default is not None:
            earlier += [last.loss, survey.log.standing(survey.log.default).loss_at(own_id)]
        known = [loss for loss in earlier if loss is not None]
        return found is not None and any(is_clearly_worse(found.loss, loss, found.rows) for loss in known)

    def _has_taught(self, survey: Survey) -> bool:
        """Return whether the log has a version that this site has made with its present data."""
        own_id = self._board.own_id
        site = survey.sites.get(own_id)
        made = (
            entry.coverage for entry in survey.log.entries.values() if entry.version and own_id in entry.version.present
        )
        return any(site and coverage and coverage.data.get(own_id) == site.data for coverage in made)
