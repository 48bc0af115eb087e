"""Sends the scores of a script's `evaluate`, and gives the script their mean (`peer.core.scores`)."""

from collections.abc import Iterable, Set

import trio
from msgspec.structs import replace

from peer.core.messages import PeerId, Scores
from peer.core.rounds.hops import HopCore
from peer.core.rounds.snapshots import RoundReady
from peer.core.scores import ScoreBoard, SwarmScore, level_change, mean_of
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Observer, RoundResult
from peer.learning.trainer_supervisor import LearningProgress
from peer.train.client.requests import Mixed, TrainerOpened
from peer.train.client.script_executor import ScriptExecutor

ANSWER_S = 10.0  # the daemons of other sites answer a question at once, also while their scripts train
LOOK_S = 0.02
SCORED_CYCLES = 2  # a score is that of the model before the mix, which is a mean of the last two mixes
OUTAGE = "score in an outage"  # the topic of a notice
OUTAGE_SAYS = "swarm.score lacks a site, so it can be better than any score of all sites."
OUTAGE_DO = (
    "The callbacks keep their best checkpoint from before. In a plain loop, prefer the export to a best checkpoint."
)
MAX_QUESTIONS = 16  # about different rounds, in one gossip step


class ScoreSharing(Observer):
    """Implements `ScoreSender`, after `attach`. Without `is_trusting`, no member may set the script's rates."""

    _exchange: RoundExchange
    _board: ScoreBoard

    def __init__(self, script: ScriptExecutor, progress: LearningProgress, *, is_trusting: bool) -> None:
        self._script, self._progress = script, progress
        self._is_trusting = is_trusting
        self._is_needed = False  # by the script of any site
        self._is_complete = False  # since then, one exchange has had the scores of all its sites
        self._newest = SwarmScore()
        self._counted: dict[int, float] = {}  # the scores in `_newest`
        self._spread: dict[int, int] = {}  # the number of scores in the last question about each round

    def attach(self, exchange: RoundExchange, opened: TrainerOpened) -> None:
        self._exchange, self._board = exchange, ScoreBoard(exchange.node.membership.own_id)
        self._board.note_own(opened.round, opened.accuracy)
        exchange.scores = self
        self._script.score = self._for_script
        self._script.on_score_question = lambda round: exchange.node.nursery.start_soon(self._ask, round)

    def before_offer(self, peer: PeerId, gossip_step: int) -> None:
        if self._is_needed:
            if gossip_step == self._exchange.core.gossip_step:  # an earlier offer has had other states
                self._note_plateaus(gossip_step)
            self._send([peer], self._board.known(gossip_step))

    def receive(self, message: Scores, sender: PeerId) -> None:
        self._board.receive(message, sender)
        self._begin()
        if not message.is_question:
            return
        known = self._board.known(message.round)
        if not self._spread_question(known) and len(known.scores) > len(message.scores):
            self._send([sender], known)

    def note_model(self, mixed: Mixed) -> None:
        self._board.note_own(mixed.round, mixed.accuracy)

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:
        ready = result.ready
        if result.written is not None:
            self._note_plateaus(ready.gossip_step)
            self._newest = self._with_outage(self._result_of(ready))
        self._board.note_own(ready.next_gossip_step, result.mixed.accuracy)
        self._board.keep_only(exchange.core.linked())
        self._spread.clear()

    def _with_outage(self, score: SwarmScore) -> SwarmScore:
        roll, notices = self._exchange.sites.roll, self._exchange.node.notices
        since = roll.round - SCORED_CYCLES * self._progress.num_pieces
        lacks, relearns = roll.lacks_site(since), roll.relearns_site(since)
        if self._is_needed and lacks:
            notices.say(OUTAGE, OUTAGE_SAYS, OUTAGE_DO)
        else:
            notices.end(OUTAGE)
        sites = roll.mixed_sites() | {self._exchange.node.membership.own_id}
        return replace(score, lacks_site=lacks, relearns_site=relearns, num_sites=len(sites))

    def _result_of(self, ready: RoundReady) -> SwarmScore:
        round, board = _scored_round(ready), self._board
        if not self._is_needed:
            return SwarmScore(round)
        sites = self._sites_in(ready, round)
        self._is_complete |= board.has_all(round, sorted(sites))
        if not self._is_complete:  # some offers have left before the first question, so the script must ask
            return SwarmScore(round)
        # A score may arrive without its model. But a device that catches up may get only some of the models.
        is_in_step = round == ready.gossip_step
        before, self._counted = self._counted, board.finite(round, sites if is_in_step else None)
        # The loss of a site with easy data must not look like a plateau. With pieces, the states are too old for that.
        change = level_change(before, self._counted) if is_in_step and self._progress.num_pieces == 1 else 0.0
        plateaus = tuple(one._replace(best=one.best + change) for one in board.known(round).plateaus)
        return SwarmScore(round, mean_of(self._counted.values()), plateaus)

    def _sites_in(self, ready: RoundReady, round: int) -> Set[PeerId]:
        """Return the sites whose models of `round` the mix has had."""
        core = self._exchange.core
        senders = {slot.peer for slot in ready.slots if slot.manifest.round >= round}
        if round != ready.gossip_step:
            return senders
        if isinstance(core, HopCore) and core.has_hops:
            return set(core.plan.members) - core.missing
        return senders | {self._exchange.node.membership.own_id}

    def _for_script(self) -> SwarmScore:
        """If the others have gone on since the last mix, the script may skip to their position."""
        if not self._is_trusting:
            return replace(self._newest, plateaus=())
        if (latest := self._board.latest) > self._exchange.core.gossip_step + 1:
            return replace(self._newest, plateaus=self._board.known(latest).plateaus + self._newest.plateaus)
        return self._newest

    def _note_plateaus(self, gossip_step: int) -> None:
        if self._progress.trained is not None:
            self._board.note_own_plateaus(gossip_step, self._progress.trained.plateaus)

    def _begin(self) -> None:
        """The offers of this gossip step may have left without scores."""
        if not self._is_needed:
            self._is_needed = True
            self._send(self._exchange.core.linked(), self._board.known(self._exchange.core.gossip_step))

    async def _ask(self, round: int | None) -> None:
        exchange, board = self._exchange, self._board
        round = exchange.core.gossip_step if round is None else round
        self._begin()
        with trio.move_on_after(ANSWER_S):
            while True:
                self._spread_question(board.known(round))
                if board.has_all(round, self._awaited()):
                    break
                await trio.sleep(LOOK_S)
        self._script.answer_score(mean_of(board.finite(round).values()))

    def _awaited(self) -> list[PeerId]:
        sites, attendance = self._exchange.sites, self._exchange.core.attendance
        return sorted(attendance.mates & sites.others() if attendance.has_mixed else sites.others())

    def _spread_question(self, known: Scores) -> bool:
        """Send it to all linked members, unless they have got these scores. Return whether it is new."""
        has_room = known.round in self._spread or len(self._spread) < MAX_QUESTIONS
        if not has_room or len(known.scores) <= self._spread.get(known.round, -1):
            return False
        self._spread[known.round] = len(known.scores)
        self._send(self._exchange.core.linked(), replace(known, is_question=True))
        return True

    def _send(self, peers: Iterable[PeerId], message: Scores) -> None:
        for peer in sorted(peers):
            self._exchange.node.links.send(peer, message)


def _scored_round(ready: RoundReady) -> int:
    """A device that is behind takes the others' scores. A neighbour that is only one step ahead has sent both."""
    newest = max((slot.manifest.round for slot in ready.slots), default=0)
    return newest if newest > ready.gossip_step + 1 or ready.catches_up else ready.gossip_step
