"""Gives `peer.core.run.run` the members' posts and the reports of the local script."""

import math
from collections.abc import Iterator, Set
from contextlib import contextmanager

import structlog
import trio
from msgspec.structs import replace

from peer.config.components import has_flower_app
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile
from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.rounds.attendance import Attendance
from peer.core.run.course import Course
from peer.core.run.loops import Loops
from peer.core.run.phases import Fact
from peer.core.run.position import Directions
from peer.core.run.run import Run
from peer.core.run.stages import PostedLoops
from peer.core.run.steering import LocalLoop
from peer.core.versions.runs import are_in_one_run, run_of
from peer.core.versions.survey import Survey
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.node.node import Node
from peer.status.waiting import Wait, Waiting
from peer.train.client.outcome import ScriptStage
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.completion import failing_members, names_of
from peer.versions.posts import PostBoard
from peer.versions.run.waiting import SiteWait

log = structlog.get_logger()


def posted_loops(survey: Survey, own_id: PeerId, *, has_versions: bool) -> PostedLoops:
    """Return the posts that can be compared with the local ones, which are among them."""
    positions, courses = {}, {}
    for peer, posts in survey.posts.items():
        if not are_in_one_run(survey, own_id, peer):
            continue
        attempt = run_of(survey, peer).attempt
        if posts.position and (posts.position.attempt == attempt or not has_versions):
            positions[peer] = posts.position
        if posts.course and (posts.course.attempt == attempt or not has_versions):
            courses[peer] = posts.course
    done = {peer for peer, site in survey.sites.items() if site.stage == "done"}
    return PostedLoops(positions=positions, courses=courses, done=done - {own_id})


