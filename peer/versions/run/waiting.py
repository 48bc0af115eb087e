"""Tells the learning loop which sites it needs, and names the missing ones: the shell of `peer.core.run.needs`."""

import math
import time
from collections.abc import Set

import structlog
import trio
from msgspec.structs import replace

from peer.config.features import waits_for_sites
from peer.config.swarm_file import SwarmFile
from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.run.needs import Need, Needs, Presence, SiteNeeds, SitePause
from peer.core.versions.runs import needs_run, run_of
from peer.core.versions.survey import Survey
from peer.learning.protocols.events import EventLearning
from peer.learning.protocols.modest import ModestLearning
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.node.node import Node
from peer.quoting import listed, short_id
from peer.status.waiting import Wait, Waiting, minutes
from peer.store.pause import clock_time
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.completion import failing_members, names_of
from peer.versions.posts import NEEDS, PostBoard

LOG_EVERY_S = 600.0  # while the same sites are missing

log = structlog.get_logger()


class SiteWait:
    """The needs of the loop `learning`, which runs `script` with the settings `swarm`."""

    def __init__(
        self, board: PostBoard, node: Node, script: ScriptExecutor, learning: LearningLoop, swarm: SwarmFile
    ) -> None:
        self.is_rejoining = False  # the local trainer waits for the others' last mix
        self._board, self._node, self._script, self._learning = board, node, script, learning
        self._rounds = swarm.rounds
        self._is_on = waits_for_sites(swarm)
        self._needs = self._new_needs(board.own.needs or Needs())
        self._logged: tuple[Set[PeerId], float] = (frozenset(), -math.inf)  # the missing sites, and when

    @property
    def released(self) -> set[PeerId]:
        """The sites that this run no longer waits for."""
        named = {peer for peer in self._board.survey().posts if mark_of(peer) in self._needs.post.released}
        return named | self._needs.given_up

    def need(self) -> Need:
        """Decide by the present posts and links, and pass the result to the loop."""
        survey, before = self._board.survey(), self._needs.post
        self._follow_script(survey)
        need = self._needs.need(self._presence(survey), trio.current_time()) if self._applies(survey) else Need()
        self._node.need(need.sites, keeps_graph=self._exchange is not None)
        if self._needs.post != before:
            self._board.note_change()
        if released := {peer for peer in self.released if mark_of(peer) not in before.released}:
            log.warning("sites_released", sites=names_of(survey, released))
        return need

    def begin_round(self) -> None:
        """Let the run begin with the sites that are ready, unless another site has begun it."""
        survey = self._board.survey()
        self._follow_script(survey)
        if self._applies(survey) and not self._needs.has_begun and not any(one.sites for one in self._posts().values()):
            runs = {peer: run_of(survey, peer) for peer in self._learning.sites.rows()}
            self._needs.add(peer for peer, run in runs.items() if run.number + run.is_waiting >= self._needs.post.run)
        self.need()

    @property
    def given_up(self) -> Set[PeerId]:
        """The released sites whose wait has ended here, by a command or by its limit."""
        return self._needs.given_up

    def give_up(self, sites: Set[PeerId]) -> None:
        """End the wait for these sites, here and at the sites that get the local post."""
        if new := sites - self.released:
            log.warning("sites_released", sites=names_of(self._board.survey(), new))
            self._needs.give_up(new)
            self._learning.sites.needs_start_members = False
            self._board.note_change()

    async def publish(self) -> None:
        """Update the post and the log. Call it after each change. Raises `StateError` or `StoreError`."""
        self._log(self.need())
        post, posted = self._needs.post, self._board.own.needs
        if post != (posted or Needs()) and (self._is_on or posted or post.released):
            await self._board.confirmed()
            await self._board.publish({NEEDS: self._needs.post})

    def waiting(self, need: Need) -> Waiting:
        """Return the wait for the missing sites in words."""
        if not need.missing:
            return Waiting()
        survey, limit_s = self._board.survey(), self._needs.limit_s
        sites = sorted(f"{survey.name_of(peer) or short_id(peer)} ({self._state_of(peer)})" for peer in need.missing)
        waited = minutes(trio.current_time() - min(need.missing.values()))
        limit = f" of at most {minutes(limit_s)}" if math.isfinite(limit_s) else ""
        return Waiting(Wait.MISSING_SITES, f"{listed(sites)}, so far for {waited}{limit}")

    def _state_of(self, peer: PeerId) -> str:
        survey = self._board.survey()
        if peer not in survey.online:
            return "offline"
        if (pause := self._posts().get(peer, Needs()).pause) is not None:
            return f"paused until {_end_of(pause)}"
        if peer in failing_members(survey):
            return "its script keeps failing"
        if peer in self._node.starting:
            return "starting"
        return "no answer" if self._node.links.is_linked(peer) else "no connection"

    def _log(self, need: Need) -> None:
        now, (before, logged_at) = trio.current_time(), self._logged
        missing = {peer for peer, since in need.missing.items() if since < now}  # an instant is not worth a line
        if missing and (missing != before or now >= logged_at + LOG_EVERY_S):
            log.warning("sites_missing", waits_for=self.waiting(need).sentence)
            self._logged = missing, now
        elif before and not need.missing:
            log.info("wait_ended")
            self._logged = frozenset(), now

    def _new_needs(self, post: Needs) -> SiteNeeds:
        return SiteNeeds(self._board.own_id, post, self._rounds.site_wait_s)

    def _applies(self, survey: Survey) -> bool:
        own_id, course = self._board.own_id, self._board.own.course
        is_finished = course is not None and course.is_finished and course.attempt == self._script.attempt
        has_run = not (self._rounds.versions and needs_run(survey, own_id, self._script.attempt))
        is_over = is_finished or survey.has_finish_order or survey.is_resting
        return self._is_on and has_run and not (is_over or self._node.only_measures)

    def _follow_script(self, survey: Survey) -> None:
        progress, supervisor = self._learning.progress, self._learning.supervisor
        if (number := run_of(survey, self._board.own_id).number) != self._needs.post.run:
            self._needs = self._new_needs(Needs(number))
        if self._applies(survey) and progress.has_contributed:
            self._needs.add(())
        last_round = self._needs.post.last_round
        if supervisor.run.has_loop_ended and last_round is None:
            last_round = self._last_round
        elif supervisor.is_open and not supervisor.run.has_loop_ended:
            last_round = None
        self._needs.post = replace(self._needs.post, last_round=last_round, pause=progress.pause)

    @property
    def _last_round(self) -> int:
        """Only sites with common rounds can compare their numbers."""
        position = self._script.position
        if self._exchange is None:
            return 0
        return position.round if position is not None and position.has_ended else self._learning.round

    @property
    def _exchange(self) -> RoundExchange | None:
        """The exchange, if it keeps a round open for the needed sites. Other loops wait before their local steps."""
        exchange = self._learning.exchange if isinstance(self._learning, RoundLearning) else None
        return exchange if exchange is not None and exchange.waits_for_needed else None

    def _posts(self) -> dict[PeerId, Needs]:
        posts = {peer: one.needs for peer, one in self._board.survey().posts.items() if peer != self._board.own_id}
        return {peer: post for peer, post in posts.items() if post is not None and post.run == self._needs.post.run}

    def _presence(self, survey: Survey) -> Presence:
        node, supervisor, exchange = self._node, self._learning.supervisor, self._exchange
        members = (survey.posts.keys() | survey.online) - {self._board.own_id}
        is_ready = node.links.is_linked if node.is_starting else node.is_ready  # or two would wait for each other
        absent = {peer for peer in members if peer not in survey.learners or not is_ready(peer)}
        later = {peer for peer in members if run_of(survey, peer).number > self._needs.post.run}
        silent, late = exchange.core.overdue(trio.current_time()) if exchange else ((), ())
        if isinstance(self._learning, ModestLearning):
            silent = self._learning.unanswered(node.needed)
        elif isinstance(self._learning, EventLearning):
            late = self._learning.stalled()
        is_held = exchange is None or exchange.core.is_held or self.is_rejoining or supervisor.run.has_loop_ended
        return Presence(
            round=self._learning.round if exchange else self._learning.round + 1,
            posts=self._posts(),
            members=members,
            absent=absent.union(silent),
            excused=survey.gone | survey.measuring | later | set(node.layouts.mismatched if node.layouts else ()),
            late=set(late),
            least=self._rounds.start_members - len(survey.without_samples) if self._rounds.needs == "enough" else None,
            is_blocked=is_held and supervisor.is_open,
        )


def _end_of(pause: SitePause) -> str:
    if pause.until_s > time.time():
        return clock_time(pause.until_s)
    return "its conditions in [when] are met" if pause.has_condition else "its operator types `murmuration resume`"
