"""Pins the vectors that cross the bus in each round, so that a GPU reads and writes them directly. Imports torch.

torch rounds pinned memory up to a power of two, and the system cannot take it back. So memory must be ample.
"""

import weakref
from collections.abc import Callable

import torch
from torch import Tensor, nn

from aggregation import vector_pool
from aggregation.param_space import GPUS_ON_A_BUS
from aggregation.store import ITERATE, Store
from peer.system.memory import is_ample


class PinnedVectors:
    """The memory of the vectors that `model` is copied to and from. It is ordinary, unless pinning is of use."""

    def __init__(self, model: nn.Module, size_bytes: int) -> None:
        is_on_gpu = any(one.device.type in GPUS_ON_A_BUS for one in model.parameters())
        self._pins = is_on_gpu and size_bytes >= vector_pool.LARGE_BYTES and is_ample(size_bytes)
        self._iterate: Callable[[], Tensor | None] = lambda: None

    def empty_like(self, x: Tensor) -> Tensor:
        """Return memory for a model. torch reuses the pinned blocks that were freed."""
        if self._pins:
            try:
                return torch.empty(x.shape, pin_memory=True)
            except RuntimeError:  # the driver has a limit, as under WSL
                self._pins = False
        return vector_pool.empty_like(x)

    def pin_iterate(self, store: Store) -> None:
        """Move the iterate into pinned memory, unless it is there."""
        if self._pins and ITERATE in store and store[ITERATE] is not self._iterate():
            store[ITERATE] = vector_pool.rest_in_place(self.empty_like(store[ITERATE]).copy_(store[ITERATE]))
            self._iterate = weakref.ref(store[ITERATE])
