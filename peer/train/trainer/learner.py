"""`Learner` builds a device's model, data and method for `Trainer`. Imports torch.

Its optional parts are here too: a simulated attacker, slowed steps, privacy noise, class prototypes and plug-ins.

Shapes: B nodes, D exchanged parameters, W width of a channel, K received models, N samples, C classes, E embedding
size, Z = 1 + E.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

import torch
from torch import Tensor, nn

from aggregation.codecs import registry as codecs
from aggregation.contribution import with_scoring
from aggregation.errors import NeedsError
from aggregation.method import Composition, ModelCodec
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.seeding import derived_seed, rows_rng, torch_seeded
from aggregation.sites import Weighting
from aggregation.store import MessageLayout, Store, fits_one_row
from peer.errors import StoreError, TrainerError
from peer.native import speed_up_mixing
from peer.status.device import DataStatus
from peer.train.client.requests import Reloaded
from peer.train.client.settings import TrainConfig
from peer.train.data.partition import own_share, public_numbers
from peer.train.data.splits import SavedSplit, split_data
from peer.train.failures import describe_error
from peer.train.hardware.devices import choose_device, device_for
from peer.train.local_task import LocalTask
from peer.train.models.layout import space_of, written_names
from peer.train.models.local_state import LocalState
from peer.train.models.watch import FrozenMonitor, named
from peer.train.oracles.base import (
    GradientOracle,
    ModelOracle,
    NoticeHook,
    ProgressHook,
    PublicSamples,
    Scores,
    ignore,
    labels_in,
    scores_on,
    scores_on_file,
    shares_of_labels,
)
from peer.train.oracles.data_changes import sharp_changes
from peer.train.oracles.local import LocalOracle
from peer.train.readers.changes import stamps_of, version_of, written_stamps
from peer.train.task import Data, Task, tasks
from peer.train.team.plugins import run_plugins
from peer.train.trainer.attacker import Attacker
from peer.train.trainer.checkpoint import TrainerState
from peer.train.trainer.optimizer_state import moments_of, start_moments
from peer.train.trainer.pace import StepPacer
from peer.train.trainer.privacy import PrivateRounds, check_statistics
from peer.train.trainer.prototypes import ClassSums
from peer.train.trainer.snapshots import snapshot_form


class Learner:
    """A device's model, data, method and state.

    `_prepare`, `_build_components` and `_build_model` build them in turn.
    """

    _has_own_model = True  # False: a training script also writes to the module

    def __init__(
        self, config: TrainConfig, *, on_progress: ProgressHook = ignore, on_notice: NoticeHook = ignore
    ) -> None:
        self.is_hurried: Callable[[], bool] = lambda: False  # whether sliced local steps should pause now
        self.clock: Callable[[], float] = time.monotonic  # times the local steps
        self._config = config
        self._site = Weighting()  # from the newest request that has local steps or a mix
        self._heartbeat = on_progress  # for work other than local steps, which `StepPacer` must not slow down
        self._on_progress = StepPacer(config.train.step_s, on_progress) if config.train.step_s else on_progress
        self._on_notice = on_notice

    def _prepare(self) -> None:
        """Set the number of threads, choose the torch device, and build the task."""
        config = self._config
        torch.set_num_threads(config.train.threads)
        self._device = choose_device(config.train.device, self._on_notice)
        self._speed_up_mixing()
        run_plugins(config.plugins)
        self._task = tasks.build(config.task.name, config.task.params)
        if isinstance(self._task, LocalTask):
            self._task.own_columns = config.data.column_map

    def _speed_up_mixing(self) -> None:
        if why := speed_up_mixing():
            self._on_notice("mixing_is_slower", f"mixing gives the same results but takes longer: {why}")

    def _build_components(self) -> None:
        config = self._config
        self._method = Composition(
            algorithm=config.algorithm,
            step=config.step,
            mixer=config.mixer,
            weights=config.weights,
            outer=config.outer,
            step_count=config.step_count,
            gossip_steps=config.gossip_steps,
        ).build(config.total_rounds, may_keep_best=config.may_keep_best)
        self._method = with_scoring(self._method, config.contribution, config.contribution_every)
        self._check_channels()
        self._public_spec = self._method.algorithm.public
        attack = config.attacker.attack
        self._attacker = None if attack is None else Attacker(attack, config.attacker)

    def _check_channels(self) -> None:
        channels = self._method.algorithm.channels
        if not fits_one_row(channels):
            sent = ", ".join(f"{channel.name} ({channel.delivery.value})" for channel in channels)
            name = self._config.algorithm.name
            raise TrainerError(f"algorithm {name!r} sends {sent}, which rounds do not carry")

    def _build_model(self) -> None:
        self._public: PublicSamples | None = None
        self._on_progress("building the model", 0, 0)
        with self._seeded("model", node=""):  # the same on every device
            model = self._new_model()
        choice = self._config.selector
        self._space = self._space_of(model)
        if forgotten := self._space.forgotten(model):
            self._on_notice(
                "not_trained",
                f"selector {choice.name!r} leaves out {len(forgotten)} tensors that the model wants trained, such as "
                f"{forgotten[0]}; selector 'trained' trains and sends all of them",
            )
        self._model = model
        if self._has_own_model:
            self._device = device_for(model, self._device, self._config.train.device, self._on_notice)
            model.to(self._device)
            self._space.lend_to(self._model)
        self._on_progress("loading data", 0, 0)
        files, state = self._config.data.files, self._config.folder.parent
        stamps = written_stamps(files, state, lambda: self._heartbeat("waiting for data that is being written", 0, 0))
        with self._seeded("data"):
            self._use(self._make_oracle(), version_of(stamps))
        x = self._space.flatten(model, out=torch.empty(self._space.width))
        if self._config.first_weights == "own":
            with self._seeded("model"):
                self._space.take_trained_(x, self._new_model())
        self._local = LocalState(model, self._space)
        self._watch = self._new_watch()
        self._state = TrainerState(Store(x=x.unsqueeze(0)), self._local)
        self._message = MessageLayout(self._method.algorithm.channels, self._space)
        self._format = snapshot_form(self._model_codec(), self._message)
        self._init_state(0)
        names = moments_of(self._method.step, self._method.outer)
        self._state.store.update(start_moments(names, self._config.task, self._space))

    def _use(self, oracle: GradientOracle, version: str) -> None:
        """Train with `oracle` from now on. `version` is that of the files that it has read."""
        self._oracle = oracle
        self._embedded = ClassSums(self._model, self._space, oracle) if self._method.algorithm.embeds else None
        self._data = DataStatus(samples=oracle.num_samples)
        self._saved_split: SavedSplit | None = None
        if isinstance(oracle, LocalOracle):
            self._saved_split = oracle.split.of_version(version)
            self._data = DataStatus(
                samples=oracle.num_samples,
                held_out=oracle.num_held_out,
                is_stream=oracle.is_stream,
                since_s=self._saved_split.since_s,
                version=version,
            )

    def _save_split(self) -> None:
        """Save which samples are held out. A full disk is only reported, because small models can train without one."""
        try:
            if self._saved_split is not None and self._saved_split != SavedSplit.read(self._config.folder):
                self._saved_split.write(self._config.folder)
        except StoreError as error:
            self._on_notice("split_not_saved", str(error))

    def _reload(self, version: str) -> Reloaded:
        """Replace the samples with those in the files of `version`. Keep them if the files change or are unusable."""
        files, state = self._config.data.files, self._config.folder.parent
        if version == self._data.version:
            return Reloaded(self._data)
        self._heartbeat("loading data", 0, 0)
        public, oracle, error = self._public, None, ""
        if version == version_of(stamps_of(files, state)):
            try:
                with self._seeded("data"):
                    oracle = self._make_oracle()
            except Exception as failure:  # the team's code may raise anything
                error = describe_error(failure)
        is_unchanged = version == version_of(stamps_of(files, state))
        if oracle is None or not is_unchanged:
            self._public = public
            return Reloaded(error=error if is_unchanged else "")
        changes = tuple(sharp_changes(self._oracle, oracle))
        self._use(oracle, version)
        self._save_split()
        return Reloaded(self._data, changes=changes)

    def _new_model(self) -> nn.Module:
        return self._task.initial_model() if isinstance(self._task, LocalTask) else self._task.model()

    def _space_of(self, model: nn.Module) -> ParamSpace:
        return space_of(model, self._config)

    def _new_watch(self) -> FrozenMonitor | None:
        """Return the check of a team's model. Built-in models need none."""
        name = self._config.task.name
        if tasks.is_builtin(name) and name != "file":
            return None
        return self._watch_on(self._model, "let model() return them unfrozen, in a new swarm")

    def _watch_on(self, model: nn.Module, remedy: str) -> FrozenMonitor:
        in_space = {segment.name for segment in self._space.segments}
        exchanged = {name for name, written in written_names(self._model).items() if written in in_space}
        return FrozenMonitor(model, self._space, exchanged, remedy)

    def _check_model(self) -> None:
        """Check the model after local steps. Raises `ConfigError` if they have trained tensors that no member mixes."""
        if self._watch is not None and (changed := self._watch.check()):
            self._keep_changed(changed)

    def _keep_changed(self, names: Sequence[str]) -> None:
        self._local.changed.update(names)
        self._on_notice("frozen_weights_changed", named(names))

    def _make_oracle(self) -> GradientOracle:
        task, config = self._task, self._config
        if isinstance(task, LocalTask):
            if self._attacker is not None and self._attacker.changes_labels:
                raise TrainerError("an attack on labels needs a public set; the task reads this device's own data")
            sets, common = split_data(task, config.data, config.folder), task.common_test()
            if self._public_spec:
                scores = scores_on_file(task, self._public_spec[0], self._device)
                self._public = self._compared(scores, labels_in(task, sets.train))
            return LocalOracle(
                self._model, self._space, task, sets, common, config, self._device, self._on_progress, self._on_notice
            )
        train, test = self._public_sets(task)
        if self._public_spec:
            inputs = task.train_data().inputs
            common = inputs[public_numbers(len(inputs), self._public_spec[0])].to(self._device)
            self._public = self._compared(scores_on(common), train.targets)
        return ModelOracle(self._model, self._space, task, train, self._on_progress, test=test, config=config)

    def _compared(self, scores: Scores, labels: Tensor) -> PublicSamples:
        assert self._public_spec
        public = PublicSamples(self._model, self._space, scores, shares_of_labels(labels, self._public_spec[1]))
        public.probabilities(self._space.flatten(self._model)[None])  # fails now, not in the first round
        return public

    def _public_sets(self, task: Task) -> tuple[Data, Data]:
        """Return this device's share of a public training set, and the test set."""
        whole, test = task.train_data(), task.test_data()
        targets = whole.targets if self._attacker is None else self._attacker.labels(whole.targets)
        data = self._config.data
        if data.of > 1 or data.samples is not None or self._public_spec:
            if data.samples is None and (whole.targets.ndim != 1 or whole.targets.is_floating_point()):
                raise TrainerError("the task's targets are not labels [N]: its data cannot be split (data.of > 1)")
            share = torch.from_numpy(
                own_share(whole.targets.numpy(), data, self._public_spec[0] if self._public_spec else 0)
            )
            whole, targets = Data(whole.inputs[share], whole.targets[share]), targets[share]
        return self._on_device(Data(whole.inputs, targets)), self._on_device(test)

    def _model_codec(self) -> ModelCodec | None:
        piece = self._config.codec
        if piece is None:
            return None
        try:
            return ModelCodec(codecs.build(piece.name, piece.params), self._space)
        except NeedsError as error:  # a third-party codec; ours are checked with the swarm file
            raise TrainerError(str(error)) from error

    def _init_state(self, round: int) -> None:
        self._method.init(self._state.store, self._ctx(round, degree=0))
        self._format.init(self._state.store)

    def _private_rounds(self) -> PrivateRounds | None:
        config = self._config
        if not config.privacy.is_on:
            return None
        task = self._task
        if task.learns_statistics if isinstance(task, LocalTask) else not config.task.params.get("start"):
            check_statistics(self._model, self._space)
        done = -(-self._state.round // config.gossip_steps) if self._state.steps else 0
        return PrivateRounds(config.privacy, config.secret, config.folder, at_least=done)

    @property
    def _x(self) -> Tensor:
        return self._state.store["x"][0]

    def _accuracy(self, x: Tensor | None = None) -> float:
        """Evaluate the model, or `x` [D], on the common test set, or else on held-out data. NaN if there is neither."""
        self._measured = self._oracle.accuracy(self._x if x is None else x)
        common, self._own_accuracy = self._measured
        self._has_common_test = common is not None
        found = common or self._own_accuracy
        return math.nan if found is None or found.value is None else found.value

    def _ctx(self, round: int, degree: int) -> Ctx:
        round //= self._config.gossip_steps
        rate = float(self._method.step.rate(torch.tensor([round]))[0])
        config = self._config
        return Ctx.single(
            t=round,
            lr=rate,
            neighbours=degree,
            space=self._space,
            rng=rows_rng(config.seed, config.swarm, [config.node], [round]),
            public=self._public,
            embedded=self._embedded,
            node=config.node,
            site=self._site,
            frac=min(1.0, round / config.total_rounds) if config.total_rounds else None,
        )

    def _seeded(self, purpose: str, *, round: int = 0, node: str | None = None) -> AbstractContextManager[None]:
        """Seed torch's global generators, for code that takes no generator."""
        config = self._config
        node = config.node if node is None else node
        return torch_seeded(derived_seed(config.seed, config.swarm, node, round, purpose), self._device)

    def _on_device(self, data: Data) -> Data:
        return Data(data.inputs.to(self._device), data.targets.to(self._device))
