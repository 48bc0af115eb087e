"""Observes the batches of a script's loop, and leaves nothing of ours on its objects. Imports torch."""

import math
import warnings
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from peer.script.observer.interpreter import running_variables
from peer.train.failures import Attempt
from peer.train.models.layout import inner_of

MAX_PARTS = 100_000  # of the inputs or outputs of one call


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

    def forget(self) -> None:
        """Count from 0 again."""
        self._sizes.clear()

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


class TrainerLosses:
    """Reads the losses that `model` returns to the Trainer of transformers, until `close`.

    `torch.compile` also compiles the model's hooks. Any computation there would add a graph, and `fullgraph=True`
    forbids leaving the compiler. So a compiled hook only hands over the graph's output, and `copy_outputs` copies it.
    """

    def __init__(self, model: nn.Module) -> None:
        self._losses: list[Tensor] = []
        self._outputs: list[Tensor] = []  # of graphs, in this batch
        self._are_losses_scaled = False
        # Lambdas, because a deep copy of the model would also copy the object of a bound method.
        self._hooks = [model.register_forward_hook(lambda *call: self._note_loss(*call), with_kwargs=True)]
        if (wrapper := _outermost(model)) is not model:  # with several processes, the Trainer scales outputs in place
            self._hooks.append(wrapper.register_forward_hook(lambda *_: self.copy_outputs()))

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _note_loss(self, model: nn.Module, _inputs: Any, named: Mapping[str, Any], outputs: Any) -> None:
        """Note the loss of a batch. Under `DataParallel`, each GPU calls this with its part of the batch."""
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
        if model.training and loss is not None:
            self._are_losses_scaled = named.get("num_items_in_batch") is not None
            if torch.compiler.is_compiling():
                self._outputs.append(loss)
            else:  # no call of ours, because the compiler would take that function
                self._losses.append(loss.detach().sum() if self._are_losses_scaled else loss.detach().mean())

    def copy_outputs(self) -> None:
        """Call this after each batch, because a CUDA graph overwrites its outputs in the next one."""
        while self._outputs:
            loss = self._outputs.pop().detach()
            self._losses.append(loss.sum() if self._are_losses_scaled else loss.mean())

    def take(self, args: Any) -> Tensor | float:
        """Return the loss of the last step, as the Trainer logs it."""
        self.copy_outputs()
        losses, self._losses = self._losses, []
        if not losses:
            return math.nan
        total = sum(one.to(losses[0].device) for one in losses)
        if not self._are_losses_scaled:
            return total / len(losses)
        scale: float = args.world_size if args.average_tokens_across_devices else 1 / max(1, args.n_gpu)
        return total * scale


def _innermost(layer: nn.Module) -> nn.Module:
    inner = inner_of(layer)
    return layer if inner is None else _innermost(inner)


def _outermost(model: nn.Module) -> nn.Module:
    """Return `model` with the most wrappers among the variables of the running functions. A callback gets none."""
    inner = _innermost(model)
    found = [model]
    for _, value in running_variables():
        with Attempt():  # its `__init__` may still be running
            if issubclass(type(value), nn.Module) and _innermost(value) is inner:
                found.append(value)
    return max(found, key=lambda one: len(list(one.modules())))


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
