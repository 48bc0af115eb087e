"""The models of `rounds`, computed by `player.c`: small perceptrons, gradient descent, weighted means and CHOCO.

Each operation becomes an entry of a plan (`netsim.virtual.native`), which runs before a measurement or when it is long.
`PlannedRounds` handles all other models and methods. The two agree up to rounding.

Shapes: R rows, D entries of a model.
"""

import ctypes
import functools
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from aggregation.algorithms.gossip import Gossip
from aggregation.algorithms.push_sum import PushSum
from aggregation.algorithms.tracking import Choco
from aggregation.codecs.base import kept
from aggregation.codecs.sparse import TopK
from aggregation.method import Method
from aggregation.mixers.averaging import Linear
from aggregation.neighbourhood import Ctx
from aggregation.seeding import rows_rng, seed_material
from aggregation.steps.optimizers import SGD
from aggregation.store import Store
from aggregation.weights.factors import Metropolis, UniformWeights
from netsim.virtual.cohorts.base import Cohort, StackedCohort
from netsim.virtual.model_interface import UNCOUNTED, ReceivedSlot, Reports, Version
from netsim.virtual.models.work import CHUNK_ROWS, Evaluation, finite_mean
from netsim.virtual.native import plans
from netsim.virtual.native.layout import NativeLayer, Player, RowLayer, native_layers, row_layout
from netsim.virtual.native.plans import Plan, library, why_none
from netsim.virtual.stacked.perceptron import StackedPerceptron
from peer.train.task import Data
from peer.train.tensors import packet_layout
from peer.train.trainer.snapshots import PlainFormat

SUMMED_ROWS = 32  # their float64 copies fit into the cache

Floats = npt.NDArray[np.float64]


class _Copies(ctypes.Structure):
    _fields_ = (
        ("models", ctypes.c_void_p),
        ("entries", ctypes.c_void_p),
        ("is_wanted", ctypes.c_void_p),
        ("every", ctypes.c_int32),
        ("has_trained", ctypes.c_int32),
        ("room", ctypes.c_int32),
        ("num", ctypes.c_int32),
    )


class TopKGossip(NamedTuple):
    """The settings of CHOCO: the share of the mix that is applied, and the entries and bytes of a difference."""

    gamma: float
    num_sent: int
    size_bytes: int


@dataclass(frozen=True, kw_only=True)
class NativeMixing:
    """How the C code mixes. A neighbour's norm may be `max_growth` times the local norm."""

    max_growth: float
    is_uniform: bool  # uniform instead of Metropolis weights
    choco: TopKGossip | None = None  # each row also has a public copy
    has_masses: bool = False  # each row also has a weight of push-sum


