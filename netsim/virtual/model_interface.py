"""The operations on models that the simulator's shells use, for all peers at once.

A shell (`exchanges/`) decides when an operation happens in virtual time. The implementation decides when it is
computed: `work.py` defers operations and then runs independent ones in batches.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    from torch import Tensor

Version = int
"""The number of a published snapshot."""

UNCOUNTED = 0
"""The reported round of a mix that ends no round of the method: a peer catches up, or merges after the last round."""


def name_of(version: Version) -> bytes:
    """Return the digest that names a snapshot on the wire."""
    return version.to_bytes(32)


def version_of(name: bytes) -> Version:
    """Return the snapshot with this digest."""
    return int.from_bytes(name)


class ReceivedSlot(NamedTuple):
    """One received snapshot in a mix, with the fields of its manifest."""

    author: int
    version: Version
    age_rounds: int
    steps: int
    degree: int
    samples: int
    seq: int
    share: float | None = None  # replaces the mixing weight in a round with several hops


class Measurable(Protocol):
    """The measurements of one model for each peer."""

    def accuracy(self, peers: Sequence[int]) -> npt.NDArray[np.float64]:
        """Return the metric of the peers' current models, [len(peers)]."""

    def merged_accuracy(self, peers: Sequence[int]) -> float:
        """Return the metric of the mean of the peers' models."""

    def consensus(self, peers: Sequence[int]) -> float:
        """Return the mean squared distance of the peers' models from their mean."""


class Reports(Protocol):
    """Receives the models at the two measured points of a round. `probe.ModelProbe` describes the members."""

    peers: frozenset[int]
    has_trained: bool
    needs_every: int

    def round_after(self, round: int, *, last: bool, catching_up: bool) -> int | None: ...

    def trained(self, peers: Sequence[int], rounds: Sequence[int], x_BD: Tensor) -> None: ...

    def mixed(self, peers: Sequence[int], rounds: Sequence[int | None], x_BD: Tensor) -> None: ...


class RoundModels(Measurable, Protocol):
    """The models of peers 0 .. n − 1 under `rounds` and `modest`. The calls for one peer are in time order."""

    model_bytes: int  # the largest size of a snapshot on the wire
    difference_bytes: int  # the size of a difference between two public copies; 0 without public copies
    space_hash: bytes

    def num_steps(self, peer: int, round: int = 0) -> int:
        """Return how many local steps `round` of this peer has; 0 when it holds no data."""

    def samples(self, peer: int) -> int:
        """Return the size of the peer's training set."""

    def begin_training(self, peer: int) -> None:
        """Make the next local steps start from the current model, although it is mixed before they end."""

    def drop_training(self, peer: int) -> None:
        """Undo `begin_training`."""

    def train(self, peer: int, round: int) -> None:
        """Do the local steps of `round`."""

    def publish(self, peer: int, round: int) -> Version:
        """Return a snapshot of the peer's current model, held once by the caller. `round` counts exchanges."""

    def size_of(self, version: Version) -> int:
        """Return the size of this snapshot on the wire."""

    def hold(self, version: Version) -> None:
        """Count one more holder of a snapshot."""

    def release(self, version: Version) -> None:
        """Count one holder less. The last release frees the snapshot."""

    def verdict(self, peer: int, version: Version) -> str:
        """Return why `peer` rejects a received snapshot, or "" if it admits it."""

    def mix(
        self, peer: int, round: int, degree: int, received: Sequence[ReceivedSlot], *, last: bool, catching_up: bool
    ) -> None:
        """Mix snapshots into the peer's model. For `last` and `catching_up`, see `aggregation.method.Method.mix`."""

    def rows_in_mean(self, peer: int) -> int:
        """Return the weight of the peer's model in a mean of all, as `aggregation.sites.Weighting.rows`."""

    def average(self, author: int, versions: Sequence[Version], rows: Sequence[int] = ()) -> Version:
        """Return the mean of snapshots as a snapshot of `author`, held once by the caller. `rows` weigh them."""

    def adopt(self, peer: int, version: Version) -> None:
        """Replace the peer's model with a copy of a snapshot."""

    def forget_data(self, peer: int) -> None:
        """Remove the peer's training set. The peer still mixes, but no longer trains."""

    def mean_loss(self, peers: Sequence[int]) -> float:
        """Return the mean training loss of the peers' last rounds; NaN before the first."""

    def digest(self, peers: Sequence[int]) -> str:
        """Return SHA-256, in hex, over the bytes of the peers' models."""


class EventModels(Protocol):
    """The models of peers that train at their own speed. Times are in mean durations of a round of local steps."""

    exchange_bytes: int  # the size of one message with all channels of the algorithm

    def num_steps(self, peer: int, round: int = 0) -> int:
        """Return how many local steps `round` of this peer has; 0 when it holds no data."""

    def wake(self, peer: int, at: float) -> None:
        """Resume the peer's time at `at`. Its state did not change while it was offline."""

    def hold(self, version: Version) -> None:
        """Count one more holder of a copy."""

    def release(self, version: Version) -> None:
        """Count one holder less. The last release frees the copy."""


class PairModels(EventModels, Protocol):
    """The models of the protocol `pairs`."""

    def freeze(self, peer: int, round: int, at: float) -> Version:
        """Return a copy of the peer's state, held once by the caller."""

    def steps(self, peer: int, round: int, at: float, start: Version | None = None) -> None:
        """Add the change that the local steps of `round` make to the copy `start`; by default to the current state."""

    def meet(self, peer: int, round: int, at: float, own: Version, theirs: Version) -> None:
        """Add the change that an exchange of these two copies makes to `own`."""

    def verdict(self, peer: int, version: Version) -> str:
        """Return why `peer` rejects the message of a copy, or "" if it admits it."""

    def churn(self, peer: int, round: int, at: float) -> None:
        """Call the algorithm's `on_churn` for the peer."""

    def imbalance(self, pending: Sequence[tuple[Version, Version]]) -> float:
        """Return the relative drift of the conserved sum since the first call.

        `pending` lists (own, theirs) for each peer that has yet to apply an exchange that its neighbour has applied.
        """


class PushModels(EventModels, Protocol):
    """The models of the protocol `pushes`."""

    def steps(self, peer: int, round: int, at: float) -> None:
        """Do the local steps of `round`."""

    def give(self, peer: int, round: int, at: float, count: int) -> list[Version]:
        """Take a share for each of `count` receivers out of the peer's state; each is held once by the caller."""

    def absorb(self, peer: int, round: int, at: float, shares: Sequence[Version]) -> None:
        """Mix shares into the peer's state."""

    def refund(self, peer: int, round: int, at: float, share: Version) -> None:
        """Give a share back to the peer that gave it."""

    def imbalance(self, under_way: Sequence[Version]) -> float:
        """Return the drift as `PairModels` does. `under_way` lists the shares that are in no peer's state."""
