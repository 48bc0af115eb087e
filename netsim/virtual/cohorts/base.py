"""The learning task of all simulated peers: one model, one training set, and each peer's share of it.

Shapes: B rows, C classes, D entries of a model, N samples.
"""

import os
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import accumulate, islice, pairwise, starmap
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset, default_collate

from aggregation.method import Method
from aggregation.neighbourhood import Ctx, Embedded, Evaluator, Public
from aggregation.param_space import ParamSpace
from aggregation.seeding import Rng
from aggregation.sites import UNWEIGHTED, Weighting
from aggregation.stages.reach import RoundLength
from aggregation.store import Store
from netsim.scenario.reading import entries
from netsim.scenario.scenario_file import MeasureSettings, Site, SplitSettings
from netsim.virtual.cohorts.classes import ClassCounter
from netsim.virtual.cohorts.user_metrics import UserMetrics
from netsim.virtual.stacked.model import StackedModel
from netsim.virtual.stacked.oracle import StackedEvaluator, StackedOracle, num_steps
from netsim.virtual.stacked.training import train_rows
from peer.config.editions import Edition
from peer.config.peer_file import DataSettings
from peer.errors import ConfigError
from peer.train.conventions.recognition import recognise
from peer.train.data.leaks import leak_in
from peer.train.data.loaders import Collate, to_device
from peer.train.data.partition import Indices, Labels
from peer.train.data.splits import (
    LocalSets,
    fresh_split,
    is_indexable,
    labels_of,
    split_data,
    split_held_out,
    unwrapped,
)
from peer.train.local_task import LocalTask
from peer.train.oracles.base import PublicOfRows, PublicSamples
from peer.train.task import Data
from peer.train.trainer.prototypes import ClassSums, ClassSumsOfRows

PLAIN = ("answers", "collate")  # a task that overrides one of these cannot have its samples read as tensors
VALIDATION_SHARE = 0.2
VALIDATION_SEED = 0


def validation_samples(free: Indices) -> Indices:
    """Return the sorted training samples that replace the test set under `data.validation`."""
    count = max(1, round(VALIDATION_SHARE * len(free)))
    return np.sort(np.random.RandomState(VALIDATION_SEED).permutation(free)[:count])


class Poison(NamedTuple):
    """An attack on labels: its peers, and the function that gives the labels on which they train."""

    peers: frozenset[int]
    relabel: Callable[[Tensor], Tensor]


class DeviceData(NamedTuple):
    """The data settings of a real device: `data.path`, if any, and the numbers for `data.samples`."""

    path: Path | None
    numbers: Tensor


class _Joined(ConcatDataset[Any]):
    """Several files. A batch from a single file is read by that file's data set, which may cache features."""

    def __getitems__(self, places: Sequence[int]) -> Any:
        file = bisect_right(self.cumulative_sizes, min(places))
        end = self.cumulative_sizes[file]
        at_once = getattr(self.datasets[file], "__getitems__", None)
        if at_once is None or max(places) >= end:
            return [self[place] for place in places]
        begin = end - len(self.datasets[file])  # type: ignore[arg-type]  # they have a length
        return at_once([place - begin for place in places])


def _joined(parts: Sequence[Any]) -> Any:
    """Return the samples of several files as one set. Tensors are concatenated, so that a batch is read at once."""
    if len(parts) == 1:
        return parts[0]
    if any(type(part) is not TensorDataset for part in parts):
        return _Joined(parts)
    forms = {tuple((tensor.shape[1:], tensor.dtype) for tensor in part.tensors) for part in parts}
    if len(forms) > 1:
        return _Joined(parts)
    return TensorDataset(*map(torch.cat, zip(*(part.tensors for part in parts), strict=True)))


