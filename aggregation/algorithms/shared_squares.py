"""Gossip in which the sites also share the step sizes of Adam. The setting `method.squares_every` chooses it.

    local squares ─ coarse ─▶ message ─ bounded_mean ─▶ shared squares ─ usable ─▶ the squares of the next steps

A site sends the squares of its *local* gradients. If it sent the shared ones again, rounding would freeze them, and one
site could raise them by the bound in each exchange. Adam has only one mean, so `ADDED` records the part from mixing.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from aggregation.algorithms.coarse_squares import bounded_mean, coarse, disclosed, rounded, usable
from aggregation.algorithms.gossip import Gossip
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.store import Channel, Delivery, Store, model_channel

# B nodes, K slots, M = K + 1 with the local node first, D entries of the model, E entries of a tensor

SQUARES, STEPS = "adam.s", "adam.k"
SHARED = "squares.shared"  # the result of the last mix, which depends only on coarse squares, [B, D]
ADDED = "squares.added"  # by the last `finish` to Adam's mean of the local squares, [B, D]
MIXED_AT = "squares.mixed-at"  # Adam's number of steps at that time, int64 [B]
SUMMED_FOR = "squares.summed-for"  # between `mix` and `finish`: the number of Adam's next step; otherwise 0
SUM_STATE = (STEPS, SHARED, MIXED_AT, SUMMED_FOR)  # all that `outbox` and `mix` use besides x, if a node `has_sum`
STATE = (*SUM_STATE, SQUARES, ADDED)  # the same for any node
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

    def is_due(self, round: int) -> bool:
        """Return whether the messages of `round` contain the squares."""
        return (round + 1) % self.every == 0 or 0 < self.total_rounds <= round + 1

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        if self.beta2 is None or not any(map(self.is_due, ctx.t.tolist())):
            return {"x": st["x"], "s": torch.zeros_like(st["x"])}
        sent_BD = self._sum_so_far(st, ctx)
        return {"x": st["x"], "s": rounded(sent_BD, octaves=1) if self.as_bytes else sent_BD}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        super().mix(st, inbox, mixers, ctx)
        has_squares_BK = inbox.meta.ok & inbox.first("s").isfinite()
        if self.beta2 is None or not has_squares_BK.any():
            return
        shared_BD = self._mean(st, self._sum_so_far(st, ctx), inbox, has_squares_BK, ctx)
        has_any_B = has_squares_BK.any(dim=1)
        st[SHARED] = _chosen(has_any_B, shared_BD, st[SHARED])
        st[SUMMED_FOR] = (st[STEPS] + 1).where(has_any_B.cpu(), st[SUMMED_FOR])

    def finish(self, st: Store, ctx: Ctx) -> None:
        """Pass the shared squares to Adam, once for all hops of a round."""
        if SUMMED_FOR not in st or not (has_sum_B := has_sum(st)).any():
            return
        local_BD = self.local_squares(st)
        used_BD = usable(st.state(SHARED, local_BD), local_BD, disclosed(local_BD, ctx.space), ctx.space)
        filled_B1 = self._filled(st)
        st[SQUARES] = _chosen(has_sum_B, used_BD * filled_B1, st[SQUARES])
        st[ADDED] = _chosen(has_sum_B, used_BD.sub_(local_BD).mul_(filled_B1), st[ADDED])
        st[MIXED_AT] = st[STEPS].where(has_sum_B, st[MIXED_AT])
        st[SUMMED_FOR] = torch.zeros_like(st[SUMMED_FOR])

    def local_squares(self, st: Store) -> Tensor:
        """Return the ŝ [B, D] of the local gradients alone."""
        all_BD = st.state(SQUARES, st["x"])
        added_BD = st.state(ADDED, all_BD) * self._left_after(_steps_since_mix(st)).to(all_BD)
        local_BD = (all_BD - added_BD).maximum(PRECISION * all_BD)
        return (local_BD / self._filled(st)).nan_to_num_()

    def _sum_so_far(self, st: Store, ctx: Ctx) -> Tensor:
        """Return the coarse squares after local steps, and the shared ones between two hops."""
        shared_BD = st.state(SHARED, st["x"])
        has_trained_B = (_steps_since_mix(st) > 0) & ~has_sum(st)
        if not has_trained_B.any():
            return shared_BD
        return _chosen(has_trained_B, coarse(self.local_squares(st), ctx.space), shared_BD)

    def _mean(self, st: Store, own_BD: Tensor, inbox: Inbox, has_squares_BK: Tensor, ctx: Ctx) -> Tensor:
        """Return the new shared squares. The last ones replace those that a message of another round lacks."""
        w_BK = inbox.meta.w.masked_fill(~inbox.meta.ok, 0.0)
        w_BM = torch.cat([(1.0 - w_BK.sum(dim=1, keepdim=True)).clamp_min(0.0), w_BK], dim=1)
        mean_BD = torch.empty_like(own_BD)
        for span in (segment.span for segment in ctx.space.segments):
            received = (inbox.channels["s"].slot(k, span, own_BD.device) for k in range(w_BK.shape[1]))
            squares_BME = torch.stack([own_BD[:, span], *received], dim=1)
            received_BKE = squares_BME[:, 1:].clamp_min_(0.0)
            received_BKE.copy_(_chosen(has_squares_BK, received_BKE, st[SHARED][:, None, span]))
            mean_BD[:, span] = bounded_mean(squares_BME, w_BM)
        return mean_BD

    def _left_after(self, steps_B: Tensor) -> Tensor:
        """Return the share of Adam's mean that is left after these steps, float64 [B, 1]."""
        assert self.beta2 is not None
        return torch.pow(self.beta2, steps_B.double())[:, None]

    def _filled(self, st: Store) -> Tensor:
        """Return Adam's bias correction 1 − β₂^k, [B, 1]. Sites have done different numbers of steps."""
        return (1.0 - self._left_after(st[STEPS].clamp_min(1))).to(st["x"])


def has_sum(st: Store) -> Tensor:
    """Return which nodes have mixed squares that Adam does not have yet, bool [B]."""
    steps_B = st[STEPS].cpu()
    return st.state(SUMMED_FOR, steps_B) == steps_B + 1


def _chosen(is_chosen: Tensor, vectors: Tensor, others: Tensor) -> Tensor:
    """Return the `vectors` [..., E] where `is_chosen` [...], and the `others` elsewhere. Usually all are chosen."""
    return vectors if is_chosen.all() else vectors.where(is_chosen[..., None].to(vectors.device), others)


def _steps_since_mix(st: Store) -> Tensor:
    like_B = torch.zeros(st.num_nodes, dtype=torch.int64)
    return st.state(STEPS, like_B) - st.state(MIXED_AT, like_B)
