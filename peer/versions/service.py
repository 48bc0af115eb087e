"""`VersionService`: a daemon's part in the swarm's versions, and the founders' commands.

    shared state ─▶ PostBoard ─▶ LogVoter ─────────────▶ the log ─▶ ledger, models in the store, status
                        └──────▶ VersionedTraining ─▶ the learning loop and the trainer

It does nothing until `rounds.versions` is on.
"""

from __future__ import annotations

import trio

from peer.admission.service import AdmissionService
from peer.config.protocols import is_secret
from peer.config.swarm_file import SwarmFile
from peer.core.messages import PeerId
from peer.core.versions.log import LogEntry
from peer.core.versions.planning import FounderOrder, Survey
from peer.errors import ConfigError, NetError
from peer.learning.shell import LearningLoop
from peer.node.device_parts import DeviceParts
from peer.quoting import listed, short_id
from peer.state.shared_state import SharedState
from peer.status.versions import VersionRow, VersionState, VersionStatus
from peer.versions.files import VersionFiles
from peer.versions.ledger import SavedVersions
from peer.versions.member_log import MemberLog
from peer.versions.merging import MemberParts
from peer.versions.posts import ORDER, PostBoard
from peer.versions.training import VersionedTraining, patience_of, repeat
from peer.versions.voting import LogVoter

MAX_MISSING = 8  # names in the status
TOPIC = "versions"
TURN_ON = "murmuration swarm set rounds.versions true"


