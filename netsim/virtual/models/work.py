"""Deferred learning: operations on models are planned in virtual time and computed later, in large batches.

Timing never depends on a model's values. So each operation is recorded as *work* with a *level*, one above the highest
level among its inputs. Work of one level is independent, so each kind of it runs in one batched call. That also works
for asynchronous peers.

Work runs when a measurement needs it, when an attacker's model must be checked, or when `window` items are waiting.
Results do not depend on that time, because batches keep the order of planning and have a fixed size.

Shapes: S rows, B measured models, C classes, D entries of a model.
"""

import hashlib
import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Container, Hashable, Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from aggregation.method import Method
from aggregation.neighbourhood import Ctx
from aggregation.seeding import rows_rng
from aggregation.sites import UNWEIGHTED, Weighting
from aggregation.steps.gradient_step import LocalStep
from aggregation.store import Store
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.model_interface import Reports, Version
from netsim.virtual.sites import SiteSizes

CHUNK_ROWS = 256  # models that are measured in one call
BATCH = 256  # most rows in one call
MIN_WINDOW = 1024


class ModelRows:
    """Rows of `matrix` [S, D] float32 with reference counts. Rows that were never used take no memory.

    A snapshot shares the row of its peer's model until mixing gives the peer a new row, so n peers need about 2 n rows.
    A released row is reused only after `settle`, because deferred work may still write to it.
    """

    def __init__(self, width: int, num_rows: int) -> None:
        self.matrix = torch.empty(num_rows, width)
        self._holders = [0] * num_rows
        self._free = list(range(num_rows - 1, -1, -1))
        self._released: list[int] = []

    def take(self) -> int:
        """Return a row with one holder and undefined content."""
        if not self._free:
            self._grow()
        row = self._free.pop()
        self._holders[row] = 1
        return row

    def hold(self, row: int) -> None:
        assert self._holders[row] > 0, "the row is free"
        self._holders[row] += 1

    def release(self, row: int) -> None:
        assert self._holders[row] > 0, "the row is free"
        self._holders[row] -= 1
        if not self._holders[row]:
            self._released.append(row)

    def settle(self, unwritten: Container[int] = ()) -> None:
        """Allow released rows to be reused, except the `unwritten` ones, which waiting work will write."""
        self._free += [row for row in reversed(self._released) if row not in unwritten]
        self._released = [row for row in self._released if row in unwritten]

    @property
    def num_held(self) -> int:
        """The number of rows with a holder."""
        return len(self._holders) - len(self._free) - len(self._released)

    def _grow(self) -> None:
        old = len(self._holders)
        larger = torch.empty(2 * old, self.matrix.shape[1])
        larger[:old] = self.matrix
        self.matrix = larger
        self._holders += [0] * old
        self._free = list(range(2 * old - 1, old - 1, -1))


def put_rows(whole: Tensor, rows: Tensor, values: Tensor) -> None:
    """Write `values` to the `rows` of `whole`. numpy copies whole rows, and torch single entries."""
    whole.numpy()[rows.numpy()] = values.numpy()


