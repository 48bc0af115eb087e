"""Describes the adapter of a peft model, so that an export can write it without the model's code. Imports torch."""

from __future__ import annotations

import json
from typing import Any

from torch import nn

from peer.train.models.layout import unwrapped
from peer.train.script.files import PeftAdapter


def adapter_of(model: nn.Module) -> PeftAdapter | None:
    """Return the active adapter of the first peft model in `model`, or None if it has none."""
    plain = unwrapped(model)
    holder: Any = next((layer for layer in plain.modules() if _is_peft_model(layer)), None)
    if holder is None:
        return None
    from peft import get_peft_model_state_dict

    canonical = {id(tensor): name for name, tensor in reversed(plain.state_dict(keep_vars=True).items())}
    state = holder.state_dict(keep_vars=True)
    saved = get_peft_model_state_dict(holder, state, holder.active_adapter, save_embedding_layers=False)
    if not all(id(tensor) in canonical for tensor in saved.values()):  # this kind of adapter computes its file
        return None
    config = {**holder.active_peft_config.to_dict(), "inference_mode": True}
    text = json.dumps(config, indent=2, sort_keys=True, default=_as_json)
    return PeftAdapter(text, tuple((name, canonical[id(tensor)]) for name, tensor in saved.items()))


def _is_peft_model(layer: nn.Module) -> bool:
    return any(kind.__name__ == "PeftModel" for kind in type(layer).__mro__)


def _as_json(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)
