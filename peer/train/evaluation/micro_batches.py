"""Computes a batch in pieces if it does not fit into memory. Imports torch."""

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn

from peer.errors import TrainerError
from peer.train.batches import LABELS, parts_of, size_of, targets_of
from peer.train.failures import Attempt
from peer.train.local_task import LocalTask

IGNORED = -100  # the target that the losses of torch and transformers ignore
MAX_TRIED = 4  # samples that show whether a model keeps them apart


def micro_batches(batch: Any, size: int) -> Iterator[Any]:
    """Split a batch into micro-batches of at most `size` samples. Raises `TrainerError` if it cannot be split."""
    count = size_of(batch)
    if count <= size:
        yield batch
        return
    for begin in range(0, count, size):
        yield _cut(batch, slice(begin, begin + size), count)


def _cut(value: Any, piece: slice, count: int) -> Any:
    if isinstance(value, Tensor):
        if value.ndim == 0 or len(value) == 1:  # the same for all samples
            return value
        if len(value) == count:
            return value[piece]
    elif isinstance(value, Mapping):
        return {key: _cut(part, piece, count) for key, part in value.items()}
    elif isinstance(value, tuple | list):
        if len(value) == count and not any(isinstance(part, Tensor | Mapping | tuple | list) for part in value):
            return value[piece]
        parts = [_cut(part, piece, count) for part in value]
        return type(value)(*parts) if hasattr(value, "_fields") else type(value)(parts)
    elif value is None or isinstance(value, str | int | float):
        return value
    shape = tuple(value.shape) if isinstance(value, Tensor) else type(value).__name__
    raise TrainerError(f"train.micro_batch: a batch of {count} samples cannot be cut: it holds {shape}")


@contextlib.contextmanager
def micro_batching(model: nn.Module, size: int, num_samples: int | None = None) -> Iterator[None]:
    """Make `model` compute at most `size` samples at once, and concatenate the outputs.

    Use this only in evaluation mode. Inputs that cannot be split are computed whole. A team's model may expect time
    first, or let samples see each other. So with `num_samples`, only inputs of that length are split, and only if a
    trial shows that this changes nothing.
    """
    whole, own = model.forward, vars(model).get("forward")

    def forward(*args: Any, **named: Any) -> Any:
        count = _samples_in((args, named))
        if count <= size or num_samples not in (None, count):
            return whole(*args, **named)
        try:
            pieces = [_cut((args, named), slice(begin, begin + size), count) for begin in range(0, count, size)]
        except TrainerError:
            return whole(*args, **named)
        if num_samples is not None and not _are_independent(whole, (args, named), count, min(size, MAX_TRIED)):
            return whole(*args, **named)
        weights = [terms_of(part[1], model) if LABELS in named else _samples_in(part) for part in pieces]
        return _joined([whole(*part[0], **part[1]) for part in pieces], weights)

    vars(model)["forward"] = forward  # compiled models do not allow a normal assignment
    try:
        yield
    finally:
        del vars(model)["forward"]
        if own is not None:
            vars(model)["forward"] = own


def in_micro_batches(task: LocalTask, model: nn.Module, batch: Any, size: int) -> AbstractContextManager[None]:
    """Return `micro_batching` for one batch of a task."""
    if task.is_conventional:
        return micro_batching(model, size)
    return micro_batching(model, size, task.size_of(batch) if task.layout.has_samples_first else 0)


def _are_independent(forward: Callable[..., Any], inputs: Any, count: int, size: int) -> bool:
    """Return whether `size` of the `count` samples in `inputs` give the same outputs in two parts as in one."""

    def outputs(begin: int, end: int) -> list[Tensor]:
        args, named = _cut(inputs, slice(begin, end), count)
        return [part.float() for part in parts_of(forward(*args, **named)) if part.ndim]

    if size < 2:
        return True
    begin = (count - size) // 2  # the ends of a sequence may be padding
    middle, end = begin + size // 2, begin + size
    with torch.random.fork_rng(devices=[]), Attempt():
        together = outputs(begin, end)
        apart = list(map(torch.cat, zip(outputs(begin, middle), outputs(middle, end), strict=True)))
        if [part.shape for part in together] != [part.shape for part in apart]:
            return False
        if all(map(_are_close, together, apart, strict=False)):
            return True
        # A random model cannot be compared.
        return not all(map(_are_close, together, outputs(begin, end), strict=False))
    return False


def _are_close(one: Tensor, other: Tensor) -> bool:
    is_rounded = torch.is_autocast_enabled(one.device.type) or one.equal(one.bfloat16().float())
    limit = (0.05 if is_rounded else 0.002) * float(one.nan_to_num(0, 0, 0).abs().max())
    return one.allclose(other, 0, limit, equal_nan=True)


def _samples_in(value: Any) -> int:
    """Return the length of the first tensor in a value; 0 without one."""
    if isinstance(value, Tensor):
        return len(value) if value.ndim else 0
    parts = value.values() if isinstance(value, Mapping) else value if isinstance(value, tuple | list) else ()
    return next(filter(None, map(_samples_in, parts)), 0)


def _joined(parts: list[Any], weights: list[float]) -> Any:
    """Join the outputs of micro-batches: concatenate tensors of samples, and take the weighted mean of scalars."""
    first = parts[0]
    if isinstance(first, Tensor):
        if first.ndim:
            return torch.cat(parts)
        counted = [part * weight for part, weight in zip(parts, weights, strict=True) if weight]
        return torch.stack(counted).sum() / sum(weights) if counted else first
    if isinstance(first, tuple | list):
        joined = [_joined(list(part), weights) for part in zip(*parts, strict=True)]
        return type(first)(*joined) if hasattr(first, "_fields") else type(first)(joined)
    if isinstance(first, Mapping):
        found: Any = copy.copy(first)
        for key in first:
            found[key] = _joined([part[key] for part in parts], weights)
        return found
    if hasattr(first, "__dict__"):  # such as `SimpleNamespace`
        found = copy.copy(first)
        for name in vars(first):
            setattr(found, name, _joined([getattr(part, name) for part in parts], weights))
        return found
    return first


def terms_of(batch: Any, model: nn.Module) -> float:
    """Return the number of terms in a batch's mean loss: its samples, or the tokens to predict."""
    targets = targets_of(batch)
    if targets is None or targets.is_floating_point():
        return size_of(batch)
    reads_ahead = isinstance(batch, Mapping) and targets.ndim > 1 and not _has_decoder(model)
    counted = targets[:, 1:] if reads_ahead else targets  # the first token is not predicted
    return float((counted != IGNORED).sum())


def _has_decoder(model: nn.Module) -> bool:
    """Return whether this is an encoder-decoder model, which also predicts the first target token."""
    return bool(getattr(getattr(model, "config", None), "is_encoder_decoder", False))
