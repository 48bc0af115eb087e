"""Names the remedy for a model that changes its tensors. Imports torch.

Members agree on the names and shapes of the exchanged tensors at the start. So each remedy gives them their final form
before that.
"""

from collections.abc import Collection
from itertools import chain

from torch import nn
from torch.nn.parameter import is_lazy

from aggregation.param_space import ParamSpace
from peer.errors import ConfigError, TrainerError
from peer.quoting import listed
from peer.train.models.layout import unwrapped
from peer.train.models.pruning import MASK, ORIGINAL
from peer.train.models.quantizers import awaits_first_batch

MAX_NAMED = 3

FORWARD = "run one forward pass before murmuration.join, as by `model(inputs)`"
IN_NEW_SWARM = "and train in a new swarm"


def check_sizes_known(model: nn.Module) -> None:
    """Raise `TrainerError` if the first batch will give tensors of a script's `model` their size."""
    if lazy := [name for name, one in chain(model.named_parameters(), model.named_buffers()) if is_lazy(one)]:
        raise TrainerError(f"the model's lazy layers have no size yet: {listed(lazy, MAX_NAMED)}; {FORWARD}")
    if awaits_first_batch(model):
        raise TrainerError(f"the model's ranges for quantization have no size yet; {FORWARD}")


def check_tensors(model: nn.Module, space: ParamSpace) -> None:
    """Raise `ConfigError` if a tensor of `space` has lost its name or its shape in a script's `model`."""
    shapes = _shapes_in(model) | _shapes_in(unwrapped(model))
    found = {one: shapes.get(one.shared_name) for one in space.segments}
    if gone := [one.shared_name for one, shape in found.items() if shape is None]:
        remedy = remedy_for(model, gone)
        raise ConfigError(f"the model has lost tensors that the members mix: {listed(gone, MAX_NAMED)}; {remedy}")
    resized = {one: shape or () for one, shape in found.items() if shape != one.shape}
    if changes := [f"{one.shared_name} from {list(one.shape)} to {list(shape)}" for one, shape in resized.items()]:
        remedy = f"give them their final shape before murmuration.join, {IN_NEW_SWARM}"
        if all(one.kind == "buffer" for one in resized):
            remedy = f"{FORWARD}, or register a buffer that keeps changing with persistent=False, {IN_NEW_SWARM}"
        raise ConfigError(f"tensors that the members mix have changed their shape: {listed(changes, 1)}; {remedy}")


def remedy_for(model: nn.Module, names: Collection[str]) -> str:
    """Return the advice for a model that has got or lost the tensors with these `names`."""
    present = _shapes_in(model) | _shapes_in(unwrapped(model))
    if any(name.removesuffix(ORIGINAL) + MASK in present for name in names):
        return (
            'call prune.identity(layer, "weight") before murmuration.join, test `layer.weight_mask.all()` instead of '
            f"`not prune.is_pruned(layer)`, {IN_NEW_SWARM}"
        )
    if any(name.endswith(MASK) and name.removesuffix(MASK) + ORIGINAL in names for name in names):
        return "call prune.remove only after the `with` block of murmuration.join, or after loading the export"
    return (
        "build the whole model first, with its adapters, weight_norm, spectral_norm, parametrizations and prepare_qat, "
        f"keep its layers until training has ended, {IN_NEW_SWARM}"
    )


def _shapes_in(model: nn.Module) -> dict[str, tuple[int, ...]]:
    tensors = chain(model.named_parameters(remove_duplicate=False), model.named_buffers(remove_duplicate=False))
    return {name: tuple(one.shape) for name, one in tensors if not is_lazy(one)}
