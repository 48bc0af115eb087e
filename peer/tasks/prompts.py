"""The questions that tasks put to the founder of a swarm."""

import csv
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

from peer.config.column_map import category_key, code_of, key, numbered, on_one_line
from peer.errors import ConfigError
from peer.train.local_task import Ask

if TYPE_CHECKING:
    from torch import nn

    from peer.readers.profile import ColumnProfile


MAX_NAMED = 20  # classes in one message
TARGETS = ("target", "label", "class", "outcome", "diagnosis", "category", "y")  # common names of the target column
TARGET_QUESTION = "Column to predict"


def named(columns: Iterable[str], usual: Iterable[str]) -> str | None:
    """Return the first column with one of the `usual` names."""
    by_key = {key(column): column for column in columns}
    return next((by_key[name] for name in usual if name in by_key), None)


def listed(names: Iterable[str]) -> str:
    """Return names as one line of CSV."""
    names = map(on_one_line, names)
    return ", ".join('"{}"'.format(name.replace('"', '""')) if set(name) & set(',"') else name for name in names)


def ask_names(ask: Ask, question: str, proposed: Iterable[str], parameter: str = "") -> list[str]:
    """Prompt for a list of names, written as one line of CSV."""
    cells = next(csv.reader([ask(question, listed(proposed), parameter)], skipinitialspace=True), [])
    return [cell.strip() for cell in cells if cell.strip()]


def ask_column(
    ask: Ask, question: str, columns: Sequence[str], proposed: str, parameter: str, lacking: str = ""
) -> str:
    """Prompt for one of `columns` as the value of `parameter`. Raises `ConfigError` for any other answer.

    `lacking` is the error message if there are no columns or the answer is empty.
    """
    answer = ask(question, proposed, parameter) if columns else ""
    if lacking and not answer:
        raise ConfigError(lacking)
    for column in columns:
        if key(column) == key(answer):
            return column
    raise ConfigError(f"there is no column {answer!r} to choose; choose one of: {listed(columns)}")


def ask_texts(ask: Ask, path: str, columns: Iterable[ColumnProfile]) -> str:
    """Prompt for the text column of the table in `path`. Raises `ConfigError` if there is none."""
    worded = [column for column in columns if column.content in ("text", "categories")]
    names = [column.name for column in worded]
    texts = [column for column in worded if column.has_texts and not (column.identifies and column.hint)]
    longest = max(texts, key=lambda column: column.longest).name if texts else ""
    lacking = f"{path}: no column has texts; --task table learns from numbers, dates and categories"
    if names:
        lacking += "; if one has: --param text=COLUMN"
    return ask_column(ask, "Column with the texts", names, named(names, ["text"]) or longest, "text", lacking)


def ask_classes(ask: Ask, what: str, found: Iterable[str], apart: Collection[str] = ()) -> list[str]:
    """Prompt for the classes of a new swarm. The founder may add classes that only other members have.

    Names that differ only in case are one class, unless they are in `apart`.
    """
    question = f"Classes of {what} at all sites; members see them (more: --add-class)"
    answer = ask_names(ask, question, ordered(found), "classes")
    names = {name if name in apart else category_key(name): name for name in answer}
    if len(names) < 2:
        raise ConfigError(
            f"{what}: a swarm needs at least two classes, got {listed(names.values())!r}; "
            "name those of other devices with --add-class"
        )
    return list(names.values())


def class_sizes(classes: Sequence[str], labels: Sequence[int]) -> str:
    """Return the number of samples of each class. Of many classes, it names the largest and the smallest ones."""
    counts = Counter(labels)
    sizes = sorted(((counts[number], name) for number, name in enumerate(classes)), key=lambda pair: -pair[0])
    words = [f"{listed([name[:40]])} {size:,}" for size, name in sizes]
    if len(words) > MAX_NAMED:
        words[MAX_NAMED // 2 : -MAX_NAMED // 2] = [f"{len(words) - MAX_NAMED:,} more"]
    return ", ".join(words)


def for_other_classes(content: bytes, old: Sequence[str], new: Sequence[str], model: nn.Module) -> bytes:
    """Resize the last layers in the safetensors file `content` for `model`, which has the classes `new`.

    The `old` classes keep their weights, and the others get zeros.
    """
    import safetensors.torch
    import torch

    shapes = {name: tensor.shape for name, tensor in model.state_dict().items()}
    before = numbered(old)
    rows = [row if (row := code_of(name, before)) >= 0 else len(old) for name in new]
    values = safetensors.torch.load(content)
    for name, value in values.items():
        if value.shape[:1] == (len(old),) and shapes.get(name) == (len(new), *value.shape[1:]):
            values[name] = torch.cat([value, torch.zeros_like(value[:1])])[rows]
    return safetensors.torch.save(values)


def ordered(names: Iterable[str]) -> list[str]:
    """Sort names: numbers by value first, then the others alphabetically."""

    def place(name: str) -> tuple[float, str]:
        try:
            return float(name), name
        except ValueError:
            return float("inf"), name

    return sorted(names, key=place)
