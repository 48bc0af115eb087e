"""Builds torch modules from a script's tensors, for the formats that only torch, transformers or peft can write.

Frozen tensors are not exchanged. They are read from the pretrained model that the script has loaded.

The result of a job, and a member that does not train, know that model's name, but not a site's local folder.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn

from peer.evaluation.exports import EXPORT_MARK, not_rebuilt
from peer.inference.raw_tensors import RawTensor, Tensors, file_pieces, read_tensors
from peer.inference.script_model import ScriptWeights
from peer.quoting import listed
from peer.script.files import PROMPT, PretrainedModel
from peer.script.pretrained import checksum
from peer.train.failures import describe_error
from peer.train.models.layout import add_tensor

MAX_NAMED = 3


def state_of(weights: ScriptWeights, tensors: Tensors) -> dict[str, Tensor]:
    """Return the `state_dict` of a module with these tensors. Tied ones are one object."""
    parameters = {
        id(tensors[one.name]) for one in weights.space.segments if one.kind != "buffer" and not weights.arrays
    }
    made = {key: _tensor(one) for key, one in {id(one): one for one in tensors.values()}.items()}
    made |= {key: nn.Parameter(made[key]) for key in parameters}
    named = {name: made[id(one)] for name, one in tensors.items()}
    model = nn.Module()
    for name, tensor in () if weights.arrays else named.items():  # the names of arrays need not be those of layers
        add_tensor(model, name, tensor)
    state = model.state_dict(keep_vars=True)
    state.update(named)
    return state


def _tensor(raw: RawTensor) -> Tensor:
    return safetensors.torch.load(b"".join(file_pieces({"tensor": raw}, {})))["tensor"]


def write_state_dict(weights: ScriptWeights, tensors: Tensors, path: Path) -> None:
    """Write the file of `torch.save`, with `EXPORT_MARK` in its metadata."""
    state = state_of(weights, tensors)
    state.update({name: tensor.detach() for name, tensor in state.items()})
    # The layers are placeholders, whose versions would select old formats of the real ones.
    vars(state)["_metadata"].clear()
    vars(state)["_metadata"][EXPORT_MARK] = {}
    torch.save(state, path)


@torch.no_grad()
def encoded_prompt(config_text: str, tensors: Tensors) -> RawTensor:
    """Run peft's prompt encoder with these tensors."""
    import peft

    state = {name: _tensor(one) for name, one in tensors.items()}
    config: Any = peft.PeftConfig.from_peft_type(**json.loads(config_text) | {"inference_mode": False})
    kind: Any = peft.PEFT_TYPE_TO_TUNER_MAPPING[config.peft_type]
    if config.peft_type == peft.PeftType.CPT:  # it starts from the base's embeddings, which `state` replaces
        config.token_dim = state["embedding.weight"].shape[1]
        encoder = kind(config, nn.Embedding(max(config.cpt_token_ids) + 1, config.token_dim))
    else:
        encoder = kind(config)
    encoder.load_state_dict(state)
    is_prefix = config.peft_type in (peft.PeftType.PREFIX_TUNING, "CARTRIDGE")
    num_tokens = config.num_virtual_tokens * (1 if is_prefix else config.num_transformer_submodules)
    prompt = encoder.eval()(torch.arange(num_tokens)[None])[0]
    return read_tensors(safetensors.torch.save({PROMPT: prompt.contiguous()}))[PROMPT]


def rebuilt_model(described: PretrainedModel, exported: Mapping[str, Tensor]) -> nn.Module:
    """Return the script's transformers model with the tensors `exported`, for saving only. Raises `TrainerError`."""
    kind = _class_named(described.kind)
    full_names = {name: described.prefix + name for name in described.dtypes}
    state = _in_types(described, {name: exported[full] for name, full in full_names.items() if full in exported})
    if lacking := [name for name in described.dtypes if name not in state]:
        state |= _frozen_tensors(described, kind, lacking)
    with torch.device("meta"):
        model: nn.Module = kind(_config(described, kind))
    model.load_state_dict(state, assign=True)
    return model


def _class_named(name: str) -> Any:
    import transformers

    kind = getattr(transformers, name, None)
    if not (isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)):
        raise not_rebuilt(f"the version of transformers on this device has no model {name}")
    return kind


def _config(described: PretrainedModel, kind: Any) -> Any:
    return kind.config_class.from_dict(described.harmless_config)


def _in_types(described: PretrainedModel, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors in the types that the script has. Tied ones stay tied."""
    typed = {one: one.detach().to(getattr(torch, described.dtypes[name])) for name, one in state.items()}
    return {name: typed[one] for name, one in state.items()}


def _frozen_tensors(described: PretrainedModel, kind: Any, names: list[str]) -> dict[str, Tensor]:
    """Return these tensors of the pretrained model. Raises `TrainerError` unless the script has had the same values."""
    if personal := [name for name in names if name not in described.checksums]:
        raise not_rebuilt(f"each site has its own {listed(personal, MAX_NAMED)}")
    base = _base(described, kind).state_dict(keep_vars=True)
    frozen = _in_types(described, {name: base[name] for name in names})
    if changed := [name for name in names if checksum(frozen[name]) != described.checksums[name]]:
        where = f"differ from those of {described.source}" if described.source else "have no source on this device"
        raise not_rebuilt(f"the script's frozen weights {listed(changed, MAX_NAMED)} {where}")
    return frozen


def _base(described: PretrainedModel, kind: Any) -> Any:
    config = _config(described, kind)
    if not described.source:
        return kind(config)  # it has the right buffers, such as tables of positions
    try:
        return kind.from_pretrained(described.source, config=config, dtype=torch.float32, ignore_mismatched_sizes=True)
    except (OSError, ValueError) as error:
        cause = describe_error(error)
        raise not_rebuilt(f"the frozen weights are in {described.source}, which does not load ({cause})") from None
