"""Keeps a script's defaults of torch away from the trainer, which runs in the same process. Imports torch."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from typing import NamedTuple

import torch


class _Defaults(NamedTuple):
    """The settings that decide the type and the place of a new tensor, and the threads that compute it."""

    dtype: torch.dtype
    device: torch.device
    autocast: torch.dtype | None  # on the CPU, where the trainer computes
    threads: int = 0


_OWN = _Defaults(torch.float32, torch.device("cpu"), None)
_of_script: ContextVar[_Defaults | None] = ContextVar("defaults", default=None)


@contextmanager
def own_defaults(threads: int = 0) -> Iterator[None]:
    """Create tensors in float32 on the CPU, without autocast. 0 keeps the threads. This also works as a decorator."""
    current = _current()
    token = _of_script.set(_of_script.get() or current)
    try:
        with _changed(current, _OWN._replace(threads=threads or current.threads)):
            yield
    finally:
        _of_script.reset(token)


def script_defaults() -> AbstractContextManager[None]:
    """Return to the script's defaults inside `own_defaults`, because its code runs next."""
    wanted = _of_script.get()
    return nullcontext() if wanted is None else _changed(_current(), wanted)


def has_own_dtype() -> bool:
    """Return whether the script's default type is the trainer's. All threads of a process share that setting."""
    return (_of_script.get() or _current()).dtype == _OWN.dtype


def _current() -> _Defaults:
    autocast = torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else None
    device = torch.empty(0).device  # `get_default_device` misses some ways to set it
    return _Defaults(torch.get_default_dtype(), device, autocast, torch.get_num_threads())


@contextmanager
def _changed(current: _Defaults, wanted: _Defaults) -> Iterator[None]:
    """Change only what differs, because a default device slows down each operation."""
    with ExitStack() as stack:
        if wanted.dtype != current.dtype:
            torch.set_default_dtype(wanted.dtype)
            stack.callback(torch.set_default_dtype, current.dtype)
        if wanted.threads != current.threads:
            torch.set_num_threads(wanted.threads)
            stack.callback(torch.set_num_threads, current.threads)
        if wanted.device != current.device:
            stack.enter_context(wanted.device)
        if wanted.autocast != current.autocast:
            stack.enter_context(torch.autocast("cpu", wanted.autocast, enabled=wanted.autocast is not None))
        yield
