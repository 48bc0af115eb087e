"""Callbacks that join a swarm from the training loops of transformers and Lightning.

Each class here is combined with the library's base class when it is needed, so this module imports neither library.

A checkpoint that `swarm_score` chooses is one round newer than the scored model. A site that returns after an outage
does not get the other sites' counter for early stopping.
"""

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from peer.errors import TrainerError
from peer.evaluation.metrics import name_of
from peer.script.joining import join_swarm
from peer.script.metrics import Evaluate
from peer.script.moving_average import averages_of, is_copy_of, is_named_average
from peer.script.observer.batches import TrainerLosses
from peer.script.observer.interpreter import running_variables
from peer.script.position.loaders import length_of
from peer.script.process import swapped
from peer.script.session import RoundsOver, ScriptSession
from peer.script.state import Stateful
from peer.train.data.splits import is_indexable
from peer.train.failures import Attempt
from peer.train.oracles.base import ignore

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn

SCORE = "swarm_score"  # the metric with `swarm.score`; the sites send their scores only if the script monitors it


class CallbackOptions(NamedTuple):
    """The arguments of both callbacks."""

    samples: int | None
    evaluate: Evaluate | None
    unfreezes: bool | None
    higher_is_better: bool | None
    average: object = None
    statistics: str = "shared"
    test: Evaluate | None = None


class Loop(NamedTuple):
    """The training loop of a library. `Script` describes the fields."""

    loader: Callable[[], Any]
    keep: Sequence[Stateful]
    is_resumed: bool
    by_epochs: bool
    batch_size: int | None
    epoch_steps: int | None
    averages: Sequence[object] = ()  # of other callbacks


class SwarmCallback:
    """The part of a callback that is the same for all libraries."""

    def __init__(self, options: CallbackOptions) -> None:
        self._options = options
        self._swarm: ScriptSession | None = None  # while the loop runs
        self._session: ScriptSession | None = None  # also after the loop
        self._shared = ExitStack()  # open while the model has the swarm's weights
        self._validated_round: int | None = None

    @classmethod
    def with_base(cls, base: type, options: CallbackOptions) -> Any:
        """Return a callback that is also an instance of the library's class `base`."""
        return type(cls.__name__, (cls, base), {})(options)

    def _join(self, model: nn.Module, loop: Loop) -> ScriptSession:
        options = self._options
        if self._swarm is None:  # a library may begin again, for example with a smaller batch
            self._swarm = self._session = join_swarm(
                model,
                _count_samples(loop.loader()) if options.samples is None else options.samples,
                options.evaluate,
                loop.keep,
                test=options.test,
                by_epochs=loop.by_epochs,
                unfreezes=options.unfreezes,
                batch_size=loop.batch_size,
                epoch_steps=loop.epoch_steps,
                higher_is_better=options.higher_is_better,
                is_resumed=loop.is_resumed,
                average=loop.averages if options.average is None else options.average,
                statistics=options.statistics,
            )
        return self._swarm

    def _show_shared(self) -> None:
        """Give the model the swarm's weights until `_show_local`, because the library validates or saves it next."""
        if self._swarm is not None and self._swarm.is_fitted:
            self._shared.enter_context(self._swarm.shared())

    def _show_local(self) -> None:
        self._shared.close()

    def _repeats_validation(self) -> bool:
        """Note a validation. Return whether the last one has seen the same weights, so that it cannot improve."""
        if self._swarm is None or not self._swarm.is_fitted:
            return False
        before, self._validated_round = self._validated_round, self._swarm.num_mixes
        return before == self._validated_round

    def _step(self, loss: Tensor | float) -> bool:
        """Count a step, and return whether the loop may continue."""
        self._show_local()
        if self._swarm is not None:
            try:
                self._swarm.step(loss)
            except RoundsOver:
                self._swarm = None
        return self._swarm is not None

    def _finish(self) -> None:
        self._show_local()
        swarm, self._swarm = self._swarm, None
        if swarm is not None:
            swarm.finish()


def _epoch_steps(num_batches: float, accumulated: int) -> int | None:
    return math.ceil(num_batches / accumulated) if 0 < num_batches < math.inf else None


def _count_samples(loader: Any) -> int:
    with Attempt():
        return len(loader.dataset)
    raise TrainerError("the training data have no length: give the callback their number, `samples=...`")


