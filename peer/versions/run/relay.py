"""Publishes the position and the course of this device's script, and gives the script its directions."""

import trio

from peer.config.features import waits_for_sites
from peer.config.swarm_file import SwarmFile
from peer.core.marks import mark_of
from peer.core.messages import PeerId
from peer.core.rounds.influence import WeightLossCause
from peer.core.run.course import Course
from peer.core.run.outages import interruptions
from peer.core.run.phases import Fact
from peer.core.run.position import Directions
from peer.core.run.stages import PostedLoops
from peer.core.sources import Source
from peer.core.versions.runs import needs_run
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.monitoring.weight_notices import TOPICS
from peer.node.node import Node
from peer.quoting import short_id
from peer.status.outages import outage_note, repeat_notes
from peer.status.waiting import Waiting
from peer.train.client.notices import FAR_WORSE
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.files import VersionFiles
from peer.versions.posts import COURSE, LOOK_S, POSITION, PostBoard
from peer.versions.run.guide import ScriptGuide, posted_loops
from peer.versions.run.rejoining import Rejoining
from peer.versions.run.trained import OtherLoop, TrainedComparison
from peer.versions.run.waiting import SiteWait


class PositionRelay:
    """Connects the posts to the script of one device, over all its learning loops."""

    def __init__(self, board: PostBoard, files: VersionFiles, node: Node) -> None:
        self.wait: SiteWait | None = None  # of the present loop
        self._board = board
        self._files = files
        self._node = node
        self._comparison = TrainedComparison(node.notices)
        self._loop: tuple[ScriptExecutor, LearningLoop, SwarmFile] | None = None
        self._rejoining: Rejoining | None = None
        self._guide: ScriptGuide | None = None
        self._informed: frozenset[PeerId] = frozenset()  # the members that were online at the last look
        self._next_post_at = 0.0

    def follow(self, learning: LearningLoop, swarm: SwarmFile) -> None:
        """Switch to the trainer of a new learning loop."""
        executor = learning.supervisor.executor
        if not isinstance(executor, ScriptExecutor):
            return
        self.wait = wait = SiteWait(self._board, self._node, executor, learning, swarm)
        self._loop, self._rejoining = (executor, learning, swarm), None
        executor.directions = self._directions
        learning.supervisor.run.guide = self._facts
        learning.supervisor.run.before_round = wait.begin_round
        if isinstance(learning, RoundLearning) and waits_for_sites(swarm):
            self._rejoining = Rejoining(self._board, self._files, learning, wait)
            learning.rejoin = self._rejoining.rejoin

    async def publish_needs(self) -> None:
        if self.wait is not None:
            await self.wait.publish()

    async def answer_restarted(self) -> None:
        if self._rejoining is not None:
            await self._rejoining.answer()

    def missing(self) -> set[PeerId]:
        """Return the sites that the loop or its last lines wait for."""
        needed = self.wait.need().missing if self.wait else ()
        return set(needed or (self._guide.lost if self._guide else ()))

    async def publish(self) -> None:
        """Update the posts if they are wrong. A member that has just come also needs the present round."""
        if (guide := self._open_guide()) is not None:
            guide.directions()
        if (guide := self._guide) is None:
            return
        posted, online = self._board.own, self._board.survey().online
        own, course = guide.run.position if self._shows_size else None, self._board.policy.redact(guide.run.course)
        has_news = course != (posted.course or Course(course.attempt))
        is_known = own is None or own == posted.position
        is_predicted = own and posted.position and posted.position.predicts(own) and online <= self._informed
        if has_news or not (is_known or is_predicted):
            if (
                not has_news and trio.current_time() < self._next_post_at
            ):  # short rounds must not flood the shared state
                return
            await self._board.confirmed()
            await self._board.publish({POSITION: own, COURSE: course} if own else {COURSE: course})
            self._next_post_at = trio.current_time() + LOOK_S
        self._informed = online

    async def compare_trained(self) -> None:
        """Update the notice about sites that train other parameters. An offline site's post may be old."""
        if self._loop is None or not self._shows_size or (own := self._loop[0].position) is None:
            return
        online, own_id, loops = self._board.survey().online, self._board.own_id, self._posted()
        others = {
            self._name(peer): OtherLoop(position.trained, loops.is_over(peer))
            for peer, position in loops.positions.items()
            if peer != own_id and (peer in online or loops.is_over(peer))
        }
        self._comparison.update(own, others, trio.current_time())

    async def name_outages(self) -> None:
        """Give the notices that an outage explains the remark on it, in place of their remedy."""
        own = self._guide.run.position if self._guide else None
        epochs = own.steps / own.epoch_steps if own else 0.0
        outages = [one for one in interruptions(self._posted()) if one.first < epochs]
        lasting = [one for one in outages if one.site == mark_of(self._board.own_id) and one.last is None]
        causes = {FAR_WORSE.name: outages, TOPICS[WeightLossCause.ENDED]: lasting}
        names = self._names_by_mark() if outages else {}
        notes = {topic: outage_note(found, epochs, names) for topic, found in causes.items()}
        self._node.notices.remedies = {topic: note for topic, note in notes.items() if note}

    def missed_epochs(self) -> dict[PeerId, float]:
        """Return the members that have missed any epochs of this run."""
        return {peer: one.missed_epochs for peer, one in self._posted().positions.items() if one.missed_epochs}

    def repeat_notes(self) -> list[str]:
        """Return the sentences about the epochs that members have repeated in this run."""
        repeating = {self._name(peer): course for peer, course in self._posted().courses.items() if course.repeats}
        return repeat_notes(repeating, self._names_by_mark()) if repeating else []

    def _open_guide(self) -> ScriptGuide | None:
        """Return None until a script has joined and has a run. A changed script gets a new guide."""
        if self._loop is None or self.wait is None or not self._loop[1].supervisor.is_open:
            return None
        (script, learning, swarm), wait = self._loop, self.wait
        if self._has_versions and needs_run(self._board.survey(), self._board.own_id, script.attempt):
            return None  # it would compare itself with the positions of the last run
        if self._guide is None or self._guide.run.course.attempt != script.attempt:
            self._guide = ScriptGuide(self._board, self._node, script, learning, swarm, wait)
        self._guide.learning, self._guide.swarm, self._guide.wait = learning, swarm, wait
        return self._guide

    def _directions(self) -> Directions:
        guide = self._open_guide()
        return guide.directions() if guide and self._shows_size else Directions()

    def _facts(self, local: Fact) -> tuple[Fact, Waiting]:
        guide = self._open_guide()
        facts, waiting = guide.facts(local) if guide else (Fact.NONE, Waiting())
        return facts if self._shows_size else facts & ~Fact.IS_AHEAD, waiting

    @property
    def _shows_size(self) -> bool:
        return self._board.policy.allows(Source.SIZE)

    @property
    def _has_versions(self) -> bool:
        return self._board.settings.present.rounds.versions

    def _posted(self) -> PostedLoops:
        return posted_loops(self._board.survey(), self._board.own_id, has_versions=self._has_versions)

    def _names_by_mark(self) -> dict[int, str]:
        return {mark_of(peer): self._name(peer) for peer in self._board.survey().posts}

    def _name(self, peer: PeerId) -> str:
        return self._board.survey().name_of(peer) or short_id(peer)
