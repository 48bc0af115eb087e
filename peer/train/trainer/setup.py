"""Builds what a trainer starts with: the task, the method, the model and the data. Imports torch."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor, nn
from torch.utils.data import ConcatDataset

from aggregation import vector_pool
from aggregation.contribution import with_scoring
from aggregation.features import Features
from aggregation.method import Composition, Method
from aggregation.param_space import ParamSpace
from aggregation.seeding import derived_seed, torch_seeded
from aggregation.steps.gradient_step import LocalStep
from peer.config.editions import edition_of
from peer.config.swarm_file import MethodSettings
from peer.errors import TrainerError
from peer.store.tensor_file import snapshot_size
from peer.system.memory import is_ample
from peer.system.native import keep_freed_memory, speed_up_mixing
from peer.train.client.notices import NoticeHook
from peer.train.client.settings import TrainConfig
from peer.train.data.partition import own_share, public_numbers
from peer.train.data.splits import labels_of, split_data
from peer.train.hardware.devices import choose_device, device_for, with_gpu_notice
from peer.train.local_task import LocalTask
from peer.train.models.layout import space_of
from peer.train.models.local_state import LocalState
from peer.train.oracles.base import (
    GradientOracle,
    ModelOracle,
    ProgressHook,
    PublicSamples,
    Scores,
    ignore,
    labels_in,
    scores_on,
    scores_on_file,
    shares_of_labels,
)
from peer.train.oracles.local import LocalOracle
from peer.train.task import Data, Task, task_traits, tasks
from peer.train.team.plugins import run_plugins
from peer.train.tensors import new_mapped_file
from peer.train.trainer.attacker import Attacker


class LoadedData(NamedTuple):
    """A device's samples behind an oracle. Some algorithms also compare models on `public` samples."""

    oracle: GradientOracle
    public: PublicSamples | None = None


@dataclass(frozen=True)
class Setup:
    """All that a trainer has before its data is loaded. `task` is None if a script owns the model."""

    device: torch.device
    task: Task | LocalTask | None
    method: Method
    attacker: Attacker | None
    model: nn.Module
    space: ParamSpace
    load_data: Callable[[Setup, TrainConfig, ProgressHook, NoticeHook], LoadedData]
    step: LocalStep | None = None  # replaces the local step of the settings
    judged: ParamSpace | None = None  # the layout whose parameters count in the norm of a model; None: `space`
    first_model: Tensor | None = None  # [D], for a protocol that needs it later, if no task can build it again
    local: LocalState | None = None  # replaces the state of `model` that is not exchanged
    may_start_at_zero: bool = False  # such a start is no measure for the norm of trained models
    is_dry_run: bool = False  # nothing is evaluated, and the last round is followed by the first rate of the schedule


def task_setup(config: TrainConfig, on_progress: ProgressHook = ignore, on_notice: NoticeHook = ignore) -> Setup:
    """Build the task of `config` and its initial model, and move the model to the torch device."""
    torch.set_num_threads(config.train.threads)
    device = choose_device(config.train.device, with_gpu_notice(on_notice))
    load_extensions(config, on_notice)
    task = tasks.build(config.task.name, config.task.params)
    if isinstance(task, LocalTask):
        task.own_columns = config.data.column_map
    method = build_method(config, config.features, config.total_rounds)
    attacker = build_attacker(config)

    on_progress("building the model", 0, 0)
    with seeded(config, device, "model", node=""):  # the same on every device
        model = initial_model(task)
    if config.privacy.epsilon and task_traits(config.task.name).keeps_records_apart:
        _zero_single_layer(model)
    space = space_of(model, config)
    device = device_for(model, device, config.train.device, with_gpu_notice(on_notice))
    model.to(device)
    space.lend_to(model)
    tune_process(space, is_ours=True)
    return Setup(device, task, method, attacker, model, space, load_task_data)


def tune_process(space: ParamSpace, *, is_ours: bool) -> None:
    """Make temporary tensors cheaper. Only a large model justifies a change to a script's process."""
    model_bytes = snapshot_size(space.width)
    is_large = model_bytes >= vector_pool.LARGE_BYTES
    if (is_ours or is_large) and is_ample(max(model_bytes, vector_pool.LARGE_BYTES)):
        keep_freed_memory()


def _zero_single_layer(model: nn.Module) -> None:
    """Start a linear model at zero, because few noisy steps would not correct random weights."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if sum(parameter.ndim > 1 for parameter in trained) == 1:
        for parameter in trained:
            nn.init.zeros_(parameter)


def load_extensions(config: TrainConfig, on_notice: NoticeHook) -> None:
    """Load the C code for mixing and the team's own components, and give large resting vectors their folder."""
    vector_pool.use_files(partial(new_mapped_file, config.folder.parent))
    if why := speed_up_mixing():
        on_notice("mixing_is_slower", f"mixing gives the same results but takes longer: {why}")
    run_plugins(config.plugins)


