"""Judges a received model by its change, and not only by its size. A model with flipped signs has the usual size.

All members begin a round at the same model s. So each can measure the change ‖v − s‖ of every model or sum v.

    usual     the lower median of the changes in the round's first mix, or the local change if that is larger
    ratio     ‖v − s‖ / usual
    large     a change beyond the optimizer's reach (`reach.py`), and clearly above all local changes so far
    far       a model or sum whose change is large, and whose ratio is above `max_change`
    reversed  one that points away from s, and has changed more than usual, in a way that training cannot explain

The ratio alone proves nothing. Sites that have learned their rows hardly move, so a site with other rows may change
a thousand times as much. The reach of a script rests on the local learning rate, which may be the mistyped one.
So its large change must also be far above those of most models in the first mix, and half of them are not most.

A reversed model is always left out. It need not be far, because it shrinks the model of a small swarm until an honest
change is as large as that model.

Training keeps the random weights with which hidden layers begin. So a network needs no change beyond the reach if it is
reversed, or if it has lost most of s faster than steps without a surge could. A linear model may begin at zero, and
then turn round honestly. Within the reach, it counts as reversed only if it has many weights, has outrun such steps,
and the local steps do not move along s.

A far model is left out if most models of the first mix are not far. Otherwise the members may have different models
for an honest reason, such as a partition. The far model or sum then keeps 1 / ratio of its weight. So it moves the mean
no more than a usual one, and the two sides still meet. The other models get the weight that it has lost.

This catches gross faults. An attacker who stays below the bound needs a robust rule.

Source: the bound on the norm of an update in [Sun et al. 2019, Can You Really Backdoor Federated Learning?]. The usual
change, the reach, the majority and the test of the direction are ours.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Neighbourhood
from aggregation.param_space import ParamSpace
from aggregation.weights.reach import SURGE

# B nodes, K slots, D entries of the model

OUTLIER_RATIO = 5.0  # from here on, a member is named
LARGE_FACTOR = 1.5  # of the largest local change
LARGEST = "outliers.largest"  # the store's key for that change, [B]
REVERSED_COSINE, REVERSED_RATIO = -0.3, 1.5
ALONG_COSINE = 0.9  # of the local change with s
LOST_SHARE = 0.3  # a model with less of s has lost it
MANY_WEIGHTS = 100  # fewer ones may point the opposite way by chance
PIECE_ENTRIES = 1 << 16
MAX_PIECES = 32  # of a larger model, evenly spread pieces give an estimate


class Changes(NamedTuple):
    """The ratio of each slot, whether it looks broken, and the share of its weight that it keeps. All are [B, K].

    A ratio is NaN if the slot is empty, or if no model has changed.
    """

    ratio: Tensor
    is_outlier: Tensor
    kept: Tensor


class _Measured(NamedTuple):
    """The lengths and angles of one mix: [B] of the local model, and [B, K] of the slots."""

    own: Tensor  # the local change
    own_cosine: Tensor  # of that change with s; NaN if either is 0
    change: Tensor
    cosine: Tensor  # of v with s
    share: Tensor  # of s in v: ⟨v, s⟩ / ‖s‖²


class ChangeWatch:
    """Remembers the usual change of `num_nodes` nodes over the hops of a round, and their largest local change.

    Only the trained entries of `space` count. `has_own_optimizers`: the members need not have the same learning rate.
    """

    def __init__(self, num_nodes: int, space: ParamSpace, *, has_own_optimizers: bool = False) -> None:
        self.largest_N = torch.zeros(num_nodes)
        self._pieces = _pieces(space.trained)
        self._num_measured = sum(piece.stop - piece.start for piece in self._pieces)
        self._has_hidden_layers = _has_hidden_layers(space)
        self._has_own_optimizers = has_own_optimizers
        self._usual_N = torch.zeros(num_nodes, dtype=torch.float64)
        self._most_N = torch.zeros(num_nodes, dtype=torch.float64)  # most models have changed no more than this
        self._round_N = torch.full((num_nodes,), -1)  # in which `_usual_N` was measured

    def judge(
        self,
        nodes_B: Tensor,
        round_B: Tensor,
        h: Neighbourhood,
        start_BD: Tensor,
        reach_BK: Tensor,
        max_change: float,
    ) -> Changes:
        """Judge the models of one mix.

        `start_BD` is s, and `reach_BK` the reach of one round for each slot. A `max_change` of 0 bounds nothing.
        """
        ok_BK = h.meta.ok.cpu()
        found = _measured(h, start_BD, self._pieces)
        own_B, change_BK = found.own, found.change.masked_fill(~ok_BK, torch.nan)
        is_first_B = self._round_N[nodes_B] != round_B
        lower_B, upper_B = _medians(own_B, change_BK)
        usual_B = lower_B.maximum(own_B).where(is_first_B, self._usual_N[nodes_B])
        self._usual_N[nodes_B] = usual_B
        self._most_N[nodes_B] = upper_B.where(is_first_B, self._most_N[nodes_B])
        self._round_N[nodes_B] = round_B
        ratio_BK = change_BK / usual_B.where(usual_B > 0, torch.nan)[:, None]
        self.largest_N[nodes_B] = self.largest_N[nodes_B].maximum((own_B * is_first_B).nan_to_num(posinf=0.0).float())
        of_reach_BK = change_BK / (reach_BK * (1 + h.meta.age.cpu()) * math.sqrt(self._num_measured))
        is_impossible_BK, cannot_turn_BK = self._beyond_training(found, of_reach_BK)
        is_large_BK = is_impossible_BK & (change_BK > LARGE_FACTOR * self.largest_N[nodes_B, None])
        if self._has_own_optimizers:
            is_large_BK &= change_BK > min(max_change or torch.inf, OUTLIER_RATIO) * self._most_N[nodes_B, None]
        is_far_BK = is_large_BK & (ratio_BK > (max_change or torch.inf))
        has_majority_B = is_first_B & (2 * is_far_BK.sum(dim=1) < 1 + ok_BK.sum(dim=1))
        bounded_BK = (1 / ratio_BK).masked_fill(has_majority_B[:, None], 0.0)
        is_opposite_BK = (found.cosine < REVERSED_COSINE) & (ratio_BK > REVERSED_RATIO)
        is_reversed_BK = is_opposite_BK & (is_large_BK | cannot_turn_BK)
        kept_BK = bounded_BK.where(is_far_BK, 1.0).masked_fill(is_reversed_BK & (max_change > 0), 0.0)
        is_outlier_BK = is_reversed_BK | is_far_BK | (is_large_BK & (ratio_BK > OUTLIER_RATIO))
        return Changes(ratio_BK, is_outlier_BK, kept_BK)

    def _beyond_training(self, found: _Measured, of_reach_BK: Tensor) -> tuple[Tensor, Tensor]:
        """Return which changes training cannot make, and which models it cannot have reversed, bool [B, K]."""
        is_beyond_BK, is_fast_BK = of_reach_BK > 1, of_reach_BK > 1 / SURGE
        if self._num_measured < MANY_WEIGHTS:
            return is_beyond_BK, torch.zeros_like(is_beyond_BK)
        if self._has_hidden_layers:
            return is_beyond_BK | (is_fast_BK & (found.share < LOST_SHARE)), torch.ones_like(is_beyond_BK)
        return is_beyond_BK, is_fast_BK & (found.own_cosine.abs() < ALONG_COSINE)[:, None]


def with_kept_shares(w_BK: Tensor, kept_BK: Tensor) -> Tensor:
    """Return the weights after each slot has kept its share. All models of the mix divide the rest.

    A mix in which the local model has no weight stays as it is, because there is nothing to return to.
    """
    kept_w_BK = w_BK * kept_BK
    own_B1 = 1.0 - w_BK.sum(dim=1, keepdim=True)
    scaled_BK = kept_w_BK / (own_B1 + kept_w_BK.sum(dim=1, keepdim=True))
    is_changed_B1 = (kept_BK < 1).any(dim=1, keepdim=True) & (own_B1 > 1e-9)
    return scaled_BK.where(is_changed_B1, w_BK)


def _has_hidden_layers(space: ParamSpace) -> bool:
    trained = (one for one in space.segments if one.kind != "buffer" and not one.is_frozen)
    return sum(len(one.shape) > 1 for one in trained) > 1


def _pieces(spans: Sequence[slice]) -> list[slice]:
    """Return the entries that are measured."""
    pieces = [
        slice(left, min(left + PIECE_ENTRIES, span.stop))
        for span in spans
        for left in range(span.start, span.stop, PIECE_ENTRIES)
    ]
    return pieces[:: 1 + len(pieces) // MAX_PIECES]


def _medians(own_B: Tensor, change_BK: Tensor) -> tuple[Tensor, Tensor]:
    """Return the lower and the upper median of the changes, [B]. Members without local steps do not count."""
    all_BM = torch.cat([own_B[:, None], change_BK], dim=1)
    all_BM = all_BM.where(all_BM > 0, torch.nan)
    return all_BM.nanmedian(dim=1).values.nan_to_num(), -(-all_BM).nanmedian(dim=1).values.nan_to_num()


def _measured(h: Neighbourhood, start_BD: Tensor, pieces: Sequence[slice]) -> _Measured:
    num_nodes, num_slots, _ = h.shape
    start_B1 = torch.zeros(num_nodes, 1, dtype=torch.float64)  # all three are squared lengths
    change_BM = torch.zeros(num_nodes, 1 + num_slots, dtype=torch.float64)
    model_BM = torch.zeros_like(change_BM)
    along_B = torch.zeros(num_nodes, dtype=torch.float64)  # the product of the local change and s
    for piece in pieces:
        start_BC = start_BD[:, piece]
        start_B1[:, 0] += _squared(start_BC)
        along_B += ((h.own[:, piece] - start_BC) * start_BC).sum(dim=1).cpu()
        for place in range(1 + num_slots):
            model_BC = h.v.slot(place - 1, piece, start_BC.device) if place else h.own[:, piece]
            change_BM[:, place] += _squared(model_BC - start_BC)
            model_BM[:, place] += _squared(model_BC)
    product_BK = (model_BM + start_B1 - change_BM)[:, 1:] / 2
    return _Measured(
        own=change_BM[:, 0].sqrt(),
        own_cosine=along_B / (change_BM[:, 0] * start_B1[:, 0]).sqrt(),
        change=change_BM[:, 1:].sqrt(),
        cosine=(product_BK / (model_BM[:, 1:] * start_B1).sqrt()).nan_to_num(0.0, 0.0, 0.0),
        share=product_BK / start_B1,
    )


def _squared(x_BC: Tensor) -> Tensor:
    length_B: Tensor = x_BC.norm(dim=1)
    return length_B.cpu().double().square()