class UserDataset:
    """The samples of the files in `data.path`. Raises `ConfigError` if they cannot be split.

    `free` has the numbers of the training samples. `test` is the set on which all models are measured.
    """

    def __init__(
        self,
        task: LocalTask,
        settings: SplitSettings,
        edition: Edition,
        *,
        is_by_file: bool = False,
        sites: Sequence[Site] = (),
    ) -> None:
        self._task = task
        path, test = Path(settings.path), Path(settings.test) if settings.test else None
        self._has_sites = bool(sites)
        self.is_by_file = is_by_file or settings.how == "groups" or self._has_sites
        if sites:
            self._files = list(dict.fromkeys(Path(site.path or path) for site in sites))
        else:
            self._files = entries(path) if self.is_by_file else [path]
        found = [
            split_data(task, DataSettings(path=file, test=None if place else test, holdout=0.0), edition)
            for place, file in enumerate(self._files)
        ]
        if any(sets.is_stream for sets in found):
            raise ConfigError("data.path: data() returns a stream, which has no samples to deal out")
        self._sizes = [len(sets.train) for sets in found]
        self._samples = _joined([sets.train for sets in found])
        self._loader = found[0].loader
        in_files = zip(self._files, found, strict=True)
        masks = [fresh_split(task, str(file), sets.train, settings.holdout, edition)[0] for file, sets in in_files]
        self._is_unseen = np.concatenate(masks)
        self._is_held_out = np.zeros_like(self._is_unseen) if test else self._is_unseen
        self.free: Indices = np.flatnonzero(~self._is_held_out)
        self.test: Any = found[0].held_out
        if (common := task.common_test()) is not None:
            self.test = unwrapped(common)[0]
        elif self._is_held_out.any():
            self.test = Subset(self._samples, np.flatnonzero(self._is_held_out).tolist())
        if settings.validation:
            chosen = validation_samples(self.free)
            self.free = np.setdiff1d(self.free, chosen)
            self.test = Subset(self._samples, chosen.tolist())
        if self.test is None:
            raise ConfigError("data.holdout: nothing is left to measure on; hold something out, or set data.test")

    @property
    def batch_size(self) -> int | None:
        """The batch size of the task's loader, if it has one."""
        return None if self._loader is None else self._loader.batch_size

    @property
    def _collate(self) -> Collate:
        return self._task.collate if self._loader is None else self._loader.collate_fn

    def recognise(self, model: nn.Module) -> Iterator[str]:
        """Tell the task the conventions of `model`, as a device does. Yield warnings about them and about the split."""
        training = Subset(self._samples, self.free.tolist())
        if doubt := recognise(self._task, model, training, self._collate):
            yield str(doubt)
        if not self._task.is_conventional and (leak := leak_in(LocalSets(training, self.test), reads_samples=True)):
            yield f"Figures may be too high, because {leak}. Set data.test, or define groups(path) in the task's file."

    def labels(self) -> Labels | None:
        """Return the labels of the free samples, int64 [N], or None if they have none."""
        return labels_of(self._task, Subset(self._samples, self.free.tolist()))

    def test_labels(self) -> Labels | None:
        """Return the labels of the test samples, or None if they have none or are a stream."""
        return labels_of(self._task, self.test) if self.num_tests else None

    @cached_property
    def files(self) -> dict[str, range]:
        """The numbers of each file's samples, by its path below the common folder. Empty unless split by file."""
        if not self.is_by_file:
            return {}
        common = os.path.commonpath([file.parent for file in self._files])
        spans = starmap(range, pairwise([0, *accumulate(self._sizes)]))
        return {file.relative_to(common).as_posix(): span for file, span in zip(self._files, spans, strict=True)}

    def free_in(self, path: str) -> Indices:
        """Return the training samples in one of the files."""
        spans = dict(zip(self._files, self.files.values(), strict=True))
        return self.free[np.isin(self.free, spans.get(Path(path), ()))]

    def _held_out_for(self, share: Tensor) -> Indices:
        """Return the held-out samples that a peer may use. A site has only those of its file."""
        held_out = np.flatnonzero(self._is_held_out)
        if not self._has_sites:
            return held_out
        file_of = np.repeat(np.arange(len(self._sizes)), self._sizes)
        return held_out[np.isin(file_of[held_out], file_of[share.numpy()])]

    def with_held_out(self, share: Tensor) -> LocalSets:
        """Return `of(share)` with the samples on which its device judges a model."""
        held_out = self._held_out_for(share).tolist()
        return self.of(share)._replace(held_out=Subset(self._samples, held_out) if held_out else self.test)

    def files_of(self, share: Tensor) -> list[str]:
        """Return the names of the files that contain the samples `share`."""
        names, places = list(self.files), np.searchsorted(np.cumsum(self._sizes), share.numpy(), side="right")
        return [names[place] for place in np.unique(places)] if names else []

    def __len__(self) -> int:
        return sum(self._sizes)

    @property
    def groups(self) -> Labels | None:
        """The file of each free sample, or None if there is only one file."""
        return np.repeat(np.arange(len(self._files)), self._sizes)[self.free] if len(self._files) > 1 else None

    def listed(self, share: Tensor) -> DeviceData:
        """Return the settings of a real device that trains on `share` and holds out the common samples.

        Raises `ConfigError` if the samples are in several files, because a device reads only one.
        """
        if not len(share):
            return DeviceData(self._files[0], share)
        ends = np.cumsum(self._sizes)
        files = np.unique(np.searchsorted(ends, share.numpy(), side="right"))
        if len(files) > 1:
            raise ConfigError(f"peers.count: each daemon reads one file of data.path: write {len(self._files)}")
        begin, end = ends[files[0]] - self._sizes[files[0]], ends[files[0]]
        held_out = np.flatnonzero(self._is_held_out[begin:end])
        return DeviceData(self._files[files[0]], torch.cat([share - begin, torch.from_numpy(held_out)]))

    def of(self, share: Tensor) -> LocalSets:
        """Return the sets of a device with the samples `share` (int64) and no local test data."""
        if not self._task.needs_unseen or not len(share):
            return LocalSets(Subset(self._samples, share.tolist()), None, self._loader)
        own = np.concatenate([share.numpy(), self._held_out_for(share)])
        train, unseen = split_held_out(self._samples, own, self._is_unseen[own])
        return LocalSets(train, None, self._loader, unseen)

    def keep_tests(self, chosen: Tensor) -> None:
        """Reduce the test set to these samples."""
        self.test = Subset(self.test, chosen.tolist())

    def test_batch(self, most_streamed: int) -> Any:
        """Return the test set as one batch; of a stream, its first `most_streamed` samples."""
        samples = (self.test[place] for place in range(self.num_tests)) if self.num_tests else self.test
        return self._collate(list(islice(samples, self.num_tests or most_streamed)))

    @property
    def num_tests(self) -> int:
        """The size of the test set; 0 for a stream."""
        return len(self.test) if is_indexable(self.test) else 0

    def tensors(self) -> tuple[Data, Data] | None:
        """Return all samples and the test samples as tensors, or None if task or files do not allow it."""
        is_plain = self._loader is None or self._loader.collate_fn is default_collate
        if not is_plain or any(map(self._task.has_own, PLAIN)):
            return None
        samples, test = _in_tensors(self._samples), _in_tensors(self.test)
        return None if samples is None or test is None else (samples, test)


