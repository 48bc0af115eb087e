"""Trainers whose local steps run in a team's training script. Imports torch.

    begin(request)    load the model that the local steps of `request` start from; the script runs next
    count(loss)       count an optimizer step, and return whether the trainer needs the model now
    keep()            accept the script's steps; the trainer can then answer `request` as usual
    end_loop()        note that the script takes no more steps; `begin` then skips them

The trainer reads and writes the script's model in place, so the script's optimizer stays valid. Mixing does not change
the optimizer's state, except for master weights (`peer.train.models.master_weights`).

Shapes: D exchanged parameters, M models.
"""

from __future__ import annotations

import io
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from enum import IntEnum
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Unpack, runtime_checkable

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from aggregation.neighbourhood import Ctx, VectorValues, block
from aggregation.param_space import ParamSpace
from aggregation.sites import UNWEIGHTED, Weighting
from aggregation.steps.gradient_step import Direction, Oracle
from aggregation.store import Store
from peer.config.traits import traits_in
from peer.core.messages import PeerId
from peer.core.rounds.influence import ModelWeight
from peer.errors import ConfigError, TrainerError
from peer.evaluation.metrics import ACCURACY, HELD_OUT, EvaluationResult
from peer.identity import peer_id_of
from peer.train.client.app_requests import AdvanceApp, AppState
from peer.train.client.event_requests import ContinueSteps
from peer.train.client.requests import (
    AnyRequest,
    Handlers,
    Mix,
    Mixed,
    SavedCheckpoint,
    Slot,
    SnapshotWritten,
    Train,
    TrainerOpened,
    TrainFrom,
)
from peer.train.client.settings import TrainConfig
from peer.train.models.layout import space_of, unfreezable_parameters
from peer.train.models.local_state import LocalState
from peer.train.models.statistics import MAX_STATISTIC, BoundedSpace, bounds_in_module
from peer.train.models.watch import FrozenMonitor, named
from peer.train.oracles.base import Accuracy, Count, GradientOracle, NoticeHook, ProgressHook, ignore
from peer.train.script.early_end import NeighbourSteps, apply_bounds, set_bounds
from peer.train.script.files import ArrayTypes, ScriptLayout
from peer.train.script.random_start import RandomStart
from peer.train.trainer.checkpoint import CheckpointWriter, TrainerState, load_checkpoint
from peer.train.trainer.events import EventTrainer, PairTrainer, PushTrainer
from peer.train.trainer.kinds import trainer_kind
from peer.train.trainer.learner import TrainerOptions
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.setup import LoadedData, Setup, build_attacker, build_method, load_extensions
from peer.train.trainer.slices import SlicedWork
from peer.train.trainer.snapshots import PublicCopyFormat, ReceivedMessages
from peer.train.trainer.stream import StreamTrainer
from topology.traits import Trait

Evaluate = Callable[[nn.Module], float]
"""Scores a model, and larger is better. It runs in evaluation mode, without gradients."""

Measure = Callable[[], EvaluationResult | None]
"""Evaluates the script's model as it is now."""


class RankCommand(IntEnum):
    """The commands that rank 0 broadcasts to the other processes of a script."""

    CONTINUE = 0  # run the next step
    START = 1  # receive the model from rank 0, then run the next step
    GIVE = 2  # send the model's shards to rank 0
    EVALUATE = 3  # receive the model and evaluate it
    OVER = 4  # receive the final model and leave the loop
    LEAVE = 5  # exit
    SAVE = 6  # send the `LoopState` to rank 0
    RESUME = 7  # receive a `LoopState` from rank 0


