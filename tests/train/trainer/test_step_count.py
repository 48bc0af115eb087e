"""Rounds with other numbers of local steps than usual, as one trainer sees them."""

from pathlib import Path

import torch

from peer.train.client.settings import TrainConfig
from peer.train.trainer.rounds import Trainer
from tests.train.samples import digits
from topology.registry import ComponentSpec

DYLU = ComponentSpec("dylu", {"round_s": 6.0})


def steps_per_round(trainer: Trainer, rounds: range) -> list[int]:
    counts, before = [], trainer.learner.state.steps
    for round in rounds:
        now = trainer.train(round).steps
        counts.append(now - before)
        before = now
        trainer.mix(round, round + 1, 0, [])
    return counts


def opened(config: TrainConfig, step_s: float = 0.0) -> Trainer:
    """Return a trainer whose clock says that each local step takes `step_s`."""
    trainer = Trainer(config, on_progress=lambda stage, done, total: done_steps.append(done) if done < total else None)
    done_steps: list[int] = []
    trainer.learner.clock = lambda: step_s * len(done_steps)
    trainer.open()
    done_steps.clear()
    return trainer


def counting(folder: Path, count: ComponentSpec, **changes: object) -> TrainConfig:
    return digits(folder, local_steps=4, step_count=count, **changes)


def test_rounds_grow_as_the_learning_rate_falls(tmp_path: Path) -> None:
    step = ComponentSpec("sgd", {"lr": 0.1, "decay": 0.5})
    trainer = opened(counting(tmp_path, ComponentSpec("qsr", {"a": 0.1, "most": 50}), step=step))
    assert steps_per_round(trainer, range(5)) == [4, 4, 16, 50, 50]


def test_a_device_does_as_many_steps_as_its_speed_allows(tmp_path: Path) -> None:
    assert steps_per_round(opened(counting(tmp_path / "fast", DYLU), 1.0), range(3)) == [1, 4, 4]
    assert steps_per_round(opened(counting(tmp_path / "slow", DYLU), 2.0), range(3)) == [1, 3, 3]


def test_the_steps_of_a_pass_are_brought_into_their_bounds(tmp_path: Path) -> None:
    """A pass has 11 batches here; the 30 steps go over more than two."""

    def counted(**bounds: int) -> list[int]:
        config = digits(tmp_path / str(bounds), step_count=ComponentSpec("between", bounds), batch_size=32)
        return steps_per_round(opened(config), range(2))

    assert counted(least=1) == [11, 11]
    assert counted(most=5) == [5, 5]
    assert counted(least=30) == [30, 30]


def test_a_rule_that_ignores_speed_keeps_the_clock_out_of_the_results(tmp_path: Path) -> None:
    states = []
    for step_s in (1.0, 2.0):
        trainer = opened(counting(tmp_path / str(step_s), ComponentSpec("between", {"most": 3})), step_s)
        steps_per_round(trainer, range(2))
        states.append(trainer.learner.state.store)
    first, second = states
    assert first.keys() == second.keys()
    assert all(torch.equal(first[name], second[name]) for name in first)


def test_a_round_that_is_done_again_has_as_many_steps(tmp_path: Path) -> None:
    """The speed of before is in the checkpoint, whatever the device does now."""
    config = counting(tmp_path, DYLU)
    whole = opened(config, 2.0)
    steps_per_round(whole, range(1))
    first = whole.train(1)
    again = opened(config, 5.0)
    second = again.train(1)
    assert (second.steps, second.sha256) == (first.steps, first.sha256)
