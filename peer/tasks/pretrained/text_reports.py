"""Describes what the tasks `text` and `language` read: the classes, and whether the model knows the language."""

import random
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from peer.errors import ConfigError, TrainerError
from peer.readers.media import documents
from peer.tasks.pretrained.languages import are_foreign, unknown_share
from peer.tasks.prompts import class_sizes

if TYPE_CHECKING:
    from peer.tasks.pretrained.tasks import LanguageTask, PretrainedTask, TextTask

NUM_TEXTS = 500  # that are examined
NUM_PER_CHUNK = 100
MANY_UNKNOWN = 0.05  # share of tokens; English texts have almost none
MOSTLY_UNKNOWN = 0.5
MULTILINGUAL_LANGUAGE_MODEL = "Qwen/Qwen2.5-0.5B"


def texts_in(path: str, column: str) -> list[str]:
    """Return some texts from all parts of a table's column."""
    from peer.readers.tables import read_table  # imports pyarrow

    chunks = (rows.column(0).drop_null() for _, rows in read_table(path, [column]))
    return _some(str(text) for chunk in chunks for text in chunk[:: len(chunk) // NUM_PER_CHUNK | 1].to_pylist())


def _some(texts: Iterable[str]) -> list[str]:
    every = list(texts)
    return random.Random(0).sample(every, min(len(every), NUM_TEXTS))


def described_texts(task: TextTask, path: str, instead: str, *, is_new: bool, is_english: bool) -> Iterator[str]:
    """Yield lines on the labelled texts in `path`. `instead` is a multilingual model. Raises `ConfigError`."""
    from peer.tasks.pretrained.text_rows import TextRows

    rows = TextRows(task.config, path, task.own_columns)
    labels: list[int] = []
    texts: list[str] = []
    for chunk in rows:
        assert chunk.labels is not None
        labels += chunk.labels.tolist()
        texts += chunk.texts[:: len(chunk.texts) // NUM_PER_CHUNK | 1].to_pylist()
    left_out = f"; {rows.num_left_out:,} rows lack a text or a class" if rows.num_left_out else ""
    yield f"read    {len(labels):,} texts: {class_sizes(task.classes, labels)}{left_out}"
    yield from _on_tokens(task, _some(texts), instead, is_new=is_new, is_english=is_english)


def described_documents(task: LanguageTask, path: str, *, is_new: bool, is_english: bool) -> Iterator[str]:
    """Yield lines on the starts of the first texts in `path`. Raises `ConfigError`."""
    texts = [next(text, "") for text in islice(documents(path, task.config.text), NUM_TEXTS)]
    return _on_tokens(task, texts, MULTILINGUAL_LANGUAGE_MODEL, is_new=is_new, is_english=is_english)


def _on_tokens(
    task: PretrainedTask, texts: Sequence[str], instead: str, *, is_new: bool, is_english: bool
) -> Iterator[str]:
    try:
        share = unknown_share(texts, task.processor) if texts else 0.0
    except TrainerError:  # the trial explains why the model cannot be loaded
        return
    found = f"{100 * share:.1f} % of the tokens in {len(texts):,} texts are unknown to the model"
    option = f"a multilingual model, such as --param model={instead}"
    if is_new and share >= MOSTLY_UNKNOWN:
        raise ConfigError(f"{found} {task.config.model}, so it does not know their language; choose {option}")
    yield f"tokens  {found}"
    if share >= MANY_UNKNOWN or (is_english and are_foreign(texts)):
        remedy = f"Choose {option}" if is_new else f"The founder can create a new swarm with {option}"
        yield f"warning The model does not seem to know the language of these texts. {remedy}"
