"""The learning rate of each round: warm-up, linear and cosine schedules, and exponential decay.

    η_t = lr · decay^t · s_t

    s_t = (t + 1) / (W + 1)                               t < W: the warm-up
    s_t = final + (1 − final)·(1 − p)                     linear
    s_t = final + (1 − final)·(1 + cos πp) / 2            cosine,   p = min(1, (t − W) / (T − 1 − W))

W is `warmup` and T is `rounds`. A schedule has no state: the rate depends only on the settings and the round. So a
restarted device and a late member use the same rate as all others. It is never 0, because algorithms divide by it.

Source: [Loshchilov & Hutter 2017, SGDR: Stochastic Gradient Descent with Warm Restarts]; warm-up [Goyal et al. 2017,
Accurate, Large Minibatch SGD].
"""

import math
from typing import Annotated, Literal

import msgspec

from aggregation.lazy_torch import Tensor
from topology.errors import BadParameterError
from topology.parameters import Parameters

# B nodes

MAX_ROUNDS = 10**9


class RateConfig(Parameters, frozen=True):
    """Parameters of the learning rate, which all local steps have."""

    lr: Annotated[float, msgspec.Meta(gt=0, le=1000)] = 0.1
    """Highest learning rate. Larger: faster, less stable."""
    decay: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    """Factor of the learning rate per round. 1: constant."""
    schedule: Literal["constant", "linear", "cosine"] = "constant"
    """How the learning rate falls from lr to final·lr in the last round."""
    warmup: Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUNDS)] = 0
    """First rounds, in which the learning rate rises to lr."""
    final: Annotated[float, msgspec.Meta(ge=1e-6, le=1)] = 0.01
    """Share of lr at the end of a linear or cosine schedule."""
    rounds: Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUNDS)] = 0
    """Length of the schedule, with its warm-up. Later rounds keep the final rate. 0: rounds.total."""

    def length(self, total_rounds: int = 0) -> int:
        """Return T, the rounds of a falling schedule. Raises `BadParameterError` if it has no end or cannot fall."""
        length = self.rounds or total_rounds
        if not length:
            raise BadParameterError(
                f"schedule {self.schedule!r} needs a last round: set rounds.total, or the step's parameter `rounds`"
            )
        if length < self.warmup + 2:
            raise BadParameterError(
                f"schedule {self.schedule!r} needs 2 rounds after the warm-up, but has {length} in all"
                f" and warmup = {self.warmup}"
            )
        return length

    def rate(self, t: Tensor) -> Tensor:
        """Return η, float64 [B], in the rounds `t` [B]."""
        t_B = t.double()
        rate_B: Tensor = self.lr * self.decay**t_B
        if self.warmup:
            rate_B = rate_B * ((t_B + 1) / (self.warmup + 1)).clamp_max(1.0)
        if self.schedule == "constant":
            return rate_B
        p_B = ((t_B - self.warmup) / (self.length() - 1 - self.warmup)).clamp(0.0, 1.0)
        if self.schedule == "linear":
            left_B = 1 - p_B
        else:  # torch's cosine rounds differently in large and small batches
            left_B = p_B.new_tensor([(1 + math.cos(math.pi * p)) / 2 for p in p_B.tolist()])
        return rate_B * (self.final + (1 - self.final) * left_B)
