"""Counts over a run how much of its expected weight each peer gets, as `peer.core.rounds.influence` does live.

    due ──arrived in time──▶ offered to a mixing rule ──kept──▶ in the model

The protocols `rounds` and `modest` count the first step, and the models count the second.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from peer.core.rounds.influence import MIN_PART, MIN_ROUNDS, WeightLossCause


class ReceivedWeight(NamedTuple):
    """The part of its expected weight that a peer has got, 0..1. `left_out` is the cause if that is too little."""

    value: float
    left_out: WeightLossCause | None


class WeightTally:
    """The counts of all peers. C code writes to the first three arrays.

    Without `may_reject`, any weight counts in full. Such a rule may still favour the local model, as variance
    correction does, but that leaves no peer out.
    """

    def __init__(self, num_peers: int, *, may_reject: bool = True) -> None:
        self._may_reject = may_reject
        self.due = np.zeros(num_peers, np.int64)  # mixes of other peers that should have had its model
        self.arrived = np.zeros(num_peers, np.int64)  # those that had it
        self.unmixed = np.zeros(num_peers, np.int64)  # its latest exchanges in a row without a model of another peer
        self._weighed = np.zeros(num_peers, np.int64)  # its models whose weight is known
        self._kept = np.zeros(num_peers)  # their weights after the mixing rule, each divided by its mixing weight
        self._too_few = np.zeros(num_peers, np.int64)  # those in mixes with too few models for the rule

    def note_weights(
        self, authors: npt.NDArray[np.int64], kept: npt.NDArray[np.float64], too_few: npt.NDArray[np.bool_]
    ) -> None:
        """Count models that were offered to a mixing rule. All arrays have one entry for each model."""
        np.add.at(self._weighed, authors, 1)
        np.add.at(self._kept, authors, kept if self._may_reject else np.sign(kept))
        np.add.at(self._too_few, authors, too_few)

    def part_of(self, peer: int) -> ReceivedWeight | None:
        """Return the result for a peer, or None if its models were never due."""
        if not self.due[peer]:
            return None
        in_time = min(1.0, self.arrived[peer] / self.due[peer])
        weighed = self._weighed[peer]
        kept = min(1.0, self._kept[peer] / weighed) if weighed else 1.0
        value = float(in_time * kept)
        if value >= MIN_PART or self.due[peer] < MIN_ROUNDS:
            return ReceivedWeight(value, None)
        if in_time <= kept:
            return ReceivedWeight(value, WeightLossCause.LATE)
        is_too_few = 2 * self._too_few[peer] >= (1.0 - kept) * weighed
        return ReceivedWeight(value, WeightLossCause.TOO_FEW if is_too_few else WeightLossCause.REJECTED)
