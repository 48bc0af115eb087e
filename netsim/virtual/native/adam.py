"""The local steps of Adam on small perceptrons, computed by `player.c`. torch keeps the state and does all the rest.

Shapes: B rows, D entries of a model, S steps, N samples of a mini-batch.
"""

import ctypes
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from aggregation.method import Method
from aggregation.neighbourhood import Ctx
from aggregation.steps.gradient_step import Direction, Oracle
from aggregation.steps.optimizers import Adam
from aggregation.store import Store
from netsim.virtual.cohorts.base import Cohort, StackedCohort
from netsim.virtual.native.layout import NativeLayer, Player, RowLayer, native_layers, row_layout
from netsim.virtual.native.plans import library
from netsim.virtual.stacked.oracle import StackedOracle
from peer.train.task import Data

MAX_WIDTH = 50_000  # entries of a model; torch is about as fast for larger ones
_TENSORS = ("x", "m", "s", "num_done", "strides", "rates", "samples", "counts", "places", "losses")


class _Adam(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_void_p) for name in _TENSORS),
        *((name, ctypes.c_int64) for name in ("num_models", "width", "num_steps", "batch_size")),
        *((name, ctypes.c_double) for name in ("beta1", "beta2", "epsilon", "decay")),
    )


class NativeAdam(Adam):
    """`Adam` for oracles on `data`, with the same results up to rounding. torch follows corrected gradients."""

    traits = Adam.traits

    def __init__(self, config: Adam.Config, native: ctypes.CDLL, layers: Sequence[NativeLayer], data: Data) -> None:
        super().__init__(config)
        self._native = native
        self._places, stride, in_row = row_layout(layers)
        self._layers = (RowLayer * len(in_row))(*in_row)
        self._inputs = data.inputs.flatten(1).contiguous()
        self._targets = data.targets.long().contiguous()
        self._player = Player(
            stride=stride,
            layers=ctypes.addressof(self._layers),
            num_layers=len(in_row),
            inputs=self._inputs.data_ptr(),
            targets=self._targets.data_ptr(),
        )

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:
        if direction is not None or not isinstance(oracle, StackedOracle):
            return super().step(st, oracle, H, ctx, direction)
        x_BD, config = st["x"], self.config
        vectors = {"x": x_BD, "m": st.state("adam.m", x_BD), "s": st.state("adam.s", x_BD)}
        assert all(one.dtype is torch.float32 and one.is_contiguous() for one in vectors.values())
        samples_SBN, share_SBN = oracle.batches.whole(H)
        loss_B = torch.zeros(len(H), dtype=torch.float64)
        tensors = vectors | {
            "num_done": st.state("adam.k", H),
            "strides": torch.ones_like(H) if ctx.stride is None else ctx.stride.contiguous(),
            "rates": ctx.lr.double().contiguous(),
            "samples": samples_SBN.contiguous(),
            "counts": share_SBN.count_nonzero(dim=2).contiguous(),
            "places": self._places,
            "losses": loss_B,
        }
        work = _Adam(
            **{name: tensor.data_ptr() for name, tensor in tensors.items()},
            num_models=len(H),
            width=x_BD.shape[1],
            num_steps=len(samples_SBN),
            batch_size=samples_SBN.shape[2],
            beta1=config.beta1,
            beta2=config.beta2,
            epsilon=config.epsilon,
            decay=config.weight_decay,
        )
        if not self._native.train_with_adam(ctypes.byref(self._player), ctypes.byref(work)):
            raise MemoryError
        return loss_B / H.clamp_min(1)


def with_native_adam(method: Method, cohort: Cohort) -> Method:
    """Return `method` with `NativeAdam` if the C code can do its local steps, or else unchanged."""
    if type(method.step) is not Adam or not isinstance(cohort, StackedCohort) or cohort.space.width > MAX_WIDTH:
        return method
    layers = native_layers(cohort)
    if layers is None or (native := library()) is None:
        return method
    return replace(method, step=NativeAdam(method.step.config, native, layers, cohort.train_set))
