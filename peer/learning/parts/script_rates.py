"""Reports a script's learning rate to the other sites, and pauses their momentum after its return.

The model has forgotten a site that was offline, so that site's first update is large. Server momentum would repeat the
update, and overshoot.
"""

from peer.core.messages import LocalRate
from peer.core.rounds.snapshots import RoundReady
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Gather
from peer.learning.trainer_supervisor import LearningProgress

SHORT_GAP = 2  # cycles; a site that is often this late must not stop the momentum
PAUSE_WITH_PIECES = 3  # cycles; a site that has returned sends no steps in the first two


class ScriptRates:
    """Its method `gather` is a `Gather` around `inner`."""

    def __init__(self, inner: Gather, progress: LearningProgress) -> None:
        self._inner = inner
        self._progress = progress
        self._gossip_step = -1
        self._momentum_from = 0

    async def gather(self, exchange: RoundExchange) -> RoundReady:
        core, written = exchange.core, self._progress.trained
        num_pieces = self._progress.num_pieces
        if exchange.sites.roll.num_passed > SHORT_GAP * num_pieces:
            self._momentum_from = core.round + (PAUSE_WITH_PIECES * num_pieces if num_pieces > 1 else 1)
        is_first_hop = self._gossip_step != core.gossip_step and core.schedule.has_local_steps(core.gossip_step)
        if is_first_hop and written is not None and written.script_rate is not None:
            self._gossip_step = core.gossip_step
            self._report(exchange, written.script_rate)
        return await self._inner(exchange)

    def _report(self, exchange: RoundExchange, rate: float) -> None:
        """All sites need the same momentum, so only one that reaches all others can pause it."""
        own_id, linked = exchange.node.membership.own_id, exchange.core.linked()
        others = exchange.sites.rows().keys() - {own_id}
        momentum_from = self._momentum_from if others <= linked else 0
        exchange.sites.pause_momentum(own_id, momentum_from)
        for peer in sorted(others & linked):
            exchange.node.links.send(peer, LocalRate(rate, momentum_from))
