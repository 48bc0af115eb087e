"""Finds out whether a site's statistics of batch normalisation differ lastingly from the averages. Imports torch.

The *offset* of a channel is the distance of its local mean from the averaged one, in standard deviations. Noise changes
its sign between rounds, but unlike data do not. So the product of two rounds' offsets shows a lasting difference.

Shapes: D exchanged parameters, C channels of all layers.
"""

import torch
from torch import Tensor, nn

from aggregation.param_space import ParamSpace
from peer.train.models.frozen_statistics import STATISTICS, layers_with_statistics

LASTING = 0.015  # the mean product from which sites are unlike
BY_CHANCE = 2.0  # divided by a site's samples: the product that a random draw of them may add
PRODUCTS = 3  # the newest ones, whose mean counts
DIFFER = "This site's statistics of BatchNorm differ lastingly from the averages that the model has."


class LastingOffset:
    """Compares the norm layers of `model` whose statistics are in `space`."""

    def __init__(self, model: nn.Module, space: ParamSpace) -> None:
        spans = {segment.name: segment.span for segment in space.segments}
        self._spans = {
            layer: [spans[f"{name}.{kind}".lstrip(".")] for kind in STATISTICS]
            for name, layer in layers_with_statistics(model).items()
            if all(f"{name}.{kind}".lstrip(".") in spans for kind in STATISTICS)
        }
        self.layers = list(self._spans)
        self.is_lasting = False
        self._offsets: Tensor | None = None  # of the last mix, [C]
        self._products: list[float] = []

    def means_in(self, x: Tensor) -> Tensor:
        """Return the running means [C] of the model `x` [D]."""
        return torch.cat([x[mean] for mean, _ in self._spans.values()]).cpu()

    def note_mix(self, own_means: Tensor, x: Tensor, num_samples: int) -> None:
        """Compare the means [C] after a site's steps with those in the mixed model `x` [D]."""
        variances_C = torch.cat([x[variance] + layer.eps for layer, (_, variance) in self._spans.items()]).cpu()
        offsets_C = ((own_means - self.means_in(x)) / variances_C.sqrt()).nan_to_num(posinf=0, neginf=0)
        if self._offsets is not None:
            products_C = offsets_C * self._offsets
            mean = float(products_C.sum() / products_C.count_nonzero().clamp_min(1))  # some layers may be held still
            self._products = [*self._products[1 - PRODUCTS :], mean]
        self._offsets = offsets_C
        if len(self._products) == PRODUCTS:
            lasting = sum(self._products) / PRODUCTS - BY_CHANCE / max(1, num_samples)
            self.is_lasting = lasting > (LASTING / 2 if self.is_lasting else LASTING)
