"""Gossip in which the sites also share the step sizes of Adam. The setting `method.squares_every` chooses it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from aggregation.algorithms.gossip import Gossip
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.averaging import Linear
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.store import Channel, Delivery, Store, model_channel

# B nodes, D entries of the model

SQUARES, STEPS = "adam.s", "adam.k"
MIN_KEPT = 0.01  # of the local ŝ, so that no message makes a step more than ten times as long


class SharedSquares(Gossip):
    """Mix the models in each round, and Adam's mean of squared gradients ŝ in one of `every` rounds.

    Local Adam gives a site's small gradients the same step as another site's large ones. So the mean of the models does
    not minimise the mean loss, and the majority erases a class that only one site has. With a common ŝ it does.

    `beta2` is that of the local step, or None if that is not Adam. Only the plain mean mixes ŝ, and otherwise zeros
    are sent. Channels: x and s, LATEST.
    Source: [Chen, Li & Li 2020, Toward Communication Efficient Adaptive Gradient Method].
    """

    def __init__(self, every: int, beta2: float | None) -> None:
        self._every = every
        self._beta2 = beta2

    @property
    def channels(self) -> tuple[Channel, ...]:
        return model_channel(), Channel("s", Delivery.LATEST, lambda space: space.width, codec=False, every=self._every)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        if self._beta2 is None:
            return {"x": st["x"], "s": torch.zeros_like(st["x"])}
        return {"x": st["x"], "s": (st.state(SQUARES, st["x"]) / self._filled(st)).nan_to_num_()}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        super().mix(st, inbox, mixers, ctx)
        received = inbox.meta.only(inbox.first("s").isfinite())
        if self._beta2 is None or not received.ok.any():
            return
        filled_B1 = self._filled(st)
        own_BD = (st.state(SQUARES, st["x"]) / filled_B1).nan_to_num_()
        mean_BD = Linear(Linear.Config())(replace(inbox.neighbourhood("s", own_BD), meta=received), ctx, st)
        mixed_BD = mean_BD.maximum(MIN_KEPT * own_BD) * filled_B1
        st[SQUARES] = mixed_BD.where(received.ok.any(dim=1, keepdim=True), st[SQUARES])

    def _filled(self, st: Store) -> Tensor:
        """Return Adam's bias correction 1 − β₂^k, [B, 1]. Sites have done different numbers of steps."""
        assert self._beta2 is not None
        k_B = st.state(STEPS, torch.zeros(st.num_nodes, dtype=torch.int64))
        filled_B: Tensor = 1.0 - self._beta2 ** k_B.clamp_min(1).double()
        return filled_B.to(st["x"])[:, None]
