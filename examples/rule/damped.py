"""A mixing rule of one's own that declares its traits, so that a swarm keeps weights by samples and momentum."""

from typing import Annotated

import msgspec
import torch
from torch.nn.functional import pad

from aggregation import Component
from aggregation.mixers.base import CoefMixer
from topology.traits import Trait


class Damped(CoefMixer, Component):
    """Take the weighted mean, with less weight for a model that is far from the others.

        x_i ← Σ_j a_j v_j / Σ_j a_j,   a_j = w_ij · min(1, reach · r / r_j)

    r_j is the median distance of model j from all models, and r the median of these. The local model counts like any
    other. This limits the harm of one site's mistake. It is no defence against attackers, who can claim any size.
    """

    traits = frozenset({Trait.TRUSTING, Trait.WEIGHTED, Trait.SYMMETRIC})
    needs = frozenset({"gram"})  # inner products of the differences from the local model

    class Config(Component.Config, frozen=True):
        reach: Annotated[float, msgspec.Meta(ge=1)] = 3.0
        """Distance up to which a model keeps its weight, in usual distances."""

    def coef(self, s, ctx):
        """Return the weight of each neighbour's model: a row for each device, a column for each neighbour."""
        arrived = pad(s.meta.ok, (1, 0), value=True)  # the local model comes first
        theirs = s.meta.w.masked_fill(~s.meta.ok, 0.0)
        weight = torch.cat([1 - theirs.sum(dim=1, keepdim=True), theirs], dim=1)
        squared = s.gram.diagonal(dim1=1, dim2=2)
        distance = (squared[:, :, None] + squared[:, None] - 2 * s.gram).clamp_min(0).sqrt()
        distance = distance.masked_fill(~(arrived[:, :, None] & arrived[:, None]), torch.nan)
        apart = distance.nanquantile(0.5, dim=2)
        limit = self.config.reach * apart.nanquantile(0.5, dim=1, keepdim=True)
        weight = weight * torch.where(apart > limit, limit / apart, 1.0)
        return (weight / weight.sum(dim=1, keepdim=True))[:, 1:]
