"""Makes a large pretrained model fit into memory: a base in bfloat16 or 4 bits, and gradient checkpointing.

Imports torch and transformers. The CPU quantizes on every device, so all members get the same frozen weights.
"""

import functools
import importlib
import importlib.util
import logging
import sys
from collections.abc import Callable
from typing import Any

import torch
import transformers
from torch import nn

from peer.errors import TrainerError, not_installed
from peer.train.failures import describe_error
from peer.train.hardware.precision import converted


def loaded(load: Callable[..., Any], base: str, trained_layers: Callable[[], list[str]]) -> Any:
    """Return `load(...)`, a `from_pretrained`, in the format `base`. `trained_layers` are not quantized."""
    if base == "float32":
        return load(dtype=torch.float32)
    model = load(dtype=torch.bfloat16) if base == "bfloat16" else _quantized(load, trained_layers())
    model.base_model.register_forward_pre_hook(_to_bfloat16, with_kwargs=True)
    return model


def _quantized(load: Callable[..., Any], skipped: list[str]) -> Any:
    if failure := import_bitsandbytes():
        raise TrainerError(f'base = "4bit": {failure}')
    from bitsandbytes.nn.modules import Linear4bit

    settings = transformers.BitsAndBytesConfig(  # type: ignore[no-untyped-call]  # transformers leaves it untyped
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_compute_dtype=torch.bfloat16,
        llm_int8_skip_modules=skipped,
    )
    model = load(dtype=torch.bfloat16, quantization_config=settings, device_map={"": "cpu"})
    layers = [layer for layer in model.modules() if isinstance(layer, Linear4bit)]
    if not layers:
        raise TrainerError(f'a {model.config.model_type} model has no linear layers for 4 bits: set base = "bfloat16"')
    for layer in layers:
        layer.support_avx512bf16_for_cpu = False  # an evaluation would repack the weights for inference only
    return model


@functools.cache
def import_bitsandbytes() -> str:
    """Import bitsandbytes, and return the reason if that fails. peft then goes without it.

    The import must not find the package `kernels`, with which it would run code from the hub.
    """
    if importlib.util.find_spec("bitsandbytes") is None:
        return not_installed(["bitsandbytes"])
    logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)  # it warns of the missing package
    kernels = sys.modules.get("kernels")
    sys.modules["kernels"] = None  # type: ignore[assignment]  # Python's way to make an import fail
    try:
        importlib.import_module("bitsandbytes")
    except Exception as error:  # a build that does not suit torch may raise anything
        sys.modules["bitsandbytes"] = None  # type: ignore[assignment]
        return f"bitsandbytes cannot be imported: {describe_error(error)}"
    finally:
        del sys.modules["kernels"]
        if kernels is not None:
            sys.modules["kernels"] = kernels
    return ""


def keep_float32(layer: nn.Module) -> None:
    """Convert a layer that is trained after a narrow base, and its inputs, to float32."""
    layer.float()
    layer.register_forward_pre_hook(_to_float32, with_kwargs=True)


def enable_checkpointing(model: Any) -> None:
    """Make the backward pass compute each block's activations again. Raises `TrainerError` if the model cannot."""
    if not model.supports_gradient_checkpointing:
        raise TrainerError(f"a {model.config.model_type} model has no gradient checkpointing: leave checkpointing out")
    enable = getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable  # old name
    enable({"use_reentrant": False})


def _to_bfloat16(_layer: nn.Module, args: Any, named: Any) -> Any:
    return converted((args, named), torch.float32, torch.bfloat16)


def _to_float32(_layer: nn.Module, args: Any, named: Any) -> Any:
    return converted((args, named), torch.bfloat16, torch.float32)
