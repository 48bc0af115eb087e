"""Starts the next local steps while models are still being transferred: `protocol.overlap` and `method.pieces`."""

import contextlib
from functools import partial

import trio

from peer.core.rounds.exchange import Phase
from peer.core.rounds.snapshots import RoundReady
from peer.errors import TrainerError
from peer.learning.protocols.events import SLICE_S
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.train.client.event_requests import BeginSteps, ContinueSteps
from peer.train.client.requests import TrainerAck

LONG_SLICE_S = 10.0  # a script stands still between two slices, and a waiting request ends one earlier


class Overlap:
    """Its method `gather` is a `Gather` that keeps the trainer busy. With `needs_pieces`, only one that has them."""

    def __init__(self, supervisor: TrainerSupervisor, *, needs_pieces: bool = False) -> None:
        self._supervisor = supervisor
        self._needs_pieces = needs_pieces

    async def gather(self, exchange: RoundExchange) -> RoundReady:
        progress = self._supervisor.progress
        if not exchange.core.has_local_steps_next or (self._needs_pieces and progress.num_pieces == 1):
            return await exchange.gathered()
        site = exchange.weighting(progress.samples) if self._needs_pieces else exchange.sites.newest
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_steps, BeginSteps(exchange.core.gossip_step + 1, 0.0, site), exchange)
            ready = await exchange.gathered()
            self._supervisor.executor.hurry()
        return ready

    async def _run_steps(self, begin: BeginSteps, exchange: RoundExchange) -> None:
        """Run local steps until the snapshots are gathered. The remaining steps run after mixing."""
        with contextlib.suppress(TrainerError):  # already logged; the next trainer repeats the steps
            await self._supervisor.call(begin)
            while exchange.core.phase is Phase.GATHERING:
                answer = await self._supervisor.call(partial(self._run_slice, exchange), makes_way=True)
                if answer.is_done:
                    return

    async def _run_slice(self, exchange: RoundExchange) -> TrainerAck:
        if exchange.core.phase is not Phase.GATHERING:  # this slice has waited for the last check
            return TrainerAck(is_done=True)
        began = trio.current_time()
        answer = await self._supervisor.executor.do(ContinueSteps(LONG_SLICE_S if self._needs_pieces else SLICE_S))
        self._supervisor.progress.ahead_s += trio.current_time() - began
        return answer