def _in_tensors(samples: Any) -> Data | None:
    if isinstance(samples, ConcatDataset):
        parts = [part for part in map(_in_tensors, samples.datasets) if part is not None]
        fit = len(parts) == len(samples.datasets)
        return Data(*map(torch.cat, zip(*parts, strict=True))) if fit else None
    if isinstance(samples, Subset):
        whole, places = _in_tensors(samples.dataset), torch.as_tensor(samples.indices, dtype=torch.int64)
        return None if whole is None else Data(whole.inputs[places], whole.targets[places])
    if type(samples) is TensorDataset and len(samples.tensors) == 2:
        return Data(*to_device(samples.tensors, torch.device("cpu")))
    return None


class Cohort(ABC):
    """Trains and evaluates rows of models for the classes in `models/`.

    `shares[i]` has the indices of peer i's samples in the training set. It is empty for a peer without data.
    """

    own_set: UserDataset | None = None
    """The source of the samples, if they are in files."""
    label_counts: Sequence[dict[int, int]] = ()
    """The number of each peer's samples by label, if the labels were read."""
    classes: ClassCounter | None = None
    """The classes of the test set, if the right answers are counted for each."""
    poison: Poison | None = None
    is_attacked = True
    """Whether the attackers, if there are any, attack at present."""
    user_metrics: UserMetrics | None = None
    """The functions of `measure.metrics`, if it is set."""
    own_first_model: Callable[[str], Tensor] | None = None
    """Returns the initial model [D] for a peer's name. None if all peers start from the common one."""
    public_of: Callable[[int], PublicSamples] | None = None
    """Returns a peer's outputs on the public samples, if the algorithm needs them."""
    sums_of: Callable[[int], ClassSums] | None = None
    """Returns the sums of a peer's embeddings, if the algorithm needs them."""

    measure: MeasureSettings | None = None
    """The scenario's settings, or cheaper ones."""
    site_loss: Callable[[int, Tensor], float | None] | None = None
    """Returns the loss of a model [D] on a peer's held-out samples, if the samples are in files."""

    def __init__(self, space: ParamSpace, first: Tensor, shares: Sequence[Tensor], each_round: RoundLength) -> None:
        self.space = space
        self._first = first
        self._shares = shares
        self.each_round = each_round

    def first_models(self, names: Sequence[str]) -> Tensor:
        """Return the initial models of these peers, [len(names), D]."""
        if self.own_first_model is None:
            return self._first.repeat(len(names), 1)
        return torch.stack([self.own_first_model(name) for name in names])

    def samples_of(self, peer: int) -> Tensor:
        """Return the sorted indices of the peer's samples in the training set, int64 [N]."""
        return self._shares[peer]

    def files_of(self, peer: int) -> list[str]:
        """Return the names of the files with the peer's samples, if the set was split by file."""
        return [] if self.own_set is None else self.own_set.files_of(self._shares[peer])

    def listed(self, peer: int) -> DeviceData:
        """Return the data settings of a real device with the peer's samples."""
        share = self._shares[peer]
        return DeviceData(None, share) if self.own_set is None else self.own_set.listed(share)

    @property
    def batch_size(self) -> int:
        return self.each_round.batch_size

    def num_samples(self, peer: int) -> int:
        return self._shares[peer].numel()

    def num_steps(self, peer: int, site: Weighting = UNWEIGHTED) -> int:
        batch_size, epochs, steps = self.each_round
        own = num_steps(self._shares[peer].numel(), batch_size, epochs=epochs, steps=steps)
        return site.common_steps(own, epochs, batch_size) if own and site.typical and not steps else own

    def relabel_of(self, peer: int) -> Callable[[Tensor], Tensor] | None:
        """Return the function that changes the peer's labels at present, if there is one."""
        poison = self.poison
        return poison.relabel if poison and self.is_attacked and peer in poison.peers else None

    def private_of(self, peer: int) -> Mapping[str, Tensor]:  # noqa: ARG002  most cohorts have none
        """Return the buffers of a peer's model that it does not exchange."""
        return {}

    def take_turn(self, peer: int) -> None:  # noqa: B027  most cohorts share no module
        """Put `private_of` a peer into the module that all peers share."""

    def set_private_state(self, peer: int, state: Mapping[str, Tensor]) -> None:  # noqa: B027  most cohorts have none
        """Store the parts of a real device's model that it does not exchange."""

    @abstractmethod
    def train(
        self, method: Method, st: Store, peers: Sequence[int], ctx: Ctx, steps: Sequence[int] | None = None
    ) -> npt.NDArray[np.float64]:
        """Run a round of local steps on the rows of `st`, which belong to `peers`. Return the mean losses [B].

        `steps` defaults to `num_steps`. A row whose model would not be finite stays unchanged, and its loss is NaN.
        """

    @abstractmethod
    def evaluator(self, peers: Sequence[int], rng: Rng) -> Evaluator:
        """Return an evaluator on the peers' local data, for mixing rules that use losses."""

    def public(self, peers: Sequence[int]) -> Public | None:
        """Return the peers' outputs on the public samples, if the algorithm needs them."""
        public_of = self.public_of
        return None if public_of is None else PublicOfRows([partial(public_of, peer) for peer in peers])

    def embedded(self, peers: Sequence[int]) -> Embedded | None:
        """Return the sums of the peers' embeddings, if the algorithm needs them."""
        sums_of = self.sums_of
        return None if sums_of is None else ClassSumsOfRows([partial(sums_of, peer) for peer in peers])

    @abstractmethod
    def classifies(self) -> bool:
        """Return whether the model gives each test sample a score for each class."""

    @abstractmethod
    def scores(self, x_BD: Tensor, peers: Sequence[int] | None = None) -> Tensor:
        """Return each row's metric on the test set, and its right answers in each of `classes`, float64 [B, 1 + C].

        `peers` are the rows' owners, if they have any.
        """


