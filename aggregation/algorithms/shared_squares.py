"""Gossip in which the sites also share the step sizes of Adam. The setting `method.squares_every` chooses it.

    local squares ─ coarse ─▶ message ─ bounded_mean ─▶ shared squares ─ usable ─▶ the squares of the next steps

A site sends the squares of its *local* gradients. If it sent the shared ones again, rounding would freeze them, and one
site could raise them by the bound in each exchange. Adam has only one mean, so `ADDED` records the part from mixing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from aggregation.algorithms.coarse_squares import bounded_mean, coarse, rounded, usable
from aggregation.algorithms.gossip import Gossip
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, block
from aggregation.store import Channel, Delivery, Store, model_channel

# B nodes, K slots, M = K + 1 with the local node first, D entries of the model, E entries of a tensor

SQUARES, STEPS = "adam.s", "adam.k"
SHARED = "squares.shared"  # the result of the last mix, which depends only on coarse squares, [B, D]
ADDED = "squares.added"  # by that mix to Adam's mean of the local squares, [B, D]
MIXED_AT = "squares.mixed-at"  # Adam's number of steps at that mix, int64 [B]
PRECISION = 1e-5  # of a difference between two float32 means


@dataclass
class SharedSquares(Gossip):
    """Mix the models in each round, and Adam's mean of squared gradients ŝ in one of `every` rounds.

    Local Adam gives a site's small gradients the same step as another site's large ones. So the mean of the models does
    not minimise the mean loss, and the majority erases a class that only one site has. With a common ŝ it does.

    `beta2` is that of the local step, or None if that is not Adam. Only the plain mean mixes ŝ, and otherwise zeros
    are sent. Channels: x and s, LATEST.
    Source: [Chen, Li & Li 2020, Toward Communication Efficient Adaptive Gradient Method].
    """

    every: int
    beta2: float | None
    as_bytes: bool = False
    total_rounds: int = 0

    @property
    def channels(self) -> tuple[Channel, ...]:
        squares = Channel(
            "s",
            Delivery.LATEST,
            lambda space: space.width,
            dtype="exponent" if self.as_bytes else "f32",
            codec=False,
            every=self.every,
        )
        return model_channel(), squares

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        is_due = any((t + 1) % self.every == 0 or 0 < self.total_rounds <= t + 1 for t in ctx.t.tolist())
        if self.beta2 is None or not is_due:
            return {"x": st["x"], "s": torch.zeros_like(st["x"])}
        sent_BD = self._sum_so_far(st, coarse(self.local_squares(st), ctx.space))
        return {"x": st["x"], "s": rounded(sent_BD, octaves=1) if self.as_bytes else sent_BD}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        super().mix(st, inbox, mixers, ctx)
        has_squares_BK = inbox.meta.ok & inbox.first("s").isfinite()
        if self.beta2 is None or not has_squares_BK.any():
            return
        local_BD = self.local_squares(st)
        coarse_BD = coarse(local_BD, ctx.space)
        shared_BD = self._mean(st, self._sum_so_far(st, coarse_BD), inbox, has_squares_BK, ctx)
        used_BD = usable(shared_BD, local_BD, coarse_BD, ctx.space)
        filled_B1 = self._filled(st)
        has_any_B = has_squares_BK.any(dim=1)
        has_any_B1 = has_any_B[:, None].to(local_BD.device)
        st[SHARED] = shared_BD.where(has_any_B1, st[SHARED])
        st[SQUARES] = (used_BD * filled_B1).where(has_any_B1, st[SQUARES])
        st[ADDED] = ((used_BD - local_BD) * filled_B1).where(has_any_B1, st[ADDED])
        st[MIXED_AT] = st[STEPS].where(has_any_B.cpu(), st[MIXED_AT])

    def local_squares(self, st: Store) -> Tensor:
        """Return the ŝ [B, D] of the local gradients alone."""
        all_BD = st.state(SQUARES, st["x"])
        added_BD = st.state(ADDED, all_BD) * self._left_after(_steps_since_mix(st)).to(all_BD)
        local_BD = (all_BD - added_BD).maximum(PRECISION * all_BD)
        return (local_BD / self._filled(st)).nan_to_num_()

    def _sum_so_far(self, st: Store, coarse_BD: Tensor) -> Tensor:
        """Return the coarse squares after local steps, and the shared ones between two hops."""
        has_trained_B1 = (_steps_since_mix(st) > 0)[:, None].to(coarse_BD.device)
        return coarse_BD.where(has_trained_B1, st.state(SHARED, coarse_BD))

    def _mean(self, st: Store, own_BD: Tensor, inbox: Inbox, has_squares_BK: Tensor, ctx: Ctx) -> Tensor:
        """Return the new shared squares. The last ones replace those that a message of another round lacks."""
        w_BK = inbox.meta.w.masked_fill(~inbox.meta.ok, 0.0)
        w_BM = torch.cat([(1.0 - w_BK.sum(dim=1, keepdim=True)).clamp_min(0.0), w_BK], dim=1)
        has_squares_BK1 = has_squares_BK[:, :, None].to(own_BD.device)
        mean_BD = torch.empty_like(own_BD)
        for span in (segment.span for segment in ctx.space.segments):
            received_BKE = block(inbox.channels["s"], span, own_BD.device).clamp_min_(0.0)
            received_BKE = received_BKE.where(has_squares_BK1, st[SHARED][:, None, span])
            mean_BD[:, span] = bounded_mean(torch.cat([own_BD[:, None, span], received_BKE], dim=1), w_BM)
        return mean_BD

    def _left_after(self, steps_B: Tensor) -> Tensor:
        """Return the share of Adam's mean that is left after these steps, float64 [B, 1]."""
        assert self.beta2 is not None
        return torch.pow(self.beta2, steps_B.double())[:, None]

    def _filled(self, st: Store) -> Tensor:
        """Return Adam's bias correction 1 − β₂^k, [B, 1]. Sites have done different numbers of steps."""
        return (1.0 - self._left_after(st[STEPS].clamp_min(1))).to(st["x"])


def _steps_since_mix(st: Store) -> Tensor:
    like_B = torch.zeros(st.num_nodes, dtype=torch.int64)
    return st.state(STEPS, like_B) - st.state(MIXED_AT, like_B)
