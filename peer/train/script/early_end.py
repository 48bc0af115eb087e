"""Keeps the other sites from unlearning a site whose script has ended before theirs. Imports torch.

The site has no data to train on any more, but it knows the progress d of its last round. With the model x⁰ at its end,
it replaces its local steps with

    x_k ← x⁰_k + d_k      for each parameter k with (x⁰_k + d_k − x_k) · d_k > 0

So it repeats its last pull where the others pull against it, and leaves them free where they agree.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from aggregation.store import Store
from peer.core.messages import Manifest

BOUND, SIDE = "script.bound", "script.side"  # store keys: x⁰ + d, and the sign of d, both [1, D]


def set_bounds(store: Store, progress_D: Tensor) -> None:
    """Record the end of the script."""
    store[BOUND] = store["x"] + progress_D
    store[SIDE] = progress_D.sign().float()[None]


def apply_bounds(store: Store, parameters: Sequence[slice]) -> None:
    """Pull the model back to the recorded bounds, if there are any."""
    if BOUND not in store:
        return
    for span in parameters:
        x, bound, side = (store[name][0, span] for name in ("x", BOUND, SIDE))
        x.copy_(torch.where((bound - x) * side > 0, bound, x))


class NeighbourSteps:
    """Finds out from the manifests of two mixes whether the neighbours' scripts still train."""

    def __init__(self) -> None:
        self.some_train = False
        self.some_have_ended = False
        self._seen: dict[bytes, Manifest] = {}

    def note(self, manifests: Iterable[Manifest]) -> None:
        before = self._seen
        self._seen = {one.author: one for one in manifests}
        pairs = [(before[author], one) for author, one in self._seen.items() if author in before]
        self.some_train = any(new.steps > old.steps for old, new in pairs)
        self.some_have_ended = any(new.steps == old.steps and new.round > old.round for old, new in pairs)
