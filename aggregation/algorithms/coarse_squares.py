"""The arithmetic of shared squares: what a site may send, and how far it may change the steps of other sites.

If one record alone has activated a unit, the root of that unit's exact squared gradients is the record. Such a unit has
small squares, so a site withholds the small ones and rounds the others. That is no guarantee of privacy.

Each tensor is treated separately. Its *size* is the mean of its squares.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import kernels
from aggregation.vector_pool import in_pieces, piece_entries

# B nodes, M members of a mix with the local one first, E entries of a tensor, U its units, I inputs of a unit,
# C entries of a piece

SMALL = 0.03  # of a tensor's size
OCTAVES = 4  # squares are powers of 16, so their roots are powers of 4
ROUNDING_GAIN = 1.35  # the mean factor of that rounding, (4 − 1/4) / ln 16, which would shorten all steps
FRACTION_BITS = 23  # of a float32, below the eight of its exponent
MAX_EXPONENT = 120  # of 2, within the normal numbers of float32
MAX_RATIO = 200.0  # of a size to the median; a bound of 30 weakens a class that only one small site has
FAULTY_RATIO = 1000.0  # beyond it, a mistake is likelier than a rare class
MIN_KEPT = 0.01  # of the local squares, so that no message makes a step more than ten times as long


def rounded(squares: Tensor, octaves: int, out: Tensor | None = None) -> Tensor:
    """Round to the nearest power of 2^`octaves`, which must be 1, 2, 4 or 8. Zeros stay.

    The bits of a positive float32 rise with its logarithm, and rounding them is five times as fast as `log2`.
    """
    one, middle, power = (_bits_of(2.0**exponent) for exponent in (0, octaves / 2, octaves))
    step = power - one
    powers = torch.empty_like(squares, dtype=torch.float32) if out is None else out
    if kernels.on_entries("nearest_powers", (squares, powers), (middle, step, 2.0**MAX_EXPONENT)):
        return powers
    bits = squares.clamp(2.0**-MAX_EXPONENT, 2.0**MAX_EXPONENT).float().view(torch.int32)
    bits.add_(step - middle).bitwise_and_(-step).add_(one)
    return powers.copy_(bits.view(torch.float32).mul_(squares.sign().relu_()))


def _bits_of(value: float) -> int:
    return int.from_bytes(struct.pack(">f", value))


def exponents_of(powers: Tensor) -> Tensor:
    """Return a byte for each float32 that is 0 or a power of 2."""
    exponents = torch.empty_like(powers, dtype=torch.uint8)
    if not kernels.on_entries("exponents_of", [powers[None]], exponents=exponents):
        exponents.copy_(powers.view(torch.int32) >> FRACTION_BITS)
    return exponents


def powers_of_two(exponents: Tensor) -> Tensor:
    """Undo `exponents_of`."""
    powers = torch.empty_like(exponents, dtype=torch.float32)
    if not kernels.on_entries("powers_of_two", [powers[None]], exponents=exponents):
        powers.view(torch.int32).copy_(exponents).bitwise_left_shift_(FRACTION_BITS)
    return powers


class Means(NamedTuple):
    """The means of one tensor's squares."""

    unit: Tensor  # of each unit, [B, U, 1]
    pattern: Tensor  # of each input over all units, [B, 1, I]
    size: Tensor  # of all, [B, 1, 1]


def means_of(squares_BE: Tensor, shape: Sequence[int]) -> Means:
    """Return the means of a tensor whose first axis counts its units."""
    squares_BUI = squares_BE.reshape(len(squares_BE), shape[0] if shape else 1, -1)
    unit_BU1 = squares_BUI.mean(dim=2, keepdim=True)
    return Means(unit_BU1, squares_BUI.mean(dim=1, keepdim=True), unit_BU1.mean(dim=1, keepdim=True))


