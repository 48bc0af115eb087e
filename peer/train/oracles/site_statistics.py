"""The running statistics of batch normalisation at one site. Imports torch.

A script's inputs pass through its model in every step, so its layers have the site's statistics just before a mix.
That is also true of a layer with frozen parameters, unless the script keeps it in evaluation mode.
"""

import contextlib
from collections.abc import Iterator
from typing import cast

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from aggregation.selectors import frozen_layers
from peer.train.models.frozen_statistics import STATISTICS, layers_with_statistics
from peer.train.models.lasting_offset import LastingOffset
from peer.train.models.layout import unwrapped


class SiteStatistics:
    """The statistics of `model` after its last local steps. With `is_used`, they replace the members' averages."""

    def __init__(self, model: nn.Module, space: ParamSpace, *, is_used: bool) -> None:
        self.offset = LastingOffset(model, space)
        self.layers = self.offset.layers
        self.is_used = is_used and bool(self.layers)
        self.values: Tensor | None = None  # the means and the variances of each layer in turn, [S]
        self.unmixed: tuple[str, ...] = ()  # the canonical names of those that change, but count as frozen weights
        plain = unwrapped(model)
        frozen = {layer for _, layer in frozen_layers(plain)} - set(self.layers) if space.base else set()
        self._constant = {name: layer for name, layer in layers_with_statistics(plain).items() if layer in frozen}
        self._first = [one.to("cpu", copy=True) for layer in self._constant.values() for one in _tensors_of(layer)]

    def note_trained(self) -> None:
        """Copy them from the model. Steps that have diverged leave the earlier ones."""
        self.find_unmixed()
        if self.layers:
            values = torch.cat([one.float().cpu() for one in self._tensors()])
            self.values = values if bool(values.isfinite().all()) else self.values

    def find_unmixed(self) -> None:
        now = {f"{name}.{kind}": getattr(layer, kind) for name, layer in self._constant.items() for kind in STATISTICS}
        pairs = zip(now.items(), self._first, strict=True)
        self.unmixed = tuple(name for (name, one), first in pairs if not torch.equal(one.cpu(), first.to(one.dtype)))

    def restore(self, values: Tensor) -> None:
        """Take saved `values`, unless they are of other layers. Releases before 0.10.0 have left out frozen ones."""
        if len(values) == sum(map(len, self._tensors())):
            self.values = values.clone()

    def own_means(self) -> Tensor:
        """Return the means among `values`."""
        assert self.values is not None
        return torch.cat(torch.split(self.values, [len(one) for one in self._tensors()])[::2])

    def apply(self) -> None:
        """Write them into the model, if the script has asked for that."""
        if self.is_used and self.values is not None:
            tensors = self._tensors()
            for tensor, values in zip(tensors, torch.split(self.values, [len(one) for one in tensors]), strict=True):
                tensor.copy_(values)

    @contextlib.contextmanager
    def averaged(self) -> Iterator[None]:
        """Leave the averages in the model, as an export has them."""
        was_used, self.is_used = self.is_used, False
        try:
            yield
        finally:
            self.is_used = was_used

    def _tensors(self) -> list[Tensor]:
        return [one for layer in self.layers for one in _tensors_of(layer)]


def _tensors_of(layer: nn.Module) -> list[Tensor]:
    return [cast(Tensor, getattr(layer, kind)) for kind in STATISTICS]
