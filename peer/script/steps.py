"""A training script as the source of a trainer's local steps. Imports torch.

The trainer cannot call the script, so the script has done its steps before the trainer asks for them.
"""

import math
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import cast

import msgspec
import torch
from torch import Tensor, nn

from aggregation.steps.sam import SAM
from aggregation.store import ITERATE, Store
from peer.core.messages import Plateau
from peer.errors import ConfigError, TrainerError, UnsafeScriptError
from peer.script.following import Following
from peer.script.growth import WeightGrowth
from peer.script.loop import ScriptLoop
from peer.script.plan import ScriptFacts, ScriptPlan, plan_of
from peer.script.process import RankCommand, ScriptProcess
from peer.script.reach import ScriptReach
from peer.script.round_length import RoundLength
from peer.script.script import Script
from peer.script.sharpness import Ball
from peer.script.squares import ScriptSquares
from peer.script.trained import TrainedWatch
from peer.status.site_figures import MISSING_IDEAS
from peer.train.client.notices import REPEATED_SCORE, Topic
from peer.train.client.requests import Handlers, SavedCheckpoint, SnapshotWritten, TrainerAck, TrainerOpened
from peer.train.client.settings import TrainConfig
from peer.train.client.version_requests import SetResult
from peer.train.models.layout import local_part, space_of, unfreezable_parameters, with_huge_tensors
from peer.train.models.local_state import LocalState
from peer.train.models.watch import named
from peer.train.oracles.base import ignore
from peer.train.tensors import norm
from peer.train.trainer.checkpoint import CheckpointWriter, TrainerState, heartbeats, load_checkpoint
from peer.train.trainer.learner import Learner
from peer.train.trainer.local_steps import keep_changed, watch_on
from peer.train.trainer.part import LocalSteps, MixInput, StepsDone
from peer.train.trainer.saving import is_large_script
from peer.train.trainer.snapshots import check_file, merged_model

FIRST_SCORE = "script.first_score"  # store key: the score of the untrained model, float64 [1]
UNFREEZES = "pass unfreezes=True to murmuration.join or its callback, at all sites"

