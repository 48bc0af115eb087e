"""The protocol `rounds` without hops, in which slow peers do fewer and longer steps (`peer.core.rounds.pace`)."""

from functools import partial

from netsim.virtual.exchanges.rounds import RoundPeer, RoundProtocol
from netsim.virtual.world_access import WorldAccess
from peer.config.protocols import Rounds
from peer.core.messages import PeerId
from peer.core.rounds.pace import Pace, SpeedMeter
from peer.core.rounds.snapshots import ExchangeConfig


class PacedPeer(RoundPeer):
    """The shell of one peer. All peers know its published speed at once."""

    __slots__ = ("_meter",)
    protocol: PacedProtocol

    def __init__(self, protocol: PacedProtocol, index: int, config: ExchangeConfig, interval_s: float) -> None:
        super().__init__(protocol, index, config, interval_s)
        self._meter = SpeedMeter()

    def _begin_round(self) -> None:
        pace = self.protocol.pace
        tempo = pace.tempo(self.world.directory.view(self.index), self.round)
        paced = partial(pace.paced, tempo=tempo, step_s=self._meter.step_s, rows=self.protocol.rows)
        self.world.paces[self.index] = paced
        super()._begin_round()

    def _trained(self) -> None:
        assert self.core is not None
        num_steps = self.world.learning.num_steps(self.index, self.core.round)
        self._meter.note_steps(num_steps, self.world.queue.now - self._began_at)
        self.protocol.pace.note(self.name, self._meter.speeds(self.round))
        super()._trained()


class PacedProtocol(RoundProtocol):
    """All peers of a world."""

    def __init__(self, world: WorldAccess, protocol: Rounds, pace: Pace) -> None:
        super().__init__(world, protocol)
        self.pace = pace

    def _new_peer(self, index: int, interval_s: float, *, overlaps: bool) -> RoundPeer:  # noqa: ARG002  a pace has none
        return PacedPeer(self, index, self._config, interval_s)

    def rows(self) -> dict[PeerId, int]:
        online = (peer.index for peer in self.peers if peer.is_online)
        return {self.world.names[peer]: self.world.learning.samples(peer) for peer in online}
