"""The protocol `pushes` in the simulator, and the base classes that it shares with `pairs.py`.

    mix received shares ─▶ local steps ─▶ give shares ─▶ mix received shares ─▶ ...

A peer never waits. After its last round it continues without local steps.
Both protocols have no common rounds, so a peer is measured before its next local steps.
"""

from collections.abc import Sequence
from typing import cast

from netsim.virtual.exchanges.event_shell import EventPeer, EventPeers
from netsim.virtual.model_interface import PushModels, Version, name_of, version_of
from netsim.virtual.world_access import WorldAccess
from peer.config.protocols import Pushes
from peer.core.messages import Message, PeerId
from peer.core.push_sum import (
    MassEvent,
    MassJournal,
    MassMisbehaved,
    Parcel,
    PushSumCore,
    ShareArrived,
    ShareBudget,
    ShareDelivered,
    ShareRefunded,
)
from peer.core.timers import AGREE_UNITS


class PushPeer(EventPeer[PushSumCore]):
    """The shell of one peer."""

    __slots__ = ("_budget", "_given", "arrived", "returned", "turn")

    protocol: PushProtocol

    def __init__(self, protocol: PushProtocol, index: int) -> None:
        super().__init__(protocol, index, MassJournal())
        self.turn = 0  # rounds in which it could give, with or without local steps
        self.arrived: list[Version] = []  # taken, not mixed yet
        self.returned: list[Version] = []  # refunded, not mixed yet
        self._given: set[Version] = set()  # not settled yet
        self._budget = ShareBudget(self.name, seed=self.world.seed, count=protocol.count, is_paced=protocol.is_paced)

    def make_core(self) -> PushSumCore:
        return PushSumCore(self.protocol.config, rng=self.rng, now=self.world.queue.now, journal=self.journal)

    @property
    def at(self) -> float:
        return self.world.queue.now / self.protocol.unit_s

    @property
    def is_done(self) -> bool:
        """Whether the peer has kept giving for long enough after its last local steps."""
        return self.has_trained and self.turn >= self.round + AGREE_UNITS

    def begin(self) -> None:
        """Mix the received shares and start the next round."""
        if self.core is None:
            return
        self._mix()
        now = self.world.queue.now
        duration_s = self.protocol.unit_s if self.has_trained else self.training_time()
        if not self.has_trained and self.protocol.learning.num_steps(self.index):  # a unit has the interval already
            duration_s = max(duration_s, self.world.scenario.rounds.interval_s)
        self.trained_at = now + duration_s
        self.later(self.trained_at, self._trained)

    def _mix(self) -> None:
        learning = self.protocol.learning
        for share in self.returned:
            learning.refund(self.index, self.round, self.at, share)
        if self.arrived:
            learning.absorb(self.index, self.round, self.at, self.arrived)
        for share in (*self.returned, *self.arrived):
            learning.release(share)
        self.returned, self.arrived = [], []

    def _trained(self) -> None:
        has_trained, learning = self.has_trained, self.protocol.learning
        if not has_trained and learning.num_steps(self.index):
            learning.steps(self.index, self.round, self.at)
        self._give(self.world.queue.now)
        self.turn += 1
        self.round += not has_trained
        self.begin()
        if has_trained:
            self.world.check_done(self.index)
        else:
            self.world.round_done(self.index, self.round)

    # Shares ---------------------------------------------------------------------------------------------------------

    def _drawn(self) -> Sequence[PeerId]:
        """Return the peers that are drawn for a share in this turn."""
        if self.world.directory.changes_by_round:
            return self.world.directory.exchange(self.index, self.turn)[1]
        return self._budget.drawn(self.world.linked_neighbours(self.index), self.turn)

    def _give(self, now: float) -> None:
        core = self.core
        assert core is not None
        if receivers := self._budget.receivers(self._drawn(), core):
            self._budget.given(len(receivers))
            shares = self.protocol.learning.give(self.index, self.round, self.at, len(receivers))
            self._given.update(shares)
            for peer, share in zip(receivers, shares, strict=True):
                number = core.give(peer, name_of(share), now)
                assert number is not None, "there was room"
            self.act(now)

    def deliver(self, core: PushSumCore, message: Message, sender: int, now: float) -> None:
        """Pass a message to the core; a `Parcel` only after its share is fetched."""
        if not isinstance(message, Parcel):
            super().deliver(core, message, sender, now)
        elif core.announce(message, self.world.names[sender]):
            self.request(sender, message, message.share)

    def missed(self, core: PushSumCore, message: Parcel, sender: int, now: float) -> None:  # noqa: ARG002  overrides
        core.refuse(self.world.names[sender], message)

    def holds(self, version: Version) -> bool:
        return version in self._given

    def do(self, core: PushSumCore, event: MassEvent, now: float) -> None:  # noqa: ARG002  overrides
        match event:
            case ShareArrived(share=name):
                self.protocol.learning.hold(version_of(name))
                self.arrived.append(version_of(name))
                self._budget.got()
            case ShareRefunded(share=name):
                self._given.remove(version_of(name))
                self.returned.append(version_of(name))
                self._budget.got()
            case ShareDelivered(share=name):
                self._given.remove(version_of(name))
                self.protocol.learning.release(version_of(name))
            case MassMisbehaved(peer=peer, kind=kind):
                self.punish(peer, kind)


class PushProtocol(EventPeers[PushPeer]):
    """All peers of a world."""

    learning: PushModels

    def __init__(self, world: WorldAccess, spec: Pushes) -> None:
        super().__init__(world)
        self.learning = cast(PushModels, world.learning)
        self.count = spec.config.count
        self.is_paced = spec.config.is_paced and not world.directory.changes_by_round  # samplers do the pacing
        self.config = spec.core()
        self.peers = [PushPeer(self, index) for index in world.everybody()]

    def neighbours_changed(self, peer: int) -> None:
        if not self.world.directory.changes_by_round:
            super().neighbours_changed(peer)

    def imbalance(self) -> float:
        """See `Conserving`. The sum includes offline peers and the shares of `under_way`."""
        return self.learning.imbalance(self.under_way())

    def under_way(self) -> list[Version]:
        """Return the shares that are in no peer's state: given and not taken, or waiting to be mixed."""
        journals = [shell.last_journal() for shell in self.peers]
        taken = {
            (one.sender, name, number)
            for name, journal in zip(self.world.names, journals, strict=True)
            for one in journal.received
            for number in one.taken
        }
        flying = [
            version_of(one.share)
            for name, journal in zip(self.world.names, journals, strict=True)
            for one in journal.sent
            if not one.is_settled and (name, one.receiver, one.number) not in taken
        ]
        return [*flying, *(share for shell in self.peers for share in (*shell.arrived, *shell.returned))]
