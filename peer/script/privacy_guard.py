"""Keeps a script's weights at its site, unless only private steps have led to them. Imports torch.

The weights at the start of a round are *proven*. So are those after a private step from proven weights.
After `swarm.step`, only the newest ones stay proven.
"""

import zlib
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from aggregation.param_space import ParamSpace
from peer.errors import ConfigError, UnsafeScriptError
from peer.script.files import ScriptFiles, cancel_new_run, script_hash
from peer.script.local_buffers import local_buffers
from peer.script.observer.optimizers import after_steps
from peer.script.script import Script
from peer.store.snapshots import checkpoint_space
from peer.train.client.notices import (
    EARLIER_PLAN,
    EARLIER_SCHEDULER,
    NO_GUARANTEE,
    SCRIPT_FITTED,
    SPENT_BUDGET,
    UNCOMPARED_BUFFERS,
    UNUSABLE_RECORDS,
    NoticeHook,
)
from peer.train.client.settings import TrainConfig
from peer.train.models.layout import unwrapped
from peer.train.models.watch import named

if TYPE_CHECKING:
    from peer.script.private.steps import PrivateSteps

Checksums = tuple[tuple[str, int], ...]

NO_CALL = (
    "this swarm gives each record a guarantee (--epsilon), so the script needs this line before `join`: model,"
    " optimizer, loader = murmuration.make_private(model, optimizer, loader, epochs=N, max_grad_norm=1.0)"
)
NO_CLIENT = "a client of Flower cannot train with --epsilon; use a loop with murmuration.make_private and `join`"
NO_BUDGET = (
    "this site has no privacy budget left, so it cannot begin a run; start the earlier script, set train.measure_only"
    " in peer.toml to get the versions, or train in a new job or swarm, whose ε adds to the spent one"
)


class PrivacyGuard:
    """Watches the `private` steps of a model that exchanges `space`. Methods raise `UnsafeScriptError`."""

    def __init__(self, private: PrivateSteps, script: Script, space: ParamSpace) -> None:
        self.budget = private.budget
        self._model = script.model
        self._exchanged = {one.name for one in space.segments}
        self._buffers: Checksums | None = None  # at the start of the first round
        self._proven: list[Checksums] = []
        self._before_step: Checksums | None = None  # None: no private step has followed the last `swarm.step`
        stepped = set(private.parameters)
        outside = [name for name, one in self._model.named_parameters() if one.requires_grad and one not in stepped]
        if outside:
            raise UnsafeScriptError(
                f"the optimizer of make_private lacks {named(outside)}; add these parameters to it, or freeze them"
            )
        private.on_step = self._note_start_of_step
        after_steps(private.optimizer, self._note_end_of_step)

    @property
    def is_proven(self) -> bool:
        """Whether the model's present weights may leave the site."""
        return self._checksums() in self._proven

    def begin_round(self) -> None:
        """Call this when the model has the swarm's weights."""
        if self._buffers is None:
            self._buffers = _checksums_of(dict(self._model.named_buffers()))
        self._proven = [self._parameter_checksums() + self._buffers]
        self._before_step = None

    def note_step(self) -> None:
        """Call this in each `swarm.step`."""
        before, self._before_step = self._before_step, None
        if before is None:
            raise UnsafeScriptError(
                "swarm.step follows no step of the optimizer of make_private; call its step() on each batch"
            )
        self._check(before)
        del self._proven[:-1]  # a score without noise could choose an earlier one

    def check(self) -> None:
        """Call this before the trainer takes the model's weights."""
        self._check(self._checksums())

    def _check(self, found: Checksums) -> None:
        if found not in self._proven:
            changed = sorted({name for name, _ in set(found) ^ set(self._proven[-1])})
            raise UnsafeScriptError(
                f"the script has changed {named(changed)} without noise; after `join`, only the optimizer of"
                " make_private may change the model, and all buffers must be constant"
            )

    def _note_start_of_step(self) -> None:
        self._before_step = self._checksums()

    def _note_end_of_step(self) -> None:
        if self._before_step in self._proven:
            self._proven.append(self._checksums())

    def _checksums(self) -> Checksums:
        return self._parameter_checksums() + _checksums_of(dict(self._model.named_buffers()))

    def _parameter_checksums(self) -> Checksums:
        """`FrozenMonitor` samples the other parameters, because a pretrained model is large."""
        parameters = self._model.named_parameters()
        return _checksums_of({name: one for name, one in parameters if one.requires_grad or name in self._exchanged})


def guard_of(config: TrainConfig, script: Script, space: ParamSpace, on_notice: NoticeHook) -> PrivacyGuard | None:
    """Return the guard that the swarm needs, if any. Raises `ConfigError` before the earlier script's files change."""
    private = script.private
    if private is not None:
        private.on_spent = partial(on_notice, SPENT_BUDGET)
        private.on_not_finite = partial(on_notice, UNUSABLE_RECORDS)
    if private is not None and not config.privacy.epsilon:
        on_notice(NO_GUARANTEE, "The script calls make_private, but this swarm's messages have no guarantee.")
    if not config.privacy.epsilon or script.only_measures:
        return None
    try:
        private = _with_budget(config, script)
        guard = PrivacyGuard(private, script, space)
    except ConfigError:
        cancel_new_run(config.folder)
        raise
    _give_notices(private, script, space, on_notice)
    return guard


def _give_notices(private: PrivateSteps, script: Script, space: ParamSpace, on_notice: NoticeHook) -> None:
    plan = private.plan
    steps = f"{plan.max_steps:,} steps on about {private.batch_size:,} of {plan.count:,} records"
    on_notice(SCRIPT_FITTED, f"the privacy budget has {steps}, with the noise multiplier {plan.noise_multiplier:.3f}")
    if private.budget.is_plan_outdated:
        on_notice(EARLIER_PLAN, f"An earlier start has fixed {steps}, so other epochs, batches or data do not count.")
    if private.has_earlier_scheduler:
        says = "A scheduler is older than make_private. If it has a loader's length, members can read that exact size."
        on_notice(EARLIER_SCHEDULER, says)
    saved = unwrapped(script.model).state_dict().keys() if (local := local_buffers(script.model, space)) else ()
    if names := [name for name, one in local.items() if one.is_floating_point() and name in saved]:
        on_notice(UNCOMPARED_BUFFERS, f"No site sends or compares these buffers: {named(names)}.")


def _with_budget(config: TrainConfig, script: Script) -> PrivateSteps:
    """Return the script's steps, if they pay from this device's budget and the run can continue or begin."""
    if (private := script.private) is None:
        raise ConfigError(NO_CLIENT if script.is_client else NO_CALL)
    budget = private.budget
    if budget.folder != config.folder.parent.absolute() or budget.privacy.epsilon > config.privacy.epsilon:
        raise ConfigError("make_private has not got this device's budget; let the launcher pass on MURMURATION_BUDGET")
    resumes = checkpoint_space(config.folder, config.swarm) and ScriptFiles(config.folder, script_hash()).has_progress
    if budget.is_spent and not resumes:
        raise ConfigError(NO_BUDGET)
    return private


def _checksums_of(tensors: Mapping[str, Tensor]) -> Checksums:
    return tuple((name, zlib.crc32(_bytes_of(tensor))) for name, tensor in tensors.items())


def _bytes_of(tensor: Tensor) -> memoryview:
    flat = tensor.detach().to_dense().reshape(-1).to("cpu", copy=True)  # `numpy` would bar a resize of the tensor
    return flat.view(torch.uint8).numpy().data
