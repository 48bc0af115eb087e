"""Gives Opacus the calls of each trained layer, and checks that row i of its gradients belongs only to record i.

Opacus adds the gradients of all calls of a layer row by row. So each call must have the whole batch, in one order.

Opacus sees only the gradient that passes through a layer's call. During a call, the layer therefore has *aliases* in
place of its parameters. A gradient that reaches a real parameter has then taken another way.

Opacus's own hooks forbid changing a layer's output in place, as `ReLU(inplace=True)` and `out += skip` do. Ours are on
the output, and the script gets a copy of that.
"""

import inspect
from annotationlib import Format
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from opacus import GradSampleModule  # type: ignore[import-untyped]  # it has no stubs
from opacus.grad_sample.functorch import prepare_layer  # type: ignore[import-untyped]  # ditto
from opacus.layers.dp_rnn import DPRNNBase  # type: ignore[import-untyped]  # ditto
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.utils.hooks import RemovableHandle

from peer.errors import UnsafeScriptError

MIN_DISTINCT = 5  # fewer different rows can be in another order by chance
WHOLE_BATCH = "give each call one row for each record in the first dimension, and weigh records in the loss instead"


class Call(NamedTuple):
    """A call of a layer, with an input that has its rows."""

    rows: Tensor
    batch: int  # the number of batches before it


class _Running(NamedTuple):
    """A call that has not returned."""

    replaced: list[tuple[nn.Module, str, nn.Parameter]]  # by aliases
    inputs: list[Tensor]  # copies, because the script may change them in place


class _Opacus(GradSampleModule):  # type: ignore[misc]  # it has no stubs
    def add_hooks(self, **_: object) -> None:
        self.enable_hooks()


