"""Finds a learning rate that suits a model, from short runs on the founder's rows.

A rate for SGD depends on the scale of inputs, targets and weights. One site's best rate is too high for a swarm of
unlike sites, so the usual rate stays unless another is clearly better:

    lower    the highest rate whose loss is near the lowest one
    higher   only while the loss falls slowly, and the next higher rate would be better still
"""

import math
from collections.abc import Callable
from functools import cache

FACTOR = 3.0  # between two rates
USUAL_RUNS, MAX_RUNS = 7, 20  # with falling rates
MAX_RISES = 3
NEAR, NOISE = 0.2, 0.03  # shares of a loss
SLOW = 0.5  # of the first loss is left


def rate_factor(first_loss: float, loss_with: Callable[[float], float]) -> float:
    """Return the factor for the usual rate. `loss_with(factor)` is the loss at the end of a run from the start."""

    @cache
    def loss(power: int) -> float:
        found = loss_with(FACTOR**power)
        return found if math.isfinite(found) else math.inf

    powers = [-run for run in range(USUAL_RUNS)]
    while len(powers) < MAX_RUNS and loss(powers[-1]) <= min(map(loss, powers)):
        powers.append(powers[-1] - 1)
    lowest = min(map(loss, powers))
    if math.isinf(lowest):
        return 1.0
    margin = max(NOISE * abs(lowest), NEAR * min(abs(lowest), first_loss - lowest))
    power = next(power for power in powers if loss(power) <= lowest + margin)
    while 0 <= power < MAX_RISES and loss(power) > SLOW * first_loss:
        if not loss(power + 2) < loss(power + 1) < loss(power) - margin:
            break
        power += 1
    return FACTOR**power