class _ScheduleAndBest:
    """Saves a Trainer's best checkpoint so far, inside the state of its schedule. Older releases saved only that."""

    KEY = "murmuration.best"

    def __init__(self, schedule: Stateful, state: Any) -> None:
        self.scheduler, self._state = schedule, state

    def state_dict(self) -> Any:
        state = self._state
        best = state.best_model_checkpoint, state.best_metric, getattr(state, "best_global_step", None)
        return {**self.scheduler.state_dict(), self.KEY: best}

    def load_state_dict(self, saved: Any) -> None:
        folder, metric, step = saved.pop(self.KEY, (None, None, None))
        self.scheduler.load_state_dict(saved)
        if folder is not None and Path(folder).is_dir():  # a better one may have replaced it
            state = self._state
            state.best_model_checkpoint, state.best_metric, state.best_global_step = folder, metric, step


class TransformersSwarm(SwarmCallback):
    """The hooks of `transformers.TrainerCallback`. They do not get the loss, so a hook on the model reads it."""

    _loads_best = False  # the Trainer ends with its best checkpoint, and that has a model of the swarm

    def on_train_begin(self, args: Any, state: Any, _control: Any, *, model: "nn.Module", **more: Any) -> None:
        if self._swarm is None:
            self._losses = TrainerLosses(model)
        loader, is_resumed = more["train_dataloader"], state.global_step > 0
        accumulated, schedule = args.gradient_accumulation_steps, more["lr_scheduler"]
        loop = Loop(
            lambda: loader,
            [more["optimizer"], _ScheduleAndBest(schedule, state) if args.load_best_model_at_end else schedule],
            is_resumed,
            by_epochs=args.max_steps <= 0,
            batch_size=args.train_batch_size * accumulated * args.world_size,
            epoch_steps=_epoch_steps(length_of(loader), accumulated),
        )
        swarm = self._join(model, loop)
        self._loads_best = args.load_best_model_at_end and swarm.is_fitted
        # The Trainer stops when this reaches `max_steps`, also with epochs.
        steps = swarm.skip_missed(resumed_steps=state.global_step, turns=state.max_steps)
        _move_trainer(state, steps)

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self._show_local()

    def on_substep_end(self, *_: Any, **__: Any) -> None:
        self._losses.copy_outputs()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not self._step(self._losses.take(args)):
            control.should_training_stop = True
        if control.should_training_stop:
            self._finish()  # now, so that the Trainer's last evaluation and checkpoint get the final model
        self._prepare_validation(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._prepare_validation(args, state, control)
        if self._loads_best:
            self._show_shared()  # the Trainer may load its checkpoint next, which must not count as local steps

    def _prepare_validation(self, args: Any, state: Any, control: Any) -> None:
        if control.should_evaluate and self._repeats_validation() and args.metric_for_best_model:
            control.should_evaluate = False  # early stopping would count it as a failure to improve
        if control.should_evaluate and self._session is not None and _monitors_score(args):
            if self._session.take_arrival():
                state.best_metric = None  # so this score is the best one, and early stopping begins again
            control.should_evaluate = self._session.may_rank(partial(_is_best, args, state))
        if control.should_evaluate or control.should_save:
            self._show_shared()

    def on_log(self, args: Any, state: Any, _control: Any, *, logs: dict[str, float], **_: Any) -> None:
        """Add the score to the metrics of an evaluation, before any callback judges them."""
        if _monitors_score(args) and self._session is not None and any(name.startswith("eval_") for name in logs):
            logs[f"eval_{SCORE}"] = state.log_history[-1][f"eval_{SCORE}"] = self._session.score

    def on_evaluate(self, args: Any, state: Any, control: Any, *, metrics: Mapping[str, float], **_: Any) -> None:
        """Save each best model, because the round may have no further evaluation."""
        if self._loads_best:
            score = metrics.get("eval_" + args.metric_for_best_model.removeprefix("eval_"))
            if score is not None and _is_best(args, state, score):
                control.should_save = True

    def on_train_end(self, _args: Any, state: Any, _control: Any, *, model: "nn.Module", **_: Any) -> None:
        has_loaded_best = self._loads_best and state.best_model_checkpoint is not None
        with swapped(model, ignore) if has_loaded_best else nullcontext():
            self._finish()
        self._loads_best = False
        self._losses.close()


def _move_trainer(state: Any, steps: int) -> None:
    """Let the Trainer of `state` continue after `steps`. Callbacks do not get it, so the stack is searched."""
    from transformers import Trainer, TrainerCallback

    has_jumped, state.global_step = steps != state.global_step, steps
    found = (one for _, one in running_variables() if issubclass(type(one), Trainer))
    trainer = next((one for one in found if getattr(one, "state", None) is state), None)
    if trainer is None:
        return
    handler = trainer.callback_handler
    handler.callbacks = [one for one in handler.callbacks if not isinstance(one, _EpochsBySteps)]
    if has_jumped:
        # Its mean losses and speeds count from these steps. No public hook reaches the loss that `train` returns.
        vars(trainer).update(_globalstep_last_logged=steps, _initial_global_step=steps)
        epochs = type(_EpochsBySteps.__name__, (_EpochsBySteps, TrainerCallback), {})
        handler.callbacks.insert(0, epochs(trainer.args, state, handler.train_dataloader))


class _EpochsBySteps:
    """Derives a Trainer's epoch and data order from `global_step`, because its own count of epochs cannot be moved.

    It is the first callback, so that all others see the right epoch.
    """

    def __init__(self, args: Any, state: Any, loader: Any) -> None:
        self._state, self._loader = state, loader
        self._accumulated: int = args.gradient_accumulation_steps
        self._num_batches = length_of(loader)
        self._epoch_steps: int = _epoch_steps(self._num_batches, self._accumulated) or state.max_steps
        if self._num_batches and hasattr(loader, "set_epoch"):
            loader.set_epoch = partial(self._set_order, loader.set_epoch)
        self._set_epoch()

    def _set_order(self, set_epoch: Callable[[int], None], _counted: int) -> None:
        epoch = self._state.global_step // self._epoch_steps
        set_epoch(epoch)
        with suppress(AttributeError):  # accelerate leaves out a batch sampler that it has split among processes
            self._loader.batch_sampler.batch_sampler.set_epoch(epoch)

    def _set_epoch(self) -> None:
        epochs, steps = divmod(self._state.global_step, self._epoch_steps)
        num_batches = self._num_batches or self._epoch_steps * self._accumulated  # as the Trainer counts a stream
        self._state.epoch = epochs + steps * self._accumulated / num_batches

    def on_epoch_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        """Skip to the batches that the rest of this epoch needs. A stream may have fewer than it claims."""
        if self._num_batches and is_indexable(self._loader.dataset) and not args.ignore_data_skip:
            steps_left = self._epoch_steps - state.global_step % self._epoch_steps
            self._loader.skip_batches = max(0, self._num_batches - steps_left * self._accumulated)

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        self._set_epoch()
        control.should_epoch_stop |= state.global_step % self._epoch_steps == 0


def _monitors_score(args: Any) -> bool:
    return bool((args.metric_for_best_model or "").removeprefix("eval_") == SCORE)


def _is_best(args: Any, state: Any, score: float) -> bool:
    sign = 1 if args.greater_is_better else -1
    return state.best_metric is None or sign * score > sign * state.best_metric


class _CheckpointGuard:
    """Keeps a score that lacks a site from choosing the best checkpoint of Lightning's `ModelCheckpoint`."""

    def __init__(self) -> None:
        self.score_lacks_site = False  # the last one that was logged
        self._changes = ExitStack()
        self._unranked: list[Any] = []  # the callbacks that may save in spite of that

    def begin(self, trainer: Any) -> None:
        self.end()
        for saving in trainer.checkpoint_callbacks if self.score_lacks_site else ():
            if getattr(saving, "monitor", None) != SCORE:
                continue
            if saving.best_model_score is not None and math.isfinite(saving.best_model_score):
                self._changes.enter_context(_with_attributes(saving, save_top_k=0))
            else:  # the script needs a checkpoint, also if the outage never ends
                self._unranked.append(saving)

    def correct(self, checkpoint: dict[str, Any]) -> None:
        """Correct the scores in a new checkpoint too, because a script may resume from it."""
        for saving in self._unranked:
            checkpoint["callbacks"][saving.state_key] = _with_worst_scores(saving)

    def end(self) -> None:
        self._changes.close()
        for saving in self._unranked:
            saving.load_state_dict(_with_worst_scores(saving))
        self._unranked.clear()


def _with_worst_scores(saving: Any) -> dict[str, Any]:
    """Return the state of a `ModelCheckpoint`, with scores that any later one beats. Lightning does so for NaN."""
    state: dict[str, Any] = saving.state_dict()
    if saving.best_model_score is None:
        return state
    worst = _worst(saving.best_model_score, saving.mode)
    scores = dict.fromkeys(saving.best_k_models, worst)
    return state | {"best_model_score": worst, "kth_value": worst, "best_k_models": scores}


class _EvaluateOnDevice(partial[Any]):
    """Gives `evaluate` the model on its training device also after `fit`, whose end moves it to the CPU.

    It is a `partial`, so that the name of its function still shows whether a higher score is better.
    """

    def __init__(self, evaluate: Evaluate) -> None:
        self.__name__ = name_of(evaluate)
        self.device: torch.device | None = None  # from the end of `fit` on

    def __call__(self, model: Any) -> Any:
        if self.device is None:
            return super().__call__(model)
        before = next(model.parameters()).device
        try:
            return super().__call__(model.to(self.device))
        finally:
            model.to(before)


class LightningSwarm(SwarmCallback):
    """The hooks of `lightning.Callback`."""

    _averages: Sequence[object] = ()
    _steps_before: int | None = None  # at the start of this batch

    def __init__(self, options: CallbackOptions) -> None:
        evaluate, test = (None if one is None else _EvaluateOnDevice(one) for one in (options.evaluate, options.test))
        super().__init__(options._replace(evaluate=evaluate, test=test))
        self._functions = [one for one in (evaluate, test) if one is not None]
        self._checkpoints = _CheckpointGuard()

    def on_fit_start(self, trainer: Any, module: "nn.Module") -> None:
        trainer.fit_loop.setup_data()
        schedules = [config.scheduler for config in trainer.lr_scheduler_configs]
        accumulated = trainer.accumulate_grad_batches
        batch_size = getattr(trainer.train_dataloader, "batch_size", None)
        loop = Loop(
            lambda: trainer.train_dataloader,
            [*trainer.optimizers, *schedules, trainer.fit_loop],
            is_resumed=trainer.ckpt_path is not None,
            by_epochs=trainer.max_steps == -1 and trainer.max_epochs != -1,
            batch_size=batch_size and batch_size * accumulated * trainer.world_size,
            epoch_steps=_epoch_steps(trainer.num_training_batches, accumulated),
            averages=self._new_averages(trainer, module),
        )
        swarm = self._join(module, loop)
        if loop.is_resumed:  # Lightning loads its checkpoint later
            return
        saved_steps = swarm.saved_steps
        if saved_steps and trainer.fit_loop.epoch_loop.batch_progress.is_last_batch:
            # Lightning would begin the next epoch without its hooks and counters, and repeat it after another restart.
            _begin_epoch(trainer, trainer.current_epoch + 1, saved_steps)
        if loop.epoch_steps or not loop.by_epochs:
            turns = (trainer.max_epochs or 0) if loop.by_epochs else trainer.max_steps
            steps = swarm.skip_missed(loop.epoch_steps if loop.by_epochs else None, turns=turns)
            if steps > saved_steps:
                _move_fit_loop(trainer, steps, loop.epoch_steps)

    def _new_averages(self, trainer: Any, module: nn.Module) -> list[object]:
        """Return the moving averages that other callbacks have made since the last call.

        Only a name tells them from other copies, such as a frozen teacher. If there is one, this callback moves to the
        front, so that the others get the swarm's model at each hook.
        """
        others = [one for one in trainer.callbacks if one is not self]
        held = [(f"{type(one).__name__}.{name}", value) for one in others for name, value in vars(one).items()]
        named = [value for name, value in held if is_named_average(name, value) and is_copy_of(value, module)]
        found = [one for one in named if not any(one is known for known in self._averages)]
        self._averages = [*self._averages, *found]
        if found:
            trainer.callbacks = [self, *others]
        return found

    def on_train_epoch_start(self, trainer: Any, *_: Any) -> None:
        ends = (getattr(one, "swa_end", math.inf) for one in trainer.callbacks)
        if trainer.current_epoch > min(ends):  # StochasticWeightAveraging adds an epoch that only renews statistics
            self._finish()

    def on_validation_start(self, trainer: Any, *_: Any) -> None:
        if not trainer.sanity_checking and self._repeats_validation():
            for stopping in trainer.early_stopping_callbacks:
                stopping.wait_count -= 1  # it will count this validation as a failure to improve
        self._show_shared()

    def on_validation_epoch_end(self, trainer: Any, module: Any) -> None:
        if not trainer.sanity_checking:
            self._log_score(trainer, module)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        self._show_shared()
        self._log_score(trainer, module)

    def _log_score(self, trainer: Any, module: Any) -> None:
        monitored = [getattr(one, "monitor", None) for one in (*trainer.callbacks, *trainer.lr_scheduler_configs)]
        if SCORE in monitored and self._session is not None:
            module.log(SCORE, self._session.score, sync_dist=True, reduce_fx="max")  # a mean of ranks would round it
            if self._session.take_arrival():
                _forget_scores(trainer)
            self._ignore_outage(trainer, self._session)

    def _ignore_outage(self, trainer: Any, session: ScriptSession) -> None:
        """Keep a score that may not rank from the callbacks that monitor it, until the next batch."""
        for stopping in trainer.early_stopping_callbacks:
            if stopping.monitor == SCORE and not session.may_rank(partial(_improves, stopping)):
                never = math.inf if stopping.mode == "max" else -math.inf  # no score improves by so much
                patient = _with_attributes(stopping, min_delta=never, wait_count=-2, stopping_threshold=None)
                self._shared.enter_context(patient)
        self._checkpoints.score_lacks_site = not session.may_rank(lambda _: True)
        self._checkpoints.begin(trainer)

    def _show_local(self) -> None:
        self._checkpoints.end()
        super()._show_local()

    def on_save_checkpoint(self, _trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        self._show_shared()  # the checkpoint has the model's own tensors, which change in place
        self._checkpoints.correct(checkpoint)

    def on_train_batch_start(self, trainer: Any, module: "nn.Module", *_: Any) -> None:
        self._show_local()
        if self._steps_before is None and self._swarm is not None and self._options.average is None:
            self._swarm.follow_averages(averages_of(self._new_averages(trainer, module), module))
        self._steps_before = trainer.global_step

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        if trainer.global_step != self._steps_before:  # otherwise gradients are still being accumulated
            self._count_step(trainer, module, outputs)
        self._checkpoints.begin(trainer)  # checkpoints by steps or by time use the last logged score

    def _count_step(self, trainer: Any, module: Any, outputs: Any) -> None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        scale = trainer.accumulate_grad_batches if module.automatic_optimization else 1  # Lightning has divided by it
        if not self._step(math.nan if loss is None else loss * scale):
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = 0  # or Lightning would continue

    def on_train_end(self, *_: Any) -> None:
        self._finish()

    def on_fit_end(self, trainer: Any, *_: Any) -> None:
        for function in self._functions:
            function.device = trainer.strategy.root_device
        self._finish()  # Lightning skips `on_train_end` if a resumed loop has no steps left


def _forget_scores(trainer: Any) -> None:
    """Let this score be the best one for all of Lightning's callbacks that monitor it."""
    for saving in trainer.checkpoint_callbacks:
        if getattr(saving, "monitor", None) == SCORE:
            saving.load_state_dict(_with_worst_scores(saving))
    for stopping in trainer.early_stopping_callbacks:
        if stopping.monitor == SCORE:
            stopping.best_score, stopping.wait_count = _worst(stopping.best_score, stopping.mode), 0


def _worst(like: Tensor, mode: str) -> Tensor:
    return like.new_tensor(-math.inf if mode == "max" else math.inf)


def _improves(stopping: Any, score: float) -> bool:
    return bool(score > stopping.best_score if stopping.mode == "max" else score < stopping.best_score)


@contextmanager
def _with_attributes(owner: object, **values: object) -> Iterator[None]:
    before = {name: getattr(owner, name) for name in values}
    vars(owner).update(values)
    try:
        yield
    finally:
        vars(owner).update(before)


def _move_fit_loop(trainer: Any, steps: int, epoch_steps: int | None) -> None:
    """Let Lightning begin a new epoch after `steps`. Its `global_step` counts those of each optimizer."""
    epoch = trainer.fit_loop.epoch_loop
    _set_counter(epoch.automatic_optimization.optim_progress.optimizer.step.total, steps)
    _set_counter(epoch.manual_optimization.optim_step_progress.total, steps * len(trainer.optimizers))
    _begin_epoch(trainer, steps // epoch_steps if epoch_steps else trainer.current_epoch, steps)


def _begin_epoch(trainer: Any, epoch: int, steps: int) -> None:
    fit = trainer.fit_loop
    fit.epoch_loop.on_load_checkpoint({"_batches_that_stepped": steps})  # the step of its loggers
    _set_counter(fit.epoch_progress.total, epoch)
    _set_counter(fit.epoch_progress.current, epoch)
    fit.epoch_loop.batch_progress.reset_on_run()
    fit.restarting = False


def _set_counter(counter: Any, number: int) -> None:
    counter.load_state_dict(dict.fromkeys(counter.state_dict(), number))


def lightning_base() -> type:
    """Return the class `Callback` of the script's Lightning package. Lightning rejects that of its other package."""
    for name in ("lightning.pytorch", "pytorch_lightning"):
        if name in sys.modules:
            base: type = sys.modules[name].Callback
            return base
    raise TrainerError("murmuration.lightning_callback: import lightning or pytorch_lightning first")
