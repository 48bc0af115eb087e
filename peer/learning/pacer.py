"""Connects `peer.core.rounds.pace` to the shared state, which has the speeds of all members."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import trio

from aggregation.sites import Weighting
from peer.core.messages import PeerId
from peer.core.rounds.pace import Pace, SpeedMeter, Tempo, is_mostly_relayed
from peer.identity import public_key_of
from peer.node.node import Node
from peer.state.member_report import publish_speeds, speeds_in


class Pacer:
    """Publishes the speeds that `meter` has measured, and passes those of all members to `pace`."""

    def __init__(self, node: Node, pace: Pace) -> None:
        self.meter = SpeedMeter()
        self._node = node
        self._pace = pace
        self._read_at: tuple[trio.Event, list[PeerId]] | None = None

    def publish(self, round: int) -> None:
        if self._node.state is not None:
            publish_speeds(self._node.state, self.meter.speeds(round, is_relayed=self._is_relayed()))

    def _is_relayed(self) -> bool:
        """Judge by the neighbours in the graph, because they stay the same when this device becomes a leaf."""
        return is_mostly_relayed([self._node.links.is_relayed(peer) for peer in self._node.linked_neighbours()])

    def tempo(self, round: int) -> Tempo:
        state, members = self._node.state, self._node.membership.learners()
        if state is not None and self._read_at != (state.changed, members):
            self._read_at = state.changed, members
            self._pace.keep_only(members)
            for member in members:
                self._pace.note(member, speeds_in(state.documents.entries(public_key_of(member))))
        return self._pace.tempo(members, round)

    def paced(self, site: Weighting, round: int, rows: Callable[[], Mapping[PeerId, int]]) -> Weighting:
        return self._pace.paced(site, self.tempo(round), self.meter.step_s, rows)