class StackedCohort(Cohort):
    """Computes many peers in each call; samples must be tensors of one shape. `threads` does not change results."""

    def __init__(
        self,
        model: StackedModel,
        train_set: Data,
        test_set: Data,
        first: Tensor,
        shares: Sequence[Tensor],
        each_round: RoundLength,
        *,
        threads: int = 1,
    ) -> None:
        super().__init__(model.space, first, shares, each_round)
        self.model = model
        self.train_set = train_set
        self.test_set = test_set
        self._threads = threads

    def train(
        self, method: Method, st: Store, peers: Sequence[int], ctx: Ctx, steps: Sequence[int] | None = None
    ) -> npt.NDArray[np.float64]:
        H = torch.tensor([self.num_steps(peer) for peer in peers] if steps is None else steps)
        batch_size, epochs, _ = self.each_round

        def oracle_of(rows: Tensor, ctx_b: Ctx) -> StackedOracle:
            return StackedOracle(
                self.model,
                self._training_data,
                [self._trained_on(peers[row]) for row in rows.tolist()],
                batch_size=batch_size,
                epochs=epochs,
                steps=H[rows].tolist(),
                rng=ctx_b.rng,
            )

        loss_B = train_rows(method, st, torch.arange(len(peers)), H, oracle_of, ctx.rows, threads=self._threads)
        return np.asarray(loss_B.numpy())

    def evaluator(self, peers: Sequence[int], rng: Rng) -> StackedEvaluator:
        return StackedEvaluator(self.model, self._training_data, [self._trained_on(peer) for peer in peers], rng)

    @cached_property
    def _training_data(self) -> Data:
        """The training set. Under an attack on labels, a copy with the attack's labels follows it."""
        if self.poison is None:
            return self.train_set
        inputs, targets = self.train_set
        return Data(torch.cat([inputs, inputs]), torch.cat([targets, self.poison.relabel(targets)]))

    def _trained_on(self, peer: int) -> Tensor:
        """Return the places of the peer's samples in `_training_data`."""
        return self._shares[peer] + len(self.train_set.targets) if self.relabel_of(peer) else self._shares[peer]

    def classifies(self) -> bool:
        return self.model.outputs(self._first[None], self.test_set.inputs[:2]).ndim == 3

    def scores(self, x_BD: Tensor, peers: Sequence[int] | None = None) -> Tensor:  # noqa: ARG002  all rows are alike
        if self.classes is None:
            return self.model.metric(x_BD, self.test_set)[:, None]
        is_right_BP = torch.empty(len(x_BD), len(self.test_set.targets), dtype=torch.bool)
        metric_B = self.model.metric(x_BD, self.test_set, is_right_BP)
        return torch.column_stack([metric_B, self.classes.count(is_right_BP)])
