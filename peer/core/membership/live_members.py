"""The live members of a swarm, in the orders that a device needs. A join or a leave sorts nothing again."""

import hashlib
from bisect import bisect_left
from collections.abc import Collection, Iterator, Mapping
from itertools import chain
from typing import Any

from peer.core.messages import PeerId, PeerRecord
from peer.core.routing.kademlia import subnets_of

NUM_SPARES = 4
"""With four links chosen per member, a random graph of a few thousand stays connected when half of them leave."""


class LiveMembers(Mapping[PeerId, PeerRecord]):
    """The records of the live members, sorted by id. It follows each change, so copy it to keep a state."""

    def __init__(self, own_id: PeerId) -> None:
        self._own_id = own_id
        self._records: dict[PeerId, PeerRecord] = {}
        self._ids: list[PeerId] = []
        self._learners: list[PeerId] = []
        self._relays: list[PeerId] = []
        self._ranked: list[tuple[bytes, PeerId]] | None = None  # made by the first `spares`; simulations never need it

    def __getitem__(self, peer: PeerId) -> PeerRecord:
        return self._records[peer]

    def __contains__(self, peer: object) -> bool:
        return peer in self._records

    def __iter__(self) -> Iterator[PeerId]:
        return iter(self._ids)

    def __len__(self) -> int:
        return len(self._ids)

    def put(self, peer: PeerId, record: PeerRecord | None) -> None:
        """Store the record of a live member. None removes the member."""
        if record is None:
            self._records.pop(peer, None)
        else:
            self._records[peer] = record
        _set_listed(self._ids, peer, is_listed=record is not None)
        _set_listed(self._learners, peer, is_listed=record is not None and record.trains)
        _set_listed(self._relays, peer, is_listed=record is not None and record.relays)
        if self._ranked is not None:
            _set_listed(self._ranked, self._rank(peer), is_listed=record is not None)

    def learners(self) -> list[PeerId]:
        """Return the members that train, sorted."""
        return self._learners.copy()

    def relays(self) -> list[PeerId]:
        """Return the members that relay, sorted."""
        return self._relays.copy()

    def spares(self, neighbours: Collection[PeerId], room: int) -> list[PeerId]:
        """Return at most `room` members to stay linked to besides the neighbours, most important first.

        A member may have few neighbours, or none if it does not train. Spare links keep it connected, like HyParView's
        active view [Leitão et al. 2007]. One relay is chosen first. Rendezvous hashing ranks the members [Thaler &
        Ravishankar 1998], because it differs per device and changes little under churn. Members in distinct subnets
        (/24, /48) are preferred, so renting many addresses in one subnet does not help an attacker.
        """

        def is_stranger(peer: PeerId) -> bool:
            return peer != self._own_id and peer not in neighbours and bool(self._records[peer].addresses)

        if self._ranked is None:
            self._ranked = sorted(map(self._rank, self._ids))
        count = max(0, min(NUM_SPARES, room))
        ranked = (peer for _, peer in self._ranked if is_stranger(peer))
        relay = sorted(filter(is_stranger, self._relays), key=self._rank)[:1]
        seen: set[str] = set()
        diverse: list[PeerId] = []
        rest: list[PeerId] = []
        for peer in chain(relay, (peer for peer in ranked if peer not in relay)):
            if len(diverse) >= count:
                break
            places = subnets_of(self._records[peer].addresses)
            (rest if places & seen else diverse).append(peer)
            seen |= places
        return [*diverse, *rest][:count]

    def _rank(self, peer: PeerId) -> tuple[bytes, PeerId]:
        return hashlib.sha256(f"{self._own_id}/{peer}".encode()).digest(), peer


def _set_listed(items: list[Any], item: Any, *, is_listed: bool) -> None:
    """Add an item to a sorted list, or remove it."""
    place = bisect_left(items, item)
    was_listed = place < len(items) and items[place] == item
    items[place : place + was_listed] = [item] * is_listed
