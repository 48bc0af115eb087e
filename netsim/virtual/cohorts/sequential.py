"""A cohort whose peers take turns in one module, for models that cannot be stacked.

Examples are models with dictionaries as inputs or with running statistics, and all that `torch.func.vmap` rejects. The
daemon's training code runs on each peer's row in turn, so the results equal a daemon's to the bit, even with dropout.
Frozen parameters are stored once.

Shapes: B rows, M models for each row, C classes, D entries of a model.
"""

import multiprocessing
import pickle
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import Any, NamedTuple, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from aggregation.method import Method
from aggregation.neighbourhood import Ctx, Evaluator, HeldOutEvaluator, Public
from aggregation.param_space import ParamSpace
from aggregation.seeding import Rng
from aggregation.stages.reach import RoundLength
from aggregation.store import Store
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.stacked.training import finite_rows
from peer.errors import TrainerError
from peer.system.platforms import die_with_parent
from peer.train.data.seeding import all_seeded
from peer.train.failures import as_trainer_error
from peer.train.models.personal import PersonalLayers
from peer.train.oracles.base import Count, GradientOracle, PublicOfRows, PublicSamples
from peer.train.team.workers import end_workers_with_this_process, forget_fork_server
from topology.registry import ComponentSpec

MIN_S = 0.1  # work that is worth forking for; forking takes about a tenth of this

Named = dict[str, Tensor]
OracleOf = Callable[[Tensor], GradientOracle]
"""Returns the trainer's oracle in the shared module, for indices into the training set."""


class Forks:
    """Runs work in up to `count` forked processes if it takes long enough. Results do not depend on `count`.

    Forked processes already have the model and the data. Threads would share torch's default generator and the GIL.
    """

    def __init__(self, count: int) -> None:
        # With a GPU, torch's autograd uses threads that a forked process lacks.
        self._count = count if sys.platform == "linux" and not torch.cuda.is_available() else 1
        self._each_s = 0.0

    def each[T](self, work: Callable[[int], T], total: int) -> Iterator[T]:
        """Yield `work` of 0, 1, ..., `total` - 1, and pass on its exceptions."""
        done = 0
        if total and not self._each_s:
            began = time.perf_counter()
            yield work(0)
            done, self._each_s = 1, time.perf_counter() - began
        may_fork = self._count > 1 and not multiprocessing.active_children()  # a fork cannot use the team's pools
        if may_fork and (total - done) * self._each_s > MIN_S:
            yield from _forked(work, range(done, total), self._count)
        else:
            yield from map(work, range(done, total))


def _forked[T](work: Callable[[int], T], numbers: range, count: int) -> list[T]:
    fork = multiprocessing.get_context("fork")
    found: dict[int, T] = {}
    awaited: dict[Connection, int] = {}  # results that each pipe still owes
    children = []
    try:
        for part in (numbers[first::count] for first in range(min(count, len(numbers)))):
            here, there = fork.Pipe(duplex=False)
            children.append(fork.Process(target=_work, args=(work, part, there)))  # a daemon could start no workers
            children[-1].start()
            there.close()
            awaited[here] = len(part)
        while awaited:
            for end in cast(list[Connection], wait(list(awaited))):
                number, result = _received(end)
                if isinstance(result, Exception):
                    raise result
                found[number] = result
                awaited[end] -= 1
                if not awaited[end]:
                    del awaited[end]
    finally:
        for child in children:
            child.kill()  # all results have arrived, or one has failed
            child.join()
    return [found[number] for number in numbers]


def _received(end: Connection) -> tuple[int, Any]:
    try:
        return cast(tuple[int, Any], pickle.loads(end.recv_bytes()))  # noqa: S301  from a child process
    except EOFError:
        raise TrainerError("a process that trains peers has ended: out of memory?") from None


def _work(work: Callable[[int], Any], numbers: range, there: Connection) -> None:
    die_with_parent()
    forget_fork_server()
    end_workers_with_this_process()
    for number in numbers:
        try:
            result = work(number)
        except Exception as error:  # also from the user's code; the parent raises it
            result = as_trainer_error(error)
        there.send_bytes(pickle.dumps((number, result), protocol=5))


