"""The README of an export, with a program that loads the model without this package, and its facts as JSON."""

from __future__ import annotations

import json
import keyword
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from peer.config.column_map import ABSENT
from peer.config.toml_text import toml_value
from peer.evaluation.exports import FILES, HUGGINGFACE, ONNX, PROGRAM, PROVENANCE_FILE
from peer.evaluation.metrics import EvaluationResult
from peer.export.bundle import bundle
from peer.export.pooled import write_pooled
from peer.export.script_folder import CONFIG, why_incomplete
from peer.export.writing import ADAPTERS, PreparedExport, has_adapters, is_sentence_classifier
from peer.quoting import in_markdown
from peer.script.files import PretrainedModel
from peer.store.pooled import PoolRecord
from peer.stored.model import PublicSet
from peer.stored.script_model import ADAPTER_CONFIG, ScriptWeights
from peer.tasks.pretrained.tasks import ImageTask, PretrainedTask, TextTask
from peer.tasks.public_sets import ClassTask
from peer.tasks.table.task import TableTask
from peer.train.local_task import LocalTask
from peer.train.team.task_files import task_files
from peer.versions.origin import Origin
from topology.registry import ComponentSpec


class Provenance(msgspec.Struct, frozen=True, kw_only=True):
    """The origin of an exported model."""

    swarm: str
    swarm_id: str
    round: int | None
    form: str
    classes: tuple[str, ...] = ()
    measured: tuple[EvaluationResult, ...] = ()
    statistics: str = ""  # as in `StoredModel`
    awaits_merge: bool = False  # ditto
    version: int | None = None
    version_hash: str = ""  # SHA-256 of the version's file in the store, hex
    notes: tuple[str, ...] = ()  # that a reader must know about this model
    origin: Origin | None = None  # how the version was made
    files: tuple[str, ...] = ()  # all files of the export; a later export replaces only these


STATISTICS = {
    "shared": "- batch normalisation uses running statistics of all members",
    "local": "- batch normalisation uses running statistics of one member's data, which the model reveals",
}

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

RECALIBRATION = """
## At a new site

This model expects data like that of one member. For other data, recompute the running statistics. `batches` are a few
batches of about 32 samples, and need no labels:

```
from torch.optim.swa_utils import update_bn

update_bn(batches, model)
```
"""


IMPORT_READER = "from read_image import read_image  # gives images the contrast that they had in training"
READ_IMAGE = """def read_image(file):
    Image.MAX_IMAGE_PIXELS = MAX_PIXELS
    with Image.open(file) as image:
        return in_rgb(image, stretches={stretches})"""
ABOUT_READER = """`read_image(file)` reads an image as the model's training did.

Murmuration wrote this file from its own source (Apache License 2.0).
"""


def write_card(
    folder: Path,
    provenance: Provenance,
    ready: PreparedExport,
    spec: ComponentSpec,
    task: LocalTask,
    pooled: PoolRecord | None = None,
) -> None:
    """Write README.md and `PROVENANCE_FILE` into `folder`, and the layers of a built-in model.

    `spec` names the task.
    """
    if isinstance(task, ImageTask):
        given = {"read_image": READ_IMAGE.format(stretches=task.stretches)}
        (folder / "read_image.py").write_text(bundle("peer.readers.contrast", given, given, ABOUT_READER), "utf-8")
    if isinstance(task, TableTask):
        usage = _table_usage(task, ready.form)
    elif isinstance(task, ScriptWeights):
        usage = _pretrained_usage(folder, ready, task.pretrained) if task.pretrained else []
        usage += _script_usage(ready.form, task) if ready.form != HUGGINGFACE else []
        usage += [in_markdown(ready.notice), ""] if ready.notice else []
        usage += PEFT_USAGE if (folder / ADAPTER_CONFIG).exists() else []
        usage += write_pooled(folder, pooled) if pooled else []
    else:
        lines = _onnx_lines(ready, task) if ready.form == ONNX else _torch_lines(folder, ready, spec, task)
        usage = ["To load it, run Python in this folder:", "", "```python", *lines, "```"]
        usage += [RECALIBRATION] if provenance.statistics == "local" and ready.form != ONNX else [""]
    (folder / "README.md").write_text(_readme(provenance, usage), encoding="utf-8")
    files = {PROVENANCE_FILE, *(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())}
    provenance = msgspec.structs.replace(provenance, files=tuple(sorted(files)))
    (folder / PROVENANCE_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(provenance)) + b"\n")