def build_method(settings: MethodSettings, features: Features, total_rounds: int) -> Method:
    """Build the learning method from the names of its components, for a trainer or for the simulator."""
    composition = msgspec.convert(settings, Composition, from_attributes=True)
    method = composition.build(total_rounds, features)
    return with_scoring(method, settings.contribution, settings.contribution_every)


def build_attacker(config: TrainConfig) -> Attacker | None:
    """Return the simulated attacker, if an experiment has made this device one."""
    if config.attacker.attack is None:
        return None
    return Attacker(config.attacker.attack, config.attacker)


def initial_model(task: Task | LocalTask) -> nn.Module:
    """Return a new model of `task`. Its random weights come from torch's global generator."""
    if isinstance(task, LocalTask):
        return task.initial_model()
    return task.model()


def seeded(
    config: TrainConfig, device: torch.device, purpose: str, *, round: int = 0, node: str | None = None
) -> AbstractContextManager[None]:
    """Seed torch's global generators, for code that takes no generator. `node` defaults to this device."""
    if node is None:
        node = config.node
    return torch_seeded(derived_seed(config.seed, config.swarm, node, round, purpose), device)


def load_task_data(setup: Setup, config: TrainConfig, on_progress: ProgressHook, on_notice: NoticeHook) -> LoadedData:
    """Read the device's files, or take its share of a public set."""
    task = setup.task
    assert task is not None, "a script loads its data itself"
    if isinstance(task, LocalTask):
        return _load_files(setup, task, config, on_progress, on_notice)
    if config.privacy.epsilon:
        raise TrainerError("privacy.epsilon needs a task that reads local data")
    return _load_public_set(setup, task, config, on_progress)


def _load_files(
    setup: Setup, task: LocalTask, config: TrainConfig, on_progress: ProgressHook, on_notice: NoticeHook
) -> LoadedData:
    poisoner = setup.attacker if setup.attacker is not None and setup.attacker.changes_labels else None
    if poisoner is not None and config.privacy.epsilon:
        raise TrainerError("an attack on labels is not possible with privacy.epsilon")
    if config.privacy.epsilon:
        from peer.train.private.oracle import PrivateOracle  # Opacus needs seconds to load

        return LoadedData(PrivateOracle(setup.model, setup.space, task, config, setup.device, on_progress, on_notice))
    sets = split_data(task, config.data, edition_of(config), config.folder)
    common_test = task.common_test()
    public = None
    if num_public := _num_public(setup):
        public = _public_samples(setup, scores_on_file(task, num_public, setup.device), labels_in(task, sets.train))
    oracle = LocalOracle(
        setup.model, setup.space, task, sets, common_test, config, setup.device, on_progress, on_notice
    )
    if poisoner is not None:
        parts = [sets.train] if sets.held_out is None else [sets.train, sets.held_out]
        oracle.relabel = poisoner.relabelling(None if sets.is_stream else labels_of(task, ConcatDataset(parts)))
    return LoadedData(oracle, public)


def _load_public_set(setup: Setup, task: Task, config: TrainConfig, on_progress: ProgressHook) -> LoadedData:
    train, test = share_of_public_set(setup, task, config)
    public = None
    if num_public := _num_public(setup):
        inputs = task.train_data().inputs
        common = inputs[public_numbers(len(inputs), num_public)].to(setup.device)
        public = _public_samples(setup, scores_on(common), train.targets)
    oracle = ModelOracle(setup.model, setup.space, task, train, on_progress, test=test, config=config)
    if setup.attacker is not None and setup.attacker.changes_labels:
        targets = task.train_data().targets
        oracle.relabel = setup.attacker.relabelling(None if targets.is_floating_point() else targets.numpy())
    return LoadedData(oracle, public)


def share_of_public_set(setup: Setup, task: Task, config: TrainConfig) -> tuple[Data, Data]:
    """Return this device's share of a public training set, and the test set."""
    whole = task.train_data()
    test = task.test_data()
    inputs, targets = whole
    data = config.data
    if data.of > 1 or data.samples is not None or _num_public(setup):
        if data.samples is None and (whole.targets.ndim != 1 or whole.targets.is_floating_point()):
            raise TrainerError("the task's targets are not labels [N]: its data cannot be split (data.of > 1)")
        share = torch.from_numpy(own_share(whole.targets.numpy(), data, _num_public(setup)))
        inputs = inputs[share]
        targets = targets[share]
    device = setup.device
    return Data(inputs.to(device), targets.to(device)), Data(test.inputs.to(device), test.targets.to(device))


def _num_public(setup: Setup) -> int:
    """Return the number of public samples on which the algorithm compares models. Most algorithms need none."""
    wanted = setup.method.algorithm.public
    return wanted[0] if wanted else 0


def _public_samples(setup: Setup, scores: Scores, labels: Tensor) -> PublicSamples:
    wanted = setup.method.algorithm.public
    assert wanted
    public = PublicSamples(setup.model, setup.space, scores, shares_of_labels(labels, wanted[1]))
    public.probabilities(setup.space.flatten(setup.model)[None])  # fails now, not in the first round
    return public
