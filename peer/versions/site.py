"""Publishes the state of this site's training: its data, its loss curve, and whether it wants a version."""

import hmac
import math

import msgspec
import trio

from peer.config.protocols import is_secret, traits_of
from peer.config.swarm_file import SwarmFile
from peer.core.marks import mark_of, stamp_of
from peer.core.messages import PeerId
from peer.core.progress import BLOCKS, LossCurve, Verdict, WeightedCurve
from peer.core.rounds.influence import WeightLossCause
from peer.core.run.phases import DONE
from peer.core.run.roll import Column
from peer.core.sources import Source
from peer.core.versions.posts import SiteStage, SiteState
from peer.core.versions.runs import left_behind, run_of
from peer.core.versions.survey import Survey
from peer.learning.shell import LearningLoop
from peer.learning.trainer_setup import round_of_secret_mean
from peer.train.client.data_requests import DataDigest, DigestData
from peer.versions.ledger import LocalData
from peer.versions.merging import MemberParts
from peer.versions.posts import CURVE, PROVISIONAL, SITE, settings_stamp

CURVE_PAUSE_S, CURVES_PER_S = 4.0, 5.0  # of one member and of all, because the shared state limits its rate
RETURN_GROWTH = 1.5  # if the online sites grow by this factor, this device was cut off from them
MAX_VERDICTS, MAX_LEFT_OUT = 100, 32  # in one post
PUBLISHED_CAUSES = (WeightLossCause.REJECTED, WeightLossCause.LATE)  # which the other site cannot see itself
RETURNED_PART = 0.75  # of its expected weight; more than `MIN_PART`, so that the post rarely changes
SETTLING_BLOCKS = 2  # until the others have learned from a site that has reconnected


