"""Implements `murmuration.make_private`. Imports torch and Opacus."""

import math
import numbers
import os
import warnings
from typing import Any

from opacus.validators import ModuleValidator  # type: ignore[import-untyped]  # it has no stubs
from opacus.validators.errors import IllegalModuleConfigurationError  # type: ignore[import-untyped]  # ditto
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import ConcatDataset, DataLoader, RandomSampler, SequentialSampler, Subset

from peer.config.swarm_file import MAX_EPSILON, MIN_EPSILON, PrivacySettings
from peer.errors import TrainerError
from peer.script.joining import private_calls
from peer.script.private.loader import PrivateLoader
from peer.script.private.steps import PrivateSteps
from peer.script.private.trial import check_on_made_up_inputs
from peer.script.process import is_distributed
from peer.train.client.script_budget import BudgetPlace, take_budget_place
from peer.train.private.budget import PrivacyBudget
from peer.train.team.workers import is_importing_script

MAX_EPOCHS = 100_000
RECURRENT = {kind: f"DP{kind.__name__}(...)" for kind in (nn.LSTM, nn.GRU, nn.RNN)} | {
    kind: f"DP{kind.__name__}(..., bias=True)" for kind in (nn.LSTMCell, nn.GRUCell, nn.RNNCell)
}
NO_GUARANTEE = (
    "make_private gives no guarantee for a swarm's messages here; that needs a swarm, a job or a demo with --epsilon"
)


def make_private(
    model: nn.Module, optimizer: Optimizer, loader: DataLoader[Any], **options: Any
) -> tuple[nn.Module, Optimizer, PrivateLoader]:
    """Make the steps private, with the budget that the daemon has named. `private_steps` describes the `options`."""
    if any(one.budget.folder for one in private_calls):
        raise _error("a script has one budget, so call it once, with the epochs of all phases")
    is_worker = is_importing_script()  # the budget belongs to its parent
    place = None if is_worker else take_budget_place()
    if is_worker:
        options["epsilon"] = options.get("epsilon") or MIN_EPSILON
    steps = private_steps(model, optimizer, loader, place, **options)
    if place is None and not is_worker:
        warnings.warn(NO_GUARANTEE, stacklevel=3)
    private_calls.append(steps)
    return model, optimizer, steps.loader


def private_steps(
    model: nn.Module,
    optimizer: Optimizer,
    loader: DataLoader[Any],
    place: BudgetPlace | None,
    *,
    epochs: int,
    max_grad_norm: float,
    epsilon: float | None = None,
    loss_reduction: str = "mean",
) -> PrivateSteps:
    """Return the steps that pay from the budget at `place`, or else from one in memory. Raises `TrainerError`."""
    _check_options(epochs, max_grad_norm, epsilon, loss_reduction)
    _check_model(model, optimizer)
    batch_size = _batch_size_of(loader)
    if place is not None:
        privacy = place.privacy.at_most(epsilon or 0.0)
    elif epsilon is not None:
        privacy = PrivacySettings(epsilon=epsilon)
    else:
        raise _error("no swarm with --epsilon has started this script; pass an ε, such as epsilon=3")
    check_on_made_up_inputs(model, loader)
    records: Any = loader.dataset
    budget = PrivacyBudget(privacy, place.folder if place else None, len(records), batch_size, int(epochs))
    return PrivateSteps(model, optimizer, loader, budget, clip=float(max_grad_norm), loss_reduction=loss_reduction)


def _error(reason: str) -> TrainerError:
    return TrainerError(f"murmuration.make_private: {reason}")


def _check_options(epochs: object, max_grad_norm: object, epsilon: object, loss_reduction: object) -> None:
    if not (isinstance(epochs, numbers.Integral) and 1 <= int(epochs) <= MAX_EPOCHS):
        raise _error(f"`epochs` is a whole number from 1 to {MAX_EPOCHS:,}, not {epochs!r}")
    if not (isinstance(max_grad_norm, numbers.Real) and 0 < float(max_grad_norm) < math.inf):
        raise _error(f"`max_grad_norm` is one number above 0, such as 1.0, not {max_grad_norm!r}")
    if not (epsilon is None or (isinstance(epsilon, numbers.Real) and MIN_EPSILON <= float(epsilon) <= MAX_EPSILON)):
        raise _error(f"`epsilon` is a number from {MIN_EPSILON:g} to {MAX_EPSILON:g}, not {epsilon!r}")
    if loss_reduction not in ("mean", "sum"):
        raise _error(f'`loss_reduction` is "mean" or "sum", not {loss_reduction!r}')


def _check_model(model: object, optimizer: object) -> None:
    if not (isinstance(model, nn.Module) and isinstance(optimizer, Optimizer)):
        raise _error("the first arguments are a torch module and its optimizer")
    if is_distributed() or int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise _error("only one process can train privately; start the script without torchrun")
    if any(hasattr(one, "grad_sample") for one in model.parameters()):
        raise _error("the model already has the hooks of Opacus; remove PrivacyEngine, or the earlier call")
    if any(state.get("step", 0) or "momentum_buffer" in state for state in optimizer.state.values()):
        raise _error("the optimizer has the state of earlier steps without noise; pass a new one")
    for name, layer in model.named_modules():
        if not any(one.requires_grad for one in layer.parameters(recurse=False)):
            continue
        if (kind := next((kind for kind in RECURRENT if isinstance(layer, kind)), None)) is not None:
            raise _error(
                f"Opacus has no gradient for each record of the layer {name or 'model'!r}; add `from"
                f" opacus.layers.dp_rnn import DP{kind.__name__}`, and replace nn.{kind.__name__}(...) by"
                f" {RECURRENT[kind]}"
            )
        errors = [one for one in ModuleValidator.validate(layer) if type(one) is not IllegalModuleConfigurationError]
        if errors or any(True for _ in layer.buffers()):
            raise _error(
                f"the layer {name or 'model'!r} ({type(layer).__name__}) has running statistics, other buffers or no"
                " gradient for each record; use GroupNorm for BatchNorm, freeze the layer, or add `from"
                " opacus.validators import ModuleValidator` and `model = ModuleValidator.fix(model)` before you make"
                " the optimizer"
            )


def _batch_size_of(loader: Any) -> int:
    """Opacus ignores the sampler, so it would also train on the rows that a sampler holds out."""
    if not isinstance(loader, DataLoader) or loader.batch_size is None:
        raise _error("the third argument is a DataLoader with a batch_size")
    sampler, records = loader.sampler, loader.dataset
    is_whole_pass = type(sampler) in (SequentialSampler, RandomSampler) and len(sampler) == len(records)  # type: ignore[arg-type]  # both are sized
    if not is_whole_pass:
        raise _error("the loader must read all of a Dataset with a length; replace its sampler or stream by a Subset")
    if isinstance(records, Subset | ConcatDataset) and len(set(origins := _origins(records))) < len(origins):
        raise _error("the Dataset repeats records, so their ε would add up; list each record once")
    return loader.batch_size


def _origins(records: Any) -> list[tuple[int, int]]:
    """Return the id of each item's innermost Dataset, and its place there."""
    if isinstance(records, ConcatDataset):
        return [origin for part in records.datasets for origin in _origins(part)]
    if isinstance(records, Subset):
        inner = _origins(records.dataset)
        return [inner[place] for place in records.indices]
    return [(id(records), place) for place in range(len(records))]
