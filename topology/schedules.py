"""Schedules: the rounds in which peers exchange models. Other rounds have only local steps."""

from typing import Annotated, Protocol

import msgspec

from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.registry import Registry


class Schedule(Protocol):
    """A rule that selects the rounds with an exchange.

    It is a pure function of the round, so all peers agree without a message. Peers that are in different rounds wait
    for each other at the next exchange.
    """

    def exchanges(self, round: int) -> bool:
        """Return whether peers exchange in `round` (0, 1, …)."""


class Always:
    """An exchange in every round, as in most methods.

        every round t exchanges

    Source: [Lian et al. 2017, Can Decentralized Algorithms Outperform Centralized Algorithms?].
    """

    class Config(Parameters, frozen=True):
        """There are no parameters."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def exchanges(self, round: int) -> bool:  # noqa: ARG002  the interface
        return True


class Every:
    """An exchange in every n-th round, starting at a given round.

        round t exchanges  iff  t >= first  and  (t − first) mod n = 0

    This divides the traffic by n. Models drift apart between exchanges.
    Source: periodic averaging as in [Wang & Joshi 2021, Cooperative SGD].
    """

    class Config(Parameters, frozen=True):
        """The interval and the first round."""

        rounds: Annotated[int, msgspec.Meta(ge=1, le=2**31)] = 2
        """Rounds n from one exchange to the next. Larger: less traffic, more drift."""
        first: Annotated[int, msgspec.Meta(ge=0, le=2**31)] = 0
        """The first round (0, 1, …) with an exchange."""

    def __init__(self, config: Config) -> None:
        self.config = config

    def exchanges(self, round: int) -> bool:
        since = round - self.config.first
        return since >= 0 and since % self.config.rounds == 0


class Window:
    """Exchanges only within one range of rounds, which spends the whole traffic budget at once.

        round t exchanges  iff  begin <= t < end

    A late window works better than an early one. A window at the end is almost as good as exchanging always, but the
    effect of one at the beginning soon fades.
    Source: [Zhu, Zhang, Wang, Zhou & Wang 2025, A Single Merging Suffices: Recovering Server-based Learning Performance
    in Decentralized Learning, arXiv 2507.06542].
    """

    class Config(Parameters, frozen=True):
        """The range of rounds."""

        begin: Annotated[int, msgspec.Meta(ge=0, le=2**31)] = 0
        """The first round (0, 1, …) with an exchange."""
        end: Annotated[int, msgspec.Meta(ge=0, le=2**31)] = 0
        """The first round after `begin` without one; 0: there are exchanges to the end."""

    def __init__(self, config: Config) -> None:
        if config.end and config.end < config.begin:
            raise BadParameterError(f"schedule 'window' ends in round {config.end}, before it begins ({config.begin})")
        self.config = config

    def exchanges(self, round: int) -> bool:
        return self.config.begin <= round and (not self.config.end or round < self.config.end)


registry: Registry[Schedule] = Registry(
    "schedule",
    "murmuration.schedules",
    {
        "always": "topology.schedules:Always",
        "every": "topology.schedules:Every",
        "window": "topology.schedules:Window",
    },
)
