"""Decides whether the equal rows of a table are copies or different records, and ranks them for the split.

Copies have the same target, apart from a few wrong labels. So equal inputs whose targets often differ belong to
different records. These are held out in proportion. All other rows with equal inputs stay together.

Shapes: N rows, G groups of rows with equal inputs, D different rows, T different targets.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from peer.train.data.fingerprints import mixed_bits, repeats_of

Hashes = NDArray[np.uint64]

MIN_DIFFERENT = 20  # fewer different samples repeat by nature, and the model must learn them all
OFTEN = 0.1  # of the pairs with equal inputs differ in their targets; 1 % of wrong labels give 0.02
OF_CHANCE = 0.6  # with a rare class, this share of the rate among any two rows is often too
MIN_CONFLICTS = 5  # rows that contradict the most frequent target of their group
MIN_REPEATS = 0.05  # the share of repeated rows from which their side matters
LARGE_SHARE, LARGE_ROWS = 0.05, 20  # a larger group would dominate the held-out rows, and be missed in training
GOLDEN = np.uint64(0x9E3779B97F4A7C15)  # 2^64 / φ, whose multiples are spread most evenly
NEVER = np.uint64(2**64 - 1)


class Ranking(NamedTuple):
    """The rows with the lowest `ranks` are held out. Those with the same number in `groups` stay together. Both [N]."""

    ranks: Hashes
    groups: Hashes


class EqualRows:
    """At least one row, given by hashes of the inputs and of the whole rows, and by the targets. Each is [N]."""

    def __init__(self, inputs: Hashes, rows: Hashes, targets: NDArray[np.generic]) -> None:
        self._rows = rows
        _, self._target_N, self._size_T = np.unique(targets, return_inverse=True, return_counts=True)
        _, self._first_D, self._row_N, self._size_D = np.unique(
            rows, return_index=True, return_inverse=True, return_counts=True
        )
        _, self._group_N, self._size_G = np.unique(inputs, return_inverse=True, return_counts=True)
        self._group_D = self._group_N[self._first_D]
        by_size_D = np.lexsort((-self._size_D, self._group_D))
        self._usual_G = by_size_D[np.unique(self._group_D[by_size_D], return_index=True)[1]]  # its most frequent row

    def ranking(self) -> Ranking:
        """Return the ranks. A table without equal inputs keeps the hashes of its rows."""
        is_record_N = self.are_records()
        groups_N = self._rows
        if not self._has_many_targets() and not self._differ_often():  # a copy with a wrong label follows the others
            groups_N = self._rows[self._first_D[self._usual_G]][self._group_N]
        ranks_N = np.where(self._are_large(), NEVER, groups_N)
        record_N = repeats_of(self._rows) // np.uint64(self._num_copies())
        # The place differs between sites. Without it, all of them would hold out the same rare rows.
        start_N = mixed_bits(self._rows ^ self._first_D[self._row_N].astype(np.uint64))
        own_N = start_N + record_N * GOLDEN
        return Ranking(np.where(is_record_N, own_N, ranks_N), np.where(is_record_N, own_N, groups_N))

    def are_records(self) -> NDArray[np.bool_]:
        """Mark the rows that are different records even if they are equal, [N]."""
        num_rows = len(self._rows)
        if len(self._size_D) > (1 - MIN_REPEATS) * num_rows:
            return np.zeros(num_rows, dtype=np.bool_)
        is_common_T = (self._size_T >= LARGE_SHARE * num_rows) | (not self._has_many_targets())  # such as no costs
        is_mixed_G = self._conflicts() >= np.maximum(MIN_CONFLICTS, OFTEN * self._size_G)
        if len(self._size_G) < MIN_DIFFERENT or self._differ_often():
            is_mixed_G[:] = True
        return np.asarray(is_mixed_G[self._group_N] & is_common_T[self._target_N])

    def _are_large(self) -> NDArray[np.bool_]:
        is_large_G = self._size_D[self._usual_G] >= max(LARGE_ROWS, LARGE_SHARE * len(self._rows))
        return np.asarray(is_large_G[self._group_N])

    def _num_copies(self) -> int:
        """Return how often the whole table is repeated. Few different rows may share a factor by chance."""
        return int(np.gcd.reduce(self._size_D)) if len(self._size_D) >= MIN_DIFFERENT else 1

    def _has_many_targets(self) -> bool:
        """Return whether the targets are so exact that different records hardly have the same one."""
        return len(self._size_T) > max(MIN_DIFFERENT, len(self._size_D) / 2)

    def _conflicts(self) -> NDArray[np.intp]:
        return np.asarray(self._size_G - self._size_D[self._usual_G])

    def _differ_often(self) -> bool:
        """Each group counts once, so that one block of empty rows does not speak for the table."""
        if self._conflicts().clip(max=2).sum() < MIN_CONFLICTS:
            return False
        pairs_G = self._size_G * (self._size_G - 1.0)
        equal_G = np.bincount(self._group_D, self._size_D * (self._size_D - 1.0))
        rate = 1 - np.mean(equal_G[pairs_G > 0] / pairs_G[pairs_G > 0])
        shares = self._size_T / len(self._rows)
        return bool(rate >= min(OFTEN, OF_CHANCE * (1 - np.square(shares).sum())))
