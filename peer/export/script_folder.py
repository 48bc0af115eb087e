"""Exports a script's weights. Only `script_modules.py` needs torch, so a daemon's environment can do without it.

`from_pretrained` gives random values to the tensors that a folder lacks. So only a folder with all of them gets a
configuration.

Tied weights are written under all their names, so `safetensors.torch.load_model` needs `strict=False` for them.
"""

import json
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from peer.errors import ConfigError, TrainerError
from peer.evaluation.exports import EXPORT_MARK, FILES, HUGGINGFACE, need_only, not_rebuilt
from peer.export.pooled import write_pooled
from peer.inference.raw_tensors import Tensors, read_tensors, write_tensors
from peer.inference.script_model import MAX_NAMED, ScriptWeights, StoredScript
from peer.quoting import in_markdown, listed
from peer.script.files import PROMPT, PeftAdapter, PretrainedModel
from peer.store.pooled import PoolRecord

if TYPE_CHECKING:
    from torch import nn

CONFIG, GENERATION_CONFIG = "config.json", "generation_config.json"  # the names that transformers expects
ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"  # the same for peft
MAX_LACKING = 3

PEFT_USAGE = [
    "peft loads the adapter from this folder. Build `base` as the training script does, without its adapter, then:",
    "",
    "```python",
    "import peft",
    "",
    'model = peft.PeftModel.from_pretrained(base, ".")',
    "```",
    "",
]


class ScriptExport(NamedTuple):
    """Tensors that are ready for export in `form`. `notice` names those that it has or lacks unexpectedly."""

    weights: ScriptWeights
    tensors: Tensors
    form: str
    notice: str
    rebuilt: nn.Module | None = None  # the transformers model, for `HUGGINGFACE`

    def write_file(self, path: Path) -> None:
        """Write a single-file format. A tied tensor has all its names, because `load_state_dict` needs them."""
        if self.form == "safetensors":
            write_tensors(path, self.tensors, {"format": "pt", EXPORT_MARK: "1"})
            return
        from peer.export.script_modules import write_state_dict

        write_state_dict(self.weights, self.tensors, path)

    def write_folder(self, folder: Path, pooled: PoolRecord) -> list[str]:
        """Write the model into the existing `folder`. Return the README's lines on using it."""
        adapter, described = self.weights.adapter, self.weights.pretrained
        has_adapter = adapter is not None and _write_adapter(adapter, self.tensors, folder)
        if self.form != HUGGINGFACE:
            self.write_file(folder / FILES[self.form])
        if self.rebuilt is not None:
            self.rebuilt.save_pretrained(folder)  # type: ignore[operator]  # it is a model of transformers
            for file in folder.glob("*.safetensors"):
                file.chmod(folder.stat().st_mode & 0o666)  # safetensors ignores the umask
        usage = []
        if described is not None:
            is_whole = self.form == "safetensors" and not _why_incomplete(described, self.tensors)
            if is_whole or self.rebuilt is not None:  # that lacks the script's settings for generation
                _write_configuration(described, folder)
            usage += _pretrained_usage(folder, self.tensors, described)
        usage += _script_usage(self.form, self.weights) if self.form != HUGGINGFACE else []
        usage += [in_markdown(self.notice), ""] if self.notice else []
        usage += PEFT_USAGE if has_adapter else []
        return usage + write_pooled(folder, pooled)


def prepare_script(stored: StoredScript, form: str | None, *, merge: bool = False) -> ScriptExport:
    """Raises `TrainerError` or `ConfigError` if the model does not support the request, or a package is missing."""
    if merge:
        raise TrainerError("the model has no adapters to merge; leave --merge out")
    weights = stored.weights
    usual = ScriptExport(weights, weights.exported(stored.x), "safetensors", weights.buffer_note)
    if form == "state-dict":
        need_only("unlike safetensors, the format state-dict", "torch")
        return usual._replace(form=form)
    if form != HUGGINGFACE:
        return usual
    adapter, described = weights.adapter, weights.pretrained
    if adapter is not None and adapter.lacking == () and _adapter_state(adapter, usual.tensors) is not None:
        return usual._replace(form=HUGGINGFACE, notice=weights.statistics_note)
    needs_no_class = described is not None and described.is_own_class and not _why_incomplete(described, usual.tensors)
    if adapter is not None or needs_no_class:  # the usual folder has the files of `save_pretrained`
        return usual
    if described is None:
        raise ConfigError(
            "this device knows no transformers model of the script; use --as safetensors, or start the script once "
            "with `murmuration run` if it has last run before version 0.11.0"
        )
    return _rebuilt(usual, described)


