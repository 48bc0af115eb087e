"""A training script as the source of a trainer's local steps. Imports torch.

The trainer cannot call the script, so the script has done its steps before the trainer asks for them.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from aggregation.store import Store
from peer.config.protocols import traits_of
from peer.errors import ConfigError
from peer.train.client.requests import (
    SavedCheckpoint,
)
from peer.train.models.layout import space_of, unfreezable_parameters
from peer.train.models.local_state import LocalState
from peer.train.models.watch import named
from peer.train.oracles.base import ignore
from peer.train.script.loop import ScriptLoop
from peer.train.script.script import Script
from peer.train.trainer.checkpoint import CheckpointWriter, TrainerState, load_checkpoint
from peer.train.trainer.learner import Learner
from peer.train.trainer.local_steps import keep_changed, watch_on
from peer.train.trainer.part import LocalSteps, StepsDone

UNFREEZES = "pass unfreezes=True to murmuration.join or its callback, at all sites"


class ScriptSlices:
    """The steps of a round that the script does in slices; implements `Work`. Exchanges use its model in between."""

    def __init__(self, steps: ScriptSteps, gossip_step: int, store: Store) -> None:
        self.result: StepsDone | None = None
        self.store = store
        self.paused: Tensor | None = None  # the script's model [D] between two slices
        self.has_ended = False
        self._steps = steps
        self._gossip_step = gossip_step

    def run_for(self, budget_s: float) -> None:  # noqa: ARG002  the script has used up the budget
        if self.result is None and self._steps.are_done:
            self.result = self._steps.run(self._gossip_step, self.store)

    def end(self) -> None:
        self.has_ended = True


class ScriptSteps(LocalSteps):
    """Counts the steps of `script`, and gives their result to the method. It is `Sliceable`.

    `on_checkpoint()` is called with each checkpoint, so that the script's state can be saved too.
    """

    def __init__(self, learner: Learner, script: Script, loop: ScriptLoop, on_checkpoint: Callable[[], None]) -> None:
        self.loop = loop
        self.has_loop_ended = False
        self.some_have_ended = False  # the script of a neighbour
        self._learner = learner
        self._script = script
        self._on_checkpoint = on_checkpoint
        self._slices: ScriptSlices | None = None
        self._watch = watch_on(learner, script.model if script.original is None else script.original, UNFREEZES)

    @property
    def slices(self) -> ScriptSlices | None:
        """The steps that an asynchronous protocol has begun and not finished."""
        return None if self._slices is None or self._slices.has_ended else self._slices

    @property
    def common_steps(self) -> int:
        """The steps of a round at a site of the typical size."""
        if self._script.client is not None:
            return 1
        config, rule = self._learner.config, self._learner.method.step_count
        own = config.local_epochs * -(-self._script.samples // config.batch_size)
        usual = config.local_steps or self._learner.site.common_steps(own, config.local_epochs, config.batch_size)
        return usual if rule is None else rule.steps(usual, 1.0, 0.0)

    @property
    def per_round(self) -> int:
        """Steps follow the rows, unless the loop is known to count steps. So a small site never ends first."""
        config, script = self._learner.config, self._script
        follows_rows = script.by_epochs
        if follows_rows is None:
            is_fixed = config.local_steps or config.site_weights == "equal" or script.client is not None
            follows_rows = not (is_fixed or self.some_have_ended or traits_of(config.protocol).is_asynchronous)
        return self._learner.site.share_of(self.common_steps, script.samples) if follows_rows else self.common_steps

    @property
    def are_done(self) -> bool:
        return self.has_loop_ended or self.loop.num_steps >= self.per_round

    def in_slices(self, gossip_step: int, store: Store) -> ScriptSlices:
        self._slices = ScriptSlices(self, gossip_step, store)
        return self._slices

    def run(self, gossip_step: int, store: Store) -> StepsDone:
        learner, num_steps = self._learner, self.loop.num_steps
        with learner.seeded("training", round=gossip_step // learner.config.gossip_steps):
            loss = learner.method.train(store, self.loop, torch.tensor([num_steps]), learner.ctx(gossip_step))
        if not self.loop.has_exited:  # the script's last lines may do anything
            self._check_model()
        learner.on_step("training", num_steps, num_steps)
        return StepsDone(float(loss[0]), num_steps)

    def saving(
        self, writer: CheckpointWriter, saved: SavedCheckpoint | None, *, is_new: bool
    ) -> SavedCheckpoint | None:
        if not is_new:
            return saved or (writer.status() if self.has_loop_ended else None)
        if self._script.has_parts or self.has_loop_ended:  # the script's files must not be ahead of the model
            saved = writer.settled() or saved
        if saved is None or not saved.error:
            self._on_checkpoint()
        return saved

    def closed(self) -> None:
        self._on_checkpoint()

    def resume_otherwise(self) -> bool | None:
        """Load a checkpoint from before the script got `unfreezes=True`."""
        if not self._may_have_been_frozen():
            return None
        learner = self._learner
        model = learner.model
        space = space_of(model, learner.config)
        saving = CheckpointWriter(learner.config, space.space_hash, on_progress=ignore, on_notice=learner.on_notice)
        snapshot = saving.newest()
        if snapshot is None:
            return False
        before = TrainerState(Store(x=space.flatten(model)[None]), LocalState(model, space))
        load_checkpoint(snapshot, before)
        space.unflatten_(model, before.store["x"][0])
        learner.space.flatten(model, out=learner.x)
        learner.state.begin(before.gossip_step, trained=before.trained)
        learner.state.steps = before.steps
        learner.init_method(before.gossip_step)
        return True

    def _may_have_been_frozen(self) -> bool:
        model = self._learner.model
        if not self._script.unfreezes or not unfreezable_parameters(model, True):
            return False
        return any(parameter.requires_grad for parameter in model.parameters())

    def _check_model(self) -> None:
        """Raise `ConfigError` if the script has trained tensors that no member mixes."""
        names = self._watch.check()
        if names and self._script.original is not None:  # rank 0 gathers only the exchanged tensors
            raise ConfigError(f"frozen parameters have changed, but no member mixes them: {named(names)}; {UNFREEZES}")
        keep_changed(self._learner, names)
