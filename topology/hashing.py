"""Orders and random numbers from hashes, which all peers compute alike."""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import count, pairwise
from typing import TYPE_CHECKING

from topology.graph import Node

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray


POSITION_BITS = 64
_FLOAT_BITS = 53  # a float holds this many exactly; more could round up to 1.0


def position(*parts: int | str) -> int:
    """Return the position of a tuple of names and numbers: uniform in [0, 2**64)."""
    return int.from_bytes(blake2b(_encode(parts), digest_size=POSITION_BITS // 8, person=b"topology/1").digest())


def positions_after(parts: Iterable[int | str], lasts: Iterable[bytes]) -> Iterator[int]:
    """Yield `position(*parts, last)` for each last part, given `encoded`: the common parts are hashed once only."""
    common = blake2b(_encode(parts), digest_size=POSITION_BITS // 8, person=b"topology/1")
    for last in lasts:
        whole = common.copy()
        whole.update(last)
        yield int.from_bytes(whole.digest())


def words(*parts: int | str) -> Iterator[int]:
    """Yield an endless stream of numbers, uniform in [0, 2**64). Each tuple of parts has an independent stream."""
    data = _encode(parts)
    for block in count():
        digest = blake2b(data + block.to_bytes(8), digest_size=64, person=b"topology/words").digest()
        yield from struct.unpack(">8Q", digest)


def ordered(members: Iterable[Node], seed: int, purpose: str, salt: int = 0) -> list[Node]:
    """Return the distinct members in the order of their positions under (seed, purpose, salt).

    Equal positions (probability n²/2**65) fall back to the order of names, so that all peers still agree.
    """
    return list(_ordered(tuple(sorted(set(members))), seed, purpose, salt))


@lru_cache(maxsize=8)  # samplers request the same order in each round
def _ordered(names: tuple[Node, ...], seed: int, purpose: str, salt: int) -> tuple[Node, ...]:
    at = dict(zip(names, positions_after((seed, purpose, salt), map(encoded, names)), strict=True))
    return tuple(sorted(names, key=at.__getitem__))


def circle(order: Sequence[Node]) -> list[tuple[Node, Node]]:
    """Return the edges of the ring through `order`: none for one node, one for two, n for n >= 3."""
    if len(order) < 3:
        return list(pairwise(order))
    return [(node, order[(i + 1) % len(order)]) for i, node in enumerate(order)]


def _encode(parts: Iterable[int | str]) -> bytes:
    return b"".join(encoded(part) for part in parts)


def encoded(part: int | str) -> bytes:
    """Return the bytes that `position` hashes for one name or number."""
    if isinstance(part, bool) or not isinstance(part, (int, str)):
        raise TypeError(f"names are int or str, not {type(part).__name__}")
    tag, text = (b"i", str(part)) if isinstance(part, int) else (b"s", part)
    data = text.encode("utf-8", "surrogatepass")
    return tag + len(data).to_bytes(4) + data


def fraction(number: int) -> float:
    """Return a position, uniform in [0, 2**64), as a number in [0, 1)."""
    return (number >> (POSITION_BITS - _FLOAT_BITS)) / 2.0**_FLOAT_BITS


def pair_hashes(key: int, others: NDArray[np.uint64]) -> NDArray[np.float64]:
    """Return a symmetric hash in [0, 1) of `key` with each of `others`, [L]. All keys are uniform in [0, 2**64).

    One cryptographic hash per pair would take a minute for 10⁴ members. This vectorised splitmix64 finalizer uses only
    integers, so it gives the same result on every machine.
    Source: [Steele, Lea & Flood 2014, Fast Splittable Pseudorandom Number Generators].
    """
    import numpy as np

    one = np.uint64(key)
    z_L = _scramble((one + others) ^ _scramble(one ^ others))
    return (z_L >> np.uint64(64 - _FLOAT_BITS)).astype(np.float64) * 2.0**-_FLOAT_BITS


def _scramble(z: NDArray[np.uint64]) -> NDArray[np.uint64]:
    import numpy as np

    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))


CAPACITY = 8
"""The tickets of a `ConsistentSampler` (a power of two), and its mean number of points per draw.

More than 8 windows cover a point
with probability 1e-6 (Poisson, mean 1). The surplus members, which depend only on the hashes, then get no ticket."""


class ConsistentSampler[Node: int | str]:
    """Draws members uniformly, such that a join or a leave changes only about 1/n of all draws.

    Drawing the k-th of n members would change half of all draws at each join. Taking the next member on a hash ring
    would not be uniform. So each member covers a window of width 1/n that starts at its position. A draw picks a random
    point and one of `CAPACITY` tickets. The ticket selects one of the windows over that point, or none, and then the
    draw is repeated. A join changes a draw only if the new window covers one of its points, or if a window's end, which
    moves by 1/n², passes one.
    """

    def __init__(self, members: Iterable[Node], seed: int, purpose: str) -> None:
        placed = sorted((position(seed, purpose, name), name) for name in set(members))
        self.order = [name for _, name in placed]
        self._places = [place for place, _ in placed]
        self._width = 2**POSITION_BITS // max(1, len(placed))

    def draw(self, numbers: Iterator[int]) -> int:
        """Return an index into `order`, uniform over all n >= 1 members."""
        return self._draw(numbers, len(self.order), 2**POSITION_BITS)

    def draw_before(self, rank: int, numbers: Iterator[int]) -> int:
        """Return an index into `order`, uniform over [0, rank). `rank` is in [1, n)."""
        return self._draw(numbers, rank, self._places[rank])

    def _draw(self, numbers: Iterator[int], rank: int, end: int) -> int:
        while True:
            number = next(numbers)
            point = (number // CAPACITY) * (end + self._width) // (2**POSITION_BITS // CAPACITY)
            found = bisect_right(self._places, point - self._width) + number % CAPACITY
            if found < rank and self._places[found] <= point:
                return found
