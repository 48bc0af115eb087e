"""Runs one learning loop in a swarm with versions.

    open the trainer ─▶ load the current version ─▶ rest until news ─▶ the protocol's loop ─▶ version or rollback

No protocol runs during the rest. After a version, the caller builds a new loop, as after a change of settings. So no
model from before a rollback is left in an exchange.
"""

import contextlib
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from peer.advice import OTHER_MODEL
from peer.config.components import SCRIPT_TASK, has_flower_app, is_script
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile
from peer.core.messages import PeerId
from peer.core.run.phases import Fact
from peer.core.run.roll import MixSites
from peer.core.sources import Source
from peer.core.versions.choice import is_outweighed
from peer.core.versions.log import Version
from peer.errors import ConfigError, NetError, StateError, StoreError
from peer.learning.factory import remembers_sites
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.quoting import escape_unprintable
from peer.status.waiting import Wait
from peer.store.content_index import FIRST_WEIGHTS
from peer.train.client.version_requests import RestoreModel, WriteModel
from peer.versions.best import BestModel
from peer.versions.evaluating import ModelEvaluator
from peer.versions.files import HISTORY
from peer.versions.ledger import CATCH_UP_ROUNDS
from peer.versions.measuring import MeasuringSite
from peer.versions.merging import MemberParts, VersionMerge
from peer.versions.metrics import MetricsKeeper
from peer.versions.posts import CURVE
from peer.versions.retries import Retries
from peer.versions.run.joint import JointKeeper
from peer.versions.run.numbers import RunMember
from peer.versions.run.result import ScriptResult
from peer.versions.site import SiteReporter
from peer.versions.start import CommonStart

ROUND_LOOK_S = 0.1  # the least time between two looks for a new round
CATCH_UP_S = 30.0  # the longest wait for missed entries before the first round

log = structlog.get_logger()


