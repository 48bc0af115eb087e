"""The models of push-sum under `pushes`, computed by `player.c`. `PlannedPushes` gives the same up to rounding.

Peer i's model stays in row i. A share is a row with the model x and the weight p, so its mass is p x.
"""

import math
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from aggregation.algorithms.channel_codec import ChannelCodec
from aggregation.method import Method
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.model_interface import Version
from netsim.virtual.native import plans
from netsim.virtual.native.models import NativeModels
from peer.train.tensors import packet_layout


class NativeShares(NativeModels):
    """`PushModels` for a cohort and a method that pass `why_not_native`."""

    def __init__(self, cohort: Cohort, method: Method, **settings: Any) -> None:
        super().__init__(cohort, method, **settings)
        self.exchange_bytes = packet_layout(
            ChannelCodec(None, method.algorithm.channels, cohort.space).fields
        ).size_bytes
        self._start: Tensor | None = None

    def wake(self, peer: int, at: float) -> None:
        """Do nothing, because push-sum does not depend on time."""

    def steps(self, peer: int, round: int, at: float) -> None:  # noqa: ARG002  see `wake`
        self._last_round = max(self._last_round, round)
        self._write(plans.STEPS, peer, round, [self._num_steps[peer]])

    def give(self, peer: int, round: int, at: float, count: int) -> list[Version]:  # noqa: ARG002  see `wake`
        rows = [self._take() for _ in range(count)]
        self._write(plans.GIVE, peer, round, rows)
        return [self._snapshot(row) for row in rows]

    def absorb(self, peer: int, round: int, at: float, shares: Sequence[Version]) -> None:  # noqa: ARG002  see `wake`
        self._write(plans.ABSORB, peer, round, self._rows_of(shares))

    def refund(self, peer: int, round: int, at: float, share: Version) -> None:  # noqa: ARG002  see `wake`
        self._write(plans.REFUND, peer, round, self._rows_of([share]))

    def _rows_of(self, shares: Sequence[Version]) -> list[int]:
        return [self._snapshots[share][0] for share in shares]

    def _write(self, kind: int, peer: int, round: int, rest: Sequence[int]) -> None:
        self._plan.extend(plans.event(kind, peer, round, rest))
        if len(self._plan) > plans.LONG:
            self.compute()

    def imbalance(self, under_way: Sequence[Version]) -> float:
        """Return the drift of the sums of p x and of p, as `PlannedEvents` does."""
        self.compute()
        total, size = self._rows.conserved([*self._row_of, *self._rows_of(under_way)])
        if self._start is None:
            self._start = total
        off = float((total - self._start).abs().max())
        return off / size if off and math.isfinite(off) else 0.0