def _pretrained_usage(folder: Path, ready: PreparedExport, described: PretrainedModel) -> list[str]:
    if (folder / CONFIG).exists():
        kind = described.kind if described.kind.isidentifier() else "AutoModel"  # it may be another member's text
        first = f"# Define {kind} as the script does." if described.is_own_class else f"from transformers import {kind}"
        code = [first, "", f'model = {kind}.from_pretrained(".")']
        about = "transformers loads this folder. It has no tokenizer or processor, so use that of the training script."
        return [about, "", "```python", *code, "```", ""]
    cause = why_incomplete(described, ready.model.state_dict()) or f"it has no {FILES['safetensors']}"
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


def _readme(provenance: Provenance, usage: list[str]) -> str:
    name = in_markdown(" ".join(provenance.swarm.split()))
    at = "" if provenance.round is None else f", round {provenance.round}"
    if provenance.version is not None:
        at = f", version {provenance.version}{at}"
    largest_first = sorted(provenance.measured, key=lambda found: -found.samples)
    measured = [f"- {in_markdown(_in_words(found))}" for found in largest_first] or [NOT_MEASURED]
    classes = ", and the names of the classes" if provenance.classes else ""
    origin = f"by the members of swarm {provenance.swarm_id[:16]}."
    if provenance.version_hash:
        origin += f" The version's hash is {provenance.version_hash}."
    if provenance.awaits_merge:
        origin = f"on one device of swarm {provenance.swarm_id[:16]}, before the secret merge of all models had ended."
    return "\n".join(
        [
            f"# {name}{at}",
            "",
            f"This model was trained with Murmuration {origin}",
            "",
            *(f"- {in_markdown(note)}" for note in provenance.notes),
            *measured,
            *([STATISTICS[provenance.statistics]] if provenance.statistics else []),
            "- it can reveal some of the data that it was trained on",
            f"- `{PROVENANCE_FILE}` has these facts for programs{classes}",
            "",
            *usage,
            *(_origin_lines(provenance.origin, provenance.version) if provenance.origin else []),
        ]
    )


def _origin_lines(origin: Origin, version: int | None) -> list[str]:
    facts = (f"- {in_markdown(name)}: {in_markdown(text)}" for name, text in origin.facts(version))
    settings = (f"{path} = {toml_value(value)}".replace("<", r"\u003c") for path, value in origin.settings.items())
    heading = ["## How it was made", "", "These facts describe the site that has exported the model.", ""]
    return [*heading, *facts, "", origin.about_settings, "", "```toml", *settings, "```", ""]


def _in_words(found: EvaluationResult) -> str:
    if found == found.without_figures():
        return f"figures on {found.data} are left out, because they could reveal its records"
    return found.in_words()


NOT_MEASURED = "- the version's report has any scores: `murmuration report`, or `version.html` in a rehearsal"
THRESHOLD = """
`label` is the likeliest class, which is seldom a rare one.
To find more cases of a rare class, compare its probability with a threshold of your choice.
"""
TABLE_USAGE = """## Predict

`{program}` needs only {package} (`pip install {package}`).
It prints a line for each row, with {answer}.

```sh
python {program} new.csv > answers.csv    # --id COLUMN copies a column, such as a case number, to each answer
```
{threshold}
In Python, it takes a file, a data frame, or rows as dictionaries:

```python
from predict import predict

rows = [{{  # None is a missing value
{row}
}}]
print(predict(rows))
```

## Inputs

A table needs these columns, in any order and case. Other columns are ignored. Any cell may be empty.

| place | column | values |
|--:|---|---|
{columns}

`encode(data)` in `{program}` returns the model's input: a float32 for each column, in this order. A date is the days
since 1970, and a missing number or date is NaN. A category is its index in the list, from 0, or {absent} if it is
missing. Unknown categories get the following indices, by a hash. The model normalises the numbers itself.
{output}
"""

OWN_NAMES = """The exporting device has other names, units or values than the swarm.
`COLUMNS` and `VALUES` at the top of `{program}` convert them.
Set both to `{{}}` for tables in the swarm's form.
"""


