"""The simulator's models of all peers, trained by the trainers of the daemon: what there is to compare those with."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from aggregation.method import Method
from aggregation.neighbourhood import Ctx
from aggregation.store import Store
from peer.train.trainer.rounds import Trainer


class TheirOwnSteps:
    """A cohort whose members do their local steps by the trainers of peers, one after the other."""

    def __init__(self, trainers: Sequence[Trainer], num_steps: int) -> None:
        self._trainers = trainers
        self._num_steps = num_steps
        self.space = trainers[0].learner.space

    def first_models(self, names: Sequence[str]) -> torch.Tensor:
        assert len(names) == len(self._trainers)
        return torch.stack([trainer.learner.x for trainer in self._trainers])

    def num_samples(self, peer: int) -> int:
        return self._trainers[peer].learner.oracle.num_samples

    def num_steps(self, peer: int, site=None) -> int:
        del peer
        return self._num_steps

    def train(
        self, method: Method, st: Store, peers: Sequence[int], ctx: Ctx, steps: Sequence[int] | None = None
    ) -> np.ndarray[Any, Any]:
        del method, steps
        for row, peer in enumerate(peers):
            ids = torch.tensor([row])
            one = st.take(ids)
            self._trainers[peer].steps.run(int(ctx.t[row]), one)
            st.put(ids, one)
        return np.zeros(len(peers))

    def metric(self, x: torch.Tensor, peers: Sequence[int] | None = None) -> torch.Tensor:
        return torch.zeros(len(x), dtype=torch.float64)
