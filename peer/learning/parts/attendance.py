"""Reports the script's learning rate and its return to the neighbours, and the training sites to `Sites.before_mix`."""

from __future__ import annotations

from collections.abc import Set

from peer.core.messages import LocalRate, PeerId
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.hops import HopCore
from peer.core.rounds.snapshots import MixSlot, RoundReady
from peer.core.rounds.step_counts import StepCounts
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Gather
from peer.learning.trainer_supervisor import LearningProgress

SHORT_GAP = 2  # cycles; a site that is often this late must not stop the momentum
PAUSE_WITH_PIECES = 3  # cycles; a site that has returned sends no steps in the first two


class Attendance:
    """Its method `gather` is a `Gather` around `inner`."""

    def __init__(self, inner: Gather, progress: LearningProgress) -> None:
        self._inner = inner
        self._progress = progress
        self._counts = StepCounts()
        self._gossip_step = -1
        self._momentum_from = 0
        self._met: set[PeerId] = set()  # in the hops of that step, with this device

    async def gather(self, exchange: RoundExchange) -> RoundReady:
        core, written = exchange.core, self._progress.trained
        if written is None or not core.schedule.has_local_steps(core.gossip_step):
            return await self._inner(exchange)
        steps = {}
        if self._gossip_step != core.gossip_step:
            self._gossip_step, self._met = core.gossip_step, set()
            steps[exchange.node.membership.own_id] = written.steps
            if written.script_rate is not None:
                self._report(exchange, written.script_rate)
        ready = await self._inner(exchange)
        self._note_return(exchange, ready)
        steps |= {slot.peer: slot.manifest.steps for slot in ready.slots if _is_of_round(slot, ready)}
        self._met |= steps.keys()
        present = exchange.sites.rows().keys() - _absent(core, ready)
        trainers = self._counts.trainers(present, ready.gossip_step, steps)
        if trainers is not None and exchange.sites.before_mix is not None:
            has_steps = not trainers.isdisjoint(self._met)  # distant sites only seem to train
            await exchange.sites.before_mix(trainers if has_steps else set(), not ready.has_more_hops)
        return ready

    def _report(self, exchange: RoundExchange, rate: float) -> None:
        """All sites need the same momentum, so only one that reaches all others can pause it."""
        own_id, linked = exchange.node.membership.own_id, exchange.core.linked()
        others = exchange.sites.rows().keys() - {own_id}
        momentum_from = self._momentum_from if others <= linked else 0
        exchange.sites.pause_momentum(own_id, momentum_from)
        for peer in sorted(others & linked):
            exchange.node.links.send(peer, LocalRate(rate, momentum_from))

    def _note_return(self, exchange: RoundExchange, ready: RoundReady) -> None:
        round_of, num_pieces = exchange.core.schedule.round_of, self._progress.num_pieces
        next_round = round_of(ready.next_gossip_step)
        if next_round - round_of(ready.gossip_step) > SHORT_GAP * num_pieces:
            self._momentum_from = next_round + (PAUSE_WITH_PIECES * num_pieces if num_pieces > 1 else 1)


def _is_of_round(slot: MixSlot, ready: RoundReady) -> bool:
    """Any other snapshot may be mixed twice, which would look like an ended loop."""
    return slot.manifest.round == ready.gossip_step


def _absent(core: ExchangeCore, ready: RoundReady) -> Set[PeerId]:
    if core.config.quorum < 1:  # late models are usual
        return set(core.neighbours) - core.linked()
    if isinstance(core, HopCore) and core.has_hops:
        return core.missing
    return set(core.neighbours) - {slot.peer for slot in ready.slots if not slot.age_rounds}
