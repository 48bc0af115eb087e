"""The models of the protocol `pairs` in a world with attackers. Each message is checked at once, so batches are small.

Shapes: N peers, W width of a channel.
"""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from aggregation.attacks.base import Attack, AttackView
from aggregation.neighbourhood import Ctx
from aggregation.store import Store
from netsim.virtual.model_interface import Version
from netsim.virtual.models.events import PlannedPairs
from peer.train.tensors import norm


class AttackedPairs(PlannedPairs):
    """The `attackers` see the state of all peers, and forge each message. They mix what they receive as others do."""

    def __init__(
        self, *args: Any, attack: Attack, attackers: Sequence[int], norm_cap_factor: float, **options: Any
    ) -> None:
        super().__init__(*args, **options)
        self._conserved = None
        self._attack = attack
        self._attackers = sorted(attackers)
        self._attack_state = Store(x=torch.zeros(len(attackers), 1))
        self._norm_cap = norm_cap_factor
        self._forged: dict[int, dict[str, Tensor]] = {}  # the channels [W] that replace those of a row of the copies

    def freeze(self, peer: int, round: int, at: float) -> Version:
        version = super().freeze(peer, round, at)
        attacks = peer in self._attackers and self._cohort.is_attacked
        self._forged[self._of_version[version].row] = self._forge(peer, round, at) if attacks else {}
        return version

    def verdict(self, peer: int, version: Version) -> str:
        self.compute()
        message = self._outbox([self._of_version[version].row], self._at_times([peer], [0], [0.0]))
        if not all(math.isfinite(norm(vector[0])) for vector in message.values()):
            return "not_finite"
        parameters = self._cohort.space.parameters
        largest = max(norm(vector[0], parameters) for vector in message.values())
        return "norm_too_large" if largest > self._norm_cap * max(norm(self.state["x"][peer], parameters), 1.0) else ""

    def _forge(self, peer: int, round: int, at: float) -> dict[str, Tensor]:
        self.compute()
        n, f = len(self._names), len(self._attackers)
        of_all = self._at_times(range(n), [round] * n, self._at)
        honest = self._method.outbox(self.state.copied(), of_all, torch.ones(n, dtype=torch.int64))
        ctx = self._at_times(self._attackers, [round] * f, [at] * f)
        receivers = torch.zeros(f, 1, dtype=torch.int64), torch.ones(f, 1, dtype=torch.bool)
        forged = {}
        for channel, sent_NW in honest.items():
            view = AttackView(channel, sent_NW, torch.tensor(self._attackers), *receivers)
            forged[channel] = self._attack.craft(view, ctx, self._attack_state)[self._attackers.index(peer), 0].clone()
        return forged

    def _outbox(self, rows: Sequence[int], ctx: Ctx) -> dict[str, Tensor]:
        sent = super()._outbox(rows, ctx)
        for place, row in enumerate(rows):
            for channel, forged_W in self._forged[row].items():
                sent[channel][place] = forged_W
        return sent
