"""The interface of churn models."""

from collections.abc import Iterator, Sequence
from typing import Protocol

Session = tuple[float, float]
"""The interval [start_s, end_s) in which a peer is online, in virtual seconds. The end may be inf."""


class Churn(Protocol):
    """A rule for when each peer is online.

    A peer's sessions depend only on the seed and on that peer, so the order of calls does not matter.
    """

    def presence(self, peer: str, index: int, *, seed: int, until_s: float) -> Iterator[Session]:
        """Yield the sessions of a peer that begin before `until_s` (which may be inf), in order.

        Sessions have a positive length and do not overlap. Two sessions that touch mean a restart. The last session may
        end after `until_s`. `peer` is the peer's name and `index` its number, from 0.
        """

    def require(self, peers: Sequence[str]) -> None:
        """Raise `BadParameterError` if this churn does not fit the population, given by its names in order."""


class AnyPopulation:
    """Base class of churn models that fit every population."""

    def require(self, peers: Sequence[str]) -> None:
        pass
