"""The part of an export's README that loads a task's model without this package. Imports torch."""

import json
import keyword
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from peer.config.column_map import ABSENT
from peer.evaluation.exports import FILES, HUGGINGFACE, ONNX, PROGRAM
from peer.export.bundle import bundle
from peer.export.writing import ADAPTERS, PreparedExport, has_adapters, is_sentence_classifier
from peer.inference.model import PublicSet
from peer.quoting import in_markdown
from peer.tasks.pretrained.tasks import ImageTask, PretrainedTask, TextTask
from peer.tasks.public_sets import ClassTask
from peer.tasks.table.task import TableTask
from peer.train.local_task import LocalTask
from peer.train.team.task_files import task_files
from topology.registry import ComponentSpec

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


def task_usage(folder: Path, ready: PreparedExport, spec: ComponentSpec, task: LocalTask, statistics: str) -> list[str]:
    """Return the README's lines on using the model, and write the files that they import. `spec` names the task."""
    if isinstance(task, ImageTask):
        given = {"read_image": READ_IMAGE.format(stretches=task.stretches)}
        (folder / "read_image.py").write_text(bundle("peer.readers.contrast", given, given, ABOUT_READER), "utf-8")
    if isinstance(task, TableTask):
        return _table_usage(task, ready.form)
    lines = _onnx_lines(ready, task) if ready.form == ONNX else _torch_lines(folder, ready, spec, task)
    usage = ["To load it, run Python in this folder:", "", "```python", *lines, "```"]
    return [*usage, RECALIBRATION if statistics == "local" and ready.form != ONNX else ""]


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