def make_coarse(squares_BE: Tensor, shape: Sequence[int]) -> Tensor:
    """Replace the squares of one tensor with those that may leave a site, and return them. A withheld one is 0."""
    for piece, kept_BC in disclosed(squares_BE, means_of(squares_BE, shape)):
        rounded(kept_BC, OCTAVES, out=squares_BE[:, piece])
    return squares_BE


def disclosed(squares_BE: Tensor, means: Means) -> Iterator[tuple[slice, Tensor]]:
    """Yield the coarse squares of one tensor before their rounding, in pieces with their columns.

    Rounding does not hide a record of zeros and ones, and at a small site its unit is not small. So each unit below
    the tensor's size gets the mean pattern of all units.
    """
    unit_BU1, pattern_B1I, size_B11 = means
    num_units, num_inputs = unit_BU1.shape[1], pattern_B1I.shape[2]
    squares_BUI = squares_BE.reshape(len(squares_BE), num_units, num_inputs)
    num_at_once = max(1, piece_entries(squares_BE.device) // num_inputs)  # so that the passes stay in the cache
    for first in range(0, num_units, num_at_once):
        units, start = slice(first, first + num_at_once), first * num_inputs
        kept_BC = _disclosed_units(squares_BUI[:, units], unit_BU1[:, units], pattern_B1I, size_B11).flatten(1)
        yield slice(start, start + kept_BC.shape[1]), kept_BC


def _disclosed_units(squares_BUI: Tensor, unit_BU1: Tensor, pattern_B1I: Tensor, size_B11: Tensor) -> Tensor:
    kept_BUI, small_B11 = torch.empty_like(squares_BUI), SMALL * size_B11
    vectors = squares_BUI, unit_BU1, pattern_B1I, kept_BUI
    if not kernels.on_entries("disclose", vectors, (size_B11, small_B11, ROUNDING_GAIN, kept_BUI.shape[2])):
        torch.mul(unit_BU1 / size_B11, pattern_B1I, out=kept_BUI)
        torch.where(unit_BU1 < size_B11, kept_BUI, squares_BUI, out=kept_BUI)
        kept_BUI.mul_(kept_BUI.minimum(unit_BU1).ge_(small_B11)).div_(ROUNDING_GAIN)
    return kept_BUI


def bounded_mean(members: Sequence[Tensor], w_BM: Tensor, out: Tensor | None = None) -> Tensor:
    """Return the weighted mean [B, E] of the members' squares of one tensor. `out` may be one of them.

    Its size is at most `MAX_RATIO` times the median, because larger squares are scaled down.
    A member beyond `FAULTY_RATIO`, in either direction, also loses weight.
    The local size decides between two medians, so the bound also holds for two members, or for two sums in a hop.
    It also replaces a median that is far above it, because most of the other members may be faulty.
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
    mean_BE = torch.empty_like(members[0]) if out is None else out
    factors = factor_BM.to(mean_BE)[:, :, None].unbind(1)
    for piece in in_pieces(slice(0, mean_BE.shape[1]), device=mean_BE.device):
        sum_BC = torch.zeros_like(mean_BE[:, piece])
        for squares_BE, factor_B1 in zip(members, factors, strict=True):  # in order, so that empty slots change no bit
            if not kernels.on_entries("add_share", (sum_BC, squares_BE[:, piece]), (factor_B1,)):
                sum_BC += factor_B1 * squares_BE[:, piece]
        mean_BE[:, piece] = sum_BC
    return mean_BE


def least_share(shared_BE: Tensor, local_size_B1: Tensor) -> Tensor:
    """Return the share [B, 1] of a tensor's local squares that a site's next steps use at least.

    It is 1 for a site far above `MAX_RATIO`, because the mean lacks its squares.
    """
    ratio_B1 = local_size_B1 / shared_BE.mean(dim=1, keepdim=True)
    return (MIN_KEPT * (ratio_B1 / MAX_RATIO).square()).nan_to_num(1.0).clamp(MIN_KEPT, 1.0)
