"""Observes the batches of a script's loop, and leaves nothing of ours on its objects. Imports torch."""

from __future__ import annotations

import gc
import warnings
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.utils.data import BatchSampler
from torch.utils.data.dataloader import _BaseDataLoaderIter
from torch.utils.hooks import RemovableHandle

from peer.train.failures import Attempt
from peer.train.models.layout import inner_of

MAX_PARTS = 100_000  # of the inputs or outputs of one call
KNOWN_SAMPLERS = ("builtins", "torch", "accelerate", "transformers", "lightning", "pytorch_lightning")  # packages


class Counted(NamedTuple):
    """The samples of all processes, and the batches of this one."""

    samples: int
    batches: int


class SampleCounter:
    """Counts the samples of single steps: the first dimension of each input of `model` that leads to a gradient.

    A hook on the model would be saved and copied with it. A global hook inside a call would make `torch.compile`
    compile twice. So a global hook waits for a call, and a hook on the model replaces it only until that call returns.
    `num_processes` have batches of the same size.
    """

    def __init__(self, model: nn.Module, num_processes: int = 1) -> None:
        self._model = _innermost(model)
        self.num_processes = num_processes
        self._hook: RemovableHandle | None = None
        self._sizes: list[int] = []

    def start(self) -> None:
        is_compiled_in_place = getattr(self._model, "_compiled_call_impl", None) is not None  # no hook sees its calls
        if self._hook is None and not is_compiled_in_place:
            warnings.filterwarnings("ignore", r"Using `torch\.compile\(module\)` when there are global hooks")
            self._sizes = []
            self._wait_for_call()

    def stop(self) -> Counted:
        """Return the count since `start`."""
        self._replace_hook(None)
        sizes, self._sizes = self._sizes, []
        return Counted(sum(sizes) * self.num_processes, len(sizes))

    def _replace_hook(self, hook: RemovableHandle | None) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook = hook

    def _wait_for_call(self) -> None:
        if isinstance(self._model, torch.jit.ScriptModule):  # it takes no hooks
            self._replace_hook(register_module_forward_hook(self._after_any_call))
        else:
            self._replace_hook(register_module_forward_pre_hook(self._before_any_call))

    def _is_model(self, layer: nn.Module) -> bool:
        return not torch.compiler.is_compiling() and _innermost(layer) is self._model

    def _before_any_call(self, layer: nn.Module, _arguments: Any) -> None:
        if self._is_model(layer):
            self._replace_hook(layer.register_forward_hook(self._after_call, with_kwargs=True))

    def _after_call(self, _layer: nn.Module, arguments: Any, named: Any, outputs: Any) -> None:
        self._wait_for_call()
        self._count((arguments, named), outputs)

    def _after_any_call(self, layer: nn.Module, arguments: Any, outputs: Any) -> None:
        if layer is self._model:
            self._count(arguments, outputs)

    def _count(self, inputs: Any, outputs: Any) -> None:
        first = next((one for one in _tensors_in(inputs) if one.ndim), None)
        trained = [one for one in _tensors_in(outputs) if one.requires_grad]
        if first is not None and trained:
            sizes, size = self._sizes, first.size(0)
            torch.autograd.graph.register_multi_grad_hook(trained, lambda _: sizes.append(size), mode="any")


def running_epochs(samples: int) -> set[int]:
    """Return the number of batches of each DataLoader through which this process, with `samples`, is iterating.

    A sampler of the script is never asked for its length, which may fail, take long or draw random numbers.
    """
    lengths = set()
    for one in gc.get_objects():
        if issubclass(type(one), _BaseDataLoaderIter):
            sampler = vars(one).get("_index_sampler")
            if _is_known(sampler):
                with Attempt():  # a stream has no length
                    lengths.add(len(one))
            elif type(sampler) is BatchSampler and sampler.drop_last:
                lengths.add(samples // sampler.batch_size)
    return lengths


def _is_known(sampler: object) -> bool:
    """Return whether a sampler, and those that it wraps, are from a common library."""
    if type(sampler).__module__.partition(".")[0] not in KNOWN_SAMPLERS:
        return False
    return all(_is_known(getattr(sampler, name)) for name in ("sampler", "batch_sampler") if hasattr(sampler, name))


def _innermost(layer: nn.Module) -> nn.Module:
    inner = inner_of(layer)
    return layer if inner is None else _innermost(inner)


def _tensors_in(value: object) -> Iterator[Tensor]:
    """Yield the tensors in nested containers, in order. A container may contain itself."""
    waiting = [value]
    seen: dict[int, object] = {}  # keeps the containers, so that their ids stay unique
    room = MAX_PARTS
    while waiting:
        value = waiting.pop()
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, Mapping | list | tuple) and id(value) not in seen:
            seen[id(value)] = value
            parts = []
            with Attempt():
                parts = list(islice(value.values() if isinstance(value, Mapping) else value, room))
            room -= len(parts)
            waiting += reversed(parts)
