"""The kinds of work that `rounds.PlannedRounds` defers. Each writes the row `into`.

Shapes: B peers of a batch, K slots.
"""

from collections.abc import Sequence

import msgspec
import numpy as np
import numpy.typing as npt

from aggregation.sites import Weighting
from netsim.virtual.model_interface import ReceivedSlot

WHOLE = -1


class Training(msgspec.Struct, frozen=True):
    """The local steps of one round."""

    peer: int
    round: int
    row: int
    into: int
    steps: int
    start: int  # row of the starting model if the steps began before mixing, else -1
    site: Weighting
    stretch: float  # the factor of the learning rate


class Mixing(msgspec.Struct, frozen=True):
    """One mix, or one hop."""

    peer: int
    round: int
    degree: int
    row: int
    into: int
    slots: tuple[tuple[int, ReceivedSlot], ...]  # (row, header)
    last: bool
    catching_up: bool
    sent: int  # row of the public copy as it was sent; -1: there is none
    site: Weighting
    is_bare: bool  # all its snapshots are
    has_shares: bool  # it is a hop
    has_other_base: bool  # one of its snapshots could not be fetched as a change
    piece: int  # the number of the piece that is mixed; `WHOLE` for the whole model
    empty: tuple[bool, ...]  # for each slot, if any of them has no values
    falls_behind: bool  # all its pieces become outdated first


class Crafting(msgspec.Struct, frozen=True):
    """An attacker's message."""

    peer: int
    round: int
    into: int
    sent: tuple[int, ...]  # rows of each peer's last message


class Averaging(msgspec.Struct, frozen=True):
    """The mean of some snapshots."""

    rows: tuple[int, ...]
    into: int
    peer: int  # the peer that adopts the mean; -1: none
    weights: tuple[float, ...]


class Encoding(msgspec.Struct, frozen=True):
    """A message as its receivers decode it."""

    peer: int
    round: int
    row: int
    into: int


def slot_mask(work: Sequence[Mixing]) -> npt.NDArray[np.bool_]:
    """Return which slots of a batch have a snapshot, [B, K]."""
    counts_B = np.array([len(one.slots) for one in work])
    return np.asarray(np.arange(counts_B.max()) < counts_B[:, None])


def kind_of(one: Mixing) -> tuple[bool, bool, bool, bool, int, int, bool]:
    """Return the key of mixes that fit into one call: the same flags, and a similar number of slots."""
    size_class = (len(one.slots) - 1).bit_length() if one.slots else -1
    if one.has_shares and size_class > 1:  # the groups of a hop are small
        size_class = 1
    return one.last, one.catching_up, one.is_bare, one.has_shares, size_class, one.piece, one.falls_behind