def _rebuilt(usual: ScriptExport, described: PretrainedModel) -> ScriptExport:
    if described.obstacle:
        raise not_rebuilt(described.obstacle)
    if described.is_own_class:
        raise not_rebuilt(f"only the script has the class {described.kind}")
    need_only("--as huggingface", "torch", "transformers")
    from peer.export.script_modules import rebuilt_model, state_of

    state = state_of(usual.weights, usual.tensors)
    notes = [usual.weights.statistics_note]
    if outside := [name for name in state if not name.startswith(described.prefix)]:
        names = listed(outside, MAX_NAMED)
        notes.append(f"The folder has only the {described.kind}. --as safetensors also has {names}.")
    notice = " ".join(filter(None, notes))
    return usual._replace(form=HUGGINGFACE, notice=notice, rebuilt=rebuilt_model(described, state))


def _adapter_state(adapter: PeftAdapter, exchanged: Tensors) -> Tensors | None:
    """Return all tensors that the adapter may need, or None if they lack a part of it."""
    state = {**read_tensors(adapter.constants), **exchanged}
    return state if all(name in state for _, name in (*adapter.names, *adapter.encoder)) else None


def _write_adapter(adapter: PeftAdapter, exchanged: Tensors, folder: Path) -> bool:
    """Write the files that peft loads, and return whether that was possible."""
    if (state := _adapter_state(adapter, exchanged)) is None:
        return False
    tensors = {key: state[name] for key, name in adapter.names}
    encoder = {key: state[name] for key, name in adapter.encoder}
    if encoder.keys() == {"embedding.weight"}:
        tensors[PROMPT] = encoder["embedding.weight"]
    elif encoder:
        need_only("unlike -o model.safetensors, a folder for this adapter", "torch", "peft")
        from peer.export.script_modules import encoded_prompt

        tensors[PROMPT] = encoded_prompt(adapter.config, encoder)
    write_tensors(folder / ADAPTER_WEIGHTS, tensors, {"format": "pt"})
    (folder / ADAPTER_CONFIG).write_text(adapter.config, encoding="utf-8")
    return True


def _why_incomplete(described: PretrainedModel, exported: Tensors) -> str:
    """Return why `from_pretrained` cannot load the tensors `exported` under their names, or ""."""
    if described.obstacle:
        return described.obstacle
    if described.prefix:
        return f"the transformers model is only the part {described.prefix.removesuffix('.')} of the script's model"
    if lacking := [name for name in described.dtypes if name not in exported]:
        return f"the members have not exchanged {listed(lacking, MAX_LACKING)}"
    return ""


def _write_configuration(described: PretrainedModel, folder: Path) -> None:
    """Write the files that `save_pretrained` writes beside the weights."""
    (folder / CONFIG).write_text(json.dumps(described.harmless_config, indent=2) + "\n", encoding="utf-8")
    if described.generation:
        (folder / GENERATION_CONFIG).write_text(described.generation, encoding="utf-8")


def _pretrained_usage(folder: Path, tensors: Tensors, described: PretrainedModel) -> list[str]:
    if (folder / CONFIG).exists():
        kind = described.kind if described.kind.isidentifier() else "AutoModel"  # it may be another member's text
        first = f"# Define {kind} as the script does." if described.is_own_class else f"from transformers import {kind}"
        code = [first, "", f'model = {kind}.from_pretrained(".")']
        about = "transformers loads this folder. It has no tokenizer or processor, so use that of the training script."
        return [about, "", "```python", *code, "```", ""]
    cause = _why_incomplete(described, tensors) or f"it has no {FILES['safetensors']}"
    about = f"`from_pretrained` does not load this folder, because {in_markdown(cause)}."
    if described.obstacle or described.is_own_class:
        return [about, ""]
    return [about, "`murmuration export --as huggingface` writes a folder for it.", ""]


def _script_usage(form: str, task: ScriptWeights) -> list[str]:
    library, reader = ("safetensors.torch", "load_file") if form == "safetensors" else ("torch", "load")
    if task.arrays:
        code = [f"import {library}", "", f'arrays = {library}.{reader}("{FILES[form]}")']
        about = (
            "The file has the Flower app's arrays, with their names and types. Arrays of a list are called 0, 1, ..."
        )
        return [about, "", "```python", *code, "```", ""]
    frozen = " It lacks the frozen weights." if task.space.base else ""
    is_client = task.space.segments[0].name == "array_000"
    arrays = ["The arrays of a Flower client are called `array_000`, `array_001`, and so on.", ""] if is_client else []
    return [
        f"`{FILES[form]}` has the weights that the members exchanged, as float32.{frozen}",
        "Build `model` as the training script does, then run this in the export's folder:",
        "",
        "```python",
        f"import {library}",
        "",
        f'keys = model.load_state_dict({library}.{reader}("{FILES[form]}"), strict=False)',
        'assert not keys.unexpected_keys, "`model` has other names than the trained model"',
        "model.eval()",
        "```",
        "",
        *arrays,
    ]
