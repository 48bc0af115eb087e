"""The trainers for exchanges in pairs and for push-sum."""

import itertools
import math
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch

from aggregation.method import Composition
from netsim.virtual.models.events import PlannedPairs
from peer.errors import TrainerError
from peer.system.atomic import atomic_write
from peer.train.client.event_requests import (
    ApplyChanges,
    ApplyHandovers,
    BeginSteps,
    ComputeChange,
    ContinueSteps,
    ExchangeChange,
    FinishSteps,
    FreezeState,
    Handover,
    KeepExchanges,
    SplitShares,
    StepsFinished,
)
from peer.train.client.requests import CheckSnapshot, OutgoingFile, TrainerAck
from peer.train.tensors import tensor_file
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.parts.events import MAX_UNSAVED
from peer.train.trainer.rounds import Trainer
from tests.train.own_steps import TheirOwnSteps
from tests.train.resting import RestingClock
from tests.train.samples import SWARM, digits
from topology.registry import ComponentSpec

ACID = ComponentSpec("acid", {"chi1": 3.4, "chi2": 0.9})


def trainer(folder: Path, index: int = 0, algorithm: ComponentSpec = ACID, **changes: object) -> Trainer:
    folder.mkdir(exist_ok=True)
    made = new_trainer(digits(folder, index, protocol="pairs", algorithm=algorithm, local_steps=5, **changes))
    made.open()
    return made


def do_steps(one: Trainer, budget_s: float = math.inf) -> int:
    """Do the local steps that were begun; return in how many slices."""
    for count in itertools.count(1):
        answer = one.do(ContinueSteps(budget_s))
        assert isinstance(answer, TrainerAck)
        if answer.is_done:
            return count
    raise AssertionError


def freeze(one: Trainer, name: str, at: float) -> Path:
    frozen = one.do(FreezeState(name, at))
    assert isinstance(frozen, OutgoingFile)
    assert frozen.path.stat().st_size == frozen.size_bytes
    return frozen.path


def exchange(one: Trainer, other: Trainer, name: str, at: float) -> None:
    """Have both write their changes."""
    of_one, of_other = freeze(one, name, at), freeze(other, name, at)
    one.do(ComputeChange(name, of_other))
    other.do(ComputeChange(name, of_one))


def x_of(one: Trainer) -> np.ndarray[Any, Any]:
    return one.learner.state.store["x"][0].numpy().copy()


@pytest.mark.parametrize(
    "algorithm",
    [
        ComponentSpec("ad-psgd"),
        ACID,
        ComponentSpec("noloco"),
        ComponentSpec("dadao", {"mu": 1.0, "smoothness": 4.0, "chi1": 0.5}),
    ],
)
def test_the_simulator_gives_the_same_to_the_bit(tmp_path: Path, algorithm: ComponentSpec) -> None:
    """Two peers that train while they exchange, twice at once, and commit at different times."""
    peers = [trainer(tmp_path / str(index), index, algorithm) for index in range(2)]
    method = Composition(algorithm=algorithm, step=peers[0].learner.config.step).build()
    planned = PlannedPairs(
        cast(Any, TheirOwnSteps(peers, 5)), method, swarm=SWARM, seed=7, names=["peer-0", "peer-1"], total_rounds=0
    )
    for peer in (0, 1):
        peers[peer].do(BeginSteps(0, 0.0))
        do_steps(peers[peer])
        started = planned.freeze(peer, 0, 0.0)
        peers[peer].do(FinishSteps(0.5))
        planned.steps(peer, 0, 0.5, started)
    for peer in (0, 1):
        peers[peer].do(BeginSteps(1, 0.5))
    begun = [planned.freeze(peer, 1, 0.5) for peer in (0, 1)]
    exchange(peers[0], peers[1], "first", 0.7)
    exchange(peers[0], peers[1], "second", 0.9)
    copies = [[planned.freeze(peer, 1, at) for peer in (0, 1)] for at in (0.7, 0.9)]
    for peer, times in ((0, (1.0, 1.1)), (1, (1.2, 1.6))):
        for number, (name, own, at) in enumerate(zip(("first", "second"), copies, times, strict=True), start=1):
            peers[peer].do(ApplyChanges((ExchangeChange(number, name, at),)))
            planned.meet(peer, 1, at, own[peer], own[1 - peer])
        do_steps(peers[peer], 0.0)
        peers[peer].do(FinishSteps(1.75))
        planned.steps(peer, 1, 1.75, begun[peer])
    planned.compute()
    for peer in (0, 1):
        assert (x_of(peers[peer]) == planned.state["x"][peer].numpy()).all()
        assert not (x_of(peers[peer]) == x_of(peers[1 - peer])).all()


