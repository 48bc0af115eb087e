"""Mixed precision: only a model's forward pass uses bfloat16. Imports torch.

Parameters, losses and metrics stay float32. So a team's functions get the same types on all hardware.
"""

import contextlib
import copy
from collections.abc import Iterator, Mapping
from typing import Any, Literal

import torch
from torch import Tensor, nn

Precision = Literal["auto", "float32", "bfloat16"]
SMALL_MODEL = 100_000  # parameters; below this, conversions on a CPU cost more than they save
_CPU_UNITS = ("amx_bf16", "avx512_bf16")
"""Without one of these, bfloat16 matrix products on a CPU are many times slower than float32 ones."""


def uses_bfloat16(precision: Precision, model: nn.Module, device: torch.device, *, suits_task: bool) -> bool:
    """Return whether forward passes use bfloat16. "auto" chooses it only if it suits the task and saves time."""
    if precision != "auto":
        return precision == "bfloat16"
    is_small = device.type == "cpu" and sum(parameter.numel() for parameter in model.parameters()) < SMALL_MODEL
    return suits_task and not is_small and has_bfloat16(device)


def has_bfloat16(device: torch.device) -> bool:
    """Return whether the device supports bfloat16 in hardware. A GPU must be the current one."""
    if device.type == "cuda":
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    if device.type == "xpu":
        return bool(torch.xpu.is_bf16_supported(including_emulation=False))
    if device.type == "cpu":
        found: Mapping[str, Any] = getattr(torch.cpu, "get_capabilities", dict)()  # older releases have none
        return any(found.get(unit, False) for unit in _CPU_UNITS)
    return False


@contextlib.contextmanager
def computing_in_bfloat16(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Run each call of `model` under autocast, and convert its outputs to float32."""
    plain, own = model.forward, vars(model).get("forward")

    def forward(*args: Any, **named: Any) -> Any:
        with torch.autocast(device.type, dtype=torch.bfloat16):
            output = plain(*args, **named)
        return converted(output, torch.bfloat16, torch.float32)

    vars(model)["forward"] = forward  # compiled models do not allow a normal assignment
    try:
        yield
    finally:
        del vars(model)["forward"]
        if own is not None:
            vars(model)["forward"] = own


def converted(value: Any, old: torch.dtype, new: torch.dtype) -> Any:
    """Return a nested value whose tensors of the type `old` have the type `new`."""
    if isinstance(value, Tensor):
        return value.to(new) if value.dtype == old else value
    if isinstance(value, tuple | list):
        parts = [converted(part, old, new) for part in value]
        return type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)
    if isinstance(value, dict):
        mapping = copy.copy(value)
        for key, part in value.items():
            mapping[key] = converted(part, old, new)
        return mapping
    tensors = {name: part for name, part in getattr(value, "__dict__", {}).items() if isinstance(part, Tensor)}
    if tensors:  # such as a dataclass or a `SimpleNamespace`
        value = copy.copy(value)
        vars(value).update(converted(tensors, old, new))
    return value
