"""Building blocks of codecs: bit packing, blocks, random numbers, sets of indices, and top-k selection.

The random numbers are counter-based: entry i of a seed's sequence is a hash of both. So any piece of any row can be
drawn separately, on any device, and results do not depend on pieces or batches. The hash is SplitMix64 [Steele, Lea &
Flood 2014, Fast Splittable Pseudorandom Number Generators].
"""

import math
from collections.abc import Callable, Iterator

from aggregation.errors import PacketError
from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx

# A any leading axes, B rows, W width, C columns of a piece, N numbers of b bits, M bytes or blocks, S = k indices of a
# set, D values of a digit

_PIECE = 1 << 13
"""Numbers that are expanded to bits at once, a multiple of 8. Each bit temporarily takes up to 8 bytes."""


def packed_bytes(n: int, bits: int = 1) -> int:
    """Return how many bytes `n` numbers of `bits` bits take."""
    return -(-n * bits // 8)


def pack_bits(numbers_AN: Tensor, bits: int = 1) -> Tensor:
    """Pack `numbers` (bool, or integers in 0 .. 2^bits − 1) into uint8 [A, packed_bytes].

    The first number takes the lowest bits, and spare bits are zero.
    """
    cuts = range(0, max(1, numbers_AN.shape[-1]), _PIECE)
    pieces = [_pack(numbers_AN[..., cut : cut + _PIECE], bits) for cut in cuts]
    return pieces[0] if len(pieces) == 1 else torch.cat(pieces, dim=-1)


def _pack(numbers_AN: Tensor, bits: int) -> Tensor:
    *lead, n = numbers_AN.shape
    wide_ANb = numbers_AN.to(torch.uint8 if bits <= 8 else torch.int64)[..., None]
    places = torch.arange(bits, device=numbers_AN.device, dtype=wide_ANb.dtype)
    flat = (wide_ANb >> places & 1).to(torch.uint8).reshape(*lead, n * bits)
    flat = torch.nn.functional.pad(flat, (0, -n * bits % 8)).reshape(*lead, packed_bytes(n, bits), 8)
    weights = torch.tensor([1, 2, 4, 8, 16, 32, 64, 128], dtype=torch.uint8, device=flat.device)
    return (flat * weights).sum(dim=-1, dtype=torch.uint8)


def unpack_bits(bytes_AM: Tensor, n: int, bits: int = 1) -> Tensor:
    """Return `n` numbers that `pack_bits` wrote: uint8 for up to 8 bits, else int64.

    Raises `PacketError` if spare bits are set.
    """
    step = _PIECE * bits // 8
    cuts = range(0, max(1, bytes_AM.shape[-1]), step)
    pieces = [_unpack(bytes_AM[..., cut : cut + step], min(n - cut * 8 // bits, _PIECE), bits) for cut in cuts]
    return pieces[0] if len(pieces) == 1 else torch.cat(pieces, dim=-1)


def _unpack(bytes_AM: Tensor, n: int, bits: int) -> Tensor:
    places = torch.arange(8, device=bytes_AM.device, dtype=torch.uint8)
    flat = (bytes_AM[..., None] >> places & 1).flatten(-2)
    if bool(flat[..., n * bits :].any()):
        raise PacketError("bits after the last number are set")
    wide_ANb = flat[..., : n * bits].reshape(*bytes_AM.shape[:-1], n, bits)
    if bits == 1:
        return wide_ANb[..., 0]
    weights = 1 << torch.arange(bits, device=flat.device)
    if bits <= 8:
        return (wide_ANb * weights.to(torch.uint8)).sum(dim=-1, dtype=torch.uint8)
    return (wide_ANb.to(torch.int64) * weights).sum(dim=-1)


def num_blocks(width: int, block: int) -> int:
    """Return how many blocks a row has; the last one may be shorter."""
    return -(-width // block)


def cut_blocks(v_BC: Tensor, block: int) -> Tensor:
    """Return a piece as blocks [B, M, n], with the last block padded with zeros."""
    short = -v_BC.shape[1] % block
    return torch.nn.functional.pad(v_BC, (0, short)).view(len(v_BC), -1, block)


def block_lengths(width: int, block: int, device: torch.device) -> Tensor:
    """Return how many entries of each block count, int64 [num_blocks]."""
    return (width - torch.arange(0, width, block, device=device)).clamp_max(block)


_GOLDEN, _MIX1, _MIX2 = 0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB


def random_seeds(ctx: Ctx, b: int, purpose: str) -> Tensor:
    """Return a seed for each of `b` rows, int64 [B], drawn with `ctx.rng`."""
    whole = torch.iinfo(torch.int64)
    draws = [torch.randint(whole.min, whole.max, (), generator=ctx.rng(row, purpose)) for row in range(b)]
    return torch.stack(draws) if draws else torch.empty(0, dtype=torch.int64)


def packet_seeds(ctx: Ctx, v: Tensor, purpose: str, common: int | None = None) -> Tensor:
    """Return a seed for each row of `v`, on its device: derived from `common` if that is set, otherwise random."""
    seed_B = random_seeds(ctx, len(v), purpose) if common is None else common_seeds(ctx, len(v), common)
    return seed_B.to(v.device)


def common_seeds(ctx: Ctx, b: int, seed: int) -> Tensor:
    """Return seeds that all nodes in the same round share, int64 [B]: hashes of `seed` and `ctx.t`."""
    start = torch.full((b,), seed, dtype=torch.int64)
    return _mixed(start * _signed(_GOLDEN) + _mixed(ctx.t[:b].cpu() * _signed(_MIX1) + 1))


def random_bits(seed_B: Tensor, start: int, stop: int) -> Tensor:
    """Return the entries `start` .. `stop` of each row's sequence: 64 random bits each, int64 [B, C]."""
    count_C = torch.arange(start + 1, stop + 1, device=seed_B.device, dtype=torch.int64)
    return _mixed(seed_B[:, None] + count_C * _signed(_GOLDEN))


def random_uniform(seed_B: Tensor, start: int, stop: int) -> Tensor:
    """Return entries as numbers in [0, 1), float32 [B, C] of 24 random bits."""
    return _shifted(random_bits(seed_B, start, stop), 40).float() * 2.0**-24


def random_normal(seed_B: Tensor, start: int, stop: int) -> Tensor:
    """Return entries as standard normal numbers, float64 [B, C], by Box and Muller's transform."""
    bits_BC = random_bits(seed_B, start, stop)
    radius_BC = (-2.0 * ((_shifted(bits_BC, 32).double() + 0.5) * 2.0**-32).log()).sqrt()
    return radius_BC * ((bits_BC & 0xFFFFFFFF).double() * (2.0**-32 * 2.0 * math.pi)).cos()


def random_below(bits_BC: Tensor, bound: Tensor | int) -> Tensor:
    """Turn random bits into whole numbers in 0 .. bound − 1 (bound < 2³¹); off uniform by at most bound / 2³²."""
    return _shifted(bits_BC, 32) * bound >> 32


def _mixed(z: Tensor) -> Tensor:
    z = (z ^ _shifted(z, 30)) * _signed(_MIX1)
    z = (z ^ _shifted(z, 27)) * _signed(_MIX2)
    return z ^ _shifted(z, 31)


def _shifted(z: Tensor, places: int) -> Tensor:
    """Shift right and fill with zeros, treating int64 as unsigned."""
    return z >> places & ((1 << (64 - places)) - 1)


def _signed(constant: int) -> int:
    return constant - (1 << 64)


def set_bytes(k: int, n: int) -> int:
    """Return how many bytes k of n indices take; none if all are chosen."""
    if k == n:
        return 0
    low, high = _split(k, n)
    return min(packed_bytes(n), packed_bytes(k, low) + packed_bytes(high))


def pack_set(index_AS: Tensor, n: int) -> Tensor:
    """Encode sets of k ascending indices below n (int64) as uint8 [A, set_bytes], with the Elias–Fano code.

    The low l = ⌊log₂(n/k)⌋ bits of each index are written directly. The rest h_j is non-decreasing and is written in
    unary, as a bit at position h_j + j. That takes k·l + k + ⌊(n−1)/2^l⌋ bits, within half a bit per index of the
    minimum log₂(n over k). The length depends only on n and k. Above k ≈ n/3 a bitmap is shorter and is used instead.
    Source: [Elias 1974, Efficient Storage and Retrieval by Content and Address of Static Files].
    """
    *lead, k = index_AS.shape
    low, high = _split(k, n)
    size = set_bytes(k, n)
    if size == 0:
        return torch.empty(*lead, 0, dtype=torch.uint8, device=index_AS.device)
    if size == packed_bytes(n):
        return pack_bits(_marked(index_AS, n))
    place_AS = (index_AS >> low) + torch.arange(k, device=index_AS.device)
    parts = [pack_bits(_marked(place_AS, high))]
    if low:
        parts.insert(0, pack_bits(index_AS & ((1 << low) - 1), low))
    return torch.cat(parts, dim=-1)


def unpack_set(bytes_AM: Tensor, k: int, n: int) -> Tensor:
    """Return the ascending indices, int64 [A, k]. Raises `PacketError` unless they are k different ones below n."""
    lead = bytes_AM.shape[:-1]
    low, high = _split(k, n)
    if k == n:
        return torch.arange(n, device=bytes_AM.device).expand(*lead, n)
    if set_bytes(k, n) == packed_bytes(n):
        return _places(unpack_bits(bytes_AM, n), k)
    cut = packed_bytes(k, low)
    place_AS = _places(unpack_bits(bytes_AM[..., cut:], high), k)
    index_AS = place_AS - torch.arange(k, device=bytes_AM.device) << low
    if low:
        index_AS = index_AS + unpack_bits(bytes_AM[..., :cut], k, low).to(torch.int64)
    if bool((index_AS[..., 1:] <= index_AS[..., :-1]).any()) or bool((index_AS[..., -1:] >= n).any()):
        raise PacketError(f"indices are not ascending numbers below {n}")
    return index_AS


def _split(k: int, n: int) -> tuple[int, int]:
    """Return the number of low bits, and the length of the unary part."""
    low = (n // k).bit_length() - 1
    return low, k + (n - 1 >> low)


def _marked(place_AS: Tensor, n: int) -> Tensor:
    marked = torch.zeros(*place_AS.shape[:-1], n, dtype=torch.bool, device=place_AS.device)
    return marked.scatter_(-1, place_AS, value=True)


def _places(marked: Tensor, k: int) -> Tensor:
    """Return where the k marks of each set are, ascending."""
    if bool((marked.sum(dim=-1, dtype=torch.int64) != k).any()):
        raise PacketError(f"a set does not have {k} indices")
    return marked.nonzero()[:, -1].reshape(*marked.shape[:-1], k)


_DIGITS = ((20, 11), (10, 10), (0, 10))
"""(shift, bits) of each pass over the 31 bits below the sign."""

_MAX_COUNTERS = 1 << 20

Pieces = Callable[[int, int], Iterator[tuple[slice, slice]]]
"""(rows, width) -> pieces, row groups outermost, columns ascending within a group."""


def largest(v: Tensor, k: int, pieces: Pieces) -> Tensor:
    """Return the ascending indices of the k largest |v| of each row, int64 [B, k]. Ties go to the first entries.

    This is a radix selection with memory for one piece. The bits of a non-negative float32, read as an integer, sort
    like its value. Three passes count the next 11, 10 and 10 bits of the entries that match the k-th largest so far,
    and a fourth pass collects the indices. All counts are exact, so the result does not depend on pieces or batches. A
    row that fits into one piece uses torch's `topk`, which finds the same k-th value faster.
    """
    group = max(1, _MAX_COUNTERS >> _DIGITS[0][1])
    parts = [_largest(v[row : row + group], k, pieces) for row in range(0, len(v), group)]
    return torch.cat(parts) if parts else torch.empty(0, k, dtype=torch.int64, device=v.device)


def _largest(v: Tensor, k: int, pieces: Pieces) -> Tensor:
    _, first = next(pieces(*v.shape))
    limit_B, ties_B = _kth_of_short(v, k, pieces) if first.stop == v.shape[1] else _kth(v, k, pieces)
    index_BS = torch.empty(len(v), k, dtype=torch.int64, device=v.device)
    filled_B = torch.zeros_like(limit_B)
    for rows, columns in pieces(*v.shape):
        key_BC = _keys(v[rows, columns])
        tie_BC = key_BC == limit_B[rows, None]
        rank_BC = tie_BC.cumsum(dim=1)
        keep_BC = (key_BC > limit_B[rows, None]) | (tie_BC & (rank_BC <= ties_B[rows, None]))
        place_BC = keep_BC.cumsum(dim=1) + (filled_B[rows, None] - 1)
        row, column = keep_BC.nonzero(as_tuple=True)
        index_BS[rows.start + row, place_BC[row, column]] = column + columns.start
        filled_B[rows] = place_BC[:, -1] + 1
        ties_B[rows] -= torch.minimum(rank_BC[:, -1], ties_B[rows])
    return index_BS


def _kth(v: Tensor, k: int, pieces: Pieces) -> tuple[Tensor, Tensor]:
    """Return the bits of the k-th largest |v| of each row, and how many entries equal to it belong to the k."""
    left_B = torch.full((len(v),), k, dtype=torch.int64, device=v.device)
    prefix_B = torch.zeros_like(left_B)
    for shift, width in _DIGITS:
        size = 1 << width
        count_BD = torch.zeros(len(v), size, dtype=torch.int64, device=v.device)
        for rows, columns in pieces(*v.shape):
            key_BC = _keys(v[rows, columns]) >> shift
            row, column = ((key_BC >> width) == prefix_B[rows, None]).nonzero(as_tuple=True)
            counter = row * size + (key_BC[row, column] & size - 1)
            group = rows.stop - rows.start
            count_BD[rows] += torch.bincount(counter, minlength=group * size).view(group, size)
        from_top_BD = count_BD.flip(1).cumsum(dim=1)
        steps_B1 = (from_top_BD < left_B[:, None]).sum(dim=1, keepdim=True)
        digit_B1 = size - 1 - steps_B1
        left_B -= (from_top_BD.gather(1, steps_B1) - count_BD.gather(1, digit_B1))[:, 0]
        prefix_B = (prefix_B << width) + digit_B1[:, 0]
    return prefix_B, left_B


def _kth_of_short(v: Tensor, k: int, pieces: Pieces) -> tuple[Tensor, Tensor]:
    limits, ties = [], []
    for rows, _ in pieces(*v.shape):
        key_BW = _keys(v[rows])
        top_BS = key_BW.to(torch.int32).topk(k, dim=1, sorted=False).values
        limits.append(top_BS.amin(dim=1, keepdim=True))
        ties.append((top_BS == limits[-1]).sum(dim=1))
    return torch.cat(limits)[:, 0].to(torch.int64), torch.cat(ties)


def _keys(v_BC: Tensor) -> Tensor:
    return v_BC.to(torch.float32).contiguous().view(torch.int32).to(torch.int64) & 0x7FFFFFFF
