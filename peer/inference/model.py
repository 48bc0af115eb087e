"""Loads a device's trained model from disk, evaluates it, and predicts with it. Imports torch.

The model is built as in the trainer. Its weights come from the newest checkpoint, which has the mixed model without
later local steps. A device without a checkpoint has a snapshot of its first local steps. Loading reads local data only
to reorder the inputs of a table model from before version 0.3.0.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import safetensors
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from aggregation.method import Composition
from aggregation.param_space import ParamSpace
from aggregation.seeding import derived_seed, torch_seeded
from peer.config.components import SCRIPT_TASK
from peer.config.disclosure import Disclosure
from peer.config.editions import EDITIONS, Edition, edition_of
from peer.config.peer_file import DataSettings, PeerFile
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.core.versions.log import Version
from peer.errors import IntegrityError, TrainerError
from peer.evaluation.metrics import ACCURACY, COMMON, HELD_OUT, EvaluationResult
from peer.inference.loading import TRIES, GivenSnapshot, Vector, VectorLoader
from peer.inference.script_model import load_script
from peer.store.snapshots import STORE, committed, verify_file
from peer.tasks.table.task import TableTask
from peer.train.batches import SQUASHED, Answers, Score
from peer.train.conventions.recognition import layout_of, recognise
from peer.train.data.loaders import Collate, batches_of, even_picks, is_float64, picked_loader, stream_loader, to_device
from peer.train.data.splits import is_indexable, split_data, unwrapped
from peer.train.evaluation.measuring import MetricAccumulator, mixed_picks, samples_at_once, sees_whole_set
from peer.train.evaluation.micro_batches import in_micro_batches
from peer.train.failures import Attempt
from peer.train.hardware.devices import choose_device, device_for
from peer.train.local_task import LocalConfig, LocalTask, note
from peer.train.models.layout import module_for, space_of
from peer.train.models.local_state import LocalState
from peer.train.models.modes import in_evaluation
from peer.train.models.personal import PersonalLayers
from peer.train.models.watch import named
from peer.train.oracles.base import MAX_EVAL_SAMPLES
from peer.train.task import Task, tasks
from peer.train.team.task_files import with_absolute_paths
from peer.train.trainer.checkpoint import LOCAL, SORTED
from peer.train.trainer.optimizer_state import moments_of


class PublicSet(LocalTask):
    """Adapts a `Task` to `LocalTask`, so that evaluation and export need only one kind of task."""

    is_conventional = True

    def __init__(self, task: Task, name: str) -> None:
        super().__init__(LocalConfig())
        self.task, self._name = task, name
        self.metric_name = task.metric_name

    def has_own(self, name: str) -> bool:
        """Accuracy is not a custom metric, so it is computed as for all other tasks."""
        return super().has_own(name) and not (name == "metric" and self.metric_name == ACCURACY)

    def model(self) -> nn.Module:
        return self.task.model()

    def data(self, path: str) -> Any:
        raise TrainerError(f"{path}: task {self._name!r} learns from a public set, and reads no files")

    def common_test(self) -> Any:
        return TensorDataset(*self.task.test_data())

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return self.task.loss(model(batch[0]), batch[1])

    def answers(self, model: nn.Module, batch: Any) -> Answers:
        inputs, targets = batch
        return Answers(model(inputs), None if targets.is_floating_point() else targets)

    def metric(self, model: nn.Module, batch: Any) -> Score:
        return Score(self.task.metric(model(batch[0]), batch[1]), len(batch[1]))


class _ScriptTask(LocalTask):
    """Stands in for a script, because only the script has the code of its model and its data."""

    def __init__(self, space: ParamSpace) -> None:
        super().__init__(LocalConfig())
        self._space = space

    def model(self) -> nn.Module:
        return module_for(self._space.segments)

    def data(self, path: str) -> Any:
        raise TrainerError(f"{path}: only the script can read this swarm's data")


def as_local(task: Task | LocalTask, name: str) -> LocalTask:
    """Return `task` as a `LocalTask`. `name` is its name in swarm files."""
    return task if isinstance(task, LocalTask) else PublicSet(task, name)


class StoredModel(NamedTuple):
    """A trained model. `round` is None if it is unknown.

    `statistics` is "shared" or "local" (`peer.train.oracles.batch_norm.Choice`), or "" without batch normalisation.
    `version` is None for a model that the members have not agreed on.
    `awaits_merge` means that the swarm's secret merge has not yet replaced this device's local model.
    """

    task: LocalTask
    model: nn.Module
    space: ParamSpace
    round: int | None
    device: torch.device = torch.device("cpu")
    statistics: str = ""
    awaits_merge: bool = False
    version: Version | None = None
    notes: tuple[str, ...] = ()  # that a user must know, such as the sites that the model lacks
    data_path: Path | None = None  # of this device
    edition: Edition = EDITIONS[0]  # decides which of that data is held out

    def moved_to(self, name: str) -> StoredModel:
        """Move the model, in place, to the torch device `name` (as in `train.device`)."""
        device = device_for(self.model, choose_device(name), name)
        return self._replace(model=self.model.to(device), device=device)


def load_model(peer: PeerFile, swarm: SwarmFile, given: GivenSnapshot | None = None) -> StoredModel:
    """Return this device's newest model, or the one in `given`, in evaluation mode on the CPU.

    A snapshot lacks counters and personal layers, so these come from the newest local checkpoint. Raises `TrainerError`
    if there is no model. Exceptions from the team's code propagate.
    """
    if swarm.task.name == SCRIPT_TASK:
        script = load_script(peer, swarm, given)
        stand_in = _ScriptTask(script.space)
        model = stand_in.model()
        script.space.unflatten_(model, torch.from_numpy(script.x))
        return StoredModel(stand_in, model, script.space, script.round, version=script.version)
    spec = with_absolute_paths(swarm.task, peer.swarm.file.parent, peer.train.model)
    task = as_local(tasks.build(spec.name, spec.params), spec.name)
    task.own_columns = peer.data.column_map
    with torch_seeded(derived_seed(swarm.seed, swarm_id(swarm), "", 0, "model")):  # as on every device
        model = task.model()
    space = space_of(model, swarm.method)
    counts = {name: count.clone() for name, count in model.named_buffers() if name.endswith("num_batches_tracked")}
    round = _WeightLoader(peer, swarm, task, model, space).load(given)
    version = given.version if given else None
    if version is not None:  # a site's own counts of batches would make its export differ from the others'
        for name, count in counts.items():
            model.get_buffer(name).copy_(count)
    if isinstance(task, TableTask):
        task.compare_with(model)
    personal = PersonalLayers(model, space, swarm.method.selector)
    notes = [f"It has this site's personal layers {named(personal.trained)}."] if personal.trained else []
    notes += filter(None, [personal.warning])
    return StoredModel(
        task,
        in_evaluation(model),
        space,
        round,
        version=version,
        notes=tuple(notes),
        data_path=peer.data.path,
        edition=edition_of(swarm.method),
    )


def load_moments(peer: PeerFile, swarm: SwarmFile) -> dict[str, Tensor]:
    """Return the optimizers' moments in this device's newest checkpoint, each [1, D] or [1]. Raises `TrainerError`."""
    folder, method = peer.store.folder / "snapshots", swarm.method
    built = Composition(step=method.step, outer=method.outer).build(swarm.rounds.total)
    for _ in range(TRIES):
        found = [stored for stored in committed(folder) if stored.header.kind == "checkpoint"]
        for stored in sorted(found, key=lambda one: (one.header.round, one.header.trained), reverse=True):
            with suppress(IntegrityError, OSError, safetensors.SafetensorError):  # damaged or pruned
                verify_file(stored.path, stored.header)
                with safetensors.safe_open(stored.path, "pt") as file:
                    keys = {STORE + name for name in moments_of(built.step, built.outer)} & set(file.keys())
                    return {key.removeprefix(STORE): file.get_tensor(key) for key in keys}
    raise TrainerError(f"{folder}: no checkpoint yet; `murmuration run` saves one after its first round")


class _WeightLoader(VectorLoader):
    """Loads stored weights into `model`."""

    def __init__(self, peer: PeerFile, swarm: SwarmFile, task: LocalTask, model: nn.Module, space: ParamSpace) -> None:
        super().__init__(peer, swarm, space)
        self._data, self._trains = peer.data, peer.train.enabled
        self._task, self._model = task, model

    @torch.no_grad()
    def _take_checkpoint(self, x: Vector, path: Path) -> None:
        with safetensors.safe_open(path, "pt") as file:
            names, values = set(file.keys()), torch.from_numpy(x)
            places = None if SORTED in names else self._places_in(values)
            self._space.unflatten_(self._model, values if places is None else values[places])
            local = {name.removeprefix(LOCAL): file.get_tensor(name) for name in names if name.startswith(LOCAL)}
            LocalState(self._model, self._space).load(local)

    def _places_in(self, x: Tensor) -> Tensor | None:
        """Return the permutation for a model from before version 0.3.0, or None. See `trainer/migration.py`."""
        places = self._task.sorted_places(self._swarm.task.params, self._space)
        if places is None or self._data.path is None or not Disclosure.for_swarm(self._swarm).data_may_steer:
            return None
        samples = split_data(self._task, self._data, edition_of(self._swarm.method)).train
        if not is_indexable(samples):
            return None
        batch = self._task.collate([samples[place] for place in range(min(len(samples), MAX_EVAL_SAMPLES))])
        losses = []
        for order in (x, x[places]):
            self._space.unflatten_(in_evaluation(self._model), order)
            losses.append(float(self._task.loss(self._model, batch)))
        return places if losses[1] < losses[0] else None

    def _take_snapshot(self, x: Vector, path: Path) -> None:
        """Load a snapshot, and the tensors that it lacks from the newest checkpoint."""
        if self._load_newest(with_snapshots=False) is None:
            self._check_complete(path)
        self._space.unflatten_(self._model, torch.from_numpy(x))

    def _check_complete(self, path: Path) -> None:
        """Reject a snapshot if the model has personal layers, which only a checkpoint contains."""
        missing = [name for name, t in self._space.local_state(self._model).items() if _is_trained(t)]
        if missing:
            remedy = "`murmuration run` makes one" if self._trains else "use the model at a site that trains"
            raise TrainerError(
                f"{path}: without {missing[0]}, which each device keeps to itself, and this one has no checkpoint yet;"
                f" {remedy}"
            )


def _is_trained(tensor: Tensor) -> bool:
    return isinstance(tensor, nn.Parameter) and tensor.requires_grad


def in_order(
    stored: StoredModel,
    samples: Any,
    batch_size: int,
    on_batch: Callable[[int], None],
    at_most: int = sys.maxsize,
    part: int = 0,
) -> Iterator[Any]:
    """Yield batches in order, on the model's device, and call `on_batch` with the size of each.

    A set above `at_most` gives evenly spaced samples, and a stream gives its first ones. If `part` is set, each batch
    has at most `part` samples from across the set.
    """
    samples, loader = unwrapped(samples)
    collate = _noting_layout(stored.task, stored.task.collate if loader is None else loader.collate_fn)
    batch_size = part or batch_size
    if is_indexable(samples):
        picks = (mixed_picks if part else even_picks)(len(samples), at_most, batch_size)
        batches = batches_of(picked_loader(samples, picks, collate))
    else:
        batches = islice(batches_of(stream_loader(samples, batch_size, collate)), -(-at_most // batch_size))
    for batch in batches:
        yield to_device(batch, stored.device, keeps_float64=is_float64(stored.model))
        on_batch(stored.task.size_of(batch))


def _noting_layout(task: LocalTask, collate: Collate) -> Collate:
    """Return `collate`, which first gives `task` the layout of these batches. It may differ without targets."""
    is_first = True

    def noting(samples: Any) -> Any:
        nonlocal is_first
        if is_first and isinstance(samples, list):
            task.layout = layout_of(samples[0], collate)
        is_first = False
        return collate(samples)

    return collate if task.is_conventional else noting


def recognise_outputs(stored: StoredModel, other: Any) -> None:
    """Find the conventions of the model, and warn if they contradict those that the swarm has recorded.

    The device's training data shows them best, but may be large. So `other` samples check recorded logits or amounts.
    """
    task = stored.task
    if task.is_conventional or task.is_recognised:
        return
    given = other
    if stored.data_path is not None and task.outputs in ("", *SQUASHED):
        with Attempt():
            given = task.data(str(stored.data_path))
    samples, loader = unwrapped(given)
    if task.outputs and given is other and not is_indexable(samples):  # a stream may give its samples only once
        return
    if doubt := recognise(task, stored.model, samples, task.collate if loader is None else loader.collate_fn):
        note(f"warning {doubt}")


def usual_sets(stored: StoredModel, settings: DataSettings, folder: Path) -> Iterator[tuple[str, Any]]:
    """Yield the name and the samples of the common test set and of the held-out set. `folder` is the trainer's."""
    common = stored.task.common_test()
    if common is not None:
        yield COMMON, common
    if settings.path is not None:
        held_out = split_data(stored.task, settings, stored.edition, folder).held_out
        if held_out is not None:
            yield HELD_OUT, held_out


@torch.no_grad()
def evaluate_set(
    stored: StoredModel,
    samples: Any,
    name: str,
    batch_size: int,
    *,
    at_most: int = sys.maxsize,
    on_batch: Callable[[int], None] = lambda _: None,
) -> EvaluationResult:
    """Evaluate a model on the set `samples`, whose display name is `name`. `at_most` is as in `in_order`."""
    task, model = stored.task, stored.model
    recognise_outputs(stored, samples)
    part = 0
    if sees_whole_set(task):
        for batch in in_order(stored, samples, batch_size, lambda _: None, batch_size):
            part = min(at_most, samples_at_once(task, model, batch))
    measuring = MetricAccumulator(task, by_class=True)
    for batch in in_order(stored, samples, batch_size, on_batch, at_most, part):
        with in_micro_batches(task, model, batch, batch_size):
            measuring.add(measuring.look(model, batch))
    found = measuring.found(name)
    if found is None:
        raise TrainerError(f"{name}: no samples")
    return found