class _Trained(NamedTuple):
    """The result of one peer's local steps. `state` is None if its model is not finite."""

    state: Store | None
    loss: float
    buffers: Named


class Personal(NamedTuple):
    """The layers that each peer trains for itself, and the local step of the scenario."""

    layers: PersonalLayers
    step: ComponentSpec


class SequentialCohort(Cohort):
    """A `Cohort` whose oracles all use the module `model`. Each of the `processes` gets a copy of it."""

    def __init__(
        self,
        model: nn.Module,
        space: ParamSpace,
        oracle_of: OracleOf,
        shares: Sequence[Tensor],
        each_round: RoundLength,
        *,
        processes: int = 1,
        personal: Personal | None = None,
    ) -> None:
        super().__init__(space, space.flatten(model).cpu(), shares, each_round)
        self._device = next(model.parameters()).device
        self._oracle_of = oracle_of
        self._tester = oracle_of(torch.empty(0, dtype=torch.int64))
        self._personal = personal
        self._buffers = _LocalBuffers(space, model, personal.layers.trained if personal else {})
        self._trainings, self._tests = Forks(processes), Forks(processes)

    def private_of(self, peer: int) -> Mapping[str, Tensor]:
        return self._buffers.of(peer)

    def take_turn(self, peer: int) -> None:
        self._buffers.load(self._buffers.of(peer))

    def set_private_state(self, peer: int, state: Mapping[str, Tensor]) -> None:
        self._buffers.keep(peer, {**self._buffers.of(None), **state})

    def train(
        self, method: Method, st: Store, peers: Sequence[int], ctx: Ctx, steps: Sequence[int] | None = None
    ) -> npt.NDArray[np.float64]:

        def train(row: int) -> _Trained:
            ids = torch.tensor([row])
            count = None if steps is None else (lambda _: steps[row])
            return self._train(method, st.take(ids), peers[row], ctx.rows(ids), count)

        loss_B = np.full(len(peers), np.nan)
        for row, trained in enumerate(self._trainings.each(train, len(peers))):
            if trained.state is not None:
                st.put(torch.tensor([row]), trained.state)
                self._buffers.keep(peers[row], trained.buffers)
                loss_B[row] = trained.loss
        return loss_B

    def _train(self, method: Method, st: Store, peer: int, ctx: Ctx, count: Count | None) -> _Trained:
        """Run the local steps of one peer, as `peer.train.trainer.rounds.Trainer` does."""
        self._buffers.load(self._buffers.of(peer))
        oracle = self._oracle_of(self._shares[peer])
        num_steps = oracle.begin_round(lambda epoch: ctx.rng(0, f"batches of epoch {epoch}"), count)
        oracle.relabel = self.relabel_of(peer)
        oracle.plan_freeze(st, int(ctx.t[0]))
        if self._personal is not None:
            oracle.after_gradient = self._personal.layers.new_round(self._personal.step, float(ctx.lr[0]))
        with all_seeded(ctx.rng(0, "training").initial_seed(), self._device):
            loss = float(method.train(st, oracle, torch.tensor([num_steps]), ctx)[0])
        oracle.end_round()
        return _Trained(st if bool(finite_rows(st["x"])[0]) else None, loss, self._buffers.copied())

    def evaluator(self, peers: Sequence[int], rng: Rng) -> Evaluator:

        def evaluator_of(row: int) -> Evaluator | None:
            if not self.num_samples(peers[row]):
                return None
            self._buffers.load(self._buffers.of(peers[row]))
            return self._oracle_of(self._shares[peers[row]]).evaluator(rng(row, "samples to judge by"))

        return _RowEvaluators(evaluator_of)

    def public(self, peers: Sequence[int]) -> Public | None:
        public_of = self.public_of

        def turn_of(peer: int) -> PublicSamples:
            assert public_of is not None
            self._buffers.load(self._buffers.of(peer))
            return public_of(peer)

        return None if public_of is None else PublicOfRows([partial(turn_of, peer) for peer in peers])

    def scores(self, x_BD: Tensor, peers: Sequence[int] | None = None) -> Tensor:
        buffers = [self._buffers.of(None if peers is None else peers[row]) for row in range(len(x_BD))]
        is_fitted = peers is not None and self._tester.has_own_statistics
        is_new = torch.tensor(  # equal rows are common at the start and on dense graphs
            [
                not row
                or is_fitted
                or buffers[row] is not buffers[row - 1]
                or not torch.equal(x_BD[row], x_BD[row - 1])
                for row in range(len(x_BD))
            ],
            dtype=torch.bool,
        )
        rows = is_new.nonzero()[:, 0].tolist()

        def test(place: int) -> list[float]:
            row = rows[place]
            self._buffers.load(buffers[row])
            tester = self._oracle_of(self._shares[peers[row]]) if peers is not None and is_fitted else self._tester
            common = tester.accuracy(x_BD[row]).common
            metric = torch.nan if common is None or common.value is None else common.value
            return [metric, *self._right_answers(tester, x_BD[row])]

        found = torch.tensor(list(self._tests.each(test, len(rows))), dtype=torch.float64)
        return found[is_new.cumsum(0) - 1]

    def _right_answers(self, tester: GradientOracle, x_D: Tensor) -> list[float]:
        if self.classes is None:
            return []
        answers = tester.tested_answers(x_D, on_common=True)
        is_right_P = torch.cat([scores.argmax(dim=-1).eq(cast(Tensor, labels)).cpu() for scores, labels in answers])
        return self.classes.count(is_right_P[None])[0].tolist()

    def classifies(self) -> bool:
        answers = self._tester.tested_answers(self._first, on_common=True)
        return bool(answers) and all(one.labels is not None and one.scores.ndim == 2 for one in answers)


