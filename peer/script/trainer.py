"""Runs a trainer whose local steps are those of a team's training script. Imports torch.

    begin(request)    load the model that the local steps of `request` start from; the script runs next
    count(loss)       count an optimizer step, and return whether the trainer needs the model now
    keep()            accept the script's steps; `do(request)` then answers as usual
    end_loop()        note that the script takes no more steps; `begin` then skips them

The trainer reads and writes the script's model in place, so the script's optimizer stays valid. Mixing changes only two
parts of the optimizer's state: master weights (`peer.script.master_weights`) and Adam's squares
(`peer.script.squares`).

With pieces, most requests need neither the script's model nor its optimizer. `begin` starts those in a second thread,
`count` returns True when the answer is ready, and `do` returns it. The thread also writes the snapshot of `Train`.
So the caller repeats `begin` after the steps of a request that `has_second_part`.
A script whose default dtype is not float32 still stops for each mix, because all threads share that setting of torch.
"""

import time
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import cast

import torch
from torch import Tensor

from aggregation.algorithms.shared_squares import SHARED
from aggregation.param_space import ParamSpace
from aggregation.store import ITERATE
from peer.advice import OTHER_MODEL
from peer.config.protocols import traits_of
from peer.errors import TrainerError
from peer.script.files import ScriptLayout, find_layout
from peer.script.local_buffers import buffer_file, local_buffers
from peer.script.loop import ScriptLoop
from peer.script.model_change import check_same_model
from peer.script.observer.freezing import Norms
from peer.script.parts.background import Background
from peer.script.parts.checkpoints import CheckpointPlan
from peer.script.parts.divergence import Divergence
from peer.script.parts.early_end import EarlyEnd
from peer.script.parts.freeze_plan import FreezePlan
from peer.script.parts.lean_checkpoints import LeanCheckpoints
from peer.script.parts.median_statistics import MedianStatistics
from peer.script.parts.open_state import OpenState
from peer.script.parts.pieces import ScriptInPieces
from peer.script.parts.random_start import StartCheck
from peer.script.parts.result_check import ResultCheck
from peer.script.parts.risks import RiskWatch
from peer.script.parts.statistics_watch import StatisticsWatch
from peer.script.parts.version_metrics import VersionMetrics
from peer.script.plan import ScriptFacts, plan_of
from peer.script.pretrained import pretrained_of
from peer.script.privacy_guard import PrivacyGuard, guard_of
from peer.script.process import ScriptProcess
from peer.script.round_length import RoundLength
from peer.script.script import Script
from peer.script.state import LoopState
from peer.script.steps import FIRST_SCORE, CopyState, ScriptSteps
from peer.script.threads import threads_to_mix
from peer.train.client.event_requests import BeginSteps, ContinueSteps
from peer.train.client.notices import UNFITTED_SCRIPT, NoticeHook
from peer.train.client.requests import (
    AnyRequest,
    AverageModels,
    CheckSnapshot,
    Mix,
    OutgoingFile,
    Train,
    TrainerOpened,
    TrainerRequest,
    TrainFrom,
)
from peer.train.client.settings import TrainConfig
from peer.train.client.version_requests import AdmitModel, EvaluateModel, MeasureVersion, WriteModel, WriteRoundStart
from peer.train.hardware.defaults import has_own_dtype, own_defaults
from peer.train.local_task import read_hashed
from peer.train.models.layout import (
    described,
    space_of,
    tied_names,
    unfreezable_parameters,
    unwrapped,
    with_huge_tensors,
    without_buffers,
)
from peer.train.models.losses import loss_buffers, saved_loss_buffers
from peer.train.models.quantizers import integers_to_load
from peer.train.models.statistics import BoundedSpace, bounds_in_module
from peer.train.oracles.base import ProgressHook, ignore
from peer.train.tensors import take_flat_values
from peer.train.trainer.kinds import STREAM, trainer_kind
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.setup import (
    LoadedData,
    Setup,
    build_attacker,
    build_method,
    load_extensions,
    tune_process,
)

ONLY_READING = (
    CheckSnapshot,
    AdmitModel,
    WriteModel,
    WriteRoundStart,
    EvaluateModel,
    MeasureVersion,
    BeginSteps,
    ContinueSteps,
)
"""The requests that leave the store unchanged."""
UNCHANGED_BY_TRAIN = ("x", ITERATE, SHARED)  # the loop replaces x, and does not write into it

