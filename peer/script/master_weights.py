"""Gives the mixed weights to a script's optimizers that train their own copies of the parameters. Imports torch.

Such *master weights* have more bits than the model, or are on another device. The optimizer writes them into the model
in each step, which would undo the mix. They are found by their values, among the parameters and the state of all torch
optimizers in this process. `peer.train.models.watch.OverwriteMonitor` detects other copies.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn

from peer.script.observer.optimizers import live_optimizers
from peer.train.models.layout import is_quantized
from peer.train.models.watch import sample_of


class _MasterCopy(NamedTuple):
    master: Tensor
    parameter: nn.Parameter


class MasterWeights:
    """The copies of the parameters of `model`. Create it before the model gets other weights."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._copies = list(self._found())
        self._first: list[Tensor] | None = [sample_of(copy.master) for copy in self._copies]
        self._is_settled = False

    def note_trained(self) -> None:
        """Search again after the first round, when optimizers have their state and mere twins have diverged."""
        if not self._is_settled and all(sample_of(copy.parameter).isfinite().all() for copy in self._copies):
            self._copies, self._is_settled = list(self._found()), True

    def note_return(self) -> None:
        """Search again after the next round, because an optimizer that has gone back may make new copies."""
        self._is_settled = False

    @torch.no_grad()
    def follow(self) -> None:
        """Give the copies the model's values. They keep the bits that the model lacks."""
        if self._first is not None:  # a twin that a restart has restored may be a personal model
            pairs = zip(self._copies, self._first, strict=True)
            self._copies = [copy for copy, first in pairs if torch.equal(sample_of(copy.master), first)]
            self._first = None
        for master, parameter in self._copies:
            self._is_settled &= bool(sample_of(master).isfinite().all())  # after NaN, an optimizer makes new copies
            rest = (master - master.to(parameter.dtype)).nan_to_num_()
            master.copy_(rest.add_(parameter.to(master.device).reshape(master.shape)))

    def has(self, tensor: Tensor) -> bool:
        """Return whether `tensor` is a copy, or a flat master that contains one."""
        return any(copy.master.data_ptr() == tensor.data_ptr() for copy in self._copies)

    def _found(self) -> Iterator[_MasterCopy]:
        own = set(self._model.parameters())
        for optimizer in live_optimizers():
            trained = [one for group in optimizer.param_groups for one in group["params"]]
            for parameter in own.intersection(trained):
                state = optimizer.state.get(parameter, {})
                copies = [one for one in state.values() if _is_copy(one, parameter) and bool(sample_of(one).any())]
                yield from (_MasterCopy(one, parameter) for one in copies)
            yield from self._matched([one for one in trained if one not in own])

    def _matched(self, masters: list[Tensor]) -> Iterator[_MasterCopy]:
        """Pair each master with the first free parameter that has its values. A flat master may span all of them."""
        free = defaultdict(list)
        parameters = [one for one in self._model.parameters() if one.requires_grad]
        for parameter in parameters:
            free[parameter.numel()].append(parameter)
        sizes = [parameter.numel() for parameter in parameters]
        if len(masters) == 1 and masters[0].shape == (sum(sizes),):
            masters = list(masters[0].detach().split(sizes))  # type: ignore[no-untyped-call]
        for master in masters:
            same = free[master.numel()]
            place = next((place for place, one in enumerate(same) if _is_copy(master, one)), None)
            if place is not None:
                yield _MasterCopy(master, same.pop(place))


def _is_copy(value: object, parameter: nn.Parameter) -> bool:
    if not isinstance(value, Tensor) or not value.is_floating_point() or value.layout != torch.strided:
        return False
    if value.is_meta or is_quantized(value) or is_quantized(parameter):
        return False
    if value.numel() != parameter.numel() or value.dtype.itemsize < parameter.dtype.itemsize:
        return False
    return torch.equal(sample_of(value).cpu().to(parameter.dtype), sample_of(parameter).cpu())
