"""`VersionService`: a daemon's part in the swarm's versions, and the founders' commands.

    shared state ─▶ PostBoard ─▶ LogVoter ─────────────▶ the log ─▶ ledger, models in the store, status
                        └──────▶ VersionedTraining ─▶ the learning loop and the trainer

Until `rounds.versions` is on, it only reports failed scripts.
"""

import contextlib
from collections.abc import Callable

import trio

from peer.admission.service import AdmissionService
from peer.advice import change_setting
from peer.config.components import SCRIPT_TASK, check_measurable
from peer.config.protocols import is_secret
from peer.config.swarm_file import SwarmFile
from peer.core.marks import marks_of
from peer.core.messages import PeerId
from peer.core.versions.log import LogEntry, Version
from peer.core.versions.posts import FounderOrder, VoterOrder
from peer.core.versions.survey import Survey
from peer.errors import ConfigError, NetError, StateError, StoreError
from peer.learning.factory import patience_of
from peer.learning.shell import LearningLoop
from peer.node.device_parts import DeviceParts
from peer.quoting import listed, short_id
from peer.state.shared_state import SharedState
from peer.status.device import Status
from peer.status.failures import COMMON_START, OLDER_VERSIONS, PUBLISHING, VERSION_STEP
from peer.status.versions import VersionRow, VersionState, VersionStatus
from peer.status.waiting import NO_WAIT, Wait
from peer.versions.completion import Completion, EndRule, RunEnd, names_of
from peer.versions.files import VersionFiles
from peer.versions.layouts import LayoutSharing
from peer.versions.ledger import SavedVersions
from peer.versions.left_out import note_left_out
from peer.versions.member_log import MemberLog
from peer.versions.merging import MemberParts
from peer.versions.metrics import MetricsKeeper
from peer.versions.namesakes import note_namesakes
from peer.versions.posts import ORDER, ROLLBACK, VOTER_ORDER, PostBoard
from peer.versions.provisional import ProvisionalVersions
from peer.versions.retries import Retries
from peer.versions.reunion import note_reunions
from peer.versions.review import VersionReview
from peer.versions.run.buffers import compare_buffers
from peer.versions.run.relay import PositionRelay
from peer.versions.run.waiting import SiteWait
from peer.versions.run_state import RunReporter
from peer.versions.stints import StintRecorder
from peer.versions.training import VersionedTraining
from peer.versions.until_done import UntilDone
from peer.versions.voting import LogVoter

MAX_MISSING = 8  # names in the status
CONFLICTS, BANS = "versions", "banned sites"  # topics of notices
PAUSED = (Wait.PAUSE, Wait.CONDITION)
TURN_ON = change_setting("rounds.versions", "true")


