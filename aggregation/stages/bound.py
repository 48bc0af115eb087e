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

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx, Inbox, Neighbourhood, Outliers, Reach
from aggregation.param_space import ParamSpace
from aggregation.stages.base import Stage
from aggregation.stages.reach import SURGE
from aggregation.store import ITERATE, Store

# B nodes, K slots, D entries of the model

OUTLIER_RATIO = 5.0  # from here on, a member is named
LARGE_FACTOR = 1.5  # of the largest local change
REVERSED_COSINE, REVERSED_RATIO = -0.3, 1.5
ALONG_COSINE = 0.9  # of the local change with s
LOST_SHARE = 0.3  # a model with less of s has lost it
MANY_WEIGHTS = 100  # fewer ones may point the opposite way by chance
PIECE_ENTRIES = 1 << 16
MAX_PIECES = 32  # of a larger model, evenly spread pieces give an estimate
MAX_PIECES_OF_TURN = 8  # with `method.pieces`, where a round has only a part of the model

LARGEST = "outliers.largest"  # the largest local change so far, [B]
USUAL = "outliers.usual"  # the usual change of this round, float64 [B]
MOST = "outliers.most"  # most models of this round have changed no more than this, float64 [B]
NEXT_ROUND = "outliers.round"  # the round after that of `USUAL`, int64 [B]


class _Measured(NamedTuple):
    """The lengths and angles of one mix: [B] of the local model, and [B, K] of the slots."""

    own: Tensor  # the local change
    own_cosine: Tensor  # of that change with s; NaN if either is 0
    change: Tensor
    cosine: Tensor  # of v with s
    share: Tensor  # of s in v: ⟨v, s⟩ / ‖s‖²


class Bound(Stage):
    """Judges the trained entries of each received model. Without `max_change`, it only names the outliers."""

    @property
    def is_on(self) -> bool:
        return self.features.keeps_best

    @property
    def alters_mixes(self) -> bool:
        return bool(self.features.bound)

    def before_mix(self, st: Store, inbox: Inbox, ctx: Ctx) -> Inbox:
        if inbox.reach is None or ITERATE not in st or inbox.is_catching_up or inbox.cov:
            return inbox
        around = inbox.neighbourhood("x", st["x"])
        pieces = _pieces(ctx.space.trained, MAX_PIECES_OF_TURN if self.features.pieces else MAX_PIECES)
        outliers, kept_BK = _judged(st, around, ctx, inbox.reach(), self.features.bound.value, pieces)
        return replace(inbox, outliers=outliers, kept=kept_BK if self.alters_mixes else inbox.kept)


def _judged(
    st: Store, h: Neighbourhood, ctx: Ctx, reach: Reach, max_change: float, pieces: Sequence[slice]
) -> tuple[Outliers, Tensor]:
    """Return the outliers of one mix, and the share of its weight that each slot keeps, [B, K]."""
    num_measured = sum(piece.stop - piece.start for piece in pieces)
    ok_BK = h.meta.ok.cpu()
    found = _measured(h, st[ITERATE], pieces)
    change_BK = found.change.masked_fill(~ok_BK, torch.nan)
    is_first_B = _note_first_mix(st, ctx.t, found.own, change_BK)
    ratio_BK = change_BK / st[USUAL].where(st[USUAL] > 0, torch.nan)[:, None]
    of_reach_BK = change_BK / (reach.of_slots * (1 + h.meta.age.cpu()) * math.sqrt(num_measured))
    is_impossible_BK, cannot_turn_BK = _beyond_training(found, of_reach_BK, ctx.space, num_measured)
    is_large_BK = is_impossible_BK & (change_BK > LARGE_FACTOR * st[LARGEST][:, None])
    if reach.is_local:
        is_large_BK &= change_BK > min(max_change or torch.inf, OUTLIER_RATIO) * st[MOST][:, None]
    is_far_BK = is_large_BK & (ratio_BK > (max_change or torch.inf))
    has_majority_B = is_first_B & (2 * is_far_BK.sum(dim=1) < 1 + ok_BK.sum(dim=1))
    bounded_BK = (1 / ratio_BK).masked_fill(has_majority_B[:, None], 0.0)
    is_opposite_BK = (found.cosine < REVERSED_COSINE) & (ratio_BK > REVERSED_RATIO)
    is_reversed_BK = is_opposite_BK & (is_large_BK | cannot_turn_BK)
    kept_BK = bounded_BK.where(is_far_BK, 1.0).masked_fill(is_reversed_BK, 0.0)
    is_outlier_BK = is_reversed_BK | is_far_BK | (is_large_BK & (ratio_BK > OUTLIER_RATIO))
    return Outliers(ratio_BK, is_outlier_BK), kept_BK


def _note_first_mix(st: Store, round_B: Tensor, own_B: Tensor, change_BK: Tensor) -> Tensor:
    """Record the changes of the nodes that mix for the first time in their round. Return those nodes, bool [B]."""
    is_first_B = st.state(NEXT_ROUND, round_B) != round_B + 1
    lower_B, upper_B = _medians(own_B, change_BK)
    st[NEXT_ROUND] = round_B + 1
    st[USUAL] = lower_B.maximum(own_B).where(is_first_B, st.state(USUAL, own_B))
    st[MOST] = upper_B.where(is_first_B, st.state(MOST, own_B))
    local_B = (own_B * is_first_B).nan_to_num(posinf=0.0).float()
    st[LARGEST] = st.state(LARGEST, local_B).maximum(local_B)
    return is_first_B


def _beyond_training(found: _Measured, of_reach_BK: Tensor, space: ParamSpace, size: int) -> tuple[Tensor, Tensor]:
    """Return which changes of `size` weights training cannot make, and which models it cannot reverse, bool [B, K]."""
    is_beyond_BK, is_fast_BK = of_reach_BK > 1, of_reach_BK > 1 / SURGE
    if size < MANY_WEIGHTS:
        return is_beyond_BK, torch.zeros_like(is_beyond_BK)
    if _has_hidden_layers(space):
        return is_beyond_BK | (is_fast_BK & (found.share < LOST_SHARE)), torch.ones_like(is_beyond_BK)
    return is_beyond_BK, is_fast_BK & (found.own_cosine.abs() < ALONG_COSINE)[:, None]


def _has_hidden_layers(space: ParamSpace) -> bool:
    trained = (one for one in space.segments if one.kind != "buffer" and not one.is_frozen)
    return sum(len(one.shape) > 1 for one in trained) > 1


def _pieces(spans: Sequence[slice], most: int) -> list[slice]:
    """Return the entries that are measured."""
    pieces = [
        slice(left, min(left + PIECE_ENTRIES, span.stop))
        for span in spans
        for left in range(span.start, span.stop, PIECE_ENTRIES)
    ]
    return pieces[:: 1 + len(pieces) // most]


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
