"""Extends the shell of the protocol `rounds` for rounds with several hops."""

from collections.abc import Callable, Sequence

from peer.core.messages import Manifest, Message, PeerId, SumMessage, SumRequest, Working
from peer.core.rounds.hops import HopCore
from peer.core.rounds.influence import MixShare, hop_shares
from peer.core.rounds.snapshots import RoundReady
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.snapshot_files import SnapshotFiles
from peer.learning.sites import Sites
from peer.node.node import Node
from peer.train.client.requests import Mixed
from topology.families.hops import HopPlan


class HopExchange(RoundExchange):
    """The shell for the graph `hops`. `plan()` returns this device's hops among the current members."""

    core: HopCore

    def __init__(
        self, node: Node, core: HopCore, sites: Sites, files: SnapshotFiles, plan: Callable[[], HopPlan[PeerId]]
    ) -> None:
        self._plan = plan
        super().__init__(node, core, sites, files)

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:  # noqa: ARG002  the plan has them
        plan = self._plan()
        self.core.set_plan(plan, now)
        self.open_links(plan)

    def open_links(self, plan: HopPlan[PeerId]) -> None:  # noqa: ARG002  the graph has all neighbours of the plan
        """Tell the node which links a new plan needs besides those of the graph."""
        self.node.expect(())

    def begin_step(self) -> None:
        self.node.flush()

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        super().publish(manifest, is_alone=is_alone)
        cache = self.node.snapshot_cache
        cache.kept_own = max(cache.kept_own, self.core.num_kept + 1)  # the next one is stored before it is published

    def shares(
        self, ready: RoundReady, mixed: Mixed, neighbours: Sequence[PeerId], samples: int
    ) -> dict[PeerId, MixShare]:
        core = self.core
        if not core.has_hops:
            return super().shares(ready, mixed, neighbours, samples)
        due = self.sites.due_weights(core.plan.members, samples)
        unlinked = set(neighbours) - core.linked()
        return hop_shares(ready, core.missing, own_id=self.node.membership.own_id, due=due, unlinked=unlinked)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        super().receive_message(message, sender, now)
        if isinstance(message, SumRequest | Working):
            self.wake_loop()

    def send_to(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, SumMessage | Working):  # every version that knows this graph reads them
            self.node.links.send(peer, message)
        else:
            super().send_to(peer, message)
