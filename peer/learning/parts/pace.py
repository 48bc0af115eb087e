"""Rounds that follow the members' speeds: connects `peer.core.rounds.pace` to the shared state and to the shell."""

from collections.abc import Callable, Mapping

import trio

from aggregation.sites import Weighting
from peer.core.messages import Manifest, PeerId
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.hops import HopCore
from peer.core.rounds.pace import Pace, SpeedMeter, Tempo, is_mostly_relayed
from peer.identity import public_key_of
from peer.learning.protocols.hop_exchange import HopExchange
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.snapshot_files import SnapshotFiles
from peer.learning.sites import Sites
from peer.node.node import Node
from peer.state.member_report import publish_speeds, speeds_in
from topology.families.hops import HopPlan

PlanHops = Callable[[Mapping[PeerId, PeerId]], HopPlan[PeerId]]
"""Returns this device's hops among the current members, given the host of each leaf."""


class Pacer:
    """Publishes the speeds that `meter` has measured, and passes those of all members to `pace`."""

    def __init__(self, node: Node, pace: Pace) -> None:
        self.meter = SpeedMeter()
        self._node = node
        self._pace = pace
        self._read_at: tuple[trio.Event, list[PeerId]] | None = None

    def publish(self, gossip_step: int) -> None:
        if self._node.state is not None:
            publish_speeds(self._node.state, self.meter.speeds(gossip_step, is_relayed=self._is_relayed()))

    def _is_relayed(self) -> bool:
        """Judge by the neighbours in the graph, because they stay the same when this device becomes a leaf."""
        return is_mostly_relayed([self._node.links.is_relayed(peer) for peer in self._node.linked_neighbours()])

    def tempo(self, gossip_step: int) -> Tempo:
        state, members = self._node.state, self._node.learners()
        if state is not None and self._read_at != (state.changed, members):
            self._read_at = state.changed, members
            self._pace.keep_only(members)
            for member in members:
                self._pace.note(member, speeds_in(state.documents.entries(public_key_of(member))))
        return self._pace.tempo(members, gossip_step)

    def paced(self, site: Weighting, gossip_step: int, rows: Callable[[], Mapping[PeerId, int]]) -> Weighting:
        return self._pace.paced(site, self.tempo(gossip_step), self.meter.step_s, rows)


class PacedExchange(RoundExchange):
    """An exchange without hops, in which slow devices do fewer and longer steps."""

    def __init__(self, node: Node, core: ExchangeCore, sites: Sites, files: SnapshotFiles, pacer: Pacer) -> None:
        self._pacer = pacer
        super().__init__(node, core, sites, files)

    def weighting(self, samples: int) -> Weighting:
        return self._pacer.paced(super().weighting(samples), self.core.gossip_step, self.sites.rows)

    def note_steps(self, num_steps: int, took_s: float) -> None:
        self._pacer.meter.note_steps(num_steps, took_s)
        self._pacer.publish(self.core.gossip_step)


class PacedHops(HopExchange):
    """Hops in which the members' speeds decide on the number of local steps, and on the leaves of the plan."""

    def __init__(
        self, node: Node, core: HopCore, sites: Sites, files: SnapshotFiles, plan: PlanHops, pacer: Pacer
    ) -> None:
        self._pacer = pacer
        self._plan_with_hosts = plan
        self._hosts: Mapping[PeerId, PeerId] = {}  # of the leaves in the newest plan
        super().__init__(node, core, sites, files, self._plan_by_speeds)

    def _plan_by_speeds(self) -> HopPlan[PeerId]:
        self._hosts = self._pacer.tempo(self.core.gossip_step).hosts
        return self._plan_with_hosts(self._hosts)

    def open_links(self, plan: HopPlan[PeerId]) -> None:
        self.node.expect(plan.neighbours if self._hosts else (), needs_all=bool(self._hosts))

    def begin_step(self) -> None:
        self._follow_speeds()
        super().begin_step()

    def weighting(self, samples: int) -> Weighting:
        return self._pacer.paced(super().weighting(samples), self.core.gossip_step, self.sites.rows)

    def note_steps(self, num_steps: int, took_s: float) -> None:
        self._pacer.meter.note_steps(num_steps, took_s)

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        self._follow_speeds()
        super().publish(manifest, is_alone=is_alone)

    def mixed(self) -> None:
        self._pacer.publish(self.core.gossip_step)
        super().mixed()

    def _follow_speeds(self) -> None:
        """Before the first hop, publish the local speeds, and plan again if the leaves have changed."""
        if self.core.hop:
            return
        self._pacer.publish(self.core.gossip_step)
        if self._pacer.tempo(self.core.gossip_step).hosts != self._hosts:
            self.set_neighbours((), trio.current_time())
