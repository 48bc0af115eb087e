"""Extends the shell of the protocol `rounds` for samplers, which draw other partners in each gossip step."""

from collections.abc import Sequence

import trio

from peer.core.messages import Manifest, PeerId
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_partners import RoundPartners
from peer.learning.protocols.snapshot_files import WholeFiles
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.node import Node
from peer.train.client.data_requests import CountLabels


class PartnerExchange(RoundExchange):
    """Exchanges with the partners that `partners` draws, instead of the neighbours in the graph."""

    waits_for_needed = False

    def __init__(
        self, node: Node, core: ExchangeCore, sites: Sites, supervisor: TrainerSupervisor, partners: RoundPartners
    ) -> None:
        self._supervisor = supervisor
        self._partners = partners
        self._graph: tuple[PeerId, ...] = ()  # the neighbours in the graph
        super().__init__(node, core, sites, WholeFiles(node, supervisor))

    async def prepare(self) -> None:
        """Publish the main classes of new local data, if the sampler needs them."""
        if self._partners.needs_labels:
            answer = await self._supervisor.attempt(CountLabels())
            self._partners.publish_profile({} if answer is None else answer.counts)

    def note_new_data(self) -> None:
        self._partners.note_new_data()

    def begin_step(self) -> None:
        core = self.core
        now = trio.current_time()
        if core.skips_exchange:
            return
        if core.is_merging:  # the final gossip steps follow the graph, not the sampler
            core.set_neighbours(self._graph, now, self._graph)
        else:
            senders, receivers = self._partners.begin(core)
            core.set_neighbours(senders, now, receivers)
        self.node.flush()

    def publish_final(self, manifest: Manifest) -> None:
        now = trio.current_time()
        self.core.publish_final(manifest, now)
        self._change_partners(now)
        self.node.flush()

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:
        self._graph = tuple(neighbours)
        self._change_partners(now)

    def act(self, now: float) -> None:
        if self._partners.read_profiles():
            self._change_partners(now)
        if self._has_only_starting_senders():
            self.core.set_neighbours((), now, self.core.receivers)
        super().act(now)

    def _has_only_starting_senders(self) -> bool:
        """Return whether this gossip step would wait in vain, although later ones have partners that train."""
        core, node = self.core, self.node
        if not (node.starting and core.neighbours) or core.phase is not Phase.GATHERING or core.is_merging:
            return False
        are_skipped = all(core.stragglers.skips(peer, core.gossip_step) for peer in core.neighbours)
        return are_skipped and any(map(node.is_ready, node.membership.learners()))

    def _change_partners(self, now: float) -> None:
        """Update the partners in the middle of a gossip step or after the last round."""
        if found := self._partners.change(self.core, self._graph):
            self.core.set_neighbours(found.senders, now, found.receivers)