class Perceptrons:
    """Rows of perceptrons with ReLU and cross-entropy. Peer i trains on the samples `shares[i]` of `data`.

    `seeds` has the seed bytes of each peer.
    """

    def __init__(
        self,
        library: ctypes.CDLL,
        layers: Sequence[NativeLayer],
        data: Data,
        shares: Sequence[Tensor],
        seeds: Sequence[bytes],
        *,
        batch_size: int,
        step: SGD.Config,
        mixing: NativeMixing,
    ) -> None:
        choco = mixing.choco
        self._library = library
        self._places, stride, own = row_layout(layers)
        self._layers = (RowLayer * len(own))(*own)
        self._inputs = data.inputs.flatten(1).contiguous()
        self._targets = data.targets.contiguous()
        self._shares = torch.cat([*shares, torch.zeros(1, dtype=torch.int64)])
        self._first_share = _ends([len(share) for share in shares])
        self._names = np.frombuffer(b"".join(seeds), dtype=np.uint8)
        self._first_name = _ends([len(seed) for seed in seeds])
        self._most_samples = max(1, max(map(len, shares)))
        self.losses: Floats = np.full(len(shares), np.nan)  # of each peer's last local steps
        self.num_steps = np.zeros(len(shares), np.int32)  # of each peer; the owner sets it
        self._stride = stride
        self._velocities = torch.zeros(len(shares), stride) if step.keep and step.momentum else None
        self._trained = torch.zeros(stride, dtype=torch.float64)
        self._by_row = {"models": torch.zeros(0, stride), "size": torch.zeros(0, dtype=torch.float64)}  # names in C
        if choco is not None:
            self._by_row |= {"publics": self._by_row["models"], "public_size": self._by_row["size"]}
        if mixing.has_masses:
            self._by_row["masses"] = torch.zeros(0)
        self._copies = torch.empty(CHUNK_ROWS, stride)
        self._probe: Reports | None = None
        self._is_wanted = np.zeros(len(shares), np.bool_)
        self._player = Player(
            stride=stride,
            layers=ctypes.addressof(self._layers),
            inputs=self._inputs.data_ptr(),
            targets=self._targets.data_ptr(),
            shares=self._shares.data_ptr(),
            first_share=self._first_share.ctypes.data,
            names=self._names.ctypes.data,
            first_name=self._first_name.ctypes.data,
            losses=self.losses.ctypes.data,
            num_steps=self.num_steps.ctypes.data,
            momentum=step.momentum,
            decay=step.weight_decay,
            velocities=None if self._velocities is None else self._velocities.data_ptr(),
            trained=self._trained.data_ptr(),
            gamma=0.0 if choco is None else choco.gamma,
            num_sent=0 if choco is None else choco.num_sent,
            max_growth=mixing.max_growth,
            num_layers=len(own),
            batch_size=batch_size,
            is_uniform=mixing.is_uniform,
        )

    @property
    def num_refused(self) -> int:
        """How many snapshots were too large to be mixed."""
        return int(self._player.num_refused)

    def bytes_of(self, num_rows: int) -> int:
        """Return the memory of this many rows and of the peers' velocities."""
        kept_bytes = 0 if self._velocities is None else self._velocities.nbytes
        return kept_bytes + 4 * self._stride * num_rows * (1 + ("publics" in self._by_row))

    def make_room(self, num_rows: int) -> None:
        """Grow to at least `num_rows` rows. Rows that are never used take no memory."""
        if num_rows <= len(self._by_row["models"]):
            return
        for name, old in self._by_row.items():
            new = self._by_row[name] = old.new_empty(num_rows + num_rows // 2, *old.shape[1:])
            self._library.use_large_pages(ctypes.c_void_p(new.data_ptr()), ctypes.c_int64(new.nbytes))
            if new.ndim == 1:
                new.fill_(-1.0)
            new[: len(old)] = old
            setattr(self._player, name, new.data_ptr())

    def play(self, numbers: Plan, rates: Floats, most_slots: int, probe: Reports | None = None) -> None:
        """Run a plan with the learning rate of each round. No mix has more than `most_slots` snapshots.

        A plan reuses rows at once, so C copies the models that `probe` needs. It returns when its room is full.
        """
        self._player.rates = rates.ctypes.data
        entries, is_wanted = np.zeros(CHUNK_ROWS, np.int64), self._wanted(probe)
        copies = _Copies(self._copies.data_ptr(), entries.ctypes.data, is_wanted.ctypes.data, 1, False, CHUNK_ROWS)
        if probe is not None:
            copies.every, copies.has_trained = probe.needs_every, probe.has_trained
        while len(numbers):
            where, size = ctypes.c_void_p(numbers.ctypes.data), ctypes.c_int64(len(numbers))
            most = self._most_samples, max(1, most_slots)
            played = self._library.play(ctypes.byref(self._player), where, size, *most, ctypes.byref(copies))
            if not played:
                raise MemoryError
            if probe is not None and copies.num:
                _report(probe, numbers, entries[: copies.num], self._copies[: copies.num].index_select(1, self._places))
            numbers = numbers[played:]

    def _wanted(self, probe: Reports | None) -> npt.NDArray[np.bool_]:
        """Return for each peer whether `probe` measures it."""
        if probe is not self._probe:
            self._probe = probe
            self._is_wanted = np.isin(np.arange(len(self.losses)), [] if probe is None else list(probe.peers))
        return self._is_wanted

    def right_answers(self, models: Tensor, parts: Sequence[Data]) -> Floats:
        """Return the right answers of models [R, D] in each part of a test set, [R, len(parts)]."""
        rows = self._as_rows(models)
        return np.stack([self._count_right(rows, part) for part in parts], axis=1, dtype=np.float64)

    def _count_right(self, rows: Tensor, data: Data) -> npt.NDArray[np.int64]:
        right = np.zeros(len(rows), np.int64)
        inputs, labels = data.inputs.flatten(1).contiguous(), data.targets.contiguous()
        places = [ctypes.c_void_p(tensor.data_ptr()) for tensor in (rows, inputs, labels)]
        sizes = ctypes.c_int64(len(rows)), ctypes.c_int64(len(labels))
        player, found = ctypes.byref(self._player), ctypes.c_void_p(right.ctypes.data)
        if not self._library.count_right(player, places[0], sizes[0], *places[1:], sizes[1], found):
            raise MemoryError
        return right

    def models(self, rows: Sequence[int]) -> Tensor:
        return self._by_row["models"][torch.tensor(rows, dtype=torch.int64)].index_select(1, self._places)

    def put(self, rows: Sequence[int], models: Tensor) -> None:
        """Write models [R, D] into rows. Their public copies start there, and their weights at 1."""
        index, as_rows = torch.tensor(rows, dtype=torch.int64), self._as_rows(models)
        for name, tensor in self._by_row.items():
            tensor[index] = as_rows if tensor.ndim == 2 else 1.0 if name == "masses" else -1.0

    def conserved(self, rows: Sequence[int]) -> tuple[Tensor, float]:
        """Return push-sum's sums of p x and of p over `rows`, without the local steps, and a scale for their drift."""
        total, sizes, mass = -self._trained, torch.zeros_like(self._trained), torch.zeros(1, dtype=torch.float64)
        for index in torch.split(torch.tensor(rows), SUMMED_ROWS):
            p_R, x_RD = self._by_row["masses"][index].double(), self._by_row["models"].index_select(0, index).double()
            total += p_R @ x_RD
            sizes += p_R @ x_RD.abs_()
            mass += p_R.sum()
        return torch.cat([total, mass]), max(float(sizes.max()), float(mass))

    def _as_rows(self, models: Tensor) -> Tensor:
        return torch.nn.functional.pad(models, (0, 1)).index_select(1, self._sources)  # faster than `index_copy_`

    @functools.cached_property
    def _sources(self) -> Tensor:
        """The place in a model of each entry of a row. Entries that fill up have the place behind the model."""
        width = len(self._places)
        return torch.full((self._stride,), width).index_copy_(0, self._places, torch.arange(width))


def _report(probe: Reports, numbers: Plan, entries: npt.NDArray[np.int64], x_RD: Tensor) -> None:
    """Pass on the models that the plan's `entries` have produced. ~entry marks a mixed model of `pushes`."""
    places = np.maximum(entries, ~entries) + np.arange(5)[:, None]
    heads, peers, rounds, lasts, skips = numbers.take(places, mode="clip").tolist()  # the last entry may be shorter
    ended: list[int | None] = [None] * len(entries)
    trained = []
    for row, entry in enumerate(entries.tolist()):
        if entry < 0:
            ended[row] = rounds[row]
        elif plans.kind_of(heads[row]) == plans.MIX:
            ended[row] = probe.round_after(rounds[row], last=lasts[row], catching_up=skips[row])
        else:
            trained.append(row)
    if trained:
        probe.trained([peers[row] for row in trained], [rounds[row] + 1 for row in trained], x_RD[trained])
    probe.mixed(peers, ended, x_RD)


def _ends(sizes: Sequence[int]) -> npt.NDArray[np.int64]:
    return np.concatenate([np.zeros(1, np.int64), np.cumsum(np.array(sizes, np.int64), dtype=np.int64)])


def why_not_native(cohort: Cohort, method: Method) -> str:
    """Return why the C code cannot compute this cohort and method, or "" if it can."""
    is_plain = (
        (type(method.algorithm) in (Gossip, PushSum) or _top_k_gossip(method, cohort) is not None)
        and {type(mixer) for mixer in method.mixers.values()} == {Linear}
        and type(method.weights) in (Metropolis, UniformWeights)
        and type(method.step) is SGD
        and (method.outer, method.step_count, method.ledger) == (None, None, None)
    )
    if not is_plain:
        return "the method is more than gradient descent and weighted means"
    if not isinstance(cohort, StackedCohort) or cohort.public_of is not None or native_layers(cohort) is None:
        return "the task is no perceptron with ReLU and cross-entropy"
    return why_none()


def _top_k_gossip(method: Method, cohort: Cohort) -> TopKGossip | None:
    """Return the settings of the method, if it is CHOCO with top-k."""
    algorithm, width = method.algorithm, cohort.space.width
    if type(algorithm) is not Choco or algorithm.config.wrapper["name"] not in ("hat", "ef21"):
        return None
    ctx = Ctx.single(t=0, lr=0.0, neighbours=0, space=cohort.space, rng=rows_rng(0, "", [0], [0]))
    if type(codec := algorithm.codec(ctx)) is not TopK:
        return None
    gamma = algorithm.gamma(Store(x=torch.zeros(1, width)), ctx)
    return TopKGossip(gamma, kept(codec.config.ratio, width), packet_layout(codec.layout(width)).size_bytes)


class NativeModels(Evaluation):
    """`RoundModels` and `PlanRunner` for a cohort and a method that pass `why_not_native`."""

    def __init__(
        self,
        cohort: Cohort,
        method: Method,
        *,
        swarm: bytes,
        seed: int,
        names: Sequence[str],
        norm_cap_factor: float,
    ) -> None:
        native = library()
        assert native is not None
        assert isinstance(cohort, StackedCohort)
        assert isinstance(method.step, SGD)
        layers = native_layers(cohort)
        assert layers is not None
        self._cohort = cohort
        model, tests = cohort.model, cohort.test_set
        self._measures_accuracy = isinstance(model, StackedPerceptron) and model.is_accurate_on(tests)
        self._num_tests = len(tests.targets)
        self._tests = [tests]
        if cohort.classes is not None:
            self._tests = [Data(tests.inputs[some], tests.targets[some]) for some in cohort.classes.samples()]
        self._rate = method.step.rate
        self._rates = np.empty(0)
        self.space_hash = cohort.space.space_hash
        self.model_bytes = PlainFormat(cohort.space.width).size_bytes
        n, choco = len(names), _top_k_gossip(method, cohort)
        self.difference_bytes = 0 if choco is None else choco.size_bytes
        self._rows = Perceptrons(
            native,
            layers,
            cohort.train_set,
            [cohort.samples_of(peer) for peer in range(n)],
            [seed_material(seed, swarm, name) for name in names],
            batch_size=cohort.batch_size,
            step=method.step.config,
            mixing=NativeMixing(
                max_growth=norm_cap_factor,
                is_uniform=type(method.weights) is UniformWeights,
                choco=choco,
                has_masses=type(method.algorithm) is PushSum,
            ),
        )
        self._rows.make_room(3 * n)
        for first in range(0, n, CHUNK_ROWS):
            some = range(first, min(first + CHUNK_ROWS, n))
            self._rows.put(some, cohort.first_models([names[peer] for peer in some]))
        self._row_of = list(range(n))
        self._num_steps = [cohort.num_steps(peer) for peer in range(n)]
        self._rows.num_steps[:] = self._num_steps
        self._trained = [-1] * n  # the round whose local steps the model includes
        self._plan = array("i")
        self._holders = [1] * n  # of each row
        self._free: list[int] = []
        self._snapshots: dict[Version, list[int]] = {}  # [row, number of holders]
        self._count = self._most_slots = self._last_round = 0
        self._num_held = 0  # rows in use, if the exchange assigns them

    # `RoundModels` --------------------------------------------------------------------------------------------------

    def num_steps(self, peer: int, round: int = 0) -> int:  # noqa: ARG002  all are alike
        return self._num_steps[peer]

    def samples(self, peer: int) -> int:
        return self._cohort.num_samples(peer) if self._num_steps[peer] else 0

    def forget_data(self, peer: int) -> None:
        self._num_steps[peer] = self._rows.num_steps[peer] = 0

    def train(self, peer: int, round: int) -> None:
        if self._trained[peer] != round:  # after a crash the model already has these steps
            self._trained[peer] = round
            self._last_round = max(self._last_round, round)
            self._plan.extend(plans.train(peer, round, self._row_of[peer], self._num_steps[peer]))

    def begin_training(self, peer: int) -> None:
        """Fail, because overlapping local steps need `PlannedRounds`."""
        raise NotImplementedError

    def drop_training(self, peer: int) -> None:
        """Do nothing, because no local steps start early."""

    def publish(self, peer: int, round: int) -> Version:
        row = self._row_of[peer]
        self._plan.extend(plans.publish(peer, round, row))
        self._holders[row] += 1
        return self._snapshot(row)

    def _snapshot(self, row: int) -> Version:
        self._count += 1
        self._snapshots[self._count] = [row, 1]
        return self._count

    def size_of(self, version: Version) -> int:  # noqa: ARG002  all are alike
        return self.model_bytes

    def hold(self, version: Version) -> None:
        self._snapshots[version][1] += 1

    def release(self, version: Version) -> None:
        snapshot = self._snapshots[version]
        snapshot[1] -= 1
        if not snapshot[1]:
            del self._snapshots[version]
            self._release_row(snapshot[0])

    def verdict(self, peer: int, version: Version) -> str:  # noqa: ARG002  C checks it when it mixes
        """Admit every snapshot, because these worlds have no attackers."""
        return ""

    def mix(
        self, peer: int, round: int, degree: int, received: Sequence[ReceivedSlot], *, last: bool, catching_up: bool
    ) -> None:
        slots = [(self._snapshots[slot.version][0], slot) for slot in received]
        into, row = self._take(), self._row_of[peer]
        self._plan.extend(plans.mix(peer, round, row, into, degree, slots, last=last, catching_up=catching_up))
        self._most_slots = max(self._most_slots, len(received))
        self._move(peer, into)
        if len(self._plan) > plans.LONG:
            self.compute()

    def rows_in_mean(self, peer: int) -> int:  # noqa: ARG002  C code ignores the sizes of sites
        return 0

    def average(self, author: int, versions: Sequence[Version], rows: Sequence[int] = ()) -> Version:  # noqa: ARG002  ditto
        into = self._take()
        self._mean_into(into, versions)
        return self._snapshot(into)

    def adopt(self, peer: int, version: Version) -> None:
        into = self._take()
        self._mean_into(into, [version])
        self._move(peer, into)
        if self.probe is not None:
            self.probe.mixed([peer], [UNCOUNTED], self._rows.models([into]))

    def _mean_into(self, into: int, versions: Sequence[Version]) -> None:
        self.compute()
        found = self._rows.models([self._snapshots[version][0] for version in versions])
        self._rows.put([into], found if len(found) == 1 else found.double().mean(dim=0, keepdim=True).float())

    # Rows -----------------------------------------------------------------------------------------------------------

    def _take(self) -> int:
        if not self._free:
            self._holders.append(0)
            self._free.append(len(self._holders) - 1)
            self._rows.make_room(len(self._holders))
        row = self._free.pop()
        self._holders[row] = 1
        return row

    def _release_row(self, row: int) -> None:
        self._holders[row] -= 1
        if not self._holders[row]:
            self._free.append(row)

    def _move(self, peer: int, row: int) -> None:
        self._release_row(self._row_of[peer])
        self._row_of[peer] = row
        self._trained[peer] = -1

    def take_rows(self, rows: list[int], num_rows: int, num_held: int) -> None:
        self._rows.make_room(num_rows)
        self._row_of, self._num_held = rows, num_held

    # Work -----------------------------------------------------------------------------------------------------------

    def compute(self) -> None:
        """Run the waiting plan."""
        if self._plan:
            numbers = np.frombuffer(self._plan, dtype=np.int32)
            self.play(numbers, self._last_round, self._most_slots)
            self._plan = array("i")

    def play(self, numbers: plans.Plan, last_round: int, most_slots: int) -> None:
        if last_round >= len(self._rates):
            self._rates = np.asarray(self._rate(torch.arange(2 * last_round + 1)).numpy())
        self._rows.play(numbers, self._rates, most_slots, self.probe)

    # Measurements ---------------------------------------------------------------------------------------------------

    def models(self, peers: Sequence[int]) -> Tensor:
        self.compute()
        return self._rows.models([self._row_of[peer] for peer in peers])

    def scores_of(self, x_BD: Tensor, peers: Sequence[int] | None = None) -> Floats:
        if not self._measures_accuracy:
            return super().scores_of(x_BD, peers)
        right_BC = self._rows.right_answers(x_BD, self._tests)
        accuracy_B1 = right_BC.sum(axis=1, keepdims=True) / max(1, self._num_tests)
        return accuracy_B1 if self._cohort.classes is None else np.hstack([accuracy_B1, right_BC])

    def mean_loss(self, peers: Sequence[int]) -> float:
        self.compute()
        return finite_mean(self._rows.losses[list(peers)])

    @property
    def num_refused(self) -> int:
        return self._rows.num_refused

    @property
    def state_bytes(self) -> int:
        """The memory of all models and their last snapshots."""
        return self._rows.bytes_of(self._num_held or len(self._holders) - len(self._free))