class Evaluation(ABC):
    """The measurements of `RoundModels`, for any class that can return models."""

    _cohort: Cohort
    probe: Reports | None = None

    @property
    def cohort(self) -> Cohort:
        return self._cohort

    def compute(self) -> None:  # noqa: B027  some classes defer nothing
        """Run all waiting work."""

    @property
    def method_state(self) -> Store:
        """The live state of the method, with a row for each peer. It is empty if C code keeps the state."""
        return Store()

    def scores_of(self, x_BD: Tensor, peers: Sequence[int] | None = None) -> npt.NDArray[np.float64]:
        """Return `Cohort.scores` of any models, [B, 1 + C]. `peers` are their owners, if they have any."""
        return np.asarray(self._cohort.scores(x_BD, peers).numpy())

    def accuracy_of(self, x_BD: Tensor, peers: Sequence[int] | None = None) -> npt.NDArray[np.float64]:
        """Return only the metric, [B]."""
        return self.scores_of(x_BD, peers)[:, 0]

    @abstractmethod
    def models(self, peers: Sequence[int]) -> Tensor:
        """Finish all waiting work, and return copies of the peers' models, [len(peers), D]."""

    def _chunks(self, peers: Sequence[int]) -> Iterator[Tensor]:
        for some in _cut(peers):
            yield self.models(some)

    def scores(self, peers: Sequence[int]) -> npt.NDArray[np.float64]:
        """Return `scores_of` the peers' current models."""
        parts = [self.scores_of(self.models(some), some) for some in _cut(peers)]
        return np.concatenate(parts) if parts else np.empty((0, 1))

    def accuracy(self, peers: Sequence[int]) -> npt.NDArray[np.float64]:
        return self.scores(peers)[:, 0]

    def metrics_of(self, x_BD: Tensor, peers: Sequence[int]) -> dict[int, dict[str, float]]:
        """Return the user's metrics of the peers' models `x_BD`, by peer; nothing if the user has none."""
        if (metrics := self._cohort.user_metrics) is None:
            return {}
        return {peer: metrics.of(x_D, self._cohort.private_of(peer)) for peer, x_D in zip(peers, x_BD, strict=True)}

    def metrics(self, peers: Sequence[int]) -> dict[int, dict[str, float]]:
        """Return `metrics_of` the peers' current models."""
        parts = () if self._cohort.user_metrics is None else _cut(peers)
        return {peer: found for some in parts for peer, found in self.metrics_of(self.models(some), some).items()}

    def _mean(self, peers: Sequence[int]) -> Tensor:
        total = torch.zeros(self._cohort.space.width, dtype=torch.float64)
        for x in self._chunks(peers):
            total += x.double().sum(dim=0)
        return total / len(peers)

    def merged_accuracy(self, peers: Sequence[int]) -> float:
        return float(self.accuracy_of(self._mean(peers).float()[None])[0])

    def consensus(self, peers: Sequence[int]) -> float:
        """Return mean ‖x_i − x̄‖² over the parameters. Running statistics are left out, as they scale with the data."""
        mean, spans = self._mean(peers), self._cohort.space.parameters
        total = sum(float((x[:, s] - mean[s]).square().sum()) for x in self._chunks(peers) for s in spans)
        return total / len(peers)

    def digest(self, peers: Sequence[int]) -> str:
        digest = hashlib.sha256()
        for x in self._chunks(peers):
            digest.update(x.numpy().tobytes())
        return digest.hexdigest()


def _cut(peers: Sequence[int]) -> Iterator[Sequence[int]]:
    for start in range(0, len(peers), CHUNK_ROWS):
        yield peers[start : start + CHUNK_ROWS]


