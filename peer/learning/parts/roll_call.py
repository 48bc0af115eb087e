"""Enters the sites of each mix into the roll (`peer.core.run.roll`)."""

from collections.abc import Set

from peer.core.messages import PeerId
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.hops import HopCore
from peer.core.rounds.snapshots import RoundReady
from peer.core.run.roll import MixSites
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Gather
from peer.learning.trainer_supervisor import LearningProgress


class RollCall:
    """Its method `gather` is a `Gather` around `inner`."""

    def __init__(self, inner: Gather, progress: LearningProgress) -> None:
        self._inner = inner
        self._progress = progress

    async def gather(self, exchange: RoundExchange) -> RoundReady:
        ready = await self._inner(exchange)
        core, sites, own_id = exchange.core, exchange.sites, exchange.node.membership.own_id
        round, next_round = map(core.schedule.round_of, (ready.gossip_step, ready.next_gossip_step))
        if self._progress.trained is not None:
            sites.roll.steps.note(own_id, round, self._progress.trained.steps)
        for slot in ready.slots:
            if slot.manifest.round == ready.gossip_step:
                sites.roll.steps.note(slot.peer, round, slot.manifest.steps)
        rounds, unlinked = range(round, max(round + 1, next_round)), set(core.neighbours) - core.linked() - core.needed
        online, mixed = sites.others() | {own_id}, (core.attendance.mates - unlinked - _late(core, ready)) | {own_id}
        sites.roll.note_mix(MixSites(own_id, rounds, online, mixed, unlinked))
        if sites.before_mix is not None:
            await sites.before_mix(round)
        return ready


def _late(core: ExchangeCore, ready: RoundReady) -> Set[PeerId]:
    """Return the sites without a model of this round. An older one has neither their steps nor their score."""
    if core.config.quorum < 1:  # late models are usual
        return set()
    if isinstance(core, HopCore) and core.has_hops:
        return core.missing
    return set(core.neighbours) - {slot.peer for slot in ready.slots if not slot.age_rounds}
