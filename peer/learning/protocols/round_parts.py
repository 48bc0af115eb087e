"""The places at which a feature joins the loop of rounds. `peer.learning.parts` has the features.

    Beginning ─▶ ┌ Gate ─▶ train ─▶ Gather ─▶ mix ─▶ Observer ┐ ─▶ Ending
                 └────────────────────◀───────────────────────┘

A feature that changes with whom or how models are exchanged extends `RoundExchange` or `SnapshotFiles` instead.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn, Protocol

from peer.core.messages import PeerId
from peer.core.rounds.influence import MixShare
from peer.core.rounds.snapshots import RoundReady
from peer.learning.protocols.round_exchange import RoundExchange
from peer.train.client.requests import Mixed, SnapshotWritten, TrainerOpened


@dataclass(frozen=True)
class RoundResult:
    """The result of one gossip step with all its hops, or of a round without an exchange."""

    ready: RoundReady
    mixed: Mixed
    written: SnapshotWritten | None  # None if the round had no exchange
    shares: Mapping[PeerId, MixShare]  # the weight that was due to each member, and the weight that it got
    neighbours: Sequence[PeerId]  # whose models were expected or have arrived
    is_saved: bool  # a checkpoint was written


class Beginning(Protocol):
    """Chooses the model that the rounds start from."""

    async def begin(self, opened: TrainerOpened) -> TrainerOpened:
        """Return `opened`, or the trainer's state after its model was replaced."""


class Gate(Protocol):
    """Decides when a round is due. A gate may wrap another one."""

    async def until_due(self, exchange: RoundExchange) -> None:
        """Return when the local steps of the next round may start."""


class Observer:
    """Learns what has happened. Its methods do not wait, so they cannot change the order of events."""

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:
        """A gossip step has ended, and the core of `exchange` is ready for the next one."""

    def note_new_data(self) -> None:
        """The local data has changed."""


class Ending(Protocol):
    """The work after the last round."""

    async def run(self, exchange: RoundExchange, opened: TrainerOpened, started_at: float) -> NoReturn:
        """Reach the final model, and keep serving it. The loop has started at `started_at`, by trio's clock."""


Gather = Callable[[RoundExchange], Awaitable[RoundReady]]
"""Waits until the core has closed a gossip step or a hop. It may use the trainer meanwhile."""


@dataclass(frozen=True, kw_only=True)
class RoundParts:
    """The parts of one loop. Observers are called in their order."""

    gate: Gate
    ending: Ending
    beginning: Beginning | None = None
    gather: Gather = RoundExchange.gathered
    observers: Sequence[Observer] = ()