def _table_usage(task: TableTask, form: str) -> list[str]:
    config, own = task.config, task.own_columns
    kinds = {**dict.fromkeys(config.numbers, "a number"), **dict.fromkeys(config.dates, "a date")}
    kinds |= {name: f"a number ({_literal([unit])})" for name, unit in config.units.items() if name in config.numbers}
    kinds |= {
        name: f"a date ({_literal([zone])} time)" for name, zone in config.time_zones.items() if name in config.dates
    }
    others = ["any other"] if config.spares else []
    kinds |= {name: _literal([*values, *others]) for name, values in config.categories.items()}
    cells = {**dict.fromkeys(config.numbers), **dict.fromkeys(config.dates, "2024-01-31")}
    cells |= {name: next(iter(values), None) for name, values in config.categories.items()}
    columns = []
    for place, (name, kind) in enumerate(kinds.items()):
        local = own.own(name).name
        renamed = "" if local == name else f" (here {_literal([local])})" if local else " (not needed here)"
        columns.append(f"| {place} | {_literal([name])}{renamed} | {kind} |")
    target = _literal([config.target])
    text = TABLE_USAGE.format(
        program=PROGRAM,
        package="onnxruntime" if form == ONNX else "torch",
        answer=f"the predicted {target}" + (" (`label`) and its probability (`share`)" if config.classes else ""),
        threshold=THRESHOLD if config.classes else "",
        row="\n".join(
            f"    {_code(own.own(name).name)}: {_code(cell)}," for name, cell in cells.items() if own.own(name).name
        ),
        columns="\n".join(columns),
        absent=ABSENT,
        output=f"The softmax of its output gives the probabilities of {_literal(config.classes)}."
        if config.classes
        else "Its output is the amount.",
    )
    return [text, *([OWN_NAMES.format(program=PROGRAM)] if own.columns or own.values else [])]


def _literal(names: Iterable[str]) -> str:
    """Return users' names as a list, escaped for Markdown."""
    return ", ".join(map(in_markdown, names))


def _code(value: object) -> str:
    """Return users' names as Python, without a character that could begin a tag."""
    return repr(value).replace("<", r"\x3c")


def _processor(task: LocalTask, *, has_torch: bool = True) -> tuple[list[str], list[str]]:
    """Return the transformers class that loads the task's processor and the line that does so, if it has one."""
    if task.processor is None:
        return [], []
    if is_sentence_classifier(task):
        return ["AutoTokenizer"], [f'processor = AutoTokenizer.from_pretrained(".", trust_remote_code={has_torch})']
    return ["AutoProcessor"], ['processor = AutoProcessor.from_pretrained(".")']


def _onnx_lines(ready: PreparedExport, task: LocalTask) -> list[str]:
    """Return a program that loads the export into `session`, and runs it on a text or on zeros."""
    names, last = _processor(task, has_torch=False)  # the folder's Python file imports torch
    reader = [IMPORT_READER] if isinstance(task, ImageTask) else []
    lines = ["import numpy as np", "import onnxruntime", *_imports(names), *reader, ""]
    lines += [f'session = onnxruntime.InferenceSession("{FILES[ONNX]}")', *last]
    example = ready.examples[-1]
    if isinstance(task, PretrainedTask) and not isinstance(task, ImageTask):
        lines += ['tokens = processor(["your text"], padding=True, truncation=True, return_tensors="np")']
        lines += [f"inputs = {{name: np.int64(tokens[name]) for name in {list(example)!r}}}"]
    else:
        zeros = (f'{name!r}: np.zeros({tuple(one.shape)}, "{one.numpy().dtype}")' for name, one in example.items())
        source = (
            'processor([read_image("photo.jpg")], return_tensors="np")'
            if isinstance(task, ImageTask)
            else "a batch of any size"
        )
        lines += [f"inputs = {{{', '.join(zeros)}}}  # replace with {source}"]
    return [*lines, 'output = session.run(["output"], inputs)[0]']


def _torch_lines(folder: Path, ready: PreparedExport, spec: ComponentSpec, task: LocalTask) -> list[str]:
    """Return a program that loads the export into the variables `model` and `processor`."""
    names, last = _processor(task)
    if isinstance(task, TextTask):
        names += ["pipeline"]
        last += ['classify = pipeline("text-classification", model=model, tokenizer=processor, truncation=True)']
        last += ['print(classify(["your text"]))']
    if isinstance(task, ImageTask):
        names += ["pipeline"]
        last += ['classify = pipeline("image-classification", model=model, image_processor=processor)']
        last += [IMPORT_READER, '# print(classify(read_image("photo.jpg")))']
    model: Any = ready.model
    if ready.form != HUGGINGFACE:
        return [*_with_weights(ready, *_building(folder, ready, spec, task, names)), *last]
    if isinstance(task, TextTask) and is_sentence_classifier(task):
        load = (
            f'model = {task.kind}.from_pretrained(".", trust_remote_code=True)  # runs the Python file in this folder'
        )
        return [*_imports([task.kind, *names]), "", load, *last]
    if has_adapters(model):
        return [*_with_peft(model, names), *last]
    kind = type(model)
    if kind.__module__.startswith("transformers."):
        begin = _imports([*names, kind.__name__])
    else:
        begin = [*_imports(names), f"from {_module_of(spec) or kind.__module__} import {kind.__name__}"]
    return [*begin, "", f'model = {kind.__name__}.from_pretrained(".").eval()', *last]


