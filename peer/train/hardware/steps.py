"""Runs a round's local steps on a GPU. Imports torch.

A trainer's state lives in main memory, and the CPU mixes, compresses and saves it. So a GPU needs no memory for
neighbours, public copies or checkpoints, and no float64. It gets the model and the optimizer's state before the first
local step, and returns them after the last one. In between, the module's parameters are views of that vector.
"""

import torch
from torch import Tensor

from aggregation.neighbourhood import Ctx
from aggregation.steps.gradient_step import Direction, LocalStep, Oracle
from aggregation.store import Store
from peer.train.hardware.devices import make_current


class StepsOnGpu:
    """A `LocalStep` that runs `step` on `device`, for a store in main memory. After an exception, discard the store.

    `uses_state` promises that `step` gets its tensors from `Store.state`, which moves them at their first use. Then the
    tensors of other components stay in main memory.
    """

    def __init__(self, step: LocalStep, device: torch.device, *, uses_state: bool) -> None:
        self._step = step
        self._device = device
        self._uses_state = uses_state

    def rate(self, t: Tensor) -> Tensor:
        return self._step.rate(t)

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:
        make_current(self._device)  # sliced steps run in a thread of their own
        x_BD = st["x"]
        names = ["x"]
        if direction is not None or not self._uses_state:
            names = [name for name, tensor in st.items() if tensor.dtype == x_BD.dtype and tensor.ndim > 1]
        for name in names:
            st[name] = st[name].to(self._device)
        loss_B = self._step.step(st, oracle, H, ctx, direction)
        st["x"] = x_BD.copy_(st["x"])
        for name in list(st):
            st[name] = st[name].cpu()
        return loss_B