@runtime_checkable
class Stateful(Protocol):
    """An optimizer, a schedule, or another object that saves its state as they do."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class LoopState:
    """What one process of a script needs to resume, besides the model: its number of steps, and `parts`."""

    def __init__(self, parts: Sequence[Stateful] = ()) -> None:
        self.parts = parts
        self.steps = 0
        self.round = 0  # finished rounds; the trainer saves it

    def dump(self) -> bytes:
        file = io.BytesIO()
        torch.save((self.steps, [part.state_dict() for part in self.parts]), file)
        return file.getvalue()

    def load(self, dumped: bytes) -> None:
        # Schedules save more than tensors. This device has written the bytes itself.
        steps, states = torch.load(io.BytesIO(dumped), map_location="cpu", weights_only=False)
        for part, state in zip(self.parts, states, strict=True):
            part.load_state_dict(state)
        self.steps = steps


class ScriptProcess:
    """The process of a single-process script. The trainer reads and writes `model`."""

    def __init__(self, model: nn.Module, state: LoopState) -> None:
        self.model = unwrap_model(model)
        self.state = state

    def dump_states(self) -> list[bytes]:
        """Return the different loop states of the script's processes."""
        return [self.state.dump()]

    def load_states(self, states: Sequence[bytes]) -> None:
        """Load the result of `dump_states` into all processes."""
        (dumped,) = states
        self.state.load(dumped)

    def update_alone(self) -> bool:
        """Bring `model` up to date without the script's other processes. Return False if that is impossible."""
        return True

    def evaluated(self, evaluate: Evaluate) -> Evaluate:
        """Wrap `evaluate` so that it runs in evaluation mode and returns a float."""

        def evaluator(model: nn.Module) -> float:
            with evaluating(model):
                return float(evaluate(model))

        return evaluator

    def broadcast(self, command: RankCommand) -> None:
        """Make all processes of the script run a command. A single process has nothing to do."""


def is_distributed() -> bool:
    """Return whether several processes train this script's model."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def unwrap_model(model: nn.Module) -> nn.Module:
    """Remove the wrappers of DDP and `torch.compile`, so that tensor names match those on other devices."""
    while True:
        if isinstance(model, DistributedDataParallel):
            model = model.module
        elif isinstance(compiled := getattr(model, "_orig_mod", None), nn.Module):
            model = compiled
        else:
            return model


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Switch all layers to evaluation mode, and restore each layer's mode afterwards."""
    modes = {layer: layer.training for layer in model.modules()}
    model.eval()
    try:
        yield
    finally:
        for layer, mode in modes.items():
            layer.training = mode


UNFREEZES = "pass unfreezes=True to murmuration.join or its callback, at all sites"
APART = 0.7  # ||v - x|| / ||x|| is 1.4 for two random models, and below 0.3 after a typical round from a common start


class FlowerClient(NamedTuple):
    """The further parts of a script that drives Flower. Its round is one step."""

    measure: Measure  # replaces `evaluate`
    bounds: Mapping[str, float]  # of the parameters that are counters or statistics
    arrays: ArrayTypes = ()  # only for an app, whose sites have a common start
    advance: Callable[[Any, int], AppState] | None = None  # answers `AdvanceApp`, for the session and the round


class Script(NamedTuple):
    """The arguments of `murmuration.join`. `metric` is the name of the value that `evaluate` returns."""

    model: nn.Module
    samples: int
    evaluate: Evaluate | None = None
    metric: str = ACCURACY
    has_parts: bool = False  # its optimizer is saved, too
    by_epochs: bool | None = None  # its loop ends after a number of epochs, not of steps; None: unknown
    unfreezes: bool | None = None
    original: nn.Module | None = None  # the script's model, if `model` is its twin
    client: FlowerClient | None = None


