"""`Learner` keeps a device's model, data, method and state for `Trainer`. Imports torch.

Shapes: D exchanged parameters.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TypedDict

import torch
from torch import Tensor, nn

from aggregation.algorithms import Algorithm
from aggregation.codecs import registry as codecs
from aggregation.errors import NeedsError
from aggregation.method import ModelCodec
from aggregation.neighbourhood import Ctx
from aggregation.seeding import rows_rng
from aggregation.sites import Weighting
from aggregation.store import MessageLayout, Store, fits_one_row
from peer.errors import StoreError, TrainerError
from peer.status.device import DataStatus
from peer.train.client.data_requests import DataDigest, Reloaded
from peer.train.client.settings import TrainConfig
from peer.train.data.digest import digest_of_files, digest_of_rows, digest_of_sets
from peer.train.data.saved_split import SavedSplit
from peer.train.failures import describe_error
from peer.train.models.layout import written_names
from peer.train.models.local_state import LocalState
from peer.train.models.watch import FrozenMonitor, named
from peer.train.oracles.base import (
    Accuracy,
    GradientOracle,
    NoticeHook,
    ProgressHook,
    PublicSamples,
    ignore,
)
from peer.train.oracles.data_changes import sharp_changes
from peer.train.oracles.gradient_watch import GradientWatch
from peer.train.oracles.local import LocalOracle
from peer.train.readers.changes import stamps_of, version_of, written_stamps
from peer.train.task import tasks
from peer.train.tasks.table.task import TableTask
from peer.train.trainer.checkpoint import TrainerState, heartbeats
from peer.train.trainer.optimizer_state import moments_of, start_moments
from peer.train.trainer.pace import StepPacer
from peer.train.trainer.prototypes import ClassSums
from peer.train.trainer.setup import LoadedData, Setup, initial_model, load_task_data, seeded, task_setup
from peer.train.trainer.snapshots import SnapshotFormat, snapshot_form


class TrainerOptions(TypedDict, total=False):
    """The keyword arguments of every trainer. `Trainer` describes them."""

    on_progress: ProgressHook
    on_notice: NoticeHook
    setup: Setup | None


@dataclass(frozen=True)
class TrainingData:
    """Everything that depends on the device's samples. A reload replaces it as a whole."""

    oracle: GradientOracle
    public: PublicSamples | None
    class_sums: ClassSums | None
    status: DataStatus
    split: SavedSplit | None


