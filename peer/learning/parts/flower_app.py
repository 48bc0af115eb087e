"""The work of Flower's server between two rounds: it gathers the metrics of all sites, and waits for enough nodes.

    mix ─▶ AdvanceApp ─▶ (gather the reports of a turn, save them) ─▶ AdvanceApp ─▶ ... ─▶ enough nodes ─▶ train

A device asks its linked members for the reports that they know, until it has one of each online site. A site that has
not reached the turn in time gives an empty report, and stays with that. If a member has already closed the turn, its
result counts. So all ServerApps get the same reports, also if a site fails in between or joins later.
"""

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Annotated, Final, NoReturn

import msgspec
import trio

from peer.config.components import shares_app_metrics
from peer.config.disclosure import Disclosure
from peer.config.sites import has_one_mean
from peer.config.swarm_file import SwarmFile
from peer.core.app_turns import Report, Turn
from peer.core.messages import Message, PeerId
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.sources import Source
from peer.errors import NetError, StoreError
from peer.learning.parts.endings import FinalModel
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Gate, Observer, RoundResult
from peer.learning.shell import wait_before_merge
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.net.link import MessageReader, send_message
from peer.net.transport import Stream
from peer.node.device_parts import DeviceParts
from peer.quoting import listed, short_id
from peer.status.waiting import Wait
from peer.store.app_reports import SavedReports
from peer.train.client.app_requests import AdvanceApp
from peer.train.client.requests import TrainerOpened, WriteSnapshot

APP_PROTOCOL: Final = "/murmuration/flower/1"
ANSWER_S = 10.0
FIRST_PAUSE_S, MAX_PAUSE_S = 0.05, 1.0  # between two questions to a member
MAX_BYTES = 16 * 1024**2
MAX_SKIPPED = 256  # turns for which a device remembers its empty report
MISSED = "missed round"


class AppQuestion(Message, frozen=True):
    """Requests the reports of a turn. Without one, it asks only for the member's round."""

    turn: Turn | None = None


class AppAnswer(Message, frozen=True):
    """The reports that a member knows. `is_closed`: its ServerApp gets exactly these."""

    round: Annotated[int, Source.PUBLIC] = -1  # the member's round, also after its end; -1 while it cannot train
    reports: Annotated[dict[PeerId, Report], Source.APP_METRICS] = msgspec.field(default_factory=dict)
    is_closed: Annotated[bool, Source.PUBLIC] = False


def _pauses_s() -> Iterator[float]:
    pause_s = FIRST_PAUSE_S
    while True:
        yield pause_s
        pause_s = min(MAX_PAUSE_S, 1.5 * pause_s)


