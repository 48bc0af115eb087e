"""Ridge regressions, as further parts of a table's model. Imports torch.

Strongly correlated columns differ in directions with a tiny variance, which gradient steps hardly reach. So these
weights are a buffer that no optimizer trains. Each site solves for them (`ridge_step.py`), and mixing averages them.
They count only as far as the held-out rows of all sites favour them.

The rest of the model answers a row that has an outlier, or that lacks a number which the regressions need. A swarm has
no regressions with fixed `scales`, noise or a secret merge. With `--from`, it has them only if the old swarm has.

Shapes: N rows, K columns with numbers or dates, F features, R regressions, C outputs.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

NUM_RIDGES = 4  # R, from a strong penalty to a weak one
WEIGHT_UNIT = 64.0  # large weights would dominate the length of the model, by which members judge it
INTERCEPT = 10.0  # the constant feature is large, so that the penalty spares its weight
FAR_CELL = 30.0  # in spreads; a row with such a cell is left to the other parts
MAX_MISSING = 1.0  # so is a row whose missing numbers have a larger sum of squared weights
MAX_CORRECTION = 3.0  # of an amount, in spreads, because large weights amplify a wrong cell
MAX_SHIFT = 0.2  # of a share in one round


class Ridges(nn.Module):
    """`scales` has the fixed mean and spread of each number. The other arguments are as in `table_model`."""

    weights: Tensor  # in `WEIGHT_UNIT`, [C, R, F]
    shares: Tensor  # [R]; clipped only when they are read, so that the mean of the sites' steps has no bias
    _scales: Tensor
    _places: Tensor
    _codes: Tensor

    def __init__(
        self, scales: Sequence[tuple[float, float]], sizes: Sequence[int], num_classes: int, scale: tuple[float, float]
    ) -> None:
        super().__init__()
        self.num_numbers, self.num_classes = len(scales), num_classes
        self.mean, self.spread = scale
        pairs = [(place, code) for place, size in enumerate(sizes, len(scales)) for code in range(size + 1)]
        self.register_buffer("_scales", torch.tensor(scales, dtype=torch.float32), persistent=False)
        self.register_buffer("_places", torch.tensor([place for place, _ in pairs]).long(), persistent=False)
        self.register_buffer("_codes", torch.tensor([code for _, code in pairs]).long(), persistent=False)
        self.register_buffer("weights", torch.zeros(num_classes or 1, NUM_RIDGES, 2 * len(scales) + len(pairs) + 1))
        self.register_buffer("shares", torch.zeros(NUM_RIDGES))

    def features(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Return the features [N, F], and whether a row has no far cell, [N]."""
        numbers_NK = (rows[:, : self.num_numbers] - self._scales[:, 0]) / self._scales[:, 1]
        is_missing_NK = numbers_NK.isnan()
        numbers_NK = numbers_NK.masked_fill(is_missing_NK, 0.0).clamp(-FAR_CELL, FAR_CELL)
        parts = [numbers_NK, is_missing_NK.to(rows.dtype)]
        if len(self._codes):
            parts.append((rows[:, self._places] == self._codes).to(rows.dtype))
        parts.append(torch.full_like(rows[:, :1], INTERCEPT))
        return torch.cat(parts, dim=1), numbers_NK.abs().amax(dim=1) < FAR_CELL

    def forward(self, rows: Tensor, others: Tensor) -> Tensor:
        """Blend the regressions into the output of the other parts: logarithms of probabilities [N, C] or amounts."""
        if torch.is_autocast_enabled(rows.device.type):  # the terms nearly cancel, so they need all digits
            with torch.autocast(rows.device.type, enabled=False):
                return self.forward(rows, others.float())
        return self._blended(rows, others, self.shares.clamp(0.0, 1.0))

    def _blended(self, rows: Tensor, others: Tensor, shares_R: Tensor) -> Tensor:
        features_NF, is_near_N = self.features(rows)
        count = self.num_numbers
        blend_NC = others.exp() if self.num_classes else others[:, None]
        for place in range(NUM_RIDGES):
            weights_FC = WEIGHT_UNIT * self.weights[:, place].T
            own_NC = features_NF @ weights_FC
            if self.num_classes:
                own_NC = own_NC.softmax(dim=1)
            else:
                correction_N1 = own_NC - (others[:, None] - self.mean) / self.spread
                own_NC = others[:, None] + self.spread * correction_N1.clamp(-MAX_CORRECTION, MAX_CORRECTION)
            missing_N = (features_NF[:, count : 2 * count] @ weights_FC[:count].square()).mean(dim=1)
            share_N1 = shares_R[place] * (is_near_N & (missing_N <= MAX_MISSING)).to(rows.dtype)[:, None]
            blend_NC = (1 - share_N1) * blend_NC + share_N1 * own_NC
        return blend_NC.clamp_min(1e-30).log() if self.num_classes else blend_NC[:, 0]

    def fit_shares(self, rows: Tensor, others: Tensor, loss_of: Callable[[Tensor], Tensor]) -> None:
        """Move the shares one gradient step on held-out rows, as `Blend.fit_shares` does.

        A rise is at most Newton's step, because poor regressions would otherwise swing far above their best shares.
        """
        with torch.enable_grad():
            shares_R = self.shares.clamp(0.0, 1.0).requires_grad_()
            loss = loss_of(self._blended(rows, others, shares_R))
            unit = 1.0 if self.num_classes else loss.detach()
            (slopes_R,) = torch.autograd.grad(loss / unit, shares_R, create_graph=True)
            (curvatures_R,) = torch.autograd.grad(slopes_R.sum(), shares_R)
        slopes_R = slopes_R.maximum(slopes_R / curvatures_R.abs().clamp_min(1.0)).detach()
        self.shares.copy_(shares_R.detach() - slopes_R.nan_to_num(0.0).clamp(-MAX_SHIFT, MAX_SHIFT))
