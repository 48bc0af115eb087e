"""Where the time of a round goes, as one device sees it."""

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:  # `status` imports this file, and must start quickly
    from peer.core.rounds.snapshots import RoundReady


class RoundTime(msgspec.Struct, frozen=True):
    """The seconds of one round, without the pause before it."""

    training_s: float = 0.0  # of the local steps alone
    waiting_s: float = 0.0  # until the neighbours had offered their models
    transfer_s: float = 0.0  # from then until the models had arrived
    waited_for: str = ""  # the peer id behind the longest wait; in hops, it may itself have waited for another
    longest_wait_s: float = 0.0
    mixing_s: float = 0.0  # all the rest: copying, rounding, hashing, mixing and evaluating
    saving_s: float = 0.0  # that the trainer has stood still for checkpoints

    def with_saving(self, saving_s: float) -> RoundTime:
        return msgspec.structs.replace(self, saving_s=self.saving_s + saving_s)

    def completed(self, whole_s: float) -> RoundTime:
        """Count the part of the round's `whole_s` that no other part has as mixing."""
        known_s = self.training_s + self.waiting_s + self.transfer_s + self.saving_s
        return msgspec.structs.replace(self, mixing_s=max(0.0, whole_s - known_s))

    def with_gathering(self, ready: RoundReady, took_s: float, training_s: float = 0.0) -> RoundTime:
        """Add one exchange or hop. If it has missed its quorum, all its time was a wait for no known member.

        Local steps have run for the first `training_s` of it.
        """
        last = min(ready.slots, key=lambda slot: slot.age_s, default=None) if ready.met_quorum else None
        idle_s = max(0.0, took_s - training_s)
        transfer_s = 0.0 if last is None else min(idle_s, last.age_s)
        wait_s = idle_s - transfer_s
        added = msgspec.structs.replace(
            self,
            training_s=self.training_s + training_s,
            waiting_s=self.waiting_s + wait_s,
            transfer_s=self.transfer_s + transfer_s,
        )
        if wait_s <= self.longest_wait_s:
            return added
        return msgspec.structs.replace(added, waited_for="" if last is None else last.peer, longest_wait_s=wait_s)
