"""The layers that `prepare_qat` adds for quantization-aware training.

A *quantizer* rounds its input by a scale and a zero point, which it derives from the range that its observer has seen.
Ranges and scales are floats, so mixes average them. Zero points and flags are integers, and stay at their site.
Quantizers are known by their attributes, because torchao has its own copies of torch's classes.
"""

from collections.abc import Set
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor, nn

INTEGERS = ("zero_point", "observer_enabled", "fake_quant_enabled")
COUNTER = "num_batches_tracked"


def quantizers_in(model: nn.Module) -> dict[str, Any]:
    """Return the quantizers under each of their names. FX gives one quantizer to several layers."""
    layers = model.named_modules(remove_duplicate=False)
    return {name: one for name, one in layers if hasattr(type(one), "calculate_qparams") and _has_integers(one)}


def quantizer_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers of all quantizers and their observers, under each of their names."""
    return {name: buffer for prefix, one in quantizers_in(model).items() for name, buffer in one.named_buffers(prefix)}


def integers_to_load(model: nn.Module, exchanged: Set[str]) -> dict[str, Tensor]:
    """Return the local buffers that complete the `exchanged` quantizers. A fused BatchNorm needs its counter too."""
    buffers = quantizer_buffers(model)
    if exchanged.isdisjoint(buffers):
        return {}
    buffers |= {name: one for name, one in model.named_buffers(remove_duplicate=False) if name.endswith(COUNTER)}
    return {name: one for name, one in buffers.items() if not one.is_floating_point()}


def awaits_first_batch(model: nn.Module) -> bool:
    """Return whether the first batch will give ranges their size, which is the number of channels."""
    quantizers = quantizers_in(model).values()
    is_empty = (one.observer_enabled and not _minimum_of(one).numel() for one in quantizers if _has_observer(one))
    return any(is_empty) and not any(map(_has_range, quantizers))


def renew_zero_point(quantizer: Any) -> None:
    """Derive the zero point from a mixed range. With an enabled observer, the next batch does that."""
    if not quantizer.observer_enabled and _has_range(quantizer):
        _, zero_point = quantizer.calculate_qparams()
        quantizer.zero_point.copy_(zero_point)


def _has_integers(layer: nn.Module) -> bool:
    return dict(layer.named_buffers(recurse=False)).keys() >= set(INTEGERS)


def _has_observer(quantizer: Any) -> bool:
    return hasattr(getattr(quantizer, "activation_post_process", None), "min_val")


def _minimum_of(quantizer: Any) -> Tensor:
    minimum: Tensor = quantizer.activation_post_process.min_val
    return minimum


def _has_range(quantizer: Any) -> bool:
    return _has_observer(quantizer) and bool(_minimum_of(quantizer).isfinite().any())
