"""Extends the shell of the protocol `rounds` for rounds with several hops."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import trio

from aggregation.sites import Weighting
from peer.core.messages import (
    Manifest,
    Message,
    PeerId,
    SumMessage,
    SumRequest,
    Working,
)
from peer.core.rounds.hops import HopCore
from peer.learning.pacer import Pacer
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.sites import Sites
from peer.node.node import Node
from topology.families.hops import HopPlan

PlanHops = Callable[[Mapping[PeerId, PeerId]], HopPlan[PeerId]]
"""Returns this device's hops among the current members, given the host of each leaf."""


class HopExchange(RoundExchange):
    """The shell for the graph `hops`. Without `pacer`, speeds change neither the steps nor the plan."""

    core: HopCore

    def __init__(self, node: Node, core: HopCore, sites: Sites, plan: PlanHops, pacer: Pacer | None = None) -> None:
        self._plan = plan
        self._pacer = pacer
        self._hosts: Mapping[PeerId, PeerId] = {}  # of the leaves in the newest plan
        super().__init__(node, core, sites)

    def set_neighbours(self, neighbours: Sequence[PeerId], now: float) -> None:  # noqa: ARG002  the plan has them
        self._set_plan(now)

    def _set_plan(self, now: float) -> None:
        if self._pacer is not None:
            self._hosts = self._pacer.tempo(self.core.gossip_step).hosts
        plan = self._plan(self._hosts)
        self.core.set_plan(plan, now)
        self._node.expect(plan.neighbours if self._hosts else (), needs_all=bool(self._hosts))

    def _follow_speeds(self) -> None:
        if self._pacer is not None and not self.core.hop:
            self._pacer.publish(self.core.gossip_step)
            if self._pacer.tempo(self.core.gossip_step).hosts != self._hosts:
                self._set_plan(trio.current_time())

    def begin_round(self) -> None:
        self._follow_speeds()
        self._node.flush()

    def paced(self, site: Weighting) -> Weighting:
        return site if self._pacer is None else self._pacer.paced(site, self.core.gossip_step, self._sites.rows)

    def note_steps(self, num_steps: int, took_s: float) -> None:
        if self._pacer is not None:
            self._pacer.meter.note_steps(num_steps, took_s)

    def mixed(self) -> None:
        if self._pacer is not None:
            self._pacer.publish(self.core.gossip_step)
        super().mixed()

    def publish(self, manifest: Manifest, *, is_alone: bool = False) -> None:
        self._follow_speeds()
        super().publish(manifest, is_alone=is_alone)
        cache = self._node.snapshot_cache
        cache.kept_own = max(cache.kept_own, self.core.num_kept + 1)  # the next one is stored before it is published

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        super().receive_message(message, sender, now)
        if isinstance(message, SumRequest | Working):
            self._wake_loop()

    def _send(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, SumMessage | Working):  # every version that knows this graph reads them
            self._node.links.send(peer, message)
        else:
            super()._send(peer, message)
