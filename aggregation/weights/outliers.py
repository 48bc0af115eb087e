"""Judges a received model by its change, and not only by its size. A model with flipped signs has the usual size.

All members begin a round at the same model s. So each can measure the change ‖v − s‖ of every model or sum v.

    usual     the lower median of the changes in the round's first mix, or the local change if that is larger
    ratio     ‖v − s‖ / usual
    large     a change that is clearly above the largest one that local steps have ever made on this device
    far       a model or sum whose change is large, and whose ratio is above `max_change`
    reversed  one that points away from s, and has changed more than usual

The ratio alone would accuse honest members. Changes shrink as sites learn their rows, so a site with new data changes
ten times as much as the others. But it changes no more than all did in their first rounds.

A reversed model is always left out. It need not be far, because it shrinks the model of a small swarm until an honest
change is as large as that model.

A far model is left out if most models of the first mix are not far. Otherwise the members may have different models
for an honest reason, such as a partition. The far model or sum then keeps 1 / ratio of its weight. So it moves the mean
no more than a usual one, and the two sides still meet. The other models get the weight that it has lost.

This catches gross faults. An attacker who stays below the bound needs a robust rule.

Source: the bound on the norm of an update in [Sun et al. 2019, Can You Really Backdoor Federated Learning?]. The usual
change, the majority and the test of the direction are ours.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Neighbourhood

# B nodes, K slots, D entries of the model

OUTLIER_RATIO = 5.0  # from here on, a member is named
LARGE_FACTOR = 1.5  # of the largest local change
LARGEST = "outliers.largest"  # the store's key for that change, [B]
REVERSED_COSINE, REVERSED_RATIO = -0.3, 1.5
PIECE_ENTRIES = 1 << 16
MAX_PIECES = 32  # of a larger model, evenly spread pieces give an estimate


class Changes(NamedTuple):
    """The ratio of each slot, whether it looks broken, and the share of its weight that it keeps. All are [B, K].

    A ratio is NaN if the slot is empty, or if no model has changed.
    """

    ratio: Tensor
    is_outlier: Tensor
    kept: Tensor


class ChangeWatch:
    """Remembers the usual change of `num_nodes` nodes over the hops of a round, and their largest local change."""

    def __init__(self, num_nodes: int) -> None:
        self.largest_N = torch.zeros(num_nodes)
        self._usual_N = torch.zeros(num_nodes, dtype=torch.float64)
        self._round_N = torch.full((num_nodes,), -1)  # in which `_usual_N` was measured

    def judge(
        self,
        nodes_B: Tensor,
        round_B: Tensor,
        h: Neighbourhood,
        start_BD: Tensor,
        spans: Sequence[slice],
        max_change: float,
    ) -> Changes:
        """Judge the models of one mix.

        `start_BD` is s, and only the entries in `spans` count. A `max_change` of 0 bounds nothing.
        """
        ok_BK = h.meta.ok.cpu()
        own_B, change_BK, cosine_BK = _measured(h, start_BD, spans)
        change_BK = change_BK.masked_fill(~ok_BK, torch.nan)
        is_first_B = self._round_N[nodes_B] != round_B
        usual_B = _usual(own_B, change_BK).where(is_first_B, self._usual_N[nodes_B])
        self._usual_N[nodes_B] = usual_B
        self._round_N[nodes_B] = round_B
        ratio_BK = change_BK / usual_B.where(usual_B > 0, torch.nan)[:, None]
        self.largest_N[nodes_B] = self.largest_N[nodes_B].maximum((own_B * is_first_B).nan_to_num(posinf=0.0).float())
        is_large_BK = change_BK > LARGE_FACTOR * self.largest_N[nodes_B, None]
        is_far_BK = is_large_BK & (ratio_BK > (max_change or torch.inf))
        has_majority_B = is_first_B & (2 * is_far_BK.sum(dim=1) < 1 + ok_BK.sum(dim=1))
        bounded_BK = (1 / ratio_BK).masked_fill(has_majority_B[:, None], 0.0)
        is_reversed_BK = (cosine_BK < REVERSED_COSINE) & (ratio_BK > REVERSED_RATIO)
        kept_BK = bounded_BK.where(is_far_BK, 1.0).masked_fill(is_reversed_BK & (max_change > 0), 0.0)
        is_outlier_BK = is_reversed_BK | is_far_BK | (is_large_BK & (ratio_BK > OUTLIER_RATIO))
        return Changes(ratio_BK, is_outlier_BK, kept_BK)


def with_kept_shares(w_BK: Tensor, kept_BK: Tensor) -> Tensor:
    """Return the weights after each slot has kept its share. All models of the mix divide the rest.

    A mix in which the local model has no weight stays as it is, because there is nothing to return to.
    """
    kept_w_BK = w_BK * kept_BK
    own_B1 = 1.0 - w_BK.sum(dim=1, keepdim=True)
    scaled_BK = kept_w_BK / (own_B1 + kept_w_BK.sum(dim=1, keepdim=True))
    is_changed_B1 = (kept_BK < 1).any(dim=1, keepdim=True) & (own_B1 > 1e-9)
    return scaled_BK.where(is_changed_B1, w_BK)


def _usual(own_B: Tensor, change_BK: Tensor) -> Tensor:
    """Return the usual change [B]. Members without local steps do not count."""
    all_BM = torch.cat([own_B[:, None], change_BK], dim=1)
    median_B = all_BM.where(all_BM > 0, torch.nan).nanmedian(dim=1).values
    return median_B.nan_to_num().maximum(own_B)


def _measured(h: Neighbourhood, start_BD: Tensor, spans: Sequence[slice]) -> tuple[Tensor, Tensor, Tensor]:
    """Return the changes of the local models [B] and of the slots [B, K], and the slots' cosines with the start."""
    num_nodes, num_slots, _ = h.shape
    start_B1 = torch.zeros(num_nodes, 1, dtype=torch.float64)  # all three are squared lengths
    change_BM = torch.zeros(num_nodes, 1 + num_slots, dtype=torch.float64)
    model_BM = torch.zeros_like(change_BM)
    pieces = [
        slice(left, min(left + PIECE_ENTRIES, span.stop))
        for span in spans
        for left in range(span.start, span.stop, PIECE_ENTRIES)
    ]
    for piece in pieces[:: 1 + len(pieces) // MAX_PIECES]:
        start_BC = start_BD[:, piece]
        start_B1[:, 0] += _squared(start_BC)
        for place in range(1 + num_slots):
            model_BC = h.v.slot(place - 1, piece, start_BC.device) if place else h.own[:, piece]
            change_BM[:, place] += _squared(model_BC - start_BC)
            model_BM[:, place] += _squared(model_BC)
    cosine_BM = (model_BM + start_B1 - change_BM) / (2 * (model_BM * start_B1).sqrt())
    return change_BM[:, 0].sqrt(), change_BM[:, 1:].sqrt(), cosine_BM[:, 1:].nan_to_num(0.0, 0.0, 0.0)


def _squared(x_BC: Tensor) -> Tensor:
    length_B: Tensor = x_BC.norm(dim=1)
    return length_B.cpu().double().square()