class DeferredModels(Evaluation):
    """Plans and runs the work of all peers. At most `window` items wait; 0 chooses it from the number of peers."""

    def __init__(
        self,
        cohort: Cohort,
        method: Method,
        *,
        swarm: bytes,
        seed: int,
        names: Sequence[str],
        total_rounds: int,
        window: int = 0,
        sites: SiteSizes | None = None,
    ) -> None:
        self._sites = sites
        self._cohort = cohort
        self._method = method
        self._swarm = swarm
        self._seed = seed
        self._names = names
        self._total_rounds = total_rounds
        self._window = window or max(MIN_WINDOW, len(names))
        self._levels: dict[int, dict[Any, list[Any]]] = defaultdict(lambda: defaultdict(list))  # by level and kind
        self._ready = [0] * len(names)  # the level that completes each peer's model
        self._done = 0  # levels up to this one are done
        self._outstanding = 0
        self._holders: dict[Version, int] = {}
        self._count = 0
        self._has_lost_data = [False] * len(names)
        self._loss = np.full(len(names), np.nan)
        self.space_hash = cohort.space.space_hash

    # `RoundModels` --------------------------------------------------------------------------------------------------

    @property
    def local_step(self) -> LocalStep:
        return self._method.step

    def num_steps(self, peer: int, round: int = 0) -> int:  # noqa: ARG002  a subclass may use it
        return 0 if self._has_lost_data[peer] else self._cohort.num_steps(peer, self._site_of(peer))

    def _site_of(self, peer: int) -> Weighting:
        return UNWEIGHTED if self._sites is None else self._sites.weighting(peer)

    def samples(self, peer: int) -> int:
        return 0 if self._has_lost_data[peer] else self._cohort.num_samples(peer)

    def forget_data(self, peer: int) -> None:
        self._has_lost_data[peer] = True

    def set_attack(self, *, is_on: bool) -> None:
        """Begin or end the attack. Work that is planned already does not change."""
        self.compute()
        self._cohort.is_attacked = is_on

    def hold(self, version: Version) -> None:
        self._holders[version] += 1

    def release(self, version: Version) -> None:
        left = self._holders[version] - 1
        if left:
            self._holders[version] = left
        else:
            del self._holders[version]
            self._drop(version)

    def _new_version(self) -> Version:
        """Return a new version with one holder."""
        self._count += 1
        self._holders[self._count] = 1
        return self._count

    @abstractmethod
    def _drop(self, version: Version) -> None:
        """Free a snapshot after its last release."""

    # Work -----------------------------------------------------------------------------------------------------------

    def _next_level(self, above: int) -> int:
        return (above if above > self._done else self._done) + 1

    def _add_work(self, level: int, kind: Any, work: Any) -> None:
        self._levels[level][kind].append(work)

    def _note_outstanding(self) -> None:
        self._outstanding += 1
        if self._outstanding >= self._window:
            self.compute()

    def compute(self) -> None:
        """Run all waiting work."""
        self._compute_up_to(math.inf)

    def _compute_whole_levels(self) -> None:
        """Run the levels that all active peers have passed. Later work then still joins the batches of its level."""
        if self._outstanding >= BATCH:
            self._compute_up_to(min((level for level in self._ready if level > self._done), default=0))

    def _compute_up_to(self, last: float) -> None:
        for number in sorted(number for number in self._levels if number <= last):
            self._do_level(self._levels.pop(number))
            self._done = number
        self._outstanding = len(self._waiting())
        self._settle()

    def _waiting(self) -> list[Any]:
        return [one for level in self._levels.values() for work in level.values() for one in work]

    @abstractmethod
    def _do_level(self, level: dict[Any, list[Any]]) -> None:
        """Run all work of one level."""

    @abstractmethod
    def _settle(self) -> None:
        """Allow released memory to be reused."""

    def _ctx(self, peers: Sequence[int], rounds: Sequence[int], now: Tensor, neighbours: Tensor) -> Ctx:
        t, nodes = torch.tensor(rounds), [self._names[peer] for peer in peers]
        return Ctx(
            t=t,
            now=now,
            lr=self._method.step.rate(t),
            neighbours=neighbours,
            space=self._cohort.space,
            rng=rows_rng(self._seed, self._swarm, nodes, list(rounds)),
            nodes=nodes,
            frac=(t.double() / self._total_rounds).clamp_max(1.0) if self._total_rounds else None,
        )

    def ctx_in(self, peers: Sequence[int], round: int) -> Ctx:
        """Return the context of peers outside of a mix."""
        none = torch.zeros(len(peers), dtype=torch.int64)
        return self._ctx(peers, [round] * len(peers), none.double(), none)

    def mean_loss(self, peers: Sequence[int]) -> float:
        self.compute()
        return finite_mean(self._loss[list(peers)])


def finite_mean(values: npt.NDArray[np.float64]) -> float:
    """Return the mean of the finite values, or NaN if there are none."""
    known = values[np.isfinite(values)]
    return float(known.mean()) if len(known) else float("nan")


def batches[T](work: Sequence[T], alike: Callable[[T], Hashable]) -> Iterator[list[T]]:
    """Yield batches of at most `BATCH` items for which `alike` returns the same."""
    groups: dict[Any, list[T]] = {}
    for one in work:
        groups.setdefault(alike(one), []).append(one)
    for _, group in sorted(groups.items()):
        for start in range(0, len(group), BATCH):
            yield group[start : start + BATCH]