class Learner:
    """A device's model, data, method and state, as they are before the first round.

    It is the half of `Trainer` that knows nothing about rounds, snapshots or checkpoints.
    """

    def __init__(
        self,
        config: TrainConfig,
        *,
        on_progress: ProgressHook = ignore,
        on_notice: NoticeHook = ignore,
        setup: Setup | None = None,
    ) -> None:
        self.is_hurried: Callable[[], bool] = lambda: False  # whether sliced local steps should pause now
        self.clock: Callable[[], float] = time.monotonic  # times the local steps
        self._config = config
        self._on_notice = on_notice
        self._heartbeat = on_progress  # for work other than local steps, which `StepPacer` must not slow down
        self._on_progress = self._step_hook()
        if config.train.step_s:
            self._on_progress = StepPacer(config.train.step_s, self._on_progress)

        if setup is None:
            setup = task_setup(config, on_progress, on_notice)
        self._setup = setup
        self._device = setup.device
        self._task = setup.task
        self._method = setup.method
        self._attacker = setup.attacker
        self._model = setup.model
        self._space = setup.space
        self._judged = setup.space  # its parameters count in the norm of a model
        self._check_channels(setup.method.algorithm)
        self._warn_of_untrained_tensors()

        self._data = self._first_data()
        self._gradients = GradientWatch()
        self._site = Weighting()  # from the newest request that has local steps or a mix
        self._measured = Accuracy(None)  # the newest evaluation

        x = self._first_model()
        self._local = LocalState(self._model, self._space)
        self._watch = self._new_watch()
        self._state = TrainerState(Store(x=x.unsqueeze(0)), self._local)
        self._message = MessageLayout(self._method.algorithm.channels, self._space)
        self._format = self._new_format()
        self._init_state(0)
        moments = moments_of(self._method.step, self._method.outer)
        self._state.store.update(start_moments(moments, config.task, self._space))

    @property
    def _has_own_model(self) -> bool:
        """False if a training script also writes to the module."""
        return self._task is not None

    @property
    def _oracle(self) -> GradientOracle:
        return self._data.oracle

    def _step_hook(self) -> ProgressHook:
        """Return the function that is called before each local step."""
        return self._heartbeat

    def _check_channels(self, algorithm: Algorithm) -> None:
        """Raise `TrainerError` unless this trainer's protocol can carry the algorithm's messages."""
        if not fits_one_row(algorithm.channels):
            sent = ", ".join(f"{channel.name} ({channel.delivery.value})" for channel in algorithm.channels)
            name = self._config.algorithm.name
            raise TrainerError(f"algorithm {name!r} sends {sent}, which rounds do not carry")

    def _warn_of_untrained_tensors(self) -> None:
        if forgotten := self._space.forgotten(self._model):
            self._on_notice(
                "not_trained",
                f"selector {self._config.selector.name!r} leaves out {len(forgotten)} tensors that the model wants "
                f"trained, such as {forgotten[0]}; selector 'trained' trains and sends all of them",
            )

    def _first_model(self) -> Tensor:
        """Return the model [D] with which this device begins."""
        x = self._space.flatten(self._model, out=torch.empty(self._space.width))
        if self._config.first_weights == "own":
            with self._seeded("model"):
                self._space.take_trained_(x, self._new_model())
        return x

    def _new_model(self) -> nn.Module:
        if self._task is None:
            return self._model
        return initial_model(self._task)

    def _new_format(self) -> SnapshotFormat:
        return snapshot_form(self._model_codec(), self._message)

    def _first_data(self) -> TrainingData:
        """Load the samples, as soon as no program writes to their files."""
        self._on_progress("loading data", 0, 0)
        stamps = written_stamps(
            self._config.data.files,
            self._config.folder.parent,
            lambda: self._heartbeat("waiting for data that is being written", 0, 0),
        )
        return self._training_data(version_of(stamps))

    def _load_data(self) -> LoadedData:
        return load_task_data(self._setup, self._config, self._on_progress, self._on_notice)

    def _training_data(self, version: str) -> TrainingData:
        """Load the samples from files that have `version`."""
        with self._seeded("data"):
            oracle, public = self._load_data()
        class_sums = None
        if self._method.algorithm.embeds:
            class_sums = ClassSums(self._model, self._space, oracle)
        if not isinstance(oracle, LocalOracle):
            return TrainingData(oracle, public, class_sums, DataStatus(samples=oracle.num_samples), split=None)
        split = oracle.split.of_version(version)
        status = DataStatus(
            samples=oracle.num_samples,
            held_out=oracle.num_held_out,
            is_stream=oracle.is_stream,
            since_s=split.since_s,
            version=version,
            persons_in_loss=oracle.releases.num_training_persons,
            is_noisy=bool(self._config.privacy.epsilon),
        )
        return TrainingData(oracle, public, class_sums, status, split)

    def _save_split(self) -> None:
        """Save which samples are held out. A full disk is only reported, because small models can train without one."""
        split = self._data.split
        try:
            if split is not None and split != SavedSplit.read(self._config.folder):
                self._gradients.note_new_data()
                split.write(self._config.folder)
        except StoreError as error:
            self._on_notice("split_not_saved", str(error))

    def _reload(self, version: str) -> Reloaded:
        """Replace the samples with those in the files of `version`. Keep them if the files change or are unusable."""
        if version == self._data.status.version:
            return Reloaded(self._data.status)
        self._heartbeat("loading data", 0, 0)
        if not self._files_have(version):
            return Reloaded()
        try:
            data = self._training_data(version)
        except Exception as error:  # the team's code may raise anything
            if not self._files_have(version):  # they were being written, which may be the cause
                return Reloaded()
            return Reloaded(error=describe_error(error))
        if not self._files_have(version):
            return Reloaded()
        changes = tuple(sharp_changes(self._oracle, data.oracle))
        self._data = data
        self._save_split()
        return Reloaded(data.status, changes=changes)

    def digest_data(self) -> DataDigest:
        """Hash the content of the loaded data."""
        oracle = self._oracle
        with heartbeats(self._heartbeat, "hashing data"):
            if type(oracle) is LocalOracle and isinstance(self._task, TableTask):
                return DataDigest(digest_of_rows(oracle.all_batches()))
            version = self._data.status.version
            files = self._config.data.files
            found = digest_of_files(stamps_of(files, self._config.folder.parent), files)
            if not self._files_have(version):
                found = DataDigest(version)
            is_whole = self._config.data.samples is None
            digest = digest_of_sets(oracle.sets) if type(oracle) is LocalOracle and is_whole else None
            return found if digest is None else DataDigest(digest, found.earlier)

    def _files_have(self, version: str) -> bool:
        return version == version_of(stamps_of(self._config.data.files, self._config.folder.parent))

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

    def _model_codec(self) -> ModelCodec | None:
        spec = self._config.codec
        if spec is None:
            return None
        try:
            return ModelCodec(codecs.build(spec.name, spec.params), self._space)
        except NeedsError as error:  # a third-party codec; ours are checked with the swarm file
            raise TrainerError(str(error)) from error

    def _init_state(self, round: int) -> None:
        self._method.init(self._state.store, self._ctx(round, degree=0))
        self._format.init(self._state.store)

    @property
    def _x(self) -> Tensor:
        return self._state.store["x"][0]

    def _accuracy(self, x: Tensor | None = None) -> float:
        """Evaluate the model, or `x` [D], on the common test set, or else on held-out data. NaN if there is neither."""
        self._measured = self._oracle.accuracy(self._x if x is None else x)
        found = self._measured.common or self._measured.own
        if found is None or found.value is None:
            return math.nan
        return found.value

    def _ctx(self, round: int, degree: int) -> Ctx:
        """Return what the method's components may know about exchange number `round`."""
        config = self._config
        round //= config.gossip_steps
        share_done = None
        if config.total_rounds:
            share_done = min(1.0, round / config.total_rounds)
        return Ctx.single(
            t=round,
            lr=float(self._method.step.rate(torch.tensor([round]))[0]),
            neighbours=degree,
            space=self._space,
            rng=rows_rng(config.seed, config.swarm, [config.node], [round]),
            public=self._data.public,
            embedded=self._data.class_sums,
            node=config.node,
            site=self._site,
            frac=share_done,
        )

    def _seeded(self, purpose: str, *, round: int = 0, node: str | None = None) -> AbstractContextManager[None]:
        return seeded(self._config, self._device, purpose, round=round, node=node)