CopyState = Callable[[], Callable[[], None]]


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

    `on_checkpoint()` copies the script's state at each checkpoint, and returns the function that writes the copy.
    """

    has_own_optimizer = True

    def __init__(
        self, learner: Learner, script: Script, process: ScriptProcess, length: RoundLength, on_checkpoint: CopyState
    ) -> None:
        self.loop = cast(ScriptLoop, learner.oracle)
        self.length = length
        self._trained = TrainedWatch(process, learner.on_notice)
        self.following = Following(learner, process, length, self._trained)
        self.squares = ScriptSquares(learner, process)
        self.growth = WeightGrowth(learner)
        self.optimizers = process.optimizers.facts()  # after the newest round with steps
        self.has_loop_ended = False
        self.has_saved_open_state = False
        self.result: Tensor | None = None  # the model [D] for the script's last lines, if that is not the trainer's
        self._running_since = time.monotonic()  # the script's loop, without its stops in this round
        self._loop_s = 0.0  # the time of its steps in this round
        self._reach = ScriptReach(script.samples)
        self._learner = learner
        self._script = script
        self._process = process
        self._on_checkpoint = on_checkpoint
        self._is_checked = False  # the script has all that the method needs, or a notice names the rest
        self._slices: ScriptSlices | None = None
        self._watch = watch_on(learner, script.trained, UNFREEZES)

    @property
    def slices(self) -> ScriptSlices | None:
        """The steps that an asynchronous protocol has begun and not finished."""
        return None if self._slices is None or self._slices.has_ended else self._slices

    @property
    def are_done(self) -> bool:
        return self.has_loop_ended or self.loop.num_steps >= self.length.steps_of_turn

    @property
    def has_unsent_steps(self) -> bool:
        """Whether this round has steps to send, although the loop may have ended in an earlier one."""
        return False

    @property
    def runs_ahead(self) -> bool:
        """Whether the script has steps to take, which do not wait for the current exchange."""
        return False

    @property
    def _has_ended(self) -> bool:
        return self.has_loop_ended

    @property
    def _plan(self) -> ScriptPlan:
        facts = ScriptFacts(
            self._learner.space.width,
            self._script.is_client,
            self.optimizers,
            shares_squares=self.squares.are_shared,
            knows_batch=self.length.batch_size is not None,
            has_ended=self._has_ended,
            site=self._learner.site,
        )
        return plan_of(self._learner.config, facts)

    def begin_at(self, store: Store) -> bool:
        """Give the script the model and the squares with which its next steps start. Return whether it has any."""
        self.loop.load(store.get(ITERATE, store["x"])[0])
        self.squares.take_saved_copy(self._learner.state.store)
        self._begin_steps()
        self._process.broadcast(RankCommand.BEGIN_STEPS)
        return True

    def _begin_steps(self) -> None:
        self.loop.begin_round_of_script()
        self.length.begin()
        is_ahead = self._learner.turns.has_pieces and self._learner.state.trained
        self.following.begin(self._learner.round + is_ahead)
        self._process.share_score()
        second, ball = self._process.second_gradient, _ball_of(self._learner.config)
        if ball != (second and second.ball):
            self._process.sharpen(ball)
        self.note_running()

    def note_running(self) -> None:
        """Note that the script's loop continues now."""
        self._running_since = time.monotonic() - self.duration(0.0)

    def show(self) -> None:
        """Load the swarm's newest model into the script's."""
        self.loop.load(self._learner.x if self.result is None else self.result)

    def count(self, loss: Tensor | float) -> None:
        """Count an optimizer step. `on_progress` may raise."""
        loop, second = self.loop, self._process.second_gradient
        if loop.guard is not None:
            loop.guard.note_step()
        loop.num_steps += 1
        self._loop_s = time.monotonic() - self._running_since
        # Sum on the loss's device, because reading the value would synchronise a GPU in every step.
        loop.sum_of_losses = loop.sum_of_losses + (loss.detach() if isinstance(loss, Tensor) else loss)
        self.length.count(passes=2 if second is not None and second.was_used else 1)
        self.growth.note_step(loss)
        self._trained.note_step(loop.num_steps)
        self.following.note_step(is_first=loop.num_steps == 1)
        self._learner.on_step("training", loop.num_steps, self.length.steps_of_turn)

    def handlers(self) -> Handlers:
        return {SetResult: self._set_result}

    def opened(self, opened: TrainerOpened) -> TrainerOpened:
        self.squares.follow(self._plan)
        plan = self._follow_plan()
        opened = msgspec.structs.replace(opened, has_heartbeats=self.length.has_batches)
        return msgspec.structs.replace(opened, features=plan.features, vetoes_momentum=plan.vetoes_momentum)

    def written(self, snapshot: SnapshotWritten) -> SnapshotWritten:
        plan = self._follow_plan()
        snapshot = msgspec.structs.replace(snapshot, plateaus=self._plateaus())
        return msgspec.structs.replace(snapshot, features=plan.features, vetoes_momentum=plan.vetoes_momentum)

    def before_mix(self, mix: MixInput) -> MixInput:
        self._follow_plan()
        self.squares.before_mix(has_steps_left=not (self.has_loop_ended or self.loop.has_exited))
        return mix

    def after_mix(self, mix: MixInput, *, has_mixed: bool) -> None:  # noqa: ARG002  held squares need no models
        self.squares.after_mix()

    def duration(self, run_s: float) -> float:  # noqa: ARG002  the script has run before
        return self._loop_s if self.loop.num_steps else 0.0

    def reach(self, mix: MixInput) -> list[float]:
        return self._reach.of(mix.slots, self._learner.site, self.length.steps, self.optimizers.rate)

    def in_slices(self, gossip_step: int, store: Store) -> ScriptSlices:
        self._slices = ScriptSlices(self, gossip_step, store)
        return self._slices

    def run(self, gossip_step: int, store: Store) -> StepsDone:
        learner, num_steps = self._learner, self.loop.num_steps
        if self.slices is None:
            self.loop.stretch = self.length.stretch
        cap = self.growth.cap_for(self.loop.mean_loss)
        self.loop.vectors.pin_iterate(store)
        store["x"] = store.get(ITERATE, store["x"])  # the loop replaces it, and never writes into it
        with learner.seeded("training", round=gossip_step // learner.config.gossip_steps):
            loss = learner.method.train(store, self.loop, torch.tensor([num_steps]), learner.ctx(gossip_step))
        if num_steps:
            self._note_round(store, float(loss[0]))
        if not self.loop.has_exited:  # the script's last lines may do anything
            self._check_model()
            x_norm = learner.norm if self.slices is None else norm(store.get(ITERATE, store["x"])[0])
            if math.isfinite(x_norm):  # otherwise the steps are undone, but not the squares
                self.squares.read(store, num_steps, learner.space, self._plan)
                if num_steps:
                    self.growth.note_round(store, float(loss[0]), is_over_cap=x_norm > cap)
            else:
                self._recover()
        if not self.has_loop_ended:
            self._process.broadcast(RankCommand.ACCEPT_STEPS)
        learner.on_step("training", num_steps, num_steps)
        return StepsDone(float(loss[0]), num_steps)

    def saving(
        self, writer: CheckpointWriter, saved: SavedCheckpoint | None, *, is_new: bool
    ) -> SavedCheckpoint | None:
        if not is_new:
            return saved or (writer.status() if self.has_loop_ended else None)
        if is_large_script(self._learner) and not self.has_loop_ended:
            writer.then(self.copy_state())  # the script's files must not be ahead of the model
            return saved
        if self._script.has_parts or self.has_loop_ended:
            saved = writer.settled() or saved
        if saved is None or not saved.error:
            self.closed()
        return saved

    def copy_state(self) -> Callable[[], None]:
        """Copy the script's state, and return the function that writes the copy."""
        self.has_saved_open_state = self._process.state.is_open
        return self._on_checkpoint()

    def closed(self) -> None:
        write = self.copy_state()
        with heartbeats(self._learner.heartbeat, "saving"):
            write()

    def resume_otherwise(self) -> bool | None:
        """Load a checkpoint from before the script got `unfreezes=True`."""
        if not self._may_have_been_frozen():
            return None
        learner = self._learner
        model = learner.model
        space = with_huge_tensors(model, learner.config, space_of(model, learner.config, is_script=True))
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

    def _plateaus(self) -> tuple[Plateau, ...]:
        plateaus = self._process.state.plateaus
        was_named = plateaus.has_repeated_score
        states = plateaus.states(in_epochs=self.length.follows_rows)
        if plateaus.has_repeated_score and not was_named:
            says = "ReduceLROnPlateau gets one round's score twice, and counts that as no progress."
            self._learner.on_notice(REPEATED_SCORE, says)
        return states

    def _recover(self) -> None:
        """Remove NaN from the script's state. Raises `TrainerError` if only the checkpoint can do that."""
        if self.has_loop_ended:
            return
        self._process.broadcast(RankCommand.RECOVER)
        state = self._process.state
        followed = [average.copy for average in state.averages]
        modules = [one for one in state.parts if isinstance(one, nn.Module) and one not in followed]
        mixed = {parameter for _, parameter in self._process.named_parameters()}
        if any(local_part(one).isnan().any() for module in modules for one in set(module.parameters()) - mixed):
            raise TrainerError("a module in `keep` has NaN, so the script resumes from its checkpoint")

    def _follow_plan(self) -> ScriptPlan:
        """Give the method the features of the present plan, and log each unexpected loss of one once."""
        learner, plan = self._learner, self._plan
        for warning in plan.features.warnings():
            if warning not in (*learner.method.features.warnings(), *learner.config.features.warnings()):
                learner.on_notice("script_turns_off", warning)
        learner.method = replace(learner.method, features=plan.features)
        return plan

    def _set_result(self, path: Path) -> TrainerAck:
        if not check_file(path, self._learner.judged)[0]:
            self.result = merged_model([path], self._learner.space.width)
        return TrainerAck()

    def _note_round(self, store: Store, loss: float) -> None:
        direction = self.loop.direction
        self.optimizers = self._process.optimizers.facts()
        self._trained.note_round()
        self.loop.is_trained = True
        self.loop.statistics.note_trained()
        direction.note_loss(loss)
        if direction.first_score is not None:
            store[FIRST_SCORE] = torch.tensor([direction.first_score], dtype=torch.float64)
        if not self._is_checked:
            self._is_checked = True
            self.loop.missing_idea = self._missing_idea()
            if self.loop.missing_idea:
                lacks, do = MISSING_IDEAS[self.loop.missing_idea]
                self._learner.on_notice(Topic("method", do), f"The script {lacks}.")

    def _missing_idea(self) -> str:
        """Return the part of the method that the script prevents, as a key of `MISSING_IDEAS`, or ""."""
        second = self._process.second_gradient
        if second is not None and not second.was_used:
            return "sam"
        return "momentum" if self._learner.config.mixer.name == "nna" and not self.optimizers.have_momentum else ""

    def _may_have_been_frozen(self) -> bool:
        model = self._learner.model
        if not self._script.unfreezes or not unfreezable_parameters(model, True):
            return False
        return any(parameter.requires_grad for parameter in model.parameters())

    def _check_model(self) -> None:
        """Raise `ConfigError` if the script has trained tensors that no member mixes."""
        names = self._watch.check()
        if names and self.loop.guard is not None:
            raise UnsafeScriptError(f"frozen parameters have changed without noise: {named(names)}; keep them constant")
        if names and self._script.original is not None:  # rank 0 gathers only the exchanged tensors
            raise ConfigError(f"frozen parameters have changed, but no member mixes them: {named(names)}; {UNFREEZES}")
        keep_changed(self._learner, names)


def _ball_of(config: TrainConfig) -> Ball | None:
    if config.step.name != "sam":
        return None
    sam = msgspec.convert(config.step.params, SAM.Config)
    return Ball(sam.rho, sam.adaptive)
