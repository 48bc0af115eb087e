"""Learning-rate schedules: their values, and their length in swarms and scenarios."""

import pytest
import torch
from torch.optim import lr_scheduler

from aggregation.method import Composition
from aggregation.steps import check_schedule, registry
from tests.train.samples import changed
from tests.train.team import opened, team
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

PAIRS = "def data(path): return pairs()"
COSINE = {"lr": 0.5, "schedule": "cosine", "warmup": 3, "final": 0.1}


def rates(step: ComponentSpec, total: int, count: int = 0) -> list[float]:
    return Composition(step=step).build(total).step.rate(torch.arange(count or total)).tolist()


@pytest.mark.parametrize("schedule", ["linear", "cosine"])
@pytest.mark.parametrize("name", registry.builtin_names())
def test_each_step_has_the_rates_of_the_schedulers_of_torch(name, schedule):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.5)
    rising = lr_scheduler.LinearLR(optimizer, 1 / 4, 1.0, 3)
    if schedule == "linear":
        falling = lr_scheduler.LinearLR(optimizer, 1.0, 0.1, 16)
    else:
        falling = lr_scheduler.CosineAnnealingLR(optimizer, 16, 0.05)
    both, expected = lr_scheduler.SequentialLR(optimizer, [rising, falling], [3]), []
    for _ in range(20):
        expected += both.get_last_lr()
        optimizer.step()
        both.step()
    params = {**COSINE, "schedule": schedule}
    params = {"step": {"name": "adam", **params}} if name == "growing-batches" else params
    assert rates(ComponentSpec(name, params), 20) == pytest.approx(expected)


def test_a_warm_up_needs_no_last_round():
    assert rates(ComponentSpec("sgd", {"lr": 0.3, "warmup": 2}), 0, 4) == pytest.approx([0.1, 0.2, 0.3, 0.3])


@pytest.mark.parametrize("total", [0, 12, 1000])
def test_a_schedule_with_a_length_keeps_its_final_rate_in_added_rounds(total):
    step = ComponentSpec("sgd", {**COSINE, "rounds": 10})
    assert rates(step, total, 12) == pytest.approx([*rates(ComponentSpec("sgd", COSINE), 10), 0.05, 0.05])


@pytest.mark.parametrize(("total", "says"), [(0, "set rounds.total"), (4, "has 4 in all and warmup = 3")])
@pytest.mark.parametrize(
    "step", [ComponentSpec("sgd", COSINE), ComponentSpec("growing-batches", {"step": {"name": "sgd", **COSINE}})]
)
def test_a_schedule_that_cannot_fall_is_rejected(step, total, says):
    with pytest.raises(BadParameterError, match=says):
        check_schedule(step, total)


def test_a_trainer_follows_the_schedule_through_a_restart_new_settings_and_added_rounds(tmp_path):
    step = ComponentSpec("sgd", COSINE)
    config = team(tmp_path / "stopped", PAIRS, step=step, total_rounds=8)

    def used(trainer, rounds):
        found = []
        for round in rounds:
            found.append(trainer.train(round).learning_rate)
            trainer.mix(round, round + 1, 0, [])
        return found

    unbroken = opened(team(tmp_path / "unbroken", PAIRS, step=step, total_rounds=8))
    assert used(unbroken, range(8)) == rates(step, 8)
    first = opened(config)
    used(first, range(5))
    first.close()
    trainer = opened(config)
    assert used(trainer, range(5, 8)) == rates(step, 8)[5:]
    assert torch.equal(trainer.learner.x, unbroken.learner.x)

    trainer.reconfigure(changed(config, total_rounds=12))
    assert used(trainer, range(8, 10)) == rates(step, 12)[8:10]
    slower = ComponentSpec("sgd", {**COSINE, "lr": 0.1})
    trainer.reconfigure(changed(config, total_rounds=12, step=slower))
    assert used(trainer, range(10, 12)) == pytest.approx([rates(step, 12)[10] / 5, 0.01])
