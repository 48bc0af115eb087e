"""The running statistics of batch normalisation at one site. Imports torch.

A script's inputs pass through its model in every step, so its layers have the site's statistics just before a mix.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import cast

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from peer.train.oracles.batch_norm import averaged_layers


class SiteStatistics:
    """The statistics of `model` after its last local steps. With `is_used`, they replace the members' averages."""

    def __init__(self, model: nn.Module, space: ParamSpace, *, is_used: bool) -> None:
        self.layers = averaged_layers(model, space)
        self.is_used = is_used and bool(self.layers)
        self.values: Tensor | None = None  # the means and the variances of each layer in turn, [S]

    def note_trained(self) -> None:
        """Copy them from the model. Steps that have diverged leave the earlier ones."""
        if self.layers:
            values = torch.cat([one.float().cpu() for one in self._tensors()])
            self.values = values if bool(values.isfinite().all()) else self.values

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
        return [cast(Tensor, one) for layer in self.layers for one in (layer.running_mean, layer.running_var)]
