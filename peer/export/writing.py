"""Writes a task's trained model as a file or a folder. Imports torch."""

import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import safetensors.torch
import torch
from torch import Tensor, nn

from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.evaluation.exports import EXPORT_MARK, FILES, HUGGINGFACE, ONNX, PROGRAM
from peer.export.onnx_file import Batch, example_batches, write_onnx
from peer.inference.model import StoredModel
from peer.tasks.pretrained.tasks import PretrainedTask, TextTask
from peer.tasks.table.task import TableTask
from peer.train.local_task import LocalTask

ADAPTERS = "adapters"  # the subfolder with peft's configuration, if one file has the weights of base and adapters


class PreparedExport(NamedTuple):
    """A model that is ready for export in `form`. `notice` describes any change that the user did not request."""

    model: nn.Module
    form: str
    is_merged: bool = False
    notice: str = ""
    examples: Sequence[Batch] = ()  # for ONNX


def prepare_export(
    stored: StoredModel, form: str | None, *, merge: bool, data: DataSettings | None = None
) -> PreparedExport:
    """Choose a format unless one is given, and merge adapters if that is requested or necessary.

    Raises `TrainerError` or `ConfigError` if the model does not support the request. Merging changes the model in
    `stored`. ONNX needs a few samples from `data`.
    """
    model: Any = stored.model.cpu()  # the evaluation may have moved it to a GPU
    if isinstance(stored.task, PretrainedTask) and stored.task.config.base != "float32":
        model = stored.task.in_float32(model)
        stored = stored._replace(model=model)
    if merge and not has_adapters(model):
        raise TrainerError("the model has no adapters to merge; leave --merge out")
    is_pretrained = hasattr(model, "save_pretrained") or is_sentence_classifier(stored.task)
    if form == HUGGINGFACE and not is_pretrained:
        name = type(model).__name__
        raise TrainerError(f"{name} is not a Hugging Face model (it has no save_pretrained()); use --as safetensors")
    form = form or (HUGGINGFACE if is_pretrained else "safetensors")
    notice = ""
    if form == HUGGINGFACE and has_adapters(model) and not merge and (missing := _beyond_adapters(stored)):
        merge, notice = True, f"adapters are merged into the base model, because they alone would lack {missing}"
    merge = merge or (form == ONNX and has_adapters(model))
    if merge:
        model = model.merge_and_unload()
        if not hasattr(model, "save_pretrained") and form == HUGGINGFACE:
            form = "safetensors"
    examples = example_batches(stored.task, data or DataSettings()) if form == ONNX else ()
    return PreparedExport(model, form, merge, notice, examples)


def is_sentence_classifier(task: LocalTask) -> bool:
    """Return whether the task's model is a layer on sentence embeddings."""
    return isinstance(task, TextTask) and task.config.train == "sentence"


def has_adapters(model: nn.Module) -> bool:
    """Return whether this is a peft model whose adapters can be merged."""
    return hasattr(model, "peft_config") and hasattr(model, "merge_and_unload")


def write_file(ready: PreparedExport, path: Path, classes: Sequence[str]) -> None:
    """Write a single-file format, with `EXPORT_MARK` in its metadata."""
    if ready.form == ONNX:
        write_onnx(ready.model, ready.examples, classes, path)
        return
    if ready.form == "state-dict":
        state = ready.model.state_dict()
        metadata = getattr(state, "_metadata", {})
        metadata[EXPORT_MARK] = {}  # `load_state_dict` ignores entries of unknown modules
        torch.save(state, path)
        return
    odd = [name for name, entry in ready.model.state_dict().items() if not isinstance(entry, Tensor)]
    if odd:
        raise TrainerError(f"{odd[0]} of the model's state is not a tensor; use --as state-dict")
    if sparse := [name for name, entry in ready.model.state_dict().items() if entry.layout != torch.strided]:
        raise TrainerError(f"{sparse[0]} is a sparse tensor, which safetensors cannot store; use --as state-dict")
    path.touch()
    usual_mode = path.stat().st_mode
    safetensors.torch.save_model(ready.model, str(path), metadata={"format": "pt", EXPORT_MARK: "1"})
    path.chmod(usual_mode)  # safetensors ignores the umask, and lets only the owner read
    _sort_metadata(path)


def _sort_metadata(path: Path) -> None:
    """Give one model the same bytes in each export. safetensors writes the metadata in a random order."""
    with path.open("r+b") as file:
        size_bytes = int.from_bytes(file.read(8), "little")
        header = msgspec.json.decode(file.read(size_bytes))
        header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
        content = msgspec.json.encode(header)
        if len(content) <= size_bytes:
            file.seek(8)
            file.write(content.ljust(size_bytes))


def write_folder(ready: PreparedExport, folder: Path, task: LocalTask) -> None:
    """Write the model into the existing `folder`, with all that turns data into its inputs."""
    model: Any = ready.model
    _name_classes(model, task.classes)
    if is_sentence_classifier(task):
        from peer.export.sentence_model import write_definition

        write_file(ready, folder / FILES.get(ready.form, FILES["safetensors"]), task.classes)
        write_definition(model, task.classes, folder)
    elif ready.form == HUGGINGFACE:
        _save_pretrained(model, folder)
    else:
        write_file(ready, folder / FILES[ready.form], task.classes)
        if isinstance(task, PretrainedTask):
            model.config.save_pretrained(folder)
            if has_adapters(model):
                model.active_peft_config.save_pretrained(folder / ADAPTERS)
    if isinstance(task, TableTask):
        from peer.export.table_program import program_for  # it imports pandas

        (folder / PROGRAM).write_text(program_for(task, ready.form), encoding="utf-8")
    if isinstance(task, TextTask):
        task.processor.model_max_length = task.config.max_tokens  # `truncation=True` then cuts as in training
    if task.processor is not None:
        task.processor.save_pretrained(folder)


def _save_pretrained(model: Any, folder: Path) -> None:
    if has_adapters(model):
        with warnings.catch_warnings():  # about the model card, which we write ourselves
            warnings.simplefilter("ignore")
            model.save_pretrained(
                folder, save_embedding_layers=False
            )  # "auto" would query the hub; see `prepare_export`
    else:
        model.save_pretrained(folder)
    for weights in folder.rglob("*.safetensors"):
        weights.chmod(folder.stat().st_mode & 0o666)  # as in `write_file`


def _name_classes(model: Any, classes: tuple[str, ...]) -> None:
    """Put the class names into the model's configuration, so that pipelines show them."""
    config: Any = getattr(model, "config", None)
    if classes and getattr(config, "num_labels", None) == len(classes):
        config.id2label = dict(enumerate(classes))
        config.label2id = {name: number for number, name in enumerate(classes)}


def _beyond_adapters(stored: StoredModel) -> str:
    """Return the name of a necessary part of the model that peft would not save, or ""."""
    from peft import get_peft_model_state_dict

    model: Any = stored.model
    if not all(config.base_model_name_or_path for config in model.peft_config.values()):
        return "the base, which has no name"
    saved: Mapping[str, Tensor] = get_peft_model_state_dict(model, save_embedding_layers=False)
    places = {tensor.data_ptr() for tensor in saved.values()}
    frozen = {segment.name for segment in stored.space.segments if segment.is_frozen}
    moved = {segment.name for segment in stored.space.segments} - frozen
    moved |= {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    state = model.state_dict()
    return next((name for name in sorted(moved) if state[name].data_ptr() not in places), "")
