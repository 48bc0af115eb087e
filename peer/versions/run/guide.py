"""Guides the local script through its run: the shell of `peer.core.run`."""

from __future__ import annotations

import math
from collections.abc import Set

import structlog
import trio
from msgspec.structs import replace

from peer.config.editions import edition_of
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile
from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.rounds.attendance import Attendance
from peer.core.run.closing import LostSites
from peer.core.run.course import Course, Outage
from peer.core.run.loops import NEAR_ROUNDS, Loops
from peer.core.run.outages import OutageWatch, is_past, most_important
from peer.core.run.phases import Fact, Situation
from peer.core.run.position import Directions, Position, typical_epoch
from peer.core.run.roll import FIFTH
from peer.core.run.steering import CALL_S, LocalLoop, Steering
from peer.core.versions.runs import are_in_one_run, run_of
from peer.core.versions.survey import Survey
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.node.node import Node
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.completion import failing_members, names_of
from peer.versions.posts import PostBoard

log = structlog.get_logger()


def positions_in_run(survey: Survey, own_id: PeerId, *, has_versions: bool) -> dict[PeerId, Position]:
    """Return the positions that can be compared with the local one, which is among them."""
    return {
        peer: posts.position
        for peer, posts in survey.posts.items()
        if posts.position and are_in_one_run(survey, own_id, peer)
        if posts.position.attempt == run_of(survey, peer).attempt or not has_versions
    }


def courses_in_run(survey: Survey, own_id: PeerId, *, has_versions: bool) -> dict[PeerId, Course]:
    """Return the courses of the same attempts."""
    return {
        peer: posts.course
        for peer, posts in survey.posts.items()
        if posts.course and are_in_one_run(survey, own_id, peer)
        if posts.course.attempt == run_of(survey, peer).attempt or not has_versions
    }