class VersionedTraining:
    """The loop `learning` with the settings `swarm`."""

    reporter_class = SiteReporter
    merge_class = VersionMerge

    def __init__(
        self, parts: MemberParts, learning: LearningLoop, swarm: SwarmFile, retries: Retries, metrics: MetricsKeeper
    ) -> None:
        self._metrics = metrics
        self._measuring = MeasuringSite(parts, learning.supervisor, metrics, retries)
        self._evaluator = ModelEvaluator(
            parts.identity, parts.board.swarm_id, parts.files, learning.supervisor, parts.board.policy
        )
        self._best = BestModel(learning, swarm, parts.files, self._evaluator)
        self.merge = self.merge_class(parts, learning, swarm, self._best, self._evaluator)
        self._site = self.reporter_class(parts, learning, swarm)
        self._start = CommonStart(parts, learning, self._best, swarm.rounds.start_members)
        self._joint = JointKeeper(parts.board, parts.files, learning, self._best)
        self._result = ScriptResult(parts, learning, self._joint, retries)
        self._review = parts.review
        self._board = parts.board
        self._files = parts.files
        self._node = parts.node
        self._notices = parts.node.notices
        self._learning = learning
        self._swarm = swarm
        self._repeat = retries.repeat
        self._until_done = retries.until_done
        self._watching = trio.Lock()
        self._watched_round = -1
        self._round_ended = trio.Event()

    @property
    def is_checking(self) -> bool:
        """Whether this site may still end the swarm's rest, because it has not yet checked the newest version."""
        survey = self._board.survey()
        progress = self._learning.progress
        if self._board.own_id not in survey.training or progress.num_failures or survey.current is None:
            return False
        is_objecting = survey.training[self._board.own_id].objections < self._files.ledger.objections
        has_missed = self._board.own_id not in survey.current.present or self._review.was_late
        return is_objecting or (has_missed and self._review.is_due(survey))

    @property
    def has_trained(self) -> bool:
        """Whether this loop has done some rounds since the newest version."""
        return self._site.training_era == self._board.log.era and self._learning.monitor.num_rounds >= CATCH_UP_ROUNDS

    @property
    def knows_round(self) -> bool:
        """Whether the loop has had time to catch up with the swarm's round."""
        progress = self._learning.progress
        has_ended = progress.state == "done" or progress.wait.reason is Wait.NEWS
        return has_ended or self._learning.round >= progress.first_round + CATCH_UP_ROUNDS

    async def run(self) -> None:
        """Return when a version or a rollback has ended the loop. The next loop then gets the trainer."""
        supervisor = self._learning.supervisor
        async with trio.open_nursery() as nursery:
            try:
                await self._prepare(nursery)
            except BaseException:
                nursery.cancel_scope.cancel()
                await supervisor.aclose()  # otherwise the loop does that
                raise
            self._site.training_era = self._board.log.era
            nursery.start_soon(self._repeat, self._watch_rounds, self._next_round)
            nursery.start_soon(self._repeat, self._watch_rounds, self._board.watcher())  # for a new period
            nursery.start_soon(self._end_at_version, nursery.cancel_scope)
            if self._swarm.task.name == SCRIPT_TASK:
                self._follow_script(nursery)
            await self._learning.run()  # in this task, which outlives the loop and so can keep the trainer's lock

    def _follow_script(self, nursery: trio.Nursery) -> None:
        has_last_mix = traits_of(self._swarm.protocol.name).mixes_in_rounds
        if not has_last_mix:  # only a version unites the models
            self._learning.supervisor.run.note(Fact.NEEDS_VERSION, True)
            self._learning.supervisor.run.note(Fact.MODELS_DIFFER, False)
            nursery.start_soon(self._end_at_news, nursery.cancel_scope)
        elif remembers_sites(self._swarm):
            self._joint.load_roll()
            self._learning.sites.before_mix = self._result.before_mix
        nursery.start_soon(partial(self._result.give_version, has_last_mix=has_last_mix))

    async def _end_at_version(self, scope: trio.CancelScope) -> None:
        versions = self._board.log
        head = versions.head  # another branch may replace it
        while versions.contains(head) and not (self._version_to_restore() or self._board.survey().is_resting):
            await self._board.changed()
        self._learning.supervisor.hands_over = True
        scope.cancel()

    async def _end_at_news(self, scope: trio.CancelScope) -> None:
        """Under MoDeST, a finished script has left the samples. A later member needs its model, so a new loop joins."""
        if traits_of(self._swarm.protocol.name).all_members_train or self._swarm.rounds.total:
            return
        await self._learning.supervisor.run.released.wait()
        while not self._board.survey().has_news:
            await self._board.changed()
        self._learning.supervisor.hands_over = True
        scope.cancel()

    async def _prepare(self, nursery: trio.Nursery) -> None:
        """Return when the trainer has the current version, and there is something to learn."""
        nursery.start_soon(self._measuring.give_role)
        opened = await self._learning.supervisor.open()
        if opened.only_measures or self._node.only_measures:
            await self._measuring.run()
        self._metrics.follow(self._learning.supervisor)
        self._note_round(opened.round)
        run = self._follow_runs(nursery)
        nursery.start_soon(self._repeat, self._take_part, self._board.watcher())
        nursery.start_soon(self._repeat, self._measure, self._board.watcher())
        if self._swarm.task.name == SCRIPT_TASK:
            nursery.start_soon(self._judge_last_version)
        await self._catch_up()
        if run is not None:
            await self._check_newcomer()
            await self._until_done(partial(run.enter, self._forget_run))
        elif has_flower_app(self._swarm):
            await self._until_done(self._skip_to_end)
        if self._board.survey().current is not None:
            await self._files.release(FIRST_WEIGHTS)
        elif opened.needs_start:
            await self._start.take(opened)
        async with trio.open_nursery() as resting:
            resting.start_soon(self._repeat, self._follow_version, self._board.watcher())
            while (version := self._version_to_restore()) or self._board.survey().is_resting:
                self._show_waiting(version)
                if self._swarm.task.name == SCRIPT_TASK and version is None:
                    self._learning.supervisor.run.note(Fact.ROUNDS_ARE_OVER, True)
                await self._board.changed()
                await self._catch_up()  # news may arrive before a missed rollback, and the old model must not spread
            resting.cancel_scope.cancel()
        self._learning.supervisor.run.note(Fact.ROUNDS_ARE_OVER, False)
        self._learning.progress.has_version = bool(self._board.survey().restart_point)
        self._learning.progress.enter("starting")

    async def _check_newcomer(self) -> None:
        """Raise `ConfigError` if an untrained script has another model than all linked sites of the current version.

        It would otherwise train alone, and the next version would wait for it.
        """
        version, layouts, progress = self._board.log.current, self._node.layouts, self._learning.progress
        if version is None or layouts is None or progress.opened is None or progress.opened.steps or progress.trained:
            return
        found = ""
        for peer in filter(self._node.links.is_linked, sorted(version.learned_from)):
            if not await layouts.differs(peer):
                return
            found = escape_unprintable(layouts.mismatched[peer])
        if found:
            raise ConfigError(
                f"the script has another model than the sites of {version.title}: {found}. "
                f"To join them, give the script their model. {OTHER_MODEL}"
            )

    def _follow_runs(self, nursery: trio.Nursery) -> RunMember | None:
        """Return a script's part in the runs. The loop ends if the script has changed after a crash or a pause."""
        if not is_script(self._swarm):
            return None
        supervisor = self._learning.supervisor
        run = RunMember(self._board, self._notices, self._learning, self._swarm)

        def end_if_changed() -> None:
            if supervisor.script_attempt not in (b"", run.attempt):
                supervisor.hands_over = True
                nursery.cancel_scope.cancel()

        supervisor.on_open = end_if_changed
        self._site.attempt = run.attempt
        nursery.start_soon(self._repeat, run.answer, self._board.watcher())
        return run

    async def _skip_to_end(self) -> None:
        """Take the version of a Flower app that has ended without this site, so that no round is trained again."""
        survey = self._board.survey()
        version = survey.current
        if version is not None and version.number and self._learning.round < version.round:
            stored = await self._files.keep_version(version, survey.online)
            await self._load(stored.path, version.round)

    async def _forget_run(self, round: int) -> None:
        """Keep only the model, without momentum, shared squares, unsent steps and the traces of an early end."""
        if traits_of(self._swarm.protocol.name).mixes_in_rounds:
            await self._keep_model(round)

    async def _keep_model(self, round: int) -> None:
        """Continue in `round` from the local model, as if that were a version."""
        written = await self._learning.supervisor.call(WriteModel(self._learning.progress.model_file))
        await self._load(written.path, round)
        await trio.Path(written.path).unlink(missing_ok=True)

    async def _judge_last_version(self) -> None:
        """Tell the run's owner when the swarm needs no further version, and this site has judged the newest."""
        await self._learning.supervisor.run.released.wait()
        while (survey := self._board.survey()).has_news and not survey.is_resting:
            await self._board.changed()
        with trio.move_on_after(CATCH_UP_S):
            while self._must_judge:
                await self._board.changed()
        with contextlib.suppress(NetError, StateError, StoreError):  # `_measure` shows and repeats a failure
            await self._measure()
        await self._learning.supervisor.run.note_judged()

    async def _measure(self) -> None:
        await self._metrics.measure_due(self._learning.supervisor)

    @property
    def _must_judge(self) -> bool:
        survey = self._board.survey()
        return bool(self._version_to_restore() or self.merge.unevaluated(survey) or self._review.is_due(survey))

    async def _catch_up(self) -> None:
        with trio.move_on_after(CATCH_UP_S):
            while self._board.survey().is_behind or not self._site.is_published:
                await self._board.changed()

    def _show_waiting(self, missing: Version | None) -> None:
        supervisor = self._learning.supervisor
        if not supervisor.is_free:  # it may wait for something that the user must see
            return
        if missing is not None:
            supervisor.progress.wait_for(Wait.VERSION_MODEL, f"{'the ' * (not missing.number)}{missing.title}")
        elif 0 < self._swarm.rounds.total <= self._learning.round:
            supervisor.progress.enter("done")
        else:
            supervisor.progress.wait_for(Wait.NEWS)

    def _note_round(self, exchanges: int) -> None:
        self._learning.progress.first_round = exchanges // self._swarm.method.gossip_steps
        self._site.data_since_round = self._learning.round

    def _version_to_restore(self) -> Version | None:
        survey = self._board.survey()
        if survey.restart_point in ((), self._files.ledger.restored):
            return None
        return survey.current

    async def _follow_version(self) -> None:
        if (version := self._version_to_restore()) is not None:
            await self._restore(version)
        if self._review.is_due(self._board.survey()) and not self._version_to_restore() and self._site.is_published:
            can_train = (
                self._swarm.task.name != SCRIPT_TASK and not 0 < self._swarm.rounds.total <= self._learning.round
            )
            await self._review.review(self._evaluator, can_train=can_train)
            self._board.note_change()

    async def _restore(self, version: Version) -> None:
        """Continue from the newest version. A site keeps its model if it has missed a provisional or a small one."""
        survey = self._board.survey()
        restart_point = survey.restart_point
        opened = self._learning.progress.opened
        assert opened is not None
        stored = await self._files.keep_version(version, survey.online)
        await self._files.sha256(stored.digest)
        has_missed = opened.steps > 0 and self._board.own_id not in version.present
        self._review.own_loss = None
        if has_missed:
            with contextlib.suppress(StoreError):  # the store may have no room for it
                self._review.own_loss = await self._evaluator.loss(await self._best.write_newest(HISTORY, None))
        is_up_to_date = (self._files.ledger.restored or (0,))[0] == survey.log.generation
        if has_missed and self._review.has_trained and is_outweighed(survey, version):
            await self._keep_model(version.round)
        elif stored.root.space == opened.space and not (has_missed and not version.number and is_up_to_date):
            await self._load(stored.path, version.round)  # models that differ have their own notice
        self._review.has_trained &= not version.number
        await self._board.publish({CURVE: None})
        await self._files.update_ledger(restored=restart_point)
        self._board.note_change()
        log.info("version_loaded", version=version.number, round=self._learning.round)

    async def _load(self, path: Path, round: int) -> None:
        progress = self._learning.progress
        mixed = await self._learning.supervisor.call(RestoreModel(path, round))
        self._learning.supervisor.note_saved(mixed.saved)
        self._learning.supervisor.reset_backoff()
        assert progress.opened is not None
        progress.opened = msgspec.structs.replace(progress.opened, round=mixed.round, resumed=True)
        progress.note_mixed(mixed)
        self._note_round(mixed.round)
        await self._learning.forget_exchanges()

    def note_round(self) -> None:
        """Note that a gossip step has ended."""
        self._round_ended.set()

    async def _next_round(self) -> None:
        """Return when a round may have ended. Only a loop of common rounds reports that."""
        await trio.sleep(ROUND_LOOK_S)
        if isinstance(self._learning, RoundLearning):
            await self._round_ended.wait()
            self._round_ended = trio.Event()

    async def _watch_rounds(self) -> None:
        async with self._watching:
            period = self._board.survey().period
            if period != self._learning.monitor.curve.period:
                self._learning.monitor.begin(period, self._board.own.curve)
            await self._best.begin(period)
            if self._learning.round != self._watched_round:
                self._watched_round = self._learning.round
                self._review.has_trained |= self._learning.monitor.num_rounds >= CATCH_UP_ROUNDS
                await self._best.follow_roll(self._call_roll())
            await self._best.look()

    def _call_roll(self) -> dict[PeerId, float]:
        """Update the roll, and return the other sites' shares of all rows."""
        survey, learning = self._board.survey(), self._learning
        if learning.round and not isinstance(learning, RoundLearning):  # all online sites count as mixed
            rounds = range(learning.round - 1, learning.round)
            learning.sites.roll.note_mix(MixSites(self._board.own_id, rounds, survey.learners, survey.learners))
        learning.sites.roll.note_members(survey.sites, survey.gone)
        return {peer: share for peer, share in survey.weights(survey.sites).items() if peer != self._board.own_id}

    async def _take_part(self) -> None:
        await self._board.confirmed()
        await self.merge.withdraw_outdated()
        await self._joint.publish()
        site = await self._site.publish()
        is_training = self._site.training_era is not None and self._version_to_restore() is None
        may_offer = is_training and (site.stage == "done" or self._board.policy.allows(Source.LOCAL_MODEL))
        if is_training and site.stage == "done":
            await self._watch_rounds()  # the last round may have made the best model
        await self.merge.step(may_offer=may_offer, is_late=self._site.is_late)
