"""The rounds of a device whose training script has left its loop. They have no local steps.

    a neighbour still trains     follow: start a round when that neighbour has published its snapshot
    no neighbour trains          mix until the models agree
    the models agree             wait for lost sites, if the edition does; follow again if a neighbour starts a round
    no site is awaited           done: the script runs its last lines; follow again likewise

Such a device must not run ahead, because a neighbour that catches up would lose its local steps. A neighbour has
stopped training if the number of steps in its manifests no longer grows.

If each mix has the steps of all members and gives all the same model, they end after the same round instead: the second
one without any steps. Each judges their agreement slightly differently, and a further round would change the last bits.
If the model is sent in pieces, each piece needs these rounds.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog
import trio

from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.step_counts import StepCounts
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Gate, Observer, RoundResult
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.status.waiting import Wait, Waiting

CONSENSUS_DISTANCE = 1e-3  # mean of ||v - x|| / ||x|| over the neighbours
MAX_QUIET_ROUNDS = 20  # compressed or personal models never agree
QUIET_ROUNDS = 2  # a script that has ended early takes back its last pull in the second one
WAIT_LOOK_S = 0.1  # between two checks whether the scripts that go back have started again
LOOK_S = 1.0  # between two checks whether the neighbours have changed

log = structlog.get_logger()


class ScriptEnd(Observer):
    """A `Gate` that decides when a device without local steps starts a round. Until then, `inner` decides.

    `is_final()` says that all scripts end in the same round, and with the same model.
    With `needs_last_round`, a merge follows the rounds, so the device is not done earlier. With `has_partners`, the
    neighbours change in each round, so the device cannot wait for them. With `sees_all_steps`, the manifests of a
    mix have the steps of all members.
    """

    def __init__(
        self,
        inner: Gate,
        supervisor: TrainerSupervisor,
        *,
        needs_last_round: bool,
        has_partners: bool,
        sees_all_steps: bool = False,
        is_final: Callable[[], bool] = lambda: False,
    ) -> None:
        self._inner = inner
        self._supervisor = supervisor
        self._needs_last_round = needs_last_round
        self._has_partners = has_partners
        self._sees_all_steps = sees_all_steps
        self._all_steps = -1  # in the newest mix
        self._is_final = is_final
        self._counts = StepCounts()
        self._last_step: int | None = None  # the last gossip step without local steps
        self._num_quiet = 0  # consecutive such gossip steps in which no neighbour trained
        self._is_done = False
        self._was_done = False  # and no site was awaited

    async def until_due(self, exchange: RoundExchange) -> None:
        self._note_neighbours(exchange.core)
        if not self._supervisor.has_script_ended:
            self._last_step, self._is_done = None, False  # a script that has gone back trains again
            await self._until_all_are_back()
            await self._inner.until_due(exchange)
        elif not exchange.core.skips_exchange:
            await self._follow(exchange)

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:  # noqa: ARG002  the interface
        if self._sees_all_steps and result.written is not None:
            all_steps = result.written.steps + sum(slot.manifest.steps for slot in result.ready.slots)
            self._num_quiet = self._num_quiet + 1 if all_steps == self._all_steps else 0
            self._all_steps = all_steps

    async def _follow(self, exchange: RoundExchange) -> None:
        """Return when the next round without local steps is due."""
        core = exchange.core
        if self._last_step is not None:
            self._note_agreement(core)
        elif self._is_final() and not self._needs_last_round:
            self._is_done = True
            self._last_step = core.gossip_step - 1
        if self._last_step is not None:  # otherwise a round starts at once, and shows that this device has stopped
            await self._until_due_without_steps(exchange, self._last_step)
        self._last_step = core.gossip_step

    async def _until_all_are_back(self) -> None:
        while waiting := self._supervisor.script_wait():
            self._supervisor.progress.wait_for(waiting.reason, waiting.detail)
            await trio.sleep(WAIT_LOOK_S)

    async def _until_due_without_steps(self, exchange: RoundExchange, last_step: int) -> None:
        core, supervisor = exchange.core, self._supervisor
        async with trio.open_nursery() as nursery:
            has_released = False
            while not supervisor.must_script_go_back:
                if not has_released and self._may_release(core):
                    has_released = True
                    nursery.start_soon(supervisor.end_script)
                if self._is_due(core, last_step):
                    break
                with trio.move_on_after(LOOK_S):
                    await exchange.admitted.wait()
                self._note_neighbours(core)
            nursery.cancel_scope.cancel()

    def _may_release(self, core: ExchangeCore) -> bool:
        """Return whether the script may run its last lines, and show that state."""
        progress = self._supervisor.progress
        waiting = self._supervisor.script_wait() if self._is_done else Waiting(Wait.OTHER_SCRIPTS)
        if waiting:
            progress.wait_for(waiting.reason, waiting.detail)
        else:
            progress.enter("done")
        if not (waiting or self._was_done):
            log.info("learning_done", round=core.round, accuracy=progress.accuracy, metric=progress.metric)
        self._was_done = not waiting
        return not waiting

    def has_ended_early(self) -> bool:
        """Return whether the newest round had no local steps, although a neighbour still trains."""
        return self._last_step is not None and self._counts.has_trainers

    def _note_neighbours(self, core: ExchangeCore) -> None:
        if not self._has_partners:
            self._counts.keep_only(core.neighbours)
        for peer in core.neighbours:
            if (manifest := core.last_checked(peer)) is not None:
                round = manifest.round // core.config.gossip_steps
                self._counts.note(peer, round, manifest.steps, max_gap=core.config.max_age_rounds + 1)

    def _note_agreement(self, core: ExchangeCore) -> None:
        progress = self._supervisor.progress
        has_sent_all = self._num_quiet >= QUIET_ROUNDS * progress.num_pieces
        if self._sees_all_steps:
            self._is_done = has_sent_all and not self._needs_last_round
            return
        is_quiet = all(self._counts.trains(peer) is False for peer in core.senders)
        self._num_quiet = self._num_quiet + 1 if is_quiet else 0
        agrees = is_quiet and progress.mixed is not None and progress.mixed.disagreement < CONSENSUS_DISTANCE
        agrees = agrees and (has_sent_all or progress.num_pieces == 1)
        self._is_done = (agrees or self._num_quiet >= MAX_QUIET_ROUNDS) and not self._needs_last_round

    def _is_due(self, core: ExchangeCore, last_step: int) -> bool:
        newest = {peer: core.gossip_step_of(peer) for peer in core.senders}
        if self._is_done:
            return core.is_awaited()
        if self._has_partners:
            return True
        trains = {peer: self._counts.trains(peer) for peer in newest}
        if any(trains.values()):  # the steps of a sum also grow if its sender has ended, and waits for this device
            return max(step for peer, step in newest.items() if trains[peer] is not False) >= core.gossip_step
        return all(step >= last_step for step in newest.values()) or max(newest.values()) >= core.gossip_step
