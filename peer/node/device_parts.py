"""The parts of a daemon that last as long as it runs, whatever the swarm's settings are."""

from dataclasses import dataclass, field

from peer.config.peer_file import PeerFile
from peer.core.messages import PeerId
from peer.core.rounds.outliers import RecentOutliers
from peer.core.timers import UniformSource
from peer.identity import Identity
from peer.net.transport import Transport
from peer.node.content import SwarmContent
from peer.node.node import Node
from peer.status.notices import Notices
from peer.store.incarnation import Incarnation


@dataclass(frozen=True)
class DeviceParts:
    """What the learning and the status are built on. `rng` spreads retries in time."""

    peer: PeerFile
    identity: Identity
    transport: Transport
    node: Node
    content: SwarmContent
    incarnation: Incarnation
    notices: Notices
    rng: UniformSource
    awaits_failing: bool = False  # the first round also waits for members whose scripts keep failing
    is_alone: bool = False  # no other member can ever join
    outliers: RecentOutliers = field(default_factory=RecentOutliers)

    def looks_broken(self, peer: PeerId) -> bool | None:
        """Return whether a member's recent models were invalid, far or reversed. None: this device has seen none."""
        return self.node.has_sent_invalid_model(peer) or self.outliers.looks_broken(peer)