class RecordGradients:
    """Fills `grad_sample` of the trained parameters of `model`. Methods raise `UnsafeScriptError`."""

    def __init__(self, model: nn.Module, loss_reduction: str) -> None:
        self._model = model
        self._opacus = _Opacus(model, loss_reduction=loss_reduction)
        self._loss_reduction = loss_reduction
        self._names: dict[nn.Module, str] = {layer: name for name, layer in model.named_modules()}
        self._num_batches = 0
        self._calls: defaultdict[nn.Module, list[Call]] = defaultdict(list)  # whose gradient Opacus has got
        self._inputs: list[Tensor] = []  # of the whole model
        self._unseen: list[str] = []
        self._running: list[_Running] = []
        self._is_in_sequences = False  # their rows were checked, and their time steps may have fewer
        self._handles = list(self._add_hooks())

    def _add_hooks(self) -> Iterator[RemovableHandle]:
        layers = [one for one in self._opacus.iterate_submodules(self._model) if not isinstance(one, DPRNNBase)]
        for layer in layers:
            if type(layer) not in self._opacus.GRAD_SAMPLERS:
                prepare_layer(layer)  # it copies the layer, and the copy must have no hook
        for layer in layers:
            yield layer.register_forward_pre_hook(self._before_call)
            yield layer.register_forward_hook(self._after_call, with_kwargs=True, always_call=True)
        for layer in self._model.modules():
            if isinstance(layer, DPRNNBase):
                yield layer.register_forward_pre_hook(self._before_sequences, with_kwargs=True)
                yield layer.register_forward_hook(self._after_sequences, always_call=True)
        yield self._model.register_forward_pre_hook(self._before_model)
        for name, parameter in self._model.named_parameters():
            if parameter.requires_grad:
                yield parameter.register_hook(partial(self._note_unseen, name))  # type: ignore[no-untyped-call]  # torch's

    def remove_hooks(self) -> None:
        for handle in self._handles:
            handle.remove()
        self._opacus.to_standard_module()

    def clear(self) -> None:
        """Forget all gradients. A later one must come from a later call."""
        self._opacus.set_grad_sample_to_none()
        self._num_batches += 1
        self._calls.clear()
        self._inputs.clear()
        self._unseen.clear()

    def check_seen(self) -> None:
        """Check that no gradient has bypassed Opacus."""
        if self._unseen:
            raise UnsafeScriptError(
                f"a gradient of {self._unseen[0]} does not pass through a call of its layer in training mode, so Opacus"
                " would drop it; tie an output layer by `self.head = nn.Linear(width, words, bias=False)` and"
                " `self.head.weight = self.embedding.weight`, and replace a penalty on weights by weight_decay"
            )

    def check_rows(self, num_rows: int) -> None:
        """Check that each call since the last batch has had the batch's rows."""
        for layer, calls in self._calls.items():
            described = self._described(layer)
            if any(call.batch != self._num_batches for call in calls):
                raise UnsafeScriptError(f"the loss has a call of {described} on an earlier batch; detach its result")
            if any(call.rows.shape[:1] != (num_rows,) for call in calls):
                raise UnsafeScriptError(
                    f"a call of {described} has had another number of rows than the batch has records; {WHOLE_BATCH},"
                    " or freeze the layer"
                )
            _check_order([call.rows for call in calls], described)
        _check_order([rows for rows in self._inputs if rows.shape[:1] == (num_rows,)], "the model")

    def _described(self, layer: nn.Module) -> str:
        name, _ = next(layer.named_parameters(self._names[layer]))
        return f"the layer of {name}"

    def _note_unseen(self, name: str, gradient: Tensor) -> None:
        if gradient.to_dense().any():
            self._unseen.append(name)

    def _before_model(self, model: nn.Module, inputs: tuple[Any, ...]) -> None:
        if _trains(model) and inputs and isinstance(inputs[0], Tensor):
            self._inputs.append(inputs[0].detach())

    def _before_sequences(self, layer: Any, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
        if not _trains(layer):
            return
        sequences = inputs[0] if inputs else named["input"]
        if not isinstance(sequences, PackedSequence):
            rows = sequences if layer.batch_first else sequences.transpose(0, 1)
        elif sequences.sorted_indices is None:
            rows = sequences.data[: int(sequences.batch_sizes[0])]
        else:
            raise UnsafeScriptError("a packed sequence reorders the records; sort them by length in collate_fn instead")
        self._calls[layer].append(Call(rows.detach(), self._num_batches))
        self._is_in_sequences = True

    def _after_sequences(self, *_: object) -> None:
        self._is_in_sequences = False

    def _before_call(self, layer: nn.Module, inputs: tuple[Any, ...]) -> None:
        owners = layer.modules() if _trains(layer) else ()
        trained = [
            (owner, name, parameter)
            for owner in owners
            for name, parameter in owner.named_parameters(recurse=False, remove_duplicate=False)
            if parameter.requires_grad
        ]
        copies = [one.detach().clone() for one in inputs if trained and isinstance(one, Tensor)]
        self._running.append(_Running(trained, copies))
        for owner, name, parameter in trained:
            alias = nn.Parameter(parameter.detach())
            alias.register_hook(partial(_add_gradient, parameter))  # type: ignore[no-untyped-call]  # torch's
            setattr(owner, name, alias)

    def _after_call(self, layer: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any], output: Any = None) -> Any:
        replaced, copies = self._running.pop()
        for owner, name, parameter in replaced:
            setattr(owner, name, parameter)
        if not replaced or output is None:
            return output
        is_known = type(layer) in self._opacus.GRAD_SAMPLERS
        if not (copies and isinstance(output, Tensor) and (is_known or _has_one_argument(layer, inputs, named))):
            raise UnsafeScriptError(
                f"Opacus needs {self._described(layer)} to take one tensor without a keyword, and to return one; move"
                " that parameter into a small module of its own, or freeze it"
            )
        self._opacus.capture_activations_hook(layer, copies, output)
        if output.requires_grad:
            call = Call(copies[-1], self._num_batches)  # the offsets of an EmbeddingBag are its rows
            output.register_hook(partial(self._after_gradient, layer, call, self._is_in_sequences))  # type: ignore[no-untyped-call]  # torch's
        return output.clone()

    def _after_gradient(self, layer: nn.Module, call: Call, is_time_step: bool, gradient: Tensor) -> None:
        if not is_time_step or call.batch != self._num_batches:
            self._calls[layer].append(call)
        self._opacus.capture_backprops_hook(layer, None, (gradient,), self._loss_reduction, batch_first=True)


def _has_one_argument(layer: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> bool:
    """Opacus calls a layer of an unknown class again with only its first argument, so the others must be defaults."""
    signature = inspect.signature(layer.forward, annotation_format=Format.FORWARDREF)
    _, *others = signature.bind(*inputs, **named).arguments.items()
    defaults = {name: one.default for name, one in signature.parameters.items()}
    return all(one is None or (isinstance(one, int | float | str) and one == defaults[name]) for name, one in others)


def _trains(layer: nn.Module) -> bool:
    return layer.training and torch.is_grad_enabled()


def _add_gradient(parameter: Tensor, gradient: Tensor) -> None:
    """A script may read the plain gradient before its step."""
    parameter.grad = gradient.detach().clone() if parameter.grad is None else parameter.grad + gradient.detach()


def _check_order(calls: list[Tensor], described: str) -> None:
    """Reject two calls with the same rows in another order."""
    if len(calls) < 2 or len(calls[0]) < MIN_DISTINCT:
        return
    orders: dict[tuple[int, ...], list[int]] = {}
    for rows in calls:
        entries = rows.flatten().contiguous().cpu().view(torch.uint8).view(len(rows), -1).numpy()
        order = [hash(row.tobytes()) for row in entries]
        is_telling = len(set(order)) >= max(MIN_DISTINCT, len(order) / 2)
        if is_telling and orders.setdefault(tuple(sorted(order)), order) != order:
            raise UnsafeScriptError(f"a second call of {described} has the records in another order; keep their order")
