"""Knows which peers have the same base (`aggregation.codecs.deltas`), without computing a model.

A daemon names its base by a hash of the values. The simulator needs the size of a transfer before it has any values. So
it names each model by the names of the models that it was mixed from.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from aggregation.codecs.deltas import OWN_MODEL, SUM, SUM_OF_OTHER_BASES
from netsim.virtual.model_interface import ReceivedSlot, Version

NO_BASE = -1


class _Sent(NamedTuple):
    name: int
    base: int
    change_bytes: int
    piece: int


@dataclass
class _Peer:
    base: int
    model: int
    stage: int = OWN_MODEL
    last_mean: int = 0
    next_round: int = 0  # that may use `last_mean` for its momentum

    @property
    def sent(self) -> int:
        """The name of the model as it is rounded for others."""
        return hash((self.model, self.stage, self.offered_base))

    @property
    def offered_base(self) -> int:
        return NO_BASE if self.stage == SUM_OF_OTHER_BASES else self.base


class BaseNames:
    """The bases of all peers, and of the snapshots that have a change. Each piece of a model has its own."""

    def __init__(self, num_peers: int, num_pieces: int, *, start_alike: bool) -> None:
        self._new_names = count(num_peers)
        self._peers = [
            [_Peer(0 if start_alike else peer, peer) for _ in range(num_pieces)] for peer in range(num_peers)
        ]
        self._sent: dict[Version, _Sent] = {}

    def base_of(self, peer: int, piece: int = 0) -> int:
        return self._peers[peer][piece].base

    def change_bytes(self, peer: int, version: Version) -> int | None:
        """Return the size of the change that `peer` can fetch instead of a snapshot, or None."""
        sent = self._sent.get(version)
        return sent.change_bytes if sent is not None and sent.base == self.base_of(peer, sent.piece) else None

    def train(self, peer: int, piece: int) -> None:
        one = self._peers[peer][piece]
        one.model = next(self._new_names)
        one.stage = OWN_MODEL

    def publish(self, peer: int, piece: int, version: Version, change_bytes: int) -> None:
        one = self._peers[peer][piece]
        self._sent[version] = _Sent(one.sent, one.offered_base, change_bytes, piece)

    def drop(self, version: Version) -> None:
        self._sent.pop(version, None)

    def replace(self, peer: int) -> None:
        """Record that a peer has a model that no other one has."""
        name = next(self._new_names)
        self._peers[peer] = [_Peer(name, name) for _ in self._peers[peer]]

    def mix(self, peer: int, piece: int, degree: int, received: Sequence[ReceivedSlot]) -> bool:
        """Mix one hop. Return whether it has a model of another base."""
        one, slots = self._peers[peer][piece], [slot for slot in received if not slot.age_rounds]
        if not slots and one.stage == OWN_MODEL:
            return False
        names = {self._sent[slot.version].name if slot.version in self._sent else -slot.version for slot in slots}
        if all(slot.share != 1.0 for slot in slots):
            names.add(one.sent)
        if slots and slots[0].share is None and len(slots) < degree:  # the local model gets the missing weights
            names.add(next(self._new_names))
        has_other_base = any(self.change_bytes(peer, slot.version) is None for slot in slots)
        one.model = hash(frozenset(names))
        one.stage = SUM_OF_OTHER_BASES if has_other_base or one.stage == SUM_OF_OTHER_BASES else SUM
        return has_other_base

    def finish(self, peer: int, piece: int, round: int, *, has_momentum: bool) -> None:
        one = self._peers[peer][piece]
        follows = has_momentum and 0 < one.next_round == round
        one.base = hash((one.model, one.last_mean)) if follows else one.model
        if has_momentum:
            one.last_mean = one.model
            one.next_round = round + 1
        one.model = next(self._new_names)
        one.stage = OWN_MODEL