class ScriptLoop(GradientOracle):
    """Presents a script's loop to the trainer as both the oracle and the local step (`aggregation.steps`)."""

    def __init__(self, script: Script, space: ParamSpace, batch_size: int, on_progress: ProgressHook) -> None:
        super().__init__(script.model, space, on_progress)
        self.num_samples, self.batch_size = script.samples, batch_size
        self.num_steps, self.sum_of_losses = 0, torch.zeros(())  # in the current round
        self._evaluate, self._metric = script.evaluate, script.metric
        self._measure = None if script.client is None else script.client.measure
        self.stretch = 1.0  # the factor of this round's progress
        self.progress: Tensor | None = None  # of the last round with steps, bfloat16 [D]
        self.has_exited = False  # the script's last lines may have changed its model and released its data

    def begin_round(self, permutation: Callable[[int], torch.Generator], count: Count | None = None) -> int:  # noqa: ARG002
        return self.num_steps

    def rate(self, t: Tensor) -> Tensor:
        """Return 1, because the script's learning rate is unknown. Algorithms that need it are rejected for scripts."""
        return torch.ones(len(t), dtype=torch.float64)

    def step(self, st: Store, oracle: Oracle, H: Tensor, ctx: Ctx, direction: Direction | None = None) -> Tensor:  # noqa: ARG002
        """Copy the script's model into `st["x"]` [1, D]. Return the mean loss, float64 [1]."""
        if self.num_steps:
            self._take_model(st["x"][0])
        return self.sum_of_losses.cpu().double().reshape(1) / max(1, self.num_steps)

    def _take_model(self, x: Tensor) -> None:
        progress = -x
        self._space.flatten(self._model, out=x)
        progress += x
        if self.stretch > 1:
            for span in self._space.parameters:
                x[span].add_(progress[span], alpha=self.stretch - 1)
        self.progress = progress.mul_(self.stretch).bfloat16()

    def begin_at(self, x: Tensor) -> None:
        """Start a round with the model `x` [D]."""
        self.num_steps, self.sum_of_losses = 0, torch.zeros(())
        self._space.unflatten_(self._model, x)

    def accuracy(self, x: Tensor) -> Accuracy:
        try:
            return Accuracy(None, self._result(x))
        except Exception:
            if not self.has_exited:
                raise
            self.stop_evaluating()
            return Accuracy(None)

    def _result(self, x: Tensor) -> EvaluationResult | None:
        if self._measure is not None:
            self._space.unflatten_(self._model, x)
            return self._measure()
        if self._evaluate is None:
            return None
        return EvaluationResult(data=HELD_OUT, samples=0, metric=self._metric, value=self.evaluated(x))

    def evaluator(self, rng: torch.Generator) -> ScriptEvaluator:  # noqa: ARG002  the script chooses its samples
        return ScriptEvaluator(self)

    @torch.no_grad()
    def evaluated(self, x: Tensor) -> float:
        """Return the script's score for the model `x` [D]. Raises `TrainerError` if it has no `evaluate`."""
        if self._measure is not None and (result := self._result(x)) and result.value is not None:
            return result.value
        if self._evaluate is None:
            raise TrainerError("the swarm's method judges models: give murmuration.join a function `evaluate`")
        self._space.unflatten_(self._model, x)
        return self._evaluate(self._model)

    def stop_evaluating(self) -> None:
        self._evaluate = self._measure = None

    def _look(self, x: Tensor, h: int, *, learns: bool) -> Tensor:  # noqa: ARG002  the interface
        raise TrainerError("the swarm's method needs gradients, which a script does not provide; choose another")


class ScriptEvaluator:
    """`aggregation.neighbourhood.Evaluator` for one node, based on the script's `evaluate`."""

    def __init__(self, loop: ScriptLoop) -> None:
        self._loop = loop

    def loss(self, models: Tensor) -> Tensor:
        """Return -log of each model's score: [1, M, D] -> [1, M]."""
        return -torch.tensor([[self._loop.evaluated(x_D) for x_D in models[0]]], dtype=torch.float64).log()

    def per_class_f1(self, models: Tensor) -> Tensor:  # noqa: ARG002  the interface
        raise TrainerError("the swarm's method judges models class by class, which a script does not")


