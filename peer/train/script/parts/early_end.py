"""Keeps the other sites from unlearning a site whose script has ended before theirs. Imports torch.

The site has no data to train on any more, but it knows the progress d of its last round. With the model x⁰ at its end,
it replaces its local steps with

    x_k ← x⁰_k + d_k      for each parameter k with (x⁰_k + d_k − x_k) · d_k > 0

So it repeats its last pull where the others pull against it, and leaves them free where they agree. The site learns
only from a mix that the others have ended too. Nothing has balanced its pull of that round, so it takes that one back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import cast

import torch
from torch import Tensor

from aggregation.stages.best_model import restart_mean
from aggregation.store import Store
from peer.core.messages import Manifest
from peer.train.script.steps import ScriptSteps
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer

BOUND, SIDE = "script.bound", "script.side"  # store keys: x⁰ + d, and the sign of d, both [1, D]


class EarlyEnd(Part):
    """Notices which scripts have ended, and replaces the local steps of this one after its end."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = trainer.learner
        self._steps = cast(ScriptSteps, trainer.steps)
        self._neighbours = NeighbourSteps()
        self._had_steps = True  # in the newest round
        self._is_early = False  # a neighbour has trained in a round in which this script has not
        self._pull: Tensor | None = None  # the change by the bounds in the newest round, bfloat16 [1, D]

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  manifests count in any case
        if mix.gossip_step % self._learner.config.gossip_steps == 0 and not any(slot.is_sum for slot in mix.slots):
            self._neighbours.note(slot.manifest for slot in mix.slots)
            self._steps.length.some_have_ended = self._neighbours.some_have_ended
            self._is_early = self._neighbours.some_train and not self._had_steps

    def replace_steps(self, *, is_sampled: bool) -> None:
        """Defend this site's part of the model in a round without steps. A sampled site cannot see who trains."""
        learner, loop = self._learner, self._steps.loop
        self._had_steps = False
        restart_mean(learner.state.store)  # the mean is the script's result, and later mixes must not lag behind
        if not learner.config.disclosure.data_may_steer:  # the last progress has no noise
            return
        if loop.progress is not None:
            set_bounds(learner.state.store, loop.progress)
            loop.progress = None
        x, last_pull = learner.state.store["x"], self._pull
        self._pull = None
        if is_sampled:
            apply_bounds(learner.state.store, learner.space.parameters)
        elif self._is_early:
            before = x.clone()
            apply_bounds(learner.state.store, learner.space.parameters)
            self._pull = before.neg_().add_(x).bfloat16()
        elif last_pull is not None:
            x -= last_pull


def set_bounds(store: Store, progress_D: Tensor) -> None:
    """Record the end of the script."""
    store[BOUND] = store["x"] + progress_D
    store[SIDE] = progress_D.sign().float()[None]


def apply_bounds(store: Store, parameters: Sequence[slice]) -> None:
    """Pull the model back to the recorded bounds, if there are any."""
    if BOUND not in store:
        return
    for span in parameters:
        x, bound, side = (store[name][0, span] for name in ("x", BOUND, SIDE))
        x.copy_(torch.where((bound - x) * side > 0, bound, x))


class NeighbourSteps:
    """Finds out from the manifests of two mixes whether the neighbours' scripts still train."""

    def __init__(self) -> None:
        self.some_train = False  # at least half of the steps of their round before, so not just a loop's last few
        self.some_have_ended = False
        self._seen: dict[bytes, Manifest] = {}
        self._steps: dict[bytes, int] = {}  # of each neighbour's newest round

    def note(self, manifests: Iterable[Manifest]) -> None:
        before = self._seen
        self._seen = {one.author: one for one in manifests}
        pairs = [(before[author], one) for author, one in self._seen.items() if author in before]
        steps_before = self._steps
        self._steps = {new.author: new.steps - old.steps for old, new in pairs}
        self.some_train = any(2 * steps > steps_before.get(author, 0) for author, steps in self._steps.items())
        self.some_have_ended = any(new.steps == old.steps and new.round > old.round for old, new in pairs)
