"""Computes a batch in pieces if it does not fit into memory. Imports torch."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from peer.errors import TrainerError
from peer.train.local_task import LABELS, size_of, targets_of

IGNORED = -100  # the target that the losses of torch and transformers ignore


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
def micro_batching(model: nn.Module, size: int) -> Iterator[None]:
    """Make `model` compute at most `size` samples at once, and concatenate the outputs.

    Use this only in evaluation mode, where samples are independent. Inputs that cannot be split are computed whole.
    """
    whole, own = model.forward, vars(model).get("forward")

    def forward(*args: Any, **named: Any) -> Any:
        count = _samples_in((args, named))
        if count <= size:
            return whole(*args, **named)
        try:
            pieces = [_cut((args, named), slice(begin, begin + size), count) for begin in range(0, count, size)]
        except TrainerError:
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