class ScriptGuide:
    """Guides the attempt of `script` that is open now. `learning` is its present loop, with the settings `swarm`."""

    def __init__(
        self,
        board: PostBoard,
        node: Node,
        script: ScriptExecutor,
        learning: LearningLoop,
        swarm: SwarmFile,
        wait: SiteWait,
    ) -> None:
        course, position, attempt = board.own.course, board.own.position, script.attempt
        self.run = Run(
            course if course and course.attempt == attempt else Course(attempt),
            position if position and position.attempt == attempt else None,
        )
        self.learning, self.swarm, self.wait = learning, swarm, wait
        self.lost: Set[PeerId] = frozenset()  # the sites that the last lines wait for
        self._board, self._node, self._script = board, node, script

    def directions(self) -> Directions:
        """Decide by the present posts, and return the directions for the script's next request."""
        with self._deciding() as loops:
            directions = self.run.directions(loops, self._loop(loops), trio.current_time())
        line = directions.position
        if line is not None and isinstance(self.learning, RoundLearning):  # they may have gone on during a start
            line = line.at(max(line.round, self.learning.others_round))
        return replace(directions, position=line)

    def facts(self, local: Fact) -> tuple[Fact, Waiting]:
        """A `Guide` of the `RunOwner`."""
        with self._deciding() as loops:
            situation = self.run.situation(loops, self._loop(loops), local, trio.current_time())
        names, wait_s = names_of(self._board.survey(), situation.awaited), situation.limit_s
        self.lost = situation.awaited if wait_s else frozenset()
        if not wait_s:
            return situation.facts, self.wait.waiting(loops.need) or Waiting(Wait.REPEATS, names)
        limit = f"{wait_s / 60:.0f} minutes" if wait_s >= 120 else f"{wait_s:.0f} s"
        return situation.facts, Waiting(Wait.LOST_SITES, f"{names or 'lost sites'} (up to {limit})")

    @contextmanager
    def _deciding(self) -> Iterator[Loops]:
        """Yield the members' loops. Afterwards, have a new course published."""
        self.run.take_report(self._script.position, self._loop())
        before, loops = self.run.course, self._loops()
        yield loops
        if (course := self.run.course) != before:
            self._board.note_change()
        if course.repeated_epochs > before.repeated_epochs and course.call is not None:
            repeat, behind = course.repeats[-1], names_of(self._board.survey(), loops.callers(course.call))
            log.info("script_goes_back", epoch=round(repeat.last, 2), to_epoch=round(repeat.first, 2), behind=behind)

    def _loop(self, loops: Loops | None = None) -> LocalLoop:
        script, attendance = self._script, self._attendance
        is_over = script.stage >= ScriptStage.OVER or self.learning.progress.state == "done"
        return LocalLoop(
            round=self._round,
            steps=script.steps,
            pass_steps=script.pass_steps,
            num_starts=script.num_starts,
            num_returns=script.num_returns,
            waypoint=script.waypoint,
            is_starting=self._node.is_starting or script.is_restarting,
            is_finished=script.end.has_loop_ended and is_over,
            catch_up=attendance.last_catch_up if attendance else None,
            is_awaited=loops is not None and loops.need.is_awaited,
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
        posted = posted_loops(survey, own_id, has_versions=rounds.versions)
        positions = {peer: one for peer, one in posted.positions.items() if peer != own_id}
        rows = {**self.learning.sites.rows(), **{peer: site.rows for peer, site in survey.sites.items()}}
        rows = dict.fromkeys([own_id, *positions], 0) | rows
        sites = [peer for peer in rows if peer not in survey.gone and are_in_one_run(survey, own_id, peer)]
        forgotten, failing = self._forgotten(set(sites)), failing_members(survey)
        online, attendance = survey.learners.difference(failing) | {own_id}, self._attendance
        repeats_epochs = not has_flower_app(self.swarm)
        return Loops(
            own_id=own_id,
            shares=self._shares({peer: rows[peer] or self.learning.sites.rows_of(peer) for peer in sites}, forgotten),
            forgotten=forgotten,
            positions=positions | ({own_id: self.run.reported} if self.run.reported else {}),
            courses=posted.courses,
            done=posted.done,
            online=online,
            starting=self._node.starting,
            failing=failing,
            lacking=self._lacking(set(sites) - {own_id}, online),
            late=attendance.late.intersection(sites) if attendance else frozenset(),
            most_repeats=rounds.repeats if repeats_epochs and self._shares_one_mean else 0.0,
            total_rounds=rounds.total,
            last_wait_s=rounds.last_wait_s if repeats_epochs and not survey.has_finish_order else 0.0,
            has_lockstep=traits_of(self.swarm.protocol.name).is_asynchronous,
            has_common_rounds=isinstance(self.learning, RoundLearning),
            need=self.wait.need(),
            released=self.wait.released,
        )

    def _shares(self, rows: dict[PeerId, int], forgotten: dict[int, float]) -> dict[PeerId, float]:
        """Leave room for the lost sites whose documents the members have deleted."""
        survey = self._board.survey()
        weights = survey.rule.mean_weights(rows.values()) if survey.rule else ()
        left = max(0.0, 1 - math.fsum(forgotten.values()))
        return {peer: left * one for peer, one in zip(rows, weights or [1 / len(rows) for _ in rows], strict=True)}

    def _forgotten(self, sites: Set[PeerId]) -> dict[int, float]:
        survey = self._board.survey()
        lasting = {one.site: one.share for one in self.run.course.outages if one.last is None}
        known = {mark_of(peer) for peer in {*sites, *survey.posts, *survey.gone}} if lasting else set()
        return {site: share for site, share in lasting.items() if site not in known}

    @property
    def _shares_one_mean(self) -> bool:
        """Only such sites share one position."""
        has_one_graph = isinstance(self.learning, RoundLearning) and self.swarm.sampler.name == "static"
        return has_one_graph and self.learning.sites.is_complete

    def _lacking(self, others: Set[PeerId], online: Set[PeerId]) -> Set[PeerId] | None:
        """The exchange knows of a lost link before the next mix puts it into the roll."""
        if not isinstance(self.learning, RoundLearning):
            return others - online
        attendance = self._attendance
        return others - attendance.mates if attendance is not None and attendance.has_mixed else None
