"""Describes the adapter of a peft model, so that an export can write it without the model's code. Imports torch."""

import copy
import json
from collections.abc import Mapping
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn

from peer.script.files import PROMPT, PeftAdapter
from peer.train.models.layout import unwrapped


def adapter_of(model: nn.Module) -> PeftAdapter | None:
    """Return the active adapter of the first peft model in `model`, or None if it has none."""
    plain = unwrapped(model)
    holder: Any = next((layer for layer in plain.modules() if _holds_adapters(layer)), None)
    if holder is None:
        return None
    name = _active_name(holder)
    config = copy.copy(holder.peft_config[name])
    if hasattr(config, "save_only_topk_weights"):
        config.save_only_topk_weights = False  # VB-LoRA would compute its file
    if is_a(holder, "PeftModel") and config.task_type is None:  # `AutoPeftModel` needs the class of the base
        base = type(holder.get_base_model())
        config.auto_mapping = {"base_model_class": base.__name__, "parent_library": base.__module__}
    saved = _saved_tensors(holder, name, config)
    canonical = {id(tensor): name for name, tensor in reversed(plain.state_dict(keep_vars=True).items())}
    encoder: dict[str, Tensor] = {}
    if PROMPT in saved and id(saved[PROMPT]) not in canonical:
        del saved[PROMPT]
        encoder = holder.prompt_encoder[name].state_dict(keep_vars=True)
    if any(id(one) not in canonical and one.is_floating_point() for one in saved.values()):  # it is computed
        return None

    def source(key: str, tensor: Tensor) -> str:
        return canonical.get(id(tensor), key)

    constants = {source(key, one): one for key, one in (saved | encoder).items() if not one.requires_grad}
    in_file = {id(one) for one in (saved | encoder).values()}
    return PeftAdapter(
        json.dumps({**config.to_dict(), "inference_mode": True}, indent=2, sort_keys=True, default=_as_json),
        tuple((key, source(key, one)) for key, one in saved.items()),
        tuple((key, source(key, one)) for key, one in encoder.items()),
        safetensors.torch.save(_separate(constants)) if constants else b"",
        tuple(key for key, one in plain.named_parameters() if one.requires_grad and id(one) not in in_file),
    )


def _holds_adapters(layer: nn.Module) -> bool:
    """Return whether `layer` is a model of peft, or a model into which adapters were added."""
    configs = vars(layer).get("peft_config")  # the script's own module may keep its settings under this name
    has_configs = isinstance(configs, dict) and any(hasattr(one, "peft_type") for one in configs.values())
    return is_a(layer, "PeftModel") or (has_configs and not is_a(layer, "BaseTuner"))


def is_a(layer: nn.Module, class_name: str) -> bool:
    """Like `isinstance`, but without importing the class's library."""
    return any(kind.__name__ == class_name for kind in type(layer).__mro__)


def _active_name(holder: Any) -> str:
    if is_a(holder, "PeftModel"):
        return str(holder.active_adapter)
    active = (name for layer in holder.modules() if is_a(layer, "BaseTunerLayer") for name in layer.active_adapters)
    return str(next(active, next(iter(holder.peft_config))))


def _saved_tensors(holder: Any, name: str, config: Any) -> dict[str, Tensor]:
    """Return the tensors that peft would save under `config`, with their names in its file."""
    from peft import get_peft_model_state_dict

    own, holder.peft_config[name] = holder.peft_config[name], config
    try:
        saved = get_peft_model_state_dict(holder, holder.state_dict(keep_vars=True), name, save_embedding_layers=False)
    finally:
        holder.peft_config[name] = own
    prefix = "" if is_a(holder, "PeftModel") else "base_model.model."
    return {prefix + key: tensor for key, tensor in saved.items()}


def _separate(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return copies that safetensors accepts: contiguous, and without shared memory."""
    return {name: one.detach().cpu().clone(memory_format=torch.contiguous_format) for name, one in tensors.items()}


def _as_json(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)
