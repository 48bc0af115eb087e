"""The sizes of a simulated world's sites. All peers know them at once, without messages."""

from collections.abc import Callable, Sequence

from aggregation.sites import SiteRule, Sizes, Weighting
from netsim.virtual.world_access import WorldAccess
from peer.config.sites import has_one_mean, sample_size

COUNTERS = ("arrivals", "departures", "crashes", "data_losses")  # of the events that change the online sites


class SiteSizes:
    """Applies `rule` to the peers that `online()` returns, or to all peers before any is online."""

    def __init__(self, world: WorldAccess, rule: SiteRule, online: Callable[[], Sequence[int]]) -> None:
        self.rule = rule
        self._world = world
        self._online = online
        self._has_one_mean = has_one_mean(world.scenario)
        self._sizes = Sizes(0, 0.0, 0.0)
        self._counted_at: list[int | None] = []
        self._known: dict[tuple[int, bool], Weighting] = {}  # by peer, and whether its graph is complete

    def weighting(self, peer: int) -> Weighting:
        """Return how a peer counts now."""
        world = self._world
        counts = list(map(world.counters.get, COUNTERS))
        if counts != self._counted_at:
            self._counted_at = counts
            self._known = {}
            self._sizes = self.rule.sizes(map(world.learning.samples, self._online() or world.everybody()))
        is_complete = self._has_one_mean or self._is_complete(peer)
        if (peer, is_complete) not in self._known:
            rows = world.learning.samples(peer)
            self._known[peer, is_complete] = self.rule.weighting(rows, self._sizes, is_complete=is_complete)
        weighting = self._known[peer, is_complete]
        if order := world.sample_orders.get(peer):
            return weighting.in_sample(list(map(world.learning.samples, order)), sample_size(world.scenario))
        return world.paces[peer](weighting) if peer in world.paces else weighting

    def _is_complete(self, peer: int) -> bool:
        directory = self._world.directory
        knows_all = len(directory.neighbours(peer)) == directory.knows(peer) - 1
        return knows_all and directory.graph.is_complete()
