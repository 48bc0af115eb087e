"""Random processes that all peers compute alike: Poisson clocks.

A clock's waiting times are independent and exponential, T_k = Σ_{i≤k} −ln(u_i) / rate. Each u_i is a hash of the seed,
the owner, the purpose and i. So all peers agree on all times without a message, and the order of queries does not
matter.

Times are float64 in the unit of 1/rate. They go through `math.log`, whose last bit may differ between C libraries.
Source: [Kingman 1993, Poisson Processes]; clocks of edges as in [Boyd, Ghosh, Prabhakar & Shah 2006, Randomized gossip
algorithms].
"""

import math
from array import array
from bisect import bisect_right

from topology.hashing import POSITION_BITS, position

_STEP = 2.0**-POSITION_BITS


class PoissonClock[Node: int | str]:
    """The clock of `owner`, a node or an edge (in either direction), for one purpose.

    `rate` > 0: events per unit of time. Clocks that differ in seed, owner or purpose are independent; those that differ
    in rate only are the same one, run faster or slower. Times are computed on demand and kept (8 bytes each).
    Raises `ValueError` for a rate that is not positive and finite.
    """

    def __init__(self, rate: float, seed: int, owner: Node | tuple[Node, Node], purpose: str) -> None:
        if not 0 < rate < math.inf:
            raise ValueError(f"a clock needs a positive, finite rate, got {rate}")
        self.rate = rate
        self._seed = seed
        self._owner = tuple(sorted(owner)) if isinstance(owner, tuple) else (owner,)
        self._purpose = purpose
        self._times = array("d")

    def event(self, k: int) -> float:
        """Return the time of event number k, the first being number 0. Amortised O(1) for the next one, else O(k)."""
        if k < 0:
            raise ValueError(f"events are numbered from 0, got {k}")
        while len(self._times) <= k:
            self._times.append(self._next_time())
        return self._times[k]

    def count(self, until: float) -> int:
        """Return how many events there are at `until` or before: also the number of the first one after it."""
        if not until < math.inf:
            raise ValueError(f"events are counted up to a finite time, got {until}")
        while not self._times or self._times[-1] <= until:
            self._times.append(self._next_time())
        return bisect_right(self._times, until)

    def after(self, now: float) -> float:
        """Return the time of the first event after `now`."""
        return self.event(self.count(now))

    def _next_time(self) -> float:
        k = len(self._times)
        uniform = (position("clock", self._seed, self._purpose, "gap", k, *self._owner) + 1) * _STEP  # in (0, 1]
        gap = -math.log(uniform) / self.rate
        return (self._times[-1] if k else 0.0) + gap