class ScriptGuide:
    """Guides the attempt of `script` that is open now. `learning` is its present loop, with the settings `swarm`."""

    def __init__(
        self, board: PostBoard, node: Node, script: ScriptExecutor, learning: LearningLoop, swarm: SwarmFile
    ) -> None:
        saved, attempt = board.own.course, script.attempt
        self.steering = Steering(saved if saved and saved.attempt == attempt else Course(attempt))
        self.learning, self.swarm = learning, swarm
        self._board, self._node, self._script = board, node, script
        self._watch = OutageWatch()
        self._position = own if (own := board.own.position) and own.attempt == attempt else None
        self._missed_epochs = self._position.missed_epochs if self._position else 0.0
        if self.steering.course.is_moving:
            self.steering.placed = self._position
        self._lacked_rows_at = -math.inf
        self._lost: LostSites | None = None

    @property
    def position(self) -> Position | None:
        """The position to publish."""
        return self.steering.placed or self._position

    def directions(self) -> Directions:
        """Decide by the present posts, and return the directions for the script's next request."""
        return self._decide()[1]

    def facts(self, local: Fact) -> tuple[Fact, str]:
        """A `Guide`. The wait for lost sites begins when the models agree."""
        situation, _ = self._decide()
        if Fact.LOOP_HAS_ENDED not in local:
            self._lost = None
            return situation.facts, names_of(self._board.survey(), situation.awaited)
        lost = "" if Fact.MODELS_DIFFER in local else self._lost_sites()
        return situation.facts | (Fact.SITES_ARE_LOST if lost else Fact.NONE), lost

    def _decide(self) -> tuple[Situation, Directions]:
        self._take_report()
        before, loops, now = self.steering.course, self._loops(), trio.current_time()
        situation = self.steering.situation(loops, self._loop(), now)
        lacking = self._lacking(loops)
        if lacking is not None:
            self._note_outages(loops, lacking)
        self._report(before, loops)
        line = situation.directions.position
        if line is not None and isinstance(self.learning, RoundLearning):  # they may have gone on during a start
            line = line.at(max(line.round, self.learning.others_round))
        return situation, replace(
            situation.directions,
            position=line,
            keeps_waypoint=self._keeps_waypoint(loops, lacking, now),
            may_repeat=bool(loops.most_repeats),
            typical_epoch=typical_epoch(loops.positions.values()),
        )

    def _take_report(self) -> None:
        reported = self._script.position
        if reported is None or reported is self._position or self.steering.is_outdated(self._loop()):
            return
        placed = self.steering.placed
        if placed is None or reported.has_ended or reported.round >= placed.round:
            self._position, self.steering.placed = reported, None

    def _loop(self) -> LocalLoop:
        script, attendance = self._script, self._attendance
        is_done = script.has_loop_ended and self.learning.progress.state == "done"
        return LocalLoop(
            round=self._round,
            steps=script.steps,
            pass_steps=script.pass_steps,
            num_starts=script.num_starts,
            num_returns=script.num_returns,
            waypoint=script.waypoint,
            is_starting=self._node.is_starting or script.is_restarting,
            is_finished=is_done or script.has_finished_loop,
            catch_up=attendance.last_catch_up if attendance else None,
        )

    @property
    def _attendance(self) -> Attendance | None:
        return self.learning.attendance if isinstance(self.learning, RoundLearning) else None

    @property
    def _round(self) -> int:
        """The round of the next local steps. A device that catches up has left its own one."""
        learning = self.learning
        if isinstance(learning, RoundLearning) and learning.exchange is not None:
            return learning.exchange.core.coming_round
        return learning.round

    def _loops(self) -> Loops:
        survey, own_id, rounds = self._board.survey(), self._board.own_id, self.swarm.rounds
        positions = positions_in_run(survey, own_id, has_versions=rounds.versions)
        positions.pop(own_id, None)
        rows = {**self.learning.sites.rows(), **{peer: site.rows for peer, site in survey.sites.items()}}
        rows = dict.fromkeys([own_id, *positions], 0) | rows
        sites = [peer for peer in rows if peer not in survey.gone and are_in_one_run(survey, own_id, peer)]
        forgotten = self._forgotten(set(sites))
        return Loops(
            own_id=own_id,
            shares=self._shares({peer: rows[peer] or self.learning.sites.rows_of(peer) for peer in sites}, forgotten),
            positions=positions | ({own_id: self._position} if self._position else {}),
            courses=courses_in_run(survey, own_id, has_versions=rounds.versions),
            online=survey.learners.difference(failing_members(survey)) | {own_id},
            starting=self._node.starting,
            failing=failing_members(survey),
            done={peer for peer, site in survey.sites.items() if site.stage == "done"},
            forgotten=forgotten,
            most_repeats=rounds.repeats if self._may_repeat else 0.0,
            total_rounds=rounds.total,
        )

    def _shares(self, rows: dict[PeerId, int], forgotten: dict[int, float]) -> dict[PeerId, float]:
        """Leave room for the lost sites whose documents the members have deleted."""
        survey = self._board.survey()
        weights = survey.rule.mean_weights(rows.values()) if survey.rule else ()
        left = max(0.0, 1 - math.fsum(forgotten.values()))
        return {peer: left * one for peer, one in zip(rows, weights or [1 / len(rows) for _ in rows], strict=True)}

    def _forgotten(self, sites: Set[PeerId]) -> dict[int, float]:
        survey = self._board.survey()
        lasting = {one.site: one.share for one in self.steering.course.outages if one.last is None}
        known = {mark_of(peer) for peer in {*sites, *survey.posts, *survey.gone}} if lasting else set()
        return {site: share for site, share in lasting.items() if site not in known}

    @property
    def _may_repeat(self) -> bool:
        """Only sites that share one mean share one position."""
        has_one_graph = isinstance(self.learning, RoundLearning) and self.swarm.sampler.name == "static"
        return edition_of(self.swarm.method).run.repeats_epochs and has_one_graph and self.learning.sites.is_complete

    def _lacking(self, loops: Loops) -> Set[PeerId] | None:
        """Return the sites that the next mix will lack too, or None before the first one."""
        others, attendance = loops.shares.keys() - {loops.own_id}, self._attendance
        if not isinstance(self.learning, RoundLearning):
            return others - loops.online
        return others - attendance.mates if attendance is not None and attendance.has_mixed else None

    def _marked(self, loops: Loops, sites: Set[PeerId]) -> dict[int, float]:
        return {mark_of(peer): loops.shares[peer] for peer in sites} | dict(loops.forgotten)

    def _note_outages(self, loops: Loops, lacking: Set[PeerId]) -> None:
        """A site lacks too if its loop is past these epochs, or if this is the site and it has skipped steps."""
        own, course = self._position, self.steering.course
        if own is None or self.steering.placed is not None:
            return
        epoch, outages = own.steps / own.epoch_steps, course.outages
        if (skipped := own.missed_epochs - self._missed_epochs) > 0:
            share = loops.shares.get(loops.own_id, 0.0)
            outages = most_important([*outages, Outage(mark_of(loops.own_id), share, max(0.0, epoch - skipped), epoch)])
        self._missed_epochs = own.missed_epochs
        has_lockstep = traits_of(self.swarm.protocol.name).is_asynchronous
        past = {peer for peer, one in loops.positions.items() if is_past(one, own, has_lockstep=has_lockstep)}
        ended = {mark_of(peer): loops.shares[peer] for peer in past & loops.shares.keys() - {loops.own_id}}
        least = NEAR_ROUNDS * own.pace / own.epoch_steps or 1.0
        outages = self._watch.noted(outages, self._marked(loops, lacking), ended, epoch, least)
        self.steering.course = replace(course, outages=outages)

    def _keeps_waypoint(self, loops: Loops, lacking: Set[PeerId] | None, now: float) -> bool | None:
        if not loops.most_repeats or lacking is None or self.steering.placed is not None:
            return None
        late = self._attendance.late & loops.shares.keys() if self._attendance else set()
        if math.fsum(self._marked(loops, lacking | late).values()) >= FIFTH:
            self._lacked_rows_at = now
            return True
        return False if now > self._lacked_rows_at + CALL_S else None

    def _lost_sites(self) -> str:
        """Return the sites that the last lines wait for, in words, or ""."""
        survey, loops, now = self._board.survey(), self._loops(), trio.current_time()
        if self.steering.course.is_finished or not edition_of(self.swarm.method).run.repeats_epochs:
            return ""
        self._lost = self._lost or LostSites(self.swarm.rounds.last_wait_s, now)
        lacking = self._lacking(loops)
        awaited = self._lost.awaited(loops, loops.shares.keys() - loops.online if lacking is None else lacking, now)
        if awaited is None or survey.has_finish_order:
            return ""
        wait_s = self._lost.limit_s
        limit = f"{wait_s / 60:.0f} minutes" if wait_s >= 120 else f"{wait_s:.0f} s"
        return f"{names_of(survey, awaited) or 'lost sites'} (up to {limit})"

    def _report(self, before: Course, loops: Loops) -> None:
        course = self.steering.course
        if course == before:
            return
        self._board.note_change()
        if course.repeated_epochs > before.repeated_epochs and course.call is not None:
            repeat, behind = course.repeats[-1], names_of(self._board.survey(), loops.callers(course.call))
            log.info("script_goes_back", epoch=round(repeat.last, 2), to_epoch=round(repeat.first, 2), behind=behind)
