"""The oracle of DP-SGD. Each gradient is

    S = Σ clip_C(g_u) + N(0, (zC)² I)        over a sample that has each record or person u with probability q
    g = S / max(q·n + 2z√D, ‖S‖/C)

g_u is the gradient of a record, or the mean over a person's records. n is the noisy count. The divisor uses nothing
secret. It shortens the steps of a site whose sum is mostly noise, and of one whose data has grown since the count.

`LocalOracle` gets an empty training set. So its losses, statistics and label counts cannot depend on a record.

Shapes: N records, U records or persons, D exchanged parameters.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import Subset

from aggregation.param_space import ParamSpace
from aggregation.privacy import normal, uniform
from aggregation.seeding import torch_seeded
from peer.errors import TrainerError
from peer.status.device import PrivacyStatus
from peer.store.privacy_ledger import NoisePlan
from peer.train.client.notices import NoticeHook
from peer.train.client.settings import TRIAL, TrainConfig
from peer.train.conventions.recognition import recognise
from peer.train.data.loaders import is_float64, to_device
from peer.train.data.splits import LocalSets, is_indexable, unwrapped
from peer.train.local_task import LocalTask
from peer.train.oracles.base import Count, ProgressHook
from peer.train.oracles.local import LocalOracle
from peer.train.private import budget
from peer.train.private.gradients import BatchGradients, SingleGradients, clipped_sum
from peer.train.task import task_traits

DAMPING = 2.0
MAX_READ = 32  # images or texts that pass a pretrained model at once


class PrivateOracle(LocalOracle):
    """Reads `data.path`, and returns only noisy gradients. Raises `TrainerError` if the data do not allow that.

    No records are held out, because most splits move other records when one is added.
    """

    def __init__(
        self,
        model: nn.Module,
        space: ParamSpace,
        task: LocalTask,
        config: TrainConfig,
        device: torch.device,
        on_progress: ProgressHook,
        on_notice: NoticeHook,
    ) -> None:
        kind = BatchGradients if task_traits(config.task.name).keeps_records_apart else SingleGradients
        self._gradients = kind(model, space, task)
        self._records, self._collate_records = _records_of(task, config)
        self._unit_N = _units_of(self._records, config)
        self.num_units = int(self._unit_N.max()) + 1
        self.budget = budget.PrivacyBudget(config.privacy, config.folder.parent, self.num_units, config.batch_size)
        self._num_paid = 0
        nothing = LocalSets(train=[], held_out=None)
        super().__init__(model, space, task, nothing, task.common_test(), config, device, on_progress, on_notice)
        if config.node == TRIAL:  # members use the recorded outputs, which do not depend on their records
            self.doubt = recognise(task, model, self._records, self._collate_records)
        if self.budget.plan is None:
            on_notice("privacy_ledger_missing", f"{config.folder.parent} has no ledger, so this device only mixes")
        else:
            self.num_samples = self.budget.plan.count

    def begin_round(self, permutation: Callable[[int], torch.Generator], count: Count | None = None) -> int:  # noqa: ARG002  members know this generator
        usual = self._config.local_steps
        self._num_steps = self._num_paid = self.budget.pay(usual if count is None else count(usual))
        return self._num_steps

    def hold_back_control(self) -> tuple[Any, Any]:
        """Stop training on a fifth of the units, for an audit. Return the remaining records, and theirs."""
        is_used_N = self._unit_N % 5 < 4
        used, unused = (Subset(self._records, np.flatnonzero(mask).tolist()) for mask in (is_used_N, ~is_used_N))
        self._records = used
        self._unit_N = self._unit_N[is_used_N]
        return used, unused

    def privacy_status(self) -> PrivacyStatus:
        return self.budget.status()

    def __call__(self, x: Tensor, h: int) -> tuple[Tensor, Tensor]:
        """Return a noisy gradient [1, D] on a new sample. The loss is NaN, because it has no noise."""
        self._on_progress("training", h, self._num_steps)
        loss = x.new_full((1,), math.nan)
        self._num_paid = self._num_paid or self.budget.pay(1, begins_round=False)  # some steps need two gradients
        plan = self.budget.plan
        if not self._num_paid or plan is None:
            return torch.zeros_like(x), loss
        self._num_paid -= 1
        sum_D = self._noisy_sum(x[0], plan)
        noise_length = plan.noise_multiplier * math.sqrt(self._space.width)
        divisor = plan.sample_rate * plan.count + DAMPING * noise_length
        divisor = max(divisor, float(sum_D.norm()) / self._config.privacy.clip)
        return (sum_D / divisor).to(x)[None], loss

    def loss(self, x: Tensor, h: int) -> Tensor:  # noqa: ARG002  the interface
        raise TrainerError("privacy.epsilon: the local step needs losses, which no noise hides; choose another step")

    def _noisy_sum(self, x_D: Tensor, plan: NoisePlan) -> Tensor:
        """Return S, float64 [D]."""
        clip = self._config.privacy.clip
        is_sampled_U = uniform(budget.fresh_seed(), self.num_units) <= plan.sample_rate
        sum_D = torch.from_numpy(normal(budget.fresh_seed(), self._space.width)) * (plan.noise_multiplier * clip)
        self._gradients.load(x_D)
        with torch_seeded(int.from_bytes(budget.fresh_seed()[:7]), self._device):  # for dropout and augmentation
            for gradients_UD in self._unit_gradients(np.flatnonzero(is_sampled_U[self._unit_N])):
                sum_D += clipped_sum(gradients_UD, clip)
        self._gradients.check()
        for span in self._space.untrained:
            sum_D[span] = 0.0
        return sum_D

    def _unit_gradients(self, places_N: NDArray[np.int64]) -> Iterator[Tensor]:
        """Yield the mean gradients [U, D] of the units that have the records `places_N`, some units at a time."""
        places_N = places_N[self._unit_N[places_N].argsort(kind="stable")]
        _, unit_N, size_U = np.unique(self._unit_N[places_N], return_inverse=True, return_counts=True)
        at_once = self._gradients.at_once
        if not task_traits(self._config.task.name).has_columns:
            at_once = min(at_once, MAX_READ)
        for first in range(0, len(size_U), at_once):
            sizes = torch.from_numpy(size_U[first : first + at_once])
            sums_UD = torch.zeros(len(sizes), self._space.width)
            begin, end = unit_N.searchsorted([first, first + at_once])
            for start in range(begin, end, at_once):
                self._on_progress("computing gradients", start, len(places_N))
                piece = slice(start, min(end, start + at_once))
                gradients_ND = self._gradients.of(self._batch_of(places_N[piece].tolist()))
                sums_UD.index_add_(0, torch.from_numpy(unit_N[piece] - first), gradients_ND.float().cpu())
            yield sums_UD / sizes[:, None]

    def _batch_of(self, places: list[int]) -> Any:
        batch = self._collate_records(Subset(self._records, places).__getitems__(list(range(len(places)))))
        return to_device(batch, self._device, keeps_float64=is_float64(self._model))


def _records_of(task: LocalTask, config: TrainConfig) -> tuple[Any, Callable[[Any], Any]]:
    """Return the training set, and the function that makes its batches."""
    if config.data.path is None:
        raise TrainerError("data.path is missing in peer.toml; write the file or folder with this device's data there")
    given = task.data(str(config.data.path))
    records, loader = unwrapped(given)
    if not is_indexable(records) or (loader is not None and given.batch_size is None):
        raise TrainerError("privacy.epsilon: the data must be single records in a list or a Dataset, not a stream")
    if (marks := getattr(records, "is_held_out", None)) is not None:
        records = Subset(records, np.flatnonzero(~np.asarray(marks, dtype=np.bool_)).tolist())
    if not len(records):
        raise TrainerError(f"{config.data.path}: no samples")
    return records, task.collate if loader is None else loader.collate_fn


def _units_of(records: Any, config: TrainConfig) -> NDArray[np.int64]:
    """Return the number of each record's unit, from 0."""
    if config.privacy.unit == "record":
        return np.arange(len(records))
    persons_N = records.persons
    if persons_N is None or not persons_N.all():
        column = config.task.params["person"]
        raise TrainerError(f"{config.data.path}: the guarantee is for persons, so each row needs a value in {column!r}")
    units_N: NDArray[np.int64] = np.unique(persons_N, return_inverse=True)[1]
    return units_N