def test_slices_change_nothing(tmp_path: Path) -> None:
    whole, sliced = trainer(tmp_path / "whole"), trainer(tmp_path / "sliced")
    for one, budget_s in ((whole, math.inf), (sliced, 0.0)):
        one.do(BeginSteps(0, 0.0))
        assert do_steps(one, budget_s) == (1 if budget_s else 7)
        answer = one.do(FinishSteps(1.0))
        assert isinstance(answer, StepsFinished)
        assert (answer.round, answer.steps, answer.saved) == (1, 5, None)
    assert (x_of(whole) == x_of(sliced)).all()


def test_exchanges_need_not_wait_until_a_paced_step_is_over(tmp_path: Path, resting: RestingClock) -> None:
    one = trainer(tmp_path / "one", step_s=1.0)
    one.do(BeginSteps(0, 0.0))
    assert do_steps(one, 0.0) > 5 * 90, "a slice ends within the rests"
    slept_until = resting.now
    assert slept_until == pytest.approx(105.0)
    assert isinstance(one.do(FinishSteps(1.0)), StepsFinished)
    assert resting.now == slept_until, "nothing is left to rest for"


def test_what_was_committed_is_there_after_a_crash_once(tmp_path: Path) -> None:
    one, other = trainer(tmp_path / "a"), trainer(tmp_path / "b", 1)
    for peer in (one, other):
        peer.do(BeginSteps(0, 0.0))
        do_steps(peer)
        peer.do(FinishSteps(1.0))
    exchange(one, other, "n-1", 1.0)
    changes = (ExchangeChange(1, "n-1", 1.0),)
    one.do(ApplyChanges(changes))
    one.do(ApplyChanges(changes))
    after = x_of(one)
    again = trainer(tmp_path / "a")
    assert not (x_of(again) == after).all(), "the checkpoint is older"
    again.do(ApplyChanges(changes))
    assert (x_of(again) == after).all()
    again.close()
    third = trainer(tmp_path / "a")
    third.do(ApplyChanges(changes))
    assert (x_of(third) == after).all()


def test_checkpoints_are_written_for_the_sake_of_many_changes(tmp_path: Path) -> None:
    one, other = trainer(tmp_path / "a"), trainer(tmp_path / "b", 1)
    changes = tuple(ExchangeChange(number, f"n-{number}") for number in range(1, 2 * MAX_UNSAVED + 1))
    for change in changes:
        exchange(one, other, change.name, 0.0)
        answer = one.do(ApplyChanges((change,)))
    assert isinstance(answer, TrainerAck)
    assert answer.num_safe == MAX_UNSAVED
    one.do(KeepExchanges(tuple(change.name for change in changes[answer.num_safe :])))
    assert len(list((tmp_path / "a" / "exchanges").glob("*.change"))) == MAX_UNSAVED


@pytest.mark.parametrize(
    ("vector", "reason"),
    [
        (torch.full((1210,), math.nan), "not_finite"),
        (torch.full((1210,), 1e9), "norm_too_large"),
        (torch.zeros(1209), "wrong_shape"),
        (torch.zeros(1210), ""),
    ],
)
def test_what_a_partner_sends_is_looked_at(tmp_path: Path, vector: torch.Tensor, reason: str) -> None:
    one = trainer(tmp_path / "a")
    assert one.learner.space.width == 1210
    path = tmp_path / "received"
    atomic_write(path, tensor_file({"x": vector}).write)
    assert one.do(CheckSnapshot(path)).reason == reason


def test_an_algorithm_of_another_kind_is_refused(tmp_path: Path) -> None:
    with pytest.raises(TrainerError, match=r"not support.*pairs"):
        trainer(tmp_path, algorithm=ComponentSpec("gossip"))


