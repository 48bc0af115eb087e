"""Counts the members against `limits.max_members`, so that a full swarm rejects a newcomer before it uses its ticket.

An online member has a seat. In a private swarm, two more kinds of device keep one:

    an offline member   while the shared state has its document: for an hour or two, or longer if it has admitted others
    a newcomer          for `RESERVED_S` after its admission, at the member that admitted it

An open swarm keeps no seats, because invented members could take them all. A device that has left or is banned has no
seat. A member that finds its seat taken is rejected at each link (`Links.has_room_for`), until a seat is free.
"""

from collections.abc import Callable, Collection

import trio

from peer.core.messages import PeerId
from peer.errors import ConfigError

RESERVED_S = 3600.0


class Seats:
    """One member's count. `members()` returns the members that have a seat, and `is_banned` judges a newcomer."""

    def __init__(self, members: Callable[[], set[PeerId]], is_banned: Callable[[PeerId], bool]) -> None:
        self._members = members
        self._is_banned = is_banned
        self._reserved: dict[PeerId, float] = {}  # until this time

    def taken(self) -> set[PeerId]:
        """Return the devices that have a seat."""
        members, now = self._members(), trio.current_time()
        self._reserved = {peer: until for peer, until in self._reserved.items() if now < until}
        return members | {peer for peer in self._reserved if not self._is_banned(peer)}

    def reserve(self, newcomer: PeerId) -> None:
        """Keep a seat for a device that has just been admitted."""
        self._reserved[newcomer] = trio.current_time() + RESERVED_S

    def note_arrived(self, authors: Collection[PeerId]) -> None:
        """End the reservations of devices that have written a document. They count as members now."""
        self._reserved = {peer: until for peer, until in self._reserved.items() if peer not in authors}

    def check_limit(self, limit: int) -> None:
        """Raise `ConfigError` unless all members fit into `limit`."""
        num_taken = len(self.taken())
        if limit < num_taken:
            raise ConfigError(f"limits.max_members cannot be {limit}, because the swarm has {num_taken} members")
