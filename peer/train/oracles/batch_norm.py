"""Batch normalisation: support for batches of one sample, and recalibration on local data. Imports torch.

Devices average their running statistics with the rest of the model. If their data differs, the averages fit no device.
So a device *recalibrates* a model before it uses or evaluates it: it recomputes the statistics on some training data,
like `torch.optim.swa_utils.update_bn`. It keeps the averages if they give a lower loss. Recalibration affects neither
training nor the exchanged vector.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase  # other libraries' layers derive from no public class
from torch.utils.data import Subset

from aggregation.param_space import ParamSpace
from aggregation.selectors import frozen_layers
from peer.train.batches import size_of
from peer.train.data.splits import is_indexable
from peer.train.models.statistics import TrainsWithAverages

Choice = Literal["auto", "shared", "local"]
"""`shared`: the members' averages. `local`: recalibrated statistics. `auto`: the ones with the lower loss."""

NUM_SAMPLES = 128
"""Samples for recalibration. Fewer than 32 would give noisy statistics."""

_IS_SINGLE = "murmuration_is_single"


def allow_single_samples(model: nn.Module) -> None:
    """Make batch normalisation use its running statistics for a batch with one value per channel.

    torch rejects such a batch, so a last batch of one sample would stop training in every epoch. Layers without running
    statistics are unchanged.
    """
    for layer in model.modules():
        if isinstance(layer, _BatchNorm) and layer.track_running_stats and not hasattr(layer, _IS_SINGLE):
            setattr(layer, _IS_SINGLE, False)
            layer.register_forward_pre_hook(_before)
            layer.register_forward_hook(_after)


def normalises_batches(model: nn.Module) -> bool:
    """Return whether `model` has batch normalisation."""
    return any(isinstance(layer, _BatchNorm) for layer in model.modules())


def _before(layer: nn.Module, inputs: tuple[Any, ...]) -> None:
    values = inputs[0]
    if layer.training and values.ndim > 1 and values.numel() == values.shape[1]:
        setattr(layer, _IS_SINGLE, True)
        layer.training = False


def _after(layer: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:  # noqa: ARG001  a hook of torch
    if getattr(layer, _IS_SINGLE):
        setattr(layer, _IS_SINGLE, False)
        layer.training = True


def averaged_layers(model: nn.Module, space: ParamSpace) -> list[_NormBase]:
    """Return the layers that can be recalibrated, because their running statistics are the members' averages.

    This excludes frozen layers, which keep the pretrained statistics, and each `TrainsWithAverages`.
    """
    exchanged = {segment.name for segment in space.segments}
    others = {layer for _, layer in frozen_layers(model)}
    others |= {one.norm for one in model.modules() if isinstance(one, TrainsWithAverages) and one.norm is not None}
    return [
        layer
        for name, layer in model.named_modules()
        if isinstance(layer, _NormBase) and f"{name}.running_mean".lstrip(".") in exchanged and layer not in others
    ]


def calibration_subset(samples: Any) -> Any:
    """Return a fixed random subset of `NUM_SAMPLES` samples. A stream is returned unchanged."""
    if not is_indexable(samples):
        return samples
    order = torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))  # sets are often sorted by class
    return Subset(samples, order[:NUM_SAMPLES].tolist())


@torch.no_grad()
def fit_statistics(
    model: nn.Module,
    layers: Sequence[_NormBase],
    batches: Sequence[Any],
    loss: Callable[[nn.Module, Any], Tensor],
    choice: Choice = "auto",
) -> bool:
    """Choose the running statistics of `layers` in place. Return whether they were recalibrated.

    `batches` are local training data, and batches of one sample are skipped. `loss(model, batch)` runs the model. The
    other layers are unchanged.
    """
    batches = [batch for batch in batches if size_of(batch) > 1]
    if choice == "shared" or not layers or not batches:
        return False

    def mean_loss() -> float:
        sizes = [size_of(batch) for batch in batches]
        return sum(float(loss(model, b)) * size for b, size in zip(batches, sizes, strict=True)) / sum(sizes)

    model.eval()
    averages = [(layer.running_mean.clone(), layer.running_var.clone()) for layer in layers]  # type: ignore[union-attr]
    is_better = False
    try:
        before = mean_loss() if choice == "auto" else math.nan
        with _learning_statistics(layers) as begin_batch:
            for number, batch in enumerate(batches, 1):
                begin_batch(number)
                loss(model, batch)
        after = mean_loss()
        is_better = after < before or (math.isnan(before) and math.isfinite(after))
    finally:
        if not is_better:
            for layer, (mean, variance) in zip(layers, averages, strict=True):
                layer.running_mean.copy_(mean)  # type: ignore[union-attr]
                layer.running_var.copy_(variance)  # type: ignore[union-attr]
    return is_better


@contextmanager
def _learning_statistics(layers: Sequence[_NormBase]) -> Iterator[Callable[[int], None]]:
    """Make only `layers` average the statistics of all batches. Call the yielded function before batch 1, 2, ..."""

    def begin_batch(number: int) -> None:
        for layer in layers:
            layer.momentum = 1 / number  # InstanceNorm has no cumulative average

    before = [(layer.momentum, layer.num_batches_tracked) for layer in layers]
    for layer in layers:
        layer.train()
        layer.num_batches_tracked = None
    try:
        yield begin_batch
    finally:
        for layer, (momentum, count) in zip(layers, before, strict=True):
            layer.eval()
            layer.momentum, layer.num_batches_tracked = momentum, count
