"""Tells a task the layout of its batches and the meaning of its outputs, before they are used."""

from __future__ import annotations

import contextlib
import copy
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from peer.train.conventions.outputs import Finding, outputs_of
from peer.train.data.loaders import Collate, even_picks, is_float64, to_device
from peer.train.data.splits import is_indexable
from peer.train.failures import Attempt
from peer.train.local_task import BatchLayout, LocalTask, parts_of, size_of, targets_of

TRIED = 8  # samples that the model computes
MAX_TARGETS = 256  # samples whose targets are looked at


def recognise(task: LocalTask, model: nn.Module, samples: Any, collate: Collate, at_once: int = TRIED) -> str:
    """Set `task.layout`, and `task.outputs` unless it is known. Return a doubt about the outputs, or "".

    The model computes at most `at_once` samples. It does not change, and neither does torch's generator.
    """
    if task.is_conventional:
        return ""
    with undisturbed(model):
        is_known = bool(task.outputs) or task.has_own("answers")
        some = some_of(samples, 1 if is_known else MAX_TARGETS)
        if not some:
            return ""
        task.is_recognised = True
        task.layout = layout_of(some[0], collate)
        if is_known:
            return ""
        found = Finding("")
        with contextlib.suppress(Exception):  # only the team's loss may know how to call the model
            targets = [targets_of(collate(copy.deepcopy([sample]))) for sample in some]
            batch = tried_batch(model, _varied(some, targets), collate, at_once)
            found = outputs_of(task, model, batch, targets)
    task.outputs = found.outputs
    return found.doubt


def _varied(samples: list[Any], targets: Sequence[Tensor | None]) -> list[Any]:
    """Return `TRIED` samples that have as many different targets as possible, because a class may be rare."""
    seen: Counter[float] = Counter()
    repeats = []
    for target in targets:
        key = 0.0 if target is None else float(target.sum())
        repeats.append(seen[key])
        seen[key] += 1
    return [samples[place] for place in sorted(range(len(samples)), key=repeats.__getitem__)[:TRIED]]


def layout_of(sample: Any, collate: Collate) -> BatchLayout:
    """Find the dimension that grows with the number of samples."""
    with torch.random.fork_rng(devices=[]), Attempt():
        two, three = (collate([copy.deepcopy(sample) for _ in range(count)]) for count in (2, 3))
        if (size_of(two), size_of(three)) == (2, 3):
            return BatchLayout()
        pairs = list(zip(parts_of(two), parts_of(three), strict=True))
        for part, (fewer, more) in enumerate(pairs):
            for dim, sizes in enumerate(zip(fewer.shape, more.shape, strict=True)):
                if sizes == (2, 3):
                    return BatchLayout(False, part, dim)
        return BatchLayout(all(fewer.shape == more.shape for fewer, more in pairs))  # then each sample is a batch
    return BatchLayout()


def some_of(samples: Any, count: int) -> list[Any]:
    """Return evenly spaced samples, or the first ones of a stream."""
    if not is_indexable(samples):
        return list(islice(samples, count))
    return [samples[place] for pick in even_picks(len(samples), count, count) for place in pick.numbers]


def tried_batch(model: nn.Module, samples: list[Any], collate: Collate, at_once: int = TRIED) -> Any:
    """Return a small batch of the first `samples`, on the model's device."""
    batch = collate(copy.deepcopy(samples[: min(TRIED, at_once)]))
    return to_device(batch, next(model.parameters()).device, keeps_float64=is_float64(model))


@contextlib.contextmanager
def undisturbed(model: nn.Module) -> Iterator[None]:
    """Evaluate `model` in this block. Afterwards its layers have their modes again, and the CPU its random state."""
    modes = [(layer, layer.training) for layer in model.modules()]
    try:
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            torch.default_generator.manual_seed(0)
            model.eval()
            yield
    finally:
        for layer, is_training in modes:
            layer.training = is_training