def _imports(names: list[str]) -> list[str]:
    return [f"from transformers import {', '.join(names)}"] if names else []


def _with_peft(model: Any, names: list[str]) -> list[str]:
    base = model.get_base_model()
    kind = type(base).__name__
    config = next(iter(model.peft_config.values()))
    options = [json.dumps(config.base_model_name_or_path)]
    options += [f"revision={json.dumps(config.revision)}"] if config.revision else []
    if "Classification" in kind:  # the base model may have had other classes
        names_of_classes = [f"{name}={_code(getattr(base.config, name))}" for name in ("id2label", "label2id")]
        options += [*names_of_classes, "ignore_mismatched_sizes=True"]
    return [
        "from peft import PeftModel",
        *_imports([*names, kind]),
        "",
        f"base = {kind}.from_pretrained({', '.join(options)})",
        'model = PeftModel.from_pretrained(base, ".").eval()',
    ]


def _with_weights(ready: PreparedExport, begin: list[str], build: str) -> list[str]:
    file = FILES[ready.form]
    if ready.form == "state-dict":
        imports, load = "import torch", f'model.load_state_dict(torch.load("{file}"))'
    else:
        imports, load = "import safetensors.torch", f'safetensors.torch.load_model(model, "{file}")'
    return [imports, *begin, "", f"model = {build}", load, "model.eval()"]


LAYERS = "built_in_model"
ABOUT = """The layers of the model in this folder.

Murmuration wrote this file from its own source (Apache License 2.0).
"""


def _building(
    folder: Path, ready: PreparedExport, spec: ComponentSpec, task: LocalTask, names: list[str]
) -> tuple[list[str], str]:
    """Return the imports, with `names` of transformers, and an expression that builds the model without its weights."""
    if isinstance(task, PretrainedTask):
        trust = ", trust_remote_code=True" if is_sentence_classifier(task) else ""
        imports = _imports(["AutoConfig", task.kind, *names])
        build = f'{task.kind}.from_config(AutoConfig.from_pretrained("."{trust}){trust})'
        if has_adapters(ready.model):
            imports += ["from peft import PeftConfig, get_peft_model"]
            build = f'get_peft_model({build}, PeftConfig.from_pretrained("{ADAPTERS}"))'
        return imports, build
    begin, build = _in_task(spec)
    if isinstance(task, PublicSet) and isinstance(task.task, ClassTask) and (source := task.task.source("team")):
        has_file = any(file.is_code for file in task_files(spec))
        given = {"model": f"def model({'team' if has_file else ''}):\n    return {source}"}
        (folder / f"{LAYERS}.py").write_text(bundle("peer.tasks.networks", given, given, ABOUT), "utf-8")
        return [f"import {LAYERS}", *([begin] if has_file else [])], f"{LAYERS}.model({build if has_file else ''})"
    return [*_imports(names), begin], build + (".merge_and_unload()" if ready.is_merged else "")


def _in_task(task: ComponentSpec) -> tuple[str, str]:
    """Return an import statement, and an expression for the model in a team's file or in another package's task."""
    file = next((file.name for file in task_files(task) if file.is_code), None)
    if file is None:
        return "from peer.train.task import tasks", f"tasks.build({task.name!r}, {task.params!r}).model()"
    params = _arguments(task.params.get("params", {}))
    if module := _module_of(task):
        return f"import {module}", f"{module}.model({params})"
    return "import runpy", f'runpy.run_path({Path(file).name!r})["model"]({params})'


def _module_of(task: ComponentSpec) -> str:
    """Return the module name of the task's Python file, or "" if it cannot be imported by name."""
    names = [Path(file.name).stem for file in task_files(task) if file.parameter == "file"]
    return next((name for name in names if name.isidentifier() and not keyword.iskeyword(name)), "")


def _arguments(params: Mapping[str, Any]) -> str:
    if all(name.isidentifier() and not keyword.iskeyword(name) for name in params):
        return ", ".join(f"{name}={value!r}" for name, value in params.items())
    return f"**{dict(params)!r}"
