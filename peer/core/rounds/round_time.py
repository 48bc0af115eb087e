"""Where the time of a round goes, as one device sees it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:  # `status` imports this file, and must start quickly
    from peer.core.rounds.snapshots import RoundReady


class RoundTime(msgspec.Struct, frozen=True):
    """The seconds of one round. Checking, mixing and evaluating take the rest."""

    training_s: float = 0.0
    waiting_s: float = 0.0  # until the neighbours had offered their models
    transfer_s: float = 0.0  # from then until the models had arrived
    waited_for: str = ""  # the peer id behind the longest wait; in hops, it may itself have waited for another
    longest_wait_s: float = 0.0

    def with_gathering(self, ready: RoundReady, took_s: float) -> RoundTime:
        """Add one exchange or hop. If it has missed its quorum, all its time was a wait for no known member."""
        last = min(ready.slots, key=lambda slot: slot.age_s, default=None) if ready.met_quorum else None
        transfer_s = 0.0 if last is None else min(took_s, last.age_s)
        wait_s = took_s - transfer_s
        added = msgspec.structs.replace(
            self, waiting_s=self.waiting_s + wait_s, transfer_s=self.transfer_s + transfer_s
        )
        if wait_s <= self.longest_wait_s:
            return added
        return msgspec.structs.replace(added, waited_for="" if last is None else last.peer, longest_wait_s=wait_s)