class ScriptTrainer(Trainer):
    """A trainer whose local steps run in a script. It is also a mixin for the other trainer classes.

    `on_checkpoint()` is called with each checkpoint, so that the script's state can be saved too.
    """

    def __init__(self, config: TrainConfig, script: Script, **options: Unpack[TrainerOptions]) -> None:
        self.on_checkpoint: Callable[[], None] = lambda: None
        self.advance_app: Callable[[], AppState] = AppState
        self.has_loop_ended = False
        self._examples: tuple[int, int] | None = None  # a round, and the weight of a client's model in it
        self._script = script
        self._neighbours = NeighbourSteps()
        self._has_ended_early = False  # a neighbour has trained in a round in which this script has not
        self._do_starts_differ = False
        self._had_steps = True  # in the newest round
        self._before: TrainerState | None = None  # a copy of the state before the script's steps of this round
        super().__init__(config, **options)
        bounds = bounds_in_module(self._model, self._space) if script.client is None else script.client.bounds
        self._judged = BoundedSpace(self._space, bounds)
        is_new_client = script.client is not None and not script.client.arrays and not self._state.round
        self._start = RandomStart(self._x, self._space) if is_new_client else None

    @property
    def round(self) -> int:
        """The number of finished rounds."""
        return self._state.round // self._config.gossip_steps

    @property
    def layout(self) -> ScriptLayout:
        space = self._space
        tensors = tuple((one.shared_name, one.shape, one.kind) for one in space.segments)
        client = self._script.client
        return ScriptLayout(tensors, space.base, () if client is None else client.arrays)

    def handlers(self) -> Handlers:
        return super().handlers() | {AdvanceApp: self.advance_app}

    def count_as(self, examples: int) -> None:
        """Set the weight of this round's model. The site's size stays that of its first round with examples."""
        self._examples = self.round, examples
        self._loop.num_samples = self._loop.num_samples or examples

    def train(self, round: int, site: Weighting = UNWEIGHTED) -> SnapshotWritten:
        trained = super().train(round, site)
        if self._examples is None or self._examples[0] != self.round:
            return trained
        return msgspec.structs.replace(trained, samples=self._examples[1])

    def _opened(self, *, resumed: bool) -> TrainerOpened:
        opened = super()._opened(resumed=resumed)
        return msgspec.structs.replace(opened, has_heartbeats=self._script.client is None)

    @property
    def _norm_cap(self) -> float:
        """A client may start at zero, which is no measure for trained models."""
        return MAX_STATISTIC if self._script.client is not None and not self._own_norm else super()._norm_cap

    @property
    def _loop(self) -> ScriptLoop:
        assert isinstance(self._oracle, ScriptLoop)
        return self._oracle

    @property
    def _common_steps(self) -> int:
        if self._script.client is not None:
            return 1
        config, rule = self._config, self._method.step_count
        own = config.local_epochs * -(-self._script.samples // config.batch_size)
        usual = config.local_steps or self._site.common_steps(own, config.local_epochs, config.batch_size)
        return usual if rule is None else rule.steps(usual, 1.0, 0.0)

    @property
    def _steps_per_round(self) -> int:
        """Steps follow the rows, unless the loop is known to count steps. So a small site never ends first."""
        config = self._config
        follows_rows = self._script.by_epochs
        if follows_rows is None:
            is_fixed = config.local_steps or config.site_weights == "equal" or self._script.client is not None
            follows_rows = not (is_fixed or self._neighbours.some_have_ended or isinstance(self, EventTrainer))
        return self._site.share_of(self._common_steps, self._script.samples) if follows_rows else self._common_steps

    def begin(self, request: AnyRequest) -> bool:
        """Load the model that the local steps of `request` start from. Return False if it needs no steps."""
        match request:
            case TrainFrom(path=path, round=round, site=site):
                self._state_copy, self._site = None, site
                self._x.copy_(self._mean([path]))
                self._state.begin(round)
            case Mix(next_round=next_round) if next_round == self._state.round:
                return False  # already mixed, see `Trainer.mix`
            case Train(round=round, site=site) | Mix(round=round, site=site):
                self._site = site
                self._advance_to_round(round)
            case _:
                return False
        if self.has_loop_ended:
            if not self._state.trained:
                self._replace_steps(is_sampled=isinstance(request, TrainFrom))
            self._state.begin(self._state.round, trained=True)
        if self._state.trained:
            return False
        self._before = super()._before_steps()
        self._loop.begin_at(self._x)
        self._loop.stretch = max(1.0, min(self._site.smallness, self._common_steps / max(1, self._steps_per_round)))
        return True

    def _replace_steps(self, *, is_sampled: bool) -> None:
        """Defend this site's part of the model in a round without steps. A sampled site cannot see who trains."""
        self._had_steps = False
        if not self._config.disclosure.data_may_steer:  # the last progress has no noise
            return
        if self._loop.progress is not None:
            set_bounds(self._state.store, self._loop.progress)
            self._loop.progress = None
        if self._has_ended_early or is_sampled:
            apply_bounds(self._state.store, self._space.parameters)

    def count(self, loss: Tensor | float) -> bool:
        """Count an optimizer step, and return whether the trainer needs the model now. `on_progress` may raise."""
        loop = self._loop
        loop.num_steps += 1
        # Sum on the loss's device, because reading the value would synchronise a GPU in every step.
        loop.sum_of_losses = loop.sum_of_losses + (loss.detach() if isinstance(loss, Tensor) else loss)
        self._on_progress("training", loop.num_steps, self._steps_per_round)
        return self.has_done_steps

    @property
    def has_done_steps(self) -> bool:
        return self.has_loop_ended or self._loop.num_steps >= self._steps_per_round

    @property
    def has_new_steps(self) -> bool:
        """Whether the script has taken steps in this round, and its last lines have left the model's layers intact."""
        tensors = dict(chain(self._model.named_parameters(), self._model.named_buffers()))
        shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
        return self._loop.num_steps > 0 and all(shapes.get(one.name) == one.shape for one in self._space.segments)

    @property
    def config(self) -> TrainConfig:
        return self._config

    def end_loop(self) -> None:
        self.has_loop_ended = True

    def note_exit(self, *, can_evaluate: bool) -> None:
        """Note that the script has run its last lines. Errors of its `evaluate` no longer count."""
        self._loop.has_exited = True
        if not can_evaluate:
            self._loop.stop_evaluating()

    def checkpoint(self) -> None:
        """Write a checkpoint now, unless that would lose local steps. Raises `StoreError`."""
        self.close()

    def close(self) -> None:
        super().close()
        self.on_checkpoint()

    def _save_if_due(self) -> SavedCheckpoint | None:
        if not self._checkpoints.is_due(self._state, is_over=self._is_merging(self._state.round)):
            return self._checkpoints.settled() or (self._checkpoints.status() if self.has_loop_ended else None)
        saved = super()._save_if_due()
        if self._script.has_parts or self.has_loop_ended:  # the script's files must not be ahead of the model
            saved = self._checkpoints.settled() or saved
        if saved is None or not saved.error:
            self.on_checkpoint()
        return saved

    def reconfigure(self, config: TrainConfig) -> TrainerOpened:
        opened = super().reconfigure(config)
        self._method = replace(self._method, step=self._loop)
        return opened

    def keep(self) -> None:
        """Save the script's progress, so that exchanges can use its model."""

    def drop(self) -> None:
        """Undo the script's steps of this round."""
        self._checkpoints.wait()  # the checkpoint thread may still read `_before`
        self._state.restore(self._before_steps())

    def show(self) -> None:
        """Load the trainer's current model into the script's model."""
        self._space.unflatten_(self._model, self._x)

    def mix(
        self,
        round: int,
        next_round: int,
        degree: int,
        slots: Sequence[Slot],
        site: Weighting = UNWEIGHTED,
        has_more_hops: bool = False,
    ) -> Mixed:
        """Mix, and warn if the devices seem to have started from different weights, because their mean is useless."""
        mixed = super().mix(round, next_round, degree, slots, site, has_more_hops)
        if round % self._config.gossip_steps == 0 and not any(slot.is_sum for slot in slots):
            self._neighbours.note(slot.manifest for slot in slots)
            self._has_ended_early = self._neighbours.some_train and not self._had_steps
        if _is_first(round, slots) and mixed.disagreement > APART and not self._may_choose_start:
            self._on_notice(
                "models_far_apart",
                "after the first round already: all scripts must begin with the same weights; load pretrained ones, or"
                " call torch.manual_seed before the model is made",
            )
        return mixed

    @property
    def _may_choose_start(self) -> bool:
        """Whether this is a client of Flower that may trust one neighbour's model, as it would trust a server."""
        is_trusting = {Trait.TRUSTING, Trait.WEIGHTED} <= traits_in(self._config, "mixer") and self._privacy is None
        is_whole = self._format.is_whole and not isinstance(self._format, PublicCopyFormat)
        return self._script.client is not None and is_trusting and is_whole

    def _mix(
        self, round: int, degree: int, slots: Sequence[Slot], received: ReceivedMessages, *, catching_up: bool
    ) -> dict[PeerId, ModelWeight]:
        chosen = self._chosen_start(slots) if _is_first(round, slots) and self._may_choose_start else None
        medians: list[tuple[slice, Tensor]] = []
        if slots and self._judges_distances:
            received, medians = self._without_statistics(received, catching_up=catching_up)
        weights = super()._mix(round, degree, slots, received, catching_up=catching_up)
        for span, median in medians if weights else ():
            self._x[span] = median
        if not self._has_more_hops:
            self._start = None
        if chosen is not None:
            self._x.copy_(chosen)
            self._init_state(round)
            self._on_notice("start_chosen", "the sites began with different random weights")
        return weights

    @property
    def _judges_distances(self) -> bool:
        """Whether the mixing rule would take unusual counters and statistics for an attack."""
        traits = traits_in(self._config, "mixer")
        is_plain = Trait.PLAIN in traits_in(self._config, "algorithm") and self._message.is_model
        return is_plain and Trait.TRUSTING not in traits and bool(self._judged.spans("buffer"))

    def _without_statistics(
        self, received: ReceivedMessages, *, catching_up: bool
    ) -> tuple[ReceivedMessages, list[tuple[slice, Tensor]]]:
        """Return copies of the models with the local counters and statistics, and the medians of the real ones."""
        models_MD = torch.cat([self._x[None], block(received.models, slice(0, len(self._x)), self._x.device)[0]])
        medians = []
        for span in self._judged.spans("buffer"):
            medians.append((span, models_MD[int(catching_up) :, span].median(dim=0).values))
            models_MD[:, span] = self._x[span]
        return received._replace(models=VectorValues(list(models_MD[1:]), len(self._x))), medians

    def _chosen_start(self, slots: Sequence[Slot]) -> Tensor | None:
        """Return the model [D] of the site with the lowest id, or None if all sites have the same random start."""
        start = self._start
        if start is None:
            return None
        self._do_starts_differ |= any(start.is_missing_in(self._mean([slot.path]), self._x) for slot in slots)
        if not self._do_starts_differ or not slots:
            return None
        if slots[0].summand is not None:  # hops forward the choice of other sites, so its content must decide
            models = [self._x.clone(), *(self._mean([slot.path]) for slot in slots)]
            return min(models, key=lambda x_D: float(x_D.double().sum()))
        paths = {peer_id_of(slot.manifest.author): slot.path for slot in slots}
        lowest = min(paths)
        return self._mean([paths[lowest]]) if lowest < self._config.node else self._x.clone()

    def train_from(self, path: Path, round: int, site: Weighting = UNWEIGHTED) -> SnapshotWritten:  # noqa: ARG002  see `begin`
        return self.train(round, site)

    def _new_watch(self) -> FrozenMonitor:
        script = self._script
        return self._watch_on(script.model if script.original is None else script.original, UNFREEZES)

    def _check_model(self) -> None:
        if not self._loop.has_exited:  # the script's last lines may do anything
            super()._check_model()

    def _keep_changed(self, names: Sequence[str]) -> None:
        if self._script.original is not None:  # rank 0 gathers only the exchanged tensors
            raise ConfigError(f"frozen parameters have changed, but no member mixes them: {named(names)}; {UNFREEZES}")
        super()._keep_changed(names)

    def _resume(self) -> bool:
        """Load the newest checkpoint. It may be from before the script got `unfreezes=True`."""
        try:
            return super()._resume()
        except TrainerError:
            if not self._may_have_been_frozen():
                raise
        model = self._model
        space = space_of(model, self._config)
        saving = CheckpointWriter(self._config, space.space_hash, on_progress=ignore, on_notice=self._on_notice)
        snapshot = saving.newest()
        if snapshot is None:
            return False
        before = TrainerState(Store(x=space.flatten(model)[None]), LocalState(model, space))
        load_checkpoint(snapshot, before)
        space.unflatten_(model, before.store["x"][0])
        self._space.flatten(model, out=self._x)
        self._state.begin(before.round, trained=before.trained)
        self._state.steps = before.steps
        self._init_state(before.round)
        return True

    def _may_have_been_frozen(self) -> bool:
        """Return whether the script had another layout before it got `unfreezes=True`."""
        if not self._script.unfreezes or not unfreezable_parameters(self._model, True):
            return False
        return any(parameter.requires_grad for parameter in self._model.parameters())

    def _load_data(self) -> LoadedData:
        loop = ScriptLoop(self._script, self._space, self._config.batch_size, self._on_progress)
        self._method = replace(self._method, step=loop)
        return LoadedData(loop)

    def _before_steps(self) -> TrainerState:
        assert self._before is not None, "`begin` came before"
        return self._before


def _is_first(round: int, slots: Sequence[Slot]) -> bool:
    return round == 0 and all(slot.manifest.round == 0 for slot in slots)


class _Remainder(SlicedWork):
    """Runs the trainer's work after a script's last local step. The script itself has done the steps in slices."""

    def __init__(self, work: Callable[[], None], is_due: Callable[[], bool]) -> None:
        super().__init__(work)
        self._is_due = is_due

    def run_for(self, budget_s: float) -> bool:  # noqa: ARG002  the script has used up the budget
        """Run the work if it is due. Return whether it is done."""
        if not self.is_done and self._is_due():
            self._work()
            self.is_done = True
        return self.is_done

    def drop(self) -> None:
        """Do nothing, because there is no thread to cancel."""

    def pause(self, is_hurried: Callable[[], bool]) -> float:  # noqa: ARG002  the work is too short to pause
        return 0.0


class ScriptEventTrainer(ScriptTrainer, EventTrainer):
    """Runs a script's local steps in slices. Exchanges may use its model between the slices."""

    _paused: Tensor | None = None  # the script's model [D] while the script is paused
    _until = 0.0

    def begin(self, request: AnyRequest) -> bool:
        if not isinstance(request, ContinueSteps) or self._are_steps_done:
            return False
        if self.has_loop_ended:
            self._loop.num_steps = 0
            return False
        self._until = time.monotonic() + request.budget_s
        assert self._begun is not None, "`BeginSteps` came before"
        if self._paused is None:
            self._loop.begin_at(self._begun[1]["x"][0])
        else:
            self._space.unflatten_(self._model, self._paused)
        return True

    def count(self, loss: Tensor | float) -> bool:
        return super().count(loss) or time.monotonic() >= self._until or self.is_hurried()

    def keep(self) -> None:
        self._paused = self._space.flatten(self._model, out=self._paused)

    def drop(self) -> None:
        self._slices = self._begun = self._paused = None

    def checkpoint(self) -> None:
        if self._begun is None:
            self.close()

    def _sliced(self, work: Callable[[], None]) -> SlicedWork:
        self._paused = None
        return _Remainder(work, lambda: self.has_done_steps)

    @property
    def _are_steps_done(self) -> bool:
        return self._slices is None or self._slices.is_done


class ScriptPairTrainer(ScriptEventTrainer, PairTrainer):
    """A script whose device exchanges in pairs."""


class ScriptPushTrainer(ScriptEventTrainer, PushTrainer):
    """A script whose device gives shares of its model away."""


class ScriptStreamTrainer(ScriptTrainer, StreamTrainer):
    """A script whose device sends differences of its model."""

    def __init__(self, config: TrainConfig, script: Script, **options: Unpack[TrainerOptions]) -> None:
        setup = options["setup"]
        assert setup is not None
        self._first = setup.space.flatten(setup.model, out=torch.empty(setup.space.width))
        super().__init__(config, script, **options)

    def _initial(self) -> Tensor:
        return self._first


_KINDS: dict[type[Trainer], type[ScriptTrainer]] = {
    Trainer: ScriptTrainer,
    PairTrainer: ScriptPairTrainer,
    PushTrainer: ScriptPushTrainer,
    StreamTrainer: ScriptStreamTrainer,
}


def new_script_trainer(
    config: TrainConfig, script: Script, *, on_progress: ProgressHook, on_notice: NoticeHook
) -> ScriptTrainer:
    """Return a trainer whose local steps run in `script`."""
    load_extensions(config, on_notice)
    unfreezes = script.unfreezes
    if unfreezes is None and config.layout == "written":
        unfreezes = False
    setup = Setup(
        device=next(script.model.parameters()).device,
        task=None,
        method=build_method(config),
        attacker=build_attacker(config),
        model=script.model,
        space=space_of(script.model, config, unfreezable_parameters(script.model, unfreezes)),
    )
    kind = _KINDS[trainer_kind(config)]
    return kind(config, script, on_progress=on_progress, on_notice=on_notice, setup=setup)