class AppServer(Observer):
    """Drives the ServerApp in the trainer of `supervisor`, and answers the other sites."""

    def __init__(self, parts: DeviceParts, swarm: SwarmFile, supervisor: TrainerSupervisor) -> None:
        self._node = parts.node
        self._transport = parts.transport
        self._notices = parts.notices
        self._own_id = parts.identity.peer_id
        self._saved = SavedReports(parts.peer.store.folder)
        self._swarm = swarm
        self._supervisor = supervisor
        self._started_at = trio.current_time()
        self._core: ExchangeCore | None = None  # None until the rounds begin
        self._has_mixed = False
        self._turn = Turn(0, 0)  # the ServerApp has passed all earlier ones
        self._reports: dict[PeerId, str] = {}  # of `_turn`
        self._skipped: deque[Turn] = deque(maxlen=MAX_SKIPPED)
        self._silent: set[PeerId] = set()  # members that a turn has waited for in vain
        parts.transport.set_handler(APP_PROTOCOL, self._serve)

    @property
    def _round(self) -> int:
        """This device's `AppAnswer.round`. Its trainer exits after the app's end."""
        takes_part = self._supervisor.is_open or self._supervisor.run.has_loop_ended
        return self._core.round if self._core is not None and takes_part else -1

    def needs_no_more_mixing(self) -> bool:
        """Return whether the app's last round leaves one model, which later members get as a version."""
        swarm = self._swarm
        is_exact = has_one_mean(swarm) or self._node.graph.is_complete()
        return is_exact and swarm.rounds.versions

    async def advance(self, core: ExchangeCore) -> None:
        """Return when the app's next round can begin, or when the app has ended."""
        self._core = core
        supervisor = self._supervisor
        while not supervisor.run.has_loop_ended:
            supervisor.progress.enter("mixing")
            state = await supervisor.retry_until_done(AdvanceApp())
            if state.turn is None:
                self._turn = Turn(core.round + 1, 0)
                self._reports = {}
                await self._wait_for_nodes(core, min(state.min_nodes, self._swarm.rounds.start_members))
                return
            reports = await self._gather(state.turn, state.report)
            write = partial(self._saved.write, state.turn, reports)
            await supervisor.retry_until_done(partial(self._node.offload, write))

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:  # noqa: ARG002
        """Show a notice while neighbours send models without examples."""
        self._has_mixed = True
        names = [short_id(slot.peer) for slot in result.ready.slots if not slot.manifest.samples]
        if names and Disclosure.for_swarm(self._swarm).allows(Source.SIZE):
            says = f"The newest round lacks {listed(sorted(names))}, whose ClientApp has not trained."
            self._notices.say(MISSED, says, "`murmuration status` on that device shows the error.")
        else:
            self._notices.end(MISSED)

    async def _wait_for_nodes(self, core: ExchangeCore, number: int) -> None:
        """Wait until `number` sites are online. A neighbour counts only if it can train in this round.

        A round that a neighbour has passed needs no sites, because this device only catches up in it.
        """
        pauses = _pauses_s()
        while number > 1 and core.phase is not Phase.DONE:
            answers = await self._ask_all(core.neighbours, AppQuestion())
            unable = {peer for peer in core.neighbours if answers.get(peer, AppAnswer()).round < core.round}
            found = len(set(self._node.membership.learners()) - unable)
            if found >= number or any(answer.round > core.round for answer in answers.values()):
                return
            self._supervisor.progress.wait_for(Wait.APP_NODES, f"{found} of {number}")
            await trio.sleep(next(pauses))

    async def _gather(self, turn: Turn, own: str) -> dict[PeerId, str]:
        """Return the reports of all sites."""
        rounds, progress = self._swarm.rounds, self._supervisor.progress
        self._turn = turn
        reports = self._reports = {self._own_id: "" if turn in self._skipped else own}
        if not self._has_mixed:
            await wait_before_merge(self._node, rounds.start_members, self._started_at, progress)
        progress.enter("gathering")
        ends_at = trio.current_time() + max(rounds.deadline_s, rounds.max_wait_s)
        pauses = _pauses_s()
        while True:
            sites = self._node.membership.learners()
            for peer, answer in sorted((await self._ask_all(sites, AppQuestion(turn))).items()):
                if answer.is_closed:
                    return answer.reports
                for author in answer.reports.keys() & self._node.membership.known():
                    reports.setdefault(author, answer.reports[author])
                if peer in answer.reports:
                    self._silent.discard(peer)
            missing = set(sites) - reports.keys()
            if missing <= self._silent or trio.current_time() >= ends_at:
                self._silent = missing
                return reports
            await trio.sleep(next(pauses))

    async def _ask_all(self, members: Iterable[PeerId], question: AppQuestion) -> dict[PeerId, AppAnswer]:
        """Return the answers of those `members` that are linked and answer in time."""
        answers = {}

        async def ask(peer: PeerId) -> None:
            with contextlib.suppress(NetError):
                answers[peer] = await self._ask(peer, question)

        with trio.move_on_after(ANSWER_S):
            async with trio.open_nursery() as nursery:
                for peer in filter(self._node.links.is_linked, members):
                    nursery.start_soon(ask, peer)
        return answers

    async def _ask(self, peer: PeerId, question: AppQuestion) -> AppAnswer:
        stream = await self._transport.open_stream(peer, APP_PROTOCOL)
        try:
            await send_message(stream, question)
            return await MessageReader[AppAnswer](stream, AppAnswer, MAX_BYTES).receive() or AppAnswer()
        finally:
            with trio.CancelScope(shield=True):  # does not block
                await stream.reset()

    async def _serve(self, stream: Stream) -> None:
        if not self._node.links.is_linked(stream.peer):
            return
        with trio.move_on_after(ANSWER_S), contextlib.suppress(StoreError):
            question = await MessageReader[AppQuestion](stream, AppQuestion).receive()
            if question is not None:
                await send_message(stream, await self._answer(question.turn), MAX_BYTES)
                await stream.aclose()

    async def _answer(self, turn: Turn | None) -> AppAnswer:
        if turn is None or not shares_app_metrics(self._swarm):
            return AppAnswer(self._round)
        known = self._known(turn)  # first, because the turn may close during the reading
        closed = await self._node.offload(self._saved.read, turn)
        return AppAnswer(reports=known) if closed is None else AppAnswer(reports=closed, is_closed=True)

    def _known(self, turn: Turn) -> dict[PeerId, str]:
        """Return the reports of an open turn. The local one is missing while it is worth waiting for."""
        if turn == self._turn and self._reports:
            return self._reports
        if turn not in self._skipped and not self._reaches_soon(turn):
            self._skipped.append(turn)
        return {self._own_id: ""} if turn in self._skipped else {}

    def _reaches_soon(self, turn: Turn) -> bool:
        core, supervisor = self._core, self._supervisor
        if core is None or not supervisor.is_open or supervisor.run.has_loop_ended or turn < self._turn:
            return False
        has_trained = core.phase is not Phase.TRAINING or not core.has_local_steps
        return turn.round <= core.round + has_trained


class AppTurn:
    """A `Gate` that lets the ServerApp run between two rounds, before `inner` decides."""

    def __init__(self, inner: Gate, app: AppServer) -> None:
        self._inner = inner
        self._app = app

    async def until_due(self, exchange: RoundExchange) -> None:
        await self._app.advance(exchange.core)
        await self._inner.until_due(exchange)


class AppEnding:
    """An `Ending` that gives the ServerApp its turns after the last round."""

    def __init__(self, final: FinalModel, app: AppServer) -> None:
        self._final = final
        self._app = app

    async def run(self, exchange: RoundExchange, opened: TrainerOpened, started_at: float) -> NoReturn:  # noqa: ARG002
        await self._final.publish(exchange, WriteSnapshot())
        await self._app.advance(exchange.core)
        await self._final.idle_forever(exchange)