class _RowEvaluators:
    """An `Evaluator` with a separate evaluator for each row. Rows without one get NaN."""

    def __init__(self, evaluator_of: Callable[[int], Evaluator | None]) -> None:
        self._evaluator_of = evaluator_of

    def loss(self, models: Tensor) -> Tensor:
        return self._each(models, lambda evaluator, own: evaluator.loss(own))

    def per_class_f1(self, models: Tensor) -> Tensor:
        return self._each(models, lambda evaluator, own: evaluator.per_class_f1(own))

    def held_out_losses(self, models: Tensor) -> Tensor:
        found = self._each(models, lambda evaluator, own: cast(HeldOutEvaluator, evaluator).held_out_losses(own))
        return (
            found if found.shape[1] > models.shape[1] else found.new_full((len(models), models.shape[1] + 1), torch.nan)
        )

    def _each(self, models: Tensor, look: Callable[[Evaluator, Tensor], Tensor]) -> Tensor:
        found = {}
        for row in range(len(models) if models.shape[1] else 0):
            if (evaluator := self._evaluator_of(row)) is not None:
                found[row] = look(evaluator, models[row : row + 1])[0]
        shape = next(iter(found.values())).shape if found else models.shape[1:2]
        scores = torch.full((len(models), *shape), torch.nan, dtype=torch.float64)
        for row, score in found.items():
            scores[row] = score
        return scores


class _LocalBuffers:
    """Each peer's tensors that training changes but that are never sent: counters, statistics and `personal` layers."""

    def __init__(self, space: ParamSpace, model: nn.Module, personal: Mapping[str, Tensor]) -> None:
        local = space.local_state(model)
        self._live = {name: tensor for name, tensor in local.items() if not isinstance(tensor, nn.Parameter)}
        self._live |= {name: parameter.data for name, parameter in personal.items()}
        self._first = self.copied()
        self._of: dict[int, Named] = {}

    def of(self, peer: int | None) -> Named:
        return self._first if peer is None else self._of.get(peer, self._first)

    def load(self, buffers: Named) -> None:
        """Copy buffers into the module."""
        for name, tensor in self._live.items():
            tensor.copy_(buffers[name])

    def keep(self, peer: int, buffers: Named) -> None:
        self._of[peer] = buffers

    def copied(self) -> Named:
        return {name: tensor.clone() for name, tensor in self._live.items()}
