"""One site's step on the weights of `Ridges`. Imports torch.

    w ← w + (XᵀX + μ)⁻¹·(Xᵀr − d·μ·w)        μ = m · mean(r²) / mean(w²)

X has the site's features, and r their residuals. This is a damped Newton step on a ridge regression with the penalty
d·μ, so correlations do not slow it. μ is the variance of the noise over that of the weights, as in empirical Bayes. It
falls as the mixed model improves, so small sites together reach a fit for which each has too few rows. For classes,
the bound ½ replaces the curvature of cross-entropy. XᵀX is not sent.

Shapes: N rows, F features that the site has, U those that it fits, E singular values, R regressions, C outputs.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from peer.config.disclosure import MIN_GROUP, RULES
from peer.core.sources import Source
from peer.tasks.table.ridge import WEIGHT_UNIT, Ridges
from peer.tasks.table.statistics import FilledCells, Persons

DAMPING = (10.0, 1.0, 0.1, 0.0)  # m of each regression; only the last finds a target that no large direction shows
DECAY = (0.1, 0.05, 0.03, 0.03)  # d; both are from trials on small tables
MIN_DAMPING = 1e-4  # of μ, so that single precision can hold the result
HIGH_LEVERAGE = 0.9  # the error on such a row is at most a tenth of that of a fit without it
MAX_CELLS = 2_000_000  # of X, to bound time and memory
MIN_COMPLETE = 0.8  # with this share of complete rows, the others are left out, because a mean breaks the correlations


class RidgeStep:
    """The step of a site with the rows in `batches`. Without `persons_N`, each row is one person."""

    def __init__(self, ridges: Ridges, batches: Sequence[Any], persons_N: Persons | None) -> None:
        self._ridges = ridges
        if persons_N is None:
            persons_N = np.arange(sum(len(batch[0]) for batch in batches), dtype=np.uint64)
        stride = math.ceil(len(persons_N) * ridges.weights.shape[2] / MAX_CELLS)
        rows, targets_N = (torch.cat(parts)[::stride] for parts in zip(*batches, strict=True))
        features, is_near_N = (part.cpu() for part in ridges.features(rows))
        targets_N, persons_N = targets_N.cpu(), persons_N[::stride]
        is_used_N = is_near_N & _are_ordinary(rows.cpu(), targets_N, persons_N)
        features, targets_N, persons_N = features[is_used_N], targets_N[is_used_N], persons_N[is_used_N.numpy()]
        self.num_persons = len(np.unique(persons_N))
        self._has_few_persons = self.num_persons < RULES[Source.RIDGES].min_persons
        self._places_F = features.any(dim=0).nonzero()[:, 0]
        self._features_NF = features[:, self._places_F].double()
        if ridges.num_classes:
            self._targets_CN = functional.one_hot(targets_N, ridges.num_classes).T.double()
        else:
            self._targets_CN = (targets_N[None].double() - ridges.mean) / ridges.spread
        self._is_fitted_F = torch.tensor([_is_common(cells, persons_N) for cells in self._features_NF.T]).bool()
        _, values_E, self._axes_EU = torch.linalg.svd(self._features_NF[:, self._is_fitted_F], full_matrices=False)
        self._curvatures_E = values_E.square()

    def num_revealed(self) -> int:
        """Count the rows whose targets the weakest regression reproduces only because it has fitted them."""
        if self._has_few_persons:
            return 0
        _, group_N, copies = torch.unique(self._features_NF, dim=0, return_inverse=True, return_counts=True)
        along_NE = self._features_NF[:, self._is_fitted_F] @ self._axes_EU.T
        leverages_N = copies[group_N] * (along_NE.square() / (self._curvatures_E + MIN_DAMPING)).sum(dim=1)
        return int((leverages_N >= HIGH_LEVERAGE).sum())

    def apply(self) -> None:
        """Change the weights in place, unless too few persons would be behind the change."""
        if self._has_few_persons:
            return
        weights = WEIGHT_UNIT * self._ridges.weights.cpu().double()
        weights_CRF = weights[:, :, self._places_F]
        residuals_CRN = self._residuals(weights_CRF @ self._features_NF.T)
        ratio_R = residuals_CRN.square().mean(dim=(0, 2)) / weights_CRF.square().mean(dim=(0, 2)).clamp_min(1e-30)
        damping_R1 = (weights.new_tensor(DAMPING) * ratio_R).clamp(MIN_DAMPING, len(self._features_NF))[:, None]
        decay_R1 = weights.new_tensor(DECAY)[:, None]
        slopes_CRE = (residuals_CRN @ self._features_NF)[:, :, self._is_fitted_F] @ self._axes_EU.T
        decayed_CRE = decay_R1 * weights_CRF[:, :, self._is_fitted_F] @ self._axes_EU.T
        step_CRE = (slopes_CRE + self._curvatures_E * decayed_CRE) / (self._curvatures_E + damping_R1)
        weights *= 1 - decay_R1
        weights[:, :, self._places_F[self._is_fitted_F]] += step_CRE @ self._axes_EU
        self._ridges.weights.copy_(weights / WEIGHT_UNIT)

    def _residuals(self, outputs_CRN: Tensor) -> Tensor:
        if self._ridges.num_classes:
            return 2 * (self._targets_CN[:, None] - outputs_CRN.softmax(dim=0))
        return self._targets_CN[:, None] - outputs_CRN


def _are_ordinary(rows: Tensor, targets_N: Tensor, persons_N: Persons) -> Tensor:
    """Mark the rows that have neither an extreme amount, nor a missing number in a table where those are rare."""
    is_complete_N = ~rows.isnan().any(dim=1)
    is_ordinary_N = is_complete_N | (is_complete_N.float().mean() < MIN_COMPLETE)
    if targets_N.is_floating_point():
        low, high = FilledCells(targets_N.numpy(), persons_N).usual()[[0, -1]].tolist()
        is_ordinary_N &= (targets_N >= low) & (targets_N <= high)
    return is_ordinary_N


def _is_common(cells_N: Tensor, persons_N: Persons) -> bool:
    """Return False for a feature that singles out a few persons, because its weight would show their targets."""
    return not 0 < len(np.unique(persons_N[(cells_N != cells_N.median()).numpy()])) < MIN_GROUP
