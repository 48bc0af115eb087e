"""The neighbours of a device, if they change from round to round."""

from collections.abc import Mapping, Sequence

import structlog
import trio

from peer.core.messages import (
    PeerId,
)
from peer.core.rounds.delivery import MAX_DRIFT
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.partners import Partners, PartnerSelector
from peer.core.rounds.snapshots import KEPT
from peer.identity import public_key_of
from peer.node.node import Node
from peer.state.schema import as_text, read
from topology.graph import Digraph
from topology.registry import ComponentSpec
from topology.samplers import Affinity, Sampler, profile_of
from topology.samplers import registry as samplers

AHEAD = 3  # the partners of this many future gossip steps are dialed in advance
PROFILE = ("member", "classes")  # the entry of a member's document with its profile

log = structlog.get_logger()


def kept_snapshots(sampler: ComponentSpec) -> int:
    """Return how many of its snapshots a device keeps for its neighbours in a swarm with this sampler."""
    return MAX_DRIFT if samplers.piece(sampler.name).changes else KEPT


class RoundPartners:
    """Draws the partners of each gossip step with the swarm's sampler.

    Every member computes the same draw from the members, the seed and the gossip step (`topology.samplers`). Links are
    opened in advance, so that no exchange waits for a handshake. The node keeps `kept_snapshots` for slower partners.

    The sampler `affinity` also needs the members' profiles, which spread in the shared state. A new profile changes the
    draw in the same way as a new member.
    """

    def __init__(self, node: Node, sampler: Sampler, seed: int, *, kept_snapshots: int = MAX_DRIFT) -> None:
        node.snapshot_cache.kept_own = max(node.snapshot_cache.kept_own, kept_snapshots)
        self._node = node
        self._sampler = sampler
        self._seed = seed
        self._members: list[PeerId] = []
        self._graph = node.graph
        self._drawn: dict[int, Digraph[PeerId]] = {}
        self._selector = PartnerSelector(self._draw)
        self._read_at: trio.Event | None = None  # `SharedState.changed` when the profiles were read
        self._needs_labels = isinstance(sampler, Affinity)

    @property
    def needs_labels(self) -> bool:
        """Whether `publish_profile` is due."""
        return self._needs_labels

    def note_new_data(self) -> None:
        """Make `publish_profile` due again, if the sampler uses profiles."""
        self._needs_labels = isinstance(self._sampler, Affinity)

    def publish_profile(self, counts: Mapping[int, int]) -> None:
        """Publish the main classes of the local data. `counts` has the samples by class, and is not published."""
        self._needs_labels = False
        if self._node.state is not None:
            profile = profile_of(counts)
            self._node.state.put({PROFILE: as_text(profile)})
            log.info("profile_published", classes=list(profile))

    def read_profiles(self) -> bool:
        """Pass the profiles in the shared state to the sampler. Return whether they have changed."""
        state = self._node.state
        sampler = self._sampler
        if not isinstance(sampler, Affinity) or state is None or state.changed is self._read_at:
            return False
        self._read_at = state.changed
        texts = {peer: state.documents.entries(public_key_of(peer)).get(PROFILE) for peer in self._members}
        profiles = {peer: read(*PROFILE, text) for peer, text in texts.items() if text is not None}
        if profiles == sampler.profiles:
            return False
        sampler.profiles = profiles
        self._drawn = {}
        log.info("profiles_changed", num_known=len(profiles), num_members=len(self._members))
        return True

    def of(self, gossip_step: int) -> Partners:
        """Return the partners of `gossip_step`, and open links to the partners of the next ones."""
        found = [self._draw(number) for number in range(gossip_step, gossip_step + AHEAD + 1)]
        self._node.expect([peer for partners in found for peer in (*partners.senders, *partners.receivers)])
        return found[0]

    def begin(self, core: ExchangeCore) -> Partners:
        self.of(core.gossip_step)
        return self._selector.begin(core)

    def change(self, core: ExchangeCore, near: Sequence[PeerId]) -> Partners | None:
        """Return the new partners after the members have changed, or None if they stay the same."""
        if core.phase is not Phase.DONE:  # no further round needs links
            self.of(core.gossip_step)
        return self._selector.change(core, near)

    def _draw(self, gossip_step: int) -> Partners:
        members = self._node.membership.learners()
        graph = self._node.graph
        own = self._node.membership.own_id
        if members != self._members or graph is not self._graph:
            self._members = members
            self._graph = graph
            self._drawn = {}
            self._read_at = None
            self.read_profiles()
        if own not in members:
            return Partners((), ())
        if gossip_step not in self._drawn:
            for old in [known for known in self._drawn if known < gossip_step - MAX_DRIFT]:
                del self._drawn[old]
            self._drawn[gossip_step] = self._sampler.draw(members, seed=self._seed, round=gossip_step, graph=graph)
        return Partners(self._drawn[gossip_step].senders(own), self._drawn[gossip_step].receivers(own))