NewPart = Callable[[Trainer], Part]


class ScriptTrainer:
    """Holds the `Trainer` of a script, and tells the script when to run.

    `process` has the script's optimizers. `ScriptSteps` describes `on_checkpoint`. `is_hurried()` ends a slice
    of local steps early. `Trainer` describes the other hooks.
    """

    new_length = RoundLength

    @own_defaults()
    def __init__(
        self,
        config: TrainConfig,
        script: Script,
        *,
        process: ScriptProcess | None = None,
        on_progress: ProgressHook = ignore,
        on_notice: NoticeHook = ignore,
        on_checkpoint: CopyState = lambda: ignore,
        is_hurried: Callable[[], bool] = lambda: False,
    ) -> None:
        load_extensions(config, on_notice)
        self._script = script
        space = self._space(config)
        config = plan_of(config, ScriptFacts(space.width, script.is_client)).config
        self._guard = self._new_guard(config, space, on_notice)
        setup = self._setup(config, space, on_notice)
        tune_process(space, is_ours=False)
        self._process = process = process or ScriptProcess(script.model, LoopState())
        process.note_exchanged(setup.space)
        kind = trainer_kind(config)
        self.trainer = Trainer(
            config,
            setup=setup,
            steps=partial(self._new_steps, process=process, on_checkpoint=on_checkpoint),
            new_format=kind.new_format,
            parts=[
                *kind.parts,
                MedianStatistics,
                EarlyEnd,
                Divergence,
                CheckpointPlan,
                LeanCheckpoints,
                partial(OpenState, process=process, has_later_lines=not script.is_client),
                partial(FreezePlan, process=process),
                *self._own_parts(),
            ],
            on_progress=on_progress,
            on_notice=on_notice,
        )
        self.learner = self.trainer.learner
        self._steps = self.trainer.part(ScriptSteps)
        self._loop = self._steps.loop
        self._open_state = self.trainer.part(OpenState)
        self.following = self._steps.following
        self._is_hurried = is_hurried
        self._background = Background()
        self._threads = 0 if self.learner.turns.has_pieces else threads_to_mix(config.train.threads, self.learner.x)
        self._slice_ends_at: float | None = None  # None: the script runs until the round's steps are done
        if config.script_fit == "off" and not script.is_client:
            on_notice(UNFITTED_SCRIPT, "This swarm gives scripts no shared second moments and no common start.")
        state = self.learner.state
        self._loop.is_trained = bool(state.gossip_step or state.steps)
        if FIRST_SCORE in state.store:
            self._loop.direction.first_score = float(state.store[FIRST_SCORE])

    def _space(self, config: TrainConfig) -> ParamSpace:
        model, unfreezes = self._script.model, self._script.unfreezes
        if unfreezes is None and config.layout == "written":
            unfreezes = False
        thawing = unfreezable_parameters(model, unfreezes)
        if config.privacy.epsilon:  # no noise covers a buffer, and frozen statistics cannot change
            return without_buffers(model, space_of(model, config, thawing))
        return space_of(model, config, thawing, is_script=True)

    def _new_guard(self, config: TrainConfig, space: ParamSpace, on_notice: NoticeHook) -> PrivacyGuard | None:
        return guard_of(config, self._script, space, on_notice)

    def _setup(self, config: TrainConfig, space: ParamSpace, on_notice: NoticeHook) -> Setup:
        model = self._script.model
        space = with_huge_tensors(model, config, space)
        check_same_model(config, self._script, space)
        loop = ScriptLoop(self._script, space, config.batch_size, on_notice, self._guard)
        if loop.masks and (earlier := find_layout(config.folder, space.space_hash)) is not None:
            loop.keep_masks(earlier.masks)  # the checkpoint may have fractions that the script has written
        params = config.task.params
        if params.get("start") and not params.get("flower"):  # an app loads it itself
            path, x = Path(params["start"]), space.flatten(model, out=torch.empty(space.width))
            content = read_hashed(path, params.get("start_sha256", ""))
            plain = unwrapped(model)
            integers = integers_to_load(plain, {one.shared_name for one in space.segments})
            local = loss_buffers(plain) | saved_loss_buffers(plain) | integers
            try:
                take_flat_values(x, space, content, path.name, local)
            except TrainerError as error:
                raise TrainerError(f"{error}. {OTHER_MODEL}", error.cause) from error
            loop.load(x)
        return script_setup(config, self._script, space, loop, bounds_in_module(model, space))

    def _new_steps(self, learner: Learner, process: ScriptProcess, on_checkpoint: CopyState) -> ScriptSteps:
        kind = ScriptInPieces if learner.turns.has_pieces else ScriptSteps
        length = self.new_length(learner, self._script, process.counter)
        return kind(learner, self._script, process, length, on_checkpoint)

    def _own_parts(self) -> list[NewPart]:
        statistics = partial(StatisticsWatch, process=self._process)
        metrics = partial(VersionMetrics, script=self._script)
        return [partial(StartCheck, script=self._script), statistics, RiskWatch, ResultCheck, metrics]

    @own_defaults()
    def open(self) -> TrainerOpened:
        return self.trainer.open()

    @own_defaults()
    def reconfigure(self, config: TrainConfig) -> TrainerOpened:
        self._background.discard()
        plan = plan_of(config, ScriptFacts(self.learner.space.width, self._script.is_client))
        return self.trainer.reconfigure(plan.config)

    def do[A](self, request: TrainerRequest[A]) -> A:
        if self._background.has(request):
            return cast(A, self._background.take())
        self._background.discard()
        return self._answer(request)

    def _answer[A](self, request: TrainerRequest[A]) -> A:
        try:
            with own_defaults(self._threads):
                return self._result(request)
        finally:
            self._loop.forget_taken()

    def _result[A](self, request: TrainerRequest[A]) -> A:
        if not isinstance(request, ONLY_READING):
            self.trainer.saver.before_changes(UNCHANGED_BY_TRAIN if isinstance(request, Train) else ())
        if isinstance(request, TrainFrom):  # `begin` has loaded the model
            return cast(A, self.trainer.do(Train(request.round, request.site)))
        if isinstance(request, AverageModels) and len(request.paths) == 1 and self._samples_members:
            self.trainer.start_from(request.paths[0], self.learner.state.gossip_step)  # it may be the final model
        return self.trainer.do(request)

    def write_whole(self, snapshot: bytes) -> OutgoingFile:
        return self.trainer.write_whole(snapshot)

    @own_defaults()
    def close(self) -> None:
        self._background.wait()
        self.trainer.close()

    @property
    def layout(self) -> ScriptLayout:
        model, space = self.learner.model, self.learner.space
        return ScriptLayout(
            tuple((one.shared_name, one.shape, one.kind) for one in space.segments),
            space.base,
            tied=tied_names(model),
            adapter=self._script.adapter,
            local=tuple(local_buffers(model, space)),
            losses=self.exported_buffers(),
            keeps_buffers=bool(self.learner.config.privacy.epsilon),
            frozen=described(model, space).tensors[len(space.segments) :],
            unmixed=self._loop.statistics.unmixed,
            has_local_statistics=self._loop.statistics.is_used,
            masks=tuple(self._loop.masks),
            pretrained=None if self._script.adapter else pretrained_of(model, space),
        )

    def exported_buffers(self) -> bytes:
        """Return a safetensors file with the local buffers that this site's exports get."""
        return buffer_file(self.learner.model, self.learner.space, has_all=bool(self.learner.config.privacy.epsilon))

    @property
    def only_measures(self) -> bool:
        return self._script.only_measures

    @property
    def last_score(self) -> float:
        return self._loop.last_score

    @property
    def has_loop_ended(self) -> bool:
        return self._steps.has_loop_ended

    @property
    def has_one_step(self) -> bool:
        """Whether the script has just taken the first step of this round."""
        return self._loop.num_steps == 1

    @property
    def has_new_steps(self) -> bool:
        """Whether the script has taken steps in this round, and its last lines have left the model's layers intact."""
        model, space = self.learner.model, self.learner.space
        shapes = {name: tuple(one.shape) for name, one in chain(model.named_parameters(), model.named_buffers())}
        has_steps = self._loop.num_steps > 0 or self._loop.has_local_model
        is_intact = all(shapes.get(one.name) == one.shape for one in space.segments)
        return has_steps and is_intact and (self._guard is None or self._guard.is_proven)

    def needs_model(self, request: AnyRequest) -> bool:
        """Return whether `request` may read or write the script's model. With pieces, most requests do neither."""
        if not self.learner.turns.has_pieces:
            return True
        if self._background.has(request) or self._needs_only_store(request):
            return False
        if isinstance(request, Train):
            return request.round != self.learner.state.gossip_step or self._steps.are_done
        return not isinstance(request, BeginSteps | ContinueSteps)

    def _needs_only_store(self, request: AnyRequest) -> bool:
        """Return whether `request` leaves the script alone. The end of a cycle evaluates its model, and saves it."""
        learner, state = self.learner, self.learner.state
        match request:
            case Train(round=gossip_step):
                return gossip_step == state.gossip_step and state.trained
            case Mix(round=gossip_step, next_round=next_step, has_more_hops=has_more_hops):
                is_in_cycle = next_step == gossip_step + 1 and not learner.begins_cycle_at(next_step)
                return gossip_step == state.gossip_step and state.trained and (has_more_hops or is_in_cycle)
        return isinstance(request, CheckSnapshot | WriteModel)

    @own_defaults()
    def begin(self, request: AnyRequest) -> bool:
        """Load the model that the local steps of `request` start from. Return False if it needs no steps."""
        self._slice_ends_at = None
        if self._background.has(request):
            return False
        self._background.discard()
        if self._start_in_background(request):
            return True
        match request:
            case ContinueSteps(budget_s=budget_s):
                self._slice_ends_at = time.monotonic() + budget_s
                return self._begin_slice()
            case TrainFrom(path=path, round=gossip_step, site=site):
                self.trainer.start_from(path, gossip_step)
            case Mix(next_round=next_step) if next_step == self.learner.state.gossip_step:
                return False  # already mixed, see `Trainer.mix`
            case Train(round=gossip_step, site=site) | Mix(round=gossip_step, site=site):
                pass
            case _:
                return False
        self.trainer.advance_to(gossip_step, site)
        if self._begin_round(is_sampled=isinstance(request, TrainFrom)):
            return True
        if not self.has_second_part(request):
            return False
        self.trainer.train_once(gossip_step, site)
        return self._start_in_background(request)

    def has_second_part(self, request: AnyRequest) -> bool:
        """Return whether the next round's steps may begin before the answer to `request`."""
        return self.learner.turns.has_pieces and isinstance(request, Train)

    def _start_in_background(self, request: AnyRequest) -> bool:
        """Start `request` in the second thread, if the script can train meanwhile. Return whether it does."""
        learner = self.learner
        if not (learner.turns.has_pieces and self._needs_only_store(request) and has_own_dtype()):
            return False
        if isinstance(request, Train) and not (learner.is_over(request.round + 1) or self.following.sits_out()):
            self._steps.begin_at(learner.state.store)
        if self._steps.runs_ahead:
            self._background.start(request, self._answer)
        return self._background.has(request)

    def freeze_if_due(self) -> None:
        """Call this before the script's steps of a round. It applies `statistics="frozen"`."""
        swarm = self.following.directions.position
        self.trainer.part(FreezePlan).freeze_if_due(swarm.usual_norms if swarm else ())

    @property
    def posted_norms(self) -> Norms:
        return self.trainer.part(FreezePlan).posted_norms

    def note_running(self) -> None:
        """Note that the script's loop continues now, because all its processes have the model."""
        self._steps.note_running()

    def count(self, loss: Tensor | float) -> bool:
        """Count an optimizer step, and return whether the trainer needs the model now. `on_progress` may raise."""
        steps = self._steps
        steps.count(loss)
        if self.has_one_step:
            self._open_state.after_first_step()
        if steps.are_done or self._background.has_answer:
            return True
        return self._slice_ends_at is not None and (time.monotonic() >= self._slice_ends_at or self._is_hurried())

    @own_defaults()
    def keep(self) -> None:
        """Save the script's progress, so that exchanges can use its model."""
        if (slices := self._steps.slices) is not None:
            slices.paused = self.learner.space.flatten(self.learner.model, out=slices.paused)

    @own_defaults()
    def drop(self) -> None:
        """Undo the script's steps of this round. With pieces, they are kept unless the loop has ended."""
        self._background.wait()
        if self.has_loop_ended:
            self._steps.restarted()
        self.trainer.interrupt()
        self.trainer.undo_steps()

    def note_return(self) -> None:
        """Note that the loop goes back in this process. Its next steps begin as those of a new one would."""
        self._steps.restarted()
        self.following.note_return()

    @own_defaults()
    def begin_last_step(self) -> bool:
        """Return whether the script must take one more step before a stop, and load the model for it."""
        self._background.wait()
        return self._open_state.begin_last_step()

    @own_defaults()
    def drop_last_step(self) -> None:
        self._open_state.drop_last_step()

    @own_defaults()
    def show(self, final: Tensor | None = None) -> None:
        """Load the trainer's current model into the script's model, or else an earlier `final_model`."""
        self._background.wait()
        if final is None:
            self._steps.show()
        else:
            self._loop.load(final)

    def final_model(self) -> Tensor:
        """Return a copy of the model [D] for the script's last lines."""
        return self.learner.x.clone() if self._steps.result is None else self._steps.result

    @property
    def epoch_steps(self) -> int:
        return self._steps.length.own_epoch

    def end_loop(self) -> None:
        self._background.wait()
        self._steps.has_loop_ended = True
        self._steps.length.end()
        self.following.note_end()

    def note_exit(self, *, can_evaluate: bool) -> None:
        """Note that the script has run its last lines. An error of its `evaluate` then only ends its scores."""
        self._background.wait()
        self._loop.has_exited = True
        if not can_evaluate:
            self._loop.stop_evaluating()

    def end_for_stand_in(self, request: AnyRequest | None) -> None:
        """End the loop without an answer to `request`. The next checkpoint has its steps, if they belong to a round."""
        self.end_loop()
        if isinstance(request, Train | TrainFrom) and self.has_new_steps:
            self.do(request)
        else:
            self.drop()

    def checkpoint(self) -> None:
        """Write a checkpoint now, unless that would lose local steps. Raises `StoreError`."""
        if self._steps.slices is None:
            self.close()

    @property
    def _samples_members(self) -> bool:
        """Whether each round starts from a received model, so that the trainer's own is not the swarm's."""
        return not traits_of(self.learner.config.protocol).all_members_train

    def _begin_round(self, *, is_sampled: bool) -> bool:
        state, steps = self.learner.state, self._steps
        if steps.has_loop_ended and not steps.has_unsent_steps:
            if not state.trained:
                self.trainer.saver.before_changes()
                self.trainer.part(EarlyEnd).replace_steps(is_sampled=is_sampled)
            state.begin(state.gossip_step, trained=True)
        if not state.trained and self.following.sits_out():
            state.begin(state.gossip_step, trained=True)
        if state.trained:
            return False
        self.trainer.prepare_steps()
        return steps.begin_at(state.store)

    def _begin_slice(self) -> bool:
        if self.learner.turns.has_pieces:
            return self._steps.begin_at(self.learner.state.store)
        slices = self._steps.slices
        if slices is None or slices.result is not None:
            return False
        if self._steps.has_loop_ended:
            self._loop.num_steps = 0
            return False
        if slices.paused is None:
            self._steps.begin_at(slices.store)
        else:
            self.learner.space.unflatten_(self.learner.model, slices.paused)
        return True


def script_setup(
    config: TrainConfig, script: Script, space: ParamSpace, loop: ScriptLoop, bounds: Mapping[str, float]
) -> Setup:
    """Return the setup of a script's trainer. `bounds` are those of its counters and statistics."""
    model = script.model
    return Setup(
        device=next(model.parameters()).device,
        task=None,
        method=build_method(config, config.features, config.total_rounds),
        attacker=build_attacker(config),
        model=model,
        space=space,
        load_data=lambda *_: LoadedData(loop),
        step=loop,
        judged=BoundedSpace(space, bounds),
        first_model=space.flatten(model, out=torch.empty(space.width)) if trainer_kind(config) is STREAM else None,
        may_start_at_zero=script.is_client,
    )
