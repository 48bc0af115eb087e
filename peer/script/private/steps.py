"""Replaces the gradient of a script's optimizer before each of its steps. Imports torch and Opacus.

    g = (Σ clip_C(g_i) + N(0, (zC)² I)) / (q·n)      over a batch that has each record i with the probability q

n is the noisy count. Opacus computes each g_i in the backward pass.
"""

import math
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader

from aggregation.privacy import normal
from peer.errors import UnsafeScriptError
from peer.script.observer.optimizers import before_steps, live_objects
from peer.script.observer.record_gradients import RecordGradients
from peer.script.private.loader import Drawn, PrivateLoader
from peer.store.privacy_ledger import NoisePlan
from peer.train.private import budget
from peer.train.private.budget import PrivacyBudget
from peer.train.private.gradients import clipped_sums

BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
NO_PLAN = NoisePlan(count=1, count_epsilon=0.0, sample_rate=0.0, noise_multiplier=0.0, max_steps=0)  # without a ledger
SPENT = "The privacy budget has ended the script's loop early."
NOT_FINITE = "The gradient is not finite for most records of this site, so its steps have mostly noise."
JUDGED_RECORDS = 100  # for each look at the share of such records


class PrivateSteps:
    """Makes the steps of `optimizer` private. A step without a budget changes nothing.

    `on_spent` gets a sentence when the script first wants such a step, and `on_not_finite` when most records count as
    zero. `on_step` is called before each step.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        loader: DataLoader[Any],
        privacy_budget: PrivacyBudget,
        *,
        clip: float,
        loss_reduction: str,
    ) -> None:
        self.model, self.optimizer, self.budget = model, optimizer, privacy_budget
        self.plan = plan = privacy_budget.plan or NO_PLAN
        self.loader = PrivateLoader(loader, plan.sample_rate, round(1 / (plan.sample_rate or 1)), self._clear)
        self.has_earlier_scheduler = any("initial_lr" in group for group in optimizer.param_groups)
        self.is_overdrawn = False  # the last step had no budget
        self.on_spent: Callable[[str], None] = warnings.warn
        self.on_not_finite: Callable[[str], None] = warnings.warn
        self.on_step: Callable[[], None] = lambda: None
        self._clip = clip
        self._has_named_end = False
        self._are_finite: list[bool] = []  # of the newest records
        self._num_steps = 0  # of this process
        self._batch_norms = {name: layer for name, layer in model.named_modules() if isinstance(layer, BATCH_NORMS)}
        counting = [one for one in live_objects(*BATCH_NORMS) if _has_count(one)]
        self._outer_norms = {one: int(one.num_batches_tracked) for one in counting}
        self._records = RecordGradients(model, loss_reduction)
        before_steps(optimizer, self._before_step)

    @property
    def batch_size(self) -> int:
        """The expected records of a batch, by the noisy count."""
        return math.ceil(self.plan.count / len(self.loader))

    @property
    def parameters(self) -> list[Tensor]:
        """The parameters of the optimizer."""
        return [one for group in self.optimizer.param_groups for one in group["params"]]

    def may_step(self) -> bool:
        """Return whether the budget has a further step. Call it only if the script wants one."""
        if self.budget.is_spent and not self._has_named_end:
            self._has_named_end = True
            self.on_spent(SPENT)
        return not self.budget.is_spent

    def forget_batches(self) -> None:
        """Note that we have skipped the drawn batches, because the loop resumes behind them."""
        self.loader.fresh.clear()

    def remove_hooks(self) -> None:
        """Let the last lines train or pickle the model. The hooks would keep the gradients of each batch."""
        self._records.remove_hooks()

    def _clear(self) -> None:
        """A frozen parameter could otherwise keep a gradient without noise."""
        self._records.clear()
        self.optimizer.zero_grad(set_to_none=True)

    @torch.no_grad()
    def _before_step(self, arguments: Sequence[object]) -> None:
        if any(map(callable, arguments)):
            raise UnsafeScriptError("a closure computes gradients without noise; call optimizer.step() without one")
        self._check_layers()
        if not self._num_steps % len(self.loader):
            self._check_steering()
        drawn = self._drawn()
        self._records.check_seen()
        self._records.check_rows(drawn.num_rows)
        gradients = {one: self._gradients_of(one, drawn) for one in self.parameters if one.requires_grad}
        self._count_unusable(list(gradients.values()))
        self.forget_batches()
        self._clear()
        self._num_steps += 1
        self.on_step()
        self.is_overdrawn = not (self.may_step() and self.budget.pay(1, begins_round=False))
        if self.is_overdrawn:
            return
        divisor = self.plan.sample_rate * self.plan.count
        sizes = [parameter.numel() for parameter in gradients]
        noise = torch.from_numpy(normal(budget.fresh_seed(), sum(sizes))).mul_(self.plan.noise_multiplier * self._clip)
        totals = clipped_sums(list(gradients.values()), self._clip)
        for parameter, total, its_noise in zip(gradients, totals, torch.split(noise, sizes), strict=True):
            noisy = total + its_noise.to(total)
            parameter.grad = (noisy / divisor).view(parameter.shape).to(parameter.dtype)

    def _count_unusable(self, gradients: Sequence[Tensor]) -> None:
        """The result has no noise, so it must only reach the site's own log and status."""
        self._are_finite += torch.stack([one.sum(dim=1).cpu() for one in gradients]).isfinite().all(dim=0).tolist()
        if len(self._are_finite) >= min(JUDGED_RECORDS, self.plan.count):
            if 2 * sum(self._are_finite) < len(self._are_finite):
                self.on_not_finite(NOT_FINITE)
            self._are_finite.clear()

    def _drawn(self) -> Drawn:
        if len(fresh := self.loader.fresh) != 1:
            raise UnsafeScriptError(
                f"optimizer.step() follows {len(fresh) or 'no'} new batches of the loader that make_private has"
                " returned; take exactly one step on each batch, and skip or accumulate none"
            )
        return fresh[0]

    def _gradients_of(self, parameter: Tensor, drawn: Drawn) -> Tensor:
        """Return the gradient of each record, [records, entries]."""
        found = getattr(parameter, "grad_sample", None)
        if isinstance(found, Tensor) and len(found) == drawn.num_rows:
            return found.reshape(drawn.num_rows, -1)[: drawn.num_records].float()
        names: dict[Tensor, str] = {one: name for name, one in self.model.named_parameters()}
        if parameter not in names:
            raise UnsafeScriptError("the optimizer has a parameter outside the model; put it into the model")
        if found is None:
            raise UnsafeScriptError(
                f"Opacus has no gradients of {names[parameter]}; call its layer and backward() in training mode, freeze"
                " it if it is unused, unfreeze nothing after make_private, and evaluate under torch.no_grad()"
            )
        if isinstance(found, list):
            raise UnsafeScriptError("a step has had several backward passes; call backward() once for each batch")
        raise UnsafeScriptError(
            f"the layer of {names[parameter]} has had another number of rows than the batch has records; give it one"
            " row for each record in the first dimension, or freeze it"
        )

    def _check_layers(self) -> None:
        for name, layer in self._batch_norms.items():
            if layer.training or not layer.track_running_stats:
                raise UnsafeScriptError(
                    f"the layer {name!r} ({type(layer).__name__}) computes statistics across records; use GroupNorm or"
                    " LayerNorm, or freeze the layer and keep it in evaluation mode"
                )
        if any(one.training and int(one.num_batches_tracked) != seen for one, seen in self._outer_norms.items()):
            raise UnsafeScriptError("a BatchNorm outside the model mixes the records; call eval() on its module")

    def _check_steering(self) -> None:
        """Reject objects by which losses steer the steps. They leave no mark in the optimizer."""
        for one in live_objects(ReduceLROnPlateau, torch.amp.GradScaler):
            if isinstance(one, torch.amp.GradScaler) and one.is_enabled():
                raise UnsafeScriptError("GradScaler follows gradients without noise; use bfloat16 without a scaler")
            if getattr(one, "optimizer", None) is self.optimizer:
                raise UnsafeScriptError(
                    "ReduceLROnPlateau follows a score without noise; use a fixed schedule, such as CosineAnnealingLR"
                )


def _has_count(layer: nn.Module) -> bool:
    count = getattr(layer, "num_batches_tracked", None)
    return isinstance(count, Tensor) and not count.is_meta
