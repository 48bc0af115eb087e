"""Adapting a network by moving a tenth of its entries: those with the largest Fisher information, or any."""

from dataclasses import replace

import pytest
import torch

from aggregation.selectors import registry
from tests.acceptance.harness import Net, Task, World, digits, method

pytestmark = pytest.mark.slow
NET = Net((64, 32, 10))
SEEDS = (0, 1, 2)
STEPS = 200


def turned(images):
    return images.view(-1, 8, 8).transpose(1, 2).flip(2).reshape(-1, 64)


def adapted(seed):
    """Train on digits turned by 90°, then on upright ones with few entries free; return accuracies by choice."""
    data = digits()
    before = World(method(), Task.of(replace(data, train=turned(data.train)), [range(1437)], NET), seed=seed)
    before.train(600)
    task = Task.of(data, [range(1437)], NET)
    fisher = registry.build("fisher", {"fraction": 0.1, "batches": 13})
    found = {}
    for choice in ("full", "fisher", "random", "head"):
        world = World(method(), task, seed=seed)
        world.st["x"] = before.models.clone()

        def oracle(x, h, t=0):
            return NET.gradient(x, *task.batches([0], [t], h, seed))

        fisher.choose(world.st, lambda x, h: oracle(x, h, 1))
        mask = world.st["fisher.mask"]
        if choice == "full":
            mask.fill_(True)
        elif choice == "random":
            mask.copy_(mask[:, torch.randperm(mask.shape[1], generator=torch.Generator().manual_seed(seed))])
        elif choice == "head":
            mask.copy_(torch.arange(mask.shape[1]) >= 64 * 32 + 32)
        world.method.step.step(world.st, fisher.restrict(world.st, oracle), torch.tensor([STEPS]), world.ctx())
        found[choice] = float(world.accuracy()[0])
    return found


def test_the_chosen_tenth_adapts_better_than_any_other(figures):
    runs = [adapted(seed) for seed in SEEDS]
    mean = {choice: sum(run[choice] for run in runs) / len(runs) for choice in runs[0]}
    reported = {"full": 0.881, "fisher": 0.757, "random": 0.698, "head": 0.762}
    for choice, value in mean.items():
        figures.check(f"fine-tuning, {choice}", value, expected=reported[choice], seeds=SEEDS)
    source = "Sung, Nair & Raffel 2021"
    gain = mean["fisher"] - mean["random"]
    figures.check("10 % by Fisher less 10 % at random", gain, low=0.03, expected=0.059, seeds=SEEDS, source=source)