class SiteReporter:
    """Reports on the loop `learning`. Methods raise `StateError`, `StoreError` or `TrainerError`."""

    def __init__(self, parts: MemberParts, learning: LearningLoop, swarm: SwarmFile) -> None:
        self.training_era: tuple[int, ...] | None = None  # the `VersionLog.era` in which the rounds began
        self.data_since_round = 0  # the round in which the present data was loaded
        self.attempt = b""  # of a script; a new one counts as new data, so all releases make a version for it
        self._secret = parts.identity.secret_for("data stamp")
        self._board = parts.board
        self._files = parts.files
        self._looks_broken = parts.looks_broken
        self._has_sent_invalid_model = parts.has_sent_invalid_model
        self._learning = learning
        self._monitor = learning.monitor
        self._swarm = swarm
        self._settings = settings_stamp(swarm)
        self._next_curve_at = -math.inf

    @property
    def is_published(self) -> bool:
        published = self._board.own.site
        is_known = self._is_over or self._files.ledger.data.files == self._files_stamp()
        return published is not None and is_known and published.data == self._data_stamp()

    @property
    def is_late(self) -> bool:
        """Whether this site has reconnected too recently for the others' models to have learned from it."""
        roll, online = self._learning.sites.roll, self._board.survey().training.keys()
        num_rounds = SETTLING_BLOCKS * (self._monitor.patience // BLOCKS)
        absences = roll.absences(online - {self._board.own_id}, Column.ONLINE).values()
        num_returned = sum(one.end is None or one.end > roll.round - num_rounds for one in absences)
        return self._monitor.num_rounds < num_rounds or len(online) >= RETURN_GROWTH * max(
            1, len(online) - num_returned
        )

    async def publish(self) -> SiteState:
        await self._note_data()
        await self._recall_objections()
        survey = self._board.survey()
        self._judge(survey)
        site = self._site(survey)
        await self._board.publish({SITE: site, PROVISIONAL: survey.log.provisional_id, **self._due_curve(survey)})
        return site

    # Data -------------------------------------------------------------------------------------------------------------

    @property
    def _is_over(self) -> bool:
        return 0 < self._swarm.rounds.total <= self._learning.round

    def _blinded(self, text: str) -> bytes:
        attempt = self.attempt or run_of(self._board.survey(), self._board.own_id).attempt
        message = f"{text}/{self._learning.progress.samples}".encode() + attempt
        return stamp_of(hmac.digest(self._secret, message, "sha256"))

    def _files_version(self) -> str:
        opened = self._learning.progress.opened
        return opened.data.version if opened and opened.data else ""

    def _files_stamp(self) -> bytes:
        return self._blinded(self._files_version())

    async def _note_data(self) -> None:
        """Give the data a new stamp if its files have other content. A stamp of version 0.4.0 stays valid."""
        known = self._files.ledger.data
        files = self._files_stamp()
        if known.files == files:
            return
        found = await self._learning.supervisor.call(DigestData()) if self._files_version() else DataDigest("")
        content = self._blinded(found.digest)
        published = self._board.own.site
        if known.content in (content, self._blinded(found.earlier or found.digest)):  # `earlier` is that of 0.5.0
            stamp = known.stamp
        elif not known.content and published is not None and published.data == files:
            stamp = files
        else:
            stamp = content
        await self._files.update_ledger(data=LocalData(files, content, stamp))

    async def _recall_objections(self) -> None:
        """Take the count from this device's document, because a restored device has lost its ledger."""
        published = self._board.own.site
        if published is not None and published.objections > self._files.ledger.objections:
            await self._files.update_ledger(objections=published.objections)

    def _data_stamp(self) -> bytes:
        """Return a stamp of the local data that reveals nothing about it. Data after the last round does not count."""
        published = self._board.own.site
        ledger = self._files.ledger
        is_same = published and (published.content, published.objections) == (ledger.data.content, ledger.objections)
        if published is not None and (is_same or self._is_over):
            return published.data
        return stamp_of(b"%b/%d" % (ledger.data.stamp, ledger.objections)) if ledger.objections else ledger.data.stamp

    # Progress ---------------------------------------------------------------------------------------------------------

    def _judge(self, survey: Survey) -> None:
        found = {peer: survey.posts[peer].curve for peer in survey.training}
        if self._board.own_id in found:
            found[self._board.own_id] = self._monitor.curve
        losses = {peer: one.losses for peer, one in found.items() if one and one.period == survey.period and one.losses}
        curves = [WeightedCurve(losses[peer], weight) for peer, weight in survey.weights(losses).items()]
        self._monitor.judge(curves, is_robust=survey.is_robust, is_only_site=len(survey.sites) == 1)

    def _curve(self) -> LossCurve:
        """Return the loss curve as other members may see it."""
        curve = self._board.policy.redact(self._monitor.curve)
        own = self._learning.progress.own_accuracy
        if own is not None and not self._board.policy.allows(Source.HELD_OUT, own.num_persons):
            return msgspec.structs.replace(curve, losses=())
        return curve

    def _due_curve(self, survey: Survey) -> dict[str, LossCurve]:
        """Return the post of the loss curve, if it has changed by a block of rounds."""
        curve = self._curve()
        curve = msgspec.structs.replace(curve, rounds=curve.rounds - curve.rounds % self._monitor.block_rounds)
        if not curve.rounds or curve == self._board.own.curve or trio.current_time() < self._next_curve_at:
            return {}
        self._next_curve_at = trio.current_time() + max(CURVE_PAUSE_S, len(survey.training) / CURVES_PER_S)
        return {CURVE: curve}

    def _site(self, survey: Survey) -> SiteState:
        published = self._board.own.site
        data = self._data_stamp()
        if published is not None and published.data != data:
            self.data_since_round = self._learning.round
        stage, settled = self._stage(survey)
        trained = published.trained if published else b""
        if (self._learning.round > self.data_since_round and not self._runs_ahead(survey)) or stage == "done":
            trained = data
        verdicts = self._verdicts(survey)
        return SiteState(
            data=data,
            trained=trained,
            rows=published.rows if published and published.data == data else self._rows(),
            generation=survey.log.generation,
            settings=self._settings,
            stage=stage,
            settled=settled,
            has_contributed=self._has_contributed(),
            objections=self._files.ledger.objections,
            content=published.content if published and self._is_over else self._files.ledger.data.content,
            has_only_nan=self._has_only_nan(),
            broken=frozenset(mark for mark, is_broken in verdicts.items() if is_broken),
            sound=frozenset(mark for mark, is_broken in verdicts.items() if not is_broken),
            left_out=self._left_out(survey),
        )

    def _runs_ahead(self, survey: Survey) -> bool:
        """Return whether sites of an earlier run could take a break of this script for the end of its new run."""
        return bool(self.attempt and left_behind(survey)) and not survey.has_finish_order

    def _verdicts(self, survey: Survey) -> dict[int, bool]:
        """Return whether each member that this site has judged is broken, by its mark. A restart forgets no verdict."""
        if not survey.is_bounded:
            return {}
        published = self._board.own.site
        earlier = dict.fromkeys(published.sound, False) | dict.fromkeys(published.broken, True) if published else {}
        verdicts = {}
        for peer in survey.sites:
            mark, is_broken = mark_of(peer), self._looks_broken(peer)
            if is_broken is not None or mark in earlier:
                verdicts[mark] = earlier[mark] if is_broken is None else is_broken
        verdicts[mark_of(self._board.own_id)] = False  # the choice of the leader counts this verdict too
        broken_first = sorted(verdicts, key=lambda mark: (not verdicts[mark], mark))
        return {mark: verdicts[mark] for mark in broken_first[:MAX_VERDICTS]}

    def _left_out(self, survey: Survey) -> tuple[tuple[int, str], ...]:
        """Return the members that this site leaves out, with the causes. A restart forgets none."""
        published = self._board.own.site
        earlier = dict(published.left_out) if published else {}
        others = (peer for peer in survey.sites if peer != self._board.own_id)
        causes = {mark_of(peer): self._cause(peer, earlier.get(mark_of(peer), "")) for peer in others}
        return tuple(sorted((mark, cause) for mark, cause in causes.items() if cause)[:MAX_LEFT_OUT])

    def _cause(self, peer: PeerId, earlier: str) -> str:
        if self._has_sent_invalid_model(peer):
            return WeightLossCause.INVALID.value
        recent = self._learning.sites.influence.of(peer)
        if recent is None:
            return earlier
        if recent.is_left_out and recent.cause in PUBLISHED_CAUSES:
            return recent.cause.value
        return "" if recent.has_returned or recent.got >= RETURNED_PART * recent.due else earlier

    def _has_only_nan(self) -> bool:
        trained, opened = self._learning.progress.trained, self._learning.progress.opened
        if trained is None or opened is None:
            return (published := self._board.own.site) is not None and published.has_only_nan
        return trained.gradients.has_nan and trained.steps <= opened.steps

    def _rows(self) -> int:
        return self._learning.progress.samples

    def _has_contributed(self) -> bool:
        progress = self._learning.progress
        if progress.has_contributed is not None:
            return progress.has_contributed
        if (published := self._board.own.site) is not None:
            return published.has_contributed
        return progress.opened is not None and progress.opened.steps > 0  # it has trained before versions were on

    def _stage(self, survey: Survey) -> tuple[SiteStage, bytes]:
        """Return `SiteState.stage` and `SiteState.settled`."""
        monitor = self._monitor
        run = self._learning.supervisor.run
        has_closing_rounds = traits_of(self._swarm.protocol.name).mixes_in_rounds
        has_ended = run.has_loop_ended and not has_closing_rounds and run.look()[0].phase in DONE
        if self.training_era is not None and (has_ended or self._learning.progress.state == "done"):
            return "improving" if self._awaits_secret_mean() else "done", b""
        if not monitor.is_measured:
            return "unmeasured", b""
        if self.training_era != survey.log.era:
            return "improving", b""
        if survey.has_settled_before_others_joined(self._board.own_id):  # the version would hardly know their data
            return "improving", b""
        own = self._board.own
        if own.site is not None and own.site.stage == "flat" and own.offer is not None:  # the agreement has begun
            return "flat", own.site.settled or b""
        if self._is_flat(survey):
            return "flat", survey.period
        return "flat" if monitor.verdict is Verdict.VERSION_OVERDUE else "improving", b""

    def _is_flat(self, survey: Survey) -> bool:
        return self._monitor.verdict is Verdict.VERSION_FLAT and self._monitor.curve.period == survey.period

    def _awaits_secret_mean(self) -> bool:
        """Return whether the model is still the local one, which no other member may see."""
        if not is_secret(self._swarm.protocol):
            return False
        return round_of_secret_mean(self._files.state_folder, self._swarm) != self._learning.round