class VersionService:
    """The versions of one device. The constructor raises as `read_ledger` does."""

    def __init__(self, device: DeviceParts, state: SharedState, admission: AdmissionService) -> None:
        self._settings = admission.settings
        self._files = VersionFiles(device.node, device.identity, device.peer.store.folder)
        self._log = self._files.ledger.log(PeerId(self._settings.genesis.membership.founder))
        self._board = PostBoard(device.node, state, admission, self._log)
        self._voter = LogVoter(self._board, self._files, self._next_version)
        self._parts = MemberParts(device.identity, self._board, self._files, self._voter.planner)
        self._notices = device.notices
        self._rng = device.rng
        self._learning: LearningLoop | None = None
        self._training: VersionedTraining | None = None
        self._kept_current: object = None  # the states of the log for which the models are stored
        self._kept_others: object = None
        self._row: tuple[object, VersionRow] | None = None
        self._member_log = MemberLog(self._files, self._board.own_id)

    @property
    def is_on(self) -> bool:
        return self._settings.present.rounds.versions

    @property
    def is_resting(self) -> bool:
        """Whether no rounds run, because there is nothing new to learn."""
        return self.is_on and self._board.survey().is_resting

    async def run(self) -> None:
        """Follow the log and keep its models, until cancelled."""
        while not (self.is_on or len(self._log)):
            await self._board.changed()
        async with trio.open_nursery() as nursery:
            for step in (self._vote, self._keep_current, self._keep_others, self._note_members):
                nursery.start_soon(repeat, step, self._board.changed, self._rng)

    async def train(self, learning: LearningLoop, swarm: SwarmFile) -> None:
        """Run `learning` with the settings `swarm`. Return if it must be replaced by a new loop."""
        self._learning = learning
        if not swarm.rounds.versions:
            await learning.run()
            return
        self._training = VersionedTraining(self._parts, learning, swarm, self._rng)
        try:
            await self._training.run()
        finally:
            self._training = None

    def _next_version(self, survey: Survey) -> LogEntry | None:
        return self._training.merge.entry(survey) if self._training else None

    async def _vote(self) -> bool:
        if not self.is_on:
            return False
        await self._board.confirmed()
        try:
            return await self._voter.step()
        finally:
            self._show_conflicts()

    def _show_conflicts(self) -> None:
        if not self._voter.conflicts:
            self._notices.end(TOPIC)
            return
        names = listed([self._name(peer) for peer in self._voter.conflicts])
        says = f"The versions of {names} contradict those of this device, so one number may name two models."
        do = "Compare the hashes in `murmuration models`. A founder can ban the devices whose versions are unwanted."
        self._notices.say(TOPIC, says, do)

    async def _keep_current(self) -> None:
        """Save which version the commands use, and fetch its model."""
        survey = self._board.survey()
        rolled_back_to = survey.rollbacks[-1].number if survey.rollbacks else 0
        is_off = not self._settings.coming().rounds.versions
        await self._files.update_ledger(rolled_back_to=rolled_back_to, is_off=is_off)
        current = survey.current
        wanted = (current, current and self._saved().path(current).exists())
        if wanted != self._kept_current:
            await self._files.offer_entries()
            if current is not None:
                await self._files.keep_version(current, survey.online)
            self._kept_current = wanted

    async def _keep_others(self) -> None:
        """Fetch the other versions that fit. This is a step of its own, because no online member may have them."""
        survey = self._board.survey()
        wanted = (survey.log.epoch, survey.current)
        if wanted != self._kept_others and survey.current is not None:
            await self._files.keep_versions(self._log, survey.current, survey.online)
            self._kept_others = wanted

    async def _note_members(self) -> None:
        if self._training is not None and self._training.knows_round:
            assert self._learning is not None
            await self._member_log.note(self._board.survey(), self._learning.round)

    # Commands ---------------------------------------------------------------------------------------------------------

    async def finish(self) -> VersionStatus:
        """Order a version now, and return the state before that. Raises `ConfigError`, `StateError` or `StoreError`."""
        survey = self._survey_as_founder("finish")
        before = self._status()
        if survey.is_resting or not survey.has_news:
            return before
        if is_secret(self._settings.present.protocol):
            raise ConfigError(
                "the merge of this swarm is secret, so its version comes after the last round; "
                "`murmuration swarm set rounds.total NUMBER` makes that earlier"
            )
        if not any(site.trained for site in survey.sites.values()):
            raise ConfigError("no member has finished a round yet; `murmuration status` shows what training waits for")
        await self._board.publish({ORDER: FounderOrder(self._board.timestamp(), self._log.epoch)})
        return before

    async def roll_back(self, number: int) -> VersionStatus:
        """Order all members to return to a version. Raises `ConfigError`, `NetError`, `StateError` or `StoreError`."""
        survey = self._survey_as_founder("roll back")
        version = self._saved().numbered(number)
        try:
            await self._files.keep_version(version, survey.online)
        except NetError as error:
            raise NetError(f"version {number} is not on this device; start a member that has it ({error})") from error
        await self._board.publish({ORDER: FounderOrder(self._board.timestamp(), self._log.epoch, number)})
        await self._files.update_ledger(rolled_back_to=number)
        return self._status()

    def _survey_as_founder(self, action: str) -> Survey:
        survey = self._board.survey()
        if not self._settings.genesis.membership.founder:
            raise ConfigError(
                "this swarm has no founder, so it has no versions; `murmuration swarm new` makes a new one"
            )
        if self._board.own_id not in survey.founders:
            raise ConfigError(f"only founders can {action} a swarm; `murmuration swarm founders` shows who they are")
        if not self.is_on:
            raise ConfigError(f"this swarm has no versions; turn them on with `{TURN_ON}`")
        return survey

    # Status -----------------------------------------------------------------------------------------------------------

    def status(self) -> VersionStatus | None:
        """Return the state of versions, or None if they are off."""
        return self._status() if self.is_on else None

    def _status(self) -> VersionStatus:
        survey = self._board.survey()
        poll = survey.poll
        current = self._current_row()
        best = self._training.best if self._training else None
        missing = sorted(self._name(peer) for peer in poll.voters - survey.training.keys())
        return VersionStatus(
            state=self._state(survey, current),
            current=current,
            next_number=self._log.next_number,
            num_voters=len(poll.voters),
            num_needed=poll.num_needed,
            num_online=len(poll.voters) - len(missing),
            missing=tuple(missing[:MAX_MISSING]),
            rounds_without_progress=best.plateau.rounds_without if best else 0,
            patience=patience_of(self._settings.present) if best is None or best.is_measured else 0,
        )

    def _state(self, survey: Survey, current: VersionRow | None) -> VersionState:
        if current is not None and not current.is_stored:
            return "fetching"
        if survey.is_resting or not survey.has_news:
            return "ready"
        has_majority = survey.is_majority(survey.training) if len(self._log) else survey.poll.has_majority
        if not has_majority:
            return "waiting"
        return "training" if self._voter.planner.reason is None else "agreeing"

    def _saved(self) -> SavedVersions:
        return SavedVersions(self._files.state_folder, self._log, self._files.ledger)

    def _current_row(self) -> VersionRow | None:
        saved = self._saved()
        if saved.current is None:
            return None
        key = (len(self._log), self._files.ledger.rolled_back_to, saved.path(saved.current).exists())
        if self._row is None or self._row[0] != key:
            self._row = (key, saved.row(saved.current))
        return self._row[1]

    def _name(self, peer: PeerId) -> str:
        posts = self._board.survey().posts.get(peer)
        return posts.name if posts and posts.name else short_id(peer)
