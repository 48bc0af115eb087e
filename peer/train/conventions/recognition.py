"""Tells a task the layout of its batches and the meaning of its outputs, before they are used."""

import contextlib
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from peer.advice import successor
from peer.train.batches import SQUASHED, parts_of, size_of, targets_of
from peer.train.conventions.copies import copy_of
from peer.train.conventions.outputs import Doubt, Finding, outputs_of, scores_of, tried_output
from peer.train.data.loaders import Collate, even_picks, is_float64, to_device
from peer.train.data.splits import is_indexable
from peer.train.failures import Attempt, describe_error
from peer.train.local_task import BatchLayout, LocalTask, as_in_training
from peer.train.models.modes import evaluating
from peer.train.out_of_memory import is_out_of_memory

TRIED = 8  # samples that the model computes
MAX_TARGETS = 256  # samples whose targets are looked at


def recognise(task: LocalTask, model: nn.Module, samples: Any, collate: Collate, at_once: int = TRIED) -> Doubt | None:
    """Set `task.layout`, and the conventions that the task does not know yet. Return a doubt, if there is one.

    The model computes at most `at_once` samples. It does not change, and neither does torch's generator.
    """
    if task.is_conventional:
        return None
    with undisturbed(model):
        some = some_of(samples, 1 if task.has_own("answers") else MAX_TARGETS)
        if not some:
            return None
        task.is_recognised = True
        task.layout = layout_of(some[0], collate)
        if task.has_own("answers"):
            return None
        try:
            with _recording():
                found = _finding_in_memory(task, model, some, collate, at_once)
        except Exception as error:  # of our analysis, which must not end a task that can train
            return Doubt(
                f"Murmuration could not examine the model's outputs, so figures and predictions may be wrong: "
                f"{describe_error(error)}.",
                "Write `outputs` in the task's file, and report this error.",
            )
    has_new_labels = not task.labels and (found.is_proven or not task.has_recorded_outputs)
    if has_new_labels:
        task.labels = found.labels
    if not task.outputs:
        task.outputs = found.outputs
        return found.doubt
    loses_accuracy = has_new_labels and found.labels == "other" and task.outputs != "amounts"
    return _contradiction(task, found) or (found.doubt if loses_accuracy else None)


def _finding_in_memory(task: LocalTask, model: nn.Module, some: list[Any], collate: Collate, at_once: int) -> Finding:
    """Halve the batch until it fits into the memory."""
    count = min(TRIED, at_once)
    while True:
        try:
            return _finding(task, model, some, collate, count)
        except (MemoryError, RuntimeError) as error:
            if count <= 1 or not is_out_of_memory(error):
                raise
        count //= 2


def _finding(task: LocalTask, model: nn.Module, some: list[Any], collate: Collate, at_once: int) -> Finding:
    targets: list[Tensor | None] = []
    with Attempt():
        targets = [targets_of(collate(copy_of([sample]))) for sample in some]
    if not targets:
        return Finding("")
    varied = _varied(some, targets)
    batch = None
    with Attempt():
        batch = tried_batch(model, varied, collate, at_once)
    found = Finding("") if batch is None else outputs_of(task, model, batch, targets)
    if not task.has_own("loss") and found.outputs in SQUASHED:
        task.trains_on_logits |= _trains_on_logits(model, batch)
    return found


def _trains_on_logits(model: nn.Module, batch: Any) -> bool:
    """Return whether the model leaves out its last sigmoid or softmax while it trains."""
    buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}  # training may update them
    with as_in_training(model):
        output = tried_output(model, batch)
    for name, buffer in model.named_buffers():
        if name in buffers and buffer.shape == buffers[name].shape:  # a cache may have grown
            buffer.data.copy_(buffers[name])
    found = Finding("") if output is None else scores_of(output)
    return found.is_proven and found.outputs == "logits"


def _contradiction(task: LocalTask, found: Finding) -> Doubt | None:
    """Return a warning if operations disprove the kind of outputs or labels that the swarm has recorded."""
    recorded = "logits" if task.outputs == "margins" else task.outputs
    is_proven = found.is_proven and (found.is_classifier or recorded != "amounts")
    if task.has_recorded_outputs and is_proven and found.outputs != recorded:
        fault = f"the model returns {task.outputs}, but its operations show {found.outputs}"
    elif found.has_all_classes and task.labels in ("from 1", "other") and task.labels != found.labels:
        fault = f'labels = "{task.labels}", but the loss numbers the classes {found.labels or "from 0"}'
    else:
        return None
    return Doubt(
        f"The swarm has recorded that {fault}. Its figures and predictions may be wrong.",
        f"To try the model again, continue in {successor()}.",
    )


@contextlib.contextmanager
def _recording() -> Iterator[None]:
    """Let autograd record single operations in this block. Compilers would fuse them."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(torch.enable_grad())
        stack.enter_context(torch.jit.optimized_execution(False))  # type: ignore[attr-defined]  # documented
        if "torch._dynamo" in sys.modules:  # otherwise nothing is compiled, and the import takes seconds
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        yield


def _varied(samples: list[Any], targets: Sequence[Tensor | None]) -> list[Any]:
    """Return `TRIED` samples that have as many different targets as possible, because a class may be rare."""
    seen: Counter[float] = Counter()
    repeats = []
    for target in targets:
        key = 0.0 if target is None else float(target.sum().real)
        repeats.append(seen[key])
        seen[key] += 1
    return [samples[place] for place in sorted(range(len(samples)), key=repeats.__getitem__)[:TRIED]]


def layout_of(sample: Any, collate: Collate) -> BatchLayout:
    """Find the dimension that grows with the number of samples."""
    pairs = []
    with torch.random.fork_rng(devices=[]), Attempt():
        two, three = (collate([copy_of(sample) for _ in range(count)]) for count in (2, 3))
        if (size_of(two), size_of(three)) != (2, 3):
            pairs = [(fewer.shape, more.shape) for fewer, more in zip(parts_of(two), parts_of(three), strict=True)]
    for part, (fewer, more) in enumerate(pairs):
        if len(fewer) != len(more):
            return BatchLayout()
        for dim, sizes in enumerate(zip(fewer, more, strict=True)):
            if sizes == (2, 3):
                return BatchLayout(False, part, dim)
    return BatchLayout(all(fewer == more for fewer, more in pairs))  # then each sample is a batch


def some_of(samples: Any, count: int) -> list[Any]:
    """Return evenly spaced samples, or the first ones of a stream."""
    if not is_indexable(samples):
        return list(islice(samples, count))
    return [samples[place] for pick in even_picks(len(samples), count, count) for place in pick.numbers]


def tried_batch(model: nn.Module, samples: list[Any], collate: Collate, at_once: int = TRIED) -> Any:
    """Return a small batch of the first `samples`, on the model's device."""
    batch = collate(copy_of(samples[: min(TRIED, at_once)]))
    return to_device(batch, next(model.parameters()).device, keeps_float64=is_float64(model))


@contextlib.contextmanager
def undisturbed(model: nn.Module) -> Iterator[None]:
    """Evaluate `model` in this block. Afterwards its layers have their modes again, and the CPU its random state."""
    with torch.random.fork_rng(devices=[]), torch.no_grad(), evaluating(model):
        torch.default_generator.manual_seed(0)
        yield
