"""The answers of `murmuration predict`, batch by batch. Imports torch.

Shapes: N samples, C classes.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from peer.errors import ConfigError, TrainerError
from peer.evaluation.tables import Cells, by_column, share_column
from peer.inference.model import StoredModel, in_order, recognise_outputs
from peer.train.batches import Answers
from peer.train.failures import describe_error
from peer.train.local_task import LocalTask

DIGITS = 7  # of float32
OWN = "define predict(model, batch) in the task's file, or use `murmuration export`"

Row = dict[str, str | float]


@torch.no_grad()
def answers_to(
    stored: StoredModel,
    path: str,
    batch_size: int,
    *,
    max_tokens: int,
    each_class: bool = False,
    on_batch: Callable[[int], None] = lambda _: None,
) -> Iterator[Cells]:
    """Yield the predictions for the samples in `path`, in order. A language model adds at most `max_tokens` to a text.

    If each sample is a file, the first column is its name. `each_class` adds the probability of each class.
    """
    task, model = stored.task, stored.model
    names: Iterator[str] | None = None
    if (ready := task.unlabelled_batches(path)) is not None:
        batches: Iterable[Any] = (batch.to(stored.device) for batch in ready)
    else:
        samples = task.unlabelled(path)
        if not task.has_own("predict"):
            recognise_outputs(stored, samples)
        batches = in_order(stored, samples, batch_size, lambda _: None)
        names = None if getattr(samples, "names", None) is None else iter(samples.names)
    for batch in batches:
        if (rows := task.predictions(model, batch)) is not None:
            cells = by_column(rows)
        elif _writes(model):
            cells = by_column(_continued(model, batch, task.processor, max_tokens))
        else:
            cells = _cells(task, _answers(task, model, batch), each_class=each_class)
        yield cells if names is None else {"file": list(islice(names, _length(cells))), **cells}
        on_batch(_length(cells))


def with_ids(answers: Iterable[Cells], path: str, column: str) -> Iterator[Cells]:
    """Append the `column` of the table in `path` to the answers for its rows. Raises `ConfigError`."""
    from peer.readers.tables import read_table

    chunks = (rows.column(0).cast("string").fill_null("").to_pylist() for _, rows in read_table(path, [column]))
    ids = chain.from_iterable(chunks)
    for cells in answers:
        if column in cells:
            raise ConfigError(f"--id {column}: the answers have a column of this name; rename it in the table")
        own = list(islice(ids, _length(cells)))
        if len(own) < _length(cells):
            raise ConfigError(f"--id {column}: the task gives more answers than the table has rows")
        yield {**cells, column: own}
    if next(ids, None) is not None:
        raise ConfigError(f"--id {column}: the task leaves rows out, so the ids above do not fit the answers")


def _length(cells: Cells) -> int:
    return len(next(iter(cells.values()), ()))


def _writes(model: Any) -> bool:
    """Return whether this is a generative model of transformers."""
    return hasattr(model, "can_generate") and bool(model.can_generate())


def _continued(model: Any, batch: Mapping[str, Tensor], tokenizer: Any | None, max_tokens: int) -> Iterator[Row]:
    """Continue each text with greedy decoding. The model reads only the end of a long text.

    Texts are processed one by one, because in a batch the shorter ones would continue after their padding.
    """
    if tokenizer is None:
        raise TrainerError("the model writes text, but its task has no tokenizer to read it: name it `tokenizer`")
    masks = batch.get("attention_mask", torch.ones_like(batch["input_ids"]))
    room = max(1, getattr(model.config, "max_position_embeddings", sys.maxsize) - max_tokens)
    for ids, mask in zip(batch["input_ids"], masks, strict=True):
        known = ids[mask.bool()]
        read = known[-room:].unsqueeze(0)
        (written,) = model.generate(
            input_ids=read,
            attention_mask=torch.ones_like(read),
            max_new_tokens=max_tokens,
            do_sample=False,
            pad_token_id=tokenizer.eos_token_id,
        )
        if not model.config.is_encoder_decoder:  # an encoder-decoder model does not repeat its input
            written = torch.cat([known, written[read.shape[1] :]])
        yield {"text": tokenizer.decode(written, skip_special_tokens=True)}


def _answers(task: LocalTask, model: nn.Module, batch: Any) -> Answers:
    """Return the task's answers. Raises `TrainerError` unless the model gives one row for each sample."""
    if task.is_conventional:
        return task.answers(model, batch)
    try:
        answers = task.answers(model, batch)
    except (AttributeError, TypeError) as error:
        raise TrainerError(
            f"the model does not turn a batch's inputs into one tensor ({describe_error(error)}); {OWN}"
        ) from error
    if not isinstance(answers.scores, Tensor):
        raise TrainerError(f"the model returns a {type(answers.scores).__name__}, and not one tensor; {OWN}")
    is_counted = task.layout.has_samples_first or task.layout.part is not None
    if is_counted and len(answers.scores) != task.size_of(batch):
        raise TrainerError(f"the model returns {tuple(answers.scores.shape)} for {task.size_of(batch)} samples; {OWN}")
    return answers


def _cells(task: LocalTask, answers: Answers, *, each_class: bool) -> Cells:
    """Return the most likely class with its probability, and with `each_class` those of all. Or return the amounts."""
    scores, targets = answers.scores.cpu(), answers.labels
    if scores.ndim > 2:
        raise TrainerError(
            f"the model gives {' x '.join(map(str, scores.shape[1:]))} numbers for each sample, neither a class nor an"
            f" amount; {OWN}"
        )
    has_classes = scores.ndim == 2 and scores.shape[1] > 1 and (targets is None or not targets.is_floating_point())
    if not has_classes or task.outputs == "amounts":
        amounts = _short(scores.reshape(len(scores), -1).T)
        return {"value": amounts[0]} if len(amounts) == 1 else {f"value {n}": one for n, one in enumerate(amounts, 1)}
    shares_NC = scores.float().softmax(-1)
    largest_N, numbers_N = shares_NC.max(-1)
    names = task.class_names(shares_NC.shape[1])
    cells: Cells = {"label": [names[number] for number in numbers_N.tolist()], "share": _short(largest_N)}
    if each_class:
        cells |= dict(zip(map(share_column, names), _short(shares_NC.T), strict=False))
    return cells


def _short(values: Tensor) -> list[Any]:
    """Return nested lists of the values, rounded as `results.short` rounds one."""
    exact = values.double().numpy()
    with np.errstate(all="ignore"):
        places = DIGITS - 1 - np.floor(np.log10(np.abs(exact)))
        power = 10.0 ** np.abs(places)
        rounded = np.where(places >= 0, np.rint(exact * power) / power, np.rint(exact / power) * power)
    found: list[Any] = np.where(np.isfinite(rounded), rounded, exact).tolist()
    return found
