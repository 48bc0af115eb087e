"""Starts each round when the phase of the run allows it (`peer.core.run.phases`, `closing`)."""

import math
from collections.abc import Callable, Iterable

import structlog
import trio

from peer.core.messages import PeerId
from peer.core.rounds.snapshots import RoundReady
from peer.core.run.closing import ClosingRounds, Sender
from peer.core.run.phases import DONE, Fact, Row, Start
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Gate, Gather, Observer, RoundResult
from peer.learning.shell import wait_for_sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.status.waiting import Wait

LOOK_S = 1.0  # between two checks whether the neighbours have changed

log = structlog.get_logger()


class ScriptGate(Observer):
    """A `Gate` around `inner`. `is_final()` says that all scripts end in the same round, and with the same model."""

    def __init__(
        self,
        inner: Gate,
        supervisor: TrainerSupervisor,
        closing: ClosingRounds,
        is_final: Callable[[], bool] = lambda: False,
    ) -> None:
        self._inner = inner
        self._supervisor = supervisor
        self._run, self._progress = supervisor.run, supervisor.progress
        self._closing = closing
        self._is_final = is_final
        self._has_trainers = False  # among the neighbours
        self._was_done = False

    async def until_due(self, exchange: RoundExchange) -> None:
        self._note_steps(exchange)
        if not self._run.has_loop_ended:
            self._closing.note_loop()
            await wait_for_sites(self._supervisor)
            await self._inner.until_due(exchange)
        elif not exchange.core.skips_exchange:
            await self._follow(exchange)

    async def gather(self, inner: Gather, exchange: RoundExchange) -> RoundReady:
        """Gather with `inner`, and show the wait for missing sites meanwhile."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._show_missing)
            ready = await inner(exchange)
            nursery.cancel_scope.cancel()
        return ready

    async def _show_missing(self) -> None:
        while True:
            await trio.sleep(LOOK_S)
            _, waiting = self._run.look()
            if waiting.reason is Wait.MISSING_SITES:
                self._progress.wait_for(waiting.reason, waiting.detail)
            elif self._progress.wait.reason is Wait.MISSING_SITES:
                self._progress.enter("gathering")

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:  # noqa: ARG002  the interface
        if result.written is not None:
            self._closing.note_all_steps(result.written.steps + sum(slot.manifest.steps for slot in result.ready.slots))

    def has_ended_early(self) -> bool:
        """Return whether the newest round had no local steps, although a neighbour still trains."""
        return self._closing.last_step is not None and self._has_trainers

    async def _follow(self, exchange: RoundExchange) -> None:
        """Return when the next round without local steps is due."""
        core, closing, progress = exchange.core, self._closing, self._progress
        if closing.last_step is not None:
            disagreement = math.inf if progress.mixed is None else progress.mixed.disagreement
            closing.note_round(_senders(exchange, core.senders), disagreement, progress.num_pieces)
        elif self._is_final():
            closing.note_final(core.gossip_step)
        self._run.note(Fact.MODELS_DIFFER, not closing.models_agree)
        is_shown = False
        while closing.last_step is not None and self._look(shows=not is_shown).start is not Start.AT_ONCE:
            is_shown = self._run.phase in DONE  # a pause or a new trainer then shows its own state
            if is_shown and not self._was_done:
                log.info("learning_done", round=core.round, accuracy=progress.accuracy, metric=progress.metric)
            self._was_done = is_shown
            senders, all_have_ended = _senders(exchange, core.senders), self._run.holds(Fact.ALL_HAVE_ENDED)
            if closing.is_due(senders, core.gossip_step, is_awaited=core.is_awaited(), all_have_ended=all_have_ended):
                break
            with trio.move_on_after(LOOK_S):
                await exchange.admitted.wait()
            self._note_steps(exchange)
        closing.last_step = core.gossip_step
        self._run.note(Fact.MODELS_DIFFER, True)

    def _look(self, *, shows: bool = True) -> Row:
        """Return the present row of the table, and show its wait."""
        row, waiting = self._run.look()
        if waiting:
            self._progress.wait_for(waiting.reason, waiting.detail)
        elif shows and row.phase in DONE:
            self._progress.enter("done")
        return row

    def _note_steps(self, exchange: RoundExchange) -> None:
        core, sites = exchange.core, exchange.sites
        for peer in core.neighbours:
            if (manifest := core.last_checked(peer)) is not None:
                sites.roll.steps.note(peer, manifest.round // core.config.gossip_steps, manifest.steps)
        if self._run.has_loop_ended:
            near = sites.others() if self._closing.has_partners else core.neighbours
            self._has_trainers = any(sender.trains for sender in _senders(exchange, near))


def _senders(exchange: RoundExchange, peers: Iterable[PeerId]) -> list[Sender]:
    core, roll = exchange.core, exchange.sites.roll
    max_gap = core.config.max_age_rounds + 1
    return [Sender(core.gossip_step_of(peer), roll.steps.trains(peer, max_gap=max_gap)) for peer in peers]
