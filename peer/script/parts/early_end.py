"""Keeps the other sites from unlearning a site whose script has ended before theirs. Imports torch.

The site has no data to train on any more, but it knows the progress d of its last round. With the model x⁰ at its end,
it replaces its local steps with

    x_k ← x_k + s · (x⁰_k + d_k − x_k)      for each parameter k with (x⁰_k + d_k − x_k) · d_k > 0

So it repeats its last pull where the others pull against it, and leaves them free where they agree. The site learns
only from a mix that the others have ended too. Nothing has balanced its pull of that round, so it takes that one back.

s is the others' learning rate, as a share of their highest one since the end. A full pull would outweigh them under a
falling rate. s is 1 if they report no rate.

In hops, a site meets only a few others. With `method.pairs_from`, a sum therefore reports the steps of all its members.
So each site knows whether any script still trains, which also decides when its own last lines may run.
"""

from collections.abc import Sequence
from typing import cast

import torch
from msgspec.structs import replace
from torch import Tensor

from aggregation.stages.best_model import restart_mean
from aggregation.stages.pieces import Piece
from aggregation.store import Store
from peer.core.messages import MAX_RATE, Manifest
from peer.core.run.stages import StepCounts
from peer.script.steps import ScriptSteps
from peer.train.client.requests import SnapshotWritten
from peer.train.trainer.part import MixInput, Part
from peer.train.trainer.rounds import Trainer

BOUND, SIDE = "script.bound", "script.side"  # store keys: x⁰ + d, and the sign of d, both [1, D]
TOP_RATE = "script.top_rate"  # store key, float64 [1]


class EarlyEnd(Part):
    """Notices which scripts have ended, and replaces the local steps of this one after its end."""

    def __init__(self, trainer: Trainer) -> None:
        self._learner = learner = trainer.learner
        self._steps = cast(ScriptSteps, trainer.steps)
        self._counts = StepCounts[bytes]()  # of the sites in the newest mix
        self._had_steps = True  # in the newest round
        self._num_quiet = learner.turns.count  # rounds since a neighbour has trained and this script has not
        self._num_ended = 0  # rounds in a row in which a neighbour had no steps
        self._pull: tuple[Piece, Tensor] | None = None  # the newest change by the bounds, bfloat16 [1, D]
        self._met: list[Manifest] = []  # in the hops of this round so far

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        rate = self._steps.optimizers.present_rate
        has_rate = not self._steps.has_loop_ended and 0 <= rate <= MAX_RATE
        steps = snapshot.steps + sum(one.steps for one in self._met_in_round())
        return replace(snapshot, steps=steps, script_rate=rate if has_rate else None)

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  manifests count in any case
        config = self._learner.config
        met = [*self._met_in_round(), *(slot.manifest for slot in mix.slots)]
        self._met = met if config.pairs_from and mix.has_more_hops else []
        is_complete = not mix.has_more_hops if config.pairs_from else not any(slot.is_sum for slot in mix.slots)
        if mix.gossip_step % config.gossip_steps == 0 and is_complete:
            self._note_steps(met)

    def _note_steps(self, manifests: Sequence[Manifest]) -> None:
        """The manifest of a late site says nothing about this round, if the last mix has had it too."""
        counts = self._counts
        counts.keep({one.author for one in manifests})
        new = {one.author for one in manifests if (one.round, one.steps) not in counts.until(one.author)}
        for one in manifests:
            counts.note(one.author, one.round, one.steps)
        some_have_ended = any(counts.trains(site) is False for site in new)
        self._num_ended = self._num_ended + 1 if some_have_ended else 0
        self._steps.length.some_have_ended = self._num_ended >= self._learner.turns.count
        some_train = any(map(counts.keeps_pace, new))
        self._num_quiet = 0 if some_train and not self._had_steps else self._num_quiet + 1

    def _met_in_round(self) -> list[Manifest]:
        """A version may end a round between two hops."""
        return [one for one in self._met if one.round == self._learner.state.gossip_step]

    def replace_steps(self, *, is_sampled: bool) -> None:
        """Defend this site's part of the model in a round without steps. A sampled site cannot see who trains."""
        learner = self._learner
        self._had_steps = False
        strength = self._strength()
        with learner.in_turn(learner.state.gossip_step) as (store, _):
            restart_mean(store)  # the mean is the script's result, and later mixes must not lag behind
            if learner.config.disclosure.data_may_steer:  # otherwise the last progress has no noise
                self._defend(store, learner.piece, strength, is_sampled=is_sampled)

    def _strength(self) -> float:
        """Return s."""
        rate, store = self._learner.site.others_rate, self._learner.state.store
        if rate is None:
            return 1.0
        top = max(rate, float(store.get(TOP_RATE, 0.0)))
        store[TOP_RATE] = torch.tensor([top], dtype=torch.float64)
        return rate / top if top else 1.0

    def _defend(self, store: Store, piece: Piece, strength: float, *, is_sampled: bool) -> None:
        if (progress := self._steps.loop.progress.pop(piece.space, None)) is not None:
            set_bounds(store, progress)
        x, last_pull = store["x"], None
        if self._pull is not None and self._pull[0] is piece:
            last_pull, self._pull = self._pull[1], None
        if is_sampled:
            apply_bounds(store, piece.space.parameters)
        elif self._num_quiet < self._learner.turns.count:  # the last steps of a neighbour need a cycle to arrive
            before = x.clone()
            apply_bounds(store, piece.space.parameters, strength)
            self._pull = piece, before.neg_().add_(x).bfloat16()
        elif last_pull is not None:
            x -= last_pull


def set_bounds(store: Store, progress_D: Tensor) -> None:
    """Record the end of the script."""
    store[BOUND] = store["x"] + progress_D
    store[SIDE] = progress_D.sign().to(torch.int8)[None]


def apply_bounds(store: Store, parameters: Sequence[slice], strength: float = 1.0) -> None:
    """Pull the model back to the recorded bounds, if there are any."""
    if BOUND not in store:
        return
    for span in parameters:
        x, bound, side = (store[name][0, span] for name in ("x", BOUND, SIDE))
        x.copy_(torch.where((bound - x) * side > 0, x.lerp(bound, strength), x))
