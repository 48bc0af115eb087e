"""Callbacks that join a swarm from the training loops of transformers and Lightning.

Each class here is combined with the library's base class when it is needed, so this module imports neither library.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from peer.errors import TrainerError
from peer.train.script.process import Stateful
from peer.train.script.script import Evaluate
from peer.train.script.session import RoundsOver, ScriptSession, join_swarm

if TYPE_CHECKING:
    from torch import Tensor, nn


class SwarmCallback:
    """The part of a callback that is the same for all libraries."""

    def __init__(self, samples: int | None, evaluate: Evaluate | None, unfreezes: bool | None) -> None:
        self._samples, self._evaluate, self._unfreezes = samples, evaluate, unfreezes
        self._swarm: ScriptSession | None = None  # while the loop runs

    @classmethod
    def with_base(cls, base: type, samples: int | None, evaluate: Evaluate | None, unfreezes: bool | None) -> Any:
        """Return a callback that is also an instance of the library's class `base`."""
        return type(cls.__name__, (cls, base), {})(samples, evaluate, unfreezes)

    def _join(
        self,
        model: nn.Module,
        loader: Callable[[], Any],
        keep: Sequence[Stateful],
        *,
        is_resumed: bool,
        by_epochs: bool,
    ) -> int:
        """Join the swarm, and return the number of steps so far. If `is_resumed`, the script has loaded its state."""
        if self._swarm is None:  # a library may begin again, for example with a smaller batch
            samples = _count_samples(loader()) if self._samples is None else self._samples
            parts = [_Saved(part, is_resumed) for part in keep]
            self._swarm = join_swarm(
                model, samples, self._evaluate, parts, by_epochs=by_epochs, unfreezes=self._unfreezes
            )
        return self._swarm.steps

    def _step(self, loss: Tensor | float) -> bool:
        """Count a step, and return whether the loop may continue."""
        if self._swarm is not None:
            try:
                self._swarm.step(loss)
            except RoundsOver:
                self._swarm = None
        return self._swarm is not None

    def _finish(self) -> None:
        swarm, self._swarm = self._swarm, None
        if swarm is not None:
            swarm.finish()


class _Saved:
    """Saves the state of `part`. It loads nothing if the script `is_resumed` from a checkpoint of its library."""

    def __init__(self, part: Stateful, is_resumed: bool) -> None:
        self._part, self._is_resumed = part, is_resumed

    def state_dict(self) -> Any:
        return self._part.state_dict()

    def load_state_dict(self, state: Any) -> None:
        if not self._is_resumed:
            self._part.load_state_dict(state)


def _count_samples(loader: Any) -> int:
    try:
        return len(loader.dataset)
    except (AttributeError, TypeError):
        raise TrainerError("the training data have no length: give the callback their number, `samples=...`") from None


class TransformersSwarm(SwarmCallback):
    """The hooks of `transformers.TrainerCallback`. They do not get the loss, so a hook on the model reads it."""

    def on_train_begin(self, args: Any, state: Any, _control: Any, *, model: nn.Module, **more: Any) -> None:
        if self._swarm is None:
            self._losses: list[Tensor] = []
            # A lambda, because a deep copy of the model would also copy the object of a bound method.
            self._hook = model.register_forward_hook(lambda *call: self._note_loss(*call), with_kwargs=True)
        self._args = args
        keep, is_resumed = [more["optimizer"], more["lr_scheduler"]], state.global_step > 0
        steps = self._join(
            model, lambda: more["train_dataloader"], keep, is_resumed=is_resumed, by_epochs=args.max_steps <= 0
        )
        if not is_resumed:
            state.global_step = steps  # the Trainer stops when this reaches `max_steps`, also with epochs

    def on_step_end(self, _args: Any, _state: Any, control: Any, **_: Any) -> None:
        losses, self._losses = self._losses, []
        if not self._step(sum(losses) if losses else math.nan):
            control.should_training_stop = True
        if (
            control.should_training_stop
        ):  # now, so that the Trainer's last evaluation and checkpoint get the final model
            self._finish()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._finish()
        self._hook.remove()

    def _note_loss(self, model: nn.Module, _inputs: Any, named: Mapping[str, Any], outputs: Any) -> None:
        """Note a batch's share of the step's loss. With `num_items_in_batch`, the model has already scaled it."""
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
        if model.training and loss is not None:
            args = self._args
            if "num_items_in_batch" in named:
                self._losses.append(
                    loss.detach().sum() * (args.world_size if args.average_tokens_across_devices else 1)
                )
            else:
                self._losses.append(loss.detach().mean() / args.gradient_accumulation_steps)


class LightningSwarm(SwarmCallback):
    """The hooks of `lightning.Callback`."""

    def on_fit_start(self, trainer: Any, module: nn.Module) -> None:
        def loader() -> Any:
            trainer.fit_loop.setup_data()
            return trainer.train_dataloader

        schedules = [config.scheduler for config in trainer.lr_scheduler_configs]
        keep = [*trainer.optimizers, *schedules, trainer.fit_loop]
        by_epochs = trainer.max_steps == -1 and trainer.max_epochs != -1
        self._join(module, loader, keep, is_resumed=trainer.ckpt_path is not None, by_epochs=by_epochs)

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self._steps_before = trainer.global_step

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        if trainer.global_step == self._steps_before:  # gradients are still being accumulated
            return
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        scale = trainer.accumulate_grad_batches if module.automatic_optimization else 1  # Lightning has divided by it
        if not self._step(math.nan if loss is None else loss * scale):
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = 0  # or Lightning would continue

    def on_train_end(self, *_: Any) -> None:
        self._finish()

    def on_fit_end(self, *_: Any) -> None:
        self._finish()  # Lightning skips `on_train_end` if a resumed loop has no steps left


def lightning_base() -> type:
    """Return the class `Callback` of the script's Lightning package. Lightning rejects that of its other package."""
    for name in ("lightning.pytorch", "pytorch_lightning"):
        if name in sys.modules:
            base: type = sys.modules[name].Callback
            return base
    raise TrainerError("murmuration.lightning_callback: import lightning or pytorch_lightning first")