class VersionService:
    """The versions of one device. The constructor raises as `read_ledger` does."""

    def __init__(
        self,
        device: DeviceParts,
        state: SharedState,
        admission: AdmissionService,
        training_class: type[VersionedTraining],
    ) -> None:
        self._training_class = training_class
        self._settings = admission.settings
        self._files = VersionFiles(device.node, device.identity, device.peer.store.folder)
        self._log = self._files.ledger.log(PeerId(self._settings.genesis.membership.founder))
        self._board = PostBoard(device.node, state, admission, self._log)
        self._voter = LogVoter(self._board, self._files, self._next_version)
        self._provisionals = ProvisionalVersions(self._board, self._files, self._next_version)
        review = VersionReview(self._board, self._files)
        self.metrics = MetricsKeeper(self._board, self._files, device.node)
        self._parts = MemberParts(
            device.identity,
            device.node,
            self._board,
            self._files,
            self._voter.planner,
            review,
            device.looks_broken,
            device.node.has_sent_invalid_model,
        )
        self._notices = device.notices
        self._retries = Retries(device.notices, device.rng)
        self._learning: LearningLoop | None = None
        self._training: VersionedTraining | None = None
        self._kept_current: object = None  # the states of the log for which the models are stored
        self._kept_others: object = None
        self._rows: tuple[object, dict[Version, VersionRow]] = (None, {})
        self._member_log = MemberLog(self._files, self._board.own_id)
        self._stints = StintRecorder(device, self._board, self._files)
        self._layouts = LayoutSharing(device, self._board, self._saved)
        self._shared_state = state
        self._position = PositionRelay(self._board, self._files, device.node)
        self._run = RunReporter(
            self._board, device.node, device.notices, self.status, awaits_failing=device.awaits_failing
        )

    @property
    def parts(self) -> MemberParts:
        return self._parts

    @property
    def is_on(self) -> bool:
        return self._settings.present.rounds.versions

    @property
    def is_resting(self) -> bool:
        """Whether no rounds run, because there is nothing new to learn."""
        return self.is_on and self._board.survey().is_resting

    async def run(self) -> None:
        """Follow the log and keep its models, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._board.follow_posts)
            nursery.start_soon(self._board.wake_steps)
            nursery.start_soon(self._show_namesakes)
            if self._settings.genesis.task.name == SCRIPT_TASK:
                for post in (self._position.publish, self._position.publish_needs, self._position.answer_restarted):
                    nursery.start_soon(self._retries.repeat, post, self._board.watcher(), PUBLISHING)
                nursery.start_soon(self._layouts.run)
                for compare in (self._position.compare_trained, self._position.name_outages, self._compare_buffers):
                    nursery.start_soon(self._retries.repeat, compare, self._board.changed, PUBLISHING)
            else:
                await self._until_on()
            nursery.start_soon(self._run.watch_failures)
            nursery.start_soon(self._retries.repeat, self._run.publish, self._run.outdated, PUBLISHING)
            await self._until_on()
            for step in (
                self._vote,
                self._provisionals.step,
                self._keep_current,
                self._note_members,
                self._show_notices,
                self.metrics.exchange,
            ):
                nursery.start_soon(self._retries.repeat, step, self._board.watcher())
            nursery.start_soon(self._retries.repeat, self._keep_others, self._board.changed, OLDER_VERSIONS)

    async def _show_namesakes(self) -> None:
        while True:
            await self._board.changed()
            note_namesakes(self._notices, self._board.survey())

    async def _until_on(self) -> None:
        while not (self.is_on or len(self._log)):
            await self._board.changed()

    async def until_done(self, status: Callable[[], Status], rule: EndRule | None = None) -> RunEnd:
        """Return when `rule` ends the run, by default as `--until-done` does. `status()` is that of the daemon."""
        missing = self.missing_sites
        watcher = UntilDone(self._board, self._run, self._shared_state, self._notices, status, self._saved, missing)
        end = await watcher.wait(rule or Completion(self._board.own_id, trio.current_time()))
        with contextlib.suppress(StateError, StoreError):
            await self.metrics.collect()  # the last ones may just have arrived
        return end

    async def train(self, learning: LearningLoop, swarm: SwarmFile) -> None:
        """Run `learning` with the settings `swarm`. Return if it must be replaced by a new loop."""
        if self._parts.node.only_measures:
            check_measurable(swarm)
            if not swarm.rounds.versions:
                raise ConfigError(f"this site only measures, but the swarm has no versions; a founder types {TURN_ON}")
        self._learning = learning
        learning.progress.on_done = self._board.note_change
        self._position.follow(learning, swarm)
        self._run.follow(learning)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(learning.supervisor.run.run)
            nursery.start_soon(self._stints.follow, learning, swarm)
            await (self._train_with_versions(learning, swarm) if swarm.rounds.versions else learning.run())
            nursery.cancel_scope.cancel()

    async def _train_with_versions(self, learning: LearningLoop, swarm: SwarmFile) -> None:
        self._training = self._training_class(self._parts, learning, swarm, self._retries, self.metrics)
        try:
            await self._training.run()
        finally:
            self._training = None

    def note_round(self) -> None:
        """Note that a gossip step has ended."""
        if self._training is not None:
            self._training.note_round()

    def _next_version(self, survey: Survey) -> LogEntry | None:
        return self._training.merge.entry(survey) if self._training else None

    async def _vote(self) -> bool:
        if not self.is_on:
            return False
        await self._board.confirmed()
        return await self._voter.step()

    async def _show_notices(self) -> None:
        if self._log.newest is not None:
            self._notices.recover(COMMON_START)
        note_reunions(self._notices, self._board.survey(), self._board.timestamp())
        note_left_out(self._notices, self._board.survey(), self._board.own_id)
        if conflicts := self._voter.conflicts:
            names = listed(sorted(map(self._name, conflicts)))
            says = f"The versions of {names} contradict those of this device, so one number may name two models."
            self._notices.say(CONFLICTS, says, "Update Murmuration there. Those devices then take these versions.")
        else:
            self._notices.end(CONFLICTS)
        if banned := self._saved().recent_bans:
            says = f"No version has been made since the ban of {listed(banned)}."
            do = "`murmuration report` shows whether the current version has learned from it."
            if self._board.survey().kept_in_model:
                do += " The ban has kept the model. If that member's data was bad, ban it again without --keep-model."
            self._notices.say(BANS, says, do)
        else:
            self._notices.end(BANS)

    async def _keep_current(self) -> None:
        """Save which version the commands use, and fetch its model."""
        survey = self._board.survey()
        rolled_back_to = survey.rollbacks[-1].number if survey.rollbacks else 0
        is_off = not self._settings.coming().rounds.versions
        known = self._files.ledger.banned
        teachers = self._log.all_teachers.union(*(one.version.learned_from for one in self._log.provisionals))
        banned_teachers = (survey.banned | survey.kept_in_model) & teachers
        banned = {peer: known.get(peer) or self._name(peer) for peer in sorted(banned_teachers)}
        await self._files.update_ledger(rolled_back_to=rolled_back_to, is_off=is_off, banned=banned)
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
        wanted = (survey.log.generation, survey.current, survey.log.default)
        if wanted != self._kept_others and survey.current is not None:
            await self._files.keep_versions(self._log, survey.current, survey.online)
            self._kept_others = wanted

    async def _note_members(self) -> None:
        if self._training is not None and self._training.knows_round:
            assert self._learning is not None
            await self._member_log.note(self._board.survey(), self._learning.round, self._learning.sites.roll)
        if self._training is not None and self._training.has_trained and self._log.newest is not None:
            await self._member_log.note_partners(self._board.survey())

    # Commands ---------------------------------------------------------------------------------------------------------

    async def end_wait(self) -> str:
        """Let the loop go on without the sites that it waits for, and return these in words. Raises `ConfigError`."""
        if self._learning is not None and self._learning.progress.wait.reason is Wait.MEMBERS:
            self._learning.sites.needs_start_members = False
            return "the other starting members"
        if self.wait is None or not (sites := self.missing_sites()):
            raise ConfigError(NO_WAIT)
        self.wait.give_up(sites)
        await self.wait.publish()
        return names_of(self._board.survey(), sites)

    @property
    def wait(self) -> SiteWait | None:
        """The needs of the local script's run."""
        return self._position.wait

    def missing_sites(self) -> set[PeerId]:
        """Return the sites that the local script waits for."""
        return self._position.missing()

    async def finish(self, *, without_offline: bool = False) -> VersionStatus:
        """Order a version now, and return the state before that. Raises `ConfigError`, `StateError` or `StoreError`.

        With `without_offline`, the voters that are not training lose their votes until they reconnect.
        """
        survey = self._survey_as_founder("finish")
        before = self._status()
        if without_offline and not survey.has_majority:
            lost = marks_of(peer for peer in self._log.voters if peer not in survey.training)
            await self._board.publish({VOTER_ORDER: VoterOrder(self._log.voters_since, lost)})
            if is_secret(self._settings.present.protocol):
                return before
        elif before.is_resting and before.default is None:
            return before
        if is_secret(self._settings.present.protocol):
            raise ConfigError(
                "the merge of this swarm is secret, so its version comes after the last round; "
                f"{change_setting('rounds.total', 'NUMBER')} makes that earlier"
            )
        if not any(site.trained for site in survey.sites.values()):
            raise ConfigError("no member has finished a round yet; `murmuration status` shows what training waits for")
        if not survey.rollbacks and self._needs_version(self._board.survey()):
            await self._board.publish({ORDER: FounderOrder(self._board.timestamp(), self._log.generation)})
        return before

    def _needs_version(self, survey: Survey) -> bool:
        return survey.has_news or self._log.newest != self._log.default

    async def roll_back(self, number: int) -> VersionStatus:
        """Order all members to return to a version. Raises `ConfigError`, `NetError`, `StateError` or `StoreError`."""
        survey = self._survey_as_founder("roll back")
        version = self._saved().numbered(number)
        try:
            await self._files.keep_version(version, survey.online)
        except NetError as error:
            raise NetError(f"version {number} is not on this device; start a member that has it ({error})") from error
        order = FounderOrder(self._board.timestamp(), self._log.generation, number, version.model)
        await self._board.publish({ORDER: order, ROLLBACK: order})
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
            raise ConfigError(f"this swarm has no versions; turn them on with {TURN_ON}")
        return survey

    # Status -----------------------------------------------------------------------------------------------------------

    def status(self) -> VersionStatus | None:
        """Return the state of versions, or None if they are off."""
        return self._status() if self.is_on else None

    def _status(self) -> VersionStatus:
        survey = self._board.survey()
        poll = survey.poll
        saved = self._saved()
        newest = self._row(saved, saved.newest)
        provisional = newest if newest is not None and not newest.number else None
        monitor = self._learning.monitor if self._learning else None
        missing = sorted(self._name(peer) for peer in poll.voters - survey.training.keys())
        return VersionStatus(
            state=self._state(survey, newest),
            current=self._row(saved, self._log.current) if provisional else newest,
            next_number=self._log.next_number,
            num_voters=len(poll.voters),
            num_needed=poll.num_needed,
            num_online=len(poll.voters) - len(missing),
            missing=tuple(missing[:MAX_MISSING]),
            rounds_without_progress=monitor.rounds_without if monitor else 0,
            patience=patience_of(self._settings.present) if monitor is None or monitor.is_measured else 0,
            provisional=provisional,
            default=None if saved.current == saved.newest else self._row(saved, saved.current),
            is_resting=survey.is_resting or not survey.has_news,
            awaited=tuple(sorted(map(self._name, self._awaited(survey)))[:MAX_MISSING]),
            missed_epochs=tuple(
                sorted((self._name(peer), one) for peer, one in self._position.missed_epochs().items())
            ),
            repeat_notes=tuple(self._position.repeat_notes()),
            is_stuck=any(notice.topic == VERSION_STEP.topic for notice in self._notices.all()),
        )

    async def _compare_buffers(self) -> None:
        await compare_buffers(self._board, self._notices, self._learning)

    def _awaited(self, survey: Survey) -> set[PeerId]:
        """Return the members whose offer, merge or evaluation the next version still lacks."""
        if self._voter.planner.reason is None:
            return set()
        done = survey.evaluators(survey.candidates) if survey.candidates else survey.offers
        return set(survey.participants).difference(done) or set(filter(None, [survey.leader]))

    def _state(self, survey: Survey, newest: VersionRow | None) -> VersionState:
        is_checking = self._is_measuring or (self._training is not None and self._training.is_checking)
        if newest is not None and (is_checking or not newest.is_stored):
            return "fetching"
        if newest is not None and newest.number and (survey.is_resting or not survey.has_news):
            return "ready"
        if not survey.has_majority:
            return "waiting"
        return "training" if self._voter.planner.reason is None else "agreeing"

    @property
    def _is_measuring(self) -> bool:
        """Whether the metrics of the current version will follow soon."""
        progress = self._learning.progress if self._learning else None
        can_measure = progress is not None and not progress.num_failures and progress.wait.reason not in PAUSED
        return can_measure and self.metrics.due is not None

    def _saved(self) -> SavedVersions:
        return SavedVersions(self._files.state_folder, self._log, self._files.ledger)

    def _row(self, saved: SavedVersions, version: Version | None) -> VersionRow | None:
        if version is None:
            return None
        ledger = self._files.ledger
        key = (self._log.head, self._log.provisionals, ledger.rolled_back_to, ledger.joint, ledger.metrics)
        if self._rows[0] != key:
            self._rows = (key, {})
        rows = self._rows[1]
        if version not in rows or rows[version].is_stored != saved.path(version).exists():
            rows[version] = saved.row(version)
        return rows[version]

    def _name(self, peer: PeerId) -> str:
        return self._board.survey().name_of(peer) or short_id(peer)
