"""Makes the export of a script's transformers model load by `from_pretrained`. Imports torch.

`from_pretrained` gives random values to the tensors that a folder lacks. So only a folder with all of them gets a
configuration. Frozen tensors are not exchanged. They are read from the pretrained model that the script has loaded.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from peer.errors import TrainerError, need
from peer.quoting import escape_unprintable, listed
from peer.script.files import PretrainedModel
from peer.script.pretrained import checksum
from peer.train.failures import describe_error

CONFIG, GENERATION_CONFIG = "config.json", "generation_config.json"  # the names that transformers expects
CHOOSING_CODE = ("_implementation", "_implementation_internal", "auto_map")  # endings of fields of a configuration
MAX_NAMED = 3


def why_incomplete(described: PretrainedModel, exported: Mapping[str, Tensor]) -> str:
    """Return why `from_pretrained` cannot load the tensors `exported` under their names, or ""."""
    if described.obstacle:
        return described.obstacle
    if described.prefix:
        return f"the transformers model is only the part {described.prefix.removesuffix('.')} of the script's model"
    if lacking := [name for name in described.dtypes if name not in exported]:
        return f"the members have not exchanged {listed(lacking, MAX_NAMED)}"
    return ""


def write_configuration(described: PretrainedModel, folder: Path) -> None:
    """Write the files that `save_pretrained` writes beside the weights."""
    (folder / CONFIG).write_text(json.dumps(_harmless_config(described), indent=2) + "\n", encoding="utf-8")
    if described.generation:
        (folder / GENERATION_CONFIG).write_text(described.generation, encoding="utf-8")


def rebuilt_model(described: PretrainedModel, exported: Mapping[str, Tensor]) -> nn.Module:
    """Return the script's transformers model with the tensors `exported`, for saving only. Raises `TrainerError`."""
    if described.obstacle:
        raise _refusal(described.obstacle)
    if described.is_own_class:
        raise _refusal(f"only the script has the class {described.kind}")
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
    need("transformers")
    import transformers

    kind = getattr(transformers, name, None)
    if not (isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)):
        raise _refusal(f"the version of transformers on this device has no model {name}")
    return kind


def _config(described: PretrainedModel, kind: Any) -> Any:
    return kind.config_class.from_dict(_harmless_config(described))


def _harmless_config(described: PretrainedModel) -> Any:
    """Return the configuration. It may be from another member, so it must not choose code to load."""

    def harmless(fields: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if not name.endswith(CHOOSING_CODE)}

    return json.loads(described.config, object_hook=harmless)


def _in_types(described: PretrainedModel, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors in the types that the script has. Tied ones stay tied."""
    typed = {one: one.detach().to(getattr(torch, described.dtypes[name])) for name, one in state.items()}
    return {name: typed[one] for name, one in state.items()}


def _frozen_tensors(described: PretrainedModel, kind: Any, names: list[str]) -> dict[str, Tensor]:
    """Return these tensors of the pretrained model. Raises `TrainerError` unless the script has had the same values."""
    if personal := [name for name in names if name not in described.checksums]:
        raise _refusal(f"each site has its own {listed(personal, MAX_NAMED)}")
    base = _base(described, kind).state_dict(keep_vars=True)
    frozen = _in_types(described, {name: base[name] for name in names})
    if changed := [name for name in names if checksum(frozen[name]) != described.checksums[name]]:
        where = f"differ from those of {described.source}" if described.source else "have no source on this device"
        raise _refusal(f"the script's frozen weights {listed(changed, MAX_NAMED)} {where}")
    return frozen


def _base(described: PretrainedModel, kind: Any) -> Any:
    config = _config(described, kind)
    if not described.source:
        return kind(config)  # it has the right buffers, such as tables of positions
    try:
        return kind.from_pretrained(described.source, config=config, dtype=torch.float32, ignore_mismatched_sizes=True)
    except (OSError, ValueError) as error:
        cause = describe_error(error)
        raise _refusal(f"the frozen weights are in {described.source}, which does not load ({cause})") from None


def _refusal(cause: str) -> TrainerError:
    return TrainerError(escape_unprintable(f"{cause}; use --as safetensors, and load that into the script's model"))
