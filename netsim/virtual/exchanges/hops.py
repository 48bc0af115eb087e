"""The protocol `rounds` on the graph `hops` in the simulator: shells around `HopCore`.

The hops always follow the members that a peer knows, as in a daemon. So `topology.upkeep` does not change them.
"""

from __future__ import annotations

from functools import partial

from aggregation.sites import UNWEIGHTED, Weighting
from netsim.virtual.exchanges.rounds import RoundPeer, RoundProtocol
from netsim.virtual.sites import SiteSizes
from netsim.virtual.world_access import WorldAccess
from peer.config.protocols import Rounds
from peer.config.sites import site_rule
from peer.core.messages import PeerId
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.hops import HopCore
from peer.core.rounds.snapshots import RoundReady
from topology.families.hops import Hops


class HopPeer(RoundPeer):
    """The shell of one peer."""

    __slots__ = ()
    protocol: HopProtocol

    def make_core(self) -> HopCore:
        site = partial(self.protocol.weighting, self.index)
        return HopCore(
            self._config,
            first_round=self.round,
            is_authentic=self._is_authentic,
            rng=self.rng,
            site=site,
            rows=self.protocol.rows,
        )

    def take_neighbours(self) -> None:
        world = self.world
        if not isinstance(self.core, HopCore):
            return
        plan = self.protocol.family.plan(world.directory.view(self.index), world.seed, self.name)
        self.core.set_plan(plan, world.queue.now)
        for other in plan.neighbours:
            world.wire.connect(self.index, world.index_of[other])
        self.act(world.queue.now)

    def _count(self, core: ExchangeCore, ready: RoundReady) -> None:
        """Count which models of online neighbours are in the mean, at the end of a round."""
        assert isinstance(core, HopCore)
        if not core.has_hops:
            super()._count(core, ready)
        elif not ready.has_more_hops:
            self._count_arrived(core, set(core.neighbours) - core.missing)


class HopProtocol(RoundProtocol):
    """All peers of a world."""

    def __init__(self, world: WorldAccess, protocol: Rounds, family: Hops) -> None:
        super().__init__(world, protocol)
        self.family = family
        world.watch.in_step = True
        rule = site_rule(world.scenario, world.scenario.topology.sampler)
        self._sites = None if rule is None else SiteSizes(world, rule, self._online)
        world.directory.view_changed = self._view_changed

    def _new_peer(self, index: int, interval_s: float, *, overlaps: bool) -> RoundPeer:
        return HopPeer(self, index, self._config, interval_s, overlaps=overlaps)

    def _online(self) -> list[int]:
        return [peer.index for peer in self.peers if peer.is_online]

    def rows(self) -> dict[PeerId, int]:
        return {name: self.world.learning.samples(peer) for peer, name in enumerate(self.world.names)}

    def weighting(self, peer: int) -> Weighting:
        return UNWEIGHTED if self._sites is None else self._sites.weighting(peer)

    def _view_changed(self, peer: int) -> None:
        super()._view_changed(peer)
        self.world.queue.after(0.0, self.peers[peer].take_neighbours, owner=peer)  # waits while the peer is frozen
