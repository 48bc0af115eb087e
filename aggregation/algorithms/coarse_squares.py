"""The arithmetic of shared squares: what a site may send, and how far it may change the steps of other sites.

If one record alone has activated a unit, the root of that unit's exact squared gradients is the record. Such a unit has
small squares, so a site withholds the small ones and rounds the others. That is no guarantee of privacy.

Each tensor is treated separately. Its *size* is the mean of its squares.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.param_space import ParamSpace
from aggregation.vector_pool import PIECE_ENTRIES, in_pieces

# B nodes, M members of a mix with the local one first, D entries of the model, E entries of a tensor, U its units,
# I inputs of a unit

SMALL = 0.03  # of a tensor's size
OCTAVES = 4  # squares are powers of 16, so their roots are powers of 4
ROUNDING_GAIN = 1.35  # the mean factor of that rounding, (4 − 1/4) / ln 16, which would shorten all steps
MAX_EXPONENT = 120  # of 2, within the normal numbers of float32
MAX_RATIO = 200.0  # of a size to the median; a bound of 30 weakens a class that only one small site has
FAULTY_RATIO = 1000.0  # beyond it, a mistake is likelier than a rare class
MIN_KEPT = 0.01  # of the local squares, so that no message makes a step more than ten times as long


def rounded(squares: Tensor, octaves: int) -> Tensor:
    """Round to the nearest power of 2^`octaves`, which must be 1, 2, 4 or 8. Zeros stay.

    The bits of a positive float32 rise with its logarithm, and rounding them is five times as fast as `log2`.
    """
    one, middle, power = (_bits_of(2.0**exponent) for exponent in (0, octaves / 2, octaves))
    step = power - one
    powers = torch.empty_like(squares)
    if kernels.on_entries("nearest_powers", (squares, powers), (middle, step, 2.0**MAX_EXPONENT)):
        return powers
    bits = squares.clamp(2.0**-MAX_EXPONENT, 2.0**MAX_EXPONENT).float().view(torch.int32)
    bits.add_(step - middle).bitwise_and_(-step).add_(one)
    return bits.view(torch.float32).mul_(squares.sign().relu_())


def _bits_of(value: float) -> int:
    return int.from_bytes(struct.pack(">f", value))


def coarse(squares_BD: Tensor, space: ParamSpace) -> Tensor:
    """Return the squares that may leave a site. A withheld one is 0."""
    coarse_BD = disclosed(squares_BD, space)
    for piece in in_pieces(slice(0, space.width)):
        coarse_BD[:, piece] = rounded(coarse_BD[:, piece], OCTAVES)
    return coarse_BD


def disclosed(squares_BD: Tensor, space: ParamSpace) -> Tensor:
    """Return the `coarse` squares before their rounding.

    Rounding does not hide a record of zeros and ones, and at a small site its unit is not small. So each unit below
    the tensor's size gets the mean pattern of all units.
    """
    kept_BD = torch.empty_like(squares_BD)
    for segment in (one for one in space.segments if one.size):
        num_units = segment.shape[0] if segment.shape else 1
        squares_BUI = squares_BD[:, segment.span].reshape(len(squares_BD), num_units, -1)
        _disclose(squares_BUI, kept_BD[:, segment.span].view(squares_BUI.shape))
    return kept_BD


def _disclose(squares_BUI: Tensor, kept_BUI: Tensor) -> None:
    """Write the `disclosed` squares of one tensor to `kept_BUI`."""
    _, num_units, num_inputs = squares_BUI.shape
    unit_BU1 = squares_BUI.mean(dim=2, keepdim=True)
    size_B11 = unit_BU1.mean(dim=1, keepdim=True)
    pattern_B1I = squares_BUI.mean(dim=1, keepdim=True)  # of all units
    small_B11 = SMALL * size_B11
    vectors = squares_BUI, unit_BU1, pattern_B1I, kept_BUI
    if kernels.on_entries("disclose", vectors, (size_B11, small_B11, ROUNDING_GAIN, num_inputs)):
        return
    num_at_once = max(1, PIECE_ENTRIES // num_inputs)  # so that the passes stay in the cache
    for units in (slice(first, first + num_at_once) for first in range(0, num_units, num_at_once)):
        some_BUI, unit_of_some_BU1 = kept_BUI[:, units], unit_BU1[:, units]
        torch.mul(unit_of_some_BU1 / size_B11, pattern_B1I, out=some_BUI)
        torch.where(unit_of_some_BU1 < size_B11, some_BUI, squares_BUI[:, units], out=some_BUI)
        some_BUI.mul_(some_BUI.minimum(unit_of_some_BU1).ge_(small_B11)).div_(ROUNDING_GAIN)


def bounded_mean(members: Sequence[Tensor], w_BM: Tensor) -> Tensor:
    """Return the weighted mean [B, E] of the members' squares of one tensor.

    Its size is at most `MAX_RATIO` times the median, because larger squares are scaled down.
    A member beyond `FAULTY_RATIO`, in either direction, also loses weight.
    The local size decides between two medians, so the bound also holds for two members, or for two sums in a hop.
    It also replaces a median that is far above it, because members of version 0.5.0 repeat a faulty site's squares.
    """
    size_BM = torch.stack([squares_BE.mean(dim=1) for squares_BE in members], dim=1).nan_to_num().to(w_BM)
    size_BM = size_BM.where((size_BM > 0) & (w_BM > 0), torch.nan)
    low_B1 = size_BM.nanmedian(dim=1, keepdim=True).values
    high_B1 = -(-size_BM).nanmedian(dim=1, keepdim=True).values
    local_B1 = size_BM[:, :1]
    median_B1 = local_B1.nan_to_num().clamp(low_B1, high_B1)
    ratio_BM = size_BM / local_B1.where(median_B1 > FAULTY_RATIO * local_B1, median_B1)
    scale_BM = (MAX_RATIO / ratio_BM).clamp_max(1.0)
    trusted_BM = w_BM * (FAULTY_RATIO / ratio_BM.maximum(1 / ratio_BM)).clamp_max(1.0)
    factor_BM = (scale_BM * trusted_BM / trusted_BM.nansum(dim=1, keepdim=True)).nan_to_num()
    mean_BE = torch.zeros_like(members[0])
    for squares_BE, factor_B in zip(members, factor_BM.to(mean_BE).unbind(1), strict=True):
        for piece in in_pieces(slice(0, mean_BE.shape[1])):  # in a fixed order, so that empty slots change no bit
            mean_BE[:, piece] += factor_B[:, None] * squares_BE[:, piece]
    return mean_BE


def least_share(shared_BE: Tensor, local_BE: Tensor) -> Tensor:
    """Return the share [B, 1] of a tensor's local squares that a site's next steps use at least.

    It is 1 for a site far above `MAX_RATIO`, because the mean lacks its squares.
    """
    ratio_B1 = local_BE.mean(dim=1, keepdim=True) / shared_BE.mean(dim=1, keepdim=True)
    return (MIN_KEPT * (ratio_B1 / MAX_RATIO).square()).nan_to_num(1.0).clamp(MIN_KEPT, 1.0)
