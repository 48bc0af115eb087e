"""Seeded random numbers, which the C code draws alike."""

from topology.hashing import position

_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15


class SeededRandom:
    """Random numbers for one purpose of one peer; implements `peer.core.timers.UniformSource`.

    This is SplitMix64 [Steele, Lea & Flood 2014, Fast Splittable Pseudorandom Number Generators], which passes
    BigCrush. Its state has 64 bits, where Python's generator has 2.5 kB, so ten thousand fit in a megabyte.
    """

    __slots__ = ("state",)

    def __init__(self, *names: int | str) -> None:
        self.state = position(*names)

    def bits(self) -> int:
        self.state = state = (self.state + _GOLDEN) & _MASK
        state = ((state ^ (state >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        state = ((state ^ (state >> 27)) * 0x94D049BB133111EB) & _MASK
        return state ^ (state >> 31)

    def random(self) -> float:
        """Return a number in (0, 1)."""
        return ((self.bits() >> 12) + 0.5) * 2.0**-52

    def uniform(self, a: float, b: float, /) -> float:
        return a + (b - a) * self.random()

    def below(self, n: int) -> int:
        """Return a whole number in 0 .. n − 1; biased by less than n / 2⁶⁴."""
        return (self.bits() * n) >> 64
