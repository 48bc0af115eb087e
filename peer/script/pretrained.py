"""Describes the transformers model of a script, so that an export can write its folder. Imports torch."""

import copy
import json
import warnings
import zlib
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from peer.script.adapters import is_a
from peer.script.files import PretrainedModel
from peer.script.local_buffers import local_buffers
from peer.train.failures import describe_error
from peer.train.models.layout import unwrapped

COUNTER = "num_batches_tracked"  # no output depends on it


def pretrained_of(model: nn.Module, space: ParamSpace) -> PretrainedModel | None:
    """Return the transformers model in `model`, or None if it has none."""
    found = _outermost(unwrapped(model), "")
    if not found:
        return None
    if len(found) > 1:
        return PretrainedModel(obstacle="the script's model has several transformers models")
    prefix, inner = found[0]
    try:
        with warnings.catch_warnings(), torch.random.fork_rng(devices=[]):
            warnings.simplefilter("ignore")
            return _described(inner, prefix, _constant_tensors(model, space))
    except Exception as error:  # the script must train even if its model cannot be described
        return PretrainedModel(obstacle=f"transformers cannot describe the script's model: {describe_error(error)}")


def checksum(tensor: Tensor) -> int:
    """Return the CRC-32 of a tensor's bytes."""
    return zlib.crc32(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)


def _outermost(layer: nn.Module, prefix: str) -> list[tuple[str, nn.Module]]:
    """Return the transformers models that are no part of another one, each with the prefix of its tensors."""
    if is_a(layer, "PreTrainedModel"):
        return [(prefix, layer)]
    return [found for name, child in layer.named_children() for found in _outermost(child, f"{prefix}{name}.")]


def _constant_tensors(model: nn.Module, space: ParamSpace) -> set[Tensor]:
    """Return the tensors that are neither exchanged nor changed by this site's data."""
    tensors = dict(model.named_parameters()) | dict(model.named_buffers())
    exchanged = {tensors[one.name] for one in space.segments}
    statistics = {one for one in local_buffers(model, space).values() if one.is_floating_point()}
    return {one for one in tensors.values() if not one.requires_grad} - exchanged - statistics


def _described(model: Any, prefix: str, constants: set[Tensor]) -> PretrainedModel:
    kind = type(model)
    is_own_class = not kind.__module__.startswith("transformers.")
    if not is_own_class and (changed := _changed_tensors(model)):
        return PretrainedModel(obstacle=f"the script's {kind.__name__} differs from its configuration in {changed[0]}")
    config = copy.deepcopy(model.config)
    config.architectures = [kind.__name__]
    config.dtype = model.dtype
    state = {name: one for name, one in model.state_dict(keep_vars=True).items() if not name.endswith(COUNTER)}
    source = str(model.name_or_path)
    return PretrainedModel(
        kind=kind.__name__,
        is_own_class=is_own_class,
        prefix=prefix,
        config=_without_paths(config.to_json_string()),
        generation=model.generation_config.to_json_string() if model.can_generate() else "",
        dtypes={name: str(one.dtype).removeprefix("torch.") for name, one in state.items()},
        checksums={name: checksum(one) for name, one in state.items() if one in constants},
        source=str(Path(source).resolve()) if source and Path(source).is_dir() else source,
    )


def _without_paths(config: str) -> str:
    """Remove the origins that the parts of a composite model keep in its configuration. They may be local folders."""

    def kept(fields: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if not name.endswith("name_or_path")}

    return json.dumps(json.loads(config, object_hook=kept), indent=2) + "\n"


def _changed_tensors(model: Any) -> list[str]:
    """Return the names of the tensors that `from_pretrained` would not build, or would build with another shape."""
    with torch.device("meta"):
        rebuilt = type(model)(copy.deepcopy(model.config))
    expected = {(name, one.shape) for name, one in rebuilt.state_dict().items()}
    present = {(name, one.shape) for name, one in model.state_dict().items()}
    return sorted(name for name, _ in expected ^ present)