# The trainer of peers that give shares away: what was given is gone once, whenever it dies; shares are looked at.


SHARE = b"s" * 32
BACK = b"b" * 32


def push_trainer(folder: Path, index: int = 0, algorithm: ComponentSpec = ComponentSpec("push-sum")) -> Trainer:  # noqa: B008  frozen
    folder.mkdir(exist_ok=True)
    made = new_trainer(digits(folder, index, protocol="pushes", algorithm=algorithm, local_steps=3))
    made.open()
    return made


def train(one: Trainer, round: int) -> None:
    one.do(BeginSteps(round, 0.0))
    one.do(ContinueSteps(math.inf))
    one.do(FinishSteps(0.0))


def split(one: Trainer, count: int) -> Path:
    frozen = one.do(SplitShares(count, 0.0))
    assert isinstance(frozen, OutgoingFile)
    return frozen.path


def mass_of(one: Trainer) -> torch.Tensor:
    """Return what push-sum conserves: p x and p, [D + 1] float64."""
    store = one.learner.state.store
    p = store["push-sum.p"][0].double()
    return torch.cat([p * store["x"][0].double(), p])


def test_a_share_moves_mass_and_a_refund_brings_it_back(tmp_path: Path) -> None:
    one, other = push_trainer(tmp_path / "a"), push_trainer(tmp_path / "b", 1)
    for peer in (one, other):
        train(peer, 0)
    before = mass_of(one) + mass_of(other)
    files = {SHARE: split(one, 2)}
    one.do(ApplyHandovers((Handover(1, num_given=2),), files))
    assert float(one.learner.state.store["push-sum.p"]) == pytest.approx(1 / 3)
    other.do(ApplyHandovers((Handover(1, taken=(SHARE,)),), files))
    one.do(ApplyHandovers((Handover(2, returned=(SHARE,)),), files))
    assert float((mass_of(one) + mass_of(other) - before).abs().max()) < 1e-5
    assert float(other.learner.state.store["push-sum.p"]) == pytest.approx(4 / 3)


def test_handovers_outlive_the_trainer_and_are_done_once(tmp_path: Path) -> None:
    one, other = push_trainer(tmp_path / "a"), push_trainer(tmp_path / "b", 1)
    train(other, 0)
    files = {SHARE: split(other, 1), BACK: split(one, 1)}
    changes = (Handover(1, num_given=1), Handover(2, returned=(BACK,), taken=(SHARE,)), Handover(3, num_given=3))
    for _ in range(2):
        one.do(ApplyHandovers(changes, files))
    after = mass_of(one)
    assert float(after[-1]) == pytest.approx(1.5 / 4)
    again = push_trainer(tmp_path / "a")
    assert float(again.learner.state.store["push-sum.p"]) == 1.0, "there is no checkpoint yet"
    again.do(ApplyHandovers(changes, files))
    assert torch.equal(mass_of(again), after)
    again.close()
    third = push_trainer(tmp_path / "a")
    third.do(ApplyHandovers(changes, {}))
    assert torch.equal(mass_of(third), after)


@pytest.mark.parametrize(
    ("mass", "weight", "reason"),
    [
        (0.5, 0.5, ""),
        (0.5, 0.0, "bad_weight"),
        (0.5, -0.5, "bad_weight"),
        (0.0, 1e6, "bad_weight"),
        (0.5, math.nan, "not_finite"),
        (0.5, math.inf, "not_finite"),
        (math.nan, 0.5, "not_finite"),
        (0.5, 1e-30, "norm_too_large"),
        (1e5, 0.5, "norm_too_large"),
    ],
)
def test_the_share_of_another_peer_is_looked_at(tmp_path: Path, mass: float, weight: float, reason: str) -> None:
    one = push_trainer(tmp_path / "a")
    path = tmp_path / "received"
    share = {"z": mass * one.learner.x.clone(), "pw": torch.tensor([weight])}
    atomic_write(path, tensor_file(share).write)
    assert one.do(CheckSnapshot(path)).reason == reason


def test_an_algorithm_that_gives_no_shares_is_refused(tmp_path: Path) -> None:
    with pytest.raises(TrainerError, match="gives no shares"):
        push_trainer(tmp_path / "a", algorithm=ComponentSpec("gossip"))
