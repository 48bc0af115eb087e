"""The option `overlap`: the next local steps start while models are still being transferred."""

from __future__ import annotations

import contextlib

import trio

from peer.core.rounds.snapshots import RoundReady
from peer.errors import TrainerError
from peer.learning.protocols.events import SLICE_S
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.train.client.event_requests import BeginSteps, ContinueSteps


class Overlap:
    """Its method `gather` is a `Gather` that keeps the trainer busy."""

    def __init__(self, supervisor: TrainerSupervisor) -> None:
        self._supervisor = supervisor

    async def gather(self, exchange: RoundExchange) -> RoundReady:
        if not exchange.core.has_local_steps_next:
            return await exchange.gathered()
        async with trio.open_nursery() as nursery:
            gathered = trio.Event()
            nursery.start_soon(self._begin_steps, exchange, exchange.core.gossip_step + 1, gathered)
            ready = await exchange.gathered()
            gathered.set()
            self._supervisor.executor.hurry()
        return ready

    async def _begin_steps(self, exchange: RoundExchange, gossip_step: int, gathered: trio.Event) -> None:
        """Run the local steps of `gossip_step` until `gathered` is set. The remaining steps run after mixing."""
        with contextlib.suppress(TrainerError):  # already logged; the next trainer repeats the steps
            await self._supervisor.call(BeginSteps(gossip_step, 0.0, exchange.sites.newest))
            while not gathered.is_set():
                answer = await self._supervisor.call(ContinueSteps(SLICE_S), makes_way=True)
                if answer.is_done:
                    return
