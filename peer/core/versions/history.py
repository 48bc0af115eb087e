"""Decides which of its old models a device keeps.

It keeps up to 12 for `--cid`. It writes at most a megabyte a second on average, so a large model lacks early rounds.
"""

from collections.abc import Sequence

HISTORY_GROWTH = 1.5  # the history gets a model when the round has grown by this factor,
HISTORY_PAUSE_S = 900.0  # or after this time


def is_history_due(round: int, kept_round: int, waited_s: float) -> bool:
    """Return whether the history needs the model of `round`. Its newest one is of `kept_round`."""
    return round > kept_round and (round >= HISTORY_GROWTH * kept_round or waited_s >= HISTORY_PAUSE_S)


def least_needed(rounds: Sequence[int]) -> int:
    """Return the place of the model that a full history drops. `rounds` is sorted.

    It leaves the smallest gap in proportion to its age. So recent models stay close together, and old ones far apart.
    """
    inner = range(1, len(rounds) - 1)
    return min(inner, key=lambda i: (rounds[i + 1] - rounds[i - 1]) / (1 + rounds[-1] - rounds[i]), default=0)
